//! Sends requests to other nodes over TLS.

use std::sync::Arc;

use anyhow::Result;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, header};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tcp_connections::{HttpResponseLimits, fetch_http_response};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Sends a GET request on a new connection, and returns the response with its whole body. The certificate of the other
/// node has to be valid for `server_name`.
pub async fn get_from_node(
    stream: TcpStream,
    tls: Arc<ClientConfig>,
    server_name: &str,
    path: &str,
    max_body_bytes: usize,
) -> Result<Response<Bytes>> {
    let stream =
        TlsConnector::from(tls).connect(ServerName::try_from(server_name.to_owned())?, stream).await?;
    let request = Request::get(path).header(header::HOST, server_name).body(Body::empty())?;
    Ok(fetch_http_response(stream, request, HttpResponseLimits { timeout: None, max_body_bytes }).await?)
}
