//! Runs the state machines of three nodes with their own clocks, while problems, leaders and the internet come and go.

mod endings;
mod history;
mod outages;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey, ProblemList, ProblemObject};
use problem_kinds::ProblemSeverity;
use problem_ledger::{ClockReading, ClusterFact, LedgerRecord, ProblemLedger, RecoveryEvidence};
use proptest::prelude::*;

use crate::message::ProblemTransition;
use crate::{MessageFilter, Notification, NotificationRecord, OutageNotifier, ProblemNotifier};

const TICK: Duration = Duration::from_secs(10);
const LEADER_LOST: &str = "Bramble: the cluster has no leader";
const LEADER_FOUND: &str = "Bramble: the cluster has a leader again";

#[derive(Default)]
struct SimulatedNode {
    /// Starts at zero with each boot.
    clock: Duration,
    /// `None` while the node is off.
    outages: Option<OutageNotifier>,
    problems: Option<(ProblemLedger, ProblemNotifier)>,
    saved_announcement: bool,
    is_offline: bool,
}

#[derive(Default)]
struct SimulatedCluster {
    nodes: [SimulatedNode; 3],
    leader: Option<usize>,
    /// What the rules find.
    list: ProblemList,
    /// What the page shows.
    shown_list: ProblemList,
    evidence: SimulatedEvidence,
    facts: Vec<ClusterFact>,
    filter: MessageFilter,
    unix_time: i64,
    /// How far the wall clocks are off. Zero means that a time server has set them.
    clock_error: i64,
    installed_update: Option<i64>,
    ledger_record: LedgerRecord,
    record: NotificationRecord,
    writes: usize,
    received: Vec<Notification>,
}

#[derive(Default)]
struct SimulatedEvidence {
    /// The names of the objects that do not work, whether or not the rules find them.
    broken_names: BTreeSet<String>,
    deleted_names: BTreeSet<String>,
    /// The last node reports all faults.
    reporter_uptime: Duration,
    is_unjudged: bool,
}

impl RecoveryEvidence for SimulatedEvidence {
    fn is_working(&self, object: &ProblemObject) -> bool {
        !self.broken_names.contains(&object.name)
    }

    fn was_given_up(&self, object: &ProblemObject, _: i64) -> bool {
        self.deleted_names.contains(&object.name)
    }

    fn is_unjudged(&self, _: &ListedProblem) -> bool {
        self.is_unjudged
    }

    fn agent_uptime(&self, _: &str) -> Option<Duration> {
        Some(self.reporter_uptime)
    }
}

fn pass_through_store<T: serde::Serialize + serde::de::DeserializeOwned>(record: &T) -> T {
    let stored = serde_json::to_vec(record).expect("JSON");
    assert!(stored.len() < 200_000);
    serde_json::from_slice(&stored).expect("a record")
}

impl SimulatedCluster {
    fn new() -> Self {
        let mut cluster = Self::default();
        cluster.list.is_complete = true;
        (0..3).for_each(|node| cluster.boot(node));
        cluster.elect(Some(0));
        cluster
    }

    fn boot(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        (node.clock, node.problems) = (Duration::ZERO, None);
        node.outages = Some(OutageNotifier::new(index.to_string(), node.saved_announcement, node.clock));
    }

    fn elect(&mut self, leader: Option<usize>) {
        self.leader = leader;
        self.nodes.iter_mut().for_each(|node| node.problems = None);
    }

    fn set_offline(&mut self, is_offline: bool) {
        self.nodes.iter_mut().for_each(|node| node.is_offline = is_offline);
    }

    fn set_problems(&mut self, ids: impl IntoIterator<Item = usize>) {
        let problem = |id| ListedProblem {
            id: format!("app{id}"),
            key: ProblemKey { name: format!("app{id}"), ..ProblemKey::default() },
            severity: ProblemSeverity::Down,
            headline: format!("app{id}"),
            reporting_nodes: vec!["2".into()],
            ..ListedProblem::default()
        };
        self.list.problems = ids.into_iter().map(problem).collect();
    }

