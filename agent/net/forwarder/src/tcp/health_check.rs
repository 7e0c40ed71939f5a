//! Answers health checks of load balancers outside the cluster. The response is always the same text, which the
//! agent provides.

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

/// The maximum number of bytes that are read from a request.
const MAX_REQUEST_LEN: usize = 8 << 10;

/// A client whose request is being read.
#[derive(Debug)]
pub(crate) struct HealthCheckClient {
    pub(crate) socket: OwnedFd,
    response: Arc<str>,
    request: Vec<u8>,
    /// When the client is disconnected.
    pub(crate) deadline: Instant,
}

impl HealthCheckClient {
    pub(crate) fn new(socket: OwnedFd, response: Arc<str>, deadline: Instant) -> Self {
        Self { socket, response, request: Vec::new(), deadline }
    }

    /// Reads what has arrived, and responds to a complete request. Returns whether the client is served.
    pub(crate) fn read_request(&mut self, buffer: &mut [u8]) -> bool {
        // Closing the socket with unread data would reset the connection, and the client could lose the response.
        while !self.request.windows(4).any(|end| end == b"\r\n\r\n") && self.request.len() < MAX_REQUEST_LEN {
            match recv(&self.socket, &mut buffer[..MAX_REQUEST_LEN], RecvFlags::DONTWAIT) {
                Ok((0, _)) => break,
                Ok((count, _)) => self.request.extend_from_slice(&buffer[..count]),
                Err(Errno::AGAIN) => return false,
                Err(Errno::INTR) => {}
                Err(_) => return true,
            }
        }
        self.respond();
        true
    }

    /// The response fits into the buffer of a new socket. If the client is gone, an error does not matter.
    pub(crate) fn respond(&self) {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL | SendFlags::MORE;
        let _ = send(&self.socket, self.response.as_bytes(), flags);
        let _ = shutdown(&self.socket, Shutdown::Write);
    }
}
