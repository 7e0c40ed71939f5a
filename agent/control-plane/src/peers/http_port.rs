//! Serves HTTP on one port, with TLS for clients that use it. Anyone can connect, so connections are limited and
//! idle ones are closed.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use tcp_connections::{ConnectionLimiter, ConnectionPermit, MonitoredStream, accept_connections};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::peers::client_identity::{ClientCertificate, accept_tls};

/// A browser uses several connections, and Docker five for each push.
const MAX_CONNECTIONS: usize = 128;
/// How long a connection may wait for its first byte, the TLS handshake, or the header of its first or next request.
const REQUEST_HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// A client whose kernel does not respond for this long is considered gone.
const PEER_TIMEOUT: Duration = Duration::from_secs(30);
/// The first byte of a TLS handshake record (RFC 8446, section 5.1). No HTTP request begins with it.
pub const TLS_HANDSHAKE_RECORD: u8 = 0x16;

pub struct HttpPort {
    pub listener: TcpListener,
    /// What the port serves, for the log.
    pub purpose: &'static str,
    pub tls: watch::Receiver<Arc<ServerConfig>>,
    pub shutdown: CancellationToken,
}

/// The other end of a connection.
pub struct HttpClient {
    pub address: IpAddr,
    pub is_encrypted: bool,
    pub certificate: Option<ClientCertificate>,
}

impl HttpPort {
    /// Serves clients until the shutdown. `router_for` returns what responds to the requests of a connection.
    pub async fn serve<R>(self, router_for: R)
    where
        R: Fn(HttpClient) -> axum::Router + Clone + Send + Sync + 'static,
    {
        let handle =
            |stream, permit| handle_connection(stream, permit, self.tls.borrow().clone(), router_for.clone());
        accept_connections(
            self.listener,
            ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS / 2),
            self.shutdown.clone(),
            self.shutdown,
            Some(self.purpose),
            handle,
        )
        .await;
    }
}

async fn handle_connection<R>(
    stream: TcpStream,
    permit: ConnectionPermit,
    tls: Arc<ServerConfig>,
    router_for: R,
) -> Result<()>
where
    R: Fn(HttpClient) -> axum::Router + Send + 'static,
{
    let mut first_byte = [0];
    let byte_count = timeout(REQUEST_HEADER_TIMEOUT, stream.peek(&mut first_byte))
        .await
        .context("the client sent nothing")??;
    if byte_count == 0 {
        return Ok(());
    }
    let address = stream.peer_addr()?.ip();
    let stream = MonitoredStream::new(stream, PEER_TIMEOUT, Some(permit))?;
    if first_byte != [TLS_HANDSHAKE_RECORD] {
        let router = router_for(HttpClient { address, is_encrypted: false, certificate: None });
        return serve_requests(stream, router).await;
    }
    let (stream, certificate) = accept_tls(stream, tls, REQUEST_HEADER_TIMEOUT).await?;
    let router = router_for(HttpClient { address, is_encrypted: true, certificate });
    serve_requests(stream, router).await
}

async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: axum::Router,
) -> Result<()> {
    let result = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_HEADER_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router))
        .await;
    result.map_err(|e| anyhow::anyhow!(e))
}

#[cfg(test)]
mod tests {
    use axum::routing::{get, post};
    use cluster::pki::{self, CertificateAuthority};
    use http::StatusCode;
    use rustls::pki_types::ServerName;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::keys::serving_certificate::ServingCertificate;

    /// Creates TLS configurations for a server and its clients.
    fn test_tls() -> (watch::Receiver<Arc<ServerConfig>>, Arc<rustls::ClientConfig>) {
        let authority = CertificateAuthority::create("test").unwrap();
        let ca = &authority.certificate_and_key().certificate;
        let key = pki::generate_private_key().unwrap();
        let pair = authority.sign_api_serving_certificate(&key, &[], &[]).unwrap();
        let certificate = ServingCertificate::from_certificate_and_key(&pair).unwrap();
        let server = pki::tls_server_config(ca, certificate, false, &[b"http/1.1"]).unwrap();
        (watch::channel(server).1, pki::anonymous_tls_client_config(ca, &[]).unwrap())
    }

    #[tokio::test]
    async fn silent_client_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = CancellationToken::new();
        let router = axum::Router::new().route("/", get(|| async { "page" }));
        let port = HttpPort { listener, purpose: "test", tls: test_tls().0, shutdown: shutdown.clone() };
        let server_task = tokio::spawn(port.serve(move |_| router.clone()));
        let mut silent_client = TcpStream::connect(address).await.unwrap();
        let mut active_client = TcpStream::connect(address).await.unwrap();
        active_client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = String::new();
        active_client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("page"), "{response}");
        tokio::time::pause();
        let mut rest = Vec::new();
        let _ = silent_client.read_to_end(&mut rest).await;
        assert!(!String::from_utf8_lossy(&rest).contains("page"));
        shutdown.cancel();
        server_task.await.unwrap();
    }

    /// Sends a request with a body that does not fit into the buffers of the kernel, and then reads the response.
    async fn upload(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
        let body = vec![7; 16 << 20];
        let head = format!("POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.write_all(&body).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn client_gets_the_response_to_an_upload_that_is_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (server_tls, client_tls) = test_tls();
        let refuse = || async { (StatusCode::INSUFFICIENT_STORAGE, "the disk is full") };
        let router = axum::Router::new().route("/", post(refuse));
        let port =
            HttpPort { listener, purpose: "test", tls: server_tls, shutdown: CancellationToken::new() };
        tokio::spawn(port.serve(move |_| router.clone()));
        let response = upload(TcpStream::connect(address).await.unwrap()).await;
        assert!(response.ends_with("the disk is full"), "{response}");
        let stream = TcpStream::connect(address).await.unwrap();
        let name = ServerName::try_from("localhost").unwrap();
        let response = upload(TlsConnector::from(client_tls).connect(name, stream).await.unwrap()).await;
        assert!(response.ends_with("the disk is full"), "{response}");
    }
}
