//! Builds and parses Ethernet frames: ARP, IPv6 neighbour discovery, and the messages of nodes. It does no I/O.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::icmpv6::{Icmpv6PayloadSlice, NeighborAdvertisementHeader};
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, EtherType, Ethernet2Header, Icmpv6Type, NetSlice, PacketBuilder,
    SlicedPacket, TransportSlice,
};

/// IEEE 802 reserves this type for protocols within one network. Firewalls for IP do not filter it.
pub(crate) const MESSAGE_ETHER_TYPE: EtherType = EtherType(0x88b5);
/// The UDP port of messages through the router.
pub(crate) const MESSAGE_PORT: u16 = 8473;

const BROADCAST: MacAddress = MacAddress([0xff; 6]);
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// RFC 4861 requires this hop limit for neighbour discovery.
const HOP_LIMIT: u8 = 255;
/// The type and length of the options with a MAC address (RFC 4861, section 4.6.1).
const SOURCE_MAC_OPTION: [u8; 2] = [1, 1];
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MacAddress(pub [u8; 6]);

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A machine on the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LinkHost {
    pub(crate) address: IpAddr,
    pub(crate) mac: MacAddress,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReceivedFrame {
    /// The sender's address is 0.0.0.0 in a probe.
    ArpRequest {
        sender: LinkHost,
        target: Ipv4Addr,
    },
    /// An ARP reply or a neighbour advertisement.
    Advertisement(LinkHost),
    Message {
        source: MacAddress,
        payload: Vec<u8>,
    },
}

pub(crate) fn parse_frame(frame: &[u8]) -> Option<ReceivedFrame> {
    let (header, payload) = Ethernet2Header::from_slice(frame).ok()?;
    let source = MacAddress(header.source);
    if header.ether_type == MESSAGE_ETHER_TYPE {
        return Some(ReceivedFrame::Message { source, payload: payload.to_vec() });
    }
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    match (packet.net?, packet.transport) {
        (NetSlice::Arp(arp), _) => {
            let arp = arp.to_packet().try_eth_ipv4().ok()?;
            let sender = LinkHost { address: arp.sender_ipv4.into(), mac: MacAddress(arp.sender_mac) };
            match arp.operation {
                ArpOperation::REQUEST => {
                    Some(ReceivedFrame::ArpRequest { sender, target: arp.target_ipv4.into() })
                }
                ArpOperation::REPLY => Some(ReceivedFrame::Advertisement(sender)),
                _ => None,
            }
        }
        (NetSlice::Ipv6(ip), Some(TransportSlice::Icmpv6(icmp))) if ip.header().hop_limit() == HOP_LIMIT => {
            let Icmpv6PayloadSlice::NeighborAdvertisement(body) = icmp.payload_slice().ok()? else {
                return None;
            };
            Some(ReceivedFrame::Advertisement(LinkHost {
                address: body.target_address().into(),
                mac: source,
            }))
        }
        _ => None,
    }
}

/// Asks whether a machine has this address, without changing the neighbour caches of others (RFC 5227, RFC 4862).
pub(crate) fn probe_frame(own_mac: MacAddress, address: IpAddr) -> Vec<u8> {
    let unspecified =
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    solicitation_frame(LinkHost { address: unspecified, mac: own_mac }, address, None)
}

/// Asks the machine with the address `target` to answer. Without its MAC address, the frame goes to all machines.
pub(crate) fn solicitation_frame(own: LinkHost, target: IpAddr, target_mac: Option<MacAddress>) -> Vec<u8> {
    match (own.address, target) {
        (IpAddr::V4(source), IpAddr::V4(target)) => {
            arp_frame(ArpOperation::REQUEST, (own.mac, source), (target_mac.unwrap_or(BROADCAST), target))
        }
        (IpAddr::V6(source), IpAddr::V6(target)) => {
            let solicited_node =
                Ipv6Addr::from_bits(0xff02 << 112 | 0x1_ff00_0000 | target.to_bits() & 0xff_ffff);
            let destination =
                target_mac.map_or_else(|| multicast_destination(solicited_node), |mac| (mac, target));
            let mut body = target.octets().to_vec();
            if !source.is_unspecified() {
                body.extend(SOURCE_MAC_OPTION.into_iter().chain(own.mac.0));
            }
            icmpv6_frame(Icmpv6Type::NeighborSolicitation, (own.mac, source), destination, &body)
        }
        _ => Vec::new(),
    }
}

/// Tells all machines that this node has an address. Some devices heed only ARP requests and others only replies.
pub(crate) fn announcement_frames(own_mac: MacAddress, address: IpAddr) -> Vec<Vec<u8>> {
    match address {
        IpAddr::V4(address) => [ArpOperation::REQUEST, ArpOperation::REPLY]
            .map(|operation| arp_frame(operation, (own_mac, address), (BROADCAST, address)))
            .into(),
        IpAddr::V6(address) => {
            let header = NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
            let body = [&address.octets()[..], &TARGET_MAC_OPTION, &own_mac.0].concat();
            let kind = Icmpv6Type::NeighborAdvertisement(header);
            vec![icmpv6_frame(kind, (own_mac, address), multicast_destination(ALL_NODES), &body)]
        }
    }
}

pub(crate) fn arp_reply_frame(own_mac: MacAddress, address: Ipv4Addr, requester: LinkHost) -> Vec<u8> {
    let IpAddr::V4(target) = requester.address else { return Vec::new() };
    arp_frame(ArpOperation::REPLY, (own_mac, address), (requester.mac, target))
}

pub(crate) fn broadcast_message_frame(own_mac: MacAddress, payload: &[u8]) -> Vec<u8> {
    let header =
        Ethernet2Header { source: own_mac.0, destination: BROADCAST.0, ether_type: MESSAGE_ETHER_TYPE };
    [&header.to_bytes(), payload].concat()
}

/// A UDP packet to another node of the same network, which is given to the router instead of that node.
pub(crate) fn routed_message_frame(
    own: LinkHost,
    router: MacAddress,
    node: IpAddr,
    payload: &[u8],
) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(own.mac.0, router.0);
    let builder = match (own.address, node) {
        (IpAddr::V4(source), IpAddr::V4(node)) => builder.ipv4(source.octets(), node.octets(), HOP_LIMIT),
        (IpAddr::V6(source), IpAddr::V6(node)) => builder.ipv6(source.octets(), node.octets(), HOP_LIMIT),
        _ => return Vec::new(),
    };
    let mut frame = Vec::new();
    let result = builder.udp(MESSAGE_PORT, MESSAGE_PORT).write_to_vec(&mut frame, payload);
    result.map(|()| frame).unwrap_or_default()
}

