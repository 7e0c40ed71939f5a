//! Collects the home network from the addresses of all nodes and from the cluster's settings.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api_client::watch::ObjectStore;
use api_client::{ApiClient, ResourceApi};
use home_network::HomeNetwork;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::Patch;
use network::{MachineAddress, NetworkError};
use network_policy::SitePorts;
use resources::rules::floating_addresses::FloatingAddressSettings;
use resources::rules::pod_gateways::pod_gateway_addresses;
use serde_json::json;
use settings_sync::ResolvedSettings;
use tokio::sync::watch;

/// The IPv4 addresses of a node with the lengths of their prefixes, and its IPv6 prefixes, separated by spaces.
const NETWORKS_ANNOTATION: &str = "bramble.io/networks";
/// A provider may put a node into a larger network, whose other machines are strangers.
const MIN_IPV4_PREFIX_LEN: u8 = 16;
/// The length of a LAN's prefix. DHCPv6 assigns addresses without it.
const IPV6_PREFIX_LEN: u8 = 64;

#[derive(Clone)]
pub struct HomeNetworkTask {
    pub node_name: String,
    pub client: ApiClient,
    pub nodes: ObjectStore<Node>,
    pub node_changes: watch::Receiver<()>,
    pub settings: watch::Receiver<ResolvedSettings>,
    pub floating_addresses: watch::Receiver<Option<FloatingAddressSettings>>,
    pub site_ports: watch::Receiver<SitePorts>,
    pub cluster_ranges: Vec<IpNet>,
    /// The ports of the status pages and the registry.
    pub agent_ports: [u16; 2],
    pub home_network: watch::Sender<HomeNetwork>,
}

impl HomeNetworkTask {
    /// The networks of this node apply at once, because the owner needs the status page most while the API is down.
    pub async fn run(mut self) -> Result<(), NetworkError> {
        let mut addresses = network::watch_addresses().await?;
        let mut own_networks = BTreeSet::new();
        addresses.mark_changed();
        loop {
            tokio::select! {
                biased;
                Ok(()) = addresses.changed() => {
                    own_networks = select_own_networks(&network::list_machine_addresses().await?, &self.cluster_ranges);
                }
                Ok(()) = self.node_changes.changed() => {}
                Ok(()) = self.settings.changed() => {}
                Ok(()) = self.floating_addresses.changed() => {}
                Ok(()) = self.site_ports.changed() => {}
                else => return Ok(()),
            }
            let home = self.collect(&own_networks, &addresses.borrow());
            self.home_network.send_if_modified(|current| std::mem::replace(current, home) != *current);
            self.publish(&own_networks).await;
        }
    }

    fn collect(&self, own_networks: &BTreeSet<IpNet>, own_addresses: &BTreeSet<IpAddr>) -> HomeNetwork {
        let nodes = self.nodes.state();
        let networks =
            nodes.iter().flat_map(|node| networks_of_node(node)).chain(own_networks.iter().copied());
        let networks = networks.chain(self.settings.borrow().spec.home_networks());
        let cluster_address =
            self.floating_addresses.borrow().as_ref().and_then(|floating| floating.cluster_address);
        let node_addresses =
            nodes.iter().flat_map(|node| addresses_of_node(node).chain(pod_gateway_addresses(node)));
        HomeNetwork {
            networks: networks.map(|network| network.trunc()).collect(),
            cluster_ranges: self.cluster_ranges.clone(),
            node_addresses: node_addresses
                .chain(cluster_address)
                .chain(own_addresses.iter().copied())
                .collect(),
            checking_ports: self.site_ports.borrow().served.iter().copied().chain(self.agent_ports).collect(),
        }
    }

    /// After an error, the next change of a Node causes another attempt.
    async fn publish(&self, own_networks: &BTreeSet<IpNet>) {
        let own_node = self.nodes.state().into_iter().find(|node| node.name_any() == self.node_name);
        if own_node.is_none_or(|node| networks_of_node(&node).eq(own_networks.iter().copied())) {
            return;
        }
        let text = own_networks.iter().map(IpNet::to_string).collect::<Vec<_>>().join(" ");
        let patch = Patch::Merge(json!({"metadata": {"annotations": {NETWORKS_ANNOTATION: text}}}));
        if let Err(error) = ResourceApi::<Node>::all(self.client.clone()).patch(&self.node_name, &patch).await
        {
            tracing::debug!(%error, "cannot publish the networks of this node");
        }
    }
}

/// The local networks of this machine.
pub fn select_own_networks(addresses: &[MachineAddress], cluster_ranges: &[IpNet]) -> BTreeSet<IpNet> {
    let is_of_lan = |own: &&MachineAddress| {
        let is_link_local = match own.address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_in_cluster = cluster_ranges.iter().any(|range| range.contains(&own.address));
        !(is_link_local || is_in_cluster || own.is_floating || own.address.is_loopback())
    };
    let networks = addresses.iter().filter(is_of_lan);
    networks.filter_map(|own| limit_prefix(IpNet::new(own.address, own.network.prefix_len()).ok()?)).collect()
}

/// IPv6 addresses lose their host part, because temporary addresses would change the annotation every day.
fn limit_prefix(network: IpNet) -> Option<IpNet> {
    match network {
        IpNet::V4(_) => IpNet::new(network.addr(), network.prefix_len().max(MIN_IPV4_PREFIX_LEN)).ok(),
        IpNet::V6(_) => Some(IpNet::new(network.addr(), IPV6_PREFIX_LEN).ok()?.trunc()),
    }
}

fn networks_of_node(node: &Node) -> impl Iterator<Item = IpNet> {
    let words = node.annotations().get(NETWORKS_ANNOTATION).into_iter().flat_map(|text| text.split(' '));
    words.filter_map(|word| limit_prefix(word.parse().ok()?))
}

/// The addresses in the status of a node, and its further IPv4 addresses.
pub fn addresses_of_node(node: &Node) -> impl Iterator<Item = IpAddr> {
    let listed = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let further = networks_of_node(node).map(|network| network.addr()).filter(IpAddr::is_ipv4);
    listed.filter_map(|entry| entry.address.parse().ok()).chain(further)
}
