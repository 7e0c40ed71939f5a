//! Builds the messages of multicast DNS. It does no I/O.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use cluster::pki::CLUSTER_LOCAL_NAME;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{A, AAAA, NULL};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable;

use super::MDNS_GROUP;
use crate::custom_names::parse_name;

pub(super) static CLUSTER_NAME: LazyLock<Name> =
    LazyLock::new(|| parse_name(CLUSTER_LOCAL_NAME).unwrap_or_default());
/// The TTL of the records in seconds, as RFC 6762 recommends in section 10.
pub(super) const MDNS_TTL: u32 = 120;
/// The TTL in seconds for resolvers without multicast support (RFC 6762, section 6.7).
const LEGACY_RESOLVER_TTL: u32 = 10;
/// The type bitmap of an NSEC record for a name with the types A and AAAA (RFC 4034, section 4.1.2).
const ADDRESS_TYPES: [u8; 6] = [0, 4, 0x40, 0, 0, 0x08];

/// Returns the records A and AAAA. Many clients wait for seconds if a name has no IPv6 address, also after an NSEC record.
///
/// The IPv6 address is the mapped IPv4 address, with which a client connects over IPv4. A real IPv6 address would not move
/// with the cluster address, and allow lists with IPv4 networks would refuse the visitors who prefer it.
pub(super) fn address_records(name: &Name, address: Ipv4Addr, ttl: u32) -> [Record; 2] {
    [RData::A(A(address)), RData::AAAA(AAAA(address.to_ipv6_mapped()))]
        .map(|data| Record::from_rdata(name.clone(), ttl, data))
}

/// Answers one question of a query. Returns the response and its destination, or `None` if the client knows the answer.
pub(super) fn build_response(
    query: &Message,
    question: &Query,
    sender: SocketAddr,
    answer: Ipv4Addr,
) -> Option<(Message, SocketAddr)> {
    let name = question.name();
    let mut records = Vec::from(address_records(name, answer, LEGACY_RESOLVER_TTL));
    records.retain(|record| [record.record_type(), RecordType::ANY].contains(&question.query_type()));
    // The client lists the answers that it already knows. They need not be repeated (RFC 6762, section 7.1).
    let is_known = |record: &Record| {
        query
            .answers
            .iter()
            .any(|known| known.name == *name && known.ttl >= MDNS_TTL / 2 && known.data == record.data)
    };
    if !records.is_empty() && records.iter().all(is_known) {
        return None;
    }
    if sender.port() == MDNS_GROUP.port() {
        let destination = if question.mdns_unicast_response() { sender } else { MDNS_GROUP.into() };
        return Some((build_announcement(name, answer, MDNS_TTL), destination));
    }
    let mut message = new_response(records);
    message.metadata.id = query.metadata.id;
    message.add_query(question.clone());
    Some((message, sender))
}

/// The NSEC record keeps clients from waiting for other types, such as HTTPS (RFC 6762, section 6.1).
pub(super) fn build_announcement(name: &Name, address: Ipv4Addr, ttl: u32) -> Message {
    let mut message = new_response(address_records(name, address, ttl).into());
    if let Ok(next_name) = name.to_bytes() {
        let rdata = NULL::with([&next_name[..], &ADDRESS_TYPES].concat());
        message.add_answer(Record::from_rdata(
            name.clone(),
            ttl,
            RData::Unknown { code: RecordType::NSEC, rdata },
        ));
    }
    message
}

/// Removes the records from the caches of clients (RFC 6762, section 10.1).
pub(super) fn build_goodbye(name: &Name, address: Ipv4Addr) -> Message {
    build_announcement(name, address, 0)
}

/// The query asks for a multicast response, because another program on the port could get a unicast one (RFC 6762, section 15.1).
pub(super) fn build_query(name: &Name, kind: RecordType) -> Message {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(name.clone(), kind));
    message
}

fn new_response(answers: Vec<Record>) -> Message {
    let mut message = Message::new(0, MessageType::Response, OpCode::Query);
    message.metadata.authoritative = true;
    message.answers = answers;
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 102);

    /// Returns the answers as text.
    fn respond(kind: RecordType, known_answers: &[Record], sender: &str) -> Option<String> {
        let (mut query, sender) = (build_query(&CLUSTER_NAME, kind), sender.parse::<SocketAddr>().unwrap());
        (query.metadata.id, query.answers) = (7, known_answers.to_vec());
        let (response, destination) = build_response(&query, &query.queries[0], sender, OWN_ADDRESS)?;
        // A resolver without multicast support gets a unicast response with its own ID and question.
        let expected = if sender.port() == 5353 { (MDNS_GROUP.into(), 0, 0) } else { (sender, 7, 1) };
        assert_eq!((destination, response.metadata.id, response.queries.len()), expected);
        assert!(response.answers.iter().all(|record| !record.mdns_cache_flush), "all nodes share the name");
        let answers = response.answers.iter().map(|record| match record.data.ip_addr() {
            Some(address) => format!("{address} {}", record.ttl),
            None => record.record_type().to_string(),
        });
        Some(Vec::from_iter(answers).join(", "))
    }

    #[test]
    fn name_has_one_address_in_both_families() {
        for (kind, sender, expected) in [
            (RecordType::A, "192.168.1.5:5353", "192.168.1.102 120, ::ffff:192.168.1.102 120, NSEC"),
            (RecordType::AAAA, "[fe80::5]:5353", "192.168.1.102 120, ::ffff:192.168.1.102 120, NSEC"),
            (RecordType::A, "[fe80::5]:40000", "192.168.1.102 10"),
            (RecordType::AAAA, "192.168.1.5:40000", "::ffff:192.168.1.102 10"),
            (RecordType::ANY, "192.168.1.5:40000", "192.168.1.102 10, ::ffff:192.168.1.102 10"),
            (RecordType::HTTPS, "192.168.1.5:40000", ""),
        ] {
            assert_eq!(respond(kind, &[], sender).unwrap(), expected, "{kind} from {sender}");
        }
    }

    #[test]
    fn only_a_lasting_answer_to_the_same_question_is_not_repeated() {
        let other_address = Ipv4Addr::new(192, 168, 1, 101);
        for (kind, address, ttl, is_answered) in [
            (RecordType::A, OWN_ADDRESS, 100, false),
            (RecordType::A, OWN_ADDRESS, 10, true),
            (RecordType::A, other_address, 100, true),
            (RecordType::AAAA, OWN_ADDRESS, 100, true),
        ] {
            let known_answers = &address_records(&CLUSTER_NAME, address, ttl)[..1];
            assert_eq!(
                respond(kind, known_answers, "192.168.1.5:5353").is_some(),
                is_answered,
                "{kind} {address} {ttl}"
            );
        }
    }
}
