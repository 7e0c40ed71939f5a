//! The process that forks the shims, and the agent's connection to it.
//!
//! The dynamic linker relocates more than 1 MiB of constant pointers in each process that executes the agent's binary.
//! Forked shims share these pages. The spawner has no state, and no shim needs it after the fork.
//!
//! Each shim starts with a copy of the spawner's memory. So the spawner must not read a container's files, seed a
//! random generator, or start a thread.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::ForkResult;
use rustix::process::{PidfdFlags, getpid, pidfd_open};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::helper::command::spawn_helper;
use crate::helper::control_socket::{self, ControlSocket, HelperReport};

/// A spawner that has not forked after this time is replaced.
const FORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Tells a new shim that the agent watches it. A shim that the agent has given up must not overwrite the `state.json`
/// of its replacement.
#[derive(Deserialize, Serialize)]
struct ShimAccepted;

/// Starts shims. The spawner's process runs only while one of its shims runs.
pub(crate) struct ShimSpawner {
    program: PathBuf,
    process: Mutex<Weak<SpawnerProcess>>,
}

/// A shim that has not started its container yet.
pub(crate) struct SpawnedShim {
    pub(crate) control: ControlSocket,
    pub(crate) pidfd: OwnedFd,
    /// Must be kept until the shim has ended, so that later shims share their memory with this shim.
    pub(crate) spawner: Arc<SpawnerProcess>,
}

/// The process exits when this value is dropped or the agent ends, because both close the socket.
pub(crate) struct SpawnerProcess {
    requests: ControlSocket,
    /// Cancelling the token kills the process, but not its shims.
    kill: CancellationToken,
}

impl ShimSpawner {
    pub(crate) fn new(program: PathBuf) -> Self {
        Self { program, process: Mutex::default() }
    }

    /// `log` becomes the standard error of the shim.
    pub(crate) async fn spawn_shim(&self, container_dir: &Path, log: &OwnedFd) -> io::Result<SpawnedShim> {
        let attempt = || async { self.ensure_process().await?.request_shim(container_dir, log).await };
        match attempt().await {
            Ok(shim) => Ok(shim),
            Err(error) => {
                tracing::warn!(dir = %container_dir.display(), %error, "retrying start of shim");
                attempt().await
            }
        }
    }

    async fn ensure_process(&self) -> io::Result<Arc<SpawnerProcess>> {
        let mut current_process = self.process.lock().await;
        if let Some(process) = current_process.upgrade().filter(|process| !process.kill.is_cancelled()) {
            return Ok(process);
        }
        let (requests, mut child) = spawn_helper(&self.program, |command| command.arg("shim")).await?;
        let kill = CancellationToken::new();
        let process = Arc::new(SpawnerProcess { requests, kill: kill.clone() });
        tokio::spawn(async move {
            if kill.run_until_cancelled(child.wait()).await.is_none() {
                // An error means that the process has ended.
                let _ = child.kill().await;
            }
        });
        *current_process = Arc::downgrade(&process);
        Ok(process)
    }
}

impl SpawnerProcess {
    async fn request_shim(self: Arc<Self>, container_dir: &Path, log: &OwnedFd) -> io::Result<SpawnedShim> {
        let (agent_socket, shim_socket) = control_socket::create_socket_pair()?;
        let control = ControlSocket::new(agent_socket)?;
        let request = async {
            self.requests.send(&container_dir, &[shim_socket.as_fd(), log.as_fd()]).await?;
            // With this copy open, the agent would not notice the end of the spawner.
            drop(shim_socket);
            control.receive_report().await
        };
        let response = tokio::time::timeout(FORK_TIMEOUT, request).await;
        let error = match response {
            Ok(Ok(Some((HelperReport::Forked, mut fds)))) => {
                // The kernel drops the descriptor if the agent has too many open files.
                let pidfd = fds.pop().ok_or(rustix::io::Errno::MFILE)?;
                control.send(&ShimAccepted, &[]).await?;
                return Ok(SpawnedShim { control, pidfd, spawner: self });
            }
            Ok(Ok(Some((HelperReport::Failed(reason), _)))) => return Err(io::Error::other(reason)),
            Ok(Ok(_)) => io::Error::other("the shim spawner has ended"),
            Ok(Err(error)) => error,
            Err(_) => io::Error::other(format!("the shim spawner did not respond within {FORK_TIMEOUT:?}")),
        };
        self.kill.cancel();
        Err(error)
    }
}

/// Serves the agent's requests on standard input. Returns in each new shim, with the container's directory and with
/// the shim's control socket as standard input. Returns `None` in a process whose socket the agent has closed.
#[allow(unsafe_code)]
pub(crate) fn fork_shims() -> io::Result<Option<PathBuf>> {
    // Signals from the agent's terminal must not reach a new shim.
    rustix::process::setsid()?;
    rustix::thread::set_name(c"bramble-spawner")?;
    // SAFETY: no handler function is installed. The kernel now reaps the shims, see wait(2).
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }?;
    while let Some((container_dir, fds)) = control_socket::receive_message(rustix::stdio::stdin())? {
        let [control, log] = &fds[..] else { return Err(io::Error::other("the request lacks descriptors")) };
        // SAFETY: this process has only one thread.
        match unsafe { nix::unistd::fork() } {
            Ok(ForkResult::Parent { .. }) => {}
            Ok(ForkResult::Child) => {
                // SAFETY: no handler function is installed. The shim and its container need their children's exit codes.
                unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
                rustix::stdio::dup2_stdin(control)?;
                rustix::stdio::dup2_stderr(log)?;
                // A PID could belong to another process by the time the agent reads the message.
                let pidfd = pidfd_open(getpid(), PidfdFlags::empty())?;
                control_socket::send_message(control.as_fd(), &HelperReport::Forked, &[pidfd.as_fd()])?;
                let acceptance = control_socket::receive_message::<ShimAccepted>(control.as_fd())?;
                return Ok(acceptance.map(|_| container_dir));
            }
            Err(error) => {
                let report = HelperReport::Failed(format!("fork the shim: {error}"));
                // An error means that the agent has stopped waiting.
                let _ = control_socket::send_message(control.as_fd(), &report, &[]);
            }
        }
    }
    Ok(None)
}
