//! IPv6 on a node of a dual-stack cluster: forwarding, masquerading and the addresses of its interfaces.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use ipnet::{Ipv4Net, Ipv6Net};
use rtnetlink::Handle;

use crate::filtering::masquerade;
use crate::kernel::links::{self, NodeIpv6Addresses, set_sysctl};
use crate::routing::routes;
use crate::{NetworkConfig, NetworkError};

const SYSCTL_DIRECTORY: &str = "/proc/sys/net/ipv6/conf";
/// The address of every node's bridge that pods use as their router.
const POD_ROUTER: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0x62);

/// The IPv6 networks of a dual-stack cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ipv6Config {
    /// The network of all pods in the cluster.
    pub cluster_cidr: Ipv6Net,
    /// The part of `cluster_cidr` from which pods on this node get their addresses.
    pub pod_cidr: Ipv6Net,
}

impl Ipv6Config {
    /// Returns the IPv6 address of a pod. It has the same host number as the pod's IPv4 address, so only that one has
    /// to be leased.
    pub(crate) fn pod_address(&self, ipv4_pod_cidr: Ipv4Net, ipv4_address: Ipv4Addr) -> Ipv6Addr {
        pod_address(self.pod_cidr, ipv4_pod_cidr, ipv4_address)
    }
}

/// Like [`Ipv6Config::pod_address`], for the pod network of any node.
pub(crate) fn pod_address(pod_cidr: Ipv6Net, ipv4_pod_cidr: Ipv4Net, ipv4_address: Ipv4Addr) -> Ipv6Addr {
    let host_number = ipv4_address.to_bits() & ipv4_pod_cidr.hostmask().to_bits();
    Ipv6Addr::from_bits(pod_cidr.network().to_bits() | u128::from(host_number))
}

/// Returns an error if this node cannot be in a cluster with these IPv6 networks.
pub async fn check_ipv6_networks(cluster_networks: &[Ipv6Net]) -> Result<(), NetworkError> {
    if !is_ipv6_enabled() {
        return Err(NetworkError::Ipv6Disabled);
    }
    let (handle, _connection) = &crate::open_netlink().await?;
    for address in links::external_ipv6_addresses(handle).await? {
        if let Some(network) = cluster_networks.iter().find(|network| network.contains(&address)) {
            return Err(NetworkError::InvalidConfig(format!(
                "this node has the address {address}, so {network} cannot belong to pods or services"
            )));
        }
    }
    Ok(())
}

/// Returns the IPv6 addresses of the interface that has the node's address.
pub async fn find_node_ipv6_addresses(node_ip: IpAddr) -> Result<NodeIpv6Addresses, NetworkError> {
    let (handle, _connection) = &crate::open_netlink().await?;
    links::node_ipv6_addresses(handle, node_ip).await
}

fn is_ipv6_enabled() -> bool {
    // The file is missing if the kernel was started with `ipv6.disable=1`.
    std::fs::read_to_string(Path::new(SYSCTL_DIRECTORY).join("all/disable_ipv6"))
        .is_ok_and(|text| text.trim() == "0")
}

/// Prepares the node and its bridge for pods with IPv6 addresses.
pub(crate) async fn enable_ipv6(
    handle: &Handle,
    config: &NetworkConfig,
    bridge_index: u32,
) -> Result<(), NetworkError> {
    let Some(ipv6) = &config.ipv6 else { return Ok(()) };
    if !is_ipv6_enabled() {
        return Err(NetworkError::Ipv6Disabled);
    }
    keep_accepting_router_advertisements()?;
    set_sysctl("net/ipv6/conf/all/forwarding", "1")?;
    prepare_own_interface(&config.bridge_name)?;
    let bridge_address = ipv6.pod_address(config.pod_cidr, config.pod_gateway());
    links::set_only_address(handle, bridge_index, bridge_address, ipv6.pod_cidr.prefix_len()).await?;
    links::add_address(handle, bridge_index, POD_ROUTER.into(), 64).await?;
    masquerade_ipv6(config).await
}

