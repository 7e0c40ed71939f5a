//! Forwards the output of a running container to its log and to attached clients, and their input to the
//! container.
//!
//! The log has priority: a client that reads too slowly is disconnected, so that it cannot block the
//! container.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::termios::Winsize;

use crate::container::attach_protocol::{AttachFrame, AttachFrameDecoder};
use crate::container::log::{ContainerLog, LogStream};
use crate::helper::process_stdio::ParentStdio;

/// Maximum number of clients that are attached at the same time. Further connections are closed.
const MAX_ATTACHED_CLIENTS: usize = 16;
/// Maximum size of a client's unread output in bytes. A client that has more is disconnected.
const MAX_CLIENT_BACKLOG: usize = 1 << 20;
/// Maximum size of the container's unread input in bytes. If there is more, no input is read from the
/// clients.
const MAX_STDIN_BACKLOG: usize = 256 << 10;
const READ_BUFFER_SIZE: usize = 16 << 10;
/// How long clients may read the remaining output after the container has exited.
const CLIENT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time until exited orphans are reaped. They become children of the shim if the container has no PID
/// namespace of its own.
const ORPHAN_REAP_INTERVAL: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

struct AttachedClient {
    socket: UnixStream,
    unsent_output: VecDeque<u8>,
    decoder: AttachFrameDecoder,
    is_disconnected: bool,
}

impl AttachedClient {
    fn send_frame(&mut self, frame: &[u8]) {
        self.unsent_output.extend(frame);
        self.flush_output();
        self.is_disconnected |= self.unsent_output.len() > MAX_CLIENT_BACKLOG;
    }

    fn flush_output(&mut self) {
        while !self.unsent_output.is_empty() && !self.is_disconnected {
            match self.socket.write(self.unsent_output.as_slices().0) {
                Ok(n) => drop(self.unsent_output.drain(..n)),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => self.is_disconnected = true,
            }
        }
    }
}

/// Identifies a file descriptor that the shim polls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PollSource {
    MainProcess,
    Stdout,
    Stderr,
    Terminal,
    Stdin,
    Listener,
    Client(usize),
}

/// Connects the standard streams of a container with its log and the attached clients.
pub(crate) struct StreamRelay {
    stdio: ParentStdio,
    log: ContainerLog,
    listener: UnixListener,
    clients: Vec<AttachedClient>,
    unread_input: VecDeque<u8>,
    is_stdin_closed: bool,
}

impl StreamRelay {
    pub(crate) fn new(stdio: ParentStdio, log: ContainerLog, listener: UnixListener) -> io::Result<Self> {
        for end in [&stdio.stdin, &stdio.stdout, &stdio.stderr, &stdio.terminal].into_iter().flatten() {
            rustix::io::ioctl_fionbio(end, true)?;
        }
        Ok(Self {
            stdio,
            log,
            listener,
            clients: Vec::new(),
            unread_input: VecDeque::new(),
            is_stdin_closed: false,
        })
    }

    /// Forwards data until the main process has exited, but does not reap it. If `reap_orphans_except` is
    /// set, also reaps all other child processes of the shim.
    pub(crate) fn forward_until_exit(
        &mut self,
        main_process: &OwnedFd,
        reap_orphans_except: Option<u32>,
    ) -> io::Result<()> {
        loop {
            let ready_sources = self.poll_sources(main_process, reap_orphans_except.is_some())?;
            for (source, events) in &ready_sources {
                self.handle_ready_source(*source, *events);
            }
            self.clients.retain(|c| !c.is_disconnected);
            if ready_sources.iter().any(|(source, _)| *source == PollSource::MainProcess) {
                return Ok(());
            }
            if let Some(init) = reap_orphans_except {
                reap_orphans(init);
            }
        }
    }

    /// Waits until a source is ready. Returns the ready sources with their events.
    fn poll_sources(
        &self,
        main_process: &OwnedFd,
        reaps_orphans: bool,
    ) -> io::Result<Vec<(PollSource, PollFlags)>> {
        let mut sources = Vec::new();
        let mut fds = Vec::new();
        let mut add_source = |source, fd, flags| {
            sources.push(source);
            fds.push(PollFd::from_borrowed_fd(fd, flags));
        };
        add_source(PollSource::MainProcess, main_process.as_fd(), PollFlags::IN);
        add_source(PollSource::Listener, self.listener.as_fd(), PollFlags::IN);
        if let Some(fd) = &self.stdio.stdout {
            add_source(PollSource::Stdout, fd.as_fd(), PollFlags::IN);
        }
        if let Some(fd) = &self.stdio.stderr {
            add_source(PollSource::Stderr, fd.as_fd(), PollFlags::IN);
        }
        if let Some(fd) = &self.stdio.terminal {
            let write_flags = if self.unread_input.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
            add_source(PollSource::Terminal, fd.as_fd(), PollFlags::IN | write_flags);
        }
        if let Some(fd) = self.stdio.stdin.as_ref().filter(|_| !self.unread_input.is_empty()) {
            add_source(PollSource::Stdin, fd.as_fd(), PollFlags::OUT);
        }
        for (i, client) in self.clients.iter().enumerate() {
            let read_flags = if self.accepts_input() { PollFlags::IN } else { PollFlags::empty() };
            let write_flags =
                if client.unsent_output.is_empty() { PollFlags::empty() } else { PollFlags::OUT };
            add_source(PollSource::Client(i), client.socket.as_fd(), read_flags | write_flags);
        }
        match poll(&mut fds, reaps_orphans.then_some(&ORPHAN_REAP_INTERVAL)) {
            Err(rustix::io::Errno::INTR) => return Ok(Vec::new()),
            other => other?,
        };
        let ready_sources = sources.into_iter().zip(fds.iter().map(PollFd::revents));
        Ok(ready_sources.filter(|(_, events)| !events.is_empty()).collect())
    }

