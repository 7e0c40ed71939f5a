//! The IPv6 addresses of this node in a dual-stack cluster. Home networks often have no IPv6 addresses of their own, and
//! providers change theirs. So nodes on the same link reach each other's pods by link-local addresses. Each node
//! publishes its addresses in annotations of its Node object.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use anyhow::Result;
use cluster::address_ranges::Ipv6Ranges;
use cluster::join::ClusterNetworks;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use network::NodeIpv6Addresses;
use serde_json::{Value, json};
use tokio::sync::watch;

/// The annotation with a node's link-local address. It is empty if the node has none. Without the annotation, a node does
/// not use IPv6 yet.
const LINK_LOCAL_ADDRESS_ANNOTATION: &str = "bramble.io/link-local-address";
/// The annotation with the other IPv6 addresses of a node, separated by commas. A node has several if its provider or its
/// router assigns some, or if it uses temporary ones.
const IPV6_ADDRESSES_ANNOTATION: &str = "bramble.io/ipv6-addresses";

/// Returns the IPv6 ranges of the cluster if this node can use them. Otherwise it works with IPv4 alone.
pub async fn usable_ipv6_ranges(settings: &ClusterNetworks) -> Option<Ipv6Ranges> {
    let ranges = settings.ipv6?;
    match network::check_ipv6_networks(&[ranges.cluster_cidr, ranges.service_cidr]).await {
        Ok(()) => Some(ranges),
        Err(error) => {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot use the cluster's IPv6 networks, this node uses only IPv4");
            None
        }
    }
}

/// Follows the IPv6 addresses of the interface that has the node's address.
pub struct NodeIpv6Monitor {
    node_ip: IpAddr,
    address_changes: watch::Receiver<BTreeSet<IpAddr>>,
    addresses: NodeIpv6Addresses,
    /// The address that the node reports in addition to its main one.
    secondary_address: watch::Sender<Option<IpAddr>>,
}

impl NodeIpv6Monitor {
    pub async fn start(node_ip: IpAddr, secondary_address: watch::Sender<Option<IpAddr>>) -> Result<Self> {
        let address_changes = network::watch_addresses().await?;
        let addresses = NodeIpv6Addresses::default();
        let mut monitor = Self { node_ip, address_changes, addresses, secondary_address };
        monitor.read_addresses().await;
        Ok(monitor)
    }

    /// Waits until addresses of this machine have changed. [`NodeIpv6Monitor::read_addresses`] must be called then.
    pub async fn wait_for_change(&mut self) {
        if self.address_changes.changed().await.is_err() {
            std::future::pending().await
        }
    }

    pub async fn read_addresses(&mut self) {
        match network::find_node_ipv6_addresses(self.node_ip).await {
            Ok(addresses) => self.addresses = addresses,
            Err(error) => {
                let error = &error as &dyn std::error::Error;
                tracing::warn!(error, "cannot read this node's IPv6 addresses");
            }
        }
        let secondary_address = self.addresses.global.map(IpAddr::V6).filter(|_| self.node_ip.is_ipv4());
        self.secondary_address
            .send_if_modified(|current| std::mem::replace(current, secondary_address) != secondary_address);
    }

    /// Returns the patch for this node's object, unless its annotations are up to date.
    pub fn annotation_patch(&self, own_node: &Node) -> Option<Value> {
        let annotations = [
            (LINK_LOCAL_ADDRESS_ANNOTATION, join_addresses(self.addresses.link_local)),
            (
                IPV6_ADDRESSES_ANNOTATION,
                join_addresses(routable_ipv6_addresses(&self.address_changes.borrow())),
            ),
        ];
        let are_current =
            annotations.iter().all(|(name, value)| own_node.annotations().get(*name) == Some(value));
        (!are_current).then(|| json!({"metadata": {"annotations": BTreeMap::from(annotations)}}))
    }

    /// Returns how this node reaches the IPv6 addresses of another node's pods, if that node uses IPv6.
    pub fn peer_ipv6(&self, node: &Node, pod_cidr: Option<ipnet::Ipv6Net>) -> Option<network::PeerIpv6> {
        let annotation = node.annotations().get(LINK_LOCAL_ADDRESS_ANNOTATION)?;
        let link_local = annotation.parse::<Ipv6Addr>().ok();
        Some(network::PeerIpv6 {
            pod_cidr: pod_cidr?,
            // Both nodes need such an address.
            link_local: link_local.filter(|_| self.addresses.link_local.is_some()),
            node_addresses: parse_addresses(node.annotations().get(IPV6_ADDRESSES_ANNOTATION)),
        })
    }
}

fn routable_ipv6_addresses(addresses: &BTreeSet<IpAddr>) -> impl Iterator<Item = Ipv6Addr> {
    let ipv6_addresses = addresses.iter().filter_map(|address| match address {
        IpAddr::V6(address) => Some(*address),
        IpAddr::V4(_) => None,
    });
    ipv6_addresses.filter(|address| !address.is_loopback() && !address.is_unicast_link_local())
}

fn join_addresses(addresses: impl IntoIterator<Item = Ipv6Addr>) -> String {
    addresses.into_iter().map(|address| address.to_string()).collect::<Vec<_>>().join(",")
}

fn parse_addresses(annotation: Option<&String>) -> BTreeSet<Ipv6Addr> {
    annotation.into_iter().flat_map(|text| text.split(',')).filter_map(|text| text.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_can_be_read_from_their_annotation() {
        let addresses = ["::1", "192.168.1.7", "fe80::7", "2001:db8::7", "fd00::7"];
        let addresses = addresses.map(|address| address.parse().unwrap()).into();
        let annotation = join_addresses(routable_ipv6_addresses(&addresses));
        assert_eq!(annotation, "2001:db8::7,fd00::7");
        assert_eq!(join_addresses(parse_addresses(Some(&annotation))), annotation);
        assert!(parse_addresses(None).is_empty());
        assert!(parse_addresses(Some(&String::new())).is_empty());
    }
}
