//! A TCP stream that detects when the other end has vanished, for example after a power failure.
//!
//! Otherwise the kernel would retransmit for a quarter of an hour. Its option `TCP_USER_TIMEOUT` is
//! unsuitable, because it also closes connections whose reader is only slow, such as a log in a pager. The
//! kernel of a slow reader still acknowledges data or responds to window probes. So [`MonitoredStream`]
//! checks for these responses while sent data is unacknowledged.
//!
//! To clients, it also delivers the response to a request that the server has not read completely, such as an
//! upload that is too large. If the socket were closed while the client still sends, the kernel would reset the
//! connection, and the client would report this instead of the response.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use nix::libc;
use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::{Instant, Sleep, sleep, timeout};

use crate::connection_limiter::{ConnectionOwner, ConnectionPermit};

/// Longest time in which the other end can finish sending after this end was shut down.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer pause means that the other end has finished. A client that leaks its connections never closes them.
const MAX_DISCARD_PAUSE: Duration = Duration::from_secs(2);

/// A TCP stream that fails when the other end has vanished. It holds the connection's permit until the connection
/// has ended.
pub struct MonitoredStream {
    stream: TcpStream,
    peer_timeout: Duration,
    monitor: Option<UnacknowledgedDataMonitor>,
    /// Wakes the task that waits to read, so that it starts to check the other end.
    read_waker: Option<Waker>,
    /// Exists if the other end is a client.
    permit: Option<ConnectionPermit>,
    /// Whether this end sends nothing more.
    is_shut_down: bool,
    /// Whether the other end sends nothing more.
    has_peer_finished: bool,
}

/// Exists while sent data is unacknowledged.
struct UnacknowledgedDataMonitor {
    next_check: Pin<Box<Sleep>>,
    /// The task that `next_check` wakes.
    waker: Option<Waker>,
    /// When a check first found that a response is missing.
    silent_since: Option<Instant>,
}

impl MonitoredStream {
    /// Reads and writes fail with `TimedOut` when the other end's kernel has not responded for about
    /// `peer_timeout`.
    pub fn new(
        stream: TcpStream,
        peer_timeout: Duration,
        permit: Option<ConnectionPermit>,
    ) -> io::Result<MonitoredStream> {
        sockopt::set_tcp_user_timeout(&stream, 0)?;
        // Keep-alive detects vanished peers of idle connections.
        enable_tcp_keepalive(&stream, peer_timeout)?;
        Ok(MonitoredStream {
            stream,
            peer_timeout,
            monitor: None,
            read_waker: None,
            permit,
            is_shut_down: false,
            has_peer_finished: false,
        })
    }

    pub fn peer_ip(&self) -> io::Result<IpAddr> {
        Ok(self.stream.peer_addr()?.ip())
    }

    /// `None` if the other end is a server.
    pub fn owner(&self) -> Option<&ConnectionOwner> {
        self.permit.as_ref().map(ConnectionPermit::owner)
    }

    /// Makes the kernel discard unsent data and reset the connection when the stream is dropped.
    pub fn reset_on_drop(&self) -> io::Result<()> {
        Ok(sockopt::set_socket_linger(&self.stream, Some(Duration::ZERO))?)
    }

    fn record_write(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if result.is_ready()
            && let Some(permit) = &mut self.permit
        {
            permit.record_response();
        }
        self.start_monitoring(cx);
        if result.is_pending() {
            self.check_peer(cx)?;
        }
        result
    }

    /// Starts to check the other end, after data was written or the send buffer was full.
    fn start_monitoring(&mut self, cx: &mut Context<'_>) {
        if self.monitor.is_none() {
            let monitor = UnacknowledgedDataMonitor {
                next_check: Box::pin(sleep(self.peer_timeout / 4)),
                waker: None,
                silent_since: None,
            };
            self.monitor = Some(monitor);
            match self.read_waker.take() {
                // The reading task wakes up, polls the stream and checks the other end.
                Some(reader) => reader.wake(),
                None => cx.waker().wake_by_ref(),
            }
        }
    }

