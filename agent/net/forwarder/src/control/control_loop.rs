//! The main thread of the forwarder. It serves the requests of the agent, and of the forwarder that replaces this one.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use confinement::Confinement;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::control::handover::{self, ReceivedState};
use crate::control::service_forwarder::ServiceForwarder;
use crate::frontend::client_address;
use crate::frontend::namespaces::SocketNamespaces;
use crate::protocol::client::REQUEST_TIMEOUT;
use crate::protocol::forwarder_end::stop_forwarder;
use crate::protocol::message_stream::MessageStream;
use crate::protocol::{ForwarderRequest, ForwarderResponse, PROTOCOL_VERSION};

/// How long the other side may take to send the rest of a message.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the forwarder until it is stopped or replaced. Requests come through `first_connection` and the socket at
/// `path`. If a forwarder runs there, this one takes over from it first. Must be called in the network namespace of the
/// node.
///
/// With the namespace of the cluster IPs, the calling thread is confined before it reads from any client. It has to be the
/// only thread of its process then.
pub fn run_forwarder(
    path: &Path,
    first_connection: UnixStream,
    service_namespace: Option<OwnedFd>,
) -> io::Result<()> {
    let prepare_namespaces = || match service_namespace {
        Some(namespace) => SocketNamespaces::confined(&namespace, Confinement::FORWARDER),
        None => Ok(SocketNamespaces::default()),
    };
    client_address::enable_port_reuse();
    let (listener, forwarder) = match take_over(path) {
        Some((listener, state)) => (listener, state.start_forwarder(prepare_namespaces()?)?),
        None => (bind_control_socket(path)?, ServiceForwarder::new(prepare_namespaces()?)?),
    };
    let connections = vec![MessageStream::new(first_connection, MESSAGE_TIMEOUT)?];
    ControlLoop { listener, connections, forwarder }.run()
}

/// Returns `None` if no forwarder runs, or if it cannot hand over. In that case it is stopped.
fn take_over(path: &Path) -> Option<(UnixListener, ReceivedState)> {
    let mut old_forwarder = MessageStream::connect(path, REQUEST_TIMEOUT).ok()?;
    match handover::receive_from(&mut old_forwarder) {
        Ok(state) => Some(state),
        Err(error) => {
            tracing::warn!(%error, "cannot take over from the running forwarder, its connections end");
            drop(old_forwarder);
            if let Err(error) = stop_forwarder(path) {
                tracing::warn!(%error, "cannot stop the running forwarder");
            }
            None
        }
    }
}

fn bind_control_socket(path: &Path) -> io::Result<UnixListener> {
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

struct ControlLoop {
    listener: UnixListener,
    connections: Vec<MessageStream>,
    forwarder: ServiceForwarder,
}

/// What follows after a request.
enum NextStep {
    Continue,
    CloseConnection,
    /// The process closes its sockets, and reports that through the connection.
    Stop,
}

impl ControlLoop {
    fn run(mut self) -> io::Result<()> {
        loop {
            let are_ready = self.wait_for_requests()?;
            for (index, is_ready) in are_ready.iter().enumerate().skip(1).rev() {
                if !is_ready {
                    continue;
                }
                // Connections are visited from last to first, so `swap_remove` moves only visited ones.
                let mut connection = self.connections.swap_remove(index - 1);
                match self.serve_request(&mut connection) {
                    NextStep::Continue => self.connections.push(connection),
                    NextStep::CloseConnection => {}
                    NextStep::Stop => {
                        // The agent or the next forwarder waits until all sockets are closed.
                        drop(self.listener);
                        self.forwarder.stop();
                        return connection.send(&ForwarderResponse::Done, &[]);
                    }
                }
            }
            if self.forwarder.namespaces.has_failed {
                return Err(io::Error::other("the network namespace of the cluster IPs was replaced"));
            }
            if are_ready.first() == Some(&true) {
                match self.listener.accept() {
                    Ok((socket, _)) => self.connections.push(MessageStream::new(socket, MESSAGE_TIMEOUT)?),
                    Err(error) => tracing::warn!(%error, "cannot accept a connection of the agent"),
                }
            }
        }
    }

    /// Returns for the listener and for each connection whether it has a request.
    fn wait_for_requests(&self) -> io::Result<Vec<bool>> {
        let sockets = std::iter::once(self.listener.as_fd()).chain(self.connections.iter().map(AsFd::as_fd));
        let mut poll_fds: Vec<PollFd<'_>> =
            sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)).collect();
        match poll(&mut poll_fds, None) {
            Ok(_) | Err(Errno::INTR) => Ok(poll_fds.iter().map(|fd| !fd.revents().is_empty()).collect()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn serve_request(&mut self, connection: &mut MessageStream) -> NextStep {
        let (request, fds) = match connection.receive::<ForwarderRequest>() {
            Ok(Some(message)) => message,
            Ok(None) => return NextStep::CloseConnection,
            // A newer agent may send requests that this version does not know.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return respond(connection, Err(error));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read a request of the agent");
                return NextStep::CloseConnection;
            }
        };
        match request {
            ForwarderRequest::Stop => NextStep::Stop,
            ForwarderRequest::TakeOver => {
                match handover::send_to(&mut self.forwarder, &self.listener, connection) {
                    Ok(()) => NextStep::Stop,
                    Err(error) => {
                        tracing::warn!(%error, "cannot hand over to another forwarder, continuing");
                        NextStep::CloseConnection
                    }
                }
            }
            other => {
                let response = self.execute_request(other, fds);
                respond(connection, response)
            }
        }
    }

    fn execute_request(
        &mut self,
        request: ForwarderRequest,
        fds: Vec<OwnedFd>,
    ) -> io::Result<(ForwarderResponse, Option<OwnedFd>)> {
        let mut fds = fds.into_iter();
        let response = match request {
            ForwarderRequest::Identify => {
                ForwarderResponse::Identity { version: PROTOCOL_VERSION, process: std::process::id() }
            }
            ForwarderRequest::Configure(settings) => {
                self.forwarder.configure(settings, fds.next())?;
                ForwarderResponse::Done
            }
            ForwarderRequest::ChangeRules(changes) => {
                ForwarderResponse::RulesChanged { failures: self.forwarder.change_rules(changes) }
            }
            ForwarderRequest::ReadStatistics => ForwarderResponse::Statistics(self.forwarder.statistics()),
            ForwarderRequest::OpenSocket { protocol, address } => {
                let socket = self.forwarder.open_kept_socket(protocol, address, fds.next())?;
                return Ok((ForwarderResponse::Done, Some(socket)));
            }
            ForwarderRequest::KeepSocket { protocol, address } => {
                let socket = fds.next().ok_or_else(|| io::Error::other("the request carries no socket"))?;
                self.forwarder.keep_socket(protocol, address, socket, fds.next())?;
                ForwarderResponse::Done
            }
            ForwarderRequest::TakeOver | ForwarderRequest::Stop => ForwarderResponse::Done,
        };
        Ok((response, None))
    }
}

fn respond(
    connection: &mut MessageStream,
    result: io::Result<(ForwarderResponse, Option<OwnedFd>)>,
) -> NextStep {
    let (response, socket) =
        result.unwrap_or_else(|error| (ForwarderResponse::Failed { error: error.to_string() }, None));
    let fds: Vec<_> = socket.iter().map(AsFd::as_fd).collect();
    match connection.send(&response, &fds) {
        Ok(()) => NextStep::Continue,
        Err(error) => {
            tracing::warn!(%error, "cannot respond to the agent");
            NextStep::CloseConnection
        }
    }
}
