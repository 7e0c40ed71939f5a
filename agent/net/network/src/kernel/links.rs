//! Reads and configures network interfaces: loopback, the bridge, addresses, MTUs and sysctls.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::TryStreamExt;
use ipnet::Ipv4Net;
use nix::errno::Errno;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use rtnetlink::{Handle, LinkBridge, LinkUnspec};

use crate::NetworkError;
use crate::error::{NetlinkContext, has_errno, ignore_missing};
use crate::routing::routes;

/// The IPv6 addresses of the interface by which other nodes reach this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeIpv6Addresses {
    pub link_local: Option<Ipv6Addr>,
    /// An address for clients outside the cluster. A home network without IPv6 has none.
    pub global: Option<Ipv6Addr>,
}

/// All interfaces of this crate on the host have names with this prefix. In those of pods, a hash follows.
pub(crate) const INTERFACE_PREFIX: &str = sys::CLUSTER_INTERFACE_PREFIX;
pub(crate) const WIREGUARD_INTERFACE: &str = "bramble.wg";
pub(crate) const IP_FORWARD_SYSCTL: &str = "net/ipv4/ip_forward";
/// The kernel's limit for interface names, without the terminating zero.
pub(crate) const INTERFACE_NAME_LEN: usize = 15;

/// Derives a locally administered MAC address from an IP address. Nodes can compute each other's address, and
/// if a new pod reuses an IP address, the neighbour caches of others stay valid.
pub(crate) fn mac_address_for(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x0a, 0x62, a, b, c, d]
}

/// The bridge that connects the pods of this node.
#[derive(Debug)]
pub(crate) struct PodBridge {
    pub(crate) index: u32,
    /// The MTU of new pods. It is lower than the node's while VXLAN is in use.
    pod_mtu: AtomicU32,
}

impl PodBridge {
    /// Creates the bridge, or corrects the existing one.
    pub(crate) async fn create_or_update(
        handle: &Handle,
        name: &str,
        gateway: Ipv4Addr,
        cidr: Ipv4Net,
        mtu: u32,
    ) -> Result<PodBridge, NetworkError> {
        if find_link(handle, name).await?.is_none() {
            let result = handle.link().add(LinkBridge::new(name).build()).execute().await;
            result.with_context(|| format!("create the bridge {name}"))?;
        }
        let link = get_link(handle, name).await?;
        if link_kind(&link) != Some(&InfoKind::Bridge) {
            return Err(NetworkError::InterfaceConflict { name: name.to_owned(), why: "not a bridge" });
        }
        let index = link.header.index;
        // Without an explicit MAC address, a bridge uses the lowest one of its ports, which changes with the
        // ports.
        bring_link_up(handle, &link, mac_address_for(gateway), mtu)
            .await
            .with_context(|| format!("set up the bridge {name}"))?;
        set_only_address(handle, index, gateway, cidr.prefix_len()).await?;
        Ok(PodBridge { index, pod_mtu: AtomicU32::new(mtu) })
    }

    pub(crate) fn pod_mtu(&self) -> u32 {
        self.pod_mtu.load(Ordering::Relaxed)
    }

    /// Changes the MTU of the bridge and of new pods.
    pub(crate) async fn set_pod_mtu(&self, handle: &Handle, mtu: u32) -> Result<(), NetworkError> {
        if self.pod_mtu() != mtu {
            let change = LinkUnspec::new_with_index(self.index).mtu(mtu).build();
            handle
                .link()
                .set(change)
                .execute()
                .await
                .with_context(|| format!("set the bridge's MTU to {mtu}"))?;
            self.pod_mtu.store(mtu, Ordering::Relaxed);
        }
        Ok(())
    }
}

pub(crate) async fn find_link(handle: &Handle, name: &str) -> Result<Option<LinkMessage>, NetworkError> {
    match handle.link().get().match_name(name).execute().try_next().await {
        Ok(link) => Ok(link),
        Err(error) if has_errno(&error, Errno::ENODEV) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("look up the interface {name}")),
    }
}

/// Returns a link that must exist.
pub(crate) async fn get_link(handle: &Handle, name: &str) -> Result<LinkMessage, NetworkError> {
    find_link(handle, name).await?.ok_or_else(|| NetworkError::InterfaceMissing(name.to_owned()))
}

pub(crate) async fn list_links(handle: &Handle) -> Result<Vec<LinkMessage>, NetworkError> {
    handle.link().get().execute().try_collect().await.with_context(|| "list the interfaces".into())
}

/// Deletes a link. It is not an error if the link does not exist.
pub(crate) async fn delete_link(handle: &Handle, index: u32) -> Result<(), NetworkError> {
    ignore_missing(handle.link().del(index).execute().await)
        .with_context(|| format!("delete interface {index}"))
}

