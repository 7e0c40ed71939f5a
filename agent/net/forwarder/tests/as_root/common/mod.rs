//! Runs each test in its own network namespace, where the service CIDR is local as on a node.
#![allow(dead_code, missing_docs, clippy::unwrap_used, clippy::expect_used)]

use forwarder::{
    BindFailure, ForwarderConnection, ForwarderLauncher, ForwarderSettings, ForwarderStatistics,
    ForwardingRule, Frontend, Protocol, RuleChanges,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a test in a temporary network namespace.
pub fn run_in_network_namespace<F: Future<Output = ()>>(test: impl FnOnce() -> F + Send) {
    let run_test = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root is needed");
        for arguments in ["link set dev lo up", "route add local 10.0.0.0/16 dev lo"] {
            assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success());
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            tokio::time::timeout(TEST_TIMEOUT * 2, test()).await.expect("the test hangs")
        });
    };
    std::thread::scope(|scope| scope.spawn(run_test).join().unwrap());
}

pub fn parse_address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

pub fn new_frontend(protocol: Protocol, text: &str) -> Frontend {
    Frontend { protocol, address: parse_address(text) }
}

pub fn new_rule(endpoints: &[SocketAddr]) -> ForwardingRule {
    ForwardingRule { endpoints: endpoints.to_vec(), ..ForwardingRule::default() }
}

/// All rules of a forwarder.
pub type RuleTable = BTreeMap<Frontend, ForwardingRule>;

pub fn single_frontend_table(protocol: Protocol, address: &str, endpoints: &[SocketAddr]) -> RuleTable {
    RuleTable::from([(new_frontend(protocol, address), new_rule(endpoints))])
}

/// A forwarder in a thread of the test.
pub struct TestForwarder {
    directory: tempfile::TempDir,
    pub launcher: ForwarderLauncher,
    pub settings: ForwarderSettings,
    pub connection: ForwarderConnection,
}

impl TestForwarder {
    pub fn start(node_addresses: &[&str], max_connections: usize) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let launcher = ForwarderLauncher::in_thread(directory.path().join("forwarder.sock"));
        let node_addresses = node_addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        let settings = ForwarderSettings { node_addresses, max_connections, ..ForwarderSettings::default() };
        let mut connection = launcher.connect().unwrap();
        connection.configure(&settings, None).unwrap();
        Self { directory, launcher, settings, connection }
    }

    pub fn socket_path(&self) -> std::path::PathBuf {
        self.directory.path().join("forwarder.sock")
    }

    /// Makes a table the only one, and returns the addresses that cannot be bound.
    pub fn apply_table(&mut self, table: &RuleTable) -> Vec<BindFailure> {
        let rules = table.clone().into_iter().collect();
        self.connection
            .change_rules(RuleChanges { rules, replaces_all: true, ..RuleChanges::default() })
            .unwrap()
    }

    pub fn apply_without_failures(&mut self, table: &RuleTable) {
        assert_eq!(self.apply_table(table), []);
    }

    /// Makes a TCP frontend with these endpoints the only one.
    pub fn apply_tcp_frontend(&mut self, address: &str, endpoints: &[SocketAddr]) {
        self.apply_without_failures(&single_frontend_table(Protocol::Tcp, address, endpoints));
    }

    /// Returns the statistics when no TCP connection is open, in total and at the first frontend.
    pub async fn wait_until_connections_are_closed(&mut self) -> ForwarderStatistics {
        loop {
            let statistics = self.connection.read_statistics().unwrap();
            // The forwarder reads the two counters one after the other.
            if statistics.tcp.open_connections == 0 && statistics.frontends[0].traffic.open_connections == 0 {
                return statistics;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    pub fn set_node_addresses(&mut self, addresses: &[&str]) {
        self.settings.node_addresses = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        self.connection.configure(&self.settings, None).unwrap();
    }

    /// Starts a second forwarder, which takes over from this one.
    pub fn replace(&mut self) {
        let (agent_end, forwarder_end) = std::os::unix::net::UnixStream::pair().unwrap();
        let path = self.socket_path();
        std::thread::spawn(move || forwarder::run_forwarder(&path, forwarder_end, None).unwrap());
        // Keeps the first connection of the new forwarder open.
        std::mem::forget(agent_end);
        // The old forwarder closes its connections when it ends.
        while self.connection.read_statistics().is_ok() {}
        self.connection = self.launcher.connect().unwrap();
    }
}

impl Drop for TestForwarder {
    fn drop(&mut self) {
        let _ = forwarder::stop_forwarder(&self.socket_path());
    }
}

/// A TCP server that sends its own address and then echoes all data until the client closes its write
/// direction.
pub struct EchoServer {
    pub address: SocketAddr,
    connection_count: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<()>,
}

impl EchoServer {
    pub async fn start(address: &str) -> EchoServer {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let connection_count = Arc::new(AtomicUsize::new(0));
        let count = connection_count.clone();
        let task = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(serve_echo(stream, address));
            }
        });
        EchoServer { address, connection_count, task }
    }

    pub fn connection_count(&self) -> usize {
        self.connection_count.load(Ordering::Relaxed)
    }
}

impl Drop for EchoServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve_echo(mut stream: TcpStream, server_address: SocketAddr) {
    let (mut read, mut write) = stream.split();
    // Errors are ignored, because clients may disconnect at any time.
    if write.write_all(format!("{server_address}\n").as_bytes()).await.is_ok() {
        let _ = tokio::io::copy(&mut read, &mut write).await;
    }
}

/// Connects to an echo server, checks the echo, and returns the address of the server that replied.
pub async fn request_echo(address: SocketAddr) -> std::io::Result<SocketAddr> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"hello").await?;
    stream.shutdown().await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (server_address, echo) = response.split_once('\n').ok_or(std::io::ErrorKind::UnexpectedEof)?;
    assert_eq!(echo, "hello");
    Ok(server_address.parse().unwrap())
}

/// Clients that connect to an echo server again and again until they are stopped. Every connection must succeed.
pub struct EchoClients {
    is_stopped: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<u64>>,
}

impl EchoClients {
    pub fn start(address: SocketAddr) -> Self {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let tasks = (0..8)
            .map(|_| {
                let is_stopped = is_stopped.clone();
                tokio::spawn(async move {
                    let mut connection_count = 0;
                    while !is_stopped.load(Ordering::Relaxed) {
                        request_echo(address).await.unwrap();
                        connection_count += 1;
                    }
                    connection_count
                })
            })
            .collect();
        Self { is_stopped, tasks }
    }

    /// Returns the number of connections that were made.
    pub async fn stop(self) -> u64 {
        self.is_stopped.store(true, Ordering::Relaxed);
        let mut connection_count = 0;
        for task in self.tasks {
            connection_count += task.await.unwrap();
        }
        connection_count
    }
}