    /// Returns the titles of the messages that arrive in this time.
    fn run(&mut self, minutes: usize) -> Vec<String> {
        let known = self.received.len();
        for _ in 0..minutes * 6 {
            self.unix_time += TICK.as_secs().cast_signed();
            self.evidence.reporter_uptime = self.nodes[2].clock;
            (0..3).for_each(|node| self.step_node(node));
        }
        self.received[known..].iter().map(|message| message.title.clone()).collect()
    }

    fn step_node(&mut self, index: usize) {
        let others = self.nodes.iter().enumerate().filter(|(other, _)| *other != index);
        let reports: BTreeMap<_, _> = others
            .filter_map(|(other, node)| Some((other.to_string(), node.outages.as_ref()?.report())))
            .collect();
        let node = &mut self.nodes[index];
        let Some(outages) = &mut node.outages else { return };
        node.clock += TICK;
        let (now, is_online) = (node.clock, !node.is_offline);
        let end = outages.observe(self.leader.is_some(), now);
        if let Some(message) = if outages.needs_reports() { outages.decide(&reports, &[]) } else { end } {
            self.received.extend(is_online.then_some(message));
            outages.record_delivery(is_online, now);
        }
        node.saved_announcement = outages.report().has_announced;
        if self.leader != Some(index) {
            return;
        }
        let clock = ClockReading {
            monotonic: now,
            unix_seconds: self.unix_time + self.clock_error,
            is_synchronized: self.clock_error == 0,
        };
        let (ledger, problems) = node.problems.get_or_insert_with(|| {
            let mut ledger = ProblemLedger::new(self.ledger_record.clone(), clock);
            self.record.clone().into_announced_problems().for_each(|problem| ledger.adopt(problem));
            (ledger, ProblemNotifier::new(self.record.clone(), now))
        });
        let mut report = ledger.report(now);
        report.muted_ids.clone_from(&self.filter.mutes);
        self.shown_list = self.list.clone();
        report.apply_to(&mut self.shown_list, &self.evidence);
        ledger.observe(&self.shown_list, &self.facts, clock);
        if let Some(record) = ledger.unsaved_record() {
            self.ledger_record = pass_through_store(record);
            self.writes += 1;
            ledger.mark_saved();
        }
        if let Some(id) = self.installed_update {
            problems.observe_update(id, "Version 2 was installed.");
        }
        if let Some(message) = problems.observe(ledger, &self.filter, now) {
            self.received.extend(is_online.then_some(message));
            problems.record_delivery(is_online, now);
        }
        if let Some(record) = problems.unsaved_record() {
            self.record = pass_through_store(record);
            self.writes += 1;
            problems.mark_saved();
        }
    }
}

#[test]
fn problem_is_sent_once_although_a_new_leader_lists_it_late() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    assert_eq!(cluster.run(3), ["Bramble: app1"]);
    let writes = cluster.writes;
    cluster.elect(Some(1));
    cluster.set_problems([]);
    cluster.run(3);
    assert!(cluster.shown_list.problems[0].is_unconfirmed);
    cluster.set_problems([1]);
    cluster.run(600);
    assert_eq!((cluster.received.len(), cluster.writes), (1, writes));
    cluster.set_problems([]);
    assert_eq!(cluster.run(3), ["Bramble: resolved: app1"]);
}

#[test]
fn problem_is_not_resolved_while_it_cannot_be_seen() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    cluster.run(5);
    cluster.list = ProblemList::default();
    assert!(cluster.run(60).is_empty());
    (cluster.list.is_complete, cluster.list.silent_nodes) = (true, vec!["2".into()]);
    assert!(cluster.run(60).is_empty());
    cluster.list.silent_nodes = vec!["1".into()];
    assert_eq!(cluster.run(3), ["Bramble: resolved: app1"]);
}

#[test]
fn update_is_sent_once_after_an_outage_of_the_internet_and_changes_of_the_leader() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    cluster.installed_update = Some(7);
    let titles = (0..3).flat_map(|leader| {
        cluster.set_offline(leader == 0);
        cluster.elect(Some(leader));
        cluster.run(10)
    });
    assert_eq!(Vec::from_iter(titles), ["Bramble: app1", "Bramble: update installed"]);
}

