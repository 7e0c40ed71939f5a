//! Reads the state of the cluster from the status page of a node, which needs no credentials.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use http::{StatusCode, Version, header};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use serde_json::Value;
use tls_trust::{AcceptAnyServerCertificate, client_config_builder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The first request makes the node list the objects of the cluster.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The response of a status page.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StatusPage {
    /// The node's clock, with a precision of one second.
    pub(crate) date: Option<Timestamp>,
    /// The content of `/api/status`.
    pub(crate) status: Value,
}

/// Requests `/api/status` directly, without a proxy.
pub(crate) async fn fetch_status_page(address: SocketAddr) -> Result<StatusPage> {
    // The request uses no TLS. Without a configuration, reqwest would still load the system's certificates.
    let unused_tls = client_config_builder(AcceptAnyServerCertificate::default()).with_no_client_auth();
    let client = reqwest::Client::builder()
        .tls_backend_preconfigured(unused_tls)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()?;
    // With HTTP/1.0, the server closes the connection after this request.
    let request = client.get(format!("http://{address}/api/status")).version(Version::HTTP_10);
    let mut response = request.send().await?;
    ensure!(response.status() == StatusCode::OK, "the status page answers {}", response.status());
    let date = response.headers().get(header::DATE);
    let date = date.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(body.len() <= MAX_RESPONSE_BYTES, "the response is longer than {MAX_RESPONSE_BYTES} bytes");
    }
    Ok(StatusPage { date, status: serde_json::from_slice(&body)? })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;

    async fn fetch_from_server(response: &'static str) -> Result<StatusPage> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut request = [0; 1024];
            let length = stream.read(&mut request).unwrap();
            assert!(request[..length].starts_with(b"GET /api/status HTTP/1.0\r\n"));
            stream.write_all(response.as_bytes()).unwrap();
        });
        let page = fetch_status_page(address).await;
        server.join().unwrap();
        page
    }

    #[tokio::test]
    async fn status_and_date_are_read() {
        let response = "HTTP/1.0 200 OK\r\ndate: Thu, 24 Dec 2026 18:00:00 GMT\r\n\r\n{\"nodes\":{}}";
        let page = fetch_from_server(response).await.unwrap();
        assert_eq!(page.date, Some("2026-12-24T18:00:00Z".parse().unwrap()));
        assert_eq!(page.status, json!({"nodes": {}}));
    }

    #[tokio::test]
    async fn refusal_is_an_error() {
        let error = fetch_from_server("HTTP/1.0 401 Unauthorized\r\n\r\n").await.unwrap_err().to_string();
        assert!(error.contains("401"), "{error}");
        assert!(fetch_from_server("HTTP/1.0 200 OK\r\n").await.is_err());
    }
}