fn arp_frame(
    operation: ArpOperation,
    sender: (MacAddress, Ipv4Addr),
    target: (MacAddress, Ipv4Addr),
) -> Vec<u8> {
    let header = Ethernet2Header { source: sender.0.0, destination: target.0.0, ether_type: EtherType::ARP };
    let packet = ArpEthIpv4Packet {
        operation,
        sender_mac: sender.0.0,
        sender_ipv4: sender.1.octets(),
        target_mac: if operation == ArpOperation::REPLY { target.0.0 } else { [0; 6] },
        target_ipv4: target.1.octets(),
    };
    [&header.to_bytes()[..], &packet.to_bytes()].concat()
}

fn icmpv6_frame(
    kind: Icmpv6Type,
    source: (MacAddress, Ipv6Addr),
    destination: (MacAddress, Ipv6Addr),
    body: &[u8],
) -> Vec<u8> {
    let builder = PacketBuilder::ethernet2(source.0.0, destination.0.0);
    let builder = builder.ipv6(source.1.octets(), destination.1.octets(), HOP_LIMIT).icmpv6(kind);
    let mut frame = Vec::new();
    builder.write_to_vec(&mut frame, body).map(|()| frame).unwrap_or_default()
}

/// Adds the MAC address of a multicast group (RFC 2464, section 7).
fn multicast_destination(group: Ipv6Addr) -> (MacAddress, Ipv6Addr) {
    let [.., a, b, c, d] = group.octets();
    (MacAddress([0x33, 0x33, a, b, c, d]), group)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: MacAddress = MacAddress([2, 0, 0, 0, 0, 0xab]);

    #[test]
    fn announcements_name_the_address_and_its_holder() {
        assert_eq!(MAC.to_string(), "02:00:00:00:00:ab");
        for address in ["192.168.1.50", "fd00::50"] {
            let address = address.parse().unwrap();
            let frame = announcement_frames(MAC, address).pop().unwrap();
            assert_eq!(
                parse_frame(&frame),
                Some(ReceivedFrame::Advertisement(LinkHost { address, mac: MAC }))
            );
        }
    }

    #[test]
    fn probes_have_no_sender_address() {
        let target = Ipv4Addr::new(192, 168, 1, 50);
        let sender = LinkHost { address: Ipv4Addr::UNSPECIFIED.into(), mac: MAC };
        assert_eq!(
            parse_frame(&probe_frame(MAC, target.into())),
            Some(ReceivedFrame::ArpRequest { sender, target })
        );
        let frame = probe_frame(MAC, "fd00::1:ab12:3456".parse().unwrap());
        assert_eq!(frame[..6], [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
        let Some(NetSlice::Ipv6(ip)) = SlicedPacket::from_ethernet(&frame).unwrap().net else { panic!() };
        assert!(ip.header().source_addr().is_unspecified());
        assert_eq!(ip.header().destination_addr().to_string(), "ff02::1:ff12:3456");
    }
}
