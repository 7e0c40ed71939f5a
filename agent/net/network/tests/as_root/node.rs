//! Tests of one node: pods, address leases, cluster IPs, masquerading and restarts. Needs root, `ip`, `nft`
//! and `iptables`.

use crate::common::{
    SimulatedNode, TestLan, TestNamespace, client_ip_seen_by_server, new_config, transfer_both_ways,
    wait_until,
};
use network::{
    ClusterIpNamespace, ExternalPort, NetworkConfig, NetworkError, NodeNetwork, TransportProtocol,
};
use std::collections::BTreeSet;
use std::io::copy;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

fn new_single_node() -> (TestLan, SimulatedNode, NetworkConfig) {
    let (lan, node) = (TestLan::new(), SimulatedNode::new());
    lan.connect_machine(&node.ns, "eth0", "node", "192.168.77.2/24");
    (lan, node, new_config("192.168.77.2", "10.1.0.0/24"))
}

/// Returns the index and name of each interface.
fn list_links(node: &SimulatedNode) -> Vec<String> {
    let output = node.ns.run_ip("-o link");
    output.lines().map(|line| line.split_whitespace().take(2).collect()).collect()
}

#[test]
fn pods_reach_each_other_and_the_node() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let (a, b) = (TestNamespace::new(), TestNamespace::new());
    let (a_ip, b_ip) = (node.attach_pod(&network, "a", &a), node.attach_pod(&network, "b", &b));
    assert_ne!(a_ip, b_ip);
    assert_eq!(network.pod_address("a"), Some(a_ip));
    assert_eq!(client_ip_seen_by_server(&a, &b, b_ip.into()), IpAddr::V4(a_ip));
    assert_eq!(client_ip_seen_by_server(&node.ns, &a, a_ip.into()), IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1)));
    assert_eq!(client_ip_seen_by_server(&a, &node.ns, config.node_ip), IpAddr::V4(a_ip));
    assert_eq!(client_ip_seen_by_server(&a, &a, Ipv4Addr::LOCALHOST.into()), IpAddr::V4(Ipv4Addr::LOCALHOST));
}

#[test]
fn pod_reaches_itself_through_a_cluster_ip() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    let pod_ip = node.attach_pod(&network, "pod", &pod);
    let server = pod.bind_tcp_listener("0.0.0.0:8080");
    let service: SocketAddr = "10.0.0.77:80".parse().unwrap();
    let services = node.start_cluster_ip_namespace(&config);
    // A program on the node can use the same port.
    let _program = node.ns.bind_tcp_listener("0.0.0.0:80");
    let listener = services.run_inside(|| TcpListener::bind("10.0.0.77:80")).unwrap().unwrap();
    let mut client_stream = pod.connect_tcp(service).unwrap();
    let (frontend_stream, client_address) = listener.accept().unwrap();
    assert_eq!(client_address.ip(), IpAddr::V4(pod_ip));
    let backend_stream = node.ns.connect_tcp((pod_ip, 8080).into()).unwrap();
    for (mut source, mut destination) in [
        (frontend_stream.try_clone().unwrap(), backend_stream.try_clone().unwrap()),
        (backend_stream, frontend_stream),
    ] {
        std::thread::spawn(move || copy(&mut source, &mut destination));
    }
    transfer_both_ways(&mut client_stream, &mut server.accept().unwrap().0);
    assert!(node.ns.run_command("bridge", "-d link show").contains("hairpin on"));
}

#[test]
fn only_packets_that_leave_the_cluster_are_masqueraded() {
    let (lan, node, config) = new_single_node();
    let external_host = TestNamespace::new();
    lan.connect_machine(&external_host, "eth0", "outside", "192.168.77.100/24");
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    let pod_ip = node.attach_pod(&network, "pod", &pod);
    assert_eq!(
        client_ip_seen_by_server(&pod, &external_host, "192.168.77.100".parse().unwrap()),
        config.node_ip
    );
    // The outside host now simulates a pod of another node. Packets to it keep their source address.
    external_host.run_ip("address add 10.1.9.9/32 dev lo");
    external_host.run_ip("route add 10.1.0.0/24 via 192.168.77.2");
    node.ns.run_ip("route add 10.1.9.0/24 via 192.168.77.100");
    assert_eq!(
        client_ip_seen_by_server(&pod, &external_host, "10.1.9.9".parse().unwrap()),
        IpAddr::V4(pod_ip)
    );

    let rules = node.ns.run_command("nft", "list table ip bramble");
    assert!(rules.contains("type nat hook postrouting priority srcnat"), "{rules}");
    let rule = r#"ip saddr 10.1.0.0/24 ip daddr != 10.1.0.0/16 oifname != "bram*" masquerade"#;
    assert_eq!(rules.matches(rule).count(), 1, "{rules}");
}

