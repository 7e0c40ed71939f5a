//! Tests of nodes whose addresses are on a VPN. Needs root, `ip`, `nft`, `wg` and `wireguard-go`.

use crate::client_addresses::check_client_addresses;
use crate::cluster::NodeWithPod;
use crate::common::{
    PacketCounter, SimulatedNode, TestLan, TestNamespace, client_ip_seen_by_server, new_config,
    send_datagram, wait_until,
};
use crate::ipv6::{DualStackNode, assert_pods_reach_each_other};
use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};

/// Private and public keys of the two nodes.
const KEYS: [[&str; 2]; 2] = [
    ["mHuUbTl2oqbx9/kIyrjgkSvVVZENR9ZJ626N+O5K6lU=", "Fi8bUB3J48lzjwgAx53d2t/sIELUgQHypY9/Rq8uuFA="],
    ["CNzWqdqCayBuBRC2tq78dkVA7qU5cbEw2ZTtAFTIHlo=", "g5hUNAlKh8orPk5K2+0D+vKqGV7qnyk5g9EH61GXBGM="],
];

/// An interface like that of Tailscale: a /32 address, the MTU 1280, and routes in a table of their own.
struct VpnInterface {
    ns: TestNamespace,
    name: String,
    /// The host number of this node in both networks: 1 or 2.
    number: usize,
    process: Child,
}

impl VpnInterface {
    fn start(ns: &TestNamespace, number: usize) -> VpnInterface {
        // All namespaces share the directory of the control sockets, which have the names of the interfaces.
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("ts{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let mut command = Command::new("wireguard-go");
        // This variable also turns the banner off, so the test's output has only errors.
        command.arg(&name).env("WG_PROCESS_FOREGROUND", "1");
        let process = ns.run_inside(|| command.spawn().unwrap());
        let mut interface = VpnInterface { ns: ns.clone(), name, number, process };
        interface.wait_for_control_socket();
        let (name, other) = (&interface.name, 3 - number);
        let configure = format!(
            "echo {} | wg set {name} listen-port 41641 private-key /dev/stdin peer {} \
             endpoint 192.168.77.{other}:41641 allowed-ips 100.64.0.{other}/32",
            KEYS[number - 1][0],
            KEYS[other - 1][1]
        );
        let output = ns.run_inside(|| Command::new("sh").args(["-c", &configure]).output().unwrap());
        assert!(output.status.success(), "{output:?}");
        ns.run_ip(&format!("address add 100.64.0.{number}/32 dev {name}"));
        interface.bring_up();
        interface
    }

    fn control_socket(&self) -> String {
        format!("/var/run/wireguard/{}.sock", self.name)
    }

    /// `wg` must not run earlier. It deletes a socket that is bound but does not listen yet, and `wireguard-go` then exits.
    fn wait_for_control_socket(&mut self) {
        let path = self.control_socket();
        let process = RefCell::new(&mut self.process);
        let is_listening = || {
            assert_eq!(process.borrow_mut().try_wait().unwrap(), None, "wireguard-go has exited");
            UnixStream::connect(&path).is_ok()
        };
        wait_until(is_listening, || format!("wireguard-go does not listen at {path}"));
    }

    fn bring_up(&self) {
        self.ns.run_ip(&format!("link set {} mtu 1280 up", self.name));
        self.ns.run_ip(&format!("route add 100.64.0.{} dev {} table 52", 3 - self.number, self.name));
    }
}

impl Drop for VpnInterface {
    fn drop(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        let _ = std::fs::remove_file(self.control_socket());
    }
}

fn start_machine(lan: &TestLan, number: usize) -> (SimulatedNode, VpnInterface) {
    let node = SimulatedNode::new();
    lan.connect_machine(&node.ns, "eth0", &format!("node{number}"), &format!("192.168.77.{number}/24"));
    node.ns.run_ip("route add default via 192.168.77.254");
    node.ns.run_ip("rule add pref 5270 lookup 52");
    let interface = VpnInterface::start(&node.ns, number);
    (node, interface)
}

#[test]
fn pods_reach_each_other_only_through_the_vpn() {
    let (lan, router) = (TestLan::new(), TestNamespace::new());
    lan.connect_machine(&router, "eth0", "router", "192.168.77.254/24");
    let leaked_packets = PacketCounter::new(&router, "ip daddr { 10.1.0.0/16, 100.64.0.0/10 }");
    let ((a, vpn), (b, _vpn_of_b)) = (start_machine(&lan, 1), start_machine(&lan, 2));
    let a = NodeWithPod::new(a, new_config("100.64.0.1", "10.1.0.0/24"));
    let b = NodeWithPod::new(b, new_config("100.64.0.2", "10.1.1.0/24"));
    assert!(a.pod.run_ip("-o link show eth0").contains("mtu 1230"));
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    assert_eq!(client_ip_seen_by_server(&b.pod, &a.pod, a.pod_ip.into()), IpAddr::V4(b.pod_ip));
    check_client_addresses(&a, &b);

    let wait_for_route = |is_expected: bool| {
        let list_routes = || a.node.ns.run_ip("route");
        wait_until(|| list_routes().contains("10.1.1.0/24") == is_expected, list_routes);
    };
    let assert_nothing_leaks = |control_packets: u64| {
        send_datagram(&a.pod, (b.pod_ip, 9));
        send_datagram(&a.pod, (b.config.node_ip, 9));
        // This packet follows the others, and shows that the router would have counted them.
        send_datagram(&a.pod, (Ipv4Addr::new(100, 64, 0, 99), 9));
        wait_until(|| leaked_packets.read() >= control_packets, || "the router counts nothing".into());
        assert_eq!(leaked_packets.read(), control_packets);
    };
    drop(vpn);
    wait_for_route(false);
    assert_nothing_leaks(1);
    assert!(a.node.ns.run_ip("-o link show bramble0").contains("mtu 1230"));
    let vpn = VpnInterface::start(&a.node.ns, 1);
    wait_for_route(true);
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));

    a.node.ns.run_command("nft", "flush ruleset");
    let list_tables = || a.node.ns.run_command("nft", "list tables");
    wait_until(|| list_tables().contains("bramble-guard"), list_tables);
    // Without an agent, the routes to the other pods remain, and the interface keeps its address.
    a.node.retire_network(a.network.clone());
    a.node.ns.run_ip(&format!("link set {} down", vpn.name));
    assert_nothing_leaks(2);
    vpn.bring_up();
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    a.node.block_on(async { network::remove_node_network().await.unwrap() });
    assert_eq!(list_tables(), "");
}

/// The VPN's MTU minus the VXLAN headers is below the minimum MTU of IPv6.
#[test]
fn pods_keep_ipv6_on_a_narrow_vpn() {
    let lan = TestLan::new();
    let ((a, _vpn_of_a), (b, _vpn_of_b)) = (start_machine(&lan, 1), start_machine(&lan, 2));
    let (a, b) = (DualStackNode::new(a, "100.64.0.1", 0), DualStackNode::new(b, "100.64.0.2", 1));
    a.node.set_peers(&a.network, vec![b.as_peer(true)]);
    b.node.set_peers(&b.network, vec![a.as_peer(true)]);
    assert!(a.pod.run_ip("-o link show eth0").contains("mtu 1280"));
    assert_pods_reach_each_other(&a, &b);
}
