//! The node for which the service proxy computes frontends.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use crate::frontends::forwarding_table::Protocol;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeContext {
    pub(crate) node_name: String,
    /// The value of the node's label `topology.kubernetes.io/zone`.
    pub(crate) zone: Option<String>,
    pub(crate) node_ips: BTreeSet<IpAddr>,
    pub(crate) service_cidrs: Vec<IpNet>,
    pub(crate) cluster_cidrs: Vec<IpNet>,
    /// The addresses and pod networks of other nodes that do not answer.
    pub(crate) unreachable_networks: BTreeSet<IpNet>,
    pub(crate) protected_ports: Vec<u16>,
    pub(crate) reserved_addresses: Vec<SocketAddr>,
}

impl NodeContext {
    /// The nodes need the protected ports to reach each other, and every user can set an external IP.
    pub(crate) fn may_serve_external_ip(&self, ip: IpAddr, protocol: Protocol, port: u16) -> bool {
        protocol != Protocol::Tcp || !self.protected_ports.contains(&port) || self.node_ips.contains(&ip)
    }

    pub(crate) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.service_cidrs.iter().any(|network| network.contains(&ip))
    }

    pub(crate) fn is_reachable(&self, ip: IpAddr) -> bool {
        !self.unreachable_networks.iter().any(|network| network.contains(&ip))
    }

    pub(crate) fn is_pod_ip(&self, ip: IpAddr) -> bool {
        self.cluster_cidrs.iter().any(|network| network.contains(&ip))
    }
}