/// Docker sets this firewall policy.
#[test]
fn pods_can_communicate_if_the_firewall_drops_forwarded_packets() {
    let (lan, node, config) = new_single_node();
    let external_host = TestNamespace::new();
    lan.connect_machine(&external_host, "eth0", "outside", "192.168.77.100/24");
    node.ns.run_command("iptables", "-P FORWARD DROP");
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    node.attach_pod(&network, "pod", &pod);
    assert_eq!(
        client_ip_seen_by_server(&pod, &external_host, "192.168.77.100".parse().unwrap()),
        config.node_ip
    );
    let rules = node.ns.run_command("iptables", "-S FORWARD");
    drop(network);
    let network = node.start_network(&config);
    assert_eq!(node.ns.run_command("iptables", "-S FORWARD"), rules, "a restart adds no second rule");
    node.retire_network(network);
    node.block_on(async { network::remove_node_network().await.unwrap() });
    assert!(!node.ns.run_command("iptables", "-S FORWARD").contains("bram"));
}

/// These are the rules of ufw after `ufw allow from 192.168.77.0/24`, and one that the user has added for pods.
#[test]
fn pods_reach_their_node_after_a_firewall_is_enabled() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    let pod_ip = node.attach_pod(&network, "pod", &pod);
    for command in [
        "-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-A INPUT -s 192.168.77.0/24 -j ACCEPT",
        "-A INPUT -s 10.1.0.0/16 -p tcp --dport 22 -j REJECT",
        "-P INPUT DROP",
    ] {
        node.ns.run_command("iptables", command);
    }
    let list_rules = || node.ns.run_command("iptables", "-S INPUT");
    wait_until(|| list_rules().contains("bramble0"), list_rules);
    assert_eq!(client_ip_seen_by_server(&pod, &node.ns, config.node_ip), pod_ip);
    let _listener = node.ns.bind_tcp_listener("0.0.0.0:22");
    assert!(pod.connect_tcp((config.node_ip, 22).into()).is_err(), "the user's rule applies");
    node.retire_network(network);
    node.block_on(async { network::remove_node_network().await.unwrap() });
    assert!(!list_rules().contains("bram"));
}

#[test]
fn repeated_attach_keeps_the_address_and_repairs_the_link() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let (pod, new_sandbox) = (TestNamespace::new(), TestNamespace::new());
    let address = node.attach_pod(&network, "pod", &pod);
    let previous_addresses = pod.run_ip("-4 -o address show dev eth0");
    assert_eq!(node.attach_pod(&network, "pod", &pod), address);
    assert_eq!(pod.run_ip("-4 -o address show dev eth0"), previous_addresses);

    pod.run_ip("address flush dev eth0");
    pod.run_ip("link set eth0 down");
    assert_eq!(node.attach_pod(&network, "pod", &pod), address);
    assert_eq!(
        client_ip_seen_by_server(&node.ns, &pod, address.into()),
        IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1))
    );

    // The pod gets a new sandbox, and keeps its ID.
    assert_eq!(node.attach_pod(&network, "pod", &new_sandbox), address);
    assert_eq!(
        client_ip_seen_by_server(&node.ns, &new_sandbox, address.into()),
        IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1))
    );
    assert!(!pod.run_ip("-o link").contains("eth0"));
}

