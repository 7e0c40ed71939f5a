//! Tests of connections with a client's address, as the service forwarder opens them. Needs root, `ip` and Python,
//! which can set `IP_TRANSPARENT`.

use crate::cluster::{NodeWithPod, start_nodes_behind_router, start_nodes_on_one_lan};
use crate::common::{
    SimulatedNode, TestLan, TestNamespace, client_ip_seen_by_server, new_config, peer_from_config,
    transfer_both_ways,
};
use ipnet::IpNet;
use network::{CLIENT_ADDRESS_MARK, NodeNetwork};
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// A port on which nodes need no listener: a refused connection proves that packets arrive.
const PROBE_PORT: u16 = 10250;

/// Replies with the address of the client, also to large datagrams and with many bytes.
const SERVER: &str = r"
import socket, threading
t = socket.create_server(('', 80), family=socket.AF_INET6, dualstack_ipv6=True)
u = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
u.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0); u.bind(('', 80))
def address(client):
    return client[0].replace('::ffff:', '').encode()
def udp():
    while True:
        data, client = u.recvfrom(65535)
        u.sendto(address(client) + b' ' * len(data), client)
threading.Thread(target=udp, daemon=True).start()
print('ready', flush=True)
while True:
    c, client = t.accept()
    c.sendall(address(client) + b' ' * 4000000); c.close()
";

/// Connects to a server with the address of a client. Prints the address that the server has seen.
const FORWARDER: &str = r"
import socket, sys
client, server, protocol = sys.argv[1:]
family = socket.AF_INET6 if ':' in server else socket.AF_INET
s = socket.socket(family, socket.SOCK_STREAM if protocol == 'tcp' else socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_IP, 19, 1); s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 0x6201)
s.bind((client, 0)); s.settimeout(5); s.connect((server, 80))
data = b''
if protocol == 'udp':
    s.send(b'x' * 3000); data = s.recv(65535)
else:
    while part := s.recv(1 << 20): data += part
print(data.decode().strip(), len(data))
";

/// Sends a segment far beyond the window on a new connection. Replies with the flag of the segment that answers it: the
/// socket of the connection acknowledges it, and any other host resets.
const OUT_OF_WINDOW_SERVER: &str = r"
import socket, struct
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
listener = socket.create_server(('', 80))
print('ready', flush=True)
connection, client = listener.accept()
raw.recv(100)
handshake = raw.recv(100)
seq, ack = struct.unpack('!II', handshake[24:32])
segment = struct.pack('!HHIIBBHHH', 80, client[1], (ack + 100000000) % 2**32, seq, 0x50, 0x18, 500, 0, 0) + b'data'
words = handshake[12:20] + struct.pack('!HH', socket.IPPROTO_TCP, len(segment)) + segment
checksum = -sum(struct.unpack('!18H', words)) % 0xffff
raw.sendto(segment[:16] + struct.pack('!H', checksum) + segment[18:], client)
connection.sendall((b'RST' if raw.recv(100)[33] & 4 else b'ACK') + b' ' * 4000000); connection.close()
";

pub struct Server(std::process::Child);

impl Server {
    pub fn start(pod: &TestNamespace) -> Server {
        Server::with_script(pod, SERVER)
    }