    /// Checks the other end if it is time to. Returns an error if it has vanished.
    fn check_peer(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while let Some(monitor) = &mut self.monitor {
            // Each request gets here, and polling a timer is much slower than this comparison.
            let wakes_task = monitor.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker()));
            if wakes_task && !monitor.next_check.is_elapsed() {
                return Ok(());
            }
            if monitor.next_check.as_mut().poll(cx).is_pending() {
                monitor.waker = Some(cx.waker().clone());
                return Ok(());
            }
            let info = get_tcp_info(&self.stream)?;
            if info.tcpi_unacked == 0 && info.tcpi_notsent_bytes == 0 {
                self.monitor = None;
                return Ok(());
            }
            monitor.silent_since = update_silent_since(monitor.silent_since, &info, self.peer_timeout / 8);
            if monitor.silent_since.is_some_and(|since| since.elapsed() >= self.peer_timeout) {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the other end of the connection does not respond",
                ));
            }
            monitor.next_check.as_mut().reset(Instant::now() + self.peer_timeout / 4);
            monitor.waker = None;
        }
        Ok(())
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let remaining_before = buf.remaining();
        let result = Pin::new(&mut self.stream).poll_read(cx, buf);
        let received_bytes = remaining_before - buf.remaining();
        if let Some(permit) = &mut self.permit {
            permit.record_received(received_bytes);
        }
        self.has_peer_finished |= result.is_ready() && received_bytes == 0 && remaining_before > 0;
        if result.is_pending() {
            self.check_peer(cx)?;
            if self.monitor.is_none() {
                self.read_waker = Some(cx.waker().clone());
            }
        }
        result
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.record_write(cx, result)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Drop for MonitoredStream {
    fn drop(&mut self) {
        let is_client_sending = self.is_shut_down && !self.has_peer_finished;
        let Some(mut permit) = self.permit.take().filter(|_| is_client_sending) else { return };
        let (Ok(runtime), Ok(socket)) = (Handle::try_current(), self.stream.as_fd().try_clone_to_owned())
        else {
            return;
        };
        permit.record_response();
        runtime.spawn(async move {
            let _permit = permit;
            let discard = async {
                let mut stream = TcpStream::from_std(socket.into())?;
                let mut buffer = vec![0; 8 << 10];
                while timeout(MAX_DISCARD_PAUSE, stream.read(&mut buffer)).await?? > 0 {}
                io::Result::Ok(())
            };
            // It does not matter how the connection ends.
            let _ = timeout(DISCARD_TIMEOUT, discard).await;
        });
    }
}

/// Enables TCP keep-alive, so that the kernel closes an idle connection when the other end has vanished, for
/// example after a power failure. Also disables Nagle's algorithm.
pub fn enable_tcp_keepalive(stream: &TcpStream, peer_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, (peer_timeout / 2).max(Duration::from_secs(1)))?;
    sockopt::set_tcp_keepintvl(stream, (peer_timeout / 4).max(Duration::from_secs(1)))?;
    Ok(sockopt::set_tcp_keepcnt(stream, 3)?)
}

/// Limits the data that the kernel accepts before it can send it (tcp(7), `TCP_NOTSENT_LOWAT`). Data on its way is not
/// limited, so the speed stays the same.
#[allow(unsafe_code)]
pub fn limit_unsent_bytes(stream: &TcpStream, bytes: u16) -> io::Result<()> {
    let value = libc::c_int::from(bytes);
    // SAFETY: the pointer is valid during the call, and the length is that of the value.
    let result = unsafe {
        libc::setsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_NOTSENT_LOWAT,
            (&raw const value).cast(),
            size_of::<libc::c_int>() as libc::socklen_t,
        )
    };
    nix::errno::Errno::result(result)?;
    Ok(())
}

/// Returns the time since which the other end has not responded. A running kernel responds to data and window
/// probes immediately, even if its buffer is full. So the other end is silent if a response is missing, and
/// none has arrived since a check first found it missing. `slack` allows for the kernel's coarse clock.
fn update_silent_since(previous: Option<Instant>, info: &libc::tcp_info, slack: Duration) -> Option<Instant> {
    let has_unanswered_data = info.tcpi_unacked > 0 && info.tcpi_last_ack_recv > info.tcpi_last_data_sent;
    // Window probes contain no data. Their counter restarts with each response, and a single probe may be
    // answered late.
    if !has_unanswered_data && info.tcpi_probes < 2 {
        return None;
    }
    let last_response = Duration::from_millis(info.tcpi_last_ack_recv.into());
    previous.filter(|since| last_response + slack >= since.elapsed()).or_else(|| Some(Instant::now()))
}

