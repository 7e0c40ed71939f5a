//! Runs the pod network of a node. Node objects provide its own pod range and the ranges and addresses of the
//! other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use api_client::node::is_node_ready;
use api_client::watch::{ListWatch, ObjectStore, WatchHealth};
use api_client::{ApiClient, ResourceApi, WatchProgress};
use cluster::address_ranges::{DualStackCidr, Ipv6Ranges};
use cluster::node_files::{NodeFiles, NodeMembershipState};
use futures::StreamExt;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use kube_core::ResourceExt;
use kube_core::params::Patch;
use network::{ClusterBoundary, ClusterIpNamespace, EncryptionState, NodeNetwork, PeerNode, PeerSet};
use network_policy::PolicyEnforcerHandle;
use node_address::is_address_in_ranges;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy, scale_problem_delay};
use settings_sync::{NodeSettings, ResolvedSettings};
use tokio::sync::{Notify, watch};

use super::NodePodNetwork;
use crate::encryption::{PodEncryption, public_key_of_node};
use crate::home_networks::addresses_of_node;
use crate::node_ipv6::{NodeIpv6Monitor, usable_ipv6_ranges};
use crate::start_gate::PodStartGate;
use crate::static_addresses::StaticPodAddresses;

/// The network bridge to which a node's pods are connected.
const POD_BRIDGE_NAME: &str = "bramble0";
/// The UDP port of VXLAN. It is the port of flannel, which firewalls often allow, not the standard port 4789.
const VXLAN_PORT: u16 = 8472;
/// The pause after an update, for each node of the cluster. An update can set the routes to all nodes, and is followed by a
/// request for the member list. All Nodes change at once after a power cut.
const UPDATE_PAUSE_PER_NODE: Duration = Duration::from_millis(20);
/// An update without a change of a Node repeats what has failed: the client tunnel, or the request for the member list.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// How long unchanged peers are not applied again, for each peer. That needs several netlink requests per peer, and only
/// repairs what failed before.
const PEER_REPAIR_INTERVAL_PER_PEER: Duration = Duration::from_millis(500);
/// How often a node looks for the handshakes that it still lacks before the cluster encrypts.
const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The nodes exchange their keys and handshakes within seconds.
const ENCRYPTION_ADVICE_DELAY: Duration = Duration::from_secs(120);

/// The pod networks that are set up for connections with a client's address, and whether the node of each is Ready.
pub type TunnelNetworks = BTreeMap<IpNet, bool>;

/// Another node, as the API last described it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MonitoredNode {
    pub peer: PeerNode,
    pub is_ready: bool,
}

/// The other nodes, as the network last got them.
struct AppliedPeers {
    peers: PeerSet,
    applied_at: Instant,
}

impl AppliedPeers {
    fn is_up_to_date(&self, peers: &PeerSet) -> bool {
        self.applied_at.elapsed() < PEER_REPAIR_INTERVAL_PER_PEER * peers.nodes.len() as u32
            && self.peers == *peers
    }
}

/// Updates the pod network when Node objects change.
pub struct PodNetworkController {
    config: network::NetworkConfig,
    state: NodeMembershipState,
    /// The pod ranges in `node.json`. The file does not exist yet while a node joins.
    saved_pod_cidr: Option<DualStackCidr>,
    files: NodeFiles,
    network: watch::Sender<Option<Arc<NodeNetwork>>>,
    service_namespace: ClusterIpNamespace,
    /// All Nodes, without their labels and most of their status.
    pub nodes: ObjectStore<Node>,
    settings: watch::Receiver<ResolvedSettings>,
    node_changes: watch::Sender<()>,
    tunnel_networks: watch::Sender<Option<TunnelNetworks>>,
    other_nodes: watch::Sender<Vec<MonitoredNode>>,
    /// `None` if this node uses only IPv4.
    ipv6_monitor: Option<NodeIpv6Monitor>,
    /// `None` for a new network, and after a failure.
    applied_peers: Option<AppliedPeers>,
    encryption: PodEncryption,
    /// The encryption state of the current network. It also changes when the network repairs itself.
    encryption_state: watch::Receiver<EncryptionState>,
}

