//! Keeps names resolvable on a node that is its own name server.
//!
//! If Pi-hole runs with the network of a node, DHCP also gives this node its own address as the name server. While the pod
//! is down, the node could then not even pull the pod's image. So it asks its router.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use network::NODE_DNS_ADDRESS;
use procfs::net::{route, udp, udp6};

/// Returns the default gateway if one of the servers is this node, and is down. Servers with a loopback address do not count,
/// because resolvers such as dnscrypt-proxy are there to keep queries from the router.
pub fn find_fallback_server(servers: &[IpAddr]) -> Option<IpAddr> {
    servers.iter().find(|server| !server.is_loopback() && is_local_address(**server))?;
    let gateway = find_default_gateway()?.into();
    // The router must not overtake a running Pi-hole that is slow: the router blocks nothing, and lacks the local names.
    (!servers.contains(&gateway) && !is_local_server_running()).then_some(gateway)
}

/// Whether a program on this node receives DNS queries from the network.
fn is_local_server_running() -> bool {
    let mut addresses = [udp(), udp6()].into_iter().flatten().flatten().map(|socket| socket.local_address);
    addresses.any(|address| address.port() == NODE_DNS_ADDRESS.port() && !address.ip().is_loopback())
}

/// The kernel selects a local address as the source of packets to that address. No packet is sent.
fn is_local_address(address: IpAddr) -> bool {
    let find_source = || {
        let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.connect((address, NODE_DNS_ADDRESS.port()))?;
        socket.local_addr()
    };
    find_source().is_ok_and(|source| source.ip() == address)
}

/// The kernel lists the route with the lowest metric first.
fn find_default_gateway() -> Option<Ipv4Addr> {
    let defaults = route().ok()?.into_iter().filter(|route| route.mask.is_unspecified());
    defaults.map(|route| route.gateway).find(|gateway| !gateway.is_unspecified())
}
