//! Parses the beginning of an IP packet. Any machine can send these bytes.

use std::net::{IpAddr, SocketAddr};

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;
const PORT_UNREACHABLE: [u8; 2] = [3, 3];
/// The headers of UDP and ICMP have the same length.
const DATAGRAM_HEADER_LEN: usize = 8;
const DNS_PORT: u16 = 53;
const DNS_HEADER_LEN: usize = 12;
const DNS_RESPONSE_FLAG: u8 = 0x80;
const DNS_TRUNCATED_FLAG: u8 = 0x02;
/// The record types A and AAAA.
const ADDRESS_TYPES: [u16; 2] = [1, 28];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FlowPacket {
    pub client: SocketAddr,
    pub server: SocketAddr,
    pub event: FlowEvent,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FlowEvent {
    Syn,
    SynAck { sequence: u32 },
    Reset { sequence: u32 },
    DatagramRefused,
    Query { id: u16, name: String },
    Response { id: u16, code: u8, has_records: bool },
}

struct IpPacket<'a> {
    source: IpAddr,
    destination: IpAddr,
    protocol: u8,
    payload: &'a [u8],
}

impl<'a> IpPacket<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let first = *bytes.first()?;
        match first >> 4 {
            // Only the first fragment has the ports.
            4 if read_u16(bytes, 6)? & 0x1fff == 0 => Some(Self {
                source: read_array::<4>(bytes, 12)?.into(),
                destination: read_array::<4>(bytes, 16)?.into(),
                protocol: *bytes.get(9)?,
                payload: bytes.get(usize::from(first & 0xf) * 4..)?,
            }),
            6 => Some(Self {
                source: read_array::<16>(bytes, 8)?.into(),
                destination: read_array::<16>(bytes, 24)?.into(),
                protocol: *bytes.get(6)?,
                payload: bytes.get(40..)?,
            }),
            _ => None,
        }
    }

    fn to_request(&self, event: FlowEvent) -> Option<FlowPacket> {
        let client = SocketAddr::new(self.source, read_u16(self.payload, 0)?);
        Some(FlowPacket {
            client,
            server: SocketAddr::new(self.destination, read_u16(self.payload, 2)?),
            event,
        })
    }

    fn to_reply(&self, event: FlowEvent) -> Option<FlowPacket> {
        self.to_request(event).map(|packet| FlowPacket {
            client: packet.server,
            server: packet.client,
            ..packet
        })
    }
}

pub(crate) fn parse_packet(bytes: &[u8]) -> Option<FlowPacket> {
    let packet = IpPacket::parse(bytes)?;
    match packet.protocol {
        TCP => {
            let sequence = u32::from_be_bytes(read_array(packet.payload, 4)?);
            match packet.payload.get(13)? & (SYN | RST | ACK) {
                SYN => packet.to_request(FlowEvent::Syn),
                flags if flags == SYN | ACK => packet.to_reply(FlowEvent::SynAck { sequence }),
                flags if flags & RST != 0 => packet.to_reply(FlowEvent::Reset { sequence }),
                _ => None,
            }
        }
        UDP => parse_dns_message(&packet).filter(|packet| packet.server.port() == DNS_PORT),
        ICMP if packet.payload.starts_with(&PORT_UNREACHABLE) => {
            let refused = IpPacket::parse(packet.payload.get(DATAGRAM_HEADER_LEN..)?)?;
            refused.to_request(FlowEvent::DatagramRefused).filter(|_| refused.protocol == UDP)
        }
        _ => None,
    }
}

/// Leaves out the queries for anything but addresses, because programs probe for SRV, PTR and HTTPS records.
fn parse_dns_message(packet: &IpPacket<'_>) -> Option<FlowPacket> {
    let message = packet.payload.get(DATAGRAM_HEADER_LEN..)?;
    let (id, [flags, code]) = (read_u16(message, 0)?, read_array(message, 2)?);
    if flags & DNS_RESPONSE_FLAG != 0 {
        let has_records = read_u16(message, 6)? > 0 || flags & DNS_TRUNCATED_FLAG != 0;
        return packet.to_reply(FlowEvent::Response { id, code: code & 0xf, has_records });
    }
    let (mut labels, mut rest) = (Vec::new(), message.get(DNS_HEADER_LEN..)?);
    while let [length @ 1..=u8::MAX, tail @ ..] = rest {
        let (label, tail) = tail.split_at_checked(usize::from(*length))?;
        labels.push(str::from_utf8(label).ok().filter(|_| label.iter().all(u8::is_ascii_graphic))?);
        rest = tail;
    }
    if labels.is_empty() || !ADDRESS_TYPES.contains(&read_u16(rest, 1)?) {
        return None;
    }
    packet.to_request(FlowEvent::Query { id, name: labels.join(".").to_ascii_lowercase() })
}

fn read_array<const LEN: usize>(bytes: &[u8], offset: usize) -> Option<[u8; LEN]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    read_array(bytes, offset).map(u16::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;

    proptest! {
        /// The bytes are those that select a branch of the parser, so that most packets get beyond the IP header.
        #[test]
        fn arbitrary_payloads_cause_no_panic(
            payload in prop::collection::vec(prop_oneof![select(vec![0, 1, 3, 17, 53, 0x45, 0x60]), any::<u8>()], 0..352),
        ) {
            parse_packet(&payload);
            for (protocol, start) in [(ICMP, &PORT_UNREACHABLE[..]), (TCP, &[]), (UDP, &[9, 9, 0, 53])] {
                let (mut ipv4, mut ipv6) = ([0; 20], [0; 40]);
                (ipv4[0], ipv4[9], ipv6[0], ipv6[6]) = (0x45, protocol, 0x60, protocol);
                for header in [&ipv4[..], &ipv6] {
                    parse_packet(&[header, start, &payload].concat());
                }
            }
        }
    }

    #[test]
    fn truncated_and_damaged_packets_cause_no_panic() {
        let query =
            *b"\x45\0\0\0\0\0\0\0\0\x11\0\0aaaabbbbpp\0\x35\0\0\0\0id\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01";
        assert_eq!(parse_packet(&query).unwrap().event, FlowEvent::Query { id: 0x6964, name: "db".into() });
        for index in 0..query.len() {
            assert_eq!(parse_packet(&query[..index]), None);
            for byte in 0..=u8::MAX {
                let mut damaged = query;
                damaged[index] = byte;
                parse_packet(&damaged);
            }
        }
    }
}
