//! Manages the routes of this crate, which are recognised by their protocol number. Only routes that differ
//! are changed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use futures::TryStreamExt;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use nix::errno::Errno;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType, RouteVia,
};
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::NetworkError;
use crate::error::{NetlinkContext, has_errno, ignore_missing};

/// The protocol number of all routes that this crate adds. No routing daemon uses it.
pub(crate) const ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(98);
const TABLE_LOCAL: u32 = 255;
/// The routing table for packets to which no rule applies.
pub(crate) const MAIN_TABLE: u32 = 254;
/// The metrics of fallback routes, which the kernel uses only without a better one. They also tell the two kinds apart.
const SERVICE_FALLBACK_METRIC: u32 = 4096;
const POD_FALLBACK_METRIC: u32 = 4097;
/// The index of `lo`, which is the same in every network namespace.
const LOOPBACK_INDEX: u32 = 1;

/// The next hop for packets to the pods of another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextHop {
    /// For an IPv6 network, this is a link-local address.
    pub(crate) gateway: IpAddr,
    pub(crate) interface_index: u32,
    /// The source address for the node's own packets, if other nodes might be unable to reply to the address of the
    /// interface.
    pub(crate) source: Option<IpAddr>,
}

/// The route that the kernel selects for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KernelRoute {
    pub(crate) interface_index: u32,
    pub(crate) has_gateway: bool,
}

/// Asks the kernel how it would reach an address. Returns `None` if the address is unreachable or local.
pub(crate) async fn look_up_route(
    handle: &Handle,
    address: IpAddr,
) -> Result<Option<KernelRoute>, NetworkError> {
    let prefix_len = if address.is_ipv4() { 32 } else { 128 };
    let query = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(address, prefix_len)
        .map_err(invalid_route)?
        .build();
    match handle.route().get(query).execute().try_next().await {
        Ok(route) => Ok(route.as_ref().and_then(parse_kernel_route)),
        Err(error)
            if [Errno::ENETUNREACH, Errno::EHOSTUNREACH, Errno::EACCES, Errno::EINVAL, Errno::ENETDOWN]
                .iter()
                .any(|errno| has_errno(&error, *errno)) =>
        {
            Ok(None)
        }
        Err(error) => Err(error).with_context(|| format!("look up the route to {address}")),
    }
}

fn parse_kernel_route(route: &RouteMessage) -> Option<KernelRoute> {
    let (gateway, interface_index) = parse_gateway_and_interface(route);
    let interface_index = interface_index.filter(|_| route.header.kind == RouteType::Unicast)?;
    Some(KernelRoute { interface_index, has_gateway: gateway.is_some() })
}

pub(crate) fn parse_gateway_and_interface(route: &RouteMessage) -> (Option<IpAddr>, Option<u32>) {
    let mut gateway_and_interface = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => {
                gateway_and_interface.0 = Some(IpAddr::V4(*address))
            }
            RouteAttribute::Gateway(RouteAddress::Inet6(address)) => {
                gateway_and_interface.0 = Some(IpAddr::V6(*address))
            }
            RouteAttribute::Via(RouteVia::Inet6(address)) => {
                gateway_and_interface.0 = Some(IpAddr::V6(*address))
            }
            RouteAttribute::Oif(index) => gateway_and_interface.1 = Some(*index),
            _ => {}
        }
    }
    gateway_and_interface
}

/// Builds a route to a network through a gateway.
fn route_via(
    destination: IpNet,
    gateway: IpAddr,
    interface: u32,
) -> Result<RouteMessageBuilder<IpAddr>, NetworkError> {
    let route = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(destination.network(), destination.prefix_len())
        .and_then(|route| route.gateway(gateway))
        .map_err(invalid_route)?;
    Ok(route.protocol(RouteProtocol::Static).output_interface(interface))
}

/// Builds a route to a network through another node, which may be outside the subnet of the interface.
pub(crate) fn route_via_node(
    destination: IpNet,
    gateway: IpAddr,
    interface: u32,
) -> Result<RouteMessageBuilder<IpAddr>, NetworkError> {
    let route = route_via(destination, gateway, interface)?;
    // An IPv6 gateway is a link-local address, which needs no flag.
    Ok(if gateway.is_ipv4() { route.onlink() } else { route })
}

/// All addresses of the same IP version.
pub(crate) fn default_destination(address: IpAddr) -> IpNet {
    match address {
        IpAddr::V4(_) => IpNet::V4(Ipv4Net::default()),
        IpAddr::V6(_) => IpNet::V6(Ipv6Net::default()),
    }
}

/// Sets the default route of a routing table for the IP version of the gateway.
pub(crate) async fn set_default_route(
    handle: &Handle,
    table: u32,
    gateway: IpAddr,
    interface: u32,
) -> Result<(), NetworkError> {
    let route = route_via(default_destination(gateway), gateway, interface)?.table_id(table).build();
    let result = handle.route().add(route).replace().execute().await;
    result.with_context(|| format!("set the default route via {gateway} in table {table}"))
}

