//! Resolves `bramble.local` on the LAN with multicast DNS (RFC 6762). Every node responds with the cluster
//! address, or else with its own if it may vote. Users need not know any address, and the nodes find each other again if all their addresses have
//! changed. The names of sites, such as `shopping.local`, get the same address.
//!
//! This is a small part of what the crate `mdns-sd` does, so it is not used.
//!
//! All nodes share the records, so the cache-flush bit is never set. The names of single machines are left to
//! systemd-resolved or avahi, which use the same port.

pub(crate) mod lookup;
mod records;
pub(crate) mod responder;
mod site_plans;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::OwnedFd;
use std::time::Duration;

use hickory_proto::op::Message;
use problem_kinds::scale_problem_delay;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::wire::decode_message;
pub use lookup::discover_nodes;
use responder::{MdnsPlan, MdnsResponder, NameConflicts};
pub use site_plans::MulticastNames;

/// As the destination of a message, this address stands for the groups of both families.
const MDNS_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
const MDNS_IPV6_GROUP: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// The hop limit of all packets (RFC 6762, section 11).
const MDNS_HOP_LIMIT: u8 = 255;
/// The delay after a socket error. The network may be down, or the address of the node may have changed.
const SOCKET_RETRY_DELAY: Duration = Duration::from_secs(5);
const TAKEN_NAME_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_MDNS_PACKET_LEN: usize = 9000;

/// Responds to queries on the interface that has `own_address`. Never returns.
async fn run_mdns_responder(
    own_address: Ipv4Addr,
    mut plan: watch::Receiver<MdnsPlan>,
    conflicts: &watch::Sender<NameConflicts>,
) {
    loop {
        if let Err(error) = serve_mdns_queries(own_address, &mut plan, conflicts).await {
            tracing::debug!(%error, "cannot respond to multicast DNS queries");
        }
        sleep(SOCKET_RETRY_DELAY).await;
    }
}

async fn serve_mdns_queries(
    own_address: Ipv4Addr,
    plan: &mut watch::Receiver<MdnsPlan>,
    conflicts: &watch::Sender<NameConflicts>,
) -> io::Result<()> {
    let sockets = MdnsSockets::open(own_address).await?;
    let mut buffer = vec![0; MAX_MDNS_PACKET_LEN];
    // Two clusters that have given way to each other must not try again at the same moment.
    let retry_delay = scale_problem_delay(TAKEN_NAME_RETRY_DELAY).mul_f32(rand::random_range(0.8..1.2));
    let mut responder = MdnsResponder::new(plan.borrow_and_update().clone(), retry_delay, Instant::now());
    loop {
        for (message, destination) in responder.take_messages(Instant::now()) {
            sockets.send(&message, destination).await?;
        }
        let current = responder.conflicts();
        conflicts.send_if_modified(|reported| std::mem::replace(reported, current) != *reported);
        let deadline = responder.next_message_at();
        let (length, sender) = tokio::select! {
            packet = sockets.receive(&mut buffer) => packet?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => continue,
            Ok(()) = plan.changed() => {
                responder.set_plan(plan.borrow_and_update().clone(), Instant::now());
                continue;
            }
        };
        let Some(message) = decode_message(&buffer[..length]) else { continue };
        // All nodes have received the question. A random delay keeps them from responding at the same
        // moment (RFC 6762, section 6).
        let response_delay = Duration::from_millis(rand::random_range(20..120));
        responder.receive(&message, sender, Instant::now(), response_delay);
    }
}

struct MdnsSockets {
    ipv4: UdpSocket,
    /// The socket and its group. `None` if the kernel or the interface has no IPv6.
    ipv6: Option<(UdpSocket, SocketAddr)>,
}

impl MdnsSockets {
    async fn open(own_address: Ipv4Addr) -> io::Result<Self> {
        let socket = create_ipv4_socket(own_address)?;
        sockopt::set_ip_add_membership(&socket, MDNS_GROUP.ip(), &own_address)?;
        let ipv4 = bind_shared_port(socket, (Ipv4Addr::UNSPECIFIED, MDNS_GROUP.port()).into())?;
        let addresses = network::list_machine_addresses().await.map_err(io::Error::other)?;
        let own = addresses.iter().find(|other| other.address == own_address);
        let ipv6 = open_ipv6_socket(own.ok_or(io::ErrorKind::AddrNotAvailable)?.interface_index)
            .inspect_err(|error| tracing::debug!(%error, "cannot respond to multicast DNS over IPv6"));
        Ok(Self { ipv4, ipv6: ipv6.ok() })
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let Some((ipv6, _)) = &self.ipv6 else { return self.ipv4.recv_from(buffer).await };
        let socket = tokio::select! {
            result = self.ipv4.peek_sender() => result.map(|_| &self.ipv4)?,
            result = ipv6.peek_sender() => result.map(|_| ipv6)?,
        };
        socket.recv_from(buffer).await
    }

    /// Only a failed multicast over IPv4 is an error. Neither an unreachable client nor a link without an IPv6 address may
    /// pause the responder.
    async fn send(&self, message: &Message, destination: SocketAddr) -> io::Result<()> {
        let Ok(bytes) = message.to_vec() else { return Ok(()) };
        let is_multicast = destination == MDNS_GROUP.into();
        if let Some((socket, group)) = self.ipv6.as_ref().filter(|_| is_multicast || destination.is_ipv6()) {
            let _ = socket.send_to(&bytes, if is_multicast { *group } else { destination }).await;
        }
        if destination.is_ipv4()
            && let Err(error) = self.ipv4.send_to(&bytes, destination).await
            && is_multicast
        {
            return Err(error);
        }
        Ok(())
    }
}

fn create_socket(family: AddressFamily) -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(
        family,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?)
}

fn create_ipv4_socket(own_address: Ipv4Addr) -> io::Result<OwnedFd> {
    let socket = create_socket(AddressFamily::INET)?;
    sockopt::set_ip_multicast_if(&socket, &own_address)?;
    sockopt::set_ip_multicast_ttl(&socket, MDNS_HOP_LIMIT.into())?;
    Ok(socket)
}

/// The socket is bound to the group, so that packets from the internet to a public address of the node do not reach it.
fn open_ipv6_socket(interface_index: u32) -> io::Result<(UdpSocket, SocketAddr)> {
    let socket = create_socket(AddressFamily::INET6)?;
    sockopt::set_ipv6_multicast_hops(&socket, MDNS_HOP_LIMIT.into())?;
    sockopt::set_ipv6_unicast_hops(&socket, Some(MDNS_HOP_LIMIT))?;
    sockopt::set_ipv6_add_membership(&socket, &MDNS_IPV6_GROUP, interface_index)?;
    let group = SocketAddrV6::new(MDNS_IPV6_GROUP, MDNS_GROUP.port(), 0, interface_index).into();
    Ok((bind_shared_port(socket, group)?, group))
}

/// Other responders on this machine use the same port.
fn bind_shared_port(socket: OwnedFd, address: SocketAddr) -> io::Result<UdpSocket> {
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    UdpSocket::from_std(socket.into())
}
