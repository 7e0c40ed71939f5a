//! Connects this node to others with VXLAN devices, without multicast or learning. The MAC address of each tunnel
//! endpoint is derived from that node's pod CIDR, so the nodes need not exchange it.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures::TryStreamExt;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::{Handle, LinkVxlan};

use crate::error::{NetlinkContext, ignore_missing};
use crate::kernel::links::{self, mac_address_for};
use crate::{NetworkConfig, NetworkError, ipv6};

/// The name of a VXLAN device, and the number that distinguishes its packets from those of others.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VxlanDevice {
    pub(crate) name: &'static str,
    network_id: u32,
}

/// Connects the pods of nodes that are behind a router.
pub(crate) const POD_TUNNEL: VxlanDevice = VxlanDevice { name: "bramble.vx", network_id: 1 };
/// See [`client_tunnel`](crate::services::client_tunnel).
pub(crate) const CLIENT_TUNNEL: VxlanDevice = VxlanDevice { name: "bramble.client", network_id: 2 };

/// Maps the gateway of another node's pods to the address of that node.
pub(crate) type TunnelEndpoints = BTreeMap<Ipv4Addr, IpAddr>;

/// The next hop of IPv6 packets to the node with this gateway. No interface has this address: it only leads to the
/// gateway's MAC address.
pub(crate) fn ipv6_next_hop(gateway: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).to_bits() | u128::from(gateway.to_bits()))
}

/// The network that carries the outer packets of [`CLIENT_TUNNEL`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct TunnelUnderlay {
    /// If this is true, the tunnel connects the gateways of the pods instead of the nodes' addresses, so that its packets
    /// are encrypted like those of pods.
    pub(crate) is_pod_network: bool,
    pub(crate) mtu: u32,
}

impl TunnelUnderlay {
    pub(crate) fn endpoint(self, node_address: IpAddr, gateway: Ipv4Addr) -> IpAddr {
        if self.is_pod_network { gateway.into() } else { node_address }
    }
}

/// Creates or corrects the VXLAN device, and returns its index. `local_address` is the source of its outer packets.
pub(crate) async fn ensure_vxlan_device(
    handle: &Handle,
    config: &NetworkConfig,
    device: VxlanDevice,
    local_address: IpAddr,
    mtu: u32,
) -> Result<u32, NetworkError> {
    let mut link = links::find_link(handle, device.name).await?;
    if let Some(outdated_link) =
        link.as_ref().filter(|link| !has_vxlan_config(link, config, device, local_address))
    {
        links::delete_link(handle, outdated_link.header.index).await?;
        link = None;
    }
    let link = match link {
        Some(link) => link,
        None => create_vxlan_device(handle, config, device, local_address).await?,
    };
    links::bring_link_up(handle, &link, mac_address_for(config.pod_gateway()), mtu)
        .await
        .with_context(|| format!("set up {}", device.name))?;
    if config.ipv6.is_some() {
        ipv6::prepare_own_interface(device.name)?;
    }
    Ok(link.header.index)
}

async fn create_vxlan_device(
    handle: &Handle,
    config: &NetworkConfig,
    device: VxlanDevice,
    local_address: IpAddr,
) -> Result<LinkMessage, NetworkError> {
    let link = LinkVxlan::new(device.name, device.network_id).port(config.vxlan_port).learning(false);
    let link = match local_address {
        IpAddr::V4(address) => link.local(address),
        IpAddr::V6(address) => link.local6(address),
    };
    handle.link().add(link.build()).execute().await.with_context(|| format!("create {}", device.name))?;
    links::get_link(handle, device.name).await
}

/// Whether an existing device was created with this configuration, which cannot be changed later.
fn has_vxlan_config(
    link: &LinkMessage,
    config: &NetworkConfig,
    device: VxlanDevice,
    local_address: IpAddr,
) -> bool {
    let data: Vec<&InfoVxlan> = links::link_infos(link)
        .flat_map(|info| match info {
            LinkInfo::Data(InfoData::Vxlan(data)) => data.as_slice(),
            _ => &[],
        })
        .collect();
    let local_address = match local_address {
        IpAddr::V4(address) => InfoVxlan::Local(address),
        IpAddr::V6(address) => InfoVxlan::Local6(address),
    };
    links::link_kind(link) == Some(&InfoKind::Vxlan)
        && [InfoVxlan::Id(device.network_id), InfoVxlan::Port(config.vxlan_port), local_address]
            .iter()
            .all(|attribute| data.contains(&attribute))
}