/// It is not an error if the interface does not exist.
pub(crate) async fn delete_link_by_name(handle: &Handle, name: &str) -> Result<(), NetworkError> {
    match find_link(handle, name).await? {
        Some(link) => delete_link(handle, link.header.index).await,
        None => Ok(()),
    }
}

pub(crate) fn link_kind(link: &LinkMessage) -> Option<&InfoKind> {
    link_infos(link).find_map(|info| match info {
        LinkInfo::Kind(kind) => Some(kind),
        _ => None,
    })
}

/// The attributes that depend on the kind of the link.
pub(crate) fn link_infos(link: &LinkMessage) -> impl Iterator<Item = &LinkInfo> {
    link.attributes.iter().flat_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => infos.as_slice(),
        _ => &[],
    })
}

pub(crate) fn link_mtu(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Mtu(mtu) => Some(*mtu),
        _ => None,
    })
}

pub(crate) fn link_name(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name.as_str()),
        _ => None,
    })
}

/// Whether this crate created the link.
pub(crate) fn is_own_link(link: &LinkMessage) -> bool {
    link_name(link).is_some_and(|name| name.starts_with(INTERFACE_PREFIX))
}

pub(crate) fn link_alias(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::IfAlias(alias) => Some(alias.as_str()),
        _ => None,
    })
}

pub(crate) fn veth_peer_index(link: &LinkMessage) -> Option<u32> {
    link.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Link(index) => Some(*index),
        _ => None,
    })
}

/// Brings a link up with this MAC address and MTU. An unchanged address is not set, because the kernel would still
/// delete all neighbours of the link.
pub(crate) async fn bring_link_up(
    handle: &Handle,
    link: &LinkMessage,
    mac_address: [u8; 6],
    mtu: u32,
) -> Result<(), rtnetlink::Error> {
    let mut change = LinkUnspec::new_with_index(link.header.index).mtu(mtu).up();
    if !link.attributes.contains(&LinkAttribute::Address(mac_address.to_vec())) {
        change = change.address(mac_address.to_vec());
    }
    handle.link().set(change.build()).execute().await
}

pub(crate) async fn set_link_up(handle: &Handle, index: u32) -> Result<(), rtnetlink::Error> {
    handle.link().set(LinkUnspec::new_with_index(index).up().build()).execute().await
}

pub(crate) async fn bring_loopback_up(handle: &Handle) -> Result<(), NetworkError> {
    let change = LinkUnspec::new_with_name("lo").up().build();
    handle.link().set(change).execute().await.with_context(|| "bring lo up".into())
}

/// Makes `address` the only address of its IP version that a link has. Link-local IPv6 addresses stay: the kernel needs
/// them to find neighbours.
pub(crate) async fn set_only_address(
    handle: &Handle,
    index: u32,
    address: impl Into<IpAddr>,
    prefix_len: u8,
) -> Result<(), NetworkError> {
    let address = address.into();
    let mut exists = false;
    for message in list_addresses(handle).await?.into_iter().filter(|m| m.header.index == index) {
        match parse_local_ip(&message) {
            Some(ip) if ip == address && message.header.prefix_len == prefix_len => exists = true,
            Some(ip) if ip.is_ipv4() == address.is_ipv4() && !is_ipv6_link_local(ip) => {
                ignore_missing(handle.address().del(message).execute().await)
                    .with_context(|| format!("remove the address {ip}"))?;
            }
            _ => {}
        }
    }
    if exists { Ok(()) } else { add_address(handle, index, address, prefix_len).await }
}

/// It is not an error if the link has the address already.
pub(crate) async fn add_address(
    handle: &Handle,
    index: u32,
    address: IpAddr,
    prefix_len: u8,
) -> Result<(), NetworkError> {
    let mut request = handle.address().add(index, address, prefix_len).replace();
    if address.is_ipv6() {
        // The address is usable at once, without a search for duplicates.
        request.message_mut().header.flags.insert(AddressHeaderFlags::Nodad);
    }
    request.execute().await.with_context(|| format!("add the address {address}"))
}

fn is_ipv6_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

pub(crate) async fn list_addresses(handle: &Handle) -> Result<Vec<AddressMessage>, NetworkError> {
    handle.address().get().execute().try_collect().await.with_context(|| "list the addresses".into())
}

/// Whether a link is the interface of a pod on the host.
pub(crate) fn is_pod_link(link: &LinkMessage) -> bool {
    let is_pod_link_name = |name: &str| {
        name.len() == INTERFACE_NAME_LEN
            && name
                .strip_prefix(INTERFACE_PREFIX)
                .is_some_and(|suffix| suffix.bytes().all(|b| b.is_ascii_hexdigit()))
    };
    link_kind(link) == Some(&InfoKind::Veth) && link_name(link).is_some_and(is_pod_link_name)
}