/// Reads the kernel's statistics of a TCP connection (tcp(7), `TCP_INFO`).
#[allow(unsafe_code)]
fn get_tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: the struct consists only of integers, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: both pointers are valid during the call, and the kernel writes at most `length` bytes.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    nix::errno::Errno::result(result)?;
    Ok(info)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const PEER_TIMEOUT: Duration = Duration::from_millis(400);

    async fn connected_pair() -> (MonitoredStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (MonitoredStream::new(listener.accept().await.unwrap().0, PEER_TIMEOUT, None).unwrap(), peer)
    }

    #[tokio::test]
    async fn slow_reader_is_not_disconnected() {
        let (mut stream, mut peer) = connected_pair().await;
        let bytes = vec![7; 32 << 20];
        let mut write = std::pin::pin!(stream.write_all(&bytes));
        assert!(timeout(PEER_TIMEOUT * 8, &mut write).await.is_err(), "the peer has not read it");
        let mut received_bytes = vec![0; bytes.len()];
        let (write_result, read_result) = tokio::join!(write, peer.read_exact(&mut received_bytes));
        write_result.unwrap();
        read_result.unwrap();
        assert!(received_bytes == bytes);
    }

    /// Otherwise an application would continue to send a download that was cancelled.
    #[tokio::test]
    async fn connection_to_a_server_is_closed_immediately() {
        let (mut stream, mut server) = connected_pair().await;
        stream.shutdown().await.unwrap();
        drop(stream);
        let send = async { while server.write_all(&[7; 1024]).await.is_ok() {} };
        timeout(PEER_TIMEOUT, send).await.expect("the connection is closed");
    }

    /// A socket filter needs privileges on some kernels.
    mod as_root {
        use super::*;

        /// Drops all further packets that arrive for this socket.
        #[allow(unsafe_code)]
        fn drop_incoming_packets(stream: &TcpStream) {
            let mut drop_all_filter = libc::sock_filter { code: 0x06, jt: 0, jf: 0, k: 0 };
            let program = libc::sock_fprog { len: 1, filter: &raw mut drop_all_filter };
            // SAFETY: the kernel copies the program during the call, while it is valid.
            let result = unsafe {
                libc::setsockopt(
                    stream.as_raw_fd(),
                    libc::SOL_SOCKET,
                    libc::SO_ATTACH_FILTER,
                    (&raw const program).cast(),
                    size_of::<libc::sock_fprog>() as libc::socklen_t,
                )
            };
            nix::errno::Errno::result(result).unwrap();
        }

        #[tokio::test]
        async fn vanished_peer_is_detected_after_a_write() {
            let (mut stream, peer) = connected_pair().await;
            drop_incoming_packets(&peer);
            stream.write_all(b"hello?").await.unwrap();
            let error = timeout(PEER_TIMEOUT * 8, stream.read_u8())
                .await
                .expect("the stream detects it")
                .unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }

        /// Separate tasks read and write here, as in `kubectl exec`.
        #[tokio::test]
        async fn waiting_reader_gets_the_error() {
            let (stream, peer) = connected_pair().await;
            let (mut read, mut write) = tokio::io::split(stream);
            let reader = tokio::spawn(async move { read.read_u8().await });
            tokio::task::yield_now().await;
            drop_incoming_packets(&peer);
            write.write_all(b"hello?").await.unwrap();
            let error =
                timeout(PEER_TIMEOUT * 8, reader).await.expect("the stream detects it").unwrap().unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }

        #[tokio::test]
        async fn vanished_peer_with_full_buffer_is_detected() {
            let (mut stream, peer) = connected_pair().await;
            let bytes = vec![7; 32 << 20];
            let mut write = std::pin::pin!(stream.write_all(&bytes));
            assert!(timeout(PEER_TIMEOUT, &mut write).await.is_err(), "the peer has not read it");
            drop_incoming_packets(&peer);
            // The kernel increases the pause between window probes.
            let error = timeout(PEER_TIMEOUT * 50, write).await.expect("the stream detects it").unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
    }
}