/// Makes `endpoints` the only tunnel endpoints of the VXLAN device.
pub(crate) async fn reconcile_tunnel_endpoints(
    handle: &Handle,
    config: &NetworkConfig,
    index: u32,
    endpoints: &TunnelEndpoints,
) -> Result<(), NetworkError> {
    let mut outcome = Ok(());
    for family in [AddressFamily::Inet, AddressFamily::Inet6, AddressFamily::Bridge] {
        for message in list_permanent_neighbours(handle, index, family).await? {
            if !is_neighbour_of_endpoint(&message, endpoints) {
                let result = handle.neighbours().del(message).execute().await;
                outcome =
                    outcome.and(ignore_missing(result).with_context(|| "remove a tunnel endpoint".into()));
            }
        }
    }
    for (gateway, address) in endpoints {
        outcome = outcome.and(set_tunnel_endpoint(handle, index, *gateway, *address).await);
        if config.ipv6.is_some() {
            outcome =
                outcome.and(set_neighbour(handle, index, ipv6_next_hop(*gateway).into(), *gateway).await);
        }
    }
    outcome
}

async fn set_tunnel_endpoint(
    handle: &Handle,
    index: u32,
    gateway: Ipv4Addr,
    node_ip: IpAddr,
) -> Result<(), NetworkError> {
    set_neighbour(handle, index, gateway.into(), gateway).await?;
    let mac = mac_address_for(gateway);
    let forwarding_entry =
        handle.neighbours().add_bridge(index, &mac).destination(node_ip).flags(NeighbourFlags::Own).replace();
    forwarding_entry.execute().await.with_context(|| format!("set the tunnel endpoint {node_ip}"))
}

/// Maps a next hop to the MAC address of the node with this gateway.
async fn set_neighbour(
    handle: &Handle,
    index: u32,
    next_hop: IpAddr,
    gateway: Ipv4Addr,
) -> Result<(), NetworkError> {
    let mac = mac_address_for(gateway);
    let neighbour = handle.neighbours().add(index, next_hop).link_layer_address(&mac).replace();
    neighbour.execute().await.with_context(|| format!("set the neighbour {next_hop}"))
}

/// Lists the permanent neighbour entries of the device, with only those attributes that are needed to delete
/// them.
async fn list_permanent_neighbours(
    handle: &Handle,
    index: u32,
    family: AddressFamily,
) -> Result<Vec<NeighbourMessage>, NetworkError> {
    let neighbours: Vec<NeighbourMessage> = handle
        .neighbours()
        .get()
        .set_address_family(family)
        .execute()
        .try_collect()
        .await
        .with_context(|| "list the neighbours".into())?;
    let is_permanent = |message: &NeighbourMessage| {
        message.header.ifindex == index && message.header.state == NeighbourState::Permanent
    };
    Ok(neighbours
        .into_iter()
        .filter(is_permanent)
        .map(|mut message| {
            message.attributes.retain(|attribute| {
                matches!(
                    attribute,
                    NeighbourAttribute::Destination(_) | NeighbourAttribute::LinkLayerAddress(_)
                )
            });
            message
        })
        .collect())
}

fn is_neighbour_of_endpoint(message: &NeighbourMessage, endpoints: &TunnelEndpoints) -> bool {
    let (mut address, mut mac) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(destination) => address = ip_address_of(destination),
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = Some(bytes.as_slice()),
            _ => {}
        }
    }
    endpoints.iter().any(|(gateway, node_address)| {
        let expected_address = match message.header.family {
            AddressFamily::Inet => IpAddr::V4(*gateway),
            AddressFamily::Inet6 => IpAddr::V6(ipv6_next_hop(*gateway)),
            _ => *node_address,
        };
        address == Some(expected_address) && mac == Some(&mac_address_for(*gateway))
    })
}

fn ip_address_of(destination: &NeighbourAddress) -> Option<IpAddr> {
    match destination {
        NeighbourAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        NeighbourAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        // Forwarding entries have the family `Bridge`, so only the length shows the version of their address.
        NeighbourAddress::Other(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes.as_slice()).map(IpAddr::from);
            ipv4.or_else(|_| <[u8; 16]>::try_from(bytes.as_slice()).map(IpAddr::from)).ok()
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::{Emitable, Parseable};

    use super::*;

    const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 1, 1, 1);

    /// A forwarding entry as it is parsed from the kernel's answer.
    fn listed_forwarding_entry(node_address: IpAddr) -> NeighbourMessage {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.attributes = vec![
            NeighbourAttribute::Destination(node_address.into()),
            NeighbourAttribute::LinkLayerAddress(mac_address_for(GATEWAY).to_vec()),
        ];
        let mut bytes = vec![0; message.buffer_len()];
        message.emit(&mut bytes);
        NeighbourMessage::parse(bytes.as_slice()).unwrap()
    }

    #[test]
    fn forwarding_entry_is_kept_until_its_node_has_another_address() {
        for addresses in [["172.16.2.2", "172.16.2.99"], ["2001:db8::2", "2001:db8::99"]] {
            let [current, previous] = addresses.map(|address| address.parse::<IpAddr>().unwrap());
            let endpoints = TunnelEndpoints::from([(GATEWAY, current)]);
            assert!(is_neighbour_of_endpoint(&listed_forwarding_entry(current), &endpoints));
            assert!(!is_neighbour_of_endpoint(&listed_forwarding_entry(previous), &endpoints));
        }
    }
}
