//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RecordType};
use tokio::time::Instant;

use crate::corefile::parse_custom_corefile;
use crate::encoded_response::{EncodedResponse, ResponseOptions};
use crate::mdns::responder::{MdnsPlan, MdnsResponder};
use crate::wire::{DnsQuery, ReceivedPacket, decode_message, parse_packet, read_question};

/// Reads the input as a query, as the response of an upstream server, as multicast DNS, and as a Corefile. A response
/// to a client has the client's ID and fits into its packet.
pub fn check_messages(input: &[u8]) {
    if let ReceivedPacket::Query(query) = parse_packet(input) {
        let _ = (query.query_type(), query.cache_key(), query.name().map(|name| query.with_name(&name)));
    }
    if let (Some(response), Some(question)) = (EncodedResponse::from_wire(input), read_question(input)) {
        response.cache_ttl();
        let query = DnsQuery { id: 7, flags: 0, question: question.to_vec(), edns: None };
        let packet = response.to_bytes(&query, ResponseOptions { max_len: 512, age: 3, rotation: 1 });
        assert!(packet.len() <= 512 && packet.starts_with(&[0, 7]), "{packet:?}");
    }
    if let Some(message) = decode_message(input) {
        check_mdns_message(&message);
    }
    if let Ok(text) = str::from_utf8(input) {
        let data = ["NodeHosts", "a.override", "a.server"].map(|key| (key.to_owned(), text.to_owned()));
        let (corefile, _) = parse_custom_corefile(&BTreeMap::from(data));
        corefile.rules.apply(&Name::from_ascii("a.example.").unwrap_or_default(), RecordType::A);
    }
}

fn check_mdns_message(message: &Message) {
    let (address, sender) = (Ipv4Addr::new(192, 0, 2, 1), SocketAddr::from(([192, 0, 2, 2], 5353)));
    let plan = MdnsPlan { site_hosts: Some(["web".to_owned()].into()), ..MdnsPlan::without_sites(address) };
    let mut sites = MdnsResponder::new(plan, Duration::ZERO, Instant::now());
    while let Some(time) = sites.next_message_at() {
        sites.take_messages(time);
    }
    sites.receive(message, sender, Instant::now(), Duration::ZERO);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn records_after_a_valid_question_do_not_panic(
            flags in prop::sample::select(vec![0x01_u8, 0x81]),
            counts in [0..3_u8, 0..3_u8, 0..3_u8],
            records in prop::collection::vec(prop::sample::select(vec![0_u8, 0, 0, 1, 4, 6, 12, 41, 0xc0]), 0..60),
        ) {
            let header = [0, 1, flags, 0, 0, 1, 0, counts[0], 0, counts[1], 0, counts[2]];
            check_messages(&[&header[..], b"\x03web\0\0\x01\0\x01", &records].concat());
        }
    }
}
