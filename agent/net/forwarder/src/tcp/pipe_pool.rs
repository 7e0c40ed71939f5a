//! Pipes for bytes that are under way between two sockets. A connection has a pipe only while its destination does
//! not accept more, so thousands of idle connections need none.

use rustix::io::Errno;
use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use std::os::fd::OwnedFd;

/// The size of a pipe, and of the largest splice, in bytes. The kernel's default of 64 KiB would need more system
/// calls.
pub(crate) const PIPE_CAPACITY: usize = 256 << 10;
/// Maximum number of empty pipes that a worker keeps for reuse.
const MAX_IDLE_PIPES: usize = 16;

#[derive(Debug)]
pub(crate) struct Pipe {
    pub(crate) read_end: OwnedFd,
    pub(crate) write_end: OwnedFd,
}

#[derive(Debug, Default)]
pub(crate) struct PipePool(Vec<Pipe>);

impl PipePool {
    /// Returns an empty pipe.
    pub(crate) fn take_pipe(&mut self) -> Result<Pipe, Errno> {
        if let Some(pipe) = self.0.pop() {
            return Ok(pipe);
        }
        let (read_end, write_end) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        // Without the privilege to enlarge the pipe, its default size is sufficient.
        let _ = fcntl_setpipe_size(&write_end, PIPE_CAPACITY);
        Ok(Pipe { read_end, write_end })
    }

    /// Returns an empty pipe to the pool. A pipe that still contains bytes must be dropped instead.
    pub(crate) fn return_pipe(&mut self, pipe: Pipe) {
        if self.0.len() < MAX_IDLE_PIPES {
            self.0.push(pipe);
        }
    }

    /// Closes the pipes that are kept for reuse.
    pub(crate) fn close_idle_pipes(&mut self) {
        self.0 = Vec::new();
    }
}
