//! Calls the methods of a gRPC server.

use std::io;
use std::path::{Path, PathBuf};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use http::Uri;
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tonic::body::Body;
use tonic::{Code, Request, Status};

use crate::codec::{BytesCodec, decode_message};

/// Why a call has failed. Users see the text.
#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    #[error("cannot connect to {socket}")]
    Connect { socket: PathBuf, source: io::Error },
    #[error(transparent)]
    Handshake(#[from] hyper::Error),
    /// The text is that of Go's library, which is what users search for.
    #[error("rpc error: code = {code:?} desc = {message}")]
    Status { code: Code, message: String },
    /// The connection has failed during the call.
    #[error("the call was interrupted: {0}")]
    Interrupted(String),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

impl From<Status> for GrpcError {
    fn from(status: Status) -> Self {
        // Only a status that `tonic` has made of a local error has a source.
        match std::error::Error::source(&status) {
            Some(source) => Self::Interrupted(sys::format_error_chain(source)),
            None => Self::Status { code: status.code(), message: status.message().to_owned() },
        }
    }
}

impl GrpcError {
    /// The code that the server has answered with.
    pub fn status_code(&self) -> Option<Code> {
        match self {
            Self::Status { code, .. } => Some(*code),
            _ => None,
        }
    }
}

/// Connects to a Unix socket and calls one method, such as `/csi.v1.Node/NodeGetInfo`.
pub async fn call_socket<Response: Message + Default>(
    socket: &Path,
    method: &'static str,
    request: &impl Message,
    timeout: Duration,
) -> Result<Response, GrpcError> {
    Ok(decode_message(&call_socket_with_bytes(socket, method, request.encode_to_vec(), timeout).await?)?)
}

fn call_socket_with_bytes<'a>(
    socket: &'a Path,
    method: &'static str,
    request: Vec<u8>,
    timeout: Duration,
) -> BoxFuture<'a, Result<Bytes, GrpcError>> {
    let mut request = Request::new(request);
    request.set_timeout(timeout);
    let call = async move { GrpcConnection::to_socket(socket).await?.send(method, request).await };
    tokio::time::timeout(timeout, call)
        .map(move |result| result.unwrap_or(Err(GrpcError::Timeout(timeout))))
        .boxed()
}

/// One HTTP/2 connection to a server. It is closed when this value and its streams are dropped.
pub struct GrpcConnection(tonic::client::Grpc<RequestSender>);

impl GrpcConnection {
    pub async fn to_socket(socket: &Path) -> Result<Self, GrpcError> {
        let stream = UnixStream::connect(socket).await;
        let stream = stream.map_err(|source| GrpcError::Connect { socket: socket.to_owned(), source })?;
        Self::over_stream(stream, Uri::from_static("http://localhost")).await
    }

    pub async fn over_stream(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        origin: Uri,
    ) -> Result<Self, GrpcError> {
        let stream: Box<dyn ByteStream> = Box::new(stream);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        sys::spawn_boxed(connection);
        Ok(Self(tonic::client::Grpc::with_origin(RequestSender(sender), origin)))
    }

    /// Calls a method that has one response.
    pub async fn call<Response: Message + Default>(
        &mut self,
        method: &'static str,
        request: &impl Message,
        user_agent: &'static str,
    ) -> Result<Response, GrpcError> {
        let mut request = Request::new(request.encode_to_vec());
        request.extensions_mut().insert(http::HeaderValue::from_static(user_agent));
        Ok(decode_message(&self.send(method, request).await?)?)
    }

    async fn send(&mut self, method: &'static str, request: Request<Vec<u8>>) -> Result<Bytes, GrpcError> {
        self.0.ready().await?;
        Ok(self.0.unary(request, PathAndQuery::from_static(method), BytesCodec).await?.into_inner())
    }

    /// Calls a method that responds with a stream.
    pub async fn call_streaming<Response: Message + Default, R: Message>(
        &mut self,
        method: &'static str,
        request: &R,
    ) -> Result<impl Stream<Item = Result<Response, GrpcError>> + use<Response, R>, GrpcError> {
        self.0.ready().await?;
        let (request, path) = (Request::new(request.encode_to_vec()), PathAndQuery::from_static(method));
        let messages = self.0.server_streaming(request, path, BytesCodec).await?.into_inner();
        Ok(messages.map(|message| Ok(decode_message(&message?)?)))
    }
}

/// Lets all kinds of sockets share one copy of `hyper`'s client.
trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// `tonic` removes the header `user-agent` from a request's metadata, so it is passed as an extension.
struct RequestSender(SendRequest<Body>);

impl tower::Service<http::Request<Body>> for RequestSender {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(user_agent) = request.extensions_mut().remove::<http::HeaderValue>() {
            request.headers_mut().insert(http::header::USER_AGENT, user_agent);
        }
        self.0.send_request(request).boxed()
    }
}
