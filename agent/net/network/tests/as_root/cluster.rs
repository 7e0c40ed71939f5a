//! Tests of two nodes: on one LAN, with a router between them, and after a link failure. Needs root and `ip`.

use crate::common::{
    SimulatedNode, TestLan, TestNamespace, client_ip_seen_by_server, new_config, peer_from_config, wait_until,
};
use network::{NetworkConfig, NodeNetwork};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

pub struct NodeWithPod {
    pub node: SimulatedNode,
    pub config: NetworkConfig,
    pub network: Arc<NodeNetwork>,
    pub pod: TestNamespace,
    pub pod_ip: Ipv4Addr,
}

impl NodeWithPod {
    pub fn new(node: SimulatedNode, config: NetworkConfig) -> NodeWithPod {
        let network = node.start_network(&config);
        let pod = TestNamespace::new();
        let pod_ip = node.attach_pod(&network, "pod", &pod);
        NodeWithPod { node, config, network, pod, pod_ip }
    }

    pub fn set_peers(&self, peers: &[&NodeWithPod]) {
        self.node.set_peers(&self.network, peers.iter().map(|peer| peer_from_config(&peer.config)).collect());
    }

    fn list_ipv4_routes(&self) -> String {
        self.node.ns.run_ip("-4 route")
    }
}

pub fn start_nodes_on_one_lan() -> (TestLan, NodeWithPod, NodeWithPod) {
    let (lan, a, b) = (TestLan::new(), SimulatedNode::new(), SimulatedNode::new());
    lan.connect_machine(&a.ns, "eth0", "a", "192.168.77.2/24");
    lan.connect_machine(&b.ns, "eth0", "b", "192.168.77.3/24");
    let a = NodeWithPod::new(a, new_config("192.168.77.2", "10.1.0.0/24"));
    let b = NodeWithPod::new(b, new_config("192.168.77.3", "10.1.1.0/24"));
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    (lan, a, b)
}

/// Starts two nodes in different subnets. The router between them has no routes to pods.
pub fn start_nodes_behind_router() -> (TestNamespace, NodeWithPod, NodeWithPod) {
    let (router, a, b) = (TestNamespace::new(), SimulatedNode::new(), SimulatedNode::new());
    connect_to_router(&router, &a.ns, "a", "172.16.1");
    connect_to_router(&router, &b.ns, "b", "172.16.2");
    router.run_inside(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    let a = NodeWithPod::new(a, new_config("172.16.1.2", "10.1.0.0/24"));
    let b = NodeWithPod::new(b, new_config("172.16.2.2", "10.1.1.0/24"));
    a.set_peers(&[&b]);
    b.set_peers(&[&a]);
    (router, a, b)
}

fn connect_to_router(router: &TestNamespace, node: &TestNamespace, port: &str, subnet: &str) {
    crate::common::create_veth_pair(node, "eth0", router, port);
    router.run_ip(&format!("address add {subnet}.1/24 dev {port}"));
    node.run_ip(&format!("address add {subnet}.2/24 dev eth0"));
    node.run_ip(&format!("route add default via {subnet}.1"));
}

#[test]
fn pods_on_one_lan_use_plain_routes() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    assert_eq!(client_ip_seen_by_server(&b.pod, &a.pod, a.pod_ip.into()), IpAddr::V4(b.pod_ip));
    assert_eq!(client_ip_seen_by_server(&a.node.ns, &b.pod, b.pod_ip.into()), a.config.node_ip);
    assert!(
        a.list_ipv4_routes().contains("10.1.1.0/24 via 192.168.77.3 dev eth0"),
        "{}",
        a.list_ipv4_routes()
    );
    assert!(!a.node.ns.run_ip("-o link").contains("vxlan"));
}

#[test]
fn pods_behind_a_router_use_vxlan() {
    let (_router, a, b) = start_nodes_behind_router();
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    assert_eq!(client_ip_seen_by_server(&b.pod, &a.pod, a.pod_ip.into()), IpAddr::V4(b.pod_ip));
    // Packets from the node itself also use the tunnel.
    let bridge = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1));
    assert_eq!(client_ip_seen_by_server(&a.node.ns, &b.pod, b.pod_ip.into()), bridge);
    // The MTU of new pods leaves room for the outer headers.
    let new_pod = TestNamespace::new();
    let new_pod_ip = a.node.attach_pod(&a.network, "late", &new_pod);
    assert!(new_pod.run_ip("-o link show eth0").contains("mtu 1450"));
    assert_eq!(client_ip_seen_by_server(&new_pod, &b.pod, b.pod_ip.into()), IpAddr::V4(new_pod_ip));
}

#[test]
fn unchanged_peers_have_no_effect_and_removed_peers_leave_nothing() {
    let (_router, a, b) = start_nodes_behind_router();
    let peer_state = |member: &NodeWithPod| {
        let ns = &member.node.ns;
        let fdb = ns.run_command("bridge", "fdb show dev bramble.vx");
        (member.list_ipv4_routes(), fdb, ns.run_ip("neighbour show dev bramble.vx nud permanent"))
    };
    let previous_state = peer_state(&a);
    assert!(
        previous_state.1.contains("dst 172.16.2.2") && previous_state.2.contains("10.1.1.1"),
        "{previous_state:?}"
    );
    // Nothing adds this entry again, so it shows whether the neighbours were flushed in between.
    a.node.ns.run_ip("neighbour add 10.1.9.1 lladdr 0a:62:0a:01:09:01 dev bramble.vx nud noarp");
    a.set_peers(&[&b]);
    assert_eq!(peer_state(&a), previous_state);
    assert!(a.node.ns.run_ip("neighbour show dev bramble.vx nud noarp").contains("10.1.9.1"));

    // The other node gets a new address, so the tunnel endpoint must change.
    let moved_peer =
        network::PeerNode { address: "172.16.2.99".parse().unwrap(), ..peer_from_config(&b.config) };
    a.node.set_peers(&a.network, vec![moved_peer]);
    let fdb = peer_state(&a).1;
    assert!(fdb.contains("dst 172.16.2.99") && !fdb.contains("dst 172.16.2.2 "), "{fdb}");

    a.node.ns.run_ip("route add 10.1.200.0/24 via 172.16.1.1");
    a.set_peers(&[]);
    assert!(
        !a.list_ipv4_routes().contains("10.1.1.0/24") && a.list_ipv4_routes().contains("10.1.200.0/24"),
        "{}",
        a.list_ipv4_routes()
    );
    assert!(!a.node.ns.run_ip("-o link").contains("bramble.vx"));
}

#[test]
fn routes_survive_a_restart_until_peers_are_set() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    let NodeWithPod { node, config, network, pod, pod_ip } = a;
    node.retire_network(network);
    let network = node.start_network(&config);
    assert_eq!(client_ip_seen_by_server(&pod, &b.pod, b.pod_ip.into()), IpAddr::V4(pod_ip));
    node.set_peers(&network, vec![]);
    assert!(!node.ns.run_ip("-4 route").contains("10.1.1.0/24"));
}

#[test]
fn routes_are_restored_after_a_link_failure() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    a.node.ns.run_ip("link set eth0 down");
    assert!(!a.list_ipv4_routes().contains("10.1.1.0/24"));
    a.node.ns.run_ip("link set eth0 up");
    wait_until(
        || a.list_ipv4_routes().contains("10.1.1.0/24 via 192.168.77.3"),
        || format!("the route did not come back: {}", a.list_ipv4_routes()),
    );
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
}