impl PodNetworkController {
    /// Starts the network at once if the node already has a pod range.
    pub async fn start(
        mut state: NodeMembershipState,
        files: NodeFiles,
        namespace_path: PathBuf,
        is_encryption_configured: bool,
        settings: &NodeSettings,
        policy_enforcer: PolicyEnforcerHandle,
    ) -> Result<(Self, NodePodNetwork)> {
        state.settings.ipv6 = usable_ipv6_ranges(&state.settings).await;
        let (address_sender, secondary_address) = watch::channel(None);
        let ipv6_monitor = match state.settings.ipv6 {
            Some(_) => Some(NodeIpv6Monitor::start(state.address()?, address_sender).await?),
            None => None,
        };
        let config = network::NetworkConfig {
            cluster_cidr: state.settings.cluster_cidr,
            service_cidr: state.settings.service_cidr,
            pod_cidr: state.pod_cidr.unwrap_or(state.settings.cluster_cidr),
            node_ip: state.address()?,
            bridge_name: POD_BRIDGE_NAME.into(),
            vxlan_port: VXLAN_PORT,
            ipv6: None,
        };
        let (network, receiver) = watch::channel(None);
        // The kernel needs some milliseconds to create a network namespace.
        let service_namespace =
            sys::run_blocking(move || ClusterIpNamespace::open_or_create(&namespace_path)).await?;
        let static_addresses = Arc::new(StaticPodAddresses::load(files.data_directory()).await);
        let pod_network = NodePodNetwork {
            network: receiver,
            previous_addresses: Arc::default(),
            static_addresses,
            source_check_error: Arc::default(),
            service_namespace: service_namespace.clone(),
            policy_enforcer,
            start_gate: PodStartGate::default(),
            service_cidrs: state.settings.service_cidrs(),
            secondary_address,
        };
        let (saved_pod_cidr, node_changes) = (state.pod_cidrs(), watch::Sender::new(()));
        let encryption = PodEncryption::new(state.member.name.clone(), is_encryption_configured);
        let mut controller = Self {
            config,
            saved_pod_cidr,
            state,
            files,
            network,
            service_namespace,
            nodes: ObjectStore::default(),
            settings: settings.subscribe(),
            node_changes,
            tunnel_networks: watch::Sender::new(None),
            other_nodes: watch::Sender::default(),
            ipv6_monitor,
            applied_peers: None,
            encryption,
            encryption_state: watch::channel(EncryptionState::Off).1,
        };
        if let Some(ranges) = saved_pod_cidr.filter(|_| !is_address_in_ranges(&controller.state)) {
            controller.start_network(ranges, None).await.context("cannot set up the pod network")?;
        }
        Ok((controller, pod_network))
    }

    /// Notifies when a Node object was created, changed or deleted, and after [`RESYNC_INTERVAL`] without a change.
    pub fn subscribe_to_node_changes(&self) -> watch::Receiver<()> {
        self.node_changes.subscribe()
    }

    /// The value is `None` until the first attempt to connect the network to the other nodes.
    pub fn subscribe_to_tunnel_networks(&self) -> watch::Receiver<Option<TunnelNetworks>> {
        self.tunnel_networks.subscribe()
    }

    pub fn subscribe_to_other_nodes(&self) -> watch::Receiver<Vec<MonitoredNode>> {
        self.other_nodes.subscribe()
    }

