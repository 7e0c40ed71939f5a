//! Transfers bytes between the two sockets of a connection. It does no waiting: each call moves what is possible
//! now, and the next event of epoll causes another call.
//!
//! Small messages are copied with one read and one write. If a read fills the buffer, bulk data is under way, which
//! stays in the kernel from then on: it is moved to a pipe and on to the other socket with splice(2).

use std::os::fd::OwnedFd;

use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown, recv, send, shutdown};
use rustix::pipe::{SpliceFlags, splice};

use crate::frontend::state::OpenConnection;
use crate::tcp::pipe_pool::{PIPE_CAPACITY, Pipe, PipePool};

/// The size of the buffer for small messages in bytes.
const COPY_BUFFER_LEN: usize = 16 << 10;
/// The number of bytes that a connection may transfer before others have their turn.
const MAX_BYTES_PER_TURN: usize = 1 << 20;

/// The index of the client's socket in [`ForwardedConnection::sockets`], and of the direction from the client.
pub(crate) const CLIENT: usize = 0;
/// The index of the endpoint's socket, and of the direction from the endpoint.
pub(crate) const ENDPOINT: usize = 1;

/// A client that is connected to an endpoint.
#[derive(Debug)]
pub(crate) struct ForwardedConnection {
    pub(crate) sockets: [OwnedFd; 2],
    /// The directions from the client and from the endpoint.
    pub(crate) directions: [Direction; 2],
    pub(crate) usage: OpenConnection,
    /// Whether the kernel checks that the endpoint still exists.
    pub(crate) has_keepalive: bool,
    /// Whether the connection waits for its next turn.
    pub(crate) is_queued: bool,
}

/// The state of one direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Direction {
    /// Bytes that the destination has not accepted yet.
    pub(crate) pending: Option<Box<PendingBytes>>,
    /// Whether the source may have bytes.
    is_readable: bool,
    /// Whether the source has to be read until it says that nothing is left. Otherwise a read that does not fill
    /// the buffer was the last one.
    must_read_to_end: bool,
    /// Whether all bytes and the end of the stream have arrived.
    is_complete: bool,
    /// Whether the last reads were large.
    is_bulk: bool,
    /// Whether the source has sent its last byte.
    pub(crate) has_ended: bool,
    /// Whether the destination knows that.
    pub(crate) is_shut_down: bool,
}

/// Bytes in a pipe.
#[derive(Debug)]
pub(crate) struct PendingBytes {
    pub(crate) pipe: Pipe,
    pub(crate) count: usize,
}

/// What the connections of a worker share.
#[derive(Debug)]
pub(crate) struct TransferResources {
    pub(crate) pipes: PipePool,
    /// At least [`COPY_BUFFER_LEN`] bytes.
    pub(crate) buffer: Box<[u8]>,
    /// The number of bytes that were read since the last reset.
    pub(crate) byte_count: u64,
}

/// Why a transfer has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    /// The next event continues it, unless the direction is finished.
    Waiting,
    /// It has used up its turn.
    TurnEnded,
}

/// What has to happen with a connection after a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionProgress {
    Open,
    /// The connection needs another turn, although no event will come.
    NeedsTurn,
    /// Both sides have closed it.
    Finished,
    /// One side failed. A normal close could make incomplete data look complete to the other side.
    Failed(Errno),
}

impl ForwardedConnection {
    pub(crate) fn new(client: OwnedFd, endpoint: OwnedFd, usage: OpenConnection) -> Self {
        Self {
            sockets: [client, endpoint],
            directions: Default::default(),
            usage,
            has_keepalive: false,
            is_queued: false,
        }
    }

    /// Records what epoll has reported about a socket.
    pub(crate) fn record_event(&mut self, socket: usize, flags: EventFlags) {
        let end_flags = EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR | EventFlags::PRI;
        let source = &mut self.directions[socket];
        source.is_readable |= flags.intersects(EventFlags::IN | end_flags);
        source.must_read_to_end |= flags.intersects(end_flags);
        // After an error, bytes may be missing. At urgent data, a read stops before the last byte.
        source.is_complete |=
            flags.contains(EventFlags::RDHUP) && !flags.intersects(EventFlags::ERR | EventFlags::PRI);
    }

    /// Transfers what is possible in both directions. `failed_socket` is the one of which epoll reported an error.
    pub(crate) fn transfer(
        &mut self,
        resources: &mut TransferResources,
        failed_socket: Option<usize>,
    ) -> ConnectionProgress {
        let mut needs_turn = false;
        for source in [CLIENT, ENDPOINT] {
            match self.transfer_from(source, resources) {
                Ok(progress) => needs_turn |= progress == Progress::TurnEnded,
                Err(errno) => return ConnectionProgress::Failed(errno),
            }
        }
        if self.directions.iter().all(|direction| direction.is_shut_down) {
            return ConnectionProgress::Finished;
        }
        // Reading reports the error in time. But a socket that has already sent its end is no longer read.
        if failed_socket.is_some_and(|socket| self.directions[socket].has_ended) {
            return ConnectionProgress::Failed(Errno::CONNRESET);
        }
        if needs_turn { ConnectionProgress::NeedsTurn } else { ConnectionProgress::Open }
    }