/// Routes packets for the service CIDR to the namespace of the cluster IPs. While that namespace is missing,
/// as during a restart of the agent, a fallback route rejects the packets instead of letting them leave the
/// node.
pub(crate) async fn route_service_cidr(
    handle: &Handle,
    service_cidr: impl Into<IpNet>,
    gateway: impl Into<IpAddr>,
    interface: u32,
) -> Result<(), NetworkError> {
    let service_cidr = service_cidr.into();
    for route in list_own_routes(handle, address_family(&service_cidr)).await? {
        // A stale route is from an earlier configuration.
        let is_stale = route.header.kind == RouteType::Unreachable
            && !is_pod_fallback(&route)
            && route_destination(&route) != Some(service_cidr);
        if is_stale {
            delete_route(handle, route).await?;
        }
    }
    add_fallback_route(handle, service_cidr, SERVICE_FALLBACK_METRIC).await?;
    let route = route_via(service_cidr, gateway.into(), interface)?.build();
    handle.route().add(route).replace().execute().await.with_context(|| format!("route {service_cidr}"))
}

/// Rejects packets to pods whose node has no route. They would otherwise leave by the default route.
pub(crate) async fn reject_unrouted_pods(
    handle: &Handle,
    cluster_cidrs: &[IpNet],
) -> Result<(), NetworkError> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        for route in list_own_routes(handle, family).await?.into_iter().filter(is_pod_fallback) {
            if route_destination(&route).is_none_or(|network| !cluster_cidrs.contains(&network)) {
                delete_route(handle, route).await?;
            }
        }
    }
    for network in cluster_cidrs {
        add_fallback_route(handle, *network, POD_FALLBACK_METRIC).await?;
    }
    Ok(())
}

fn is_pod_fallback(route: &RouteMessage) -> bool {
    route.attributes.contains(&RouteAttribute::Priority(POD_FALLBACK_METRIC))
}

async fn add_fallback_route(handle: &Handle, network: IpNet, metric: u32) -> Result<(), NetworkError> {
    let fallback = RouteMessageBuilder::<IpAddr>::new()
        .destination_prefix(network.network(), network.prefix_len())
        .map_err(invalid_route)?
        .kind(RouteType::Unreachable)
        .protocol(ROUTE_PROTOCOL)
        .priority(metric)
        .build();
    let result = handle.route().add(fallback).replace().execute().await;
    result.with_context(|| format!("add the fallback route for {network}"))
}

/// Makes every address of an IP version local to this node in a separate routing table.
pub(crate) async fn make_all_addresses_local_in_table(
    handle: &Handle,
    family: AddressFamily,
    table: u8,
) -> Result<(), NetworkError> {
    let mut route = RouteMessageBuilder::<IpAddr>::new()
        .table_id(table.into())
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .protocol(ROUTE_PROTOCOL)
        .output_interface(LOOPBACK_INDEX)
        .build();
    route.header.address_family = family;
    let result = handle.route().add(route).replace().execute().await;
    result.with_context(|| format!("make all addresses local in table {table}"))
}

/// Makes exactly `addresses` local to this network namespace, in addition to the network of
/// [`make_network_local`].
pub(crate) async fn set_local_addresses(
    handle: &Handle,
    addresses: &BTreeSet<Ipv4Addr>,
) -> Result<(), NetworkError> {
    let mut missing_addresses: BTreeSet<IpNet> =
        addresses.iter().map(|address| Ipv4Net::from(*address).into()).collect();
    let routes = list_own_routes(handle, AddressFamily::Inet).await?;
    for route in routes.into_iter().filter(is_local_address_route) {
        if route_destination(&route).is_none_or(|host| !missing_addresses.remove(&host)) {
            delete_route(handle, route).await?;
        }
    }
    for host in missing_addresses {
        add_local_route(handle, host).await?;
    }
    Ok(())
}

fn is_local_address_route(route: &RouteMessage) -> bool {
    route.header.kind == RouteType::Local
        && route_destination(route).is_some_and(|network| network.prefix_len() == network.max_prefix_len())
}

/// Makes a whole network local to this network namespace, so that any of its addresses can be bound. The
/// network of an earlier configuration is removed.
pub(crate) async fn make_network_local(
    handle: &Handle,
    network: impl Into<IpNet>,
) -> Result<(), NetworkError> {
    let network = network.into();
    let mut exists = false;
    let is_local_network_route =
        |route: &RouteMessage| route.header.kind == RouteType::Local && !is_local_address_route(route);
    let routes = list_own_routes(handle, address_family(&network)).await?;
    for route in routes.into_iter().filter(is_local_network_route) {
        if route_destination(&route) == Some(network) {
            exists = true;
        } else {
            delete_route(handle, route).await?;
        }
    }
    if exists { Ok(()) } else { add_local_route(handle, network).await }
}

