//! Creates temporary network namespaces. They exist only as open files of this process, so nothing is left
//! when it ends.
#![allow(dead_code, missing_docs, clippy::unwrap_used, clippy::expect_used)]

use network::{ClusterIpNamespace, NetworkConfig, NodeNetwork, PeerNode};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits for a condition. After [`TEST_TIMEOUT`], the test fails with the text of `describe_failure`.
#[track_caller]
pub fn wait_until(is_met: impl Fn() -> bool, describe_failure: impl Fn() -> String) {
    let start = Instant::now();
    while !is_met() {
        assert!(start.elapsed() < TEST_TIMEOUT, "{}", describe_failure());
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// When the last clone is dropped, the kernel deletes the namespace and both ends of its veth pairs in the
/// background. A test must therefore keep it in a variable for as long as it looks at the other end.
#[derive(Clone)]
pub struct TestNamespace(Arc<File>);

impl TestNamespace {
    pub fn new() -> TestNamespace {
        let open_namespace = || {
            unshare(CloneFlags::CLONE_NEWNET).expect("root is needed");
            File::open("/proc/thread-self/ns/net").unwrap()
        };
        let ns = TestNamespace(Arc::new(std::thread::spawn(open_namespace).join().unwrap()));
        ns.run_ip("link set lo up");
        ns
    }

    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }

    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            setns(&*self.0, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
    }

    pub fn run_command(&self, program: &str, arguments: &str) -> String {
        let output =
            self.run_inside(|| Command::new(program).args(arguments.split_whitespace()).output().unwrap());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        assert!(output.status.success(), "{program} {arguments}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    pub fn run_ip(&self, arguments: &str) -> String {
        self.run_command("ip", arguments)
    }

    pub fn bind_tcp_listener(&self, address: &str) -> TcpListener {
        self.run_inside(|| TcpListener::bind(address).unwrap())
    }

    pub fn connect_tcp(&self, address: SocketAddr) -> std::io::Result<TcpStream> {
        self.run_inside(|| TcpStream::connect_timeout(&address, TEST_TIMEOUT))
    }
}

/// Connects two network namespaces with a veth pair.
pub fn create_veth_pair(a: &TestNamespace, a_name: &str, b: &TestNamespace, b_name: &str) {
    let (a_path, b_path) = (a.path(), b.path());
    let (a_path, b_path) = (a_path.display(), b_path.display());
    TestNamespace::new()
        .run_ip(&format!("link add {a_name} netns {a_path} type veth peer name {b_name} netns {b_path}"));
    a.run_ip(&format!("link set dev {a_name} up"));
    b.run_ip(&format!("link set dev {b_name} up"));
}

/// A bridge that connects nodes and other machines, like the switch of a LAN.
pub struct TestLan(TestNamespace);

impl TestLan {
    pub fn new() -> TestLan {
        let ns = TestNamespace::new();
        ns.run_ip("link add lan type bridge");
        ns.run_ip("link set lan up");
        TestLan(ns)
    }

    pub fn connect_machine(&self, ns: &TestNamespace, interface: &str, port: &str, address: &str) {
        create_veth_pair(ns, interface, &self.0, port);
        self.0.run_ip(&format!("link set dev {port} master lan"));
        ns.run_ip(&format!("address add {address} dev {interface}"));
        // The kernel adds the link-local address in the background, when it has noticed the carrier.
        wait_until(
            || !ns.run_ip(&format!("-6 -o address show dev {interface} scope link")).is_empty(),
            || format!("{interface} has no link-local address"),
        );
    }
}

/// Simulates a node with a network namespace, and an async runtime whose only worker thread runs in it.
pub struct SimulatedNode {
    pub ns: TestNamespace,
    runtime: tokio::runtime::Runtime,
}

impl SimulatedNode {
    pub fn new() -> SimulatedNode {
        let ns = TestNamespace::new();
        let thread_namespace = ns.clone();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || setns(&*thread_namespace.0, CloneFlags::CLONE_NEWNET).unwrap())
            .build()
            .unwrap();
        SimulatedNode { ns, runtime }
    }

    pub fn block_on<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        self.runtime.block_on(self.runtime.spawn(work)).unwrap()
    }

    pub fn start_network(&self, config: &NetworkConfig) -> Arc<NodeNetwork> {
        self.block_on(NodeNetwork::start(config.clone())).unwrap()
    }

    /// Stops the background tasks of a network, which would restore the rules that a test removes. Dropping
    /// the network is not enough while one of them uses it.
    pub fn retire_network(&self, network: Arc<NodeNetwork>) {
        self.block_on(async move { network.retire().await });
    }

    /// Creates the network namespace of the cluster IPs, and routes the service CIDR to it.
    pub fn start_cluster_ip_namespace(&self, config: &NetworkConfig) -> ClusterIpNamespace {
        let (cluster_ips, cidr) = (ClusterIpNamespace::new().unwrap(), config.service_cidr);
        let namespace = cluster_ips.clone();
        self.block_on(async move { namespace.connect_service_cidr(cidr).await }).unwrap();
        cluster_ips
    }

    pub fn attach_pod(
        &self,
        network: &Arc<NodeNetwork>,
        pod_id: &'static str,
        pod: &TestNamespace,
    ) -> Ipv4Addr {
        let (network, path) = (network.clone(), pod.path());
        self.block_on(async move { network.attach_pod(pod_id, &path, false).await }).unwrap()
    }

    pub fn detach_pod(&self, network: &Arc<NodeNetwork>, pod_id: &'static str) {
        let network = network.clone();
        self.block_on(async move { network.detach_pod(pod_id).await }).unwrap();
    }

    pub fn set_peers(&self, network: &Arc<NodeNetwork>, peers: Vec<PeerNode>) {
        let network = network.clone();
        self.block_on(async move { network.set_peers(peers).await }).unwrap();
    }
}

