//! Describes the machine's own interfaces and addresses, which other programs configure.

use std::net::IpAddr;

use ipnet::IpNet;
use rtnetlink::Handle;
use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkLayerType, LinkMessage};

use crate::NetworkError;
use crate::kernel::links;

/// Used if the MTU of the node's interface is unknown.
pub(crate) const DEFAULT_MTU: u32 = 1500;
/// The longest lifetime of a floating address in seconds. DHCPv6 and the DHCP servers of some clouds also assign
/// addresses with a host prefix, but for much longer.
const MAX_FLOATING_LIFETIME: u32 = 60;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostInterface {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mtu: u32,
    /// Whether the interface carries IP packets inside other packets, as those of WireGuard and Tailscale do.
    pub(crate) is_tunnel: bool,
    /// False without ARP. The gateway of a route then has no effect on where a packet goes.
    pub(crate) has_neighbours: bool,
}

impl HostInterface {
    fn parse(link: &LinkMessage) -> Self {
        use LinkLayerType::{Ip6gre, Ipgre, Sit, Tunnel, Tunnel6};
        let link_layer = link.header.link_layer_type;
        Self {
            index: link.header.index,
            name: links::link_name(link).unwrap_or_default().to_owned(),
            // The MTU of `lo` is 64 KiB, which no real network supports.
            mtu: links::link_mtu(link).filter(|mtu| (576..=9216).contains(mtu)).unwrap_or(DEFAULT_MTU),
            is_tunnel: matches!(link_layer, LinkLayerType::None | Tunnel | Tunnel6 | Sit | Ipgre | Ip6gre),
            has_neighbours: !link.header.flags.intersects(LinkFlags::Noarp | LinkFlags::Pointopoint),
        }
    }
}

pub(crate) async fn list_interfaces(handle: &Handle) -> Result<Vec<HostInterface>, NetworkError> {
    Ok(links::list_links(handle).await?.iter().map(HostInterface::parse).collect())
}

/// Returns `None` if no interface has the address.
pub(crate) async fn find_interface_with_address(
    handle: &Handle,
    address: IpAddr,
) -> Result<Option<HostInterface>, NetworkError> {
    let addresses = links::list_addresses(handle).await?;
    let Some(message) = addresses.iter().find(|message| links::parse_local_ip(message) == Some(address))
    else {
        return Ok(None);
    };
    Ok(list_interfaces(handle).await?.into_iter().find(|interface| interface.index == message.header.index))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MachineAddress {
    pub address: IpAddr,
    pub network: IpNet,
    pub interface_index: u32,
    /// Whether the address moves between nodes: it has a host prefix, and expires unless it is renewed within a minute.
    pub is_floating: bool,
    /// Whether its interface is a tunnel, such as that of WireGuard or Tailscale.
    pub is_on_tunnel: bool,
    pub is_on_wifi: bool,
    /// False while its interface has no cable or access point.
    pub has_carrier: bool,
    /// How often its interface has got or lost the carrier.
    pub carrier_changes: u32,
}

pub async fn list_machine_addresses() -> Result<Vec<MachineAddress>, NetworkError> {
    let (handle, _connection) = &crate::open_netlink().await?;
    let all_links = links::list_links(handle).await?;
    let describe = |message: &AddressMessage| {
        let address = links::parse_local_ip(message)?;
        let link = all_links.iter().find(|link| link.header.index == message.header.index)?;
        let interface = HostInterface::parse(link);
        let carrier_changes = link.attributes.iter().find_map(|attribute| match attribute {
            LinkAttribute::CarrierChanges(count) => Some(*count),
            _ => None,
        });
        Some(MachineAddress {
            address,
            network: IpNet::new(address, message.header.prefix_len).ok()?.trunc(),
            interface_index: interface.index,
            is_floating: is_floating(message),
            is_on_tunnel: interface.is_tunnel,
            is_on_wifi: is_wifi_interface(&interface.name),
            has_carrier: link.header.flags.contains(LinkFlags::LowerUp),
            carrier_changes: carrier_changes.unwrap_or_default(),
        })
    };
    Ok(links::list_addresses(handle).await?.iter().filter_map(describe).collect())
}

/// Whether an interface is a Wi-Fi device. The kernel and udev begin the names of these devices with `wl`, and sysfs
/// identifies a device that the user has renamed.
pub fn is_wifi_interface(name: &str) -> bool {
    name.starts_with("wl") || std::path::Path::new("/sys/class/net").join(name).join("phy80211").exists()
}

fn is_floating(message: &AddressMessage) -> bool {
    let host_prefix_len =
        if links::parse_local_ip(message).is_some_and(|ip| ip.is_ipv4()) { 32 } else { 128 };
    let expires_soon = |attribute: &AddressAttribute| match attribute {
        AddressAttribute::CacheInfo(lifetimes) => lifetimes.ifa_valid <= MAX_FLOATING_LIFETIME,
        _ => false,
    };
    message.header.prefix_len == host_prefix_len && message.attributes.iter().any(expires_soon)
}
