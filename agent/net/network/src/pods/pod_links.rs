//! Connects each pod to the bridge with a veth pair. The pod's interface is `eth0`. The alias of the
//! interface on the host stores the pod ID and the address.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{Handle, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::error::NetlinkContext;
use crate::filtering::pod_sources::restrict_sources;
use crate::kernel::links::{self, INTERFACE_PREFIX, is_pod_link, mac_address_for};
use crate::kernel::netns::NetworkNamespace;
use crate::pods::ipam::PodIpam;
use crate::pods::probe_pod::is_probe_pod;
use crate::{NetworkError, NodeNetwork, ipv6};

const POD_INTERFACE: &str = "eth0";
const LEASE_ALIAS_TAG: &str = "bramble";
/// Keeps the interface alias below the kernel's limit of 256 bytes.
const MAX_POD_ID_LEN: usize = 128;

/// The pod ID becomes a part of an interface alias, in which spaces separate the parts.
pub(crate) fn validate_pod_id(pod_id: &str) -> Result<(), NetworkError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':');
    if pod_id.is_empty() || pod_id.len() > MAX_POD_ID_LEN || !pod_id.chars().all(is_allowed) {
        return Err(NetworkError::InvalidPodId(pod_id.chars().take(MAX_POD_ID_LEN).collect()));
    }
    Ok(())
}

/// Returns the name of a pod's interface on the host. It contains a hash (FNV-1a) of the pod ID, because the
/// ID itself is too long.
fn host_interface_name(pod_id: &str) -> String {
    let hash = pod_id.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{INTERFACE_PREFIX}{:011x}", hash >> 20)
}

fn format_lease_alias(pod_id: &str, address: Ipv4Addr) -> String {
    format!("{LEASE_ALIAS_TAG} {pod_id} {address}")
}

fn parse_lease_alias(alias: &str) -> Option<(String, Ipv4Addr)> {
    let mut words = alias.split(' ');
    let (tag, id, address) = (words.next()?, words.next()?, words.next()?);
    (tag == LEASE_ALIAS_TAG && words.next().is_none() && validate_pod_id(id).is_ok())
        .then(|| Some((id.to_owned(), address.parse().ok()?)))?
}

/// Reads the address leases from the interfaces of the pods. Interfaces without a lease are deleted, because
/// their creation was interrupted. So are those of probe pods, which nothing else would remove.
pub(crate) async fn read_leases(handle: &Handle, cidr: Ipv4Net) -> Result<PodIpam, NetworkError> {
    let mut leases = Vec::new();
    for link in links::list_links(handle).await?.iter().filter(|link| is_pod_link(link)) {
        match links::link_alias(link).and_then(parse_lease_alias) {
            Some(lease) if !is_probe_pod(&lease.0) => leases.push(lease),
            _ => links::delete_link(handle, link.header.index).await?,
        }
    }
    Ok(PodIpam::new(cidr, leases))
}

/// Isolates the pods that exist from before a restart, and connects them again if the bridge was deleted meanwhile.
/// [`enable_proxy_arp`] must be called before. A pod that fails does not affect the others.
pub(crate) async fn isolate_existing_pods(handle: &Handle, bridge_index: u32) -> Result<(), NetworkError> {
    for link in links::list_links(handle).await?.iter().filter(|link| is_pod_link(link)) {
        let Some((pod, _)) = links::link_alias(link).and_then(parse_lease_alias) else { continue };
        if let Err(error) = isolate_existing_pod(handle, bridge_index, link.header.index).await {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(%pod, error, "cannot isolate pod, network policies may not apply to it");
        }
    }
    Ok(())
}

async fn isolate_existing_pod(handle: &Handle, bridge_index: u32, index: u32) -> Result<(), NetworkError> {
    let port = LinkUnspec::new_with_index(index).controller(bridge_index).up().build();
    let result = handle.link().set(port).execute().await;
    result.with_context(|| format!("attach interface {index} to the bridge"))?;
    configure_bridge_port(handle, index, true).await
}

