//! Finds the running forwarder, or starts one. After an upgrade, a new one replaces the old one.

use crate::control::control_loop::run_forwarder;
use crate::protocol::client::{ForwarderConnection, ForwarderError, REQUEST_TIMEOUT};
use crate::protocol::forwarder_end::kill_forwarder;
use crate::protocol::message_stream::MessageStream;
use crate::protocol::rules::Protocol;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

/// A thread that only waits needs little.
const WAITER_STACK_SIZE: usize = 64 << 10;

/// Connects to the forwarder of this node. All calls block.
#[derive(Debug)]
pub struct ForwarderLauncher {
    /// The program that runs as forwarder, with the arguments `forwarder` and the path of its socket. `None` for a
    /// thread of this process.
    program: Option<PathBuf>,
    socket: PathBuf,
    /// Locked while a forwarder is started.
    sockets: Mutex<Vec<SharedSocket>>,
}

/// A copy of a socket that the forwarder keeps for this process. If the forwarder is killed, the next one gets it.
#[derive(Debug)]
struct SharedSocket {
    protocol: Protocol,
    address: SocketAddr,
    socket: OwnedFd,
    namespace: Option<OwnedFd>,
}

impl ForwarderLauncher {
    /// `program` is normally `/proc/self/exe`, and `socket` a path below `/run/bramble`.
    pub fn new(program: impl Into<PathBuf>, socket: impl Into<PathBuf>) -> Self {
        Self { program: Some(program.into()), socket: socket.into(), sockets: Mutex::default() }
    }

    /// Runs the forwarder in a thread of this process, in the network namespace of the first caller of
    /// [`ForwarderLauncher::connect`]. For tests, which have no program that could run as forwarder.
    pub fn in_thread(socket: impl Into<PathBuf>) -> Self {
        Self { program: None, socket: socket.into(), sockets: Mutex::default() }
    }

    /// Connects to the forwarder. If none runs, or if it runs another version of the program, a new one is started.
    pub fn connect(&self) -> Result<ForwarderConnection, ForwarderError> {
        let sockets = self.sockets.lock();
        match ForwarderConnection::connect(&self.socket) {
            Ok(connection) if self.runs_program(connection.process()) => return Ok(connection),
            Ok(connection) => {
                tracing::info!(process = connection.process(), "replacing forwarder of another version");
            }
            Err(ForwarderError::Connection(error))
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {}
            Err(error) => {
                tracing::warn!(%error, "the forwarder does not respond, starting a new one");
                kill_forwarder(&self.socket)?;
            }
        }
        self.start(&sockets)
    }

    /// Opens a socket that outlives this process.
    pub fn open_socket(
        &self,
        protocol: Protocol,
        address: SocketAddr,
        namespace: Option<BorrowedFd<'_>>,
    ) -> Result<OwnedFd, ForwarderError> {
        let socket = self.connect()?.open_socket(protocol, address, namespace)?;
        let namespace = namespace.map(|namespace| namespace.try_clone_to_owned()).transpose()?;
        let shared_socket = SharedSocket { protocol, address, socket: socket.try_clone()?, namespace };
        let mut sockets = self.sockets.lock();
        sockets.retain(|other| (other.protocol, other.address) != (protocol, address));
        sockets.push(shared_socket);
        Ok(socket)
    }

    /// Whether a process runs the same file as a new forwarder would.
    fn runs_program(&self, process: u32) -> bool {
        let Some(program) = &self.program else { return process == std::process::id() };
        let file_id = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
        match (file_id(Path::new(&format!("/proc/{process}/exe"))), file_id(program)) {
            (Ok(running), Ok(current)) => running == current,
            _ => false,
        }
    }

    /// Starts a forwarder, which takes over from a running one.
    fn start(&self, sockets: &[SharedSocket]) -> Result<ForwarderConnection, ForwarderError> {
        let (own_end, forwarder_end) = UnixStream::pair()?;
        match &self.program {
            Some(program) => spawn_forwarder(program, &self.socket, forwarder_end)?,
            None => {
                let socket = self.socket.clone();
                std::thread::spawn(move || run_forwarder(&socket, forwarder_end, None));
            }
        }
        let mut connection = ForwarderConnection::identify(MessageStream::new(own_end, REQUEST_TIMEOUT)?)?;
        tracing::info!(process = connection.process(), "started forwarder");
        for shared in sockets {
            let namespace = shared.namespace.as_ref().map(AsFd::as_fd);
            connection.keep_socket(shared.protocol, shared.address, shared.socket.as_fd(), namespace)?;
        }
        Ok(connection)
    }
}

fn spawn_forwarder(program: &Path, socket: &Path, connection: UnixStream) -> Result<(), ForwarderError> {
    let start_error = |source| ForwarderError::Start { program: program.to_owned(), source };
    let mut command = Command::new(program);
    command.arg("forwarder").arg(socket).current_dir("/");
    let child = command.stdin(OwnedFd::from(connection)).stdout(Stdio::null()).spawn();
    let mut child = child.map_err(start_error)?;
    // The process would stay a zombie if nothing waited for its end.
    let wait = move || drop(child.wait());
    let waiter = std::thread::Builder::new().name("forwarder-wait".into()).stack_size(WAITER_STACK_SIZE);
    waiter.spawn(wait).map_err(start_error)?;
    Ok(())
}
