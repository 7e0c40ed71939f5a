//! Resolves `bramble.local` on the LAN with multicast DNS (RFC 6762). Every node responds with the cluster
//! address, or else with its own if it may vote. Users need not know any address, and the nodes find each other again if all their addresses have
//! changed. The names of sites, such as `shopping.local`, get the same address.
//!
//! This is a small part of what the crate `mdns-sd` does, so it is not used.
//!
//! Only IPv4 addresses are served. All nodes share the records, so the cache-flush bit is
//! never set. The names of single machines are left to systemd-resolved or avahi, which use the same port.

pub(crate) mod site_names;
mod site_plans;

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{A, NULL};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncodable;
use problem_kinds::scale_problem_delay;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::wire::decode_message;
use site_names::SiteNameResponder;
pub use site_names::{MdnsPlan, TakenHosts};
pub use site_plans::MulticastNames;

/// The name that resolves to every node of the cluster.
pub const CLUSTER_HOSTNAME: &str = "bramble.local.";
const MDNS_GROUP: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(224, 0, 0, 251), 5353);
/// The TTL of the record in seconds, as RFC 6762 recommends in section 10.
const MDNS_TTL: u32 = 120;
/// The TTL in seconds for resolvers without multicast support (RFC 6762, section 6.7).
const LEGACY_RESOLVER_TTL: u32 = 10;
/// The minimum time between two multicasts of the record (RFC 6762, section 6).
const MIN_MULTICAST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of responses per second that go to a single host instead of the multicast group.
const MAX_UNICAST_RESPONSES_PER_SECOND: u32 = 20;
/// The delay after a socket error. The network may be down, or the address of the node may have changed.
const SOCKET_RETRY_DELAY: Duration = Duration::from_secs(5);
const TAKEN_NAME_RETRY_DELAY: Duration = Duration::from_secs(60);
const MAX_MDNS_PACKET_LEN: usize = 9000;
const MAX_DISCOVERED_NODES: usize = 256;
/// The type bitmap of an NSEC record for a name with only IPv4 addresses (RFC 4034, section 4.1.2).
const ONLY_TYPE_A: [u8; 3] = [0, 1, 0x40];

/// Is called with the first complete result, and after each change.
type ReportTakenHosts<'a> = dyn Fn(&TakenHosts) + Sync + 'a;

/// Responds to queries for [`CLUSTER_HOSTNAME`] and the sites on the interface that has `own_address`. Never returns.
pub async fn run_mdns_responder(
    own_address: Ipv4Addr,
    mut plan: watch::Receiver<MdnsPlan>,
    report: &ReportTakenHosts<'_>,
) {
    loop {
        let result = match open_mdns_socket(MDNS_GROUP.port(), own_address) {
            Ok(socket) => serve_mdns_queries(&socket, &mut plan, report).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::debug!(%error, "cannot respond to multicast DNS queries");
        }
        sleep(SOCKET_RETRY_DELAY).await;
    }
}

/// Returns the addresses of the nodes that respond to a query for [`CLUSTER_HOSTNAME`] within `time_limit`.
pub async fn discover_nodes(own_address: Ipv4Addr, time_limit: Duration) -> io::Result<BTreeSet<Ipv4Addr>> {
    let socket = open_mdns_socket(0, own_address)?;
    let name = Name::from_ascii(CLUSTER_HOSTNAME).map_err(io::Error::other)?;
    let id = rand::random();
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(name.clone(), RecordType::A));
    socket.send_to(&message.to_vec().map_err(io::Error::other)?, MDNS_GROUP).await?;
    let (deadline, mut addresses, mut buffer) =
        (Instant::now() + time_limit, BTreeSet::new(), vec![0; MAX_MDNS_PACKET_LEN]);
    while let Ok(packet) = timeout_at(deadline, socket.recv_from(&mut buffer)).await {
        let (length, sender) = packet?;
        if let Some(message) = decode_message(&buffer[..length])
            && message.metadata.message_type == MessageType::Response
            && message.metadata.id == id
            && message.answers.iter().any(|record| record.name == name)
            && let SocketAddr::V4(sender) = sender
        {
            addresses.insert(*sender.ip());
        }
        if addresses.len() >= MAX_DISCOVERED_NODES {
            break;
        }
    }
    Ok(addresses)
}

fn open_mdns_socket(port: u16, own_address: Ipv4Addr) -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::DGRAM, flags, None)?;
    sockopt::set_ip_multicast_if(&socket, &own_address)?;
    sockopt::set_ip_multicast_ttl(&socket, 255)?;
    if port != 0 {
        // Other responders on this machine use the same port.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        sockopt::set_socket_reuseport(&socket, true)?;
        sockopt::set_ip_add_membership(&socket, MDNS_GROUP.ip(), &own_address)?;
    }
    rustix::net::bind(&socket, &SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)))?;
    UdpSocket::from_std(socket.into())
}

