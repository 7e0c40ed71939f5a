//! Serves HTTP/1 or HTTP/2 on a client's connection, and decides when the connection or one of its responses ends.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apiserver::ResponseAbortToken;
use axum::body::Body;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderValue, Request, Response, Version, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tcp_connections::ConnectionOwner;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// Limits the buffers for a response that the client does not read, and the header of an HTTP/1 request.
pub(super) const MAX_BUFFER_BYTES: usize = 128 << 10;
/// How long an HTTP/1 connection stays open between two requests, as upstream's does.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Longest wait for the first byte, a TLS handshake or the first HTTP request.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// HTTP/2 pings detect a client whose process hangs. They can be rare, because TCP detects a machine that has vanished.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);
const HTTP2_PING_TIMEOUT: Duration = Duration::from_secs(5);

/// The response on a refused connection waits this long. A client that ignores `Retry-After` would otherwise keep the
/// processor busy with TLS handshakes.
const REFUSAL_DELAY: Duration = Duration::from_secs(3);
/// Further refusals are sent at once, so that refused connections do not take the permits of other clients.
static DELAYED_REFUSALS: Semaphore = Semaphore::const_new(128);
/// Refusals are also sent at once if no more than this many connections are left. Users get only half of these.
const MIN_FREE_CONNECTIONS: usize = 256;

tokio::task_local! {
    /// Ends the task of an HTTP/2 stream. The stream is then reset, and its buffered data is dropped.
    static STREAM_ABORT_TOKEN: CancellationToken;
}

pub(super) struct HttpConnectionSettings {
    pub max_streams: u32,
    pub is_leading: watch::Receiver<bool>,
    pub owner: ConnectionOwner,
    /// Closes the connection after its running requests.
    pub close: CancellationToken,
}

/// Runs the requests of an HTTP/2 connection in tasks of their own, with the connection's span.
#[derive(Clone)]
struct ConnectionExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for ConnectionExecutor {
    fn execute(&self, future: F) {
        let token = CancellationToken::new();
        let stream = STREAM_ABORT_TOKEN.scope(token.clone(), token.run_until_cancelled_owned(future));
        sys::spawn_boxed(stream.in_current_span());
    }
}

/// Polls a future only after it was woken. `select!` alone would poll it for each request of the connection.
pub(super) async fn poll_when_woken(future: impl Future<Output = ()>) {
    let mut futures: FuturesUnordered<_> = std::iter::once(future).collect();
    futures.next().await;
}

/// Serves HTTP on a connection until it ends or is refused, or this node stops leading. If this node does not lead, the
/// client still gets one response: HTTP 503 with `Retry-After`.
pub(super) async fn serve_http<A, F>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    respond: A,
    settings: HttpConnectionSettings,
) -> Result<()>
where
    A: Fn(Request<Incoming>) -> F + Send + Sync + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let HttpConnectionSettings { max_streams, mut is_leading, owner, close } = settings;
    let (request_received, mut first_request) = watch::channel(false);
    let mut any_request = first_request.clone();
    let idle_timeout = async move {
        let has_request =
            timeout(HANDSHAKE_TIMEOUT, any_request.wait_for(|is_received| *is_received)).await.is_ok();
        if has_request {
            std::future::pending().await
        }
    };
    let responder = Arc::new(HttpResponder { respond, owner, close: close.clone() });
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        request_received.send_if_modified(|is_received| !std::mem::replace(is_received, true));
        let responder = Arc::clone(&responder);
        // The future is boxed because each idle connection would otherwise reserve memory for the largest one.
        Box::pin(async move { Ok::<_, std::convert::Infallible>(responder.respond(request).await) })
    });
    let mut builder = auto::Builder::new(ConnectionExecutor);
    // hyper's timeout for a header begins at the end of the previous response.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(MAX_BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(HTTP2_PING_INTERVAL)
        .keep_alive_timeout(HTTP2_PING_TIMEOUT)
        .max_send_buf_size(MAX_BUFFER_BYTES)
        .max_concurrent_streams(max_streams);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let leadership_lost = async {
        let _ = is_leading.wait_for(|leading| !leading).await;
        // A shutdown before the first request would close the connection without a response.
        let _ = timeout(HANDSHAKE_TIMEOUT, first_request.wait_for(|is_received| *is_received)).await;
    };
    tokio::select! {
        result = connection.as_mut() => return result.map_err(|e| anyhow::anyhow!(e)),
        () = poll_when_woken(leadership_lost) => connection.as_mut().graceful_shutdown(),
        () = poll_when_woken(close.cancelled()) => connection.as_mut().graceful_shutdown(),
        () = poll_when_woken(idle_timeout) => bail!("the client sent no request"),
    }
    timeout(HANDSHAKE_TIMEOUT, connection)
        .await
        .context("the client keeps a connection that this node has ended")?
        .map_err(|e| anyhow::anyhow!(e))
}