    /// `nodes` is `None` while the other nodes are unknown.
    async fn start_network(&mut self, pod_cidrs: DualStackCidr, nodes: Option<&[Arc<Node>]>) -> Result<()> {
        let cluster_ipv6 = self.state.settings.ipv6.filter(|ranges| are_ranges_of_cluster(ranges, pod_cidrs));
        let ipv6 = cluster_ipv6
            .zip(pod_cidrs.ipv6)
            .map(|(ranges, pod_cidr)| network::Ipv6Config { cluster_cidr: ranges.cluster_cidr, pod_cidr });
        let config = network::NetworkConfig { pod_cidr: pod_cidrs.ipv4, ipv6, ..self.config.clone() };
        // Until the new network is up, pods wait for it.
        if let Some(previous_network) = self.network.send_replace(None) {
            previous_network.retire().await;
        }
        self.applied_peers = None;
        let network = NodeNetwork::start(config).await?;
        self.service_namespace.connect_service_cidr(self.config.service_cidr).await?;
        if let Some(ranges) = cluster_ipv6 {
            let result = self.service_namespace.connect_ipv6_service_cidr(ranges.service_cidr).await;
            // Without IPv6 addresses, pods need only the IPv4 network. The log says why they have none.
            if network.config().ipv6.is_some() {
                result?;
            }
        }
        if let Some(nodes) = nodes {
            // A new node is connected to the others before it becomes Ready, and its first pods get the right MTU.
            // The next update reports errors.
            let _ = self.update_peers(&network, nodes).await;
        } else if self.encryption.is_configured {
            network.remove_unencrypted_routes(self.boundary(&[])).await?;
        } else {
            network.close_boundary_after_boot(&self.boundary(&[])).await?;
        }
        self.encryption_state = network.encryption_state();
        self.state.set_pod_cidrs(pod_cidrs);
        self.network.send_replace(Some(network));
        Ok(())
    }

    /// Updates the network when Node objects change. One update covers all changes since the previous one.
    pub async fn run(self, client: ApiClient, watch_health: WatchHealth, faults: FaultRegistry) {
        let (nodes, nodes_changed) = (self.nodes.clone(), Notify::new());
        let node_api = ResourceApi::<Node>::all(client.clone());
        let changes = ListWatch::new(node_api.clone())
            .with_transform(remove_unused_fields)
            .report_health_to(&watch_health, "nodes (pod network)")
            .store_in(&nodes);
        tokio::select! {
            () = changes.for_each(|()| async { nodes_changed.notify_one() }) => {}
            () = self.follow_nodes(&nodes, &nodes_changed, node_api, client.progress(), faults) => {}
        }
    }

