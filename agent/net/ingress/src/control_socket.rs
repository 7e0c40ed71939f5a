//! The Unix socket of a process that serves Ingresses. Through it the agent finds and ends the process, and a newer
//! process takes over the listening sockets. So no connection is refused during an upgrade.
//!
//! A client sends one command as a line. The process closes the connection when it stops to accept connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use api_client::WatchProgress;
use home_network::HomeNetwork;
use ipnet::IpNet;
use problem_kinds::{ObjectFault, PageSighting};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

/// The kernel passes at most 253 sockets with one message.
const MAX_SOCKETS: usize = 64;
const MAX_PORT_LIST_BYTES: usize = 4096;
/// Has space for the networks of thousands of nodes.
const MAX_COMMAND_BYTES: u64 = 1 << 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ControlCommand {
    /// Describe the process, and keep the connection open.
    Describe,
    /// Hand over the listening sockets, and end after the open connections.
    HandOver,
    /// End after the open connections.
    Stop,
    /// Answer with the applied revision as soon as it is at least this one. Released versions close the connection instead.
    CatchUp(u64),
    /// Use endpoints in these networks last, because their nodes do not answer. Replaces the earlier networks.
    Avoid(BTreeSet<IpNet>),
    SetHomeNetwork(HomeNetwork),
    /// Answer with the faults of sites and the served pages in JSON.
    ListFaults,
}

impl ControlCommand {
    fn to_line(&self) -> String {
        match self {
            Self::Describe => "describe\n".to_owned(),
            Self::HandOver => "hand-over\n".to_owned(),
            Self::ListFaults => "list-faults\n".to_owned(),
            Self::Stop => "stop\n".to_owned(),
            Self::CatchUp(revision) => format!("catch-up {revision}\n"),
            Self::SetHomeNetwork(home) => format!("home {}\n", serde_json::json!(home)),
            Self::Avoid(networks) => {
                let networks: Vec<String> = networks.iter().map(IpNet::to_string).collect();
                format!("avoid {}\n", networks.join(" "))
            }
        }
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.strip_suffix('\n')?.split_whitespace();
        match words.next()? {
            "describe" => Some(Self::Describe),
            "hand-over" => Some(Self::HandOver),
            "list-faults" => Some(Self::ListFaults),
            "stop" => Some(Self::Stop),
            "catch-up" => words.next()?.parse().ok().map(Self::CatchUp),
            "avoid" => words.map(|word| word.parse().ok()).collect::<Option<_>>().map(Self::Avoid),
            "home" => serde_json::from_str(words.next()?).ok().map(Self::SetHomeNetwork),
            _ => None,
        }
    }
}

/// Accepts commands.
pub(crate) struct ControlServer(UnixListener);

impl ControlServer {
    /// Replaces the socket of an earlier process.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let temporary_path = path.with_extension(std::process::id().to_string());
        let _ = std::fs::remove_file(&temporary_path);
        let listener = UnixListener::bind(&temporary_path)?;
        std::fs::rename(&temporary_path, path)?;
        Ok(Self(listener))
    }

    /// Waits for the next command. Returns it with the connection on which it came.
    pub async fn next_command(&self) -> (ControlCommand, UnixStream) {
        loop {
            let Ok((stream, _)) = self.0.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut reader = BufReader::new(stream).take(MAX_COMMAND_BYTES);
            let mut line = String::new();
            let is_complete = timeout(RESPONSE_TIMEOUT, reader.read_line(&mut line))
                .await
                .is_ok_and(|result| result.is_ok());
            if let Some(command) = ControlCommand::parse(&line).filter(|_| is_complete) {
                return (command, reader.into_inner().into_inner());
            }
        }
    }
}

/// Sends the listening sockets with their ports.
pub(crate) async fn send_sockets(stream: &UnixStream, sockets: &[(u16, OwnedFd)]) -> io::Result<()> {
    let sockets = &sockets[..sockets.len().min(MAX_SOCKETS)];
    let ports: Vec<String> = sockets.iter().map(|(port, _)| port.to_string()).collect();
    let text = format!("{}\n", ports.join(" "));
    let descriptors: Vec<BorrowedFd<'_>> = sockets.iter().map(|(_, socket)| socket.as_fd()).collect();
    let send = || sys::send_with_fds(stream, text.as_bytes(), &descriptors, MAX_SOCKETS).map(drop);
    stream.async_io(Interest::WRITABLE, send).await
}

async fn receive_sockets(stream: &UnixStream) -> io::Result<BTreeMap<u16, OwnedFd>> {
    let receive = || -> io::Result<BTreeMap<u16, OwnedFd>> {
        let mut text = [0; MAX_PORT_LIST_BYTES];
        let (length, sockets) = sys::receive_with_fds(stream, &mut text, MAX_SOCKETS)?;
        let text = String::from_utf8_lossy(&text[..length]);
        let ports = text.split_whitespace().filter_map(|port| port.parse().ok());
        Ok(ports.zip(sockets).collect())
    };
    stream.async_io(Interest::READABLE, receive).await
}

/// A process that serves Ingresses.
pub struct RunningIngressProxy {
    /// Identifies the program and its settings.
    pub description: String,
    connection: BufReader<UnixStream>,
}

