//! Announces addresses with gratuitous ARP replies, so that others on the same link update their neighbour caches.

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

const BROADCAST_MAC: [u8; 6] = [0xff; 6];
const ETHERTYPE_ARP: u16 = 0x0806;
/// Ethernet and IPv4, with their address lengths.
const ARP_ADDRESS_TYPES: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ARP_REPLY: u16 = 2;

/// Tells all machines on a link that `mac` has these addresses.
pub(crate) fn announce_addresses(
    interface_index: u32,
    mac: [u8; 6],
    addresses: &[Ipv4Addr],
) -> io::Result<()> {
    if addresses.is_empty() {
        return Ok(());
    }
    let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)?;
    addresses.iter().try_for_each(|address| send_frame(&socket, interface_index, &arp_reply(mac, *address)))
}

fn arp_reply(mac: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    let mut frame = [BROADCAST_MAC, mac].concat();
    frame.extend(ETHERTYPE_ARP.to_be_bytes());
    frame.extend(ARP_ADDRESS_TYPES);
    frame.extend(ARP_REPLY.to_be_bytes());
    for _sender_and_target in 0..2 {
        frame.extend(mac);
        frame.extend(address.octets());
    }
    frame
}

#[allow(unsafe_code)]
fn send_frame(socket: &OwnedFd, interface_index: u32, frame: &[u8]) -> io::Result<()> {
    let link_address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ETHERTYPE_ARP.to_be(),
        sll_ifindex: interface_index.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    // SAFETY: both pointers are valid for the given lengths during the call.
    let result = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const link_address).cast(),
            size_of_val(&link_address) as libc::socklen_t,
        )
    };
    Errno::result(result)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_and_target_are_the_announced_address() {
        let frame = arp_reply([1, 2, 3, 4, 5, 6], Ipv4Addr::new(10, 1, 0, 7));
        assert_eq!(frame.len(), 42);
        assert_eq!(frame[6..12], [1, 2, 3, 4, 5, 6]);
        assert_eq!(frame[20..22], [0, 2]);
        assert_eq!(frame[22..32], frame[32..42]);
        assert_eq!(frame[28..32], [10, 1, 0, 7]);
    }
}
