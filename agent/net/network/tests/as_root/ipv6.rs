//! Tests of dual-stack nodes. Needs root, `ip` and `nft`.

use crate::client_addresses::{Server, client_address_networks, client_seen_by_pod};
use crate::common::{
    SimulatedNode, TestLan, TestNamespace, client_ip_seen_by_server, create_veth_pair, new_config,
    peer_from_config, transfer_both_ways, wait_until,
};
use ipnet::IpNet;
use network::{IngressFrontends, Ipv6Config, NetworkConfig, NodeNetwork, PeerIpv6, PeerNode};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::process::Command;
use std::sync::Arc;

pub struct DualStackNode {
    pub node: SimulatedNode,
    pub config: NetworkConfig,
    pub network: Arc<NodeNetwork>,
    pub pod: TestNamespace,
    pub pod_ip: IpAddr,
}

impl DualStackNode {
    /// Starts node number `index` with one pod.
    pub fn new(node: SimulatedNode, node_ip: &str, index: u8) -> Self {
        let ipv6 = Ipv6Config {
            cluster_cidr: "fd01::/56".parse().unwrap(),
            pod_cidr: format!("fd01:0:0:{index}::/64").parse().unwrap(),
        };
        let config = NetworkConfig { ipv6: Some(ipv6), ..new_config(node_ip, &format!("10.1.{index}.0/24")) };
        let network = node.start_network(&config);
        let pod = TestNamespace::new();
        let ipv4_address = node.attach_pod(&network, "pod", &pod);
        let pod_ip = network.config().ipv6_pod_address(ipv4_address).unwrap().into();
        Self { node, config, network, pod, pod_ip }
    }

    pub fn as_peer(&self, has_link_local: bool) -> PeerNode {
        let node_ip = self.config.node_ip;
        let addresses =
            self.node.block_on(async move { network::find_node_ipv6_addresses(node_ip).await }).unwrap();
        let link_local = addresses.link_local.filter(|_| has_link_local);
        let (pod_cidr, node_addresses) =
            (self.config.ipv6.unwrap().pod_cidr, addresses.global.into_iter().collect());
        let ipv6 = Some(PeerIpv6 { pod_cidr, link_local, node_addresses });
        PeerNode { ipv6, ..peer_from_config(&self.config) }
    }
}

pub fn assert_pods_reach_each_other(a: &DualStackNode, b: &DualStackNode) {
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip), a.pod_ip);
    assert_eq!(client_ip_seen_by_server(&b.pod, &a.pod, a.pod_ip), b.pod_ip);
    client_ip_seen_by_server(&a.node.ns, &b.pod, b.pod_ip);
}

pub fn start_nodes_on_one_lan() -> (TestLan, DualStackNode, DualStackNode) {
    let (lan, a, b) = (TestLan::new(), SimulatedNode::new(), SimulatedNode::new());
    lan.connect_machine(&a.ns, "eth0", "a", "192.168.77.2/24");
    lan.connect_machine(&b.ns, "eth0", "b", "192.168.77.3/24");
    (lan, DualStackNode::new(a, "192.168.77.2", 0), DualStackNode::new(b, "192.168.77.3", 1))
}

#[test]
fn pods_of_two_nodes_reach_each_other_by_ipv6() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    // The link-local addresses are the next hops. Neighbour discovery cannot use them until duplicate address
    // detection ends, and it fails connections after three seconds.
    for ns in [&a.node.ns, &b.node.ns] {
        let list_addresses = || ns.run_ip("-6 -o address show dev eth0 scope link");
        wait_until(|| !list_addresses().contains("tentative"), list_addresses);
    }
    // The other node has no route to this address.
    a.node.ns.run_ip("address add fd77::1/64 dev eth0 nodad");
    for has_link_local in [true, false, true] {
        a.node.set_peers(&a.network, vec![b.as_peer(has_link_local)]);
        b.node.set_peers(&b.network, vec![a.as_peer(has_link_local)]);
        assert_pods_reach_each_other(&a, &b);
        let routes = a.node.ns.run_ip("-6 route show fd01:0:0:1::/64");
        let interface = if has_link_local { "dev eth0" } else { "dev bramble.vx" };
        assert!(routes.contains(interface), "{routes}");
        assert!(a.node.ns.run_ip("-4 route show 10.1.1.0/24").contains("dev eth0"));
    }
    a.node.set_peers(&a.network, vec![]);
    assert_eq!(a.node.ns.run_ip("-6 route show fd01:0:0:1::/64"), "");
}

