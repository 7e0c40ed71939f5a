//! Decides what a node sends for `bramble.local` and for the names of sites, such as `shopping.local`.
//!
//! A node asks for the name of a site, probes it (RFC 6762, section 8.1), and then announces it. Unlike in that section, a name is never
//! defended: a printer that was switched off would otherwise have to rename itself. `bramble.local` is not probed, and stays
//! if a second cluster has it too, because nodes find each other through that name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use ipnet::IpNet;
use tokio::time::Instant;

use super::MDNS_GROUP;
use super::records::{
    CLUSTER_NAME, MDNS_TTL, address_records, build_announcement, build_goodbye, build_query, build_response,
};
use crate::custom_names::parse_name;

const PROBE_COUNT: u8 = 3;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const ANNOUNCEMENT_COUNT: u8 = 2;
/// The minimum time between two multicasts of a record (RFC 6762, section 6).
const MIN_MULTICAST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of responses per second that go to a single host instead of the multicast group.
const MAX_UNICAST_RESPONSES_PER_SECOND: u32 = 20;

/// What a node answers, and how it recognizes the answers of its own cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MdnsPlan {
    /// The address of all names.
    pub answer: Ipv4Addr,
    /// False if `answer` is a node that joined with `--no-vote`, whose registry has no certificate for the cluster's name.
    pub serves_cluster_name: bool,
    /// `None` until the sites are known.
    pub site_hosts: Option<BTreeSet<String>>,
    /// The addresses of all nodes, and the floating addresses.
    pub cluster_addresses: BTreeSet<IpAddr>,
    /// Pods are not in the LAN, so they cannot take a name.
    pub pod_networks: Vec<IpNet>,
}

impl MdnsPlan {
    /// Answers only for the name of the cluster.
    pub fn without_sites(answer: Ipv4Addr) -> Self {
        Self {
            answer,
            serves_cluster_name: true,
            site_hosts: None,
            cluster_addresses: BTreeSet::new(),
            pod_networks: Vec::new(),
        }
    }

