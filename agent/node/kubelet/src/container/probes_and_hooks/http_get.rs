//! Sends the request of an `httpGet` probe or hook, and follows redirects as upstream's kubelet does.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::{HTTPGetAction, HTTPHeader};
use rustls::client::Resumption;
use rustls::pki_types::ServerName;
use tcp_connections::send_http_request;
use tls_trust::{AcceptAnyServerCertificate, client_config_builder};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use url::Url;

use super::{PROBE_USER_AGENT, ProbeError, connect_tcp};

/// The limit of Go's HTTP client.
const MAX_REDIRECTS: usize = 10;
/// A longer body is not read to its end.
const MAX_READ_BODY_BYTES: usize = 64 << 10;
/// The part of a body that an event can contain, as upstream.
const MAX_REPORTED_BODY_BYTES: usize = 10 << 10;

/// Accepts any certificate: a probe checks whether a server responds, not its identity.
static TLS_CONNECTOR: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut config = client_config_builder(AcceptAnyServerCertificate::default()).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // A resumed session would hide that a server cannot complete the handshake of a new client.
    config.resumption = Resumption::disabled();
    Arc::new(config).into()
});

#[derive(Debug)]
pub(super) struct HttpGetResponse {
    status: StatusCode,
    /// The target of a redirect.
    location: Option<String>,
    /// The beginning of the body.
    body: Vec<u8>,
}

impl HttpGetResponse {
    /// A redirect that was not followed is a success with a warning.
    pub(super) fn into_probe_result(self) -> Result<Option<String>, ProbeError> {
        match self.status.as_u16() {
            200..300 => Ok(None),
            300..400 => {
                let body = String::from_utf8_lossy(&self.body);
                Ok(Some(format!("Probe terminated redirects, Response body: {body}")))
            }
            status => Err(ProbeError::HttpStatus(status)),
        }
    }
}

/// Follows redirects to any port of `host`, and returns the last response. Other hosts are not contacted, because
/// a pod could otherwise make its node send requests anywhere.
pub(super) async fn send_http_get(
    host: &str,
    port: u16,
    action: &HTTPGetAction,
) -> Result<HttpGetResponse, ProbeError> {
    let mut url = first_url(host, port, action)?;
    let mut headers: Vec<&HTTPHeader> = action.http_headers.iter().flatten().collect();
    for _ in 0..MAX_REDIRECTS {
        let response = send_request(&url, &headers).await?;
        let Some(location) = &response.location else { return Ok(response) };
        let next_url = url.join(location).map_err(|_| ProbeError::InvalidUrl(location.clone()))?;
        if next_url.host_str() != url.host_str() {
            return Ok(response);
        }
        // As in Go, a configured `Host` applies only until a redirect has an absolute URL.
        if Url::parse(location).is_ok() {
            headers.retain(|header| !is_host_header(header));
        }
        url = next_url;
    }
    Err(ProbeError::TooManyRedirects(MAX_REDIRECTS))
}

fn first_url(host: &str, port: u16, action: &HTTPGetAction) -> Result<Url, ProbeError> {
    let scheme = if action.scheme.as_deref() == Some("HTTPS") { "https" } else { "http" };
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let path = action.path.as_deref().unwrap_or_default();
    // Upstream accepts a path without its leading slash, too.
    let url = format!("{scheme}://{host}:{port}/{}", path.strip_prefix('/').unwrap_or(path));
    Url::parse(&url).map_err(|_| ProbeError::InvalidUrl(url))
}

fn is_host_header(header: &HTTPHeader) -> bool {
    header.name.eq_ignore_ascii_case("host")
}

