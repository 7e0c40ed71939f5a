//! Connects the nodes for connections that have a client's address. The forwarder of one node sends them to a pod of
//! another one, and that node returns the replies by the same way. Without the tunnel, the pod's node would send them
//! to the client directly, which does not know the connection.
//!
//! The tunnel is a VXLAN device, also between nodes on one link: the MAC address of a sender names its node. Its MTU is
//! that of the node, so that UDP datagrams of any size pass. Routes limit the segments of TCP, which therefore need
//! no fragmentation.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteType};
use rustix::net::sockopt::set_ipv6_freebind;
use tokio::net::TcpSocket;
use tokio::time::timeout;

use crate::error::NetlinkContext;
use crate::kernel::links;
use crate::routing::vxlan::{self, CLIENT_TUNNEL, TunnelEndpoints, TunnelUnderlay};
use crate::routing::{paths, routes};
use crate::services::transparent_sockets::{
    CLIENT_ADDRESS_MARK, CLIENT_CONNECTIONS_TABLE, TransparentSocketRules, node_table,
};
use crate::{NetworkConfig, NetworkError, NodeNetwork, PeerNode, ipv6};

/// The kernel of the other node answers within milliseconds. The time is enough to repeat a lost packet once.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A route through the tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TunnelRoute {
    table: u32,
    destination: IpNet,
    gateway: IpAddr,
    mtu: Option<u32>,
}

/// Connects this node to `peers`, and removes the connections to other nodes.
pub(crate) async fn update_client_tunnel(
    network: &NodeNetwork,
    rules: &TransparentSocketRules,
    peers: &[PeerNode],
    underlay: TunnelUnderlay,
) -> Result<(), NetworkError> {
    let (config, handle) = (&network.config, &network.handle);
    // The two ends of a tunnel must have the same IP version.
    let has_same_version = |peer: &&PeerNode| peer.address.is_ipv4() == config.node_ip.is_ipv4();
    let peers: Vec<PeerNode> = peers.iter().filter(has_same_version).cloned().collect();
    if peers.is_empty() {
        links::delete_link_by_name(handle, CLIENT_TUNNEL.name).await?;
        return rules.update(handle, peers).await;
    }
    let local_address = underlay.endpoint(config.node_ip, config.pod_gateway());
    let device_mtu = paths::usable_mtu(config, underlay.mtu);
    let index = vxlan::ensure_vxlan_device(handle, config, CLIENT_TUNNEL, local_address, device_mtu).await?;
    // Without write access to the setting, `client_address_networks` finds out whether the tunnel works.
    let _ = relax_source_validation();
    // Source validation rejects all packets of an interface without an address.
    links::set_only_address(handle, index, config.pod_gateway(), 32).await?;
    let endpoints: TunnelEndpoints =
        peers.iter().map(|peer| (peer.gateway(), underlay.endpoint(peer.address, peer.gateway()))).collect();
    vxlan::reconcile_tunnel_endpoints(handle, config, index, &endpoints).await?;
    let mtu = paths::mtu_inside_vxlan(underlay.mtu, local_address);
    let routes = peers.iter().flat_map(|peer| tunnel_routes(peer, mtu)).collect();
    reconcile_tunnel_routes(handle, index, routes).await?;
    rules.update(handle, peers).await
}

/// Lets the tunnel receive packets of clients, to which no route leads through the tunnel. The stricter one of two
/// settings applies: that of the interface, and that of all interfaces. If the latter is strict (1), the former has to
/// be loose (2), which also replaces the strict mode. IPv6 has no such setting.
fn relax_source_validation() -> Result<(), NetworkError> {
    let is_strict = links::read_sysctl("net/ipv4/conf/all/rp_filter")? == "1";
    let mode = if is_strict { "2" } else { "0" };
    links::set_sysctl(&format!("net/ipv4/conf/{}/rp_filter", CLIENT_TUNNEL.name), mode)
}

/// For each IP version, the route to the pods of a node for new connections, and the one to any client for replies to
/// this node.
fn tunnel_routes(peer: &PeerNode, mtu: u32) -> Vec<TunnelRoute> {
    let ipv6_gateway = vxlan::ipv6_next_hop(peer.gateway()).into();
    let routes_to_pods = peer.pod_networks().map(|pods| TunnelRoute {
        table: CLIENT_CONNECTIONS_TABLE,
        destination: pods.trunc(),
        gateway: if pods.addr().is_ipv4() { peer.gateway().into() } else { ipv6_gateway },
        mtu: Some(if pods.addr().is_ipv4() { mtu } else { mtu.max(paths::MIN_IPV6_MTU) }),
    });
    let add_route_to_clients = |route: TunnelRoute| {
        let destination = routes::default_destination(route.gateway);
        [route, TunnelRoute { table: node_table(peer.gateway()), destination, mtu: None, ..route }]
    };
    routes_to_pods.flat_map(add_route_to_clients).collect()
}

