//! The service proxy of one node, the counterpart of kube-proxy. It serves cluster IPs, node ports, external
//! IPs, load balancer addresses and host ports of pods. It needs no packet-filter rules: the forwarder, a process
//! of its own (crate `forwarder`), listens on each cluster IP and port in a [`BindNamespace`], where the whole
//! service CIDR is local.
//!
//! ```text
//!     Services, EndpointSlices, Pods ──▶ ServiceTable ── changed rules ──▶ forwarder process
//!
//!     client ◀──▶ forwarder process ◀──▶ endpoint
//! ```
//!
//! Where the kernel supports it, pods connect to the endpoints of many services directly, without the service proxy
//! ([`ConnectMap`]), and clients outside the cluster reach a port's only endpoint through the kernel ([`DnatRules`]).
//!
//! Every node serves external IPs and the addresses that MetalLB or kube-vip assign. If no interface of the
//! node has such an address, its packets are routed to the same namespace.
//!
//! While the API or the agent is unavailable, the forwarder continues with the last known objects. Open TCP
//! connections survive changes: if an endpoint or the Service is removed, only new connections are affected. Endpoints in
//! [`ProxyConfig::unreachable_networks`] are avoided, because EndpointSlices cannot change without the API.
//!
//! An endpoint sees the client's address if its pod can reply to a socket of this node that has this address
//! ([`ProxyConfig::client_address_networks`]), otherwise the address of this node.
//!
//! Nothing is stored on disk: after a restart the table is rebuilt from the API.

mod connect_redirect;
mod dnat_sync;
#[cfg(test)]
mod field_audit_test;
mod forwarder_session;
mod frontends;
mod reports;
mod sync_loop;
#[cfg(test)]
mod testing;
mod watched_objects;

pub use crate::connect_redirect::{ConnectMap, ConnectMapError, DirectServices};
pub use crate::dnat_sync::{DnatError, DnatRuleCounters, DnatRules, DnatStatistics};
pub use crate::frontends::forwarding_table::{
    Backends, ForwardingTable, Frontend, FrontendConflict, FrontendOwner, Protocol,
};
pub use crate::reports::metrics::ProxyMetrics;
pub use crate::reports::service_report::{FrontendReport, ServiceReport, protocol_name};

use api_client::ApiClient;
use api_client::watch::WatchHealth;
use forwarder::ForwarderLauncher;
use home_network::HomeNetwork;
use ipnet::IpNet;
use problem_kinds::FaultRegistry;
use resources::rules::floating_addresses::LoadBalancerAddresses;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// An error of a [`BindNamespace`] that cannot route packets.
pub type RouteError = Box<dyn std::error::Error + Send + Sync>;

/// The network namespace in which cluster IPs are bound. Their ports cannot conflict with programs of the
/// node there.
#[async_trait::async_trait]
pub trait BindNamespace: std::fmt::Debug + Send + Sync {
    /// The file of the namespace, such as `/proc/PID/ns/net`.
    fn as_fd(&self) -> BorrowedFd<'_>;

    /// Routes packets for exactly these frontends to this namespace. No interface of the node has their
    /// addresses.
    async fn set_routes_to_namespace(&self, frontends: &BTreeSet<Frontend>) -> Result<(), RouteError>;
}

/// The program of the agent is also the forwarder.
const FORWARDER_PROGRAM: &str = "/proc/self/exe";
const FORWARDER_SOCKET: &str = "/run/bramble/forwarder.sock";