impl RunningIngressProxy {
    /// Finds the process that owns a control socket.
    pub async fn find(control_socket: &Path) -> io::Result<Self> {
        let mut connection = BufReader::new(send_command(control_socket, ControlCommand::Describe).await?);
        let mut description = String::new();
        timeout(RESPONSE_TIMEOUT, connection.read_line(&mut description)).await??;
        if description.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self { description: description.trim_end().to_owned(), connection })
    }

    /// Waits until the process stops to accept connections.
    pub async fn wait_until_finished(&mut self) {
        // The process sends nothing more.
        let _ = self.connection.read_u8().await;
    }
}

/// Lets the process that owns a control socket end after its open connections, and removes the socket. It is not an error
/// if no process runs.
pub async fn stop_ingress_proxy(control_socket: &Path) -> io::Result<()> {
    if let Ok(mut process) = RunningIngressProxy::find(control_socket).await {
        send_command(control_socket, ControlCommand::Stop).await?;
        timeout(RESPONSE_TIMEOUT, process.wait_until_finished()).await?;
        tracing::info!("stopped ingress process");
    }
    sys::ignore_missing(std::fs::remove_file(control_socket)).map(drop)
}

/// Tells the process that owns a control socket the addresses and pod networks of the nodes that do not answer.
pub async fn send_unreachable_networks(control_socket: &Path, networks: BTreeSet<IpNet>) -> io::Result<()> {
    send_command(control_socket, ControlCommand::Avoid(networks)).await.map(drop)
}

pub async fn send_home_network(control_socket: &Path, home: HomeNetwork) -> io::Result<()> {
    send_command(control_socket, ControlCommand::SetHomeNetwork(home)).await.map(drop)
}

/// Asks the process that owns a control socket for the sites whose requests fail, or whose ports are occupied, and
/// for the pages that it has served.
pub async fn fetch_ingress_faults(
    control_socket: &Path,
) -> io::Result<(Vec<ObjectFault>, Vec<PageSighting>)> {
    let mut stream = send_command(control_socket, ControlCommand::ListFaults).await?;
    let mut json = Vec::new();
    timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut json)).await??;
    Ok(serde_json::from_slice(&json)?)
}

/// Waits until the process that owns a control socket serves all objects up to `revision`. Returns the revision that the
/// process has applied.
pub async fn wait_until_ingress_applied(control_socket: &Path, revision: u64) -> io::Result<u64> {
    let stream = send_command(control_socket, ControlCommand::CatchUp(revision)).await?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await?;
    line.trim_end().parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Answers [`ControlCommand::CatchUp`], unless the client disconnects first.
pub(crate) async fn report_when_applied(mut stream: UnixStream, progress: WatchProgress, revision: u64) {
    tokio::select! {
        applied = progress.wait_until_applied(revision) => {
            // The write fails if the client has stopped waiting.
            let _ = stream.write_all(format!("{applied}\n").as_bytes()).await;
        }
        _ = stream.read_u8() => {}
    }
}

/// Takes over the listening sockets of the process that owns a control socket.
pub(crate) async fn take_over_sockets(mut predecessor: UnixStream) -> io::Result<BTreeMap<u16, OwnedFd>> {
    write_command(&mut predecessor, ControlCommand::HandOver).await?;
    timeout(RESPONSE_TIMEOUT, receive_sockets(&predecessor)).await?
}

async fn send_command(control_socket: &Path, command: ControlCommand) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(control_socket).await?;
    write_command(&mut stream, command).await?;
    Ok(stream)
}

async fn write_command(stream: &mut UnixStream, command: ControlCommand) -> io::Result<()> {
    stream.write_all(command.to_line().as_bytes()).await
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn networks_are_only_read_from_a_complete_line() {
        let networks = ["10.1.2.0/24", "fd01::/64"].map(|network| network.parse().unwrap());
        for command in [ControlCommand::Avoid(networks.into()), ControlCommand::Avoid(BTreeSet::new())] {
            assert_eq!(ControlCommand::parse(&command.to_line()), Some(command));
        }
        assert_eq!(ControlCommand::parse("avoid 10.1.2.0/2"), None);
    }

    #[tokio::test]
    async fn sockets_are_handed_over() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ingress.sock");
        let server = ControlServer::bind(&path).unwrap();
        let client = UnixStream::connect(&path).await.unwrap();
        let take_over = tokio::spawn(take_over_sockets(client));
        let (command, stream) = server.next_command().await;
        assert_eq!(command, ControlCommand::HandOver);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        send_sockets(&stream, &[(443, OwnedFd::from(listener))]).await.unwrap();
        let mut sockets = take_over.await.unwrap().unwrap();
        let received = TcpListener::from(sockets.remove(&443).unwrap());
        assert_eq!(received.local_addr().unwrap(), address);
        assert!(sockets.is_empty());
    }

    #[tokio::test]
    async fn clients_notice_the_end_of_a_process() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("ingress.sock");
        assert!(RunningIngressProxy::find(&path).await.is_err());
        let old_server = ControlServer::bind(&path).unwrap();
        // A newer process replaces the socket.
        let server = ControlServer::bind(&path).unwrap();
        let find_path = path.clone();
        let find = tokio::spawn(async move { RunningIngressProxy::find(&find_path).await });
        let (command, mut stream) = server.next_command().await;
        assert_eq!(command, ControlCommand::Describe);
        stream.write_all(b"version 1\n").await.unwrap();
        let mut process = find.await.unwrap().unwrap();
        assert_eq!(process.description, "version 1");
        drop((stream, server, old_server));
        process.wait_until_finished().await;
        stop_ingress_proxy(&path).await.unwrap();
        assert!(!path.exists());
    }
}