#[test]
fn pods_of_one_node_reach_each_other_by_ipv6() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    let other_pod = TestNamespace::new();
    let address = node.node.attach_pod(&node.network, "other", &other_pod);
    let other_pod_ip = node.network.config().ipv6_pod_address(address).unwrap().into();
    // Later connections would fail if the pod followed the node's redirects to isolated ports.
    for link in node.node.ns.run_ip("-o link show master bramble0").lines() {
        let name = link.split([' ', '@', ':']).find(|word| word.starts_with("bram")).unwrap();
        node.node.ns.run_command("bridge", &format!("link set dev {name} isolated on"));
    }
    for _ in 0..3 {
        assert_eq!(client_ip_seen_by_server(&node.pod, &other_pod, other_pod_ip), node.pod_ip);
    }
}

#[test]
fn nodes_behind_a_router_without_ipv6_use_vxlan() {
    let (router, a, b) = (TestNamespace::new(), SimulatedNode::new(), SimulatedNode::new());
    for (node, port, subnet) in [(&a, "a", "172.16.1"), (&b, "b", "172.16.2")] {
        create_veth_pair(&node.ns, "eth0", &router, port);
        router.run_ip(&format!("address add {subnet}.1/24 dev {port}"));
        node.ns.run_ip(&format!("address add {subnet}.2/24 dev eth0"));
        node.ns.run_ip(&format!("route add default via {subnet}.1"));
    }
    router.run_inside(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap());
    let (a, b) = (DualStackNode::new(a, "172.16.1.2", 0), DualStackNode::new(b, "172.16.2.2", 1));
    a.node.set_peers(&a.network, vec![b.as_peer(true)]);
    b.node.set_peers(&b.network, vec![a.as_peer(true)]);
    assert_pods_reach_each_other(&a, &b);
    check_client_addresses(&a, &b);
}

#[test]
fn ipv6_packets_that_leave_the_cluster_are_masqueraded() {
    let (lan, node, external_host) = (TestLan::new(), SimulatedNode::new(), TestNamespace::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    lan.connect_machine(&external_host, "eth0", "outside", "192.168.77.100/24");
    for (ns, address) in [(&node.ns, "fd99::2/64"), (&external_host, "fd99::100/64")] {
        ns.run_ip(&format!("address add {address} dev eth0 nodad"));
    }
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    let client_ip = client_ip_seen_by_server(&node.pod, &external_host, "fd99::100".parse().unwrap());
    assert_eq!(client_ip, "fd99::2".parse::<IpAddr>().unwrap());
    let rules = node.node.ns.run_command("nft", "list table ip6 bramble");
    let rule = r#"ip6 saddr fd01::/64 ip6 daddr != fd01::/56 oifname != "bram*" masquerade"#;
    assert_eq!(rules.matches(rule).count(), 1, "{rules}");
    let DualStackNode { node, network, .. } = node;
    node.retire_network(network);
    node.block_on(async { network::remove_node_network().await.unwrap() });
    assert_eq!(node.ns.run_command("nft", "list tables"), "");
    assert!(!node.ns.run_ip("-6 rule").contains("fwmark"));
    assert!(!node.ns.run_ip("-6 route show table all").contains("fd01:"));
}

#[test]
fn deleted_ipv6_tables_are_restored() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    let run_nft = |arguments: &str| node.node.ns.run_command("nft", arguments);
    for table in ["table ip6 bramble", "table ip6 bramble-client"] {
        let original_rules = run_nft(&format!("list {table}"));
        run_nft(&format!("delete {table}"));
        wait_until(
            || run_nft("list ruleset").contains(&original_rules),
            || format!("{table} is not restored"),
        );
    }
}