    fn transfer_from(&mut self, source: usize, resources: &mut TransferResources) -> Result<Progress, Errno> {
        let (source_socket, destination) = (&self.sockets[source], &self.sockets[1 - source]);
        let is_other_direction_finished = self.directions[1 - source].is_shut_down;
        let direction = &mut self.directions[source];
        let mut transferred_bytes = 0;
        loop {
            if !direction.send_pending(destination, &mut resources.pipes)? {
                return Ok(Progress::Waiting);
            }
            if direction.has_ended {
                if is_other_direction_finished {
                    // Closing the sockets passes the end on, without another system call.
                    direction.is_shut_down = true;
                }
                direction.shut_down(destination)?;
                return Ok(Progress::Waiting);
            }
            if !direction.is_readable {
                return Ok(Progress::Waiting);
            }
            if transferred_bytes >= MAX_BYTES_PER_TURN {
                return Ok(Progress::TurnEnded);
            }
            let result = if direction.is_bulk {
                direction.fill_pipe(source_socket, &mut resources.pipes)
            } else {
                direction.copy_message(source_socket, destination, resources)
            };
            match result {
                Ok(0) => direction.has_ended = true,
                Ok(count) => {
                    transferred_bytes += count;
                    resources.byte_count += count as u64;
                }
                Err(Errno::AGAIN) => direction.is_readable = false,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }
}

impl Direction {
    /// Sends the bytes in the pipe. Returns whether the destination has accepted all.
    fn send_pending(&mut self, destination: &OwnedFd, pipes: &mut PipePool) -> Result<bool, Errno> {
        let Some(pending) = &mut self.pending else { return Ok(true) };
        while pending.count > 0 {
            let flags = SpliceFlags::NONBLOCK | SpliceFlags::MOVE;
            match splice(&pending.pipe.read_end, None, destination, None, pending.count, flags) {
                Ok(count) => pending.count = pending.count.saturating_sub(count),
                Err(Errno::AGAIN) => return Ok(false),
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno),
            }
        }
        if let Some(pending) = self.pending.take() {
            pipes.return_pipe(pending.pipe);
        }
        Ok(true)
    }

    /// Moves bytes from the source to a pipe. Returns their number, or 0 at the end of the stream.
    fn fill_pipe(&mut self, source: &OwnedFd, pipes: &mut PipePool) -> Result<usize, Errno> {
        let pipe = pipes.take_pipe()?;
        let flags = SpliceFlags::NONBLOCK | SpliceFlags::MOVE;
        let result = splice(source, None, &pipe.write_end, None, PIPE_CAPACITY, flags);
        match result {
            Ok(count) if count > 0 => {
                self.is_bulk = count >= COPY_BUFFER_LEN;
                self.pending = Some(Box::new(PendingBytes { pipe, count }));
            }
            _ => pipes.return_pipe(pipe),
        }
        result
    }

    /// Copies bytes from the source to the destination. Returns their number, or 0 at the end of the stream.
    fn copy_message(
        &mut self,
        source: &OwnedFd,
        destination: &OwnedFd,
        resources: &mut TransferResources,
    ) -> Result<usize, Errno> {
        let buffer = &mut resources.buffer[..COPY_BUFFER_LEN];
        let (count, _) = recv(source, &mut *buffer, RecvFlags::DONTWAIT)?;
        if count == 0 {
            return Ok(0);
        }
        self.is_bulk = count == COPY_BUFFER_LEN;
        if !self.is_bulk {
            self.has_ended = self.is_complete;
            self.is_readable = self.must_read_to_end;
        }
        let mut flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        // The kernel sends the last bytes together with the end of the stream.
        flags.set(SendFlags::MORE, self.is_complete);
        let sent_bytes = match send(destination, &buffer[..count], flags) {
            Ok(sent_bytes) => sent_bytes,
            Err(Errno::AGAIN | Errno::INTR) => 0,
            Err(errno) => return Err(errno),
        };
        if sent_bytes < count {
            let pipe = resources.pipes.take_pipe()?;
            // An empty pipe has space for all of them.
            let rest = rustix::io::write(&pipe.write_end, &buffer[sent_bytes..count])?;
            self.pending = Some(Box::new(PendingBytes { pipe, count: rest }));
            if rest != count - sent_bytes {
                return Err(Errno::NOBUFS);
            }
        }
        Ok(count)
    }

    /// Passes the end of the stream on.
    fn shut_down(&mut self, destination: &OwnedFd) -> Result<(), Errno> {
        if !self.is_shut_down {
            self.is_shut_down = true;
            match shutdown(destination, Shutdown::Write) {
                // The other side received everything and has already disconnected.
                Ok(()) | Err(Errno::NOTCONN) => {}
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }
}
