//! Tests of encryption between nodes. Needs root, `ip`, `nft` and `wg`. The ignored tests need a kernel with WireGuard, so
//! `tests/qemu` runs them.

use crate::cluster::{start_nodes_behind_router, start_nodes_on_one_lan};
use crate::common::{
    PacketCounter, SimulatedNode, TestNamespace, client_ip_seen_by_server, peer_from_config, send_datagram,
    wait_until,
};
use crate::{client_addresses, ingress_rules, ipv6};
use network::{EncryptionState, NodeNetwork, PeerConnection, PeerNode, WireGuardKey};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::Arc;

/// Returns this node's key.
fn set_encrypted_peers(
    node: &SimulatedNode,
    network: &Arc<NodeNetwork>,
    peers: Vec<PeerNode>,
) -> Option<WireGuardKey> {
    let (state, network) = (network.encryption_state(), network.clone());
    let peers = network::PeerSet { encryption: network::EncryptionMode::Required, ..peers.into() };
    node.block_on(async move { network.set_peers(peers).await }).unwrap();
    match &*state.borrow() {
        EncryptionState::On(key) => Some(*key),
        _ => None,
    }
}

/// Each node comes with its description for the other one. Returns these descriptions with the keys.
fn connect_with_encryption(nodes: [(&SimulatedNode, &Arc<NodeNetwork>, PeerNode); 2]) -> [PeerNode; 2] {
    let peers = nodes.clone().map(|(node, network, peer)| {
        let key = set_encrypted_peers(node, network, Vec::new()).expect("the kernel has WireGuard");
        PeerNode { wireguard_key: Some(key), ..peer }
    });
    for ((node, network, _), other) in nodes.iter().zip(peers.iter().rev()) {
        set_encrypted_peers(node, network, vec![other.clone()]);
    }
    peers
}

/// Sends a datagram to the pod, and then one to its node, which arrives later. Returns whether the first one arrived.
fn reaches_pod(
    sender: &TestNamespace,
    pod: (&TestNamespace, Ipv4Addr),
    node: (&TestNamespace, IpAddr),
) -> bool {
    let bind = |ns: &TestNamespace| ns.run_inside(|| UdpSocket::bind("0.0.0.0:9").unwrap());
    let (pod_socket, node_socket) = (bind(pod.0), bind(node.0));
    for socket in [&pod_socket, &node_socket] {
        socket.set_nonblocking(true).unwrap();
    }
    for _ in 0..3 {
        send_datagram(sender, (pod.1, 9));
        send_datagram(sender, (node.1, 9));
        wait_until(|| node_socket.recv(&mut [0; 9]).is_ok(), || "the node receives nothing".into());
    }
    pod_socket.recv(&mut [0; 9]).is_ok()
}

