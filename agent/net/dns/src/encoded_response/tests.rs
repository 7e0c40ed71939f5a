use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, SOA, TXT},
    },
};
use proptest::prelude::*;

use super::*;
use crate::wire::tests::{parse_query, query_message};

const OPTIONS: ResponseOptions = ResponseOptions { max_len: 512, age: 0, rotation: 0 };

fn web() -> Name {
    Name::from_ascii("web.").unwrap()
}

/// A response about `web.` with these answers.
fn response_message(answers: impl IntoIterator<Item = Record>) -> Message {
    let mut message = query_message("web.", RecordType::A);
    message.metadata.message_type = MessageType::Response;
    message.add_answers(answers);
    message
}

fn address_records(count: u8) -> impl Iterator<Item = Record> {
    (0..count).map(|i| Record::from_rdata(web(), 60, RData::A(A::new(10, 1, 0, i))))
}

fn decode(bytes: &[u8]) -> Message {
    Message::from_vec(bytes).unwrap()
}

#[test]
fn response_repeats_id_flags_and_question_of_the_client() {
    let response = EncodedResponse::from_message(&response_message(address_records(2))).unwrap();
    let mut client_message = query_message("wEb.", RecordType::A);
    client_message.metadata.id = 99;
    client_message.metadata.checking_disabled = true;
    let message = decode(&response.to_bytes(&parse_query(&client_message), OPTIONS));
    assert_eq!((message.metadata.id, message.metadata.message_type), (99, MessageType::Response));
    assert!(message.metadata.recursion_desired && message.metadata.recursion_available);
    assert!(message.metadata.checking_disabled && !message.metadata.truncation);
    let name = client_message.queries[0].name();
    assert!(message.queries[0].name().eq_case(name) && message.answers[0].name.eq_case(name));
    assert!(message.edns.is_none());
    let mut edns = Edns::new();
    edns.set_dnssec_ok(true);
    client_message.set_edns(edns);
    let message = decode(&response.to_bytes(&parse_query(&client_message), OPTIONS));
    assert!(message.edns.is_some_and(|edns| edns.flags().dnssec_ok));
}

#[test]
fn extended_response_code_is_encoded() {
    let mut client_message = query_message("web.", RecordType::A);
    client_message.set_edns(Edns::new());
    let bytes = EncodedResponse::without_records(ResponseCode::BADVERS)
        .to_bytes(&parse_query(&client_message), OPTIONS);
    // BADVERS and BADSIG have the same number.
    assert_eq!(u16::from(decode(&bytes).metadata.response_code), 16);
    assert_eq!(u16::from(EncodedResponse::from_wire(&bytes).unwrap().code), 16);
}

#[test]
fn long_responses_are_truncated_to_the_limit_of_the_client() {
    let mut message = response_message(address_records(60));
    message.add_additional(Record::from_rdata(
        web(),
        60,
        RData::TXT(TXT::try_from("x".repeat(200)).unwrap()),
    ));
    let response = EncodedResponse::from_message(&message).unwrap();
    let query = parse_query(&query_message("web.", RecordType::A));
    let bytes = response.to_bytes(&query, OPTIONS);
    let truncated = decode(&bytes);
    assert!(bytes.len() <= 512 && truncated.metadata.truncation);
    assert_eq!(truncated.answers.len(), (512 - 12 - 9) / 16);
    // Additional records are optional: a response without them is complete.
    let without_additional = decode(&response.to_bytes(&query, ResponseOptions { max_len: 1000, ..OPTIONS }));
    assert!(!without_additional.metadata.truncation && without_additional.additionals.is_empty());
    assert_eq!(without_additional.answers.len(), 60);
    let complete = decode(&response.to_bytes(&query, ResponseOptions { max_len: 1232, ..OPTIONS }));
    assert_eq!((complete.answers.len(), complete.additionals.len()), (60, 1));
}