/// Lists the IP addresses of this network namespace. The kernel also gives each pod's interface on the host a link-local
/// address, which is left out: nothing uses it, and it would change the addresses of the node with each pod.
pub(crate) async fn list_local_ips(handle: &Handle) -> Result<BTreeSet<IpAddr>, NetworkError> {
    let links = list_links(handle).await?;
    let pod_links = links.iter().filter(|link| is_pod_link(link));
    let pod_link_indices: BTreeSet<u32> = pod_links.map(|link| link.header.index).collect();
    let mut addresses = list_addresses(handle).await?;
    addresses.retain(|message| !pod_link_indices.contains(&message.header.index));
    Ok(addresses.iter().filter_map(parse_local_ip).collect())
}

pub(crate) fn parse_local_ip(message: &AddressMessage) -> Option<IpAddr> {
    let find_attribute = |parse_attribute: fn(&AddressAttribute) -> Option<IpAddr>| {
        message.attributes.iter().find_map(parse_attribute)
    };
    find_attribute(|attribute| match attribute {
        AddressAttribute::Local(address) => Some(*address),
        _ => None,
    })
    .or_else(|| {
        find_attribute(|attribute| match attribute {
            AddressAttribute::Address(address) => Some(*address),
            _ => None,
        })
    })
}

/// The addresses of all interfaces except `lo` and those of this crate.
async fn list_external_addresses(handle: &Handle) -> Result<Vec<AddressMessage>, NetworkError> {
    let is_excluded = |link: &&LinkMessage| is_own_link(link) || link_name(link) == Some("lo");
    let links = list_links(handle).await?;
    let excluded_indices: Vec<u32> = links.iter().filter(is_excluded).map(|link| link.header.index).collect();
    let mut addresses = list_addresses(handle).await?;
    addresses.retain(|message| !excluded_indices.contains(&message.header.index));
    Ok(addresses)
}

/// The IPv4 networks of all interfaces except `lo` and those of this crate.
pub(crate) async fn connected_networks(handle: &Handle) -> Result<Vec<Ipv4Net>, NetworkError> {
    let addresses = list_external_addresses(handle).await?;
    let networks = addresses.iter().filter_map(|message| match parse_local_ip(message) {
        Some(IpAddr::V4(address)) => Ipv4Net::new(address, message.header.prefix_len).ok(),
        _ => None,
    });
    Ok(networks.collect())
}

/// The IPv6 addresses of all interfaces except `lo` and those of this crate.
pub(crate) async fn external_ipv6_addresses(handle: &Handle) -> Result<Vec<Ipv6Addr>, NetworkError> {
    let addresses = list_external_addresses(handle).await?;
    let ipv6_addresses = addresses.iter().filter_map(|message| match parse_local_ip(message) {
        Some(IpAddr::V6(address)) => Some(address),
        _ => None,
    });
    Ok(ipv6_addresses.collect())
}

/// Returns the IPv6 addresses of the interface that has the node's address.
pub(crate) async fn node_ipv6_addresses(
    handle: &Handle,
    node_ip: IpAddr,
) -> Result<NodeIpv6Addresses, NetworkError> {
    Ok(select_ipv6_addresses(&list_addresses(handle).await?, node_ip))
}

/// Among several global addresses, unique local ones are preferred, because a provider can assign others at any time.
/// Temporary addresses are left out.
fn select_ipv6_addresses(addresses: &[AddressMessage], node_ip: IpAddr) -> NodeIpv6Addresses {
    let Some(node_address) = addresses.iter().find(|message| parse_local_ip(message) == Some(node_ip)) else {
        return NodeIpv6Addresses::default();
    };
    let mut ipv6_addresses: Vec<(bool, u8, Ipv6Addr)> = addresses
        .iter()
        .filter(|message| message.header.index == node_address.header.index && !is_unsuitable(message))
        .filter_map(|message| match parse_local_ip(message)? {
            IpAddr::V6(address) => Some((!address.is_unique_local(), message.header.prefix_len, address)),
            IpAddr::V4(_) => None,
        })
        .collect();
    // A virtual address that moves between nodes has the prefix length 128, and comes last.
    ipv6_addresses.sort_unstable();
    let find_address = |is_link_local| {
        let mut addresses = ipv6_addresses.iter().map(|(_, _, address)| *address);
        addresses.find(|address| address.is_unicast_link_local() == is_link_local)
    };
    NodeIpv6Addresses { link_local: find_address(true), global: find_address(false) }
}

/// Whether an IPv6 address is temporary, outdated or a duplicate.
fn is_unsuitable(message: &AddressMessage) -> bool {
    // The kernel marks temporary addresses as secondary.
    let unsuitable_flags = AddressFlags::Secondary | AddressFlags::Deprecated | AddressFlags::Dadfailed;
    address_flags(message).intersects(unsuitable_flags)
}