    fn with_script(pod: &TestNamespace, script: &str) -> Server {
        let mut command = Command::new("python3");
        command.args(["-c", script]).stdout(std::process::Stdio::piped());
        let mut server = pod.run_inside(|| command.spawn().unwrap());
        let mut ready = [0; 6];
        std::io::Read::read_exact(server.stdout.as_mut().unwrap(), &mut ready).unwrap();
        Server(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Returns the address of the client as the pod sees it.
pub fn client_seen_by_pod(
    forwarding_node: &SimulatedNode,
    client: &str,
    pod_ip: IpAddr,
    protocol: &str,
) -> String {
    let arguments = ["-c", FORWARDER, client, &pod_ip.to_string(), protocol];
    let output = forwarding_node.ns.run_inside(|| Command::new("python3").args(arguments).output().unwrap());
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{client} {pod_ip} {protocol}: {output:?}");
    let (address, len) = text.trim().split_once(' ').unwrap();
    assert!(len.parse::<usize>().unwrap() > if protocol == "tcp" { 4_000_000 } else { 3000 });
    address.to_owned()
}

/// Returns the networks of the pods that can see clients of a node.
pub fn client_address_networks(node: &SimulatedNode, network: &Arc<NodeNetwork>) -> BTreeSet<IpNet> {
    let network = network.clone();
    node.block_on(async move { network.client_address_networks(PROBE_PORT).await })
}

#[test]
fn pods_of_the_node_see_clients_outside_and_on_the_same_bridge() {
    let lan = TestLan::new();
    let node = SimulatedNode::new();
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let node = NodeWithPod::new(node, new_config("192.168.77.2", "10.1.0.0/24"));
    let other_pod = TestNamespace::new();
    let other_pod_ip = node.node.attach_pod(&node.network, "other", &other_pod).to_string();
    assert_eq!(client_address_networks(&node.node, &node.network), ["10.1.0.0/24".parse().unwrap()].into());
    let _server = Server::start(&node.pod);
    for protocol in ["tcp", "udp"] {
        for client in ["192.168.77.100", &other_pod_ip] {
            assert_eq!(client_seen_by_pod(&node.node, client, node.pod_ip.into(), protocol), client);
        }
    }
    // The pods also reach each other directly.
    assert_eq!(
        client_ip_seen_by_server(&node.pod, &other_pod, other_pod_ip.parse().unwrap()),
        IpAddr::V4(node.pod_ip)
    );
}

#[test]
fn pods_of_another_node_see_clients() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    // Node B has no route to some clients.
    check_client_addresses(&a, &b);
    for node in [&a, &b] {
        node.node.ns.run_ip("route add default via 192.168.77.1");
        node.node.ns.run_command("sysctl", "-w net.ipv4.conf.all.rp_filter=1");
    }
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    check_client_addresses(&a, &b);
    // The connection to the other node survives a restart of the agent.
    let NodeWithPod { node, config, network, pod, pod_ip } = a;
    node.retire_network(network);
    let network = node.start_network(&config);
    let a = NodeWithPod { node, config, network, pod, pod_ip };
    let _server = Server::start(&b.pod);
    assert_eq!(client_seen_by_pod(&a.node, "192.168.77.100", b.pod_ip.into(), "tcp"), "192.168.77.100");
    a.set_peers(&[]);
    assert_eq!(client_address_networks(&a.node, &a.network), [IpNet::V4(a.config.pod_cidr)].into());
    assert!(!a.node.ns.run_ip("-o link").contains("bramble.client"));
    assert_eq!(a.node.ns.run_ip("rule").matches("fwmark").count(), 2);
}

#[test]
fn segment_outside_of_the_window_returns_to_the_forwarder_instead_of_the_client() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    assert!(client_address_networks(&a.node, &a.network).contains(&IpNet::V4(b.config.pod_cidr)));
    let _server = Server::with_script(&b.pod, OUT_OF_WINDOW_SERVER);
    assert_eq!(client_seen_by_pod(&a.node, &a.pod_ip.to_string(), b.pod_ip.into(), "tcp"), "ACK");
}

#[test]
fn half_closed_connections_are_tracked_for_an_hour() {
    let (_lan, a, _b) = start_nodes_on_one_lan();
    let path = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    assert_eq!(a.node.ns.run_inside(|| std::fs::read_to_string(path).unwrap()), "3600\n");
}

#[test]
fn rules_of_an_earlier_version_get_their_own_priority() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    let NodeWithPod { node, config, network, pod, pod_ip } = a;
    node.retire_network(network);
    let list_rules = |priority: u32| {
        let text = node.ns.run_ip(&format!("rule show pref {priority}"));
        text.lines().map(|line| line.split_once('\t').unwrap().1.to_owned()).collect::<BTreeSet<_>>()
    };
    let rules = list_rules(97);
    assert_eq!(rules.len(), 3);
    for rule in &rules {
        node.ns.run_ip("rule delete pref 97");
        node.ns.run_ip(&format!("rule add pref 98 {}", rule.replace("proto", "protocol")));
    }
    let network = node.start_network(&config);
    assert_eq!(list_rules(98), rules, "the forwarder still needs them");
    node.set_peers(&network, vec![peer_from_config(&b.config)]);
    assert_eq!((list_rules(97), list_rules(98)), (rules, BTreeSet::new()));
    check_client_addresses(&NodeWithPod { node, config, network, pod, pod_ip }, &b);
}

