//! Ends a running forwarder.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::protocol::client::{ForwarderConnection, ForwarderError};

/// How long a forwarder may take to end. It only closes its sockets.
const STOP_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// Stops the forwarder of a node that leaves its cluster. It is not an error if none runs.
pub fn stop_forwarder(socket: &Path) -> Result<(), ForwarderError> {
    match ForwarderConnection::connect(socket) {
        Ok(connection) => {
            let process = (connection.process() != std::process::id()).then(|| connection.open_process());
            connection.stop()?;
            if let Some(process) = process {
                wait_for_exit(&process?)?;
            }
            // The confined process cannot remove its socket.
            sys::ignore_missing(std::fs::remove_file(socket))?;
            Ok(())
        }
        Err(ForwarderError::Connection(error))
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) =>
        {
            Ok(())
        }
        Err(_) => Ok(kill_forwarder(socket)?),
    }
}

/// Kills a forwarder that does not respond, and waits until it has ended.
pub(crate) fn kill_forwarder(socket: &Path) -> io::Result<()> {
    let process = rustix::net::sockopt::socket_peercred(UnixStream::connect(socket)?)?.pid;
    // If this process is the forwarder, as in tests, the socket belongs to one of its threads.
    if process == rustix::process::getpid() {
        return Err(io::Error::other("the forwarder in this process does not respond"));
    }
    let pidfd = pidfd_open(process, PidfdFlags::empty())?;
    pidfd_send_signal(&pidfd, Signal::KILL)?;
    wait_for_exit(&pidfd)
}

fn wait_for_exit(pidfd: &OwnedFd) -> io::Result<()> {
    rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&STOP_TIMEOUT)))?;
    Ok(())
}