/// Isolated pods reach each other only through the node, which answers their ARP requests. Otherwise, packets between
/// them would bypass its packet rules, and a reply to a client on the same bridge would not return to the forwarder's
/// socket that has the client's address.
async fn configure_bridge_port(handle: &Handle, index: u32, is_isolated: bool) -> Result<(), NetworkError> {
    // Hairpin mode returns packets to the pod that sent them. A pod needs it to connect to itself through a
    // Service.
    let port = LinkBridgePort::new(index).hairpin(true).isolated(is_isolated).build();
    let result = handle.link().set_port(port).execute().await;
    result.with_context(|| format!("configure the bridge port of interface {index}"))
}

/// Lets the bridge answer ARP requests of pods for other pods of this node.
pub(crate) fn enable_proxy_arp(bridge: &str) -> Result<(), NetworkError> {
    links::set_sysctl(&format!("net/ipv4/conf/{bridge}/proxy_arp_pvlan"), "1")?;
    // By default, the answer is delayed by up to 0.8 seconds.
    links::set_sysctl(&format!("net/ipv4/neigh/{bridge}/proxy_delay"), "0")
}

/// Creates or repairs the link of one pod.
pub(crate) async fn attach_pod(
    network: &NodeNetwork,
    pod_id: &str,
    address: Ipv4Addr,
    namespace: NetworkNamespace,
) -> Result<(), NetworkError> {
    let index = match find_pod_link(network, pod_id, address, &namespace).await? {
        Some(index) => {
            limit_pod_mtu(&namespace, network.bridge.pod_mtu()).await?;
            index
        }
        None => create_pod_link(network, pod_id, address, &namespace).await?,
    };
    let handle = &network.handle;
    let port = LinkUnspec::new_with_index(index)
        .alias(format_lease_alias(pod_id, address))
        .controller(network.bridge.index)
        .up();
    handle
        .link()
        .set(port.build())
        .execute()
        .await
        .with_context(|| format!("attach {pod_id} to the bridge"))?;
    configure_bridge_port(handle, index, network.isolates_pods).await?;
    let (prefix_len, gateway) = (network.config.pod_cidr.prefix_len(), network.config.pod_gateway());
    let ipv6_address = network.config.ipv6_pod_address(address);
    namespace
        .run_inside(move |handle| async move {
            configure_pod_interface(&handle, address, prefix_len, gateway).await?;
            match ipv6_address {
                Some(address) => ipv6::configure_pod_interface(&handle, POD_INTERFACE, address).await,
                None => Ok(()),
            }
        })
        .await
}

/// Lets a pod send only from its own addresses.
pub(crate) async fn restrict_pod(
    network: &NodeNetwork,
    address: Ipv4Addr,
    namespace: &NetworkNamespace,
) -> Result<(), NetworkError> {
    let ipv6_address = network.config.ipv6_pod_address(address);
    let restrict = move |_| async move {
        restrict_sources(POD_INTERFACE, address, ipv6_address).await.map_err(NetworkError::SourceRule)
    };
    namespace.run_inside(restrict).await
}

/// Lowers the MTU of a running pod, whose large packets would otherwise depend on path MTU discovery.
pub(crate) async fn limit_pod_mtu(namespace: &NetworkNamespace, mtu: u32) -> Result<(), NetworkError> {
    let limit = move |handle: Handle| async move {
        let link = links::get_link(&handle, POD_INTERFACE).await?;
        if links::link_mtu(&link) <= Some(mtu) {
            return Ok(());
        }
        let change = LinkUnspec::new_with_index(link.header.index).mtu(mtu).build();
        handle.link().set(change).execute().await.with_context(|| format!("set the MTU of a pod to {mtu}"))
    };
    namespace.run_inside(limit).await
}