const LIST_CLIENT_TABLE: &str = "list table ip bramble-client";
/// Makes the table differ from that of this version.
const ADD_OUTDATED_CHAIN: &str = "add chain ip bramble-client outdated";

#[test]
fn packet_rules_survive_a_restart_until_peers_are_set() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    let NodeWithPod { node, config, network, .. } = a;
    node.retire_network(network);
    let list_rules = || node.ns.run_command("nft", LIST_CLIENT_TABLE);
    let current_rules = list_rules();
    assert!(current_rules.contains("snat"), "{current_rules}");
    node.ns.run_command("nft", ADD_OUTDATED_CHAIN);
    let inherited_rules = list_rules();

    let network = node.start_network(&config);
    assert_eq!(list_rules(), inherited_rules);
    node.set_peers(&network, vec![peer_from_config(&b.config)]);
    assert_eq!(list_rules(), current_rules);
}

#[test]
fn inherited_packet_rules_are_replaced_if_the_tunnel_fails() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let config = new_config("192.168.77.2", "10.1.0.0/24");
    node.retire_network(node.start_network(&config));
    let rules_without_peers = node.ns.run_command("nft", LIST_CLIENT_TABLE);
    node.ns.run_command("nft", ADD_OUTDATED_CHAIN);
    // The tunnel cannot be set up while another program has its port.
    let _socket = node.ns.run_inside(|| UdpSocket::bind(("0.0.0.0", config.vxlan_port))).unwrap();

    let network = node.start_network(&config);
    node.set_peers(&network, vec![peer_from_config(&new_config("192.168.77.3", "10.1.1.0/24"))]);
    assert_eq!(node.ns.run_command("nft", LIST_CLIENT_TABLE), rules_without_peers);
}

/// Connects as the forwarder of a node does, but with a certain source port.
#[allow(unsafe_code)]
fn connect_as_client(node: &SimulatedNode, client: SocketAddr, server: SocketAddr) -> TcpStream {
    let socket =
        node.ns.run_inside(|| rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None)).unwrap();
    // SAFETY: the kernel reads an integer of that size, which outlives the call.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::SOL_IP, libc::IP_TRANSPARENT, [1_u32].as_ptr().cast(), 4)
    };
    assert_eq!(result, 0);
    setsockopt(&socket, sockopt::Mark, &CLIENT_ADDRESS_MARK).unwrap();
    for direction in [Timeout::Send, Timeout::Recv] {
        set_socket_timeout(&socket, direction, Some(Duration::from_secs(5))).unwrap();
    }
    rustix::net::bind(&socket, &client).unwrap();
    rustix::net::connect(&socket, &server).unwrap();
    socket.into()
}

