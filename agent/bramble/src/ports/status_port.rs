//! Serves the status page's port.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::map_request;
use bramble_control_plane::peers::http_port::HttpPort;
use dashboard::{EncryptedConnection, OutsideVisitor, VisitorAddress};
use rustls::ServerConfig;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::ports::visitors::VisitorCheck;

/// The table `[status_page]` of the configuration file.
#[derive(Clone, Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(deny_unknown_fields, default)]
pub struct StatusPageSettings {
    /// Whether users can see the status pages without signing in.
    pub anonymous: bool,
}

impl Default for StatusPageSettings {
    fn default() -> Self {
        Self { anonymous: true }
    }
}

/// Serves the status page until `shutdown`.
pub async fn serve_status_port(
    listener: TcpListener,
    tls: Arc<ServerConfig>,
    router: axum::Router,
    visitors: VisitorCheck,
    shutdown: CancellationToken,
) {
    let port = HttpPort { listener, purpose: "status-page", tls: watch::channel(tls).1, shutdown };
    port.serve(move |client| {
        let (visitors, address, is_encrypted) = (visitors.clone(), client.address, client.is_encrypted);
        router.clone().layer(map_request(move |mut request: Request| {
            if !visitors.is_from_home(address, request.headers()) {
                request.extensions_mut().insert(OutsideVisitor);
            }
            if is_encrypted {
                request.extensions_mut().insert(EncryptedConnection);
            }
            request.extensions_mut().insert(VisitorAddress(address));
            std::future::ready(request)
        }))
    })
    .await;
}

#[cfg(test)]
mod tests {
    use axum::Extension;
    use axum::routing::get;
    use bramble_control_plane::keys::serving_certificate::ServingCertificate;
    use cluster::pki::{self, CertificateAuthority};
    use rustls::pki_types::ServerName;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;
    use tokio_rustls::TlsConnector;

    use super::*;

    #[tokio::test]
    async fn http_and_https_are_served_on_the_same_port() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let authority = CertificateAuthority::create("test").unwrap();
        let ca = &authority.certificate_and_key().certificate;
        let key = pki::generate_private_key().unwrap();
        let pair = authority.sign_api_serving_certificate(&key, &[], &[]).unwrap();
        let certificate = ServingCertificate::from_certificate_and_key(&pair).unwrap();
        let server_tls = pki::tls_server_config(ca, certificate, false, &[b"http/1.1"]).unwrap();
        let client_tls = pki::anonymous_tls_client_config(ca, &[]).unwrap();
        let describe = |Extension(VisitorAddress(client)): Extension<VisitorAddress>,
                        encrypted: Option<Extension<EncryptedConnection>>| async move {
            format!("{client} {}", if encrypted.is_some() { "encrypted" } else { "plain" })
        };
        let router = axum::Router::new().route("/", get(describe));
        let shutdown = CancellationToken::new();
        let visitors =
            VisitorCheck { home_network: watch::channel(Default::default()).1, trusted_proxies: [].into() };
        tokio::spawn(serve_status_port(listener, server_tls, router, visitors, shutdown.clone()));
        let request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";

        let mut plain_client = TcpStream::connect(address).await.unwrap();
        plain_client.write_all(request).await.unwrap();
        let mut response = String::new();
        plain_client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("127.0.0.1 plain"), "{response}");

        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let mut encrypted_client = TlsConnector::from(client_tls).connect(name, stream).await.unwrap();
        encrypted_client.write_all(request).await.unwrap();
        let mut response = Vec::new();
        // The server may close the connection without a TLS alert.
        let _ = encrypted_client.read_to_end(&mut response).await;
        assert!(response.ends_with(b"127.0.0.1 encrypted"), "{}", String::from_utf8_lossy(&response));
        shutdown.cancel();
    }
}