    /// Returns where a record leads, unless the record agrees with those of the agents.
    fn competing_address(&self, record: &Record, sender: IpAddr) -> Option<IpAddr> {
        match record.data.ip_addr().map(|address| address.to_canonical()) {
            // The same record also arrives over IPv4, where the address of the sender shows whether it is a node.
            Some(IpAddr::V4(_)) if sender.is_ipv6() => None,
            Some(address @ IpAddr::V4(_)) => {
                // Agents never set the cache-flush bit. A reflector between networks replaces the sender.
                let is_from_agent = !record.mdns_cache_flush
                    && [sender, address].iter().any(|ip| self.cluster_addresses.contains(ip));
                (address != self.answer && !is_from_agent).then_some(address)
            }
            _ => matches!(record.data, RData::AAAA(_) | RData::CNAME(_)).then_some(sender),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameConflicts {
    /// The hosts of sites that other responders have, with the address to which each host leads.
    pub competitors: BTreeMap<String, IpAddr>,
    /// False while the result for a host is unknown.
    pub is_complete: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClaimPhase {
    /// The next message is an ordinary query. A second cluster answers that query, whereas it would give way to a probe.
    Asking,
    Probing {
        sent: u8,
    },
    Announced {
        sent: u8,
    },
}

struct NameClaim {
    phase: ClaimPhase,
    next_message_at: Option<Instant>,
    last_multicast_at: Instant,
    /// Where another responder leads the name. This stays set until a later probe succeeds.
    competitor: Option<IpAddr>,
}

impl NameClaim {
    fn is_announced(&self) -> bool {
        matches!(self.phase, ClaimPhase::Announced { .. })
    }
}

pub(crate) struct MdnsResponder {
    plan: MdnsPlan,
    claims: BTreeMap<Name, NameClaim>,
    /// The time after which a name that another responder has is tried again.
    retry_delay: Duration,
    outbox: Vec<(Message, SocketAddr)>,
    current_second: Instant,
    /// The number of unicast responses since `current_second`.
    unicast_responses: u32,
}

impl MdnsResponder {
    pub(crate) fn new(plan: MdnsPlan, retry_delay: Duration, now: Instant) -> Self {
        let mut responder = Self {
            plan: plan.clone(),
            claims: BTreeMap::new(),
            retry_delay,
            outbox: Vec::new(),
            current_second: now,
            unicast_responses: 0,
        };
        responder.set_plan(plan, now);
        responder
    }

    pub(crate) fn set_plan(&mut self, plan: MdnsPlan, now: Instant) {
        let mut names: BTreeSet<Name> =
            plan.site_hosts.iter().flatten().filter_map(|host| parse_name(host)).collect();
        names.extend(plan.serves_cluster_name.then(|| CLUSTER_NAME.clone()));
        for (name, claim) in &mut self.claims {
            if claim.is_announced() && (plan.answer != self.plan.answer || !names.contains(name)) {
                self.outbox.push((build_goodbye(name, self.plan.answer), MDNS_GROUP.into()));
                (claim.phase, claim.next_message_at) = (ClaimPhase::Announced { sent: 0 }, Some(now));
            }
        }
        self.claims.retain(|name, _| names.contains(name));
        for name in names {
            // A starting node does not announce `bramble.local`, because it may not know the cluster address yet.
            let (phase, next_message_at) = match name == *CLUSTER_NAME {
                true => (ClaimPhase::Announced { sent: ANNOUNCEMENT_COUNT }, None),
                false => (ClaimPhase::Asking, Some(now)),
            };
            let claim = NameClaim { phase, next_message_at, last_multicast_at: now, competitor: None };
            self.claims.entry(name).or_insert(claim);
        }
        self.plan = plan;
    }

    /// A multicast response to the message is due after `response_delay`.
    pub(crate) fn receive(
        &mut self,
        message: &Message,
        sender: SocketAddr,
        now: Instant,
        response_delay: Duration,
    ) {
        if message.metadata.op_code != OpCode::Query
            || message.metadata.response_code != ResponseCode::NoError
        {
            return;
        }
        if message.metadata.message_type == MessageType::Response {
            self.give_way(message.answers.iter().chain(&message.additionals).collect(), sender, now);
        } else {
            self.give_way(message.authorities.iter().collect(), sender, now);
            if now >= self.current_second + Duration::from_secs(1) {
                (self.current_second, self.unicast_responses) = (now, 0);
            }
            self.answer_query(message, sender, now + response_delay);
        }
    }

    fn give_way(&mut self, mut records: Vec<&Record>, sender: SocketAddr, now: Instant) {
        let is_pod = self.plan.pod_networks.iter().any(|network| network.contains(&sender.ip()));
        if sender.port() != MDNS_GROUP.port() || is_pod {
            return;
        }
        // The last record of a name decides, and an IPv4 address tells best where the name leads.
        records.sort_by_key(|record| record.record_type() == RecordType::A);
        for record in records.into_iter().filter(|record| record.ttl > 0 && record.name != *CLUSTER_NAME) {
            let Some(claim) = self.claims.get_mut(&record.name) else { continue };
            let Some(address) = self.plan.competing_address(record, sender.ip()) else { continue };
            if claim.is_announced() {
                self.outbox.push((build_goodbye(&record.name, self.plan.answer), MDNS_GROUP.into()));
            }
            claim.phase = ClaimPhase::Asking;
            claim.next_message_at = Some(now + self.retry_delay);
            // A machine also sends over IPv6, from an address that tells the owner little.
            if address.is_ipv4() || claim.competitor.is_none() {
                claim.competitor = Some(address);
            }
        }
    }

    fn answer_query(&mut self, query: &Message, sender: SocketAddr, response_time: Instant) {
        let mut answered = BTreeSet::new();
        for question in &query.queries {
            let name = question.name();
            let Some(claim) = self.claims.get_mut(name).filter(|claim| claim.is_announced()) else {
                continue;
            };
            let is_probe = query.authorities.iter().any(|record| record.name == *name);
            if is_probe || !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY) {
                continue;
            }
            let response = build_response(query, question, sender, self.plan.answer);
            let Some((response, destination)) = response.filter(|_| answered.insert(name)) else { continue };
            if destination == MDNS_GROUP.into() {
                let allowed_time = claim.last_multicast_at + MIN_MULTICAST_INTERVAL;
                claim.next_message_at.get_or_insert(response_time.max(allowed_time));
            } else if self.unicast_responses < MAX_UNICAST_RESPONSES_PER_SECOND {
                self.unicast_responses += 1;
                self.outbox.push((response, destination));
            }
        }
    }

    /// Returns the messages that are due, with their destinations.
    pub(crate) fn take_messages(&mut self, now: Instant) -> Vec<(Message, SocketAddr)> {
        for (name, claim) in &mut self.claims {
            if claim.next_message_at.is_none_or(|time| time > now) {
                continue;
            }
            claim.phase = match claim.phase {
                ClaimPhase::Asking => ClaimPhase::Probing { sent: 0 },
                ClaimPhase::Probing { sent: PROBE_COUNT } => ClaimPhase::Announced { sent: 1 },
                ClaimPhase::Probing { sent } => ClaimPhase::Probing { sent: sent + 1 },
                ClaimPhase::Announced { sent } => ClaimPhase::Announced { sent: sent.saturating_add(1) },
            };
            let (message, pause) = match claim.phase {
                ClaimPhase::Asking | ClaimPhase::Probing { sent: 0 } => {
                    // Another responder may delay its answer by up to the interval between two multicasts.
                    (build_query(name, RecordType::A), Some(MIN_MULTICAST_INTERVAL + PROBE_INTERVAL))
                }
                ClaimPhase::Probing { .. } => {
                    let mut probe = build_query(name, RecordType::ANY);
                    probe.authorities.extend(address_records(name, self.plan.answer, MDNS_TTL));
                    (probe, Some(PROBE_INTERVAL))
                }
                ClaimPhase::Announced { sent } => {
                    (claim.competitor, claim.last_multicast_at) = (None, now);
                    let pause = (sent < ANNOUNCEMENT_COUNT).then_some(MIN_MULTICAST_INTERVAL);
                    (build_announcement(name, self.plan.answer, MDNS_TTL), pause)
                }
            };
            claim.next_message_at = pause.map(|pause| now + pause);
            self.outbox.push((message, MDNS_GROUP.into()));
        }
        std::mem::take(&mut self.outbox)
    }

    pub(crate) fn next_message_at(&self) -> Option<Instant> {
        self.claims.values().filter_map(|claim| claim.next_message_at).min()
    }

    pub(crate) fn conflicts(&self) -> NameConflicts {
        let mut conflicts =
            NameConflicts { competitors: BTreeMap::new(), is_complete: self.plan.site_hosts.is_some() };
        for (name, claim) in self.claims.iter().filter(|(_, claim)| !claim.is_announced()) {
            conflicts.is_complete &= claim.competitor.is_some();
            let host = name.to_ascii().trim_end_matches('.').to_owned();
            conflicts.competitors.extend(claim.competitor.map(|address| (host, address)));
        }
        conflicts
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const RETRY_DELAY: Duration = Duration::from_secs(60);
    const LINK_LOCAL_ADDRESS: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 9);

    fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 0, 2, number)
    }

    fn site_name() -> Name {
        Name::from_ascii("Shopping.local.").unwrap()
    }

    /// Nodes whose numbers have the same tens digit form a cluster.
    fn plan_of(node: u8) -> MdnsPlan {
        MdnsPlan {
            answer: address(node),
            serves_cluster_name: true,
            site_hosts: Some(["shopping.local".to_owned()].into()),
            cluster_addresses: (0..10).map(|digit| address(node / 10 * 10 + digit).into()).collect(),
            pod_networks: vec!["10.1.0.0/16".parse().unwrap()],
        }
    }

    fn unique_announcement(number: u8) -> Message {
        let mut message = build_announcement(&site_name(), address(number), MDNS_TTL);
        message.answers[0].mdns_cache_flush = true;
        message
    }

    struct SimulatedLan {
        nodes: Vec<(u8, MdnsResponder)>,
        now: Instant,
    }

    impl SimulatedLan {
        fn with_node() -> Self {
            let mut lan = Self { nodes: Vec::new(), now: Instant::now() };
            lan.add_node(1);
            lan
        }

        fn add_node(&mut self, node: u8) {
            self.nodes.push((node, MdnsResponder::new(plan_of(node), RETRY_DELAY, self.now)));
        }

        fn send(&mut self, sender: impl Into<SocketAddr> + Copy, message: &Message) {
            let message = Message::from_vec(&message.to_vec().unwrap()).unwrap();
            for (_, node) in &mut self.nodes {
                node.receive(&message, sender.into(), self.now, Duration::from_millis(50));
            }
        }

        /// Describes the messages of the nodes, each with its time in milliseconds.
        fn run(&mut self, seconds: u64) -> String {
            let mut log = Vec::new();
            for time in (0..seconds * 1000).step_by(50) {
                for index in 0..self.nodes.len() {
                    let messages = self.nodes[index].1.take_messages(self.now).into_iter();
                    let is_about_site =
                        |message: &Message| message.answers.iter().all(|record| record.name == site_name());
                    for message in messages.map(|(message, _)| message).filter(is_about_site) {
                        log.push(match message.answers.first() {
                            Some(record) if record.ttl == 0 => format!("{time} goodbye {}", record.data),
                            Some(record) => format!("{time} {}", record.data),
                            None if message.authorities.is_empty() => format!("{time} query"),
                            None => format!("{time} probe"),
                        });
                        self.send((address(self.nodes[index].0), 5353), &message);
                        self.send((LINK_LOCAL_ADDRESS, 5353), &message);
                    }
                }
                self.now += Duration::from_millis(50);
            }
            log.join(", ")
        }

        fn competitors(&self, index: usize) -> Vec<IpAddr> {
            let conflicts = self.nodes[index].1.conflicts();
            assert!(conflicts.is_complete);
            conflicts.competitors.into_values().collect()
        }
    }

    #[test]
    fn name_is_probed_announced_moved_and_withdrawn() {
        let mut lan = SimulatedLan::with_node();
        assert!(!lan.nodes[0].1.conflicts().is_complete);
        assert_eq!(
            lan.run(600),
            "0 query, 1250 probe, 1500 probe, 1750 probe, 2000 192.0.2.1, 3000 192.0.2.1"
        );
        lan.nodes[0].1.set_plan(plan_of(5), lan.now);
        assert_eq!(lan.run(5), "0 goodbye 192.0.2.1, 0 192.0.2.5, 1000 192.0.2.5");
        lan.nodes[0].1.set_plan(MdnsPlan::without_sites(address(5)), lan.now);
        assert_eq!(lan.run(5), "0 goodbye 192.0.2.5");
    }

    #[test]
    fn many_queries_get_one_multicast() {
        let mut lan = SimulatedLan::with_node();
        lan.run(5);
        for kind in [RecordType::A, RecordType::AAAA, RecordType::A] {
            lan.send((address(99), 5353), &build_query(&site_name(), kind));
        }
        assert_eq!(lan.run(5), "50 192.0.2.1");
    }

    #[test]
    fn later_machine_gets_the_name_until_it_leaves() {
        let mut probe = build_query(&site_name(), RecordType::ANY);
        probe.authorities.extend(address_records(&site_name(), address(99), MDNS_TTL));
        for message in [probe, unique_announcement(99)] {
            let mut lan = SimulatedLan::with_node();
            lan.run(5);
            lan.send((address(99), 5353), &message);
            assert_eq!(lan.run(61), "0 goodbye 192.0.2.1, 60000 query");
            assert_eq!(lan.competitors(0), [address(99)]);
            assert!(lan.run(5).ends_with("192.0.2.1") && lan.competitors(0).is_empty());
        }
    }

    #[test]
    fn nodes_share_a_name_that_a_second_cluster_does_not_take() {
        let mut lan = SimulatedLan::with_node();
        lan.add_node(2);
        lan.run(5);
        lan.add_node(11);
        let log = lan.run(600);
        assert!(
            log.contains("192.0.2.2") && !log.contains("goodbye") && !log.contains("192.0.2.11"),
            "{log}"
        );
        assert_eq!([0, 1, 2].map(|index| lan.competitors(index).len()), [0, 0, 1]);
    }

    #[test]
    fn alias_that_leads_to_the_cluster_keeps_its_name() {
        let mut lan = SimulatedLan::with_node();
        lan.send((address(2), 5353), &unique_announcement(2));
        assert_eq!(lan.run(30), "");
        assert_eq!(lan.competitors(0), [address(2)]);
    }

    #[test]
    fn machine_with_only_ipv6_gets_the_name_and_is_named_by_its_ipv4_address_if_it_has_one() {
        let mut lan = SimulatedLan::with_node();
        lan.run(5);
        let mut message = unique_announcement(99);
        message.answers =
            vec![Record::from_rdata(site_name(), MDNS_TTL, RData::AAAA(LINK_LOCAL_ADDRESS.into()))];
        lan.send((LINK_LOCAL_ADDRESS, 5353), &message);
        assert_eq!(lan.run(5), "0 goodbye 192.0.2.1");
        assert_eq!(lan.competitors(0), [LINK_LOCAL_ADDRESS]);
        lan.send((address(99), 5353), &unique_announcement(99));
        lan.send((LINK_LOCAL_ADDRESS, 5353), &message);
        assert_eq!(lan.competitors(0), [address(99)]);
    }

    #[test]
    fn node_that_learns_the_cluster_address_late_keeps_its_names() {
        let mut lan = SimulatedLan::with_node();
        lan.add_node(2);
        lan.run(5);
        lan.nodes[1].1.set_plan(MdnsPlan { answer: address(50), ..plan_of(2) }, lan.now);
        assert_eq!(lan.run(5), "0 goodbye 192.0.2.2, 0 192.0.2.50, 1000 192.0.2.50");
    }

    #[test]
    fn cluster_name_is_answered_at_once_by_voters_with_a_limited_rate() {
        let now = Instant::now();
        let count_responses = |responder: &mut MdnsResponder, now| {
            let taken = build_announcement(&CLUSTER_NAME, address(99), MDNS_TTL);
            responder.receive(&taken, (address(99), 5353).into(), now, Duration::ZERO);
            for _ in 0..100 {
                let query = build_query(&CLUSTER_NAME, RecordType::A);
                responder.receive(&query, (address(99), 40_000).into(), now, Duration::ZERO);
            }
            responder.take_messages(now).len() as u32
        };
        let plan = MdnsPlan::without_sites(address(1));
        let mut responder = MdnsResponder::new(plan.clone(), RETRY_DELAY, now);
        for now in [now, now + Duration::from_secs(1)] {
            assert_eq!(count_responses(&mut responder, now), MAX_UNICAST_RESPONSES_PER_SECOND);
        }
        let plan = MdnsPlan { serves_cluster_name: false, ..plan };
        assert_eq!(count_responses(&mut MdnsResponder::new(plan, RETRY_DELAY, now), now), 0);
    }

    #[test]
    fn pods_other_ports_goodbyes_and_reflections_take_no_name() {
        let mut lan = SimulatedLan::with_node();
        lan.run(5);
        lan.send((Ipv4Addr::new(10, 1, 0, 7), 5353), &unique_announcement(99));
        lan.send((address(99), 40_000), &unique_announcement(99));
        lan.send((address(99), 5353), &build_goodbye(&site_name(), address(99)));
        lan.send((address(99), 5353), &build_announcement(&site_name(), address(2), MDNS_TTL));
        assert_eq!(lan.run(5), "");
    }
}
