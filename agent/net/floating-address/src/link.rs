//! Reads the interface that has this node's address, and puts the cluster address on it.

use std::net::IpAddr;
use std::time::Duration;

use futures::TryStreamExt;
use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo};
use rtnetlink::packet_route::link::{LinkAttribute, LinkLayerType};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteHeader, RouteMessage};
use rtnetlink::{Handle, RouteMessageBuilder};
use tokio::task::JoinSet;

use crate::error::AddressError;
use crate::frames::{LinkHost, MacAddress};

/// The interface that has this node's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeLink {
    pub(crate) index: u32,
    pub(crate) host: LinkHost,
    pub(crate) is_wifi: bool,
    /// The addresses of the interface with their prefix lengths.
    pub(crate) addresses: Vec<IpNet>,
    /// The gateway of the default route, if that is on this link.
    pub(crate) router: Option<IpAddr>,
    /// The MAC addresses of this machine in the same network. Ethernet and Wi-Fi both answer for all its addresses.
    pub(crate) own_macs: Vec<MacAddress>,
}

impl NodeLink {
    pub(crate) fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.addresses
            .iter()
            .filter(|address| address.prefix_len() < address.max_prefix_len())
            .map(IpNet::trunc)
    }

    /// Whether a machine on this link can have the address.
    pub(crate) fn is_on_link(&self, address: IpAddr) -> bool {
        let is_reserved = |network: &IpNet| address == network.network() || address == network.broadcast();
        self.networks().any(|network| network.contains(&address) && !is_reserved(&network))
    }

    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|own| own.addr() == address)
    }
}

struct EthernetInterface {
    name: String,
    mac: MacAddress,
}

/// A netlink connection, which ends when it is dropped.
pub(crate) struct Netlink {
    handle: Handle,
    _connection: JoinSet<()>,
}

impl Netlink {
    pub(crate) fn open() -> Result<Self, AddressError> {
        let (connection, handle, _) =
            rtnetlink::new_connection().map_err(AddressError::socket("open a netlink socket"))?;
        Ok(Self { handle, _connection: JoinSet::from_iter([connection]) })
    }

    pub(crate) async fn read_link(&self, node_address: IpAddr) -> Result<NodeLink, AddressError> {
        let messages = self.handle.address().get().execute().try_collect::<Vec<_>>().await;
        let messages = messages.map_err(AddressError::netlink("list the addresses of this node"))?;
        let all_addresses: Vec<(u32, IpNet)> = messages
            .iter()
            .filter_map(|message| Some((message.header.index, parse_address(message)?)))
            .collect();
        let own = all_addresses.iter().find(|(_, address)| address.addr() == node_address);
        let (index, network) = *own.ok_or(AddressError::InterfaceMissing(node_address))?;
        let EthernetInterface { name, mac } =
            self.read_interface(index).await?.ok_or(AddressError::NotEthernet(node_address))?;
        let mut own_macs = vec![mac];
        for (other_index, address) in &all_addresses {
            if *other_index != index && network.contains(&address.addr()) {
                own_macs.extend(self.read_interface(*other_index).await?.map(|other| other.mac));
            }
        }
        Ok(NodeLink {
            index,
            host: LinkHost { address: node_address, mac },
            is_wifi: network::is_wifi_interface(&name),
            addresses: all_addresses
                .iter()
                .filter(|(i, _)| *i == index)
                .map(|(_, address)| *address)
                .collect(),
            router: self.read_router(index, node_address).await?,
            own_macs,
        })
    }

    /// Returns the MAC addresses of all interfaces of this machine.
    pub(crate) async fn list_macs(&self) -> Result<Vec<MacAddress>, AddressError> {
        let links = self.handle.link().get().execute().try_collect::<Vec<_>>().await;
        let links = links.map_err(AddressError::netlink("list the interfaces of this node"))?;
        let macs =
            links.into_iter().flat_map(|link| link.attributes).filter_map(|attribute| match attribute {
                LinkAttribute::Address(bytes) => bytes.try_into().ok().map(MacAddress),
                _ => None,
            });
        Ok(macs.collect())
    }

