//! An HTTP/1.1 connection to the Kubernetes API. It never repeats a request, unlike most client libraries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::SharedState;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Short, so that clients soon ask another leader. A request that times out may still have an effect.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

type AnyError = Box<dyn std::error::Error + Send + Sync>;

#[derive(Debug)]
pub(super) enum RequestError {
    /// The connection was closed before the request was sent.
    NotSent,
    /// The server may have executed the request.
    OutcomeUnknown(String),
}

/// A response without its body.
pub(super) struct ApiResponse {
    pub status: StatusCode,
    pub has_retry_after: bool,
    pub body: Value,
}

pub(super) struct ApiConnection(SendRequest<Full<Bytes>>);

impl ApiConnection {
    /// `node` is an index of [`super::RecorderConfig::addresses`].
    pub async fn connect(shared: &SharedState, node: usize) -> Result<Self, AnyError> {
        let address = shared.config.addresses[node];
        let connect = async {
            let tcp = TcpStream::connect(address).await?;
            tcp.set_nodelay(true)?;
            let connector = TlsConnector::from(Arc::clone(&shared.config.tls));
            let tls = connector.connect(ServerName::from(address.ip()), tcp).await?;
            let (sender, connection) = http1::handshake(TokioIo::new(tls)).await?;
            tokio::spawn(connection);
            Ok(Self(sender))
        };
        timeout(shared.extend_timeout(CONNECT_TIMEOUT), connect).await?
    }

    /// Whether the server has kept the connection open.
    pub async fn is_ready(&mut self) -> bool {
        self.0.ready().await.is_ok()
    }

    /// Sends a request and reads the whole response.
    pub async fn request(
        &mut self,
        shared: &SharedState,
        method: Method,
        uri: &str,
        body: Option<&Value>,
    ) -> Result<ApiResponse, RequestError> {
        let exchange = async {
            let response = self.send(method, uri, body).await?;
            let status = response.status();
            let has_retry_after = response.headers().contains_key(header::RETRY_AFTER);
            let body = response.into_body().collect().await;
            let bytes = body.map_err(|error| RequestError::OutcomeUnknown(error.to_string()))?.to_bytes();
            let body = serde_json::from_slice(&bytes).unwrap_or_default();
            Ok(ApiResponse { status, has_retry_after, body })
        };
        let result = timeout(shared.extend_timeout(REQUEST_TIMEOUT), exchange).await;
        result.unwrap_or_else(|_| Err(RequestError::OutcomeUnknown("no response in time".to_owned())))
    }

    /// Sends a request and returns as soon as the response begins.
    pub async fn send(
        &mut self,
        method: Method,
        uri: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, RequestError> {
        let request = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::HOST, "kubernetes")
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(body.map(Value::to_string).unwrap_or_default()))
            .map_err(|_| RequestError::NotSent)?;
        self.0.send_request(request).await.map_err(|error| {
            if error.is_canceled() {
                RequestError::NotSent
            } else {
                RequestError::OutcomeUnknown(error.to_string())
            }
        })
    }
}