pub(crate) fn address_flags(message: &AddressMessage) -> AddressFlags {
    let flags = message.attributes.iter().find_map(|attribute| match attribute {
        AddressAttribute::Flags(flags) => Some(*flags),
        _ => None,
    });
    flags.unwrap_or_else(AddressFlags::empty)
}

/// Configures a network namespace whose only connection to the outside is the interface `name`: sets its
/// address and the default route.
pub(crate) async fn configure_namespace_interface(
    handle: &Handle,
    name: &str,
    address: Ipv4Addr,
    prefix_len: u8,
    gateway: Ipv4Addr,
) -> Result<(), NetworkError> {
    bring_loopback_up(handle).await?;
    let index = get_link(handle, name).await?.header.index;
    set_link_up(handle, index).await.with_context(|| format!("bring {name} up"))?;
    set_only_address(handle, index, address, prefix_len).await?;
    routes::set_default_route(handle, routes::MAIN_TABLE, gateway.into(), index).await
}

/// Lets the node forward packets between its pods and other networks.
pub(crate) fn enable_ip_forwarding() -> Result<(), NetworkError> {
    set_sysctl(IP_FORWARD_SYSCTL, "1")
}

/// Keeps conntrack from losing track of connections that still work. The sysctls exist once a packet rule uses conntrack.
pub(crate) fn configure_conntrack() {
    let settings = [
        // Segments outside of the window would be neither translated nor routed back to the forwarder, and the host that
        // gets them would reset the connection.
        ("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
        // A half-closed connection would be forgotten after a minute without data. This is kube-proxy's value.
        ("net/netfilter/nf_conntrack_tcp_timeout_close_wait", "3600"),
    ];
    for (name, value) in settings {
        if let Err(error) = set_sysctl(name, value) {
            tracing::warn!(%error, "cannot configure conntrack");
        }
    }
}

/// Sets a sysctl in the network namespace of the calling thread. An unchanged value is not written, because
/// /proc/sys can be read-only.
pub(crate) fn set_sysctl(name: &str, value: &str) -> Result<(), NetworkError> {
    if read_sysctl(name)? == value {
        return Ok(());
    }
    let path = PathBuf::from("/proc/sys").join(name);
    std::fs::write(&path, value).map_err(|error| NetworkError::file_access("write", &path, error))
}

/// Reads a sysctl in the network namespace of the calling thread.
pub(crate) fn read_sysctl(name: &str) -> Result<String, NetworkError> {
    let path = PathBuf::from("/proc/sys").join(name);
    let value = std::fs::read_to_string(&path);
    Ok(value.map_err(|error| NetworkError::file_access("read", &path, error))?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address_message(index: u32, address: &str, flags: AddressFlags) -> AddressMessage {
        let (address, prefix_len) = address.split_once('/').unwrap();
        let mut message = AddressMessage::default();
        (message.header.index, message.header.prefix_len) = (index, prefix_len.parse().unwrap());
        message.attributes =
            vec![AddressAttribute::Address(address.parse().unwrap()), AddressAttribute::Flags(flags)];
        message
    }

    #[test]
    fn stable_ipv6_address_of_node_is_selected() {
        let none = AddressFlags::empty();
        let mut addresses = vec![
            address_message(2, "192.168.1.7/24", none),
            address_message(3, "fd99::7/64", none),
            address_message(2, "fe80::7/64", none),
        ];
        let select = |addresses: &[AddressMessage]| {
            let NodeIpv6Addresses { link_local, global } =
                select_ipv6_addresses(addresses, "192.168.1.7".parse().unwrap());
            assert_eq!(link_local, Some("fe80::7".parse().unwrap()));
            global.map(|address| address.to_string())
        };
        assert_eq!(select(&addresses), None);
        addresses.push(address_message(2, "2001:db8::9/128", none));
        addresses.push(address_message(2, "2001:db8::1/64", AddressFlags::Secondary));
        addresses.push(address_message(2, "2001:db8::7/64", none));
        assert_eq!(select(&addresses).unwrap(), "2001:db8::7");
        addresses.push(address_message(2, "fd00::6/64", AddressFlags::Deprecated));
        addresses.push(address_message(2, "fd00::7/64", none));
        assert_eq!(select(&addresses).unwrap(), "fd00::7");
        let other_node = select_ipv6_addresses(&addresses, "192.168.1.8".parse().unwrap());
        assert_eq!(other_node, NodeIpv6Addresses::default());
    }

    #[test]
    fn mac_address_contains_ip_address() {
        assert_eq!(mac_address_for(Ipv4Addr::new(10, 1, 3, 7)), [0x0a, 0x62, 10, 1, 3, 7]);
    }
}