async fn send_request(url: &Url, headers: &[&HTTPHeader]) -> Result<HttpGetResponse, ProbeError> {
    let ("http" | "https", Some(host), Some(port)) =
        (url.scheme(), url.host_str(), url.port_or_known_default())
    else {
        return Err(ProbeError::InvalidUrl(url.to_string()));
    };
    let authority = match headers.iter().find(|header| is_host_header(header)) {
        Some(header) => header.value.clone(),
        None => format!("{host}:{port}"),
    };
    let mut request = http::Request::builder()
        .header("user-agent", PROBE_USER_AGENT)
        .header("accept", "*/*")
        .header("host", authority);
    for header in headers.iter().filter(|header| !is_host_header(header)) {
        request = request.header(&header.name, header.value.as_bytes());
    }
    let path = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let (request, host) = (request.uri(path).body(Empty::<Bytes>::new())?, host.trim_matches(['[', ']']));
    let response = if url.scheme() == "https" {
        send_http_request(connect_tls(host, port).await?, request).await?
    } else {
        send_http_request(connect_tcp(host, port).await?, request).await?
    };
    Ok(read_response(response).await)
}

async fn connect_tls(host: &str, port: u16) -> Result<TlsStream<TcpStream>, ProbeError> {
    let name = ServerName::try_from(host.to_owned()).map_err(|_| ProbeError::InvalidUrl(host.to_owned()))?;
    let stream = connect_tcp(host, port).await?;
    // The request would otherwise wait until the server acknowledges the end of the handshake.
    stream.set_nodelay(true).map_err(ProbeError::TlsHandshake)?;
    TLS_CONNECTOR.connect(name, stream).await.map_err(ProbeError::TlsHandshake)
}