#[test]
fn detaching_removes_the_link_and_frees_the_address() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let previous_links = list_links(&node);
    let pod = TestNamespace::new();
    let address = node.attach_pod(&network, "pod", &pod);
    node.detach_pod(&network, "pod");
    node.detach_pod(&network, "pod");
    assert_eq!(network.pod_address("pod"), None);
    assert!(!pod.run_ip("-o link").contains("eth0"));
    assert_eq!(list_links(&node), previous_links);
    assert_ne!(node.attach_pod(&network, "next", &pod), address);
}

#[test]
fn removal_restores_the_original_configuration() {
    let (_lan, node, config) = new_single_node();
    let network_configuration = |node: &SimulatedNode| {
        let local = node.ns.run_ip("route show table local");
        (
            // The link-local address is tentative until duplicate address detection ends.
            node.ns.run_ip("-o addr").replace(" tentative", ""),
            node.ns.run_ip("route"),
            node.ns.run_ip("rule"),
            local,
            node.ns.run_command("nft", "list tables"),
        )
    };
    node.ns.run_ip("link set lo up");
    let original_configuration = network_configuration(&node);
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    node.attach_pod(&network, "pod", &pod);
    let services = node.start_cluster_ip_namespace(&config);
    let port =
        ExternalPort { protocol: TransportProtocol::Udp, address: "192.168.77.240:53".parse().unwrap() };
    let namespace = services.clone();
    node.block_on(async move { namespace.route_external_ports(&BTreeSet::from([port])).await }).unwrap();
    assert_ne!(network_configuration(&node), original_configuration);
    node.retire_network(network);
    for _ in 0..2 {
        node.block_on(async { network::remove_node_network().await.unwrap() });
        assert_eq!(network_configuration(&node), original_configuration);
    }
    drop(services);
}

#[test]
fn cluster_ips_are_served_by_the_latest_agent() {
    let (_lan, node, config) = new_single_node();
    let assert_reachable = |services: &ClusterIpNamespace, address: &str| {
        let address: SocketAddr = address.parse().unwrap();
        let listener = services.run_inside(|| TcpListener::bind(address)).unwrap().unwrap();
        let mut client_stream = node.ns.connect_tcp(address).unwrap();
        transfer_both_ways(&mut client_stream, &mut listener.accept().unwrap().0);
    };
    let first_namespace = node.start_cluster_ip_namespace(&config);
    assert_reachable(&first_namespace, "10.0.0.1:443");
    // A second agent starts while the veth pair of the first one still exists.
    let second_namespace = node.start_cluster_ip_namespace(&config);
    assert_reachable(&second_namespace, "10.0.0.1:443");
    let (namespace, cidr) = (second_namespace.clone(), "10.96.0.0/16".parse().unwrap());
    node.block_on(async move { namespace.connect_service_cidr(cidr).await }).unwrap();
    assert_reachable(&second_namespace, "10.96.7.1:53");
    drop((first_namespace, second_namespace));
    // The kernel deletes the veth pair in the background. If it drops the first SYN meanwhile, the socket ignores
    // the routing errors of later ones until it times out.
    wait_until(
        || !node.ns.run_ip("-o link").contains(network::CLUSTER_IP_INTERFACE),
        || node.ns.run_ip("-o link"),
    );
    let error = node.ns.connect_tcp("10.96.7.1:53".parse().unwrap()).unwrap_err();
    assert_ne!(error.kind(), std::io::ErrorKind::TimedOut, "without an agent, connections must fail at once");
}

#[test]
fn failed_attach_frees_the_address() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let attach = |path: &'static str, id: &'static str| {
        let network = network.clone();
        node.block_on(async move { network.attach_pod(id, Path::new(path), false).await })
    };
    assert!(matches!(attach("/nowhere", "pod"), Err(NetworkError::File { .. })));
    assert!(matches!(
        attach("/proc/self/ns/mnt", "pod"),
        Err(NetworkError::Netlink { .. } | NetworkError::EnterNamespace(_))
    ));
    assert!(matches!(attach("/proc/self/ns/net", "no/id"), Err(NetworkError::InvalidPodId(_))));
    assert_eq!(network.pod_address("pod"), None);
    assert!(!node.ns.run_ip("-o link").contains("bramble pod"));
}

