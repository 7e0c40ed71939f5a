//! Opens the sockets on which clients arrive.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use crate::protocol::rules::Protocol;

const LISTEN_BACKLOG: i32 = 1024;
/// How long a connection is idle before keepalive probes are sent. The kernel's default of two hours would keep
/// the connections of dead clients too long.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The time between two keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 3;

/// Opens a socket on which clients of a protocol arrive, in the network namespace of the calling thread.
pub(crate) fn open_listening_socket(protocol: Protocol, address: SocketAddr) -> io::Result<OwnedFd> {
    match protocol {
        Protocol::Tcp => open_tcp_listener(address),
        Protocol::Udp => open_udp_socket(address),
    }
}

/// Opens a listening TCP socket. Accepted sockets inherit its options.
pub(crate) fn open_tcp_listener(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = open_socket(address, SocketType::STREAM)?;
    // Connections of an earlier listener may still be open.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    // The sender has already delayed small packets.
    sockopt::set_tcp_nodelay(&socket, true)?;
    set_keepalive(&socket)?;
    bind(&socket, &address)?;
    listen(&socket, LISTEN_BACKLOG)?;
    Ok(socket)
}

pub(crate) fn open_udp_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = open_socket(address, SocketType::DGRAM)?;
    bind(&socket, &address)?;
    Ok(socket)
}

fn open_socket(address: SocketAddr, kind: SocketType) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    if address.is_ipv6() {
        // Another socket can serve the same port on the IPv4 addresses.
        sockopt::set_ipv6_v6only(&socket, true)?;
    }
    Ok(socket)
}

/// Lets the kernel detect that the other side has vanished.
pub(crate) fn set_keepalive(socket: impl AsFd) -> Result<(), Errno> {
    sockopt::set_socket_keepalive(&socket, true)?;
    sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(&socket, KEEPALIVE_PROBES)
}