impl TunnelRoute {
    /// Returns `None` for routes that the kernel adds to each interface. They have no gateway.
    fn parse(route: &RouteMessage) -> Option<Self> {
        let (gateway, _) = routes::parse_gateway_and_interface(route);
        let gateway = gateway.filter(|_| route.header.kind == RouteType::Unicast)?;
        let (mut table, mut mtu) = (route.header.table.into(), None);
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::Metrics(metrics) => {
                    mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
        let destination =
            routes::route_destination(route).unwrap_or_else(|| routes::default_destination(gateway));
        Some(Self { table, destination, gateway, mtu })
    }

    fn to_message(self, interface_index: u32) -> Result<RouteMessage, NetworkError> {
        let mut route = routes::route_via_node(self.destination, self.gateway, interface_index)?;
        if let Some(mtu) = self.mtu {
            route.get_mut().attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(mtu)]));
        }
        Ok(route.table_id(self.table).build())
    }
}

/// Changes only what differs, because each change notifies the monitor that calls this function again.
async fn reconcile_tunnel_routes(
    handle: &Handle,
    interface_index: u32,
    mut missing_routes: BTreeSet<TunnelRoute>,
) -> Result<(), NetworkError> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        for message in routes::list_routes(handle, family).await? {
            let is_in_tunnel = message.attributes.contains(&RouteAttribute::Oif(interface_index));
            let Some(route) = TunnelRoute::parse(&message).filter(|_| is_in_tunnel) else { continue };
            if !missing_routes.remove(&route) {
                routes::delete_route(handle, message).await?;
            }
        }
    }
    for route in missing_routes {
        let result = handle.route().add(route.to_message(interface_index)?).replace().execute().await;
        result.with_context(|| format!("route {} through {}", route.destination, CLIENT_TUNNEL.name))?;
    }
    Ok(())
}

/// A connection to a node that succeeds only if the node returns replies through the tunnel.
#[derive(Clone, Copy, Debug)]
struct TunnelProbe {
    /// The pods that can be reached then.
    pods: IpNet,
    source: Option<IpAddr>,
    destination: IpAddr,
}

fn tunnel_probes(config: &NetworkConfig, peer: &PeerNode) -> impl Iterator<Item = TunnelProbe> {
    let ipv4_probe = TunnelProbe {
        pods: peer.pod_cidr.into(),
        // Firewalls accept the address of a node more often than that of a pod network.
        source: Some(config.node_ip).filter(IpAddr::is_ipv4),
        destination: peer.gateway().into(),
    };
    let ipv6_probe = peer.ipv6.as_ref().map(|ipv6| TunnelProbe {
        pods: ipv6.pod_cidr.into(),
        // A node without the tunnel for IPv6 sends replies by the usual routes. So the source is an address
        // to which these do not lead: one of the other node's pod network, which no pod has.
        source: Some(ipv6.pod_cidr.broadcast().into()),
        destination: ipv6::pod_address(ipv6.pod_cidr, peer.pod_cidr, peer.gateway()).into(),
    });
    [ipv4_probe].into_iter().chain(ipv6_probe)
}

/// Returns the networks of pods whose nodes answer through the tunnel. A firewall
/// may drop the packets. `port` is a TCP port on which nodes accept connections of other nodes.
pub(crate) async fn find_reachable_networks(
    config: &NetworkConfig,
    peers: &[PeerNode],
    port: u16,
) -> Vec<IpNet> {
    let probes = peers.iter().flat_map(|peer| tunnel_probes(config, peer)).map(|probe| async move {
        let result = timeout(PROBE_TIMEOUT, connect_through_tunnel(probe, port)).await;
        let is_reachable = match &result {
            Ok(Ok(())) => true,
            Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
            Err(_) => false,
        };
        if !is_reachable {
            tracing::debug!(?probe, ?result, "node does not answer through the client tunnel");
        }
        is_reachable.then_some(probe.pods)
    });
    futures::future::join_all(probes).await.into_iter().flatten().collect()
}

async fn connect_through_tunnel(probe: TunnelProbe, port: u16) -> io::Result<()> {
    let destination = SocketAddr::new(probe.destination, port);
    let socket = if destination.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        let socket = TcpSocket::new_v6()?;
        // The source is not an address of this node.
        set_ipv6_freebind(&socket, true)?;
        socket
    };
    setsockopt(&socket, sockopt::Mark, &CLIENT_ADDRESS_MARK)?;
    if let Some(source) = probe.source {
        socket.bind((source, 0).into())?;
    }
    socket.connect(destination).await.map(drop)
}