#[test]
fn reboots_of_all_nodes_in_turn_send_nothing_and_write_only_their_history() {
    let mut cluster = SimulatedCluster::new();
    for _ in 0..5 {
        cluster.set_problems([1]);
        cluster.run(1);
        cluster.set_problems([]);
        cluster.run(2);
    }
    cluster.elect(Some(1));
    cluster.run(600);
    assert_eq!((cluster.received.len(), cluster.writes, cluster.shown_list.history.len()), (0, 5, 5));
}

#[test]
fn warning_is_sent_again_for_each_lasting_outage() {
    use ProblemSeverity::{AtRisk, Down};
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    for (severity, minutes, messages) in [
        (AtRisk, 9, 1),
        (Down, 1, 0),
        (AtRisk, 9, 0),
        (Down, 9, 1),
        (AtRisk, 1, 0),
        (Down, 9, 0),
        (AtRisk, 9, 0),
        (Down, 9, 1),
    ] {
        cluster.list.problems[0].severity = severity;
        assert_eq!(cluster.run(minutes).len(), messages);
    }
}

#[test]
fn muted_problem_is_listed_but_sent_only_after_unmuting() {
    let mut cluster = SimulatedCluster::new();
    cluster.filter.mutes.mute("app1", ProblemSeverity::Down);
    cluster.set_problems([1, 2]);
    assert_eq!(cluster.run(30), ["Bramble: app2"]);
    assert_eq!(
        Vec::from_iter(cluster.shown_list.problems.iter().map(|problem| problem.is_muted)),
        [true, false]
    );
    cluster.filter.mutes.0 = ["app2@down".into()].into();
    assert_eq!(cluster.run(30), ["Bramble: app1"]);
    cluster.set_problems([]);
    assert_eq!(cluster.run(30), ["Bramble: resolved: app1"]);
}

#[test]
fn power_cut_gives_no_message_and_its_lasting_problems_give_one() {
    let mut cluster = SimulatedCluster::new();
    cluster.elect(None);
    (0..3).for_each(|node| cluster.boot(node));
    cluster.run(2);
    cluster.elect(Some(1));
    cluster.set_problems(0..50);
    cluster.run(1);
    cluster.set_problems(0..7);
    cluster.run(60);
    assert_eq!(cluster.received.len(), 1);
    assert_eq!(cluster.received[0].title, "Bramble: 7 new problems: app0, …");
}

#[test]
fn flapping_problem_or_leader_gives_few_messages_in_a_day() {
    for (bad_minutes, good_minutes) in [(1, 1), (1, 5), (4, 4), (5, 25), (10, 110)] {
        let (mut problems, mut leaders) = (SimulatedCluster::new(), SimulatedCluster::new());
        for _ in 0..24 * 60 / (bad_minutes + good_minutes) {
            problems.set_problems([1]);
            leaders.elect(None);
            let _ = (problems.run(bad_minutes), leaders.run(bad_minutes));
            problems.set_problems([]);
            leaders.elect(Some(0));
            let _ = (problems.run(good_minutes), leaders.run(good_minutes));
        }
        let counts = [problems.received.len(), problems.writes, leaders.received.len()];
        assert!(
            counts[0] > 0 && counts[0] < 10 && counts[1] < 40 && counts[2] < 10,
            "{good_minutes}: {counts:?}"
        );
    }
}

#[test]
fn stream_of_different_risks_is_limited() {
    let mut cluster = SimulatedCluster::new();
    for id in 0..100 {
        cluster.set_problems([id]);
        cluster.list.problems[0].severity = ProblemSeverity::AtRisk;
        cluster.run(3);
    }
    assert!((20..=26).contains(&cluster.received.len()), "{}", cluster.received.len());
}