#[test]
fn client_and_forwarders_can_select_the_same_port() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    let (listener, server) = (b.pod.bind_tcp_listener("0.0.0.0:80"), SocketAddr::from((b.pod_ip, 80)));
    for client_machine in [&a.pod, &a.node.ns] {
        let direct_stream = client_machine.connect_tcp(server).unwrap();
        let client = direct_stream.local_addr().unwrap();
        let mut connections = vec![(direct_stream, listener.accept().unwrap().0)];
        // A forwarder does not use the address of its own node.
        for node in [&b, &a].into_iter().filter(|node| node.config.node_ip != client.ip()) {
            let stream = connect_as_client(&node.node, client, server);
            let (server_stream, seen_client) = listener.accept().unwrap();
            assert_eq!(seen_client.ip(), client.ip());
            connections.push((stream, server_stream));
        }
        for (client_stream, server_stream) in &mut connections {
            transfer_both_ways(client_stream, server_stream);
        }
    }
}

#[test]
fn pods_behind_a_router_see_clients() {
    let (_router, a, b) = start_nodes_behind_router();
    check_client_addresses(&a, &b);
}

/// The forwarder marks the sockets of pods, and network policies would check the packets of the tunnel like theirs.
#[test]
fn packets_between_nodes_do_not_have_the_mark_of_their_content() {
    let (_router, a, b) = start_nodes_behind_router();
    let _server = Server::start(&b.pod);
    for command in [
        "add table ip test",
        "add chain ip test output { type filter hook output priority 0 ; }",
        "add rule ip test output udp dport 8472 meta mark 1 drop",
    ] {
        a.node.ns.run_command("nft", command);
    }
    let connect = format!(
        "import socket; s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 1); \
         s.settimeout(5); s.connect(('{}', 80))",
        b.pod_ip
    );
    let output = a.node.ns.run_inside(|| Command::new("python3").args(["-c", &connect]).output().unwrap());
    assert!(output.status.success(), "{output:?}");
}

pub fn check_client_addresses(a: &NodeWithPod, b: &NodeWithPod) {
    let both_networks: BTreeSet<IpNet> = [a, b].map(|node| IpNet::V4(node.config.pod_cidr)).into();
    assert_eq!(client_address_networks(&a.node, &a.network), both_networks);
    let _server = Server::start(&b.pod);
    let (pod_of_a, node_b) = (a.pod_ip.to_string(), b.config.node_ip.to_string());
    for protocol in ["tcp", "udp"] {
        for client in ["203.0.113.9", "192.168.77.100", &pod_of_a] {
            assert_eq!(client_seen_by_pod(&a.node, client, b.pod_ip.into(), protocol), client);
        }
        // A node cannot receive packets with its own address.
        let seen_address = client_seen_by_pod(&a.node, &node_b, b.pod_ip.into(), protocol);
        assert_eq!(seen_address, a.config.pod_cidr.network().to_string());
    }
}

#[test]
fn networks_of_nodes_that_do_not_return_replies_are_left_out() {
    let (lan, a, b) = start_nodes_on_one_lan();
    let own_network = BTreeSet::from([IpNet::V4(a.config.pod_cidr)]);
    b.node.ns.run_command("iptables", "-I INPUT -p udp --dport 8472 -j DROP");
    assert_eq!(client_address_networks(&a.node, &a.network), own_network);
    b.node.ns.run_command("iptables", "-D INPUT -p udp --dport 8472 -j DROP");
    assert_eq!(client_address_networks(&a.node, &a.network).len(), 2);
    // The agent of this node is older: its pod network has no such tunnel.
    let old_node = TestNamespace::new();
    lan.connect_machine(&old_node, "eth0", "c", "192.168.77.4/24");
    old_node.run_ip("address add 10.1.2.1/24 dev eth0");
    let _program = old_node.bind_tcp_listener(&format!("0.0.0.0:{PROBE_PORT}"));
    a.node.set_peers(&a.network, vec![peer_from_config(&new_config("192.168.77.4", "10.1.2.0/24"))]);
    assert!(a.node.ns.connect_tcp(([10, 1, 2, 1], PROBE_PORT).into()).is_ok());
    assert_eq!(client_address_networks(&a.node, &a.network), own_network);
}