pub fn new_config(node_ip: &str, pod_cidr: &str) -> NetworkConfig {
    NetworkConfig {
        bridge_name: "bramble0".into(),
        cluster_cidr: "10.1.0.0/16".parse().unwrap(),
        service_cidr: "10.0.0.0/24".parse().unwrap(),
        pod_cidr: pod_cidr.parse().unwrap(),
        node_ip: node_ip.parse().unwrap(),
        vxlan_port: 8472,
        ipv6: None,
    }
}

pub fn peer_from_config(config: &NetworkConfig) -> PeerNode {
    PeerNode {
        name: config.node_ip.to_string(),
        address: config.node_ip,
        pod_cidr: config.pod_cidr,
        ipv6: None,
        wireguard_key: None,
    }
}

/// Connects to the server and transfers data in both directions. Returns the address from which the server
/// sees the connection.
pub fn client_ip_seen_by_server(client: &TestNamespace, server: &TestNamespace, server_ip: IpAddr) -> IpAddr {
    let listener = server.bind_tcp_listener(if server_ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
    let port = listener.local_addr().unwrap().port();
    let mut client_stream = client.connect_tcp((server_ip, port).into()).unwrap();
    let (mut server_stream, client_address) = listener.accept().unwrap();
    transfer_both_ways(&mut client_stream, &mut server_stream);
    client_address.ip()
}

/// Counts the packets that arrive in a namespace and match an expression of `nft`.
pub struct PacketCounter(TestNamespace);

impl PacketCounter {
    pub fn new(ns: &TestNamespace, expression: &str) -> PacketCounter {
        ns.run_command("nft", "add table inet count");
        ns.run_command("nft", "add chain inet count in { type filter hook prerouting priority -500 ; }");
        ns.run_command("nft", &format!("add rule inet count in {expression} counter"));
        PacketCounter(ns.clone())
    }

    pub fn read(&self) -> u64 {
        let rules = self.0.run_command("nft", "list table inet count");
        rules.split("packets ").nth(1).unwrap().split(' ').next().unwrap().parse().unwrap()
    }
}

/// Sends one datagram, which the sender's kernel may refuse.
pub fn send_datagram(sender: &TestNamespace, destination: impl Into<SocketAddr>) {
    let socket = sender.run_inside(|| std::net::UdpSocket::bind("[::]:0").unwrap());
    let _ = socket.send_to(b"secret", destination.into());
}

/// Sends more data than the network's buffers can hold, and a short reply.
pub fn transfer_both_ways(client_stream: &mut TcpStream, server_stream: &mut TcpStream) {
    const SIZE: usize = 4 << 20;
    for stream in [&client_stream, &server_stream] {
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    }
    std::thread::scope(|scope| {
        scope.spawn(|| client_stream.write_all(&vec![7; SIZE]).unwrap());
        let mut received_data = vec![0; SIZE];
        server_stream.read_exact(&mut received_data).unwrap();
        assert!(received_data.iter().all(|byte| *byte == 7));
    });
    server_stream.write_all(b"done").unwrap();
    let mut response = [0; 4];
    client_stream.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"done");
}
