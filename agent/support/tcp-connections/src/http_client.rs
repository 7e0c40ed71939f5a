//! Sends HTTP/1 requests on a stream that the caller has connected and, if needed, secured with TLS.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio::time::error::Elapsed;
use tokio_util::task::AbortOnDropHandle;

type BoxError = Box<dyn Error + Send + Sync>;

/// Limits for a response that is read into memory.
#[derive(Clone, Copy, Debug)]
pub struct HttpResponseLimits {
    /// The longest wait for the header, and then again for the whole body. `None` is for callers whose own deadline
    /// also covers connecting.
    pub timeout: Option<Duration>,
    pub max_body_bytes: usize,
}

/// Why a response could not be read into memory.
#[derive(Debug, thiserror::Error)]
pub enum HttpFetchError {
    /// The request could not be sent, or no valid header arrived.
    #[error(transparent)]
    NoResponse(#[from] hyper::Error),
    #[error(transparent)]
    TimedOut(#[from] Elapsed),
    #[error("length limit exceeded")]
    BodyTooLong,
    #[error(transparent)]
    UnreadableBody(BoxError),
}

/// Sends one request, and returns the response as soon as its header has arrived. The connection can be upgraded.
/// Otherwise it ends with the body, or when the body is dropped.
///
/// # Errors
/// If the request cannot be sent, or no valid header arrives.
pub async fn send_http_request<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<B>,
) -> hyper::Result<Response<Incoming>>
where
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, _task) = spawn_connection(stream).await?;
    sender.send_request(request).await
}

/// Sends one request, and returns the response with its whole body. The connection is closed afterwards, also if the
/// call is cancelled.
///
/// # Errors
/// If no complete response arrives within the limits.
pub async fn fetch_http_response<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<B>,
    limits: HttpResponseLimits,
) -> Result<Response<Bytes>, HttpFetchError>
where
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    HttpConnection::new(stream).await?.fetch(request, limits).await
}

/// A connection for several requests, one after the other. Dropping it closes the stream.
pub struct HttpConnection<B> {
    sender: SendRequest<B>,
    has_sent_request: bool,
    _task: AbortOnDropHandle<()>,
}

impl<B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static> HttpConnection<B> {
    /// Takes over a stream. Nothing is sent yet.
    ///
    /// # Errors
    /// If hyper cannot set up the connection.
    pub async fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> hyper::Result<Self> {
        let (sender, task) = spawn_connection(stream).await?;
        Ok(Self { sender, has_sent_request: false, _task: AbortOnDropHandle::new(task) })
    }

    /// Sends a request, and returns the response with its whole body.
    ///
    /// # Errors
    /// If no complete response arrives within the limits.
    pub async fn fetch(
        &mut self,
        request: Request<B>,
        limits: HttpResponseLimits,
    ) -> Result<Response<Bytes>, HttpFetchError> {
        let response = async {
            // hyper queues the first request, but refuses a further one until its task has finished the previous one.
            if std::mem::replace(&mut self.has_sent_request, true) {
                self.sender.ready().await?;
            }
            self.sender.send_request(request).await
        };
        let (head, body) = with_timeout(limits.timeout, response).await??.into_parts();
        match with_timeout(limits.timeout, Limited::new(body, limits.max_body_bytes).collect()).await? {
            Ok(body) => Ok(Response::from_parts(head, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(HttpFetchError::BodyTooLong),
            Err(error) => Err(HttpFetchError::UnreadableBody(error)),
        }
    }
}

/// Starts the task that reads and writes the stream.
async fn spawn_connection<B>(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> hyper::Result<(SendRequest<B>, JoinHandle<()>)>
where
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let connection = connection.with_upgrades();
    // An error that concerns a request also reaches its caller.
    let task = sys::spawn_boxed(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "HTTP connection failed");
        }
    });
    Ok((sender, task))
}

async fn with_timeout<F: Future>(timeout: Option<Duration>, future: F) -> Result<F::Output, Elapsed> {
    match timeout {
        Some(timeout) => tokio::time::timeout(timeout, future).await,
        None => Ok(future.await),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::Empty;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;

    const LIMITS: HttpResponseLimits =
        HttpResponseLimits { timeout: Some(Duration::from_secs(5)), max_body_bytes: 4 };
    const COMPLETE_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody";
    const UNFINISHED_RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbo";

    fn new_request() -> Request<Empty<Bytes>> {
        Request::new(Empty::new())
    }

    /// Starts a server that answers each request with the next response. It ends when the client closes the stream.
    fn start_server(responses: Vec<&'static str>) -> (DuplexStream, JoinHandle<()>) {
        let (client, mut server) = duplex(1024);
        let task = tokio::spawn(async move {
            for response in responses {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(server.read_u8().await.unwrap());
                }
                server.write_all(response.as_bytes()).await.unwrap();
            }
            server.read_to_end(&mut Vec::new()).await.unwrap();
        });
        (client, task)
    }

    #[tokio::test(start_paused = true)]
    async fn connection_serves_several_requests() {
        let (stream, _server) = start_server(vec![COMPLETE_RESPONSE; 2]);
        let mut connection = HttpConnection::new(stream).await.unwrap();
        for _ in 0..2 {
            assert_eq!(connection.fetch(new_request(), LIMITS).await.unwrap().body(), "body");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn body_above_the_limit_is_refused() {
        let (stream, _server) = start_server(vec![COMPLETE_RESPONSE]);
        let limits = HttpResponseLimits { max_body_bytes: 3, ..LIMITS };
        let result = fetch_http_response(stream, new_request(), limits).await;
        assert!(matches!(result, Err(HttpFetchError::BodyTooLong)), "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn missing_header_or_body_times_out_and_closes_the_stream() {
        for response in ["", UNFINISHED_RESPONSE] {
            let (stream, server) = start_server(vec![response]);
            let result = fetch_http_response(stream, new_request(), LIMITS).await;
            assert!(matches!(result, Err(HttpFetchError::TimedOut(_))), "{result:?}");
            with_timeout(LIMITS.timeout, server).await.unwrap().unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_body_arrives_in_parts_and_closes_the_stream_when_dropped() {
        let (stream, server) = start_server(vec![UNFINISHED_RESPONSE]);
        let mut body = send_http_request(stream, new_request()).await.unwrap().into_body();
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "bo");
        drop(body);
        with_timeout(LIMITS.timeout, server).await.unwrap().unwrap();
    }
}