    /// Whether input of the clients is read. If not, the clients have to wait for the container.
    fn accepts_input(&self) -> bool {
        self.unread_input.len() < MAX_STDIN_BACKLOG
    }

    fn handle_ready_source(&mut self, source: PollSource, events: PollFlags) {
        match source {
            PollSource::MainProcess => {}
            PollSource::Stdout | PollSource::Stderr => {
                self.forward_output(source);
            }
            PollSource::Terminal => {
                self.forward_output(source);
                self.write_stdin();
            }
            PollSource::Stdin => self.write_stdin(),
            PollSource::Listener => self.accept_client(),
            PollSource::Client(i) => self.serve_client(i, events),
        }
    }

    /// Reads output of the container once and forwards it. Returns whether there may be more.
    fn forward_output(&mut self, source: PollSource) -> bool {
        let (output, stream) = match source {
            PollSource::Stderr => (&mut self.stdio.stderr, LogStream::Stderr),
            PollSource::Terminal => (&mut self.stdio.terminal, LogStream::Stdout),
            _ => (&mut self.stdio.stdout, LogStream::Stdout),
        };
        let Some(fd) = output else { return false };
        let mut buf = [0; READ_BUFFER_SIZE];
        let n = match rustix::io::read(&*fd, &mut buf) {
            Ok(n) if n > 0 => n,
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return false,
            // The end of the output. A terminal reports it as `EIO`, when no process has it open.
            _ => {
                *output = None;
                return false;
            }
        };
        self.log.write(stream, &buf[..n], &sys::now_rfc3339());
        if !self.clients.is_empty() {
            let bytes = buf[..n].to_vec();
            let frame = if stream == LogStream::Stderr {
                AttachFrame::Stderr(bytes)
            } else {
                AttachFrame::Stdout(bytes)
            }
            .encode();
            self.clients.iter_mut().for_each(|c| c.send_frame(&frame));
        }
        true
    }