#[test]
fn changes_wait_for_the_internet_in_limited_space_and_survive_the_leader() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_offline(true);
    for round in 0..20 {
        cluster.set_problems(round * 50..round * 50 + 50);
        cluster.run(4);
    }
    cluster.set_problems([5000]);
    cluster.run(10);
    cluster.elect(Some(2));
    cluster.set_offline(false);
    assert_eq!(cluster.run(60), ["Bramble: app5000"]);
    assert_eq!(cluster.received[0].transitions.len(), 100);
}

#[test]
fn one_node_reports_an_outage_and_its_end_across_restarts() {
    let mut cluster = SimulatedCluster::new();
    cluster.nodes[0].outages = None;
    cluster.elect(None);
    assert_eq!(cluster.run(30), [LEADER_LOST]);
    for node in [1, 0, 2] {
        cluster.boot(node);
        assert!(cluster.run(30).is_empty());
    }
    cluster.elect(Some(0));
    assert_eq!(cluster.run(30), [LEADER_FOUND]);
}

#[test]
fn next_node_reports_an_outage_if_the_first_cannot_send() {
    let mut cluster = SimulatedCluster::new();
    cluster.nodes[0].is_offline = true;
    cluster.elect(None);
    assert_eq!(cluster.run(30), [LEADER_LOST]);
    cluster.set_offline(false);
    cluster.elect(Some(0));
    assert_eq!(cluster.run(30), [LEADER_FOUND]);
}

#[test]
fn outage_without_internet_is_reported_afterwards() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_offline(true);
    cluster.elect(None);
    cluster.run(30);
    cluster.elect(Some(0));
    cluster.run(30);
    cluster.set_offline(false);
    assert_eq!(cluster.run(30), [LEADER_FOUND]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn owner_hears_nothing_twice_and_finally_knows_the_truth(
        events in prop::collection::vec((0..6_u8, 0..8_usize, 0..12_usize), 1..40),
    ) {
        let mut cluster = SimulatedCluster::new();
        for (event, value, minutes) in events {
            match event {
                0 | 1 => {
                    cluster.set_problems((0..3).filter(|bit| value >> bit & 1 == 1));
                    cluster.evidence.broken_names = cluster.list.problems.iter().map(|problem| problem.id.clone()).collect();
                }
                4 => {
                    let hidden_problems = std::mem::take(&mut cluster.list.problems);
                    let open_ids = |cluster: &SimulatedCluster| {
                        let ledger = ProblemLedger::new(cluster.ledger_record.clone(), ClockReading::default());
                        Vec::from_iter(hidden_problems.iter().map(|problem| problem.id.clone()).filter(|id| ledger.expected_ending(id).is_some()))
                    };
                    let before = open_ids(&cluster);
                    cluster.clock_error = (value as i64 - 4) * 10_000_000;
                    cluster.run(value * 3);
                    prop_assert_eq!(open_ids(&cluster), before, "a broken object has lost its problem");
                    cluster.list.problems = hidden_problems;
                }
                2 => cluster.elect((value < 6).then_some(value % 3)),
                3 => cluster.set_offline(value < 3),
                _ => cluster.boot(value % 3),
            }
            cluster.run(minutes);
        }
        cluster.set_offline(false);
        cluster.elect(Some(0));
        cluster.run(7 * 60);
        let (mut known, mut knows_outage) = (BTreeSet::new(), false);
        for message in &cluster.received {
            if message.title == LEADER_LOST || message.title == LEADER_FOUND {
                prop_assert!(!knows_outage || message.title == LEADER_FOUND);
                knows_outage = message.title == LEADER_LOST;
                continue;
            }
            for (id, transition) in &message.transitions {
                prop_assert!(match transition {
                    ProblemTransition::Began => known.insert(id.as_str()),
                    ProblemTransition::Ended => known.remove(id.as_str()),
                    ProblemTransition::BeganAndEnded => !known.contains(id.as_str()),
                }, "{id} {transition:?}");
            }
        }
        prop_assert!(!knows_outage);
        prop_assert_eq!(known, cluster.list.problems.iter().map(|problem| &*problem.id).collect());
    }
}
