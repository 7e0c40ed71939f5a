//! The addresses that nodes have in the pod network.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Node;

/// Returns the first address of each pod CIDR of a node. Its bridge has them, and its ingress connects to pods from there.
pub fn pod_gateway_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let cidrs = node.spec.iter().flat_map(|spec| match &spec.pod_cidrs {
        Some(cidrs) => &cidrs[..],
        None => spec.pod_cidr.as_slice(),
    });
    cidrs.filter_map(|cidr| match cidr.parse().ok()? {
        IpNet::V4(network) => Some(IpAddr::V4(ipv4_pod_gateway(network))),
        // Unlike with IPv4, the hosts begin with the address of the network.
        IpNet::V6(network) => network.hosts().nth(1).map(IpAddr::V6),
    })
}

/// Returns the first host address of a node's IPv4 pod CIDR.
pub fn ipv4_pod_gateway(pod_cidr: Ipv4Net) -> Ipv4Addr {
    pod_cidr.hosts().next().unwrap_or(pod_cidr.network())
}