#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The traffic policy `Local` selects endpoints on the node with this name.
    pub node_name: String,
    /// The service proxy ignores cluster IPs outside these networks.
    pub service_cidrs: Vec<IpNet>,
    /// The configured addresses of this node. If a load balancer has one of them, this node serves it.
    pub node_ips: Vec<IpAddr>,
    /// Publishes the addresses of this node whenever they change. If `None`, only `node_ips` are used.
    pub node_ip_updates: Option<watch::Receiver<BTreeSet<IpAddr>>>,
    /// Notifies when another program may have removed the routes of [`BindNamespace::set_routes_to_namespace`]. If
    /// `None`, the routes are set only once.
    pub route_removals: Option<watch::Receiver<()>>,
    /// The pod networks. Their pods and the node itself are clients inside the cluster.
    pub cluster_cidrs: Vec<IpNet>,
    /// Networks whose pods can reply to a socket of this node that is bound to a client's address
    /// (`IP_TRANSPARENT`). Endpoints in them see the client's address.
    pub client_address_networks: watch::Receiver<BTreeSet<IpNet>>,
    /// The addresses and pod networks of nodes that do not answer. Their endpoints are used only if a port has no others.
    pub unreachable_networks: watch::Receiver<BTreeSet<IpNet>>,
    pub home_network: watch::Receiver<HomeNetwork>,
    /// The firewall mark (`SO_MARK`) of sockets that are bound to a client's address. 0: none.
    pub client_address_mark: u32,
    /// Networks whose pods reply to each other directly, past this node. If client and endpoint are both in one
    /// of them, the endpoint sees the node's address.
    pub bridged_networks: Vec<IpNet>,
    /// TCP ports by which the nodes reach each other, such as the API server's. A Service cannot claim them
    /// with an external IP unless the address is this node's own.
    pub protected_ports: Vec<u16>,
    /// Addresses that another part of the agent serves, such as DNS. The service proxy does not bind them.
    pub reserved_addresses: Vec<SocketAddr>,
    /// Lets pods connect to endpoints directly. If `None`, all connections are forwarded.
    pub connect_map: Option<Arc<dyn ConnectMap>>,
    /// Lets the kernel pass connections from outside to pods. If `None`, all are forwarded.
    pub dnat_rules: Option<Arc<dyn DnatRules>>,
    /// Where cluster IPs are bound. If `None`, they are bound in the current network namespace.
    pub bind_namespace: Option<Arc<dyn BindNamespace>>,
    /// Limits the open TCP connections and, separately, the UDP flows. At the limit, new connections are
    /// refused, and old flows end to make room for new ones.
    pub max_connections: usize,
    /// Starts the forwarder.
    pub forwarder: Arc<ForwarderLauncher>,
    /// Gets the addresses of load balancers after the forwarder has their rules.
    pub load_balancer_addresses: watch::Sender<Option<LoadBalancerAddresses>>,
    pub watch_health: WatchHealth,
    pub metrics: Arc<ProxyMetrics>,
    /// Gets the Services whose pods refuse the target port.
    pub faults: FaultRegistry,
}

impl ProxyConfig {
    /// Uses defaults for all other fields. The connection limit suits the memory of a Raspberry Pi.
    pub fn new(node_name: impl Into<String>, service_cidrs: Vec<IpNet>, node_ips: Vec<IpAddr>) -> Self {
        Self {
            node_name: node_name.into(),
            service_cidrs,
            node_ips,
            node_ip_updates: None,
            route_removals: None,
            cluster_cidrs: Vec::new(),
            client_address_networks: watch::channel(BTreeSet::new()).1,
            unreachable_networks: watch::channel(BTreeSet::new()).1,
            home_network: watch::channel(HomeNetwork::default()).1,
            client_address_mark: 0,
            bridged_networks: Vec::new(),
            protected_ports: Vec::new(),
            reserved_addresses: Vec::new(),
            connect_map: None,
            dnat_rules: None,
            bind_namespace: None,
            max_connections: 8192,
            forwarder: Arc::new(ForwarderLauncher::new(FORWARDER_PROGRAM, FORWARDER_SOCKET)),
            load_balancer_addresses: watch::Sender::default(),
            watch_health: WatchHealth::default(),
            metrics: Arc::default(),
            faults: FaultRegistry::default(),
        }
    }
}

/// The reason why the service proxy stopped before its shutdown.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProxyError {
    #[error("the watch of Services, EndpointSlices and Pods ended unexpectedly")]
    WatchEnded,
}

/// Runs the service proxy until `shutdown`. Must be called in the network namespace of the node.
pub async fn run_service_proxy(
    config: ProxyConfig,
    client: ApiClient,
    shutdown: CancellationToken,
) -> Result<(), ProxyError> {
    sync_loop::run_sync_loop(config, client, shutdown).await
}
