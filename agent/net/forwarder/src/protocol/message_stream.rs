//! Exchanges JSON messages with file descriptors over a Unix socket. Calls block, for a limited time.
//!
//! ```text
//! message = length of the text (4 bytes, little endian), number of descriptors (4 bytes), text
//! ```
//! The descriptors are attached to the first byte.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The kernel allows 253.
pub(crate) const MAX_MESSAGE_FDS: usize = 240;
/// Larger messages come from a program that does not use this protocol.
const MAX_MESSAGE_LEN: usize = 256 << 20;
const HEADER_LEN: usize = 8;

#[derive(Debug)]
pub(crate) struct MessageStream(UnixStream);

impl MessageStream {
    /// Each read and write of the socket fails after `timeout`.
    pub(crate) fn new(socket: UnixStream, timeout: Duration) -> io::Result<Self> {
        socket.set_nonblocking(false)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        Ok(Self(socket))
    }

    pub(crate) fn connect(path: &Path, timeout: Duration) -> io::Result<Self> {
        Self::new(UnixStream::connect(path)?, timeout)
    }

    /// Sends a message with at most [`MAX_MESSAGE_FDS`] descriptors.
    pub(crate) fn send(&mut self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        let text = serde_json::to_vec(message)?;
        let mut header = [0; HEADER_LEN];
        let (text_len, fd_count) = header.split_at_mut(4);
        text_len.copy_from_slice(&u32::try_from(text.len()).map_err(io::Error::other)?.to_le_bytes());
        fd_count.copy_from_slice(&u32::try_from(fds.len()).map_err(io::Error::other)?.to_le_bytes());
        let sent_bytes = sys::send_with_fds(&self.0, &header, fds, MAX_MESSAGE_FDS)?;
        self.0.write_all(&header[sent_bytes..])?;
        self.0.write_all(&text)
    }

    /// Receives a message, or `None` if the other side has closed the connection.
    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
        let Some((text, fds)) = self.receive_text()? else { return Ok(None) };
        Ok(Some((serde_json::from_slice(&text)?, fds)))
    }

    fn receive_text(&mut self) -> io::Result<Option<(Vec<u8>, Vec<OwnedFd>)>> {
        let mut header = [0; HEADER_LEN];
        let (first_part, fds) = sys::receive_with_fds(&self.0, &mut header, MAX_MESSAGE_FDS)?;
        if first_part == 0 {
            return Ok(None);
        }
        self.0.read_exact(&mut header[first_part..])?;
        let read_number =
            |bytes: &[u8]| bytes.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte));
        let (text_len, fd_count) = (read_number(&header[..4]), read_number(&header[4..]));
        if text_len > MAX_MESSAGE_LEN || fd_count != fds.len() {
            return Err(io::Error::other(format!(
                "received an invalid message: {text_len} bytes, {} of {fd_count} descriptors",
                fds.len()
            )));
        }
        let mut text = vec![0; text_len];
        self.0.read_exact(&mut text)?;
        Ok(Some((text, fds)))
    }
}

impl AsFd for MessageStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connected_streams() -> (MessageStream, MessageStream) {
        let (a, b) = UnixStream::pair().unwrap();
        let new_stream = |socket| MessageStream::new(socket, Duration::from_millis(200)).unwrap();
        (new_stream(a), new_stream(b))
    }

    #[test]
    fn messages_carry_descriptors() {
        let (mut sender, mut receiver) = connected_streams();
        let (read_end, write_end) = rustix::pipe::pipe().unwrap();
        let fds = vec![write_end.as_fd(); MAX_MESSAGE_FDS];
        sender.send(&"first", &fds).unwrap();
        sender.send(&"x".repeat(100_000), &[]).unwrap();
        drop(write_end);
        let (text, fds): (String, _) = receiver.receive().unwrap().unwrap();
        assert_eq!((text.as_str(), fds.len()), ("first", MAX_MESSAGE_FDS));
        rustix::io::write(&fds[MAX_MESSAGE_FDS - 1], b"x").unwrap();
        drop(fds);
        assert_eq!(rustix::io::read(&read_end, &mut [0; 2]).unwrap(), 1);
        let (text, fds): (String, _) = receiver.receive().unwrap().unwrap();
        assert_eq!((text.len(), fds.len()), (100_000, 0));
        drop(sender);
        assert!(receiver.receive::<String>().unwrap().is_none());
    }

    #[test]
    fn silent_and_foreign_programs_cause_errors() {
        let (mut sender, mut receiver) = connected_streams();
        assert!(receiver.receive::<String>().is_err(), "nothing arrives in time");
        sender.0.write_all(&[255; 20]).unwrap();
        assert!(receiver.receive::<String>().is_err());
    }
}
