//! Restores what connects a node with its own pods and cluster IPs, after a hardening script, a VPN client or a network
//! manager has changed it.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope};
use rtnetlink::{Handle, RouteMessageBuilder};

use crate::error::NetlinkContext;
use crate::kernel::links;
use crate::routing::routes;
use crate::services::cluster_ip_namespace::{
    NODE_SIDE_ADDRESS, NODE_SIDE_INTERFACE, SERVICE_SIDE_ADDRESS, VETH_PREFIX_LEN,
};
use crate::{NetworkError, NodeNetwork};

pub(crate) async fn restore_local_routing(network: &NodeNetwork) -> Result<(), NetworkError> {
    let (handle, config) = (&network.handle, &network.config);
    if links::read_sysctl(links::IP_FORWARD_SYSCTL)? != "1" {
        links::enable_ip_forwarding()?;
        tracing::warn!("restored net.ipv4.ip_forward=1, which another program changed");
    }
    if !is_routed_to(handle, config.pod_cidr, network.bridge.index).await? {
        let gateway = Ipv4Net::new_assert(config.pod_gateway(), config.pod_cidr.prefix_len());
        reconnect_link(handle, network.bridge.index, gateway).await?;
    }
    if let Some(link) = links::find_link(handle, NODE_SIDE_INTERFACE).await?
        && !is_routed_to(handle, config.service_cidr, link.header.index).await?
    {
        reconnect_link(handle, link.header.index, Ipv4Net::new_assert(NODE_SIDE_ADDRESS, VETH_PREFIX_LEN))
            .await?;
        routes::route_service_cidr(handle, config.service_cidr, SERVICE_SIDE_ADDRESS, link.header.index)
            .await?;
    }
    Ok(())
}

/// A direct route to another interface counts too, because a LAN that overlaps the range must keep its route.
async fn is_routed_to(handle: &Handle, range: Ipv4Net, index: u32) -> Result<bool, NetworkError> {
    let Some(address) = range.hosts().next_back() else { return Ok(true) };
    let route = routes::look_up_route(handle, address.into()).await?;
    Ok(route.is_some_and(|route| route.interface_index == index || !route.has_gateway))
}

async fn reconnect_link(handle: &Handle, index: u32, address: Ipv4Net) -> Result<(), NetworkError> {
    let describe = || format!("restore the route to {}", address.trunc());
    links::set_link_up(handle, index).await.with_context(describe)?;
    links::add_address(handle, index, address.addr().into(), address.prefix_len()).await?;
    // The kernel removes this route with the address, as it removes its own route.
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .destination_prefix(address.network(), address.prefix_len())
        .pref_source(address.addr())
        .output_interface(index)
        .scope(RouteScope::Link)
        .protocol(RouteProtocol::Kernel);
    handle.route().add(route.build()).replace().execute().await.with_context(describe)
}
