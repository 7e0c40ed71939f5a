//! Creates the pipes or the terminal for the standard streams of a container's process.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;

use libcontainer::container::builder::ContainerBuilder;
use rustix::pipe::{PipeFlags, pipe_with};

use crate::helper::control_socket;

/// Both ends of a new process's standard streams.
pub(crate) struct ProcessStdio {
    child_ends: [Option<OwnedFd>; 3],
    parent_ends: PendingStdio,
}

/// The parent's ends of the standard streams, before the terminal has been received.
pub(crate) struct PendingStdio {
    stdio: ParentStdio,
    console_listener: Option<(UnixListener, PathBuf)>,
}

/// The parent's ends of a process's standard streams.
#[derive(Debug, Default)]
pub(crate) struct ParentStdio {
    /// `None` if the process has a terminal or reads from `/dev/null`.
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: Option<OwnedFd>,
    pub(crate) stderr: Option<OwnedFd>,
    /// Master side of the terminal, which replaces the three pipes.
    pub(crate) terminal: Option<OwnedFd>,
}

impl ProcessStdio {
    /// Creates pipes. With `console`, creates a Unix socket of that name in the working directory instead, on
    /// which libcontainer sends the terminal.
    pub(crate) fn create(console: Option<&str>, stdin: bool) -> io::Result<Self> {
        if let Some(name) = console {
            let path = std::env::current_dir()?.join(name);
            // A relative name, because the path of a Unix socket is limited to 108 bytes.
            let listener = UnixListener::bind(name)?;
            let parent_ends =
                PendingStdio { stdio: ParentStdio::default(), console_listener: Some((listener, path)) };
            return Ok(Self { child_ends: [None, None, None], parent_ends });
        }
        let (child_stdin, parent_stdin) = if stdin {
            let (read_end, write_end) = pipe_with(PipeFlags::CLOEXEC)?;
            (read_end, Some(write_end))
        } else {
            (OwnedFd::from(File::open("/dev/null")?), None)
        };
        let (stdout, child_stdout) = pipe_with(PipeFlags::CLOEXEC)?;
        let (stderr, child_stderr) = pipe_with(PipeFlags::CLOEXEC)?;
        // Programs open /dev/stdout again, which checks the pipe's mode. They may run as any user.
        for pipe in [&stdout, &stderr].into_iter().chain(&parent_stdin) {
            rustix::fs::fchmod(pipe, rustix::fs::Mode::from_raw_mode(0o666))?;
        }
        let stdio =
            ParentStdio { stdin: parent_stdin, stdout: Some(stdout), stderr: Some(stderr), terminal: None };
        Ok(Self {
            child_ends: [Some(child_stdin), Some(child_stdout), Some(child_stderr)],
            parent_ends: PendingStdio { stdio, console_listener: None },
        })
    }

    /// Passes the child's ends to libcontainer and returns the parent's. They must not be this process's own
    /// standard streams, because libcontainer closes them.
    pub(crate) fn pass_to_builder(self, builder: &mut ContainerBuilder) -> PendingStdio {
        let [stdin, stdout, stderr] = self.child_ends;
        builder.stdin = stdin;
        builder.stdout = stdout;
        builder.stderr = stderr;
        self.parent_ends
    }
}

impl PendingStdio {
    /// Receives the terminal, if there is one. Must be called after libcontainer has created the container,
    /// which sends it.
    pub(crate) fn receive_console(mut self) -> io::Result<ParentStdio> {
        if let Some((listener, path)) = self.console_listener.take() {
            let (socket, _) = listener.accept()?;
            let (_, fds) = control_socket::receive_packet(socket.as_fd())?;
            fs::remove_file(path)?;
            self.stdio.terminal = Some(
                fds.into_iter().next().ok_or_else(|| io::Error::other("libcontainer sent no terminal"))?,
            );
        }
        Ok(self.stdio)
    }
}