#[test]
fn restart_keeps_connections_and_addresses() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let (a, b) = (TestNamespace::new(), TestNamespace::new());
    let (a_ip, b_ip) = (node.attach_pod(&network, "a", &a), node.attach_pod(&network, "b", &b));
    let listener = b.bind_tcp_listener("0.0.0.0:7000");
    let mut client_stream = a.connect_tcp((b_ip, 7000).into()).unwrap();
    let mut server_stream = listener.accept().unwrap().0;
    let previous_links = list_links(&node);
    drop(network);

    let network = node.start_network(&config);
    assert_eq!(list_links(&node), previous_links);
    transfer_both_ways(&mut client_stream, &mut server_stream);
    let cloned_network = network.clone();
    assert_eq!(node.block_on(async move { cloned_network.attached_pods().await }), ["a", "b"]);
    let addresses = [("a", a_ip), ("b", b_ip)].map(|(pod, ip)| (pod.to_owned(), vec![IpAddr::V4(ip)]));
    assert_eq!(network.addresses_of_pods(), addresses);
    assert_eq!(node.attach_pod(&network, "a", &a), a_ip);
    assert_eq!(network.pod_address("b"), Some(b_ip));
    transfer_both_ways(&mut client_stream, &mut server_stream);
    // A new pod gets neither of the two addresses.
    let c = TestNamespace::new();
    let c_ip = node.attach_pod(&network, "c", &c);
    assert!(c_ip != a_ip && c_ip != b_ip);
    let rules = node.ns.run_command("nft", "list table ip bramble");
    assert_eq!(rules.matches("masquerade").count(), 1, "{rules}");
}

#[test]
fn restart_connects_pods_to_a_new_bridge() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let (a, b) = (TestNamespace::new(), TestNamespace::new());
    let (a_ip, b_ip) = (node.attach_pod(&network, "a", &a), node.attach_pod(&network, "b", &b));
    drop(network);
    node.ns.run_ip("link delete bramble0");
    let _network = node.start_network(&config);
    assert_eq!(client_ip_seen_by_server(&a, &b, b_ip.into()), IpAddr::V4(a_ip));
}

#[test]
fn retired_network_restores_nothing() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let retired_network = network.clone();
    node.block_on(async move {
        retired_network.retire().await;
        network::remove_node_network().await.unwrap();
        // A running network would restore its rules in a fraction of this time.
        tokio::time::sleep(Duration::from_secs(1)).await;
    });
    assert_eq!(node.ns.run_command("nft", "list ruleset"), "");
    assert!(!node.ns.run_ip("route show table all").contains("proto 98"));
}

/// The next network would otherwise give the address of such a pod to another one.
#[test]
fn retired_network_attaches_no_pods() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    let (retired_network, path) = (network.clone(), pod.path());
    node.block_on(async move {
        retired_network.retire().await;
        let result = retired_network.attach_pod("a", &path, false).await;
        assert!(matches!(result, Err(NetworkError::Replaced)));
        assert!(matches!(retired_network.detach_pod("a").await, Err(NetworkError::Replaced)));
    });
    assert_eq!(network.pod_address("a"), None);
    node.attach_pod(&node.start_network(&config), "a", &pod);
}

#[test]
fn changed_pod_cidr_replaces_the_old_one() {
    let (_lan, node, config) = new_single_node();
    drop(node.start_network(&config));
    let changed_config = NetworkConfig { pod_cidr: "10.1.4.0/24".parse().unwrap(), ..config };
    let network = node.start_network(&changed_config);
    let pod = TestNamespace::new();
    let address = node.attach_pod(&network, "pod", &pod);
    assert!(changed_config.pod_cidr.contains(&address));
    let addresses = node.ns.run_ip("-4 -o address show dev bramble0");
    assert!(addresses.contains("10.1.4.1/24") && addresses.lines().count() == 1, "{addresses}");
    assert!(node.ns.run_command("nft", "list table ip bramble").contains("ip saddr 10.1.4.0/24"));
}

#[test]
fn interface_of_another_program_is_not_used_as_bridge() {
    let (_lan, node, config) = new_single_node();
    let other_program = TestNamespace::new();
    crate::common::create_veth_pair(&node.ns, "bramble0", &other_program, "other");
    let error = node.block_on(NodeNetwork::start(config)).err();
    assert!(matches!(error, Some(NetworkError::InterfaceConflict { .. })), "{error:?}");
}

