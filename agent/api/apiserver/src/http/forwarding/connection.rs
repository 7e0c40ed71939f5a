//! Sends requests over new connections, and relays upgraded ones.

use std::time::Duration;

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use tcp_connections::send_http_request;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tracing::Instrument;

use crate::http::audit::AuditTrail;
use crate::status::{Result, Status};
use crate::webhook_client::BidirectionalStream;

/// How long a client may keep a connection open after the server has closed it.
const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const COPY_BUFFER_BYTES: usize = 16 << 10;

/// Headers of a single connection (RFC 9110, section 7.6.1), which are not forwarded. `Connection` and
/// `Upgrade` are forwarded, because upgrades are relayed.
const HOP_BY_HOP_HEADERS: [header::HeaderName; 5] =
    [header::HOST, header::TRANSFER_ENCODING, header::TE, header::TRAILER, header::PROXY_AUTHORIZATION];

/// Sends a request over a new connection, and returns the response. If the connection is upgraded, relays
/// data in both directions.
pub(in crate::http) async fn forward_request(
    stream: Box<dyn BidirectionalStream>,
    mut request: Request<Body>,
    path: Uri,
    host: &str,
    to_status: &(dyn Fn(&dyn std::fmt::Display) -> Status + Sync),
) -> Result<Response<Body>> {
    let trail = AuditTrail::from_request(&request);
    let upgrade = request.extensions_mut().remove::<hyper::upgrade::OnUpgrade>();
    let forwarded_request = build_forwarded_request(request, path, host)?;
    let mut response = send_http_request(stream, forwarded_request).await.map_err(|e| to_status(&e))?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let server = hyper::upgrade::on(&mut response);
        let client = upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
        // Hold the audit trail until the connection ends, because the request lasts as long.
        let relay = async move {
            relay_upgraded(client, server).await;
            drop(trail);
        };
        tokio::spawn(relay.in_current_span());
    }
    Ok(response.map(Body::new))
}

async fn relay_upgraded(client: hyper::upgrade::OnUpgrade, server: hyper::upgrade::OnUpgrade) {
    if let (Ok(client), Ok(server)) = tokio::join!(client, server) {
        relay_streams(TokioIo::new(client), TokioIo::new(server)).await;
    }
}

/// Relays data between a client and a server until both have closed the connection. Disconnects are not
/// errors. If the client does not close its side after the server has closed, it is disconnected after a few
/// seconds.
pub async fn relay_streams(client: impl AsyncRead + AsyncWrite, server: impl AsyncRead + AsyncWrite) {
    let (client, server) = (tokio::io::split(client), tokio::io::split(server));
    let mut to_server = std::pin::pin!(copy_until_end(client.0, server.1));
    let mut to_client = std::pin::pin!(copy_until_end(server.0, client.1));
    let result = tokio::select! {
        done = &mut to_server => match done {
            Ok(()) => to_client.await,
            // The client is gone or the server stopped reading, but data from the server may still be on its
            // way.
            Err(_) => tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, to_client).await.unwrap_or(Ok(())),
        },
        done = &mut to_client => match done {
            Ok(()) => tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, to_server).await.unwrap_or(Ok(())),
            error => error,
        },
    };
    if let Err(error) = result {
        tracing::debug!(%error, "relayed connection failed");
    }
}

async fn copy_until_end(reader: impl AsyncRead, writer: impl AsyncWrite) -> std::io::Result<()> {
    let mut reader = std::pin::pin!(tokio::io::BufReader::with_capacity(COPY_BUFFER_BYTES, reader));
    let mut writer = std::pin::pin!(writer);
    tokio::io::copy_buf(&mut reader, &mut writer).await?;
    writer.shutdown().await
}

fn build_forwarded_request(request: Request<Body>, path: Uri, host: &str) -> Result<Request<Body>> {
    let (parts, body) = request.into_parts();
    let mut headers: HeaderMap = parts.headers;
    for name in HOP_BY_HOP_HEADERS {
        headers.remove(name);
    }
    headers.remove(header::AUTHORIZATION);
    headers.insert(header::HOST, HeaderValue::from_bytes(host.as_bytes()).map_err(Status::internal_error)?);
    let mut forwarded_request = Request::new(body);
    *forwarded_request.method_mut() = parts.method;
    *forwarded_request.uri_mut() = path;
    *forwarded_request.headers_mut() = headers;
    Ok(forwarded_request)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    /// Returns a client and a server that are connected by `relay_streams`.
    fn start_relay() -> (DuplexStream, DuplexStream, tokio::task::JoinHandle<()>) {
        let ((client, client_peer), (server_peer, server)) = (duplex(64), duplex(64));
        (client, server, tokio::spawn(relay_streams(client_peer, server_peer)))
    }

    #[tokio::test]
    async fn client_gets_the_response_after_closing_its_side() {
        let (mut client, mut server, relay) = start_relay();
        client.write_all(b"question").await.unwrap();
        client.shutdown().await.unwrap();
        let mut text = String::new();
        server.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "question");
        server.write_all(b"answer").await.unwrap();
        drop(server);
        text.clear();
        client.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "answer");
        relay.await.unwrap();
    }

    /// A client that keeps reading may be slow.
    #[tokio::test(start_paused = true)]
    async fn slow_client_gets_all_data_after_the_server_closed() {
        let (mut client, mut server, relay) = start_relay();
        let feeder = tokio::spawn(async move {
            server.write_all(&[7; 1000]).await.unwrap();
            // The server closes without reading data from the client.
        });
        let mut data = Vec::new();
        while data.len() < 1000 {
            tokio::time::sleep(CLIENT_CLOSE_TIMEOUT / 2).await;
            let mut chunk = [0; 100];
            let length = client.read(&mut chunk).await.unwrap();
            assert!(length > 0, "only {} bytes", data.len());
            data.extend_from_slice(&chunk[..length]);
        }
        feeder.await.unwrap();
        drop(client);
        relay.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_does_not_close_is_disconnected() {
        let (mut client, server, relay) = start_relay();
        drop(server);
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        let relay_result = tokio::time::timeout(CLIENT_CLOSE_TIMEOUT * 2, relay).await;
        relay_result.expect("the relay ends, though the client does not").unwrap();
    }
}