/// Whether pods have unique local addresses, to which the internet has no routes. Global addresses are not changed.
pub(crate) fn needs_ipv6_masquerade(config: &NetworkConfig) -> bool {
    config.ipv6.is_some_and(|ipv6| ipv6.pod_cidr.addr().is_unique_local())
}

/// Masquerades IPv6 packets that leave the cluster, if [`needs_ipv6_masquerade`] is true.
pub(crate) async fn masquerade_ipv6(config: &NetworkConfig) -> Result<(), NetworkError> {
    match &config.ipv6 {
        Some(ipv6) if needs_ipv6_masquerade(config) => {
            masquerade::replace_masquerade_rule(ipv6.pod_cidr, ipv6.cluster_cidr).await
        }
        _ => Ok(()),
    }
}

/// Many nodes have their address and default route from router advertisements. The kernel ignores these as soon as it
/// forwards packets, unless `accept_ra` is 2. Interfaces that forward already are left alone: this machine is a router,
/// and ignores advertisements on purpose.
fn keep_accepting_router_advertisements() -> Result<(), NetworkError> {
    let directory = Path::new(SYSCTL_DIRECTORY);
    let entries =
        directory.read_dir().map_err(|error| NetworkError::file_access("read", directory, error))?;
    let has_value = |interface: &str, name: &str, value: &str| {
        std::fs::read_to_string(directory.join(interface).join(name)).is_ok_and(|text| text.trim() == value)
    };
    for entry in entries.flatten() {
        let interface = entry.file_name().to_string_lossy().into_owned();
        let is_external = !matches!(interface.as_str(), "all" | "default" | "lo");
        if is_external && has_value(&interface, "accept_ra", "1") && has_value(&interface, "forwarding", "0")
        {
            set_sysctl(&format!("net/ipv6/conf/{interface}/accept_ra"), "2")?;
        }
    }
    Ok(())
}

/// Prepares an interface of this crate. A pod could otherwise become the router of the node by an advertisement, and
/// the addresses would be unusable for a second while the kernel looks for duplicates.
pub(crate) fn prepare_own_interface(name: &str) -> Result<(), NetworkError> {
    for (setting, value) in [("disable_ipv6", "0"), ("accept_ra", "0"), ("accept_dad", "0")] {
        set_sysctl(&format!("net/ipv6/conf/{name}/{setting}"), value)?;
    }
    Ok(())
}

/// Gives a pod's interface, which is up, an IPv6 address. Must run in the pod's network namespace.
///
/// Pods on the same node reach each other through the node too, because ports of a bridge can be isolated from each
/// other.
pub(crate) async fn configure_pod_interface(
    handle: &Handle,
    interface: &str,
    address: Ipv6Addr,
) -> Result<(), NetworkError> {
    prepare_own_interface(interface)?;
    // The node would redirect the pod to the other pods.
    set_sysctl(&format!("net/ipv6/conf/{interface}/accept_redirects"), "0")?;
    let index = links::get_link(handle, interface).await?.header.index;
    links::set_only_address(handle, index, address, 128).await?;
    routes::set_default_route(handle, routes::MAIN_TABLE, POD_ROUTER.into(), index).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_address_has_host_number_of_ipv4_address() {
        let config = Ipv6Config {
            cluster_cidr: "fd01::/56".parse().unwrap(),
            pod_cidr: "fd01:0:0:3::/64".parse().unwrap(),
        };
        for (pod_cidr, address, expected) in [
            ("10.1.3.0/24", "10.1.3.1", "fd01:0:0:3::1"),
            ("10.1.3.0/24", "10.1.3.254", "fd01:0:0:3::fe"),
            ("10.1.0.0/16", "10.1.2.1", "fd01:0:0:3::201"),
        ] {
            let address = config.pod_address(pod_cidr.parse().unwrap(), address.parse().unwrap());
            assert_eq!(address, expected.parse::<Ipv6Addr>().unwrap());
        }
    }
}
