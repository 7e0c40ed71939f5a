//! Keeps the memory of a response charged until the client has read it, and ends responses that it does not read.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::request::{PoolPermit, RequestAccount};

/// A list or watch ends if the client takes no data for this long. It equals upstream's timeout for requests.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Responses up to this size are not charged, because the buffers of the connection take them at once.
const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// Returns a chunk that holds the permit until hyper has written and dropped it.
pub(in crate::http) fn charged_chunk(bytes: Bytes, permit: Arc<PoolPermit>) -> Bytes {
    struct ChargedChunk {
        bytes: Bytes,
        _permit: Arc<PoolPermit>,
    }
    impl AsRef<[u8]> for ChargedChunk {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(ChargedChunk { bytes, _permit: permit })
}

/// Returns a body that holds the permit until its last chunk is written.
pub(in crate::http) fn charged_body(body: Body, mut permit: PoolPermit) -> Body {
    match body.size_hint().exact().and_then(|size| usize::try_from(size).ok()) {
        Some(..=SMALL_RESPONSE_BYTES) => return body,
        // The body of another server is streamed, whatever its size.
        Some(size) => permit.set_bytes(size.min(permit.bytes())),
        None => {}
    }
    Body::new(ChargedBody { body, permit: Arc::new(permit) })
}

/// Unlike `map_frame`, this keeps the size hint, from which hyper sets `Content-Length`.
struct ChargedBody {
    body: Body,
    permit: Arc<PoolPermit>,
}

impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|bytes| charged_chunk(bytes, Arc::clone(&self.permit))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> hyper::body::SizeHint {
        self.body.size_hint()
    }
}

/// Drops a streamed body whose client has stopped reading, because it keeps old versions of objects in memory. hyper does
/// not poll such a body, so a task has to do this. It also aborts the response, whose buffered chunks hold the request's permit.
pub(in crate::http) fn end_when_unread(body: Body) -> Body {
    let Some(abort_token) = RequestAccount::current().abort_token() else { return body };
    let state = Arc::new(Mutex::new(ReadProgress { body: Some(body), unread_since: Some(Instant::now()) }));
    let timer =
        AbortOnDropHandle::new(sys::spawn_boxed(drop_when_unread(Arc::downgrade(&state), abort_token)));
    Body::new(TimedBody { state, _timer: timer })
}

struct ReadProgress {
    body: Option<Body>,
    /// When the last chunk was taken. `None` while the client waits for the next one.
    unread_since: Option<Instant>,
}

async fn drop_when_unread(state: Weak<Mutex<ReadProgress>>, abort_token: CancellationToken) {
    let mut next_check = Instant::now() + UNREAD_TIMEOUT;
    loop {
        tokio::time::sleep_until(next_check).await;
        let Some(state) = state.upgrade() else { return };
        let mut progress = state.lock();
        next_check = progress.unread_since.unwrap_or_else(Instant::now) + UNREAD_TIMEOUT;
        if next_check <= Instant::now() {
            progress.body = None;
            abort_token.cancel();
            return;
        }
    }
}

struct TimedBody {
    state: Arc<Mutex<ReadProgress>>,
    _timer: AbortOnDropHandle<()>,
}

impl HttpBody for TimedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut progress = self.state.lock();
        let Some(body) = &mut progress.body else {
            return Poll::Ready(Some(Err(axum::Error::new("the client did not read the response in time"))));
        };
        let frame = Pin::new(body).poll_frame(context);
        progress.unread_since = frame.is_ready().then(Instant::now);
        frame
    }
}
