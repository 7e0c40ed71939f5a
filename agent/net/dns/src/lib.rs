//! The cluster's DNS server. Every node runs it and resolves the names of services, endpoints and pods.
//!
//! ```text
//! watch services, endpoint slices, coredns-custom ──▶ local names ──▶ UDP and TCP on the address of the DNS service
//!                                                          └─ others ──▶ upstream servers, small cache
//! ```
//!
//! All nodes serve the same address, so a query for a cluster name never leaves its node. Until the API has
//! listed all Services for the first time, queries for cluster names wait. After some seconds they get the response
//! SERVFAIL, never NXDOMAIN. All queries first wait a limited time for `coredns-custom`, which can change any answer.
//!
//! One thread answers all queries and owns the names, so it needs no locks. The watches run in the caller's async
//! runtime and send it each change.
//!
//! [`mdns`] resolves `bramble.local` and the names of sites on the LAN of the nodes.
//!
//! Only `coredns-custom` is stored on disk, for a start without the API. All other names are read from the API again.

mod corefile;
mod custom_names;
mod encoded_response;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod local_names;
pub mod mdns;
mod metrics;
pub mod node;
mod query_handler;
mod resolver;
mod response_cache;
mod server;
mod upstream_forwarder;
mod upstream_health;
mod wire;
mod zone;
mod zone_sync;

pub use corefile::{CorefileProblem, find_corefile_problems};
pub use custom_names::{CustomNameError, CustomNames};
pub use metrics::DnsMetrics;
pub use server::{DnsServer, DnsSockets};
pub use upstream_forwarder::{FailedProbe, look_up_ipv4_addresses, probe_upstream_servers};
pub use upstream_health::{UpstreamHealth, is_short_cluster_name};

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use api_client::watch::WatchHealth;
use ipnet::IpNet;
use problem_kinds::FaultRegistry;
use tokio::sync::watch;

/// The DNS servers for names outside the cluster. The addresses on which this server listens are ignored.
#[derive(Clone, Debug)]
pub enum UpstreamServers {
    /// These servers are asked in this order.
    Fixed(Vec<SocketAddr>),
    /// Returns the servers that the node itself uses. It is called for each query, because they can change:
    /// the router may start after the node, or be replaced.
    FromNode(fn() -> Vec<SocketAddr>),
}

#[derive(Debug)]
pub struct DnsConfig {
    /// The server listens on these addresses with UDP and TCP.
    pub listen_addresses: Vec<SocketAddr>,
    /// Bound sockets for one of these addresses. Another process can keep them open, so that queries wait while this
    /// process restarts. Without them, the server binds its own.
    pub sockets: Option<DnsSockets>,
    /// The cluster domain, normally `cluster.local`.
    pub domain: String,
    /// Resolves all names that are not local.
    pub upstream: UpstreamServers,
    /// The networks of pods and Services. This server answers reverse lookups for their addresses.
    pub reverse_networks: Vec<IpNet>,
    /// Names that take precedence over all others.
    pub custom_names: CustomNames,
    /// Keeps the data of `coredns-custom`, so that its names do not go upstream after a start without the API.
    pub config_map_file: Option<PathBuf>,
    /// The names of the cluster's nodes. All others take precedence over them.
    pub member_names: Option<watch::Receiver<CustomNames>>,
    /// The names that the nodes announce with multicast DNS.
    pub announced_names: Option<watch::Receiver<CustomNames>>,
    /// The node's address in the network that is asked by multicast for names such as `printer.local`.
    pub multicast_address: Option<Ipv4Addr>,
    /// Returns the node's search domains. It is called for each query that needs them.
    pub read_search_domains: fn() -> Vec<String>,
    /// The name of this node, for events.
    pub node_name: String,
    pub watch_health: WatchHealth,
    pub metrics: Arc<DnsMetrics>,
    /// Gets the ignored lines of `coredns-custom`.
    pub faults: FaultRegistry,
}

impl DnsConfig {
    pub fn new(
        listen_addresses: Vec<SocketAddr>,
        domain: impl Into<String>,
        upstream: UpstreamServers,
        reverse_networks: Vec<IpNet>,
    ) -> Self {
        Self {
            listen_addresses,
            sockets: None,
            domain: domain.into(),
            upstream,
            reverse_networks,
            custom_names: CustomNames::default(),
            config_map_file: None,
            member_names: None,
            announced_names: None,
            multicast_address: None,
            read_search_domains: Vec::new,
            node_name: String::new(),
            watch_health: WatchHealth::default(),
            metrics: Arc::default(),
            faults: FaultRegistry::default(),
        }
    }
}

/// The reason why the DNS server cannot run.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    #[error("cluster domain {0:?} is not a DNS name")]
    InvalidDomain(String),
    #[error("cannot listen on {address}/{protocol}")]
    Listen {
        address: SocketAddr,
        /// `udp` or `tcp`.
        protocol: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("the thread of the DNS server failed")]
    Thread(#[source] io::Error),
    /// A task ended although it should run until the shutdown.
    #[error("a task of the DNS server ended unexpectedly")]
    TaskEnded,
}