/// MetalLB's speaker answers ARP requests for an address that no interface has. A permanent neighbour entry
/// on the client simulates the speaker.
#[test]
fn external_address_is_served_without_answering_arp() {
    let (lan, node, config) = new_single_node();
    let external_host = TestNamespace::new();
    lan.connect_machine(&external_host, "eth0", "outside", "192.168.77.100/24");
    let network = node.start_network(&config);
    let pod = TestNamespace::new();
    let pod_ip = node.attach_pod(&network, "pod", &pod);
    let services = node.start_cluster_ip_namespace(&config);
    // A program on the node uses the same port on all addresses.
    let _program = node.ns.bind_tcp_listener("0.0.0.0:22");
    let ports = |addresses: &[&str]| {
        let port = |a: &&str| ExternalPort { protocol: TransportProtocol::Tcp, address: a.parse().unwrap() };
        addresses.iter().map(port).collect::<BTreeSet<_>>()
    };
    let route = |external_ports: BTreeSet<ExternalPort>| {
        let services = services.clone();
        node.block_on(async move { services.route_external_ports(&external_ports).await }).unwrap();
    };
    let vip: SocketAddr = "192.168.77.240:22".parse().unwrap();
    route(ports(&["192.168.77.240:22", "192.168.77.241:80"]));
    // The remaining rule survives a second call, and another call for the service CIDR.
    route(ports(&["192.168.77.240:22"]));
    let (namespace, cidr) = (services.clone(), config.service_cidr);
    node.block_on(async move { namespace.connect_service_cidr(cidr).await }).unwrap();
    assert_eq!(node.ns.run_ip("rule").matches("lookup 98").count(), 1);

    let listener = services.run_inside(|| TcpListener::bind(vip)).unwrap().unwrap();
    assert!(external_host.connect_tcp(vip).is_err(), "the node must not answer ARP for it");
    let link = node.ns.run_ip("-o link show eth0");
    let mac = link.split("link/ether ").nth(1).unwrap().split(' ').next().unwrap();
    external_host.run_ip(&format!("neighbour replace 192.168.77.240 lladdr {mac} dev eth0 nud permanent"));
    for (client, expected_ip) in [
        (&external_host, "192.168.77.100".parse().unwrap()),
        (&pod, pod_ip),
        (&node.ns, Ipv4Addr::new(169, 254, 98, 1)),
    ] {
        let mut client_stream = client.connect_tcp(vip).unwrap();
        let (mut server_stream, client_address) = listener.accept().unwrap();
        assert_eq!(client_address.ip(), IpAddr::V4(expected_ip));
        transfer_both_ways(&mut client_stream, &mut server_stream);
    }
    route(BTreeSet::new());
    assert!(!node.ns.run_ip("rule").contains("lookup 98"));
}

/// A restart of nftables.service or systemd-networkd removes the rules in the same way.
#[test]
fn rules_removed_by_another_program_are_restored() {
    let (_lan, node, config) = new_single_node();
    let _network = node.start_network(&config);
    let services = node.start_cluster_ip_namespace(&config);
    let port =
        ExternalPort { protocol: TransportProtocol::Tcp, address: "192.168.77.240:80".parse().unwrap() };
    let route = || {
        let services = services.clone();
        node.block_on(async move { services.route_external_ports(&BTreeSet::from([port])).await }).unwrap();
    };
    route();
    let rules = || {
        // Routing rules of one priority are listed in the order of their creation.
        let mut routing_rules: Vec<String> = node.ns.run_ip("rule").lines().map(str::to_owned).collect();
        routing_rules.sort_unstable();
        // Tables are also listed in that order. If they are removed during a check, the network restores those
        // first that it has not checked yet.
        let ruleset = node.ns.run_command("nft", "list ruleset");
        let mut tables: Vec<&str> = ruleset.split_inclusive("\n}\n").collect();
        tables.sort_unstable();
        (tables.concat(), routing_rules.join("\n"))
    };
    let original_rules = rules();
    assert!(
        original_rules.0.contains("masquerade") && original_rules.0.contains("chain prerouting"),
        "{}",
        original_rules.0
    );
    assert!(
        original_rules.1.contains("lookup 99") && original_rules.1.contains("lookup 98"),
        "{}",
        original_rules.1
    );
    for (program, arguments) in [("nft", "flush ruleset"), ("ip", "rule flush protocol 98")] {
        let mut removals = node.block_on(async { network::watch_rule_removals() }).unwrap();
        node.ns.run_command(program, arguments);
        if program == "ip" {
            let notification =
                async move { tokio::time::timeout(crate::common::TEST_TIMEOUT, removals.changed()).await };
            node.block_on(notification).unwrap().unwrap();
            route();
        }
        wait_until(|| rules() == original_rules, || format!("{:?}", rules()));
    }
}