    fn write_stdin(&mut self) {
        while !self.unread_input.is_empty() {
            let Some(fd) = self.stdio.stdin.as_ref().or(self.stdio.terminal.as_ref()) else {
                self.unread_input.clear();
                return;
            };
            match rustix::io::write(fd, self.unread_input.as_slices().0) {
                Ok(n) => drop(self.unread_input.drain(..n)),
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::AGAIN) => return,
                Err(_) => {
                    self.stdio.stdin = None;
                    self.unread_input.clear();
                }
            }
        }
        if self.is_stdin_closed {
            self.stdio.stdin = None;
        }
    }

    fn accept_client(&mut self) {
        let Ok((socket, _)) = self.listener.accept() else { return };
        if self.clients.len() < MAX_ATTACHED_CLIENTS && socket.set_nonblocking(true).is_ok() {
            let (unsent_output, decoder) = (VecDeque::new(), AttachFrameDecoder::default());
            self.clients.push(AttachedClient { socket, unsent_output, decoder, is_disconnected: false });
        }
    }

    fn serve_client(&mut self, client_index: usize, events: PollFlags) {
        let accepts_input = self.accepts_input();
        let client = &mut self.clients[client_index];
        client.flush_output();
        // After a client has disconnected, the socket holds only little input, which is read even if the buffer is
        // full. Until then, `poll` reports the closed connection again and again.
        if !accepts_input && !events.intersects(PollFlags::HUP | PollFlags::ERR) {
            return;
        }
        let mut buf = [0; READ_BUFFER_SIZE];
        match client.socket.read(&mut buf) {
            Ok(0) => client.is_disconnected = true,
            Ok(n) => client.decoder.add_bytes(&buf[..n]),
            Err(e) if matches!(e.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(_) => client.is_disconnected = true,
        }
        let mut frames = Vec::new();
        loop {
            match client.decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(()) => {
                    client.is_disconnected = true;
                    break;
                }
            }
        }
        frames.into_iter().for_each(|frame| self.handle_client_frame(frame));
        self.write_stdin();
    }

    fn handle_client_frame(&mut self, frame: AttachFrame) {
        match frame {
            AttachFrame::Stdin(bytes) if !self.is_stdin_closed => self.unread_input.extend(bytes),
            // On a terminal, the end of input is the character Ctrl-D, as if a user had typed it.
            AttachFrame::CloseStdin if self.stdio.terminal.is_some() => self.unread_input.push_back(4),
            AttachFrame::CloseStdin => self.is_stdin_closed = true,
            AttachFrame::Resize(columns, rows) => {
                let size = Winsize { ws_col: columns, ws_row: rows, ws_xpixel: 0, ws_ypixel: 0 };
                if let Some(terminal) = &self.stdio.terminal {
                    // The call fails if the terminal is closed, and then its size does not matter.
                    let _ = rustix::termios::tcsetwinsize(terminal, size);
                }
            }
            AttachFrame::Stdin(_) | AttachFrame::Stdout(_) | AttachFrame::Stderr(_) => {}
        }
    }

    /// Forwards the remaining output after the container has exited, and waits until the clients have read
    /// it. Disconnects them after `CLIENT_DRAIN_TIMEOUT`.
    pub(crate) fn drain_output(&mut self) {
        for source in [PollSource::Stdout, PollSource::Stderr, PollSource::Terminal] {
            while self.forward_output(source) {}
        }
        self.log.finish(&sys::now_rfc3339());
        let deadline = Instant::now() + CLIENT_DRAIN_TIMEOUT;
        loop {
            self.clients.iter_mut().for_each(AttachedClient::flush_output);
            self.clients.retain(|c| !c.is_disconnected && !c.unsent_output.is_empty());
            let time_left = deadline.saturating_duration_since(Instant::now());
            if self.clients.is_empty() || time_left.is_zero() {
                return;
            }
            let mut fds: Vec<_> = self
                .clients
                .iter()
                .map(|c| PollFd::from_borrowed_fd(c.socket.as_fd(), PollFlags::OUT))
                .collect();
            let poll_timeout =
                Timespec { tv_sec: 0, tv_nsec: i64::from(time_left.subsec_nanos().min(500_000_000)) as _ };
            if poll(&mut fds, Some(&poll_timeout)).is_err_and(|error| error != rustix::io::Errno::INTR) {
                return;
            }
        }
    }
}

/// Reaps all exited child processes except the main process, whose exit code is read later.
fn reap_orphans(main_pid: u32) {
    use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
    let peek_flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
    while let Some(pid) = waitid(Id::All, peek_flags).ok().and_then(|status| status.pid()) {
        if pid.as_raw().unsigned_abs() == main_pid || waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::attach_protocol::MAX_FRAME_PAYLOAD_BYTES;

    #[test]
    fn input_that_the_container_does_not_read_is_limited() {
        let dir = tempfile::tempdir().unwrap();
        let socket_path = dir.path().join("attach.sock");
        let listener = UnixListener::bind(&socket_path).unwrap();
        let log = ContainerLog::open(&dir.path().join("0.log")).unwrap();
        let (_container_stdin, stdin) = rustix::pipe::pipe().unwrap();
        let stdio = ParentStdio { stdin: Some(stdin), ..ParentStdio::default() };
        let mut relay = StreamRelay::new(stdio, log, listener).unwrap();
        let mut client = UnixStream::connect(&socket_path).unwrap();
        client.set_nonblocking(true).unwrap();
        relay.accept_client();
        let frame = AttachFrame::Stdin(vec![7; READ_BUFFER_SIZE / 2]).encode();
        let (mut unsent_bytes, mut byte_count) = (VecDeque::new(), 0);
        for _ in 0..200 {
            unsent_bytes.extend(&frame);
            while let Ok(length @ 1..) = client.write(unsent_bytes.as_slices().0) {
                unsent_bytes.drain(..length);
                byte_count += length;
            }
            // The client is always writable, because it reads the container's output.
            relay.handle_ready_source(PollSource::Client(0), PollFlags::OUT);
        }
        assert!(byte_count > MAX_STDIN_BACKLOG, "the client sent only {byte_count} bytes");
        assert!(relay.unread_input.len() < MAX_STDIN_BACKLOG + MAX_FRAME_PAYLOAD_BYTES);
        assert!(!relay.clients[0].is_disconnected);
        // What the client sent before it disconnected is not lost.
        let backlog = relay.unread_input.len();
        drop(client);
        for _ in 0..byte_count / READ_BUFFER_SIZE + 2 {
            relay.handle_ready_source(PollSource::Client(0), PollFlags::HUP);
        }
        assert!(relay.clients[0].is_disconnected);
        assert!(relay.unread_input.len() > backlog);
    }
}
