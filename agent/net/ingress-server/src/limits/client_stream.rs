//! The socket of a client. Received data is charged to the client. Writes fail when it has read nothing for long, and
//! the resources of its connection are needed.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tcp_connections::MonitoredStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::limits::connection_usage::ConnectionUsage;

/// It keeps the charge of the connection, also after an upgrade to WebSocket.
pub struct ClientStream {
    stream: MonitoredStream,
    usage: Arc<ConnectionUsage>,
    /// Exists while the kernel accepts no more data.
    stall_timer: Option<Pin<Box<Sleep>>>,
    /// Data that was read and charged already, and that the next reads return again.
    replayed: Bytes,
}

impl ClientStream {
    pub fn new(stream: MonitoredStream, usage: Arc<ConnectionUsage>) -> Self {
        Self { stream, usage, stall_timer: None, replayed: Bytes::new() }
    }

    pub fn replay(&mut self, data: Bytes) {
        self.replayed = data;
    }

    fn fail_if_stalled(
        &mut self,
        cx: &mut Context<'_>,
        write: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if write.is_ready() {
            self.stall_timer = None;
            return write;
        }
        let limit = self.usage.budget.limits.stall_timeout;
        let timer = self.stall_timer.get_or_insert_with(|| Box::pin(sleep(limit)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if self.usage.holds_needed_resources() {
                return Poll::Ready(Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the client read nothing for too long",
                )));
            }
            timer.as_mut().reset(Instant::now() + limit / 4);
        }
    }
}

impl Drop for ClientStream {
    /// After a normal close, the kernel would keep the unsent data of a client that reads nothing for minutes, and that
    /// client would not learn that the connection has ended.
    fn drop(&mut self) {
        if self.stall_timer.is_some()
            && let Err(error) = self.stream.reset_on_drop()
        {
            tracing::debug!(%error, "cannot reset stalled connection");
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.replayed.is_empty() {
            let length = self.replayed.len().min(buf.remaining());
            buf.put_slice(&self.replayed.copy_to_bytes(length));
            return Poll::Ready(Ok(()));
        }
        ready!(self.usage.poll_read_allowed(cx));
        let remaining_before = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        self.usage.record_input(remaining_before - buf.remaining());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.fail_if_stalled(cx, write)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.fail_if_stalled(cx, write)
    }

    /// Otherwise hyper copies responses into a buffer of its own, which is not charged and never shrinks.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
