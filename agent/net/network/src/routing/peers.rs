//! Routes packets to the pods of other nodes. The caller names the nodes, and the kernel's routing table
//! tells how each one is reached.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use resources::rules::pod_gateways::ipv4_pod_gateway;

use crate::filtering::tunnel_guard::{ClusterBoundary, GuardRules};
use crate::kernel::links;
use crate::routing::paths::{self, NodeInterfaces, NodePath};
use crate::routing::routes::{self, NextHop};
use crate::routing::vxlan::{self, POD_TUNNEL, TunnelEndpoints, TunnelUnderlay};
use crate::routing::wireguard::{
    self, EncryptionState, WIREGUARD_PORT, WireGuardDevice, WireGuardKey, WireGuardPeerConfig,
};
use crate::{NetworkConfig, NetworkError, NodeNetwork, networks_overlap};

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNode {
    pub name: String,
    pub address: IpAddr,
    pub pod_cidr: Ipv4Net,
    /// `None` if the pods of that node have only IPv4 addresses.
    pub ipv6: Option<PeerIpv6>,
    /// `None` if that node does not encrypt the packets of its pods.
    pub wireguard_key: Option<WireGuardKey>,
}

/// The other nodes of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSet {
    pub nodes: Vec<PeerNode>,
    pub encryption: EncryptionMode,
    pub boundary: ClusterBoundary,
}

impl From<Vec<PeerNode>> for PeerSet {
    fn from(nodes: Vec<PeerNode>) -> Self {
        Self { nodes, ..Self::default() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    #[default]
    Off,
    /// The packets of pods are not encrypted, but WireGuard shows which nodes could exchange encrypted packets.
    Standby,
    /// All nodes are reached through WireGuard, or not at all.
    Required,
}

/// How the IPv4 packets of pods get to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerConnection {
    Connected {
        encapsulation: Encapsulation,
        interface: String,
        interface_mtu: u32,
    },
    /// No route leads to the node, or it bypasses the tunnel that has this node's address.
    NoRoute,
    /// The packets must be encrypted, and the node has no key.
    NoKey,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encapsulation {
    None,
    Vxlan,
    WireGuard,
}

/// The IPv6 addresses of another node and its pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIpv6 {
    pub pod_cidr: Ipv6Net,
    /// The next hop to the pods on a common link. Without it, packets use VXLAN.
    pub link_local: Option<Ipv6Addr>,
    /// The other IPv6 addresses of the node. Its pods see the address of this node instead of them.
    pub node_addresses: BTreeSet<Ipv6Addr>,
}

impl PeerNode {
    /// The gateway of the node's pods, which identifies the node.
    pub(crate) fn gateway(&self) -> Ipv4Addr {
        ipv4_pod_gateway(self.pod_cidr)
    }

    /// The addresses of the node outside of the pod network.
    pub(crate) fn node_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ipv6_addresses = self.ipv6.iter().flat_map(|ipv6| &ipv6.node_addresses);
        [self.address].into_iter().chain(ipv6_addresses.map(|address| IpAddr::V6(*address)))
    }

    /// The networks of the node's pods.
    pub(crate) fn pod_networks(&self) -> impl Iterator<Item = IpNet> {
        let ipv6_network = self.ipv6.as_ref().map(|ipv6| IpNet::V6(ipv6.pod_cidr));
        [IpNet::V4(self.pod_cidr)].into_iter().chain(ipv6_network)
    }
}

/// The routes and tunnels that this node needs to reach the pods of other nodes.
#[derive(Debug, Default, PartialEq, Eq)]
struct PeerRoutes {
    routes: BTreeMap<IpNet, NextHop>,
    tunnels: TunnelEndpoints,
}