#[test]
fn tables_of_a_saved_ruleset_load_and_are_replaced() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    a.node.set_peers(&a.network, vec![b.as_peer(true)]);
    let ports = [("192.168.77.2:80".parse().unwrap(), "10.1.0.2:80".parse().unwrap())].into();
    let network = a.network.clone();
    a.node.block_on(async move { network.set_dnat_ports(ports).await }).unwrap();
    let set_frontends = |node: &SimulatedNode, network: Arc<NodeNetwork>| {
        let frontends = IngressFrontends {
            tcp_ports: [80].into(),
            cluster_address: "fd77::50".parse().ok(),
            cluster_address_holder: None,
        };
        node.block_on(async move { network.set_ingress_frontends(frontends).await }).unwrap();
    };
    set_frontends(&a.node, a.network.clone());
    let list_tables = |node: &SimulatedNode| -> BTreeSet<String> {
        node.ns.run_command("nft", "list ruleset").split_inclusive("\n}\n").map(str::to_owned).collect()
    };
    let tables = list_tables(&a.node);
    assert_eq!(tables.len(), 7, "{tables:?}");
    let saved_ruleset: String = tables.iter().map(String::as_str).collect();
    let outdated_ruleset = saved_ruleset.replace("10.1.0.", "10.9.0.").replace("bramble.client", "outdated");
    let load = |node: &SimulatedNode, ruleset: &str| {
        let script = ["-c", r#"printf %s "$0" | nft -f -"#, ruleset];
        let output = node.ns.run_inside(|| Command::new("sh").args(script).output().unwrap());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    for ruleset in [saved_ruleset.clone(), format!("flush ruleset\n{outdated_ruleset}")] {
        load(&a.node, &ruleset);
        wait_until(|| list_tables(&a.node) == tables, || format!("{:?}", list_tables(&a.node)));
    }

    // A machine loads the file at boot. Its pods have no IPv6 addresses now, and its ports are not known yet.
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    load(&node, &saved_ruleset);
    assert_eq!(list_tables(&node), tables);
    let network = node.start_network(&new_config("192.168.77.2", "10.1.7.0/24"));
    node.set_peers(&network, Vec::new());
    set_frontends(&node, network.clone());
    let list_names = || node.ns.run_command("nft", "list tables");
    wait_until(|| list_names().lines().count() == 3, list_names);
    assert!(list_tables(&node).is_disjoint(&tables), "{:?}", list_tables(&node));
}

/// The kernel of a machine that forwards packets ignores router advertisements by default.
#[test]
fn node_keeps_accepting_router_advertisements() {
    let read_setting = |node: &SimulatedNode, name: &str| {
        let path = format!("/proc/sys/net/ipv6/conf/{name}");
        node.ns.run_inside(|| std::fs::read_to_string(path).unwrap()).trim().to_owned()
    };
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    assert_eq!(read_setting(&node, "eth0/accept_ra"), "1");
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    assert_eq!(read_setting(&node.node, "eth0/forwarding"), "1");
    assert_eq!(read_setting(&node.node, "eth0/accept_ra"), "2");
    assert_eq!(read_setting(&node.node, "bramble0/accept_ra"), "0", "a pod must not become a router");
}

#[test]
fn ipv6_cluster_ips_are_served() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    let services = node.node.start_cluster_ip_namespace(&node.config);
    for _ in 0..2 {
        let namespace = services.clone();
        let connect = async move { namespace.connect_ipv6_service_cidr("fd02::/112".parse().unwrap()).await };
        node.node.block_on(connect).unwrap();
    }
    for address in ["10.0.0.7:80", "[fd02::7]:80"] {
        let address: SocketAddr = address.parse().unwrap();
        let listener = services.run_inside(|| TcpListener::bind(address)).unwrap().unwrap();
        for client in [&node.pod, &node.node.ns] {
            let mut client_stream = client.connect_tcp(address).unwrap();
            transfer_both_ways(&mut client_stream, &mut listener.accept().unwrap().0);
        }
    }
    drop(services);
    let error = node.pod.connect_tcp("[fd02::7]:80".parse().unwrap()).unwrap_err();
    assert_ne!(error.kind(), std::io::ErrorKind::TimedOut, "without an agent, connections must fail at once");
}