async fn add_local_route(handle: &Handle, network: IpNet) -> Result<(), NetworkError> {
    let route = RouteMessageBuilder::<IpAddr>::new()
        .table_id(TABLE_LOCAL)
        .kind(RouteType::Local)
        .scope(RouteScope::Host)
        .protocol(ROUTE_PROTOCOL)
        .destination_prefix(network.network(), network.prefix_len())
        .map_err(invalid_route)?
        .output_interface(LOOPBACK_INDEX)
        .build();
    handle.route().add(route).replace().execute().await.with_context(|| format!("make {network} local"))
}

pub(crate) async fn remove_own_routes(handle: &Handle) -> Result<(), NetworkError> {
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        for route in list_own_routes(handle, family).await? {
            delete_route(handle, route).await?;
        }
    }
    Ok(())
}

/// Changes the routes to other nodes until they match `next_hops`. All changes are tried, and the first error
/// is returned.
pub(crate) async fn reconcile_node_routes(
    handle: &Handle,
    next_hops: &BTreeMap<IpNet, NextHop>,
) -> Result<(), NetworkError> {
    let mut current_next_hops = BTreeMap::new();
    let mut outcome = Ok(());
    let mut routes = list_own_routes(handle, AddressFamily::Inet).await?;
    routes.extend(list_own_routes(handle, AddressFamily::Inet6).await?);
    for route in routes.into_iter().filter(|route| route.header.kind == RouteType::Unicast) {
        let Some(network) = route_destination(&route) else { continue };
        if next_hops.contains_key(&network) {
            current_next_hops.insert(network, parse_next_hop(&route));
        } else {
            outcome = outcome.and(delete_route(handle, route).await);
        }
    }
    for (network, next_hop) in next_hops {
        if current_next_hops.get(network) != Some(&Some(*next_hop)) {
            outcome = outcome.and(set_node_route(handle, *network, next_hop).await);
        }
    }
    outcome
}

async fn set_node_route(handle: &Handle, network: IpNet, next_hop: &NextHop) -> Result<(), NetworkError> {
    let mut route =
        route_via_node(network, next_hop.gateway, next_hop.interface_index)?.protocol(ROUTE_PROTOCOL);
    if let Some(source) = next_hop.source {
        route = route.pref_source(source).map_err(invalid_route)?;
    }
    let result = handle.route().add(route.build()).replace().execute().await;
    result.with_context(|| format!("route {network} via {}", next_hop.gateway))
}

fn invalid_route(error: impl Display) -> NetworkError {
    NetworkError::InvalidConfig(error.to_string())
}

fn address_family(network: &IpNet) -> AddressFamily {
    match network {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    }
}

pub(crate) async fn delete_route(handle: &Handle, route: RouteMessage) -> Result<(), NetworkError> {
    ignore_missing(handle.route().del(route).execute().await).with_context(|| "remove a route".into())
}

fn parse_next_hop(route: &RouteMessage) -> Option<NextHop> {
    let (Some(gateway), Some(interface)) = parse_gateway_and_interface(route) else { return None };
    let source = route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::PrefSource(address) => to_ip_address(address),
        _ => None,
    });
    Some(NextHop { gateway, interface_index: interface, source })
}

/// Returns `None` for a default route.
pub(crate) fn route_destination(route: &RouteMessage) -> Option<IpNet> {
    route.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(address) => {
            IpNet::new(to_ip_address(address)?, route.header.destination_prefix_length).ok()
        }
        _ => None,
    })
}

fn to_ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}

async fn list_own_routes(handle: &Handle, family: AddressFamily) -> Result<Vec<RouteMessage>, NetworkError> {
    let mut routes = list_routes(handle, family).await?;
    routes.retain(|route| route.header.protocol == ROUTE_PROTOCOL);
    Ok(routes)
}

/// Lists the routes of an IP version in all tables.
pub(crate) async fn list_routes(
    handle: &Handle,
    family: AddressFamily,
) -> Result<Vec<RouteMessage>, NetworkError> {
    let mut query = RouteMessageBuilder::<IpAddr>::new().build();
    (query.header.address_family, query.header.table) = (family, RouteHeader::RT_TABLE_UNSPEC);
    let mut routes: Vec<RouteMessage> =
        handle.route().get(query).execute().try_collect().await.with_context(|| "list the routes".into())?;
    // A kernel without IPv6 returns the IPv4 routes instead.
    routes.retain(|route| route.header.address_family == family);
    // The kernel also lists what it has cached for single destinations, such as their path MTU.
    routes.retain(|route| !route.header.flags.contains(RouteFlags::Cloned));
    Ok(routes)
}