/// Leaves out nodes with impossible addresses, so that a wrong Node object cannot redirect the pods of this
/// node, its LAN or another node's pods. If two nodes claim the same addresses or key, the first one gets them.
fn select_valid_peers(config: &NetworkConfig, peers: &[PeerNode]) -> Vec<PeerNode> {
    let mut valid_peers: Vec<PeerNode> = Vec::new();
    for peer in peers {
        let overlaps_own_pods = networks_overlap(peer.pod_cidr, config.pod_cidr);
        let is_outside_cluster = !config.cluster_cidr.contains(&peer.pod_cidr);
        let is_pod_address =
            matches!(peer.address, IpAddr::V4(address) if config.cluster_cidr.contains(&address));
        let is_claimed = valid_peers.iter().any(|other| networks_overlap(other.pod_cidr, peer.pod_cidr));
        if overlaps_own_pods
            || is_outside_cluster
            || is_pod_address
            || is_claimed
            || peer.address == config.node_ip
        {
            let PeerNode { name, address, pod_cidr, .. } = peer;
            tracing::warn!(node = %name, %address, %pod_cidr, "ignored node with invalid addresses");
        } else {
            let ipv6 = valid_ipv6_of_peer(config, peer, &valid_peers);
            let is_key_claimed = valid_peers.iter().any(|other| other.wireguard_key == peer.wireguard_key);
            let wireguard_key = peer.wireguard_key.filter(|_| !is_key_claimed);
            valid_peers.push(PeerNode { ipv6, wireguard_key, ..peer.clone() });
        }
    }
    valid_peers
}

/// Returns the IPv6 addresses of a peer, unless they are impossible or this node does not use IPv6.
fn valid_ipv6_of_peer(config: &NetworkConfig, peer: &PeerNode, valid_peers: &[PeerNode]) -> Option<PeerIpv6> {
    let (own, ipv6) = (config.ipv6?, peer.ipv6.as_ref()?);
    let is_claimed = valid_peers
        .iter()
        .filter_map(|other| other.ipv6.as_ref())
        .any(|other| networks_overlap(other.pod_cidr, ipv6.pod_cidr));
    let is_valid = own.cluster_cidr.contains(&ipv6.pod_cidr)
        && !networks_overlap(own.pod_cidr, ipv6.pod_cidr)
        && !is_claimed
        && ipv6.link_local.is_none_or(|address| address.is_unicast_link_local());
    if !is_valid {
        tracing::warn!(node = %peer.name, pod_cidr = %ipv6.pod_cidr, "ignored invalid IPv6 addresses of node");
    }
    is_valid.then(|| ipv6.clone())
}

/// Whether a node's pods, or only their IPv6 addresses, are reached by VXLAN. The two ends of a tunnel must have the same
/// IP version.
fn needs_tunnel(config: &NetworkConfig, peer: &PeerNode, path: &NodePath) -> bool {
    let lacks_ipv6_next_hop = peer.ipv6.as_ref().is_some_and(|ipv6| ipv6.link_local.is_none());
    let is_tunnel_possible = peer.address.is_ipv4() == config.node_ip.is_ipv4();
    match path {
        NodePath::Routed(_) => is_tunnel_possible,
        NodePath::SameLink(_) => is_tunnel_possible && lacks_ipv6_next_hop,
        NodePath::Unreachable => false,
    }
}

fn plan_peer_routes(
    config: &NetworkConfig,
    peers: &[(&PeerNode, NodePath)],
    device_index: Option<u32>,
) -> PeerRoutes {
    let mut plan = PeerRoutes::default();
    for (peer, path) in peers {
        let tunnel_index = device_index.filter(|_| needs_tunnel(config, peer, path));
        if tunnel_index.is_some() {
            plan.tunnels.insert(peer.gateway(), peer.address);
        }
        if let Some(next_hop) = ipv4_next_hop(config, peer, path, tunnel_index) {
            plan.routes.insert(peer.pod_cidr.trunc().into(), next_hop);
        }
        if let Some(ipv6) = &peer.ipv6
            && let Some(next_hop) = ipv6_next_hop(config, peer, ipv6, path, tunnel_index)
        {
            plan.routes.insert(ipv6.pod_cidr.trunc().into(), next_hop);
        }
    }
    plan
}