#[test]
fn node_without_ipv6_gives_pods_only_ipv4_addresses() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    node.ns.run_inside(|| std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "1").unwrap());
    let ipv6 =
        Ipv6Config { cluster_cidr: "fd01::/56".parse().unwrap(), pod_cidr: "fd01::/64".parse().unwrap() };
    let network =
        node.start_network(&NetworkConfig { ipv6: Some(ipv6), ..new_config("192.168.77.2", "10.1.0.0/24") });
    let pod = TestNamespace::new();
    let address = node.attach_pod(&network, "pod", &pod);
    assert_eq!(network.config().ipv6_pod_address(address), None);
    client_ip_seen_by_server(&node.ns, &pod, address.into());
    let check = |networks: Vec<ipnet::Ipv6Net>| {
        node.block_on(async move { network::check_ipv6_networks(&networks).await }).unwrap_err().to_string()
    };
    assert!(check(vec![ipv6.cluster_cidr]).contains("ipv6.disable=1"));
    node.ns.run_inside(|| std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "0").unwrap());
    node.ns.run_ip("address add fd01::7/64 dev eth0 nodad");
    assert!(check(vec![ipv6.cluster_cidr]).contains("fd01::7"));
}

#[test]
fn pods_of_the_node_see_ipv6_clients() {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    let node = DualStackNode::new(node, "192.168.77.2", 0);
    let other_pod = TestNamespace::new();
    let other_pod_ip = node.node.attach_pod(&node.network, "other", &other_pod);
    let other_pod_ip = node.network.config().ipv6_pod_address(other_pod_ip).unwrap().to_string();
    assert!(client_address_networks(&node.node, &node.network).contains(&parse_network("fd01::/64")));
    let _server = Server::start(&node.pod);
    for client in ["fd99::100", &other_pod_ip] {
        assert_eq!(client_seen_by_pod(&node.node, client, node.pod_ip, "tcp"), client);
    }
}

fn parse_network(text: &str) -> IpNet {
    text.parse().unwrap()
}

/// The nodes have no route to some clients.
pub fn check_client_addresses(a: &DualStackNode, b: &DualStackNode) {
    let networks = ["10.1.0.0/24", "10.1.1.0/24", "fd01::/64", "fd01:0:0:1::/64"];
    assert_eq!(client_address_networks(&a.node, &a.network), networks.map(parse_network).into());
    let _server = Server::start(&b.pod);
    for protocol in ["tcp", "udp"] {
        for client in ["2001:db8::9", &a.pod_ip.to_string()] {
            assert_eq!(client_seen_by_pod(&a.node, client, b.pod_ip, protocol), client);
        }
    }
}

#[test]
fn pods_of_another_node_see_ipv6_clients() {
    let (_lan, a, b) = start_nodes_on_one_lan();
    b.node.ns.run_ip("address add fd77::3/64 dev eth0 nodad");
    let connect_nodes = || {
        a.node.set_peers(&a.network, vec![b.as_peer(true)]);
        b.node.set_peers(&b.network, vec![a.as_peer(true)]);
    };
    connect_nodes();
    check_client_addresses(&a, &b);
    let rules_and_routes = || -> Vec<String> {
        let text = a.node.ns.run_ip("-6 rule") + &a.node.ns.run_ip("-6 route show table all");
        // The kernel adds the routes of link-local addresses after a random delay.
        text.lines().filter(|line| !line.contains("proto kernel")).map(str::to_owned).collect()
    };
    let previous_state = rules_and_routes();
    connect_nodes();
    assert_eq!(rules_and_routes(), previous_state);
    // Node B would not return replies to its own address.
    let server = Server::start(&b.pod);
    assert_eq!(client_seen_by_pod(&a.node, "fd77::3", b.pod_ip, "tcp"), "fd01::");
    drop(server);

    // The tunnel of an older agent is only for IPv4: it sends replies to IPv6 clients by the usual routes.
    b.node.retire_network(b.network.clone());
    b.node.ns.run_command("nft", "delete table ip6 bramble-client");
    let networks = client_address_networks(&a.node, &a.network);
    assert!(networks.contains(&parse_network("10.1.1.0/24")), "{networks:?}");
    assert!(!networks.contains(&parse_network("fd01:0:0:1::/64")), "{networks:?}");
    a.node.set_peers(&a.network, vec![]);
    assert_eq!(a.node.ns.run_ip("-6 rule").matches("fwmark").count(), 2);
}