/// Returns the index of the pod's interface on the host if it is connected to `namespace` and has `address`.
/// Otherwise the veth pair is deleted.
async fn find_pod_link(
    network: &NodeNetwork,
    pod_id: &str,
    address: Ipv4Addr,
    namespace: &NetworkNamespace,
) -> Result<Option<u32>, NetworkError> {
    let name = host_interface_name(pod_id);
    let Some(link) = links::find_link(&network.handle, &name).await? else { return Ok(None) };
    let index = link.header.index;
    let lease = links::link_alias(&link).and_then(parse_lease_alias);
    if lease.as_ref().is_some_and(|(owner, _)| owner != pod_id) {
        return Err(NetworkError::InterfaceConflict { name, why: "another pod's" });
    }
    let is_usable = lease.is_some_and(|(_, lease_address)| lease_address == address)
        && namespace
            .run_inside(move |handle| async move {
                let pod_interface = links::find_link(&handle, POD_INTERFACE).await?;
                Ok(pod_interface.as_ref().and_then(links::veth_peer_index) == Some(index))
            })
            .await?;
    if is_usable {
        return Ok(Some(index));
    }
    links::delete_link(&network.handle, index).await?;
    Ok(None)
}

async fn create_pod_link(
    network: &NodeNetwork,
    pod_id: &str,
    address: Ipv4Addr,
    namespace: &NetworkNamespace,
) -> Result<u32, NetworkError> {
    let (name, mtu) = (host_interface_name(pod_id), network.bridge.pod_mtu());
    // The pod's interface is created directly in the pod's namespace with its final name, so a failure leaves
    // nothing to clean up.
    let pod_interface = LinkMessageBuilder::<LinkUnspec>::new()
        .name(POD_INTERFACE)
        .address(mac_address_for(address).to_vec())
        .mtu(mtu)
        .setns_by_fd(namespace.raw_fd())
        .build();
    let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
        .name(name.clone())
        .mtu(mtu)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(pod_interface)))
        .build();
    network
        .handle
        .link()
        .add(pair)
        .execute()
        .await
        .with_context(|| format!("create the veth pair of {pod_id}"))?;
    Ok(links::get_link(&network.handle, &name).await?.header.index)
}

/// Configures the pod's interface. Must run in the pod's network namespace.
async fn configure_pod_interface(
    handle: &Handle,
    address: Ipv4Addr,
    prefix_len: u8,
    gateway: Ipv4Addr,
) -> Result<(), NetworkError> {
    // In hairpin mode, an interface receives its own neighbour solicitations, which duplicate address
    // detection would take for a conflict. Errors are ignored: without IPv6 in the kernel there is nothing to
    // disable, and /proc/sys can be read-only.
    let _ = links::set_sysctl("net/ipv6/conf/eth0/accept_dad", "0");
    links::configure_namespace_interface(handle, POD_INTERFACE, address, prefix_len, gateway).await
}

/// Deletes the pod's interface on the host, which also removes the one in the pod.
pub(crate) async fn detach_pod(handle: &Handle, pod_id: &str) -> Result<(), NetworkError> {
    let Some(link) = links::find_link(handle, &host_interface_name(pod_id)).await? else { return Ok(()) };
    match links::link_alias(&link).and_then(parse_lease_alias) {
        Some((owner, _)) if owner != pod_id => Ok(()),
        _ => links::delete_link(handle, link.header.index).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_ids_cannot_contain_spaces_or_slashes() {
        for valid in ["a", "3f0c9a", "kube-system_dns.1", "uid:7"] {
            assert!(validate_pod_id(valid).is_ok(), "{valid}");
        }
        for invalid in ["", "a b", "a/b", "ä", "a\n", &"a".repeat(129)] {
            assert!(matches!(validate_pod_id(invalid), Err(NetworkError::InvalidPodId(_))), "{invalid}");
        }
    }

    #[test]
    fn lease_can_be_read_back_from_its_alias() {
        let address = Ipv4Addr::new(10, 1, 3, 7);
        assert_eq!(parse_lease_alias(&format_lease_alias("pod-1", address)), Some(("pod-1".into(), address)));
        for alias in
            ["", "uplink", "bramble pod-1", "bramble pod-1 10.1.3", "bramble a 10.1.3.7 b", "x a 10.1.3.7"]
        {
            assert_eq!(parse_lease_alias(alias), None, "{alias}");
        }
    }

    #[test]
    fn interface_names_are_unique_and_short_enough() {
        let names: std::collections::BTreeSet<_> =
            (0..1000).map(|n| host_interface_name(&format!("pod-{n}"))).collect();
        assert_eq!(names.len(), 1000);
        assert!(names.iter().all(|name| name.len() == links::INTERFACE_NAME_LEN));
    }
}