fn ipv4_next_hop(
    config: &NetworkConfig,
    peer: &PeerNode,
    path: &NodePath,
    tunnel_index: Option<u32>,
) -> Option<NextHop> {
    match (path, tunnel_index) {
        (NodePath::SameLink(interface), _) => {
            Some(NextHop { gateway: peer.address, interface_index: interface.index, source: None })
        }
        (_, Some(interface_index)) => Some(NextHop {
            gateway: peer.gateway().into(),
            interface_index,
            source: Some(config.pod_gateway().into()),
        }),
        _ => None,
    }
}

fn ipv6_next_hop(
    config: &NetworkConfig,
    peer: &PeerNode,
    ipv6: &PeerIpv6,
    path: &NodePath,
    tunnel_index: Option<u32>,
) -> Option<NextHop> {
    // The other node may have no route to this node's own IPv6 addresses.
    let source = config.ipv6_pod_address(config.pod_gateway()).map(IpAddr::V6);
    match (path, ipv6.link_local, tunnel_index) {
        (NodePath::SameLink(interface), Some(link_local), _) => {
            Some(NextHop { gateway: link_local.into(), interface_index: interface.index, source })
        }
        (_, _, Some(interface_index)) => {
            let gateway = vxlan::ipv6_next_hop(peer.gateway()).into();
            Some(NextHop { gateway, interface_index, source })
        }
        _ => None,
    }
}

/// A node whose address is missing may have had it on a tunnel, so it gets the same rules.
fn plan_guard_rules(
    config: &NetworkConfig,
    interfaces: &NodeInterfaces,
    peers: &[(&PeerNode, NodePath)],
) -> GuardRules {
    let mut rules = GuardRules::default();
    if interfaces.own.as_ref().is_none_or(|own| own.is_tunnel) {
        for (peer, path) in peers {
            rules.restrict_node(config, peer.address, path.interface().map(|link| link.name.as_str()));
        }
    }
    rules
}

/// Changes the kernel's routes and tunnels so that packets reach the pods of these nodes.
pub(crate) async fn apply_peers(network: &NodeNetwork, peer_set: &PeerSet) -> Result<(), NetworkError> {
    let (config, handle) = (&network.config, &network.handle);
    let is_encrypted = peer_set.encryption == EncryptionMode::Required;
    let mut peers = select_valid_peers(config, &peer_set.nodes);
    // The order of the nodes must not change the rules.
    peers.sort_by_key(|peer| peer.pod_cidr);
    network.ingress_rules.set_peers(config, peers.clone()).await;
    let interfaces = NodeInterfaces::read(handle, config.node_ip).await?;
    // An error must not leave routes without encryption, or the key of a removed node, so it is returned last.
    let (mut peer_paths, mut result) = (Vec::new(), Ok(()));
    for peer in &peers {
        let path = interfaces.find_path(handle, peer.address).await;
        peer_paths.push((peer, path.as_ref().map_or(NodePath::Unreachable, NodePath::clone)));
        result = result.and(path.map(drop));
    }
    let describe = |(peer, path): &(&PeerNode, NodePath)| {
        (peer.name.clone(), describe_connection(config, peer, path, is_encrypted))
    };
    network.peer_connections.send_replace(peer_paths.iter().map(describe).collect());
    let mut guard_rules = plan_guard_rules(config, &interfaces, &peer_paths);
    if is_encrypted {
        guard_rules.require_encryption(config);
    }
    guard_rules.close_boundary(config, &peer_set.boundary);
    result = result.and(network.tunnel_guard.update(guard_rules).await);
    let lowest_mtu = interfaces.lowest_mtu(peer_paths.iter().map(|(_, path)| path));
    // Pods that start while the node's address is missing need the MTU that applies when it returns.
    if interfaces.own.is_some() {
        let uses_vxlan = peer_paths.iter().any(|(peer, path)| needs_tunnel(config, peer, path));
        let pod_mtu = if is_encrypted {
            paths::usable_mtu(config, paths::mtu_inside_wireguard(lowest_mtu, config.node_ip))
        } else {
            interfaces.pod_mtu(config, lowest_mtu, uses_vxlan)
        };
        result = result.and(network.set_pod_mtu(pod_mtu).await);
    }
    if is_encrypted {
        return route_with_encryption(network, &peer_paths).await.and(result);
    }
    // After an error, the earlier routes stay, because they are safer than new unencrypted routes without the guard.
    result?;
    network.update_client_tunnel(&peers, TunnelUnderlay { is_pod_network: false, mtu: lowest_mtu }).await;
    let route_result = route_without_encryption(network, &peer_paths).await;
    network.set_encryption_state(if peer_set.encryption == EncryptionMode::Standby {
        match configure_wireguard(network, &peer_paths).await {
            Ok(device) => EncryptionState::Standby(device.public_key),
            Err(error) => EncryptionState::Unavailable(sys::format_error_chain(&error)),
        }
    } else {
        links::delete_link_by_name(handle, links::WIREGUARD_INTERFACE).await?;
        EncryptionState::Off
    });
    route_result
}