async fn serve_mdns_queries(
    socket: &UdpSocket,
    plan: &mut watch::Receiver<MdnsPlan>,
    report: &ReportTakenHosts<'_>,
) -> io::Result<()> {
    let mut buffer = vec![0; MAX_MDNS_PACKET_LEN];
    let mut rate_limiter = MdnsRateLimiter::new(Instant::now());
    // Two clusters that have given way to each other must not try again at the same moment.
    let retry_delay = scale_problem_delay(TAKEN_NAME_RETRY_DELAY).mul_f32(rand::random_range(0.8..1.2));
    let mut sites = SiteNameResponder::new(plan.borrow_and_update().clone(), retry_delay, Instant::now());
    let mut reported = None;
    loop {
        for (message, destination) in sites.take_messages(Instant::now()) {
            if destination == MDNS_GROUP.into() || rate_limiter.allows_response(true, Instant::now()) {
                send_message(socket, &message, destination).await?;
            }
        }
        if let Some(taken) = sites.taken_hosts().filter(|taken| reported.as_ref() != Some(taken)) {
            report(reported.insert(taken));
        }
        let deadline = sites.next_message_at();
        let (length, sender) = tokio::select! {
            packet = socket.recv_from(&mut buffer) => packet?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => continue,
            Ok(()) = plan.changed() => {
                sites.set_plan(plan.borrow_and_update().clone(), Instant::now());
                continue;
            }
        };
        let Some(message) = decode_message(&buffer[..length]) else { continue };
        // All nodes have received the question. A random delay keeps them from responding at the same
        // moment (RFC 6762, section 6).
        let response_delay = Duration::from_millis(rand::random_range(20..120));
        sites.receive(&message, sender, Instant::now(), response_delay);
        let MdnsPlan { answer, serves_cluster_name: true, .. } = *plan.borrow() else { continue };
        let Some((response, destination)) = build_mdns_response(&message, sender, answer) else { continue };
        let is_unicast = destination != SocketAddr::from(MDNS_GROUP);
        if !rate_limiter.allows_response(is_unicast, Instant::now()) {
            continue;
        }
        if !is_unicast {
            sleep(response_delay).await;
        }
        send_message(socket, &response, destination).await?;
    }
}

/// Only a failed multicast is an error, because one unreachable client must not pause the responder.
async fn send_message(socket: &UdpSocket, message: &Message, destination: SocketAddr) -> io::Result<()> {
    let Ok(bytes) = message.to_vec() else { return Ok(()) };
    match socket.send_to(&bytes, destination).await {
        Err(error) if destination == MDNS_GROUP.into() => Err(error),
        _ => Ok(()),
    }
}

struct MdnsRateLimiter {
    last_multicast: Option<Instant>,
    current_second: Instant,
    unicast_responses: u32,
}

impl MdnsRateLimiter {
    fn new(now: Instant) -> Self {
        Self { last_multicast: None, current_second: now, unicast_responses: 0 }
    }

    fn allows_response(&mut self, is_unicast: bool, now: Instant) -> bool {
        if is_unicast {
            if now - self.current_second >= MIN_MULTICAST_INTERVAL {
                (self.current_second, self.unicast_responses) = (now, 0);
            }
            self.unicast_responses += 1;
            return self.unicast_responses <= MAX_UNICAST_RESPONSES_PER_SECOND;
        }
        if self.last_multicast.is_some_and(|last| now - last < MIN_MULTICAST_INTERVAL) {
            return false;
        }
        self.last_multicast = Some(now);
        true
    }
}

/// Returns the response to a message and its destination. Returns `None` if the message is not a query for
/// [`CLUSTER_HOSTNAME`].
pub(crate) fn build_mdns_response(
    query: &Message,
    sender: SocketAddr,
    answer: Ipv4Addr,
) -> Option<(Message, SocketAddr)> {
    if query.metadata.message_type != MessageType::Query || query.metadata.op_code != OpCode::Query {
        return None;
    }
    let name = Name::from_ascii(CLUSTER_HOSTNAME).ok()?;
    let is_matching_question = |q: &&Query| {
        q.name() == &name
            && matches!(q.query_type(), RecordType::A | RecordType::AAAA | RecordType::ANY)
            && matches!(q.query_class(), DNSClass::IN | DNSClass::ANY)
    };
    let questions = query.queries.iter().filter(is_matching_question);
    build_response(query, questions.min_by_key(|q| q.query_type() == RecordType::AAAA)?, sender, answer)
}

/// Answers one question of a query. A resolver without multicast support gets no records if it asks for another type than A.
fn build_response(
    query: &Message,
    question: &Query,
    sender: SocketAddr,
    answer: Ipv4Addr,
) -> Option<(Message, SocketAddr)> {
    let name = question.name();
    // The client lists the answers that it already knows. They need not be repeated (RFC 6762, section 7.1).
    let is_own_record = |r: &Record| {
        r.name == *name && r.ttl >= MDNS_TTL / 2 && matches!(r.data, RData::A(A(a)) if a == answer)
    };
    if query.answers.iter().any(is_own_record) {
        return None;
    }
    if sender.port() == MDNS_GROUP.port() {
        let destination = if question.mdns_unicast_response() { sender } else { MDNS_GROUP.into() };
        return Some((build_announcement(name, answer, MDNS_TTL), destination));
    }
    let mut message = new_response();
    message.metadata.id = query.metadata.id;
    message.add_query(question.clone());
    if matches!(question.query_type(), RecordType::A | RecordType::ANY) {
        message.add_answer(address_record(name, answer, LEGACY_RESOLVER_TTL));
    }
    Some((message, sender))
}

