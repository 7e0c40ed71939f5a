//! The addresses that the forwarder serves, and the rules for their clients.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
}

/// An address and port on which the forwarder accepts clients. `0.0.0.0` means all IPv4 addresses of the node, and
/// `::` all IPv6 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Frontend {
    pub protocol: Protocol,
    pub address: SocketAddr,
}

/// The endpoints of a frontend, and the rules for its clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForwardingRule {
    pub endpoints: Vec<SocketAddr>,
    /// Endpoints for clients inside the cluster (pods and this node), if they differ from `endpoints`.
    pub cluster_endpoints: Option<Vec<SocketAddr>>,
    /// How long a client stays with the same endpoint. `None` without session affinity.
    pub session_affinity_timeout: Option<Duration>,
    /// Whether each connection goes to the endpoint with the fewest open ones.
    pub uses_least_connections: bool,
    /// Whether TCP connections to endpoints begin with a header of the PROXY protocol, version 2.
    pub sends_proxy_protocol: bool,
    /// Only clients in these networks may connect. If empty, all clients may.
    pub source_ranges: Vec<IpNet>,
    /// The HTTP response to every request, if the port is for health checks. It has no endpoints then.
    pub health_response: Option<String>,
    /// Whether the node serves this address even if none of its interfaces has it, as with MetalLB.
    pub is_external: bool,
}
