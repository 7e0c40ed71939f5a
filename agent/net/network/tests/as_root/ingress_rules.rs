//! Tests of the rules that keep the ingress apart from pods and from other programs of its node. Needs root, `ip` and `nft`.

use crate::cluster::{NodeWithPod, start_nodes_behind_router, start_nodes_on_one_lan};
use crate::common::{SimulatedNode, TEST_TIMEOUT, TestNamespace, client_ip_seen_by_server, wait_until};
use crate::ipv6::{self, DualStackNode};
use network::{INGRESS_MARK, IngressFrontends, NodeNetwork};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketType};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

const SITE_PORT: u16 = 443;
const OTHER_PORT: u16 = 22;

fn set_frontends(node: &SimulatedNode, network: &Arc<NodeNetwork>, cluster_address: &str) {
    set_frontends_with_holder(node, network, cluster_address, None);
}

fn set_frontends_with_holder(
    node: &SimulatedNode,
    network: &Arc<NodeNetwork>,
    cluster_address: &str,
    cluster_address_holder: Option<IpAddr>,
) {
    let cluster_address = cluster_address.parse().ok();
    let frontends =
        IngressFrontends { tcp_ports: [SITE_PORT].into(), cluster_address, cluster_address_holder };
    let network = network.clone();
    node.block_on(async move { network.set_ingress_frontends(frontends).await }).unwrap();
}

/// Connects from the gateway `source` with a socket that has `mark`, and returns the address that the pod sees.
fn source_seen_by_pod(
    node: &SimulatedNode,
    source: &str,
    mark: u32,
    pod: (&TestNamespace, IpAddr),
) -> String {
    let listener = pod.0.bind_tcp_listener(&SocketAddr::new(pod.1, 0).to_string());
    let family = if pod.1.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = node.ns.run_inside(|| rustix::net::socket(family, SocketType::STREAM, None)).unwrap();
    setsockopt(&socket, sockopt::Mark, &mark).unwrap();
    set_socket_timeout(&socket, Timeout::Send, Some(TEST_TIMEOUT)).unwrap();
    rustix::net::bind(&socket, &SocketAddr::new(source.parse().unwrap(), 0)).unwrap();
    rustix::net::connect(&socket, &listener.local_addr().unwrap()).unwrap();
    listener.accept().unwrap().1.ip().to_string()
}

/// Connects from a pod to an address, and returns the client that a program on `node` sees.
fn client_seen_by_node(pod: &TestNamespace, address: IpAddr, port: u16, node: &SimulatedNode) -> IpAddr {
    let listener = node.ns.bind_tcp_listener(&format!("[::]:{port}"));
    let _stream = pod.connect_tcp((address, port).into()).unwrap();
    listener.accept().unwrap().1.ip().to_canonical()
}

pub fn check_ingress_rules(a: &NodeWithPod, b: &NodeWithPod) {
    set_frontends(&a.node, &a.network, "192.168.77.50");
    let remote_pod = (&b.pod, IpAddr::V4(b.pod_ip));
    assert_eq!(source_seen_by_pod(&a.node, "10.1.0.1", INGRESS_MARK, remote_pod), "10.1.0.1");
    assert_eq!(source_seen_by_pod(&a.node, "10.1.0.1", 0, remote_pod), "10.1.0.0");
    assert_eq!(source_seen_by_pod(&a.node, "10.1.0.1", 0, (&a.pod, a.pod_ip.into())), "10.1.0.1");
    assert_ne!(client_ip_seen_by_server(&a.node.ns, &b.pod, b.pod_ip.into()), a.config.pod_gateway());

    assert_eq!(client_seen_by_node(&a.pod, b.config.node_ip, SITE_PORT, &b.node), a.pod_ip);
    assert_eq!(client_seen_by_node(&a.pod, [192, 168, 77, 50].into(), SITE_PORT, &a.node), a.pod_ip);

    set_frontends_with_holder(&a.node, &a.network, "192.168.77.50", Some(b.config.node_ip));
    set_frontends(&b.node, &b.network, "192.168.77.50");
    assert_eq!(client_seen_by_node(&a.pod, [192, 168, 77, 50].into(), SITE_PORT, &b.node), a.pod_ip);

    // Another program has the port, and listens only on the address of its node.
    let address = SocketAddr::new(b.config.node_ip, SITE_PORT);
    let listener = b.node.ns.bind_tcp_listener(&address.to_string());
    for pod in [a, b] {
        let _stream = pod.pod.connect_tcp(address).unwrap();
        assert_eq!(listener.accept().unwrap().1.ip(), pod.pod_ip);
    }
}

pub fn check_ipv6_ingress_rules(a: &DualStackNode, b: &DualStackNode) {
    set_frontends(&a.node, &a.network, "fd77::50");
    assert_eq!(source_seen_by_pod(&a.node, "fd01::1", INGRESS_MARK, (&b.pod, b.pod_ip)), "fd01::1");
    assert_eq!(client_ip_seen_by_server(&a.node.ns, &b.pod, b.pod_ip).to_string(), "fd01::");
    assert_eq!(client_seen_by_node(&a.pod, "fd77::50".parse().unwrap(), SITE_PORT, &a.node), a.pod_ip);
}

#[test]
fn ingress_is_kept_apart_with_routes_and_with_vxlan() {
    let ((_lan, a, b), (_router, c, d)) = (start_nodes_on_one_lan(), start_nodes_behind_router());
    for (a, b) in [(a, b), (c, d)] {
        a.node.ns.run_command("sysctl", "-w net.ipv4.conf.all.rp_filter=1");
        check_ingress_rules(&a, &b);
        assert_eq!(client_seen_by_node(&a.pod, b.config.node_ip, OTHER_PORT, &b.node), a.config.node_ip);
        assert_eq!(client_seen_by_node(&a.node.ns, b.config.node_ip, SITE_PORT, &b.node), a.config.node_ip);
    }
}

#[test]
fn ingress_is_kept_apart_with_ipv6() {
    let (_lan, a, b) = ipv6::start_nodes_on_one_lan();
    b.node.ns.run_ip("address add fd77::3/64 dev eth0 nodad");
    a.node.set_peers(&a.network, vec![b.as_peer(false)]);
    b.node.set_peers(&b.network, vec![a.as_peer(false)]);
    check_ipv6_ingress_rules(&a, &b);
    assert_eq!(client_seen_by_node(&a.pod, "fd77::3".parse().unwrap(), SITE_PORT, &b.node), a.pod_ip);
}

#[test]
fn rules_wait_for_the_frontends_and_survive_a_restart_and_a_flush() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    let unmarked_source = || source_seen_by_pod(&a.node, "10.1.0.1", 0, (&b.pod, b.pod_ip.into()));
    assert_eq!(unmarked_source(), "10.1.0.1", "the ingress of an older version has no mark");
    set_frontends(&a.node, &a.network, "");
    a.node.ns.run_command("nft", "flush ruleset");
    let list_tables = || a.node.ns.run_command("nft", "list tables");
    wait_until(|| list_tables().contains("bramble-ingress"), list_tables);
    a.node.retire_network(a.network.clone());
    let network = a.node.start_network(&a.config);
    assert_eq!(unmarked_source(), "10.1.0.0");
    a.node.retire_network(network);
    a.node.block_on(network::remove_node_network()).unwrap();
    assert_eq!(list_tables(), "");
}