struct HttpResponder<A> {
    respond: A,
    owner: ConnectionOwner,
    close: CancellationToken,
}

impl<A: Fn(Request<Incoming>) -> F, F: Future<Output = Response<Body>>> HttpResponder<A> {
    async fn respond(&self, mut request: Request<Incoming>) -> Response<Body> {
        let is_http1 = request.version() < Version::HTTP_2;
        // HTTP/1 can abort a response only together with its connection.
        let abort_token = STREAM_ABORT_TOKEN.try_with(Clone::clone).unwrap_or_else(|_| self.close.clone());
        request.extensions_mut().insert(ResponseAbortToken(abort_token));
        let mut response = (self.respond)(request).await;
        if self.owner.is_refused() {
            self.close.cancel();
            if self.owner.free_permits() > MIN_FREE_CONNECTIONS
                && let Ok(_permit) = DELAYED_REFUSALS.try_acquire()
            {
                tokio::time::sleep(REFUSAL_DELAY).await;
            }
        }
        if is_http1 && self.close.is_cancelled() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use http::StatusCode;
    use http_body_util::BodyExt;
    use tcp_connections::{ConnectionClient, ConnectionLimiter, ConnectionShare, accept_connections};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::mpsc;
    use tokio::time::Instant;

    const REQUEST: &[u8] = b"GET /api HTTP/1.1\r\nHost: x\r\n\r\n";

    async fn new_owner(max_connections: usize) -> ConnectionOwner {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (sender, mut permits) = mpsc::unbounded_channel();
        let (limiter, never) = (ConnectionLimiter::new(max_connections, 1), CancellationToken::new());
        let pass_on =
            move |_, permit| std::future::ready(sender.send(permit).map_err(|_| "the test has ended"));
        tokio::spawn(accept_connections(listener, limiter, never.clone(), never, None, pass_on));
        permits.recv().await.unwrap().owner().clone()
    }

    /// Serves a connection, and returns its other end.
    fn connect(
        owner: &ConnectionOwner,
        is_leading: &watch::Sender<bool>,
        respond: impl Fn(Request<Incoming>) -> Response<Body> + Send + Sync + 'static,
    ) -> DuplexStream {
        let (client, server) = tokio::io::duplex(4096);
        let (is_leading, close) = (is_leading.subscribe(), CancellationToken::new());
        let settings = HttpConnectionSettings { max_streams: 8, is_leading, owner: owner.clone(), close };
        tokio::spawn(serve_http(server, move |request| std::future::ready(respond(request)), settings));
        client
    }

    /// Sends bytes and nothing more. Returns the seconds until the server closes the connection.
    async fn seconds_until_closed(owner: &ConnectionOwner, bytes: &[u8]) -> u64 {
        let (is_leading, start) = (watch::Sender::new(true), Instant::now());
        let mut client = connect(owner, &is_leading, |_| Response::default());
        client.write_all(bytes).await.unwrap();
        client.read_to_end(&mut Vec::new()).await.unwrap();
        start.elapsed().as_secs()
    }

    #[tokio::test]
    async fn only_connections_with_an_accepted_request_may_be_idle() {
        let (owner, owner_on_full_node) = (new_owner(1024).await, new_owner(MIN_FREE_CONNECTIONS).await);
        tokio::time::pause();
        assert_eq!(seconds_until_closed(&owner, REQUEST).await, 90);
        assert_eq!(seconds_until_closed(&owner, &REQUEST[..25]).await, 10);
        assert_eq!(seconds_until_closed(&owner, b"").await, 10);
        for (owner, seconds) in [(owner, REFUSAL_DELAY.as_secs()), (owner_on_full_node, 0)] {
            let no_share = ConnectionShare { max_connections: 0, reserved_for_others: 0 };
            owner.assign(|| ConnectionClient::new("a"), no_share).unwrap_err();
            assert_eq!(seconds_until_closed(&owner, REQUEST).await, seconds);
        }
    }

    #[tokio::test]
    async fn node_that_does_not_lead_responds_once_and_closes() {
        // The node can also stop leading between the connection and its first request.
        for was_leading in [false, true] {
            let is_leading = watch::Sender::new(was_leading);
            let mut client = connect(&new_owner(1024).await, &is_leading, |_| {
                Response::builder().status(StatusCode::SERVICE_UNAVAILABLE).body(Body::empty()).unwrap()
            });
            tokio::task::yield_now().await;
            is_leading.send_replace(false);
            client.write_all(REQUEST).await.unwrap();
            let mut text = String::new();
            timeout(HANDSHAKE_TIMEOUT, client.read_to_string(&mut text)).await.unwrap().unwrap();
            assert!(text.starts_with("HTTP/1.1 503"), "{text:?}");
        }
    }

    #[tokio::test]
    async fn aborted_response_frees_its_buffers_and_closes_only_an_http1_connection() {
        let (owner, is_leading) = (new_owner(1024).await, watch::Sender::new(true));
        tokio::time::pause();
        let (sender, mut abort_tokens) = mpsc::unbounded_channel();
        let data = Arc::new(Bytes::from(vec![0; 16 << 10]));
        let weak_data = Arc::downgrade(&data);
        let respond = move |request: Request<Incoming>| {
            sender.send(request.extensions().get::<ResponseAbortToken>().unwrap().0.clone()).unwrap();
            let chunks = futures::stream::repeat(Bytes::clone(&weak_data.upgrade().unwrap()));
            Response::new(Body::from_stream(chunks.map(Ok::<_, std::io::Error>)))
        };
        let stream = TokioIo::new(connect(&owner, &is_leading, respond.clone()));
        let mut builder = hyper::client::conn::http2::Builder::new(hyper_util::rt::TokioExecutor::new());
        let (mut client, connection) =
            builder.initial_stream_window_size(1000).handshake(stream).await.unwrap();
        tokio::spawn(connection);
        let request = || Request::get("https://node/api").body(Body::empty()).unwrap();
        let unread_response = client.send_request(request()).await.unwrap();
        abort_tokens.recv().await.unwrap().cancel();
        // The clock is paused, so this waits until all tasks are idle.
        tokio::time::sleep(2 * HANDSHAKE_TIMEOUT).await;
        assert!(data.is_unique());
        assert!(unread_response.into_body().collect().await.is_err());
        client.send_request(request()).await.unwrap();
        abort_tokens.recv().await.unwrap();

        let mut client = connect(&owner, &is_leading, respond);
        client.write_all(REQUEST).await.unwrap();
        abort_tokens.recv().await.unwrap().cancel();
        tokio::time::sleep(2 * HANDSHAKE_TIMEOUT).await;
        assert!(client.write_all(REQUEST).await.is_err());
    }
}
