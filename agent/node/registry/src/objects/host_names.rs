//! The names that mean the registry in image references.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

use cluster::members::ClusterMember;
use cluster::pki::{CLUSTER_LOCAL_NAME, LOCAL_DOMAIN, REGISTRY_DNS_NAMES};

use crate::REGISTRY_PORT;
use crate::objects::settings::RegistrySettings;

/// The names and addresses that end with a node, or when an address changes.
pub(crate) fn list_node_hosts(members: &[ClusterMember], cluster_address: Option<IpAddr>) -> Vec<String> {
    let names =
        members.iter().flat_map(|member| [member.name.clone(), format!("{}{LOCAL_DOMAIN}", member.name)]);
    let addresses = members.iter().flat_map(|member| &member.addresses).chain(&cluster_address);
    names.chain(addresses.map(IpAddr::to_string)).collect()
}

/// Returns all names of the registry, each with a port. `domain` is the cluster's DNS domain.
pub fn list_registry_hosts(
    settings: &RegistrySettings,
    members: &[ClusterMember],
    cluster_address: Option<IpAddr>,
    domain: &str,
) -> BTreeSet<String> {
    let fixed_hosts =
        ["localhost", "127.0.0.1", "::1", CLUSTER_LOCAL_NAME].into_iter().chain(REGISTRY_DNS_NAMES);
    let mut hosts = list_node_hosts(members, cluster_address);
    hosts.push(format!("registry.kube-system.svc.{domain}"));
    let other_hosts = hosts.iter().chain(&settings.aliases).chain(&settings.node_hosts);
    fixed_hosts.chain(other_hosts.map(String::as_str)).map(to_host_with_port).collect()
}

/// Also accepts what users copy from an image or a URL, such as `https://nas:5000/`.
fn to_host_with_port(text: &str) -> String {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let host = text.split_once('/').map_or(text, |(host, _)| host);
    if host.parse::<Ipv6Addr>().is_ok() {
        format!("[{host}]:{REGISTRY_PORT}")
    } else if host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) {
        host.to_owned()
    } else {
        format!("{host}:{REGISTRY_PORT}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::testing::new_member;

    #[test]
    fn registry_has_the_names_of_the_cluster_of_all_nodes_and_of_the_settings() {
        let members = [new_member("node1", &["192.168.1.1"]), new_member("node2", &["fd00::2"])];
        let data = [
            ("aliases", "plain [fd00::7] same:5000, other:30500,https://url.example/ [fd00::8]:444"),
            ("nodeHosts", "node0.local fd00::9"),
        ];
        let settings =
            RegistrySettings::from(&BTreeMap::from(data.map(|(key, value)| (key.into(), value.into()))));
        let hosts = list_registry_hosts(&settings, &members, Some([192, 168, 1, 50].into()), "cluster.local");
        let expected = "bramble.local:5000 localhost:5000 [::1]:5000 192.168.1.50:5000 node1:5000 node2.local:5000 \
            192.168.1.1:5000 [fd00::2]:5000 registry.kube-system:5000 registry.kube-system.svc.cluster.local:5000 \
            plain:5000 [fd00::7]:5000 same:5000 other:30500 url.example:5000 [fd00::8]:444 node0.local:5000 [fd00::9]:5000";
        for host in expected.split_whitespace() {
            assert!(hosts.contains(host), "{host}");
        }
    }
}