#[test]
fn node_that_cannot_encrypt_exchanges_no_packets_of_pods() {
    let ((_lan, a, b), (_router, c, d)) = (start_nodes_on_one_lan(), start_nodes_behind_router());
    for (a, b) in [(a, b), (c, d)] {
        let packets_pass = || {
            [(&a, &b), (&b, &a)].map(|(from, to)| {
                reaches_pod(&from.pod, (&to.pod, to.pod_ip), (&to.node.ns, to.config.node_ip))
            })
        };
        assert_eq!(packets_pass(), [true, true]);
        // WireGuard fails on every kernel while another program has its port.
        let _socket = a.node.ns.run_inside(|| UdpSocket::bind(("0.0.0.0", network::WIREGUARD_PORT))).unwrap();
        let peer = PeerNode { wireguard_key: Some(WireGuardKey([9; 32])), ..peer_from_config(&b.config) };
        set_encrypted_peers(&a.node, &a.network, vec![peer]);
        let state = a.network.encryption_state().borrow().clone();
        assert!(matches!(state, EncryptionState::Failed(_)), "{state:?}");
        assert_eq!(packets_pass(), [false, false]);
        assert!(!a.node.ns.run_ip("-o link").contains("bramble.client"));
        a.set_peers(&[&b]);
        assert_eq!(packets_pass(), [true, true]);
        // An agent that starts with encryption does not wait for the API.
        a.node.retire_network(a.network.clone());
        let network = a.node.start_network(&a.config);
        let restarted_network = network.clone();
        a.node
            .block_on(async move { restarted_network.remove_unencrypted_routes(Default::default()).await })
            .unwrap();
        assert_eq!(packets_pass(), [false, false]);
    }
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn only_encrypted_packets_pass_between_the_nodes() {
    let (router, a, b) = start_nodes_behind_router();
    a.node.ns.run_command("sysctl", "-w net.ipv4.conf.all.rp_filter=1");
    let [peer_a, peer_b] = connect_with_encryption(
        [&a, &b].map(|node| (&node.node, &node.network, peer_from_config(&node.config))),
    );
    let other_packets =
        PacketCounter::new(&router, "meta nfproto ipv4 meta l4proto . th dport != { udp . 8474 }");
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    assert_eq!(client_ip_seen_by_server(&b.node.ns, &a.pod, a.pod_ip.into()), b.config.pod_gateway());
    client_addresses::check_client_addresses(&a, &b);
    ingress_rules::check_ingress_rules(&a, &b);
    let new_pod = TestNamespace::new();
    a.node.attach_pod(&a.network, "late", &new_pod);
    assert!(new_pod.run_ip("-o link show eth0").contains("mtu 1440"));

    // The key and the session survive a restart of the agent.
    a.node.retire_network(a.network.clone());
    let network = a.node.start_network(&a.config);
    let restarted_network = network.clone();
    a.node
        .block_on(async move { restarted_network.remove_unencrypted_routes(Default::default()).await })
        .unwrap();
    assert_eq!(client_ip_seen_by_server(&new_pod, &b.pod, b.pod_ip.into()), Ipv4Addr::new(10, 1, 0, 3));
    assert_eq!(set_encrypted_peers(&a.node, &network, vec![peer_b.clone()]), peer_a.wireguard_key);
    assert!(!a.node.ns.run_command("wg", "show bramble.wg latest-handshakes").ends_with("\t0\n"));

    // A new device has another key, as after a reboot.
    a.node.ns.run_ip("link delete bramble.wg");
    send_datagram(&a.pod, (b.pod_ip, 9));
    let wireguard_key = set_encrypted_peers(&a.node, &network, vec![peer_b.clone()]);
    assert_ne!(wireguard_key, peer_a.wireguard_key);
    set_encrypted_peers(&b.node, &b.network, vec![PeerNode { wireguard_key, ..peer_a }]);
    assert_eq!(b.node.ns.run_command("wg", "show bramble.wg peers").lines().count(), 1);
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));

    set_encrypted_peers(&a.node, &network, vec![PeerNode { wireguard_key: None, ..peer_b.clone() }]);
    assert_eq!(network.peer_connection(&peer_b.name), Some(PeerConnection::NoKey));
    assert!(a.pod.connect_tcp((b.pod_ip, 80).into()).is_err());
    assert_eq!(other_packets.read(), 0);

    a.node.set_peers(&network, vec![peer_b]);
    b.set_peers(&[&a]);
    assert_eq!(client_ip_seen_by_server(&a.pod, &b.pod, b.pod_ip.into()), IpAddr::V4(a.pod_ip));
    assert!(other_packets.read() > 0 && !a.node.ns.run_ip("-o link").contains("bramble.wg"));
}

#[test]
#[ignore = "needs a kernel with WireGuard"]
fn ipv6_packets_on_one_link_are_encrypted() {
    let (_lan, a, mut b) = ipv6::start_nodes_on_one_lan();
    connect_with_encryption([&a, &b].map(|node| (&node.node, &node.network, node.as_peer(true))));
    let plain_packets =
        [&a, &b].map(|node| PacketCounter::new(&node.node.ns, "iifname eth0 meta l4proto tcp"));
    ipv6::assert_pods_reach_each_other(&a, &b);
    // A pod from before the encryption has a higher MTU, and loses its first large datagram to path MTU discovery.
    b.pod = TestNamespace::new();
    let address = b.node.attach_pod(&b.network, "late", &b.pod);
    b.pod_ip = b.config.ipv6_pod_address(address).unwrap().into();
    ipv6::check_client_addresses(&a, &b);
    ingress_rules::check_ipv6_ingress_rules(&a, &b);
    assert_eq!(plain_packets.map(|counter| counter.read()), [0, 0]);
}
