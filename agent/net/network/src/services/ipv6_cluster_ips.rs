//! Serves the IPv6 addresses of services in the namespace of the cluster IPs, next to the IPv4 ones.

use std::net::Ipv6Addr;

use ipnet::Ipv6Net;
use rtnetlink::Handle;

use crate::kernel::links;
use crate::routing::routes;
use crate::services::cluster_ip_namespace::{
    ClusterIpNamespace, NODE_SIDE_INTERFACE, SERVICE_SIDE_INTERFACE,
};
use crate::{NetworkError, ipv6};

/// The link-local addresses of the two veth interfaces, which the routes need.
const NODE_SIDE_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x62, 1);
const SERVICE_SIDE_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0x62, 2);
const VETH_PREFIX_LEN: u8 = 64;

impl ClusterIpNamespace {
    /// Also routes packets for an IPv6 service CIDR to this namespace, where all its addresses can be bound.
    /// [`ClusterIpNamespace::connect_service_cidr`] must be called first.
    pub async fn connect_ipv6_service_cidr(&self, service_cidr: Ipv6Net) -> Result<(), NetworkError> {
        let (handle, _connection) = &crate::open_netlink().await?;
        let index = configure_interface(handle, NODE_SIDE_INTERFACE, NODE_SIDE_ADDRESS).await?;
        self.namespace()
            .run_inside(move |handle| async move {
                let index =
                    configure_interface(&handle, SERVICE_SIDE_INTERFACE, SERVICE_SIDE_ADDRESS).await?;
                routes::set_default_route(&handle, routes::MAIN_TABLE, NODE_SIDE_ADDRESS.into(), index)
                    .await?;
                // For IPv6, a local route alone does not allow sockets to bind its addresses.
                links::set_sysctl("net/ipv6/ip_nonlocal_bind", "1")?;
                routes::make_network_local(&handle, service_cidr).await
            })
            .await?;
        routes::route_service_cidr(handle, service_cidr, SERVICE_SIDE_ADDRESS, index).await
    }
}

async fn configure_interface(handle: &Handle, name: &str, address: Ipv6Addr) -> Result<u32, NetworkError> {
    let index = links::get_link(handle, name).await?.header.index;
    ipv6::prepare_own_interface(name)?;
    links::set_only_address(handle, index, address, VETH_PREFIX_LEN).await?;
    Ok(index)
}