    /// Returns `None` for an interface without Ethernet frames, such as that of a VPN.
    async fn read_interface(&self, index: u32) -> Result<Option<EthernetInterface>, AddressError> {
        let link = self.handle.link().get().match_index(index).execute().try_next().await;
        let link = link.map_err(AddressError::netlink("read an interface"))?;
        let link = link.filter(|link| link.header.link_layer_type == LinkLayerType::Ether);
        let (mut name, mut mac) = (String::new(), None);
        for attribute in link.into_iter().flat_map(|link| link.attributes) {
            match attribute {
                LinkAttribute::IfName(text) => name = text,
                LinkAttribute::Address(bytes) => mac = bytes.try_into().ok().map(MacAddress),
                _ => {}
            }
        }
        Ok(mac.map(|mac| EthernetInterface { name, mac }))
    }

    async fn read_router(&self, index: u32, node_address: IpAddr) -> Result<Option<IpAddr>, AddressError> {
        let request = match node_address {
            IpAddr::V4(_) => RouteMessageBuilder::<std::net::Ipv4Addr>::new().build(),
            IpAddr::V6(_) => RouteMessageBuilder::<std::net::Ipv6Addr>::new().build(),
        };
        let routes = self.handle.route().get(request).execute().try_collect::<Vec<_>>().await;
        let routes = routes.map_err(AddressError::netlink("list the routes of this node"))?;
        // All nodes have to choose the same router.
        Ok(routes.iter().filter_map(|route| default_gateway(route, index)).min())
    }

    /// Adds an address that the kernel removes after `lifetime`, or renews it.
    pub(crate) async fn add_address(
        &self,
        index: u32,
        address: IpAddr,
        lifetime: Duration,
    ) -> Result<(), AddressError> {
        let mut request =
            self.handle.address().add(index, address, IpNet::from(address).prefix_len()).replace();
        let mut lifetimes = CacheInfo::default();
        // With a preferred lifetime of 0, the node's own connections do not use the address as their source.
        lifetimes.ifa_valid = u32::try_from(lifetime.as_secs()).unwrap_or(u32::MAX);
        let attributes = &mut request.message_mut().attributes;
        attributes.retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
        attributes.extend([
            AddressAttribute::CacheInfo(lifetimes),
            AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute),
        ]);
        request.execute().await.map_err(AddressError::netlink("add the address to the interface"))
    }

    pub(crate) async fn remove_address(&self, index: u32, address: IpAddr) -> Result<(), AddressError> {
        let prefix_len = IpNet::from(address).prefix_len();
        let message = self.handle.address().add(index, address, prefix_len).message_mut().clone();
        let result = self.handle.address().del(message).execute().await;
        result.map_err(AddressError::netlink("remove the address from the interface"))
    }
}

fn parse_address(message: &AddressMessage) -> Option<IpNet> {
    // `Address` is the peer's if there is also `Local`, which follows it.
    let address = message.attributes.iter().rev().find_map(|attribute| match attribute {
        AddressAttribute::Local(address) | AddressAttribute::Address(address) => Some(*address),
        _ => None,
    });
    IpNet::new(address?, message.header.prefix_len).ok()
}

fn default_gateway(route: &RouteMessage, index: u32) -> Option<IpAddr> {
    let is_default = route.header.destination_prefix_length == 0
        && route.header.table == RouteHeader::RT_TABLE_MAIN
        && route.attributes.contains(&RouteAttribute::Oif(index));
    route.attributes.iter().filter(|_| is_default).find_map(|attribute| match attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(address)) => Some((*address).into()),
        RouteAttribute::Gateway(RouteAddress::Inet6(address)) => Some((*address).into()),
        _ => None,
    })
}
