//! The connection to an endpoint with HTTP/1.
//!
//! An application may refuse an upload and close the connection without reading it. hyper would report the failed write
//! and drop the response. So this stream discards further data until everything from the application has been read.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::limits::message_limits::SMALL_READ_BYTES;

/// The most bytes that one read returns. This determines the size of hyper's buffers.
#[derive(Clone, Debug)]
pub struct ReadLimit(Arc<AtomicUsize>);

impl ReadLimit {
    pub fn set(&self, bytes: usize) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

pub struct EndpointStream<S> {
    stream: S,
    pub read_limit: ReadLimit,
    has_read_everything: bool,
}

impl<S> EndpointStream<S> {
    pub fn new(stream: S) -> Self {
        let read_limit = ReadLimit(Arc::new(AtomicUsize::new(SMALL_READ_BYTES)));
        Self { stream, read_limit, has_read_everything: false }
    }

    /// Replaces the error of a closed connection with `success` while a response may be unread.
    fn ignore_closed<T>(&self, result: io::Result<T>, success: T) -> io::Result<T> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match result {
            Err(error)
                if !self.has_read_everything && matches!(error.kind(), BrokenPipe | ConnectionReset) =>
            {
                Ok(success)
            }
            result => result,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EndpointStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (limit, remaining_before) = (self.read_limit.0.load(Ordering::Relaxed), buf.remaining());
        let result = ready!(Pin::new(&mut (&mut self.stream).take(limit as u64)).poll_read(cx, buf));
        self.has_read_everything |= remaining_before > 0 && buf.remaining() == remaining_before;
        Poll::Ready(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EndpointStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices));
        Poll::Ready(self.ignore_closed(result, slices.iter().map(|slice| slice.len()).sum()))
    }

    /// Otherwise hyper copies uploads into a buffer of its own, which never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.ignore_closed(result, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