async fn configure_wireguard(
    network: &NodeNetwork,
    peers: &[(&PeerNode, NodePath)],
) -> Result<WireGuardDevice, NetworkError> {
    let wireguard_peers = peers.iter().filter_map(|(peer, _)| {
        let endpoint = Some((peer.address, WIREGUARD_PORT).into());
        let allowed_ips = peer.pod_networks().map(|pods| pods.trunc()).collect();
        Some((peer.wireguard_key?, WireGuardPeerConfig { endpoint, allowed_ips }))
    });
    let mtu = network.bridge.pod_mtu();
    wireguard::ensure_wireguard_device(&network.handle, &network.config, mtu, wireguard_peers.collect()).await
}

async fn route_without_encryption(
    network: &NodeNetwork,
    peers: &[(&PeerNode, NodePath)],
) -> Result<(), NetworkError> {
    let (config, handle) = (&network.config, &network.handle);
    if !peers.iter().any(|(peer, path)| needs_tunnel(config, peer, path)) {
        let plan = plan_peer_routes(config, peers, None);
        let route_result = routes::reconcile_node_routes(handle, &plan.routes).await;
        links::delete_link_by_name(handle, POD_TUNNEL.name).await?;
        return route_result;
    }
    let mtu = network.bridge.pod_mtu();
    let index = vxlan::ensure_vxlan_device(handle, config, POD_TUNNEL, config.node_ip, mtu).await?;
    let plan = plan_peer_routes(config, peers, Some(index));
    let tunnel_result = vxlan::reconcile_tunnel_endpoints(handle, config, index, &plan.tunnels).await;
    routes::reconcile_node_routes(handle, &plan.routes).await.and(tunnel_result)
}

/// Nodes without a key get no routes, and no node gets any if WireGuard fails. Another attempt would not help then, so
/// the error becomes the [`EncryptionState`].
async fn route_with_encryption(
    network: &NodeNetwork,
    peers: &[(&PeerNode, NodePath)],
) -> Result<(), NetworkError> {
    let (config, handle, mtu) = (&network.config, &network.handle, network.bridge.pod_mtu());
    let device = configure_wireguard(network, peers).await;
    let index = device.as_ref().ok().map(|device| device.index);
    let peers_with_keys = || peers.iter().filter(|(peer, _)| peer.wireguard_key.is_some() && index.is_some());
    let tunnel_peers: Vec<PeerNode> = peers_with_keys().map(|(peer, _)| PeerNode::clone(peer)).collect();
    network.update_client_tunnel(&tunnel_peers, TunnelUnderlay { is_pod_network: true, mtu }).await;
    // The routes are those of VXLAN, with another device.
    let routed_peers: Vec<(&PeerNode, NodePath)> = peers_with_keys()
        .filter_map(|(peer, path)| Some((*peer, NodePath::Routed(path.interface()?.clone()))))
        .collect();
    let plan = plan_peer_routes(config, &routed_peers, index);
    let route_result = routes::reconcile_node_routes(handle, &plan.routes).await;
    network.set_encryption_state(match device {
        Ok(device) => EncryptionState::On(device.public_key),
        Err(error) => EncryptionState::Failed(sys::format_error_chain(&error)),
    });
    links::delete_link_by_name(handle, POD_TUNNEL.name).await.and(route_result)
}