#[test]
fn address_changes_are_published() {
    let (_lan, node, _) = new_single_node();
    let has_new_address = |addresses: &BTreeSet<IpAddr>| addresses.contains(&"192.168.77.9".parse().unwrap());
    let addresses = node.block_on(network::watch_addresses()).unwrap();
    assert!(
        addresses.borrow().contains(&"192.168.77.2".parse().unwrap())
            && !has_new_address(&addresses.borrow())
    );
    for (command, expected) in [("add", true), ("del", false)] {
        node.ns.run_ip(&format!("address {command} 192.168.77.9/32 dev eth0"));
        let mut receiver = addresses.clone();
        node.block_on(async move {
            let change = receiver.wait_for(|addresses| has_new_address(addresses) == expected);
            tokio::time::timeout(crate::common::TEST_TIMEOUT, change).await.unwrap().unwrap();
        });
    }
}

#[test]
fn renewal_of_a_floating_address_is_no_change() {
    let (_lan, node, _) = new_single_node();
    let list_addresses = || node.ns.run_ip("-o address");
    wait_until(|| !list_addresses().contains("tentative"), list_addresses);
    let renew = || {
        node.ns.run_ip("address replace 192.168.77.9/32 dev eth0 valid_lft 15 preferred_lft 15");
        node.ns.run_ip("address replace fd77::9/128 dev eth0 valid_lft 15 preferred_lft 0 nodad");
    };
    renew();
    node.ns.run_ip("address add 192.168.77.10/32 dev eth0 valid_lft 3600 preferred_lft 3600");
    let addresses = node.block_on(network::list_machine_addresses()).unwrap();
    let floating_addresses = addresses.iter().filter(|address| address.is_floating);
    let floating_addresses: Vec<String> = floating_addresses.map(|a| a.address.to_string()).collect();
    assert_eq!(floating_addresses, ["192.168.77.9", "fd77::9"]);

    let (sender, changes) = std::sync::mpsc::channel();
    node.block_on(network::call_on_address_change(move || sender.send(()).unwrap())).unwrap();
    for _ in 0..3 {
        renew();
    }
    node.ns.run_ip("address delete 192.168.77.9/32 dev eth0");
    renew();
    for change in ["removal", "addition"] {
        changes.recv_timeout(crate::common::TEST_TIMEOUT).expect(change);
    }
    assert!(changes.recv_timeout(Duration::from_millis(300)).is_err());
}

/// Other parts of the agent do much when an address of the node changes.
#[test]
fn new_pod_does_not_change_the_addresses_of_the_node() {
    let (_lan, node, config) = new_single_node();
    let network = node.start_network(&config);
    let pods = [TestNamespace::new(), TestNamespace::new()];
    let addresses_with_pod = |pod_id: &'static str, pod: &TestNamespace, link_local_addresses: usize| {
        node.attach_pod(&network, pod_id, pod);
        wait_until(
            || node.ns.run_ip("-6 -o address show scope link").lines().count() >= link_local_addresses,
            || node.ns.run_ip("-6 -o address"),
        );
        node.block_on(network::watch_addresses()).unwrap().borrow().clone()
    };
    // `eth0`, the bridge and the interface of each pod have such an address.
    let addresses = addresses_with_pod("a", &pods[0], 3);
    assert_eq!(addresses_with_pod("b", &pods[1], 4), addresses);
}
