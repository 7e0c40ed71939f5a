//! Opens sockets to endpoints. If possible, they have the client's address, so that the endpoint sees the real
//! client.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use nix::libc;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use sys::set_socket_option;

use crate::protocol::settings::ForwarderSettings;

/// Whether connections can reuse the local ports of closed ones after a second instead of a minute. The kernel recognizes
/// late packets by their timestamps. 0: no, 1: yes, 2 (the default): only on the loopback interface.
const PORT_REUSE_SETTING: &str = "/proc/sys/net/ipv4/tcp_tw_reuse";

/// Enables the reuse of local ports, unless the user has disabled it. Otherwise, 28,000 short connections within a minute
/// from one address to one endpoint would use up all ports.
pub(crate) fn enable_port_reuse() {
    let is_default = fs::read_to_string(PORT_REUSE_SETTING).is_ok_and(|value| value.trim() == "2");
    if is_default && let Err(error) = fs::write(PORT_REUSE_SETTING, "1") {
        tracing::debug!(%error, "cannot enable the reuse of local ports");
    }
}

/// Whether the client is a pod that uses its link-local address, by which its egress policies do not recognize it. `socket`
/// is the one at which the client has arrived.
pub(crate) fn is_link_local_pod(socket: impl AsFd, client: SocketAddr, settings: &ForwarderSettings) -> bool {
    let SocketAddr::V6(ipv6_client) = client else { return false };
    ipv6_client.ip().is_unicast_link_local()
        && !settings.is_node_address(client.ip())
        && rustix::net::netdevice::index_to_name(socket, ipv6_client.scope_id())
            .map_or(true, |name| name.starts_with(sys::CLUSTER_INTERFACE_PREFIX))
}

/// Opens a socket for connections from a client to an endpoint. It is not connected yet.
pub(crate) fn open_endpoint_socket(
    client: IpAddr,
    endpoint: SocketAddr,
    kind: SocketType,
    settings: &ForwarderSettings,
) -> io::Result<OwnedFd> {
    let family = if endpoint.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    if let Some(source) = settings.preserved_client_address(client, endpoint.ip()) {
        bind_to_client_address(&socket, source, settings.client_address_mark)?;
    } else if kind == SocketType::STREAM && !settings.home_network.may_hide_client(client, endpoint) {
        return Err(io::Error::other("the endpoint would take the client for a node"));
    } else if let Some(mark) = settings.client_mark(client, endpoint.ip()) {
        set_socket_option(&socket, libc::SOL_SOCKET, libc::SO_MARK, mark)?;
    }
    Ok(socket)
}

/// Binds a socket to the address of another machine. Replies to that address must be routed back to this node.
fn bind_to_client_address(socket: &OwnedFd, client: IpAddr, mark: u32) -> io::Result<()> {
    match client {
        IpAddr::V4(_) => set_socket_option(socket, libc::SOL_IP, libc::IP_TRANSPARENT, 1)?,
        IpAddr::V6(_) => set_socket_option(socket, libc::SOL_IPV6, libc::IPV6_TRANSPARENT, 1)?,
    }
    sys::defer_port_selection(socket)?;
    if mark != 0 {
        set_socket_option(socket, libc::SOL_SOCKET, libc::SO_MARK, mark)?;
    }
    Ok(rustix::net::bind(socket, &SocketAddr::new(client, 0))?)
}
