//! Keeps names resolvable on a node that is its own name server.
//!
//! If Pi-hole runs with the network of a node, DHCP also gives this node its own address as the name server. While the pod
//! is down, the node could then not even pull the pod's image. So it asks its router.

use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use network::NODE_DNS_ADDRESS;

/// Returns the default gateway if one of the servers is this node, and is down. Servers with a loopback address do not count,
/// because resolvers such as dnscrypt-proxy are there to keep queries from the router.
pub fn find_fallback_server(servers: &[IpAddr]) -> Option<IpAddr> {
    servers.iter().find(|server| !server.is_loopback() && is_local_address(**server))?;
    let gateway = parse_default_gateway(&read_to_string("/proc/net/route").ok()?)?.into();
    // The router must not overtake a running Pi-hole that is slow: the router blocks nothing, and lacks the local names.
    (!servers.contains(&gateway) && !is_local_server_running()).then_some(gateway)
}

/// Whether a program on this node receives DNS queries from the network.
fn is_local_server_running() -> bool {
    ["/proc/net/udp", "/proc/net/udp6"].iter().flat_map(read_to_string).any(|table| has_dns_socket(&table))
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
fn parse_default_gateway(routes: &str) -> Option<Ipv4Addr> {
    routes.lines().find_map(|line| {
        let mut addresses = line.split_whitespace().skip(1).map(parse_hex_address);
        let (destination, gateway) = (addresses.next()??, addresses.next()??);
        (destination.is_unspecified() && !gateway.is_unspecified()).then_some(gateway)
    })
}

fn has_dns_socket(sockets: &str) -> bool {
    let mut addresses =
        sockets.lines().filter_map(|line| line.split_whitespace().nth(1)?.strip_suffix(":0035"));
    addresses.any(|address| !parse_hex_address(address).is_some_and(|address| address.is_loopback()))
}

fn parse_hex_address(text: &str) -> Option<Ipv4Addr> {
    Some(u32::from_str_radix(text, 16).ok()?.to_ne_bytes().into())
}
