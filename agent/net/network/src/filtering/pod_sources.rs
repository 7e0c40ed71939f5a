//! Drops the frames in which a pod claims another address than its own. Otherwise a pod with `NET_RAW`, which is a default
//! capability, could pass network policies and allow lists, or receive the packets of its neighbours.
//!
//! The table is in the pod's network namespace, so it ends with the pod, and no firewall of the node removes it. The rules
//! read the frame itself, because a packet socket chooses the protocol that the kernel assumes.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use crate::filtering::nft::{self, NftRule, Operator, PayloadBase};
use crate::kernel::links::mac_address_for;

const TABLE_NAME: &str = "bramble-sources";

// The offsets of fields in an Ethernet frame.
const SOURCE_MAC: u32 = 6;
const ETHER_TYPE: u32 = 12;
const IPV4_SOURCE: u32 = 26;
const ARP_SENDER_IP: u32 = 28;
const IPV6_NEXT_HEADER: u32 = 20;
const IPV6_HOP_LIMIT: u32 = 21;
const IPV6_SOURCE: u32 = 22;
const ICMPV6_TYPE: u32 = 54;
const NEIGHBOUR_TARGET: u32 = 62;

const ICMPV6: u8 = 58;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The headers for hop-by-hop options, routing, authentication and destination options.
const EXTENSION_HEADERS: [u8; 4] = [0, 43, 51, 60];
const LINK_LOCAL_PREFIX: [u8; 2] = [0xfe, 0x80];

/// Must run in the pod's network namespace.
pub(crate) async fn restrict_sources(
    interface: &str,
    ipv4: Ipv4Addr,
    ipv6: Option<Ipv6Addr>,
) -> io::Result<()> {
    let of_type = |ether_type: u16| equal(NftRule::new(), ETHER_TYPE, &ether_type.to_be_bytes());
    let mut rules = vec![
        compare(NftRule::new(), SOURCE_MAC, Operator::NotEqual, &mac_address_for(ipv4)).drop_packet(),
        equal(of_type(0x0800), IPV4_SOURCE, &ipv4.octets()).accept(),
        equal(of_type(0x0806), ARP_SENDER_IP, &ipv4.octets()).accept(),
    ];
    let own_ipv6 = || ipv6.iter().map(|address| address.octets().to_vec()).chain([LINK_LOCAL_PREFIX.into()]);
    // Receivers accept neighbour discovery only with this hop limit. Extension headers would hide the advertised address.
    let discovery = equal(of_type(0x86dd), IPV6_HOP_LIMIT, &[255]);
    rules.extend(
        EXTENSION_HEADERS.map(|header| equal(discovery.clone(), IPV6_NEXT_HEADER, &[header]).drop_packet()),
    );
    let advertisement =
        equal(equal(discovery, IPV6_NEXT_HEADER, &[ICMPV6]), ICMPV6_TYPE, &[NEIGHBOUR_ADVERTISEMENT]);
    let foreign_advertisement =
        own_ipv6().fold(advertisement, |rule, own| compare(rule, NEIGHBOUR_TARGET, Operator::NotEqual, &own));
    rules.push(foreign_advertisement.drop_packet());
    rules.extend(own_ipv6().map(|own| equal(of_type(0x86dd), IPV6_SOURCE, &own).accept()));
    rules.push(NftRule::new().drop_packet());
    nft::replace_egress_table(TABLE_NAME, interface, rules).await
}

fn equal(rule: NftRule, offset: u32, value: &[u8]) -> NftRule {
    compare(rule, offset, Operator::Equal, value)
}

fn compare(rule: NftRule, offset: u32, operator: Operator, value: &[u8]) -> NftRule {
    rule.load_payload(PayloadBase::LinkLayer, offset, value.len() as u32).compare(operator, value)
}
