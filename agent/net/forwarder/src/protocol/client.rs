//! The agent's connection to the forwarder.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::protocol::message_stream::MessageStream;
use crate::protocol::rules::Protocol;
use crate::protocol::settings::ForwarderSettings;
use crate::protocol::{
    BindFailure, ForwarderRequest, ForwarderResponse, ForwarderStatistics, PROTOCOL_VERSION, RuleChanges,
};

/// How long a request may take. Opening thousands of listeners takes about a second on an idle Pi. A forwarder that does
/// not respond in time is killed, with all connections.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Why a request to the forwarder failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ForwarderError {
    #[error("cannot start {}", program.display())]
    Start {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the connection to the forwarder failed")]
    Connection(#[from] io::Error),
    #[error("the forwarder has closed the connection")]
    Closed,
    /// The forwarder could not do what was requested.
    #[error("the forwarder reports: {0}")]
    Failed(String),
    #[error("the forwarder sent an unexpected response")]
    UnexpectedResponse,
}

/// A connection to a running forwarder. All calls block until the forwarder has responded.
#[derive(Debug)]
pub struct ForwarderConnection {
    stream: MessageStream,
    process: u32,
}

impl ForwarderConnection {
    pub(crate) fn connect(socket: &Path) -> Result<Self, ForwarderError> {
        Self::identify(MessageStream::connect(socket, REQUEST_TIMEOUT)?)
    }

    /// Waits for the response of a forwarder that may still be starting.
    pub(crate) fn identify(mut stream: MessageStream) -> Result<Self, ForwarderError> {
        let response = send_request(&mut stream, &ForwarderRequest::Identify, &[])?;
        let (ForwarderResponse::Identity { version, process }, _) = response else {
            return Err(ForwarderError::UnexpectedResponse);
        };
        if version != PROTOCOL_VERSION {
            tracing::debug!(version, "the forwarder uses another protocol version");
        }
        Ok(Self { stream, process })
    }

    /// The process ID of the forwarder.
    pub fn process(&self) -> u32 {
        self.process
    }

    /// Returns a descriptor that becomes readable when the forwarder ends.
    pub fn open_process(&self) -> io::Result<OwnedFd> {
        let process = i32::try_from(self.process).ok().and_then(Pid::from_raw);
        let process = process.ok_or_else(|| io::Error::other("the process ID is invalid"))?;
        Ok(pidfd_open(process, PidfdFlags::empty())?)
    }

    /// Sets what the forwarder has to know about the node, and the network namespace of the cluster IPs.
    pub fn configure(
        &mut self,
        settings: &ForwarderSettings,
        service_namespace: Option<BorrowedFd<'_>>,
    ) -> Result<(), ForwarderError> {
        let request = ForwarderRequest::Configure(settings.clone());
        self.send_command(&request, service_namespace.as_slice())
    }

    /// Changes rules, and tries again to bind the addresses that failed before. Returns all addresses that cannot be
    /// bound now.
    pub fn change_rules(&mut self, changes: RuleChanges) -> Result<Vec<BindFailure>, ForwarderError> {
        match self.send(&ForwarderRequest::ChangeRules(changes), &[])? {
            (ForwarderResponse::RulesChanged { failures }, _) => Ok(failures),
            _ => Err(ForwarderError::UnexpectedResponse),
        }
    }

    pub fn read_statistics(&mut self) -> Result<ForwarderStatistics, ForwarderError> {
        match self.send(&ForwarderRequest::ReadStatistics, &[])? {
            (ForwarderResponse::Statistics(statistics), _) => Ok(statistics),
            _ => Err(ForwarderError::UnexpectedResponse),
        }
    }

    /// Returns a bound socket, which listens if it is for TCP. The forwarder keeps it open: while there is no agent,
    /// clients wait, and the next agent gets the same socket.
    pub fn open_socket(
        &mut self,
        protocol: Protocol,
        address: SocketAddr,
        namespace: Option<BorrowedFd<'_>>,
    ) -> Result<OwnedFd, ForwarderError> {
        let request = ForwarderRequest::OpenSocket { protocol, address };
        let (_, fds) = self.send(&request, namespace.as_slice())?;
        fds.into_iter().next().ok_or(ForwarderError::UnexpectedResponse)
    }

    /// Gives the forwarder a socket that an earlier one has opened.
    pub(crate) fn keep_socket(
        &mut self,
        protocol: Protocol,
        address: SocketAddr,
        socket: BorrowedFd<'_>,
        namespace: Option<BorrowedFd<'_>>,
    ) -> Result<(), ForwarderError> {
        let fds: Vec<BorrowedFd<'_>> = std::iter::once(socket).chain(namespace).collect();
        self.send_command(&ForwarderRequest::KeepSocket { protocol, address }, &fds)
    }

    pub(crate) fn stop(mut self) -> Result<(), ForwarderError> {
        self.send_command(&ForwarderRequest::Stop, &[])
    }

    fn send_command(
        &mut self,
        request: &ForwarderRequest,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(), ForwarderError> {
        match self.send(request, fds)? {
            (ForwarderResponse::Done, _) => Ok(()),
            _ => Err(ForwarderError::UnexpectedResponse),
        }
    }

    fn send(
        &mut self,
        request: &ForwarderRequest,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(ForwarderResponse, Vec<OwnedFd>), ForwarderError> {
        send_request(&mut self.stream, request, fds)
    }
}

fn send_request(
    stream: &mut MessageStream,
    request: &ForwarderRequest,
    fds: &[BorrowedFd<'_>],
) -> Result<(ForwarderResponse, Vec<OwnedFd>), ForwarderError> {
    stream.send(request, fds)?;
    match stream.receive()? {
        Some((ForwarderResponse::Failed { error }, _)) => Err(ForwarderError::Failed(error)),
        Some(response) => Ok(response),
        None => Err(ForwarderError::Closed),
    }
}