    async fn follow_nodes(
        mut self,
        nodes: &ObjectStore<Node>,
        nodes_changed: &Notify,
        node_api: ResourceApi<Node>,
        progress: &WatchProgress,
        faults: FaultRegistry,
    ) {
        let advice = faults.add_reporter(scale_problem_delay(ENCRYPTION_ADVICE_DELAY));
        loop {
            let network_on_trial =
                self.network_on_trial().filter(|_| !self.encryption.have_all_peers_answered);
            tokio::select! {
                Ok(()) = self.settings.changed() => {}
                () = wait_for_handshakes(network_on_trial) => {}
                () = nodes_changed.notified() => {}
                () = progress.wait_until_checkpoint_is_due() => {}
                () = tokio::time::sleep(RESYNC_INTERVAL) => {}
                monitor = wait_for_address_change(&mut self.ipv6_monitor) => monitor.read_addresses().await,
                Ok(()) = self.encryption_state.changed() => {}
            }
            let checkpoint = progress.checkpoint();
            if !nodes.is_ready() {
                continue;
            }
            while let Err(error) = self.update_network(&nodes.state(), &node_api).await {
                let message = format!("cannot update the pod network ({error:#})");
                let remedy =
                    Remedy::new().inspect("Look for the cause", "kube-config check").inspect_agent_log();
                faults.record(NodeFault::new(ProblemKind::PodNetwork, FaultImpact::Pods, message, remedy));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            faults.clear(ProblemKind::PodNetwork);
            advice.set(self.encryption.find_advice(&nodes.state()));
            faults.set(
                ProblemKind::PodEncryption,
                self.encryption.find_fault(&nodes.state(), &self.encryption_state.borrow()),
            );
            self.node_changes.send_replace(());
            // A new node has no network until the leader has assigned its pod range.
            if self.network.borrow().is_some() {
                checkpoint.mark_applied();
            }
            tokio::time::sleep(UPDATE_PAUSE_PER_NODE * nodes.state().len() as u32).await;
        }
    }

    async fn update_network(&mut self, nodes: &[Arc<Node>], node_api: &ResourceApi<Node>) -> Result<()> {
        if is_address_in_ranges(&self.state) {
            return Ok(());
        }
        let own_name = self.state.member.name.clone();
        let own_node = nodes.iter().find(|n| n.name_any() == own_name);
        let pod_cidrs = own_node.and_then(|n| pod_cidrs_of_node(n));
        if let Some(ranges) = pod_cidrs
            && (self.state.pod_cidrs() != Some(ranges) || self.network.borrow().is_none())
        {
            self.start_network(ranges, Some(nodes)).await?;
        }
        // The service proxy waits for this, so it precedes the writes, which can fail for a long time.
        let network = self.network.borrow().clone();
        let peer_result = match network {
            Some(network) => self.update_peers(&network, nodes).await,
            None => Ok(()),
        };
        // Other tasks may have changed the rest of the file, so this replaces only the pod ranges.
        if let Some(ranges) = pod_cidrs.filter(|ranges| self.saved_pod_cidr != Some(*ranges)) {
            let files = self.files.clone();
            let save_ranges = move || files.update_state(|state| state.set_pod_cidrs(ranges));
            if sys::run_blocking(save_ranges).await?.is_some() {
                self.saved_pod_cidr = Some(ranges);
            }
        }
        let ipv6_monitor = self.ipv6_monitor.as_ref();
        if let Some(patch) = ipv6_monitor.zip(own_node).and_then(|(monitor, n)| monitor.annotation_patch(n)) {
            node_api.patch(&own_name, &Patch::Merge(patch)).await?;
        }
        self.encryption.have_all_peers_answered = match self.network_on_trial() {
            Some(network) => network.have_all_peers_answered().await,
            None => false,
        };
        let encryption_state = self.encryption_state.borrow_and_update().clone();
        if let Some(patch) = self.encryption.annotation_patch(nodes, &encryption_state) {
            node_api.patch(&own_name, &Patch::Merge(patch)).await?;
        }
        peer_result
    }

    fn network_on_trial(&self) -> Option<Arc<NodeNetwork>> {
        let is_on_trial = matches!(*self.encryption_state.borrow(), EncryptionState::Standby(_));
        self.network.borrow().clone().filter(|_| is_on_trial)
    }

    /// Other nodes connect to pods from any of their addresses.
    fn boundary(&self, nodes: &[Arc<Node>]) -> ClusterBoundary {
        let pod_ranges = self.state.settings.cluster_cidrs();
        let mut admitted_networks = BTreeSet::from_iter(self.settings.borrow().spec.routed_networks());
        admitted_networks.extend(nodes.iter().flat_map(|node| addresses_of_node(node)).map(IpNet::from));
        admitted_networks.extend(&pod_ranges);
        ClusterBoundary {
            closed_networks: [pod_ranges, self.state.settings.service_cidrs()].concat(),
            admitted_networks,
        }
    }

    async fn apply_peers(&mut self, network: &NodeNetwork, peers: PeerSet) -> Result<()> {
        if self.applied_peers.as_ref().is_some_and(|applied| applied.is_up_to_date(&peers)) {
            return Ok(());
        }
        self.applied_peers = None;
        network.set_peers(peers.clone()).await?;
        self.applied_peers = Some(AppliedPeers { peers, applied_at: Instant::now() });
        Ok(())
    }

    async fn update_peers(&mut self, network: &NodeNetwork, nodes: &[Arc<Node>]) -> Result<()> {
        self.encryption.is_enabled = self.settings.borrow_and_update().spec.encrypts_pod_traffic();
        // If two nodes claim the same pod range or key, the first one gets it.
        let mut nodes_by_age: Vec<&Arc<Node>> = nodes.iter().collect();
        nodes_by_age.sort_by_key(|n| (&n.metadata.creation_timestamp, &n.metadata.name));
        let other_nodes = || nodes_by_age.iter().filter(|n| n.name_any() != self.state.member.name);
        let peers = other_nodes().filter_map(|n| {
            let pod_cidrs = pod_cidrs_of_node(n)?;
            Some(PeerNode {
                name: n.name_any(),
                address: internal_ip_of_node(n)?,
                pod_cidr: pod_cidrs.ipv4,
                ipv6: self.ipv6_monitor.as_ref().and_then(|monitor| monitor.peer_ipv6(n, pod_cidrs.ipv6)),
                wireguard_key: public_key_of_node(n),
            })
        });
        let peers: Vec<PeerNode> = peers.collect();
        let unready_cidrs: Vec<DualStackCidr> =
            other_nodes().filter(|n| !is_node_ready(n)).filter_map(|n| pod_cidrs_of_node(n)).collect();
        let monitored_node = |peer: &PeerNode| MonitoredNode {
            peer: peer.clone(),
            is_ready: !unready_cidrs.iter().any(|cidrs| cidrs.ipv4 == peer.pod_cidr),
        };
        let monitored_nodes = peers.iter().map(monitored_node).collect();
        self.other_nodes.send_if_modified(|current| std::mem::replace(current, monitored_nodes) != *current);
        // A route that cannot be set must not prevent the start of the service proxy.
        let peers =
            PeerSet { nodes: peers, encryption: self.encryption.mode(nodes), boundary: self.boundary(nodes) };
        let result = self.apply_peers(network, peers).await;
        let with_readiness = |pods: IpNet| {
            let is_match = |cidrs: &DualStackCidr| match pods {
                IpNet::V4(pods) => cidrs.ipv4 == pods,
                IpNet::V6(pods) => cidrs.ipv6 == Some(pods),
            };
            (pods, !unready_cidrs.iter().any(is_match))
        };
        let networks = Some(network.client_tunnel_networks().await.into_iter().map(with_readiness).collect());
        self.tunnel_networks.send_if_modified(|current| std::mem::replace(current, networks) != *current);
        result
    }
}

/// Whether the leader assigns pod ranges from these IPv6 ranges. When IPv6 is added to a cluster, each node takes them
/// from its own configuration.
fn are_ranges_of_cluster(ranges: &Ipv6Ranges, pod_cidrs: DualStackCidr) -> bool {
    let Some(assigned) = pod_cidrs.ipv6.filter(|pod_cidr| !ranges.cluster_cidr.contains(pod_cidr)) else {
        return true;
    };
    let configured = ranges.cluster_cidr;
    tracing::warn!(
        %assigned, %configured,
        "the cluster has another IPv6 network than this node, whose pods get only IPv4 addresses: \
         correct cluster_cidr and service_cidr in config.toml, and restart the agent"
    );
    false
}

/// Waits until all other nodes have answered through WireGuard. Never completes without a network.
async fn wait_for_handshakes(network: Option<Arc<NodeNetwork>>) {
    let Some(network) = network else { return std::future::pending().await };
    while !network.have_all_peers_answered().await {
        tokio::time::sleep(HANDSHAKE_POLL_INTERVAL).await;
    }
}

/// Waits until addresses of this machine have changed. Never completes without a monitor.
async fn wait_for_address_change(monitor: &mut Option<NodeIpv6Monitor>) -> &mut NodeIpv6Monitor {
    match monitor {
        Some(monitor) => {
            monitor.wait_for_change().await;
            monitor
        }
        None => std::future::pending().await,
    }
}

/// Each node stores all Nodes, of which the lists of images are the largest part.
fn remove_unused_fields(node: &mut Node) {
    node.metadata.labels = None;
    node.status = node.status.take().map(|status| NodeStatus {
        addresses: status.addresses,
        conditions: status.conditions,
        ..NodeStatus::default()
    });
}

fn pod_cidrs_of_node(node: &Node) -> Option<DualStackCidr> {
    let spec = node.spec.as_ref()?;
    let ipv6 = spec.pod_cidrs.iter().flatten().find_map(|cidr| cidr.parse().ok());
    Some(DualStackCidr { ipv4: spec.pod_cidr.as_deref()?.parse().ok()?, ipv6 })
}

fn internal_ip_of_node(node: &Node) -> Option<IpAddr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|a| a.type_ == "InternalIP")?.address.parse().ok()
}
