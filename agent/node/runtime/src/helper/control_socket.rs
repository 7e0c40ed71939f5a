//! The socket pair between the agent and a helper process. Each packet is one JSON message and can carry file
//! descriptors.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::net::{AddressFamily, SocketFlags, SocketType};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Maximum size of a message in bytes. Only the arguments of an `exec` can be large.
const MAX_MESSAGE_BYTES: usize = 128 << 10;
const MAX_MESSAGE_FDS: usize = 3;

/// Messages from a helper process to the agent.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum HelperReport {
    /// The first message of a shim. It carries a pidfd of the shim.
    Forked,
    /// The shim has written `state.json` and waits for a [`StartRequest`].
    Ready,
    /// The process runs. For `exec`, the message carries the file descriptors of its standard streams.
    Started {
        /// Process ID on the host.
        pid: u32,
        /// Start time in RFC 3339.
        at: String,
    },
    /// The process could not be started, for this reason.
    Failed(String),
    /// The command of an `exec` has ended with this exit code.
    Exited(i32),
}

/// Tells a shim to start its container.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct StartRequest;

/// Creates connected sockets: the first for the agent, the second for the helper process.
pub(crate) fn create_socket_pair() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

/// Sends one message. Blocks while the socket's buffer is full.
pub(crate) fn send_message<T: Serialize>(
    socket: BorrowedFd<'_>,
    message: &T,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let text = serde_json::to_vec(message)?;
    if text.len() > MAX_MESSAGE_BYTES {
        return Err(io::Error::other(format!(
            "the command and its arguments are longer than {MAX_MESSAGE_BYTES} bytes"
        )));
    }
    sys::send_with_fds(socket, &text, fds, MAX_MESSAGE_FDS).map(drop)
}

/// Receives one message. Returns `None` if the other side has closed the socket.
pub(crate) fn receive_message<T: DeserializeOwned>(
    socket: BorrowedFd<'_>,
) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    let (text, fds) = receive_packet(socket)?;
    if text.is_empty() { Ok(None) } else { Ok(Some((serde_json::from_slice(&text)?, fds))) }
}

/// Receives one packet and the file descriptors that it carries.
pub(crate) fn receive_packet(socket: BorrowedFd<'_>) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut text = vec![0; MAX_MESSAGE_BYTES];
    let (length, fds) = sys::receive_with_fds(socket, &mut text, MAX_MESSAGE_FDS)?;
    text.truncate(length);
    Ok((text, fds))
}

/// The agent's end of the socket pair.
pub(crate) struct ControlSocket(AsyncFd<OwnedFd>);

impl ControlSocket {
    pub(crate) fn new(socket: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, true)?;
        Ok(Self(sys::register_async_fd(socket, Interest::READABLE | Interest::WRITABLE)?))
    }

    pub(crate) async fn send<T: Serialize>(&self, message: &T, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.0.async_io(Interest::WRITABLE, |fd| send_message(fd.as_fd(), message, fds)).await
    }

    /// Returns the helper's next message, or `None` if the helper has closed the socket.
    pub(crate) async fn receive_report(&self) -> io::Result<Option<(HelperReport, Vec<OwnedFd>)>> {
        self.0.async_io(Interest::READABLE, |fd| receive_message(fd.as_fd())).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_carry_descriptors() {
        let (a, b) = create_socket_pair().unwrap();
        let (r, w) = rustix::pipe::pipe().unwrap();
        send_message(a.as_fd(), &HelperReport::Exited(7), &[w.as_fd()]).unwrap();
        drop(w);
        let (report, fds): (HelperReport, _) = receive_message(b.as_fd()).unwrap().unwrap();
        assert!(matches!(report, HelperReport::Exited(7)));
        rustix::io::write(&fds[0], b"x").unwrap();
        drop(fds);
        let mut buf = [0; 2];
        assert_eq!(rustix::io::read(&r, &mut buf).unwrap(), 1);
        drop(a);
        assert!(receive_message::<HelperReport>(b.as_fd()).unwrap().is_none());
    }

    #[test]
    fn too_long_messages_are_refused() {
        let (a, _b) = create_socket_pair().unwrap();
        assert!(send_message(a.as_fd(), &"x".repeat(MAX_MESSAGE_BYTES), &[]).is_err());
    }
}
