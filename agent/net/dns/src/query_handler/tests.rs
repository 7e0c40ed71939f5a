use hickory_proto::rr::RecordType;

use super::*;
use crate::{
    UpstreamServers, resolver,
    wire::tests::query_message,
    zone::{ServicePart, ServiceTarget, ZoneChange},
};

/// A server without upstream servers.
pub(crate) fn test_handler() -> QueryHandler {
    let upstream = UpstreamServers::Fixed(Vec::new());
    let forwarder = UpstreamForwarder::new(upstream, Vec::new(), None, Arc::default());
    QueryHandler::new(resolver::tests::test_names(), forwarder, Vec::new, Arc::default())
}

fn resolve(handler: &QueryHandler, name: &str, kind: RecordType) -> Message {
    let packet = query_message(name, kind).to_vec().unwrap();
    match handler.handle_packet(&packet, QueryTransport::Udp) {
        QueryAction::Respond(response) => Message::from_vec(&response).unwrap(),
        _ => panic!("{name} is not a local name"),
    }
}

#[test]
fn cached_answers_fit_each_query_and_follow_changes() {
    let handler = test_handler();
    for name in ["db.default.svc.cluster.local.", "dB.default.SVC.cluster.local."] {
        let message = resolve(&handler, name, RecordType::A);
        assert_eq!(message.answers.len(), 2);
        assert!(message.metadata.authoritative && message.answers[0].name.eq_case(message.queries[0].name()));
    }
    assert_eq!(handler.prepared_answers.borrow().len(), 1);
    let web = "web.default.svc.cluster.local.";
    assert_eq!(resolve(&handler, web, RecordType::A).answers.len(), 1);
    let ips = ["10.0.0.7".parse().unwrap(), "10.0.0.8".parse().unwrap()].into();
    handler.apply_update(NameUpdate::Zone(ZoneChange {
        namespace: "default".to_owned(),
        service: "web".to_owned(),
        part: ServicePart::Target(Some(ServiceTarget::ClusterIps { ips, ports: Box::default() })),
    }));
    assert_eq!(resolve(&handler, web, RecordType::A).answers.len(), 2);
}

#[test]
fn number_of_prepared_answers_is_limited() {
    let handler = test_handler();
    for number in 0..MAX_PREPARED_ANSWERS + 10 {
        let message = resolve(&handler, &format!("n{number}.default.svc.cluster.local."), RecordType::A);
        assert_eq!(message.metadata.response_code, ResponseCode::NXDomain);
    }
    assert_eq!(handler.prepared_answers.borrow().len(), 10);
}