/// The NSEC record keeps clients from waiting for an IPv6 address (RFC 6762, section 6.1).
fn build_announcement(name: &Name, address: Ipv4Addr, ttl: u32) -> Message {
    let mut message = new_response();
    message.add_answer(address_record(name, address, ttl));
    if let Ok(next_name) = name.to_bytes() {
        let rdata = NULL::with([&next_name[..], &ONLY_TYPE_A].concat());
        message.add_answer(Record::from_rdata(
            name.clone(),
            ttl,
            RData::Unknown { code: RecordType::NSEC, rdata },
        ));
    }
    message
}

fn new_response() -> Message {
    let mut message = Message::new(0, MessageType::Response, OpCode::Query);
    message.metadata.authoritative = true;
    message
}

fn address_record(name: &Name, address: Ipv4Addr, ttl: u32) -> Record {
    Record::from_rdata(name.clone(), ttl, RData::A(A(address)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 102);

    fn build_query(name: &str, kind: RecordType, known_answer: Option<(Ipv4Addr, u32)>) -> Message {
        let name = Name::from_ascii(name).unwrap();
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name.clone(), kind));
        if let Some((address, ttl)) = known_answer {
            message.add_answer(Record::from_rdata(name, ttl, RData::A(A(address))));
        }
        message
    }

    #[test]
    fn only_queries_for_the_cluster_hostname_are_answered() {
        let mdns_client = SocketAddr::from(([192, 168, 1, 5], 5353));
        let (message, destination) = build_mdns_response(
            &build_query("Bramble.Local.", RecordType::A, None),
            mdns_client,
            OWN_ADDRESS,
        )
        .unwrap();
        assert_eq!((destination, message.metadata.id, message.queries.len()), (MDNS_GROUP.into(), 0, 0));
        assert_eq!((message.answers[0].ttl, &message.answers[0].data), (MDNS_TTL, &RData::A(A(OWN_ADDRESS))));
        assert!(!message.answers[0].mdns_cache_flush, "the name is shared by all nodes");
        // A resolver without multicast support gets a unicast response with its own ID and question.
        let legacy_client = SocketAddr::from(([192, 168, 1, 5], 40_000));
        let (message, destination) = build_mdns_response(
            &build_query(CLUSTER_HOSTNAME, RecordType::ANY, None),
            legacy_client,
            OWN_ADDRESS,
        )
        .unwrap();
        assert_eq!((destination, message.metadata.id, message.queries.len()), (legacy_client, 7, 1));
        assert_eq!(message.answers[0].ttl, LEGACY_RESOLVER_TTL);
        for packet in [
            build_query("other.local.", RecordType::A, None),
            build_query(CLUSTER_HOSTNAME, RecordType::TXT, None),
            build_query(CLUSTER_HOSTNAME, RecordType::A, Some((OWN_ADDRESS, 100))),
            message,
        ] {
            assert!(build_mdns_response(&packet, mdns_client, OWN_ADDRESS).is_none());
        }
        // The client knows only another node's address, or an answer that expires soon, so it needs a
        // response.
        let other_address = Ipv4Addr::new(192, 168, 1, 101);
        for known_answer in [(other_address, 100), (OWN_ADDRESS, 10)] {
            assert!(
                build_mdns_response(
                    &build_query(CLUSTER_HOSTNAME, RecordType::A, Some(known_answer)),
                    mdns_client,
                    OWN_ADDRESS
                )
                .is_some()
            );
        }
    }

    #[test]
    fn clients_learn_that_the_cluster_hostname_has_no_ipv6_address() {
        let query = build_query(CLUSTER_HOSTNAME, RecordType::AAAA, None);
        for (port, expected) in [(5353, &[RecordType::A, RecordType::NSEC][..]), (40_000, &[])] {
            let (message, _) =
                build_mdns_response(&query, ([192, 168, 1, 5], port).into(), OWN_ADDRESS).unwrap();
            assert_eq!(Vec::from_iter(message.answers.iter().map(Record::record_type)), expected);
        }
    }

    #[test]
    fn responses_are_rate_limited() {
        let now = Instant::now();
        let mut rate_limiter = MdnsRateLimiter::new(now);
        assert!(rate_limiter.allows_response(false, now) && !rate_limiter.allows_response(false, now));
        assert_eq!(
            (0..100).filter(|_| rate_limiter.allows_response(true, now)).count() as u32,
            MAX_UNICAST_RESPONSES_PER_SECOND
        );
        assert!(
            rate_limiter.allows_response(false, now + MIN_MULTICAST_INTERVAL)
                && rate_limiter.allows_response(true, now + MIN_MULTICAST_INTERVAL)
        );
    }
}
