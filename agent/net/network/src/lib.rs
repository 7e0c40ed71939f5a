//! The pod network of one node: a bridge, a veth pair per pod, routes to the pods of other nodes, and a
//! masquerade rule for packets that leave the cluster. The crate configures them over netlink and needs no
//! daemon. It calls only one tool: `iptables`, if a firewall would drop the packets of pods.
//!
//! ```text
//!   pod eth0 ── veth ── bramble0 (pod CIDR .1) ──┬── plain route, peer on the same link
//!                          │                     ├── bramble.vx (VXLAN), peer behind a router or a VPN
//!                          │                     ├── bramble.wg (WireGuard), instead of both, with encryption
//!                          │                     ├── bramble.client (VXLAN), connections with a client's address
//!                          │                     └── masquerade, everything outside the cluster CIDR
//!                          └── bramble.svc, service CIDR: a separate network namespace, where the service proxy binds cluster IPs
//! ```
//!
//! In a dual-stack cluster, all of this also exists for IPv6 ([`Ipv6Config`]), except that VXLAN packets still use the
//! nodes' own addresses.
//!
//! The kubelet calls [`NodeNetwork::attach_pod`] and [`NodeNetwork::detach_pod`]. The agent watches the Node
//! objects and calls [`NodeNetwork::set_peers`]. Cluster IPs are served in a [`ClusterIpNamespace`]. Pods connect past
//! it to services that a [`ConnectProgram`] knows.
//!
//! **The kernel stores the address leases.** The alias of a pod's veth interface on the host contains the pod
//! ID and the address. After a restart of the agent, the leases are read from the links. After a reboot there
//! are no links, no pods and no leases, and a pod gets the address from its status. Nothing is written to disk.
//!
//! **Configuration of other programs is not changed.** The crate changes only links named `bram...`, routes
//! and routing rules with its own protocol number, and the nf_tables tables named `bramble...`.

mod error;
pub mod filtering;
mod ipv6;
mod kernel;
mod pods;
mod routing;
mod services;

pub use crate::error::NetworkError;
pub use crate::filtering::ingress_rules::{INGRESS_MARK, IngressFrontends, network_address_of_gateway};
pub use crate::filtering::masquerade::{NODE_DNS_ADDRESS, NODE_DNS_LISTEN_ADDRESS};
pub use crate::filtering::rule_watch::watch_rule_removals;
pub use crate::filtering::tunnel_guard::ClusterBoundary;
pub use crate::ipv6::{Ipv6Config, check_ipv6_networks, find_node_ipv6_addresses};
pub use crate::kernel::address_monitor::{call_on_address_change, watch_addresses};
pub use crate::kernel::interfaces::{MachineAddress, is_wifi_interface, list_machine_addresses};
pub use crate::kernel::links::NodeIpv6Addresses;
pub use crate::pods::probe_pod::ProbePod;
pub use crate::routing::external_ports::{ExternalPort, TransportProtocol};
pub use crate::routing::peers::{Encapsulation, EncryptionMode, PeerConnection, PeerIpv6, PeerNode, PeerSet};
pub use crate::routing::wireguard::{EncryptionState, WIREGUARD_PORT, WireGuardKey, has_wireguard};
pub use crate::services::cluster_ip_namespace::ClusterIpNamespace;
pub use crate::services::connect_program::{ConnectProgram, ConnectProgramError};
pub use crate::services::dnat::{DnatCounters, DnatPorts};
pub use crate::services::transparent_sockets::{CLIENT_ADDRESS_MARK, match_client_address_mark};

use crate::filtering::ingress_rules::IngressRules;
use crate::filtering::tunnel_guard::TunnelGuard;
use crate::kernel::links::PodBridge;
use crate::kernel::netlink_thread::{NetlinkThread, open_netlink};
use crate::kernel::netns::NetworkNamespace;
use crate::pods::ipam::PodIpam;
use crate::pods::probe_pod::is_probe_pod;
use crate::routing::paths::{self, NodeInterfaces};
use crate::routing::vxlan::TunnelUnderlay;
use crate::services::dnat::DnatState;
use crate::services::transparent_sockets::TransparentSocketRules;
use ipnet::{IpNet, Ipv4Net};
use parking_lot::Mutex;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteAttribute;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The interface that leads to the cluster IPs.
pub const CLUSTER_IP_INTERFACE: &str = services::cluster_ip_namespace::NODE_SIDE_INTERFACE;