fn describe_connection(
    config: &NetworkConfig,
    peer: &PeerNode,
    path: &NodePath,
    is_encrypted: bool,
) -> PeerConnection {
    let encapsulation = match path {
        _ if is_encrypted && peer.wireguard_key.is_none() => return PeerConnection::NoKey,
        _ if is_encrypted => Encapsulation::WireGuard,
        NodePath::SameLink(_) => Encapsulation::None,
        _ if needs_tunnel(config, peer, path) => Encapsulation::Vxlan,
        _ => return PeerConnection::NoRoute,
    };
    path.interface().map_or(PeerConnection::NoRoute, |interface| PeerConnection::Connected {
        encapsulation,
        interface: interface.name.clone(),
        interface_mtu: interface.mtu,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::paths::tests::ethernet;

    fn test_config() -> NetworkConfig {
        NetworkConfig {
            bridge_name: "bramble0".into(),
            cluster_cidr: "10.1.0.0/16".parse().unwrap(),
            service_cidr: "10.0.0.0/24".parse().unwrap(),
            pod_cidr: "10.1.0.0/24".parse().unwrap(),
            node_ip: "192.168.1.7".parse().unwrap(),
            vxlan_port: 8472,
            ipv6: None,
        }
    }

    fn new_peer(address: &str, pod_cidr: &str) -> PeerNode {
        let (address, pod_cidr) = (address.parse().unwrap(), pod_cidr.parse().unwrap());
        PeerNode { name: "n".into(), address, pod_cidr, ipv6: None, wireguard_key: None }
    }

    #[test]
    fn nodes_with_invalid_addresses_are_left_out() {
        let valid = new_peer("192.168.1.8", "10.1.1.0/24");
        let invalid = [
            new_peer("192.168.1.9", "10.1.0.0/24"),    // pods of this node
            new_peer("192.168.1.9", "10.1.0.0/16"),    // pods of all nodes
            new_peer("192.168.1.9", "192.168.1.0/24"), // the LAN
            new_peer("192.168.1.9", "10.1.1.128/25"),  // pods of the valid node
            new_peer("10.1.5.2", "10.1.5.0/24"),       // address inside the pod network
            new_peer("192.168.1.7", "10.1.6.0/24"),    // address of this node
        ];
        let peers: Vec<PeerNode> = [valid.clone()].into_iter().chain(invalid).collect();
        assert_eq!(select_valid_peers(&test_config(), &peers), [valid]);
    }

    #[test]
    fn copied_key_stays_with_the_first_node() {
        let wireguard_key = Some(WireGuardKey([7; 32]));
        let peers = [new_peer("192.168.1.8", "10.1.1.0/24"), new_peer("192.168.1.9", "10.1.2.0/24")];
        let peers = select_valid_peers(&test_config(), &peers.map(|peer| PeerNode { wireguard_key, ..peer }));
        assert_eq!(peers.iter().map(|peer| peer.wireguard_key).collect::<Vec<_>>(), [wireguard_key, None]);
    }

    #[test]
    fn route_depends_on_how_the_node_is_reached() {
        let (lan_peer, routed_peer) =
            (new_peer("192.168.1.8", "10.1.1.0/24"), new_peer("172.16.0.9", "10.1.2.0/24"));
        let unreachable_peer = new_peer("172.17.0.9", "10.1.4.0/24");
        let ipv6_peer = new_peer("2001:db8::1", "10.1.5.0/24");
        let peer_paths = [
            (&lan_peer, NodePath::SameLink(ethernet(3))),
            (&routed_peer, NodePath::Routed(ethernet(3))),
            (&unreachable_peer, NodePath::Unreachable),
            (&ipv6_peer, NodePath::Routed(ethernet(3))),
        ];
        let plan = plan_peer_routes(&test_config(), &peer_paths, Some(9));
        assert_eq!(plan.routes.len(), 2);
        assert_eq!(
            plan.routes[&IpNet::from(lan_peer.pod_cidr)],
            NextHop { gateway: lan_peer.address, interface_index: 3, source: None }
        );
        let tunnel = plan.routes[&IpNet::from(routed_peer.pod_cidr)];
        assert_eq!((tunnel.gateway, tunnel.interface_index), ("10.1.2.1".parse().unwrap(), 9));
        assert_eq!(tunnel.source, Some("10.1.0.1".parse().unwrap()));
        assert_eq!(plan.tunnels, TunnelEndpoints::from([("10.1.2.1".parse().unwrap(), routed_peer.address)]));
    }

    #[test]
    fn ipv6_routes_use_the_link_or_vxlan() {
        let ipv6 = |cluster_cidr: &str, pod_cidr: &str| {
            let [cluster_cidr, pod_cidr] = [cluster_cidr, pod_cidr].map(|cidr| cidr.parse().unwrap());
            Some(crate::Ipv6Config { cluster_cidr, pod_cidr })
        };
        let config = NetworkConfig { ipv6: ipv6("fd01::/56", "fd01::/64"), ..test_config() };
        let with_ipv6 = |peer: PeerNode, pod_cidr: &str, link_local: Option<&str>| {
            let link_local = link_local.map(|address| address.parse().unwrap());
            let (pod_cidr, node_addresses) = (pod_cidr.parse().unwrap(), BTreeSet::new());
            PeerNode { ipv6: Some(PeerIpv6 { pod_cidr, link_local, node_addresses }), ..peer }
        };
        let peers = [
            with_ipv6(new_peer("192.168.1.8", "10.1.1.0/24"), "fd01:0:0:1::/64", Some("fe80::8")),
            with_ipv6(new_peer("192.168.1.9", "10.1.2.0/24"), "fd01:0:0:2::/64", None),
            with_ipv6(new_peer("172.16.0.9", "10.1.3.0/24"), "fd01:0:0:3::/64", Some("fe80::9")),
            // Invalid: pods of this node, pods of another one, outside the cluster, and no link-local address.
            with_ipv6(new_peer("192.168.1.10", "10.1.4.0/24"), "fd01::/64", Some("fe80::10")),
            with_ipv6(new_peer("192.168.1.11", "10.1.5.0/24"), "fd01:0:0:1::/64", Some("fe80::11")),
            with_ipv6(new_peer("192.168.1.12", "10.1.6.0/24"), "fd02::/64", Some("fe80::12")),
            with_ipv6(new_peer("192.168.1.13", "10.1.7.0/24"), "fd01:0:0:7::/64", Some("fd01::1")),
        ];
        let plan = |config: &NetworkConfig, vxlan_index: Option<u32>| {
            let peers = select_valid_peers(config, &peers);
            let path = |peer: &PeerNode| match peer.address {
                IpAddr::V4(address) if address.octets()[0] == 172 => NodePath::Routed(ethernet(3)),
                _ => NodePath::SameLink(ethernet(3)),
            };
            let peers: Vec<_> = peers.iter().map(|peer| (peer, path(peer))).collect();
            plan_peer_routes(config, &peers, vxlan_index)
        };
        let ipv4_plan = plan(&test_config(), None);
        let plan = plan(&config, Some(9));
        let next_hops: Vec<String> = plan
            .routes
            .iter()
            .map(|(network, hop)| format!("{network} via {} dev {}", hop.gateway, hop.interface_index))
            .collect();
        assert_eq!(next_hops[1], "10.1.2.0/24 via 192.168.1.9 dev 3", "IPv4 packets need no tunnel there");
        assert_eq!(
            next_hops[7..],
            [
                "fd01:0:0:1::/64 via fe80::8 dev 3",
                "fd01:0:0:2::/64 via fe80::a01:201 dev 9",
                "fd01:0:0:3::/64 via fe80::a01:301 dev 9",
            ]
        );
        let tunnel = plan.routes[&"fd01:0:0:3::/64".parse::<IpNet>().unwrap()];
        assert_eq!(tunnel.source, Some("fd01::1".parse().unwrap()));
        assert_eq!(plan.tunnels.len(), 2);
        // Without IPv6 on this node, there are only IPv4 routes.
        assert!(ipv4_plan.routes.keys().all(|network| network.network().is_ipv4()));
    }
}
