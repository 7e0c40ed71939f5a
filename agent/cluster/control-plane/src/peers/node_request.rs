//! Sends requests to other nodes over TLS.

use std::sync::Arc;

use anyhow::Result;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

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
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(sys::spawn_boxed(connection));
    let request = Request::get(path).header(header::HOST, server_name).body(Body::empty())?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, max_body_bytes).collect().await.map_err(|e| anyhow::anyhow!(e))?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