/// Maximum number of other nodes that get a route. A cluster of Raspberry Pis is far smaller.
const MAX_PEERS: usize = 4096;

/// Removes everything that a [`NodeNetwork`] and a [`ClusterIpNamespace`] installed: links, routes and rules.
/// The `NodeNetwork` must be retired or dropped first. After an error, another call removes the rest.
pub async fn remove_node_network() -> Result<(), NetworkError> {
    let (handle, _connection) = &open_netlink().await?;
    for link in
        kernel::links::list_links(handle).await?.iter().filter(|link| kernel::links::is_own_link(link))
    {
        kernel::links::delete_link(handle, link.header.index).await?;
    }
    routing::routing_rules::remove_own_rules(handle).await?;
    routing::routes::remove_own_routes(handle).await?;
    filtering::masquerade::remove_masquerade_rules().await?;
    filtering::tunnel_guard::remove_guard_rules().await?;
    filtering::ingress_rules::remove_ingress_rules().await?;
    services::transparent_sockets::remove_packet_rules().await?;
    services::dnat::remove_dnat_rules().await?;
    filtering::firewall::remove_accept_rules().await;
    Ok(())
}

/// Returns the IPv4 networks to which this machine is connected, except the pod network. The CIDRs of a
/// cluster must not overlap with them.
pub async fn connected_networks() -> Result<Vec<Ipv4Net>, NetworkError> {
    let (handle, _connection) = &open_netlink().await?;
    kernel::links::connected_networks(handle).await
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkConfig {
    /// The name of the bridge that connects the pods, normally `bramble0`.
    pub bridge_name: String,
    /// The network of all pods in the cluster.
    pub cluster_cidr: Ipv4Net,
    pub service_cidr: Ipv4Net,
    /// The part of `cluster_cidr` from which pods on this node get their addresses.
    pub pod_cidr: Ipv4Net,
    /// The address at which other nodes reach this node.
    pub node_ip: IpAddr,
    /// The UDP port for VXLAN, normally 8472.
    pub vxlan_port: u16,
    /// The IPv6 networks, if pods also get IPv6 addresses.
    pub ipv6: Option<Ipv6Config>,
}

impl NetworkConfig {
    /// The gateway of this node's pods: the first address of the pod CIDR, which the bridge has.
    pub fn pod_gateway(&self) -> Ipv4Addr {
        resources::rules::pod_gateways::ipv4_pod_gateway(self.pod_cidr)
    }

    /// The IPv6 address of the pod with this IPv4 address. `None` if pods get only IPv4 addresses.
    pub fn ipv6_pod_address(&self, ipv4_address: Ipv4Addr) -> Option<Ipv6Addr> {
        self.ipv6.map(|ipv6| ipv6.pod_address(self.pod_cidr, ipv4_address))
    }

    /// All addresses of the pod with this IPv4 address, IPv4 first.
    pub fn pod_addresses(&self, ipv4_address: Ipv4Addr) -> Vec<IpAddr> {
        let ipv6_address = self.ipv6_pod_address(ipv4_address).map(IpAddr::V6);
        [IpAddr::V4(ipv4_address)].into_iter().chain(ipv6_address).collect()
    }

    /// The networks of this node's pods, IPv4 first.
    fn pod_cidrs(&self) -> impl Iterator<Item = IpNet> {
        [IpNet::V4(self.pod_cidr)].into_iter().chain(self.ipv6.map(|ipv6| IpNet::V6(ipv6.pod_cidr)))
    }

    /// The networks of all pods, IPv4 first.
    pub fn cluster_cidrs(&self) -> Vec<IpNet> {
        let ipv6_cidr = self.ipv6.map(|ipv6| IpNet::V6(ipv6.cluster_cidr.trunc()));
        [IpNet::V4(self.cluster_cidr.trunc())].into_iter().chain(ipv6_cidr).collect()
    }

    fn validate(&self) -> Result<(), NetworkError> {
        let invalid_config = |message: String| Err(NetworkError::InvalidConfig(message));
        if self.bridge_name.is_empty() || self.bridge_name.len() > 15 || self.bridge_name.contains(['/', ' '])
        {
            return invalid_config(format!(
                "the bridge name {:?} is not a valid interface name",
                self.bridge_name
            ));
        }
        if !(8..=29).contains(&self.pod_cidr.prefix_len()) {
            return invalid_config(format!(
                "the prefix length of the pod CIDR {} must be between 8 and 29",
                self.pod_cidr
            ));
        }
        if !self.cluster_cidr.contains(&self.pod_cidr) {
            return invalid_config(format!(
                "the pod CIDR {} is outside the cluster CIDR {}",
                self.pod_cidr, self.cluster_cidr
            ));
        }
        if networks_overlap(self.service_cidr, self.cluster_cidr) {
            return invalid_config(format!(
                "the service CIDR {} overlaps with the cluster CIDR {}",
                self.service_cidr, self.cluster_cidr
            ));
        }
        if let Some(Ipv6Config { cluster_cidr, pod_cidr }) = self.ipv6
            && !cluster_cidr.contains(&pod_cidr)
        {
            return invalid_config(format!(
                "the IPv6 pod CIDR {pod_cidr} is outside the cluster CIDR {cluster_cidr}"
            ));
        }
        // If the node's LAN became local or were routed to pods, the node would lose its connection.
        for network in [self.service_cidr, self.cluster_cidr] {
            if matches!(self.node_ip, IpAddr::V4(address) if network.contains(&address)) {
                return invalid_config(format!(
                    "the node IP {} is inside {network}, which the cluster uses",
                    self.node_ip
                ));
            }
        }
        Ok(())
    }
}

/// The MTU of pods until the other nodes are known. If a tunnel reduced it before a restart, it stays reduced.
async fn find_initial_pod_mtu(handle: &Handle, config: &NetworkConfig) -> Result<u32, NetworkError> {
    let interfaces = NodeInterfaces::read(handle, config.node_ip).await?;
    let mtu = interfaces.pod_mtu(config, interfaces.lowest_mtu([]), false);
    let bridge = kernel::links::find_link(handle, &config.bridge_name).await?;
    let previous_mtu = bridge.as_ref().and_then(kernel::links::link_mtu);
    Ok(paths::usable_mtu(config, previous_mtu.map_or(mtu, |previous_mtu| previous_mtu.min(mtu))))
}

fn networks_overlap(a: impl Into<IpNet>, b: impl Into<IpNet>) -> bool {
    let (a, b) = (a.into(), b.into());
    a.contains(&b.network()) || b.contains(&a.network())
}

/// The running pod network of this node.
#[derive(Debug)]
pub struct NodeNetwork {
    config: NetworkConfig,
    handle: Handle,
    bridge: PodBridge,
    /// `None` if the kernel lacks what they need.
    transparent_socket_rules: Option<TransparentSocketRules>,
    dnat: tokio::sync::Mutex<DnatState>,
    tunnel_guard: TunnelGuard,
    ingress_rules: IngressRules,
    /// Whether the last update of the client tunnel failed.
    has_client_tunnel_failed: AtomicBool,
    /// Whether packets between pods of this node pass its packet rules.
    isolates_pods: bool,
    ipam: Mutex<PodIpam>,
    /// The network namespaces of the pods that were attached since the start, by their IDs.
    pod_namespaces: Mutex<BTreeMap<String, PathBuf>>,
    /// Allows only one attach or detach at a time. The kernel serialises link changes anyway, and the lock
    /// keeps the steps for one pod in order. The value is whether [`NodeNetwork::retire`] was called.
    attach_lock: tokio::sync::Mutex<bool>,
    /// The peers of the last [`NodeNetwork::set_peers`] call. Their routes are restored when links or
    /// addresses of the node change. Before the first call this is `None`, and routes from before a restart
    /// are kept.
    peers: tokio::sync::Mutex<Option<PeerSet>>,
    /// The connection to each peer, by its name.
    peer_connections: watch::Sender<BTreeMap<String, PeerConnection>>,
    encryption_state: watch::Sender<EncryptionState>,
    _netlink_thread: NetlinkThread,
    /// The tasks that restore routes and rules. They also end when they are dropped.
    monitors: tokio::sync::Mutex<JoinSet<()>>,
}

impl NodeNetwork {
    /// Creates what is missing and corrects what differs, so every start of the agent can call it, even if
    /// the pod CIDR has changed. Must be called in the network namespace of the node.
    ///
    /// If the node cannot use IPv6, its pods get only IPv4 addresses.
    pub async fn start(mut config: NetworkConfig) -> Result<Arc<NodeNetwork>, NetworkError> {
        config.validate()?;
        let (handle, netlink_thread) = open_netlink().await?;
        let mut tasks = JoinSet::new();
        kernel::links::enable_ip_forwarding()?;
        kernel::links::bring_loopback_up(&handle).await?;
        let mtu = find_initial_pod_mtu(&handle, &config).await?;
        let bridge = PodBridge::create_or_update(
            &handle,
            &config.bridge_name,
            config.pod_gateway(),
            config.pod_cidr,
            mtu,
        )
        .await?;
        filtering::masquerade::replace_masquerade_rule(config.pod_cidr, config.cluster_cidr).await?;
        kernel::links::configure_conntrack();
        if let Err(error) = ipv6::enable_ipv6(&handle, &config, bridge.index).await {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot use IPv6, pods of this node get only IPv4 addresses");
            config.ipv6 = None;
        }
        routing::routes::reject_unrouted_pods(&handle, &config.cluster_cidrs()).await?;
        let transparent_socket_rules = TransparentSocketRules::install(&handle, &config)
            .await
            .inspect_err(|error| {
                let error = error as &dyn std::error::Error;
                tracing::warn!(error, "pods do not see client addresses");
            })
            .ok();
        tasks.spawn(filtering::firewall::keep_pods_accepted(handle.clone(), config.bridge_name.clone()));
        let removals = filtering::rule_watch::watch_rule_removals()?;
        let ipam = pods::pod_links::read_leases(&handle, config.pod_cidr).await?;
        let isolates_pods = pods::pod_links::enable_proxy_arp(&config.bridge_name)
            .inspect_err(|error| {
                let error = error as &dyn std::error::Error;
                tracing::warn!(error, "network policies do not apply between pods of this node");
            })
            .is_ok();
        if isolates_pods {
            pods::pod_links::isolate_existing_pods(&handle, bridge.index).await?;
        }
        let events = kernel::address_monitor::subscribe_to_network_changes(config.node_ip).await?;
        let network = Arc::new_cyclic(|network| {
            tasks.spawn(kernel::address_monitor::restore_routes_on_change(network.clone(), events));
            tasks.spawn(kernel::address_monitor::maintain_local_routing(network.clone()));
            tasks.spawn(filtering::rule_watch::maintain_rules(network.clone(), removals));
            NodeNetwork {
                config,
                handle,
                bridge,
                transparent_socket_rules,
                dnat: tokio::sync::Mutex::default(),
                tunnel_guard: TunnelGuard::default(),
                ingress_rules: IngressRules::default(),
                has_client_tunnel_failed: AtomicBool::new(false),
                isolates_pods,
                ipam: Mutex::new(ipam),
                pod_namespaces: Mutex::default(),
                attach_lock: tokio::sync::Mutex::new(false),
                peers: tokio::sync::Mutex::new(None),
                peer_connections: watch::Sender::default(),
                encryption_state: watch::Sender::default(),
                _netlink_thread: netlink_thread,
                monitors: tasks.into(),
            }
        });
        Ok(network)
    }

    pub fn config(&self) -> &NetworkConfig {
        &self.config
    }

    /// Routes packets to the pods of exactly these nodes. A node on a directly connected subnet gets a plain
    /// route, and a node behind a router or a VPN is reached through VXLAN. All nodes are tried, and the first error
    /// is returned. [`NodeNetwork::encryption_state`] has this node's key afterwards, or the reason why WireGuard does not work.
    pub async fn set_peers(&self, peers: impl Into<PeerSet>) -> Result<(), NetworkError> {
        let mut peers = peers.into();
        peers.nodes.truncate(MAX_PEERS);
        let mut current_peers = self.peers.lock().await;
        routing::peers::apply_peers(self, current_peers.insert(peers)).await
    }

    /// Removes the routes to other nodes from before a restart, unless they are encrypted.
    pub async fn remove_unencrypted_routes(&self, boundary: ClusterBoundary) -> Result<(), NetworkError> {
        if let Some(link) = kernel::links::find_link(&self.handle, kernel::links::WIREGUARD_INTERFACE).await?
        {
            let routes = routing::routes::list_routes(&self.handle, AddressFamily::Inet).await?;
            if routes.iter().any(|route| route.attributes.contains(&RouteAttribute::Oif(link.header.index))) {
                return Ok(());
            }
        }
        self.set_peers(PeerSet { nodes: Vec::new(), encryption: EncryptionMode::Required, boundary }).await
    }

    /// Protects the pods that start after a boot, before the other nodes are known. Running pods may have clients on
    /// these nodes, so their boundary waits for [`NodeNetwork::set_peers`].
    pub async fn close_boundary_after_boot(&self, boundary: &ClusterBoundary) -> Result<(), NetworkError> {
        if self.attached_pods().await.is_empty() {
            self.tunnel_guard.close_if_open(&self.config, boundary).await?;
        }
        Ok(())
    }

    /// Whether each other node has exchanged encrypted packets with this one.
    pub async fn have_all_peers_answered(&self) -> bool {
        let answering_peers = routing::wireguard::read_answering_peers().await.unwrap_or_default();
        let has_answered =
            |peer: &PeerNode| peer.wireguard_key.is_some_and(|key| answering_peers.contains(&key));
        self.peers.lock().await.as_ref().is_some_and(|peers| peers.nodes.iter().all(has_answered))
    }

    async fn set_pod_mtu(&self, mtu: u32) -> Result<(), NetworkError> {
        // A pod that is being attached could otherwise keep the earlier MTU.
        let _attach_lock = self.attach_lock.lock().await;
        let is_lower = mtu < self.bridge.pod_mtu();
        self.bridge.set_pod_mtu(&self.handle, mtu).await?;
        let paths = if is_lower { self.pod_namespaces.lock().clone() } else { BTreeMap::new() };
        for (pod, path) in paths {
            let limit = async { pods::pod_links::limit_pod_mtu(&NetworkNamespace::open(&path)?, mtu).await };
            if let Err(error) = limit.await {
                tracing::debug!(%pod, error = &error as &dyn std::error::Error, "cannot lower MTU of pod");
            }
        }
        Ok(())
    }

    /// Reserves the gateway address for sockets with [`INGRESS_MARK`], and lets the ingress see the addresses of pods that
    /// connect to these frontends or to other nodes. The rules take effect when the other nodes are known.
    pub async fn set_ingress_frontends(&self, frontends: IngressFrontends) -> Result<(), NetworkError> {
        self.ingress_rules.set_frontends(&self.config, frontends).await
    }

    pub fn encryption_state(&self) -> watch::Receiver<EncryptionState> {
        self.encryption_state.subscribe()
    }

    fn set_encryption_state(&self, state: EncryptionState) {
        self.encryption_state.send_if_modified(|current| {
            match (&*current, &state) {
                (EncryptionState::On(_), EncryptionState::On(_)) => {}
                (_, EncryptionState::On(_)) => tracing::info!("started encryption of pod traffic"),
                (EncryptionState::On(_), _) => tracing::info!("stopped encryption of pod traffic"),
                _ => {}
            }
            std::mem::replace(current, state) != *current
        });
    }

    /// The MTU that a new pod gets.
    pub fn pod_mtu(&self) -> u32 {
        self.bridge.pod_mtu()
    }

    /// Returns `None` if no peer has this name.
    pub fn peer_connection(&self, name: &str) -> Option<PeerConnection> {
        self.peer_connections.borrow().get(name).cloned()
    }

    /// Sets the routes of the last [`NodeNetwork::set_peers`] call again.
    async fn restore_peer_routes(&self) -> Result<(), NetworkError> {
        match self.peers.lock().await.as_ref() {
            Some(current_peers) => routing::peers::apply_peers(self, current_peers).await,
            None => Ok(()),
        }
    }

    /// Connects this node to others for connections with a client's address. Without this connection, their pods see
    /// the address of this node.
    async fn update_client_tunnel(&self, peers: &[PeerNode], underlay: TunnelUnderlay) {
        let Some(rules) = &self.transparent_socket_rules else { return };
        let result = services::client_tunnel::update_client_tunnel(self, rules, peers, underlay).await;
        let had_failed = self.has_client_tunnel_failed.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (&result, had_failed) {
            tracing::warn!(
                error = error as &dyn std::error::Error,
                "pods of other nodes do not see client addresses"
            );
            // The pods of this node need current rules even without the tunnel.
            if let Err(error) = rules.replace_inherited_tables().await {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot replace the packet rules for client addresses");
            }
        }
    }

    /// The networks of the pods to which this node can connect with a client's address, if their nodes return the
    /// replies. The socket needs the mark [`CLIENT_ADDRESS_MARK`].
    pub async fn client_tunnel_networks(&self) -> BTreeSet<IpNet> {
        let Some(rules) = &self.transparent_socket_rules else { return BTreeSet::new() };
        rules.peers().await.iter().flat_map(PeerNode::pod_networks).chain(self.config.pod_cidrs()).collect()
    }

    /// Finds out which of the [`NodeNetwork::client_tunnel_networks`] reply now. Other nodes are asked at `port`, a TCP
    /// port on which all nodes accept connections of each other.
    pub async fn client_address_networks(&self, port: u16) -> BTreeSet<IpNet> {
        let Some(rules) = &self.transparent_socket_rules else { return BTreeSet::new() };
        let reachable_networks =
            services::client_tunnel::find_reachable_networks(&self.config, &rules.peers().await, port).await;
        reachable_networks.into_iter().chain(self.config.pod_cidrs()).collect()
    }

    /// Whether packets between pods of this node pass its packet rules, which network policies need.
    pub fn isolates_pods(&self) -> bool {
        self.isolates_pods
    }

    /// Keeps each address for the pod with this ID, as long as other pods find a free address.
    pub fn reserve_previous_addresses(&self, addresses: BTreeMap<String, Ipv4Addr>) {
        self.ipam.lock().reserve_previous_addresses(addresses);
    }

    /// Gives the network namespace at `netns` an `eth0` with an address of this node's pod CIDR, a default
    /// route and a loopback interface. Returns the address. Another call for the same pod returns the same
    /// address and repairs what is missing. A static pod gets an address from the end of the CIDR.
    pub async fn attach_pod(
        &self,
        pod_id: &str,
        netns: &Path,
        is_static: bool,
    ) -> Result<Ipv4Addr, NetworkError> {
        pods::pod_links::validate_pod_id(pod_id)?;
        let namespace = NetworkNamespace::open(netns)?;
        self.pod_namespaces.lock().insert(pod_id.to_owned(), netns.to_owned());
        self.attach_namespace(pod_id, namespace, is_static).await
    }

    /// Drops the packets that the attached pod with this address sends from any other address.
    pub async fn restrict_pod_sources(&self, address: Ipv4Addr, netns: &Path) -> Result<(), NetworkError> {
        pods::pod_links::restrict_pod(self, address, &NetworkNamespace::open(netns)?).await
    }

    async fn attach_namespace(
        &self,
        pod_id: &str,
        namespace: NetworkNamespace,
        is_static: bool,
    ) -> Result<Ipv4Addr, NetworkError> {
        let _attach_lock = self.lock_attachments().await?;
        let (address, is_new) = self.ipam.lock().lease_address(pod_id, is_static)?;
        let result = pods::pod_links::attach_pod(self, pod_id, address, namespace).await;
        if result.is_err() && is_new {
            self.ipam.lock().release_address(pod_id);
        }
        result.map(|()| address)
    }

    /// Removes the pod from the network and frees its address. It is not an error if the pod is not attached.
    pub async fn detach_pod(&self, pod_id: &str) -> Result<(), NetworkError> {
        pods::pod_links::validate_pod_id(pod_id)?;
        let _attach_lock = self.lock_attachments().await?;
        pods::pod_links::detach_pod(&self.handle, pod_id).await?;
        self.ipam.lock().release_address(pod_id);
        self.pod_namespaces.lock().remove(pod_id);
        Ok(())
    }

    /// Must be called before another network of this node is started, which reads the addresses of all pods from the
    /// kernel. From then on, attaching and detaching pods fails with [`NetworkError::Replaced`], and removed routes and
    /// rules are not restored.
    pub async fn retire(&self) {
        *self.attach_lock.lock().await = true;
        self.monitors.lock().await.shutdown().await;
    }

    async fn lock_attachments(&self) -> Result<tokio::sync::MutexGuard<'_, bool>, NetworkError> {
        let is_retired = self.attach_lock.lock().await;
        if *is_retired { Err(NetworkError::Replaced) } else { Ok(is_retired) }
    }

    pub fn pod_address(&self, pod_id: &str) -> Option<Ipv4Addr> {
        self.ipam.lock().pod_address(pod_id)
    }

    /// The IPv4 and IPv6 addresses of the pods, by their IDs. Leases from an earlier pod CIDR are left out, because
    /// their IPv6 addresses cannot be derived.
    pub fn addresses_of_pods(&self) -> Vec<(String, Vec<IpAddr>)> {
        let ipam = self.ipam.lock();
        let with_addresses = |pod_id: String| {
            let address =
                ipam.pod_address(&pod_id).filter(|address| self.config.pod_cidr.contains(address))?;
            Some((pod_id, self.config.pod_addresses(address)))
        };
        ipam.pod_ids().into_iter().filter(|id| !is_probe_pod(id)).filter_map(with_addresses).collect()
    }

    /// The IDs of all pods that have an address, for garbage collection.
    pub async fn attached_pods(&self) -> Vec<String> {
        self.ipam.lock().pod_ids().into_iter().filter(|id| !is_probe_pod(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_config() -> NetworkConfig {
        NetworkConfig {
            bridge_name: "bramble0".into(),
            cluster_cidr: "10.1.0.0/16".parse().unwrap(),
            service_cidr: "10.0.0.0/24".parse().unwrap(),
            pod_cidr: "10.1.3.0/24".parse().unwrap(),
            node_ip: "192.168.1.7".parse().unwrap(),
            vxlan_port: 8472,
            ipv6: None,
        }
    }

    #[test]
    fn invalid_network_configuration_is_rejected() {
        assert!(test_config().validate().is_ok());
        let invalid_configs = [
            NetworkConfig { bridge_name: "a-name-of-16-byt".into(), ..test_config() },
            NetworkConfig { pod_cidr: "10.2.3.0/24".parse().unwrap(), ..test_config() },
            NetworkConfig { pod_cidr: "10.1.3.0/30".parse().unwrap(), ..test_config() },
            NetworkConfig { node_ip: "10.0.0.9".parse().unwrap(), ..test_config() },
            NetworkConfig { node_ip: "10.1.200.9".parse().unwrap(), ..test_config() },
            NetworkConfig { service_cidr: "10.1.9.0/24".parse().unwrap(), ..test_config() },
            NetworkConfig {
                ipv6: Some(Ipv6Config {
                    cluster_cidr: "fd01::/56".parse().unwrap(),
                    pod_cidr: "fd02::/64".parse().unwrap(),
                }),
                ..test_config()
            },
        ];
        for config in invalid_configs {
            assert!(matches!(config.validate(), Err(NetworkError::InvalidConfig(_))), "{config:?}");
        }
    }
}