/// Reads a response to its end. The server would see a connection reset otherwise. Read errors are ignored.
async fn read_response(response: http::Response<Incoming>) -> HttpGetResponse {
    let status = response.status();
    let is_redirect = matches!(status.as_u16(), 301..=303 | 307 | 308);
    let location = response.headers().get("location").filter(|value| is_redirect && !value.is_empty());
    let location = location.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let (mut frames, mut body) = (response.into_body(), Vec::new());
    while body.len() < MAX_READ_BODY_BYTES {
        let Some(Ok(frame)) = frames.frame().await else { break };
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    body.truncate(MAX_REPORTED_BODY_BYTES);
    HttpGetResponse { status, location, body }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::tests::format_error;
    use super::*;
    use crate::testing::http_server::ScriptedHttpServer;

    async fn probe(port: u16, action: &HTTPGetAction) -> Result<Option<String>, String> {
        let response = send_http_get("127.0.0.1", port, action).await;
        response.and_then(HttpGetResponse::into_probe_result).map_err(format_error)
    }

    #[tokio::test]
    async fn last_response_of_the_same_host_decides() {
        let warning = || Ok(Some("Probe terminated redirects, Response body: text".to_owned()));
        let error = |text: &str| Err(text.to_owned());
        let not_found = || error("HTTP probe failed with statuscode: 404");
        for (first_response, expected) in [
            ("301 Moved\r\nLocation: /missing", not_found()),
            ("302 Found\r\nLocation: missing", not_found()),
            ("303 Other\r\nLocation: http://127.0.0.1:PORT/missing", not_found()),
            ("307 Moved\r\nLocation: /ok#part", Ok(None)),
            ("308 Moved\r\nLocation: /ok", Ok(None)),
            ("201 Created\r\nLocation: /missing", Ok(None)),
            // The name leads to the same server, but it is another host.
            ("302 Found\r\nLocation: http://localhost:PORT/missing", warning()),
            ("302 Found\r\nLocation: //localhost:PORT/missing", warning()),
            ("300 Choices\r\nLocation: /missing", warning()),
            ("302 Found", warning()),
            ("302 Found\r\nLocation: /", error("stopped after 10 redirects")),
            ("302 Found\r\nLocation: http://[", error("\"http://[\" is not a valid HTTP or HTTPS URL")),
        ] {
            let server = ScriptedHttpServer::start(&[("/", first_response), ("/ok", "200 OK")]).await;
            assert_eq!(probe(server.port, &HTTPGetAction::default()).await, expected, "{first_response}");
        }
    }

    #[tokio::test]
    async fn redirects_keep_the_headers_and_can_change_the_port() {
        let last_server = ScriptedHttpServer::start(&[("/c", "200 OK")]).await;
        let to_last_server = format!("302 Found\r\nLocation: http://127.0.0.1:{}/c", last_server.port);
        let server =
            ScriptedHttpServer::start(&[("/", "302 Found\r\nLocation: /b?x"), ("/b?x", &to_last_server)])
                .await;
        let action = serde_json::json!({"port": 1,
            "httpHeaders": [{"name": "Host", "value": "web"}, {"name": "X-Token", "value": "t"}]});
        assert_eq!(probe(server.port, &serde_json::from_value(action).unwrap()).await, Ok(None));
        let requests = [server.requests(), last_server.requests()].concat();
        let hosts = ["web", "web", &format!("127.0.0.1:{}", last_server.port)];
        assert_eq!(requests.len(), hosts.len());
        for (request, host) in requests.iter().zip(hosts) {
            assert!(request.contains(&format!("\r\nhost: {host}\r\nx-token: t\r\n")), "{request}");
        }
    }

    /// `python3 -m http.server` and the httpd of busybox close the connection like this.
    #[tokio::test]
    async fn http_probe_accepts_server_that_closes_connection() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await.unwrap();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nhello").await.unwrap();
            }
        });
        for _ in 0..20 {
            probe(port, &HTTPGetAction::default()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn http_probe_path_may_lack_its_leading_slash() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for (path, expected) in
            [(None, "/"), (Some("/healthz?full"), "/healthz?full"), (Some("ready"), "/ready")]
        {
            let action = HTTPGetAction { path: path.map(str::to_owned), ..HTTPGetAction::default() };
            let serve_request = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                stream.write_all(b"HTTP/1.0 200 OK\r\n\r\n").await.unwrap();
                String::from_utf8_lossy(&request[..length]).into_owned()
            };
            let (result, request) = tokio::join!(probe(port, &action), serve_request);
            result.unwrap();
            assert!(request.starts_with(&format!("GET {expected} HTTP/1.1\r\n")), "{request}");
        }
    }

    #[tokio::test]
    async fn https_probe_accepts_any_certificate() {
        let pair = rcgen::generate_simple_self_signed(vec!["elsewhere.example".to_owned()]).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::try_from(pair.signing_key.serialize_der()).unwrap();
        let config = rustls::ServerConfig::builder_with_provider(tls_trust::crypto_provider());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let config = config.with_single_cert(vec![pair.cert.der().clone()], key).unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tokio::spawn(async move {
            for code in ["200 OK", "302 Found\r\nLocation: /healthz?full", "503 Service Unavailable"] {
                let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                let request = String::from_utf8_lossy(&request[..length]).to_lowercase();
                assert!(request.starts_with("get /healthz?full http/1.1\r\n"), "{request}");
                assert!(
                    request.contains("\r\nhost: web\r\n") && request.contains("\r\nuser-agent: kube-probe/")
                );
                let response = format!("HTTP/1.1 {code}\r\nContent-Length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
            // The last connection ends without a response.
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            stream.read_u8().await.unwrap();
        });
        let action: HTTPGetAction =
            serde_json::from_value(serde_json::json!({"port": port, "scheme": "HTTPS",
            "path": "/healthz?full", "httpHeaders": [{"name": "Host", "value": "web"}]}))
            .unwrap();
        assert_eq!(probe(port, &action).await, Ok(None));
        assert_eq!(probe(port, &action).await.unwrap_err(), "HTTP probe failed with statuscode: 503");
        assert!(matches!(send_http_get("127.0.0.1", port, &action).await, Err(ProbeError::Http(_))));
        server.await.unwrap();
        let error = probe(port, &action).await.unwrap_err();
        assert!(error.starts_with(&format!("dial tcp 127.0.0.1:{port}: Connection refused")), "{error}");
    }
}