#[test]
fn addresses_are_rotated() {
    let query = parse_query(&query_message("web.", RecordType::A));
    let addresses = |response: &EncodedResponse, rotation| -> Vec<String> {
        let message = decode(&response.to_bytes(&query, ResponseOptions { rotation, ..OPTIONS }));
        message.answers.iter().map(|record| record.data.to_string()).collect()
    };
    let response = EncodedResponse::from_message(&response_message(address_records(3))).unwrap();
    assert_eq!(addresses(&response, 4), ["10.1.0.1", "10.1.0.2", "10.1.0.0"]);
    // A CNAME record has to stay before the address of its target.
    let cname = Record::from_rdata(
        web(),
        60,
        RData::CNAME(hickory_proto::rr::rdata::CNAME(Name::from_ascii("b.").unwrap())),
    );
    let target = Record::from_rdata(Name::from_ascii("b.").unwrap(), 60, RData::A(A::new(10, 1, 0, 9)));
    let response = EncodedResponse::from_message(&response_message([cname, target])).unwrap();
    assert_eq!(addresses(&response, 1), ["b.", "10.1.0.9"]);
}

#[test]
fn ttls_decrease_with_age_and_limit_the_cache() {
    let response = EncodedResponse::from_message(&response_message(address_records(2))).unwrap();
    assert_eq!(response.cache_ttl(), Some(60));
    let query = parse_query(&query_message("web.", RecordType::A));
    let message = decode(&response.to_bytes(&query, ResponseOptions { age: 50, ..OPTIONS }));
    assert_eq!(message.answers.iter().map(|record| record.ttl).collect::<Vec<_>>(), [10, 10]);
    let mut negative = response_message([]);
    assert_eq!(EncodedResponse::from_message(&negative).unwrap().cache_ttl(), Some(5));
    let soa = SOA::new(web(), web(), 1, 7200, 1800, 86400, 20);
    negative.add_authority(Record::from_rdata(web(), 3600, RData::SOA(soa)));
    negative.metadata.response_code = ResponseCode::NXDomain;
    assert_eq!(EncodedResponse::from_message(&negative).unwrap().cache_ttl(), Some(20));
    negative.metadata.response_code = ResponseCode::ServFail;
    assert_eq!(EncodedResponse::from_message(&negative).unwrap().cache_ttl(), Some(1));
    negative.metadata.truncation = true;
    assert_eq!(EncodedResponse::from_message(&negative).unwrap().cache_ttl(), None);
}

proptest! {
    #[test]
    fn arbitrary_responses_cause_no_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..200), valid in any::<bool>(), index in 0..200_usize, flip in any::<u8>(), max_len in 0..300_usize) {
        if valid {
            bytes = response_message(address_records(5)).to_vec().unwrap();
            let index = index % bytes.len();
            bytes[index] ^= flip;
        }
        if let Some(response) = EncodedResponse::from_wire(&bytes) {
            response.cache_ttl();
            let query = parse_query(&query_message("web.", RecordType::A));
            let encoded = response.to_bytes(&query, ResponseOptions { max_len, age: 3, rotation: 2 });
            prop_assert!(encoded.len() <= max_len.max(12 + query.question.len()));
        }
    }

    /// Every packet is either ignored, or gets a valid response with the same ID.
    #[test]
    fn arbitrary_queries_get_a_valid_response_or_none(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), valid in any::<bool>(), index in 0..300_usize, flip in any::<u8>()) {
        if valid {
            bytes = query_message("web.default.svc.cluster.local.", RecordType::A).to_vec().unwrap();
            let index = index % bytes.len();
            bytes[index] ^= flip;
        }
        let handler = crate::query_handler::tests::test_handler();
        if let crate::query_handler::QueryAction::Respond(response) = handler.handle_packet(&bytes, crate::metrics::QueryTransport::Udp) {
            let message = decode(&response);
            prop_assert!(response.len() <= 512);
            prop_assert_eq!(&response[..2], &bytes[..2]);
            prop_assert_eq!((message.metadata.message_type, message.metadata.op_code != OpCode::Query), (MessageType::Response, bytes[2] & 0x78 != 0));
        }
    }
}
