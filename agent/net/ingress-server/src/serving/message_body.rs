//! The bodies of requests and responses. They are passed on as they arrive, so their size does not matter.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep_until};
use tower::BoxError;

use crate::limits::client_body::ClientBody;
use crate::limits::connection_usage::UploadState;
use crate::limits::transfer::Transfer;
use crate::routing::route_policy::ProxyTimeouts;

/// The body of a request to an application.
pub enum RequestBody {
    Empty,
    Upload(UploadBody),
}

/// The body of a client's request. It fails when it becomes larger than allowed.
pub struct UploadBody {
    body: ClientBody,
    remaining_bytes: u64,
    progress: Arc<UploadProgress>,
    /// An application that does not read can keep the body after the transfer has ended.
    transfer: Weak<Transfer>,
    /// The state while the client sends nothing.
    paused_state: UploadState,
}

/// The progress of an upload. An application may answer late because the upload takes long.
#[derive(Debug)]
pub struct UploadProgress {
    started_at: Instant,
    /// Milliseconds from the start to the last received part.
    last_activity: AtomicU64,
    is_finished: AtomicBool,
    is_too_large: AtomicBool,
}

impl UploadProgress {
    fn record_activity(&self) {
        let elapsed = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_activity.store(elapsed, Ordering::Relaxed);
    }

    /// Returns when the exchange has been silent for too long.
    fn deadline(&self, timeouts: &ProxyTimeouts) -> Instant {
        let timeout = if self.is_finished.load(Ordering::Relaxed) { timeouts.read } else { timeouts.send };
        self.started_at + Duration::from_millis(self.last_activity.load(Ordering::Relaxed)) + timeout
    }

    pub fn is_too_large(&self) -> bool {
        self.is_too_large.load(Ordering::Relaxed)
    }

    /// Waits until the exchange has been silent for too long.
    pub async fn wait_for_timeout(&self, timeouts: &ProxyTimeouts) {
        loop {
            let deadline = self.deadline(timeouts);
            if deadline <= Instant::now() {
                return;
            }
            // When the upload ends, the other timeout applies, which may be shorter.
            sleep_until(deadline.min(Instant::now() + timeouts.read)).await;
        }
    }
}

impl UploadBody {
    /// `max_bytes` limits the size of the body. `is_stream` says that pauses of the client are normal.
    pub fn new(
        body: ClientBody,
        max_bytes: Option<u64>,
        transfer: &Arc<Transfer>,
        is_stream: bool,
    ) -> (Self, Arc<UploadProgress>) {
        let progress = Arc::new(UploadProgress {
            started_at: Instant::now(),
            last_activity: AtomicU64::new(0),
            is_finished: AtomicBool::new(body.is_end_stream()),
            is_too_large: AtomicBool::new(false),
        });
        let upload = Self {
            body,
            remaining_bytes: max_bytes.unwrap_or(u64::MAX),
            progress: progress.clone(),
            transfer: Arc::downgrade(transfer),
            paused_state: if is_stream { UploadState::Idle } else { UploadState::WaitingForClient },
        };
        (upload, progress)
    }

    fn record_state(&self, state: UploadState) {
        if let Some(transfer) = self.transfer.upgrade() {
            transfer.record_upload(state);
        }
    }

    fn check_frame(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, BoxError> {
        let length = frame.data_ref().map_or(0, Bytes::len) as u64;
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(length) else {
            self.progress.is_too_large.store(true, Ordering::Relaxed);
            return Err("the request is too large".into());
        };
        self.remaining_bytes = remaining_bytes;
        Ok(frame)
    }
}

impl Drop for UploadBody {
    fn drop(&mut self) {
        self.record_state(UploadState::Idle);
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let Self::Upload(upload) = &mut *self else { return Poll::Ready(None) };
        let Poll::Ready(frame) = Pin::new(&mut upload.body).poll_frame(cx) else {
            upload.record_state(upload.paused_state);
            return Poll::Pending;
        };
        upload.progress.record_activity();
        upload.record_state(UploadState::WaitingForApplication);
        if frame.is_none() || upload.body.is_end_stream() {
            upload.progress.is_finished.store(true, Ordering::Relaxed);
        }
        Poll::Ready(frame.map(|frame| upload.check_frame(frame?)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Upload(upload) => upload.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Upload(upload) => upload.body.size_hint(),
        }
    }
}

/// The body of a response to a client.
pub enum ResponseBody {
    Full(Full<Bytes>),
    Download(DownloadBody),
}

/// The body of an application's response. It fails when the application is silent for too long.
pub struct DownloadBody {
    body: Incoming,
    timeout: Duration,
    /// Exists while the client waits for data.
    timer: Option<Pin<Box<Sleep>>>,
}

impl DownloadBody {
    pub fn new(body: Incoming, timeout: Duration) -> Self {
        Self { body, timeout, timer: None }
    }
}

impl ResponseBody {
    pub fn empty() -> Self {
        Self::Full(Full::default())
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        match &mut *self {
            Self::Full(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Download(download) => {
                if let Poll::Ready(frame) = Pin::new(&mut download.body).poll_frame(cx) {
                    download.timer = None;
                    return Poll::Ready(frame.map(|result| result.map_err(Into::into)));
                }
                let timeout = download.timeout;
                let timer = download.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
                match timer.as_mut().poll(cx) {
                    Poll::Ready(()) => {
                        Poll::Ready(Some(Err("the application sent nothing for too long".into())))
                    }
                    Poll::Pending => Poll::Pending,
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Full(body) => body.is_end_stream(),
            Self::Download(download) => download.body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Full(body) => body.size_hint(),
            Self::Download(download) => download.body.size_hint(),
        }
    }
}
