//! Runs the state machines of three nodes with their own clocks, while problems, leaders and the internet come and go.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemKey, ProblemList};
use proptest::prelude::*;

use crate::{Notification, NotificationRecord, OutageNotifier, ProblemNotifier};

const TICK: Duration = Duration::from_secs(10);
const LEADER_LOST: &str = "Bramble: the cluster has no leader";
const LEADER_FOUND: &str = "Bramble: the cluster has a leader again";

#[derive(Default)]
struct SimulatedNode {
    /// Starts at zero with each boot.
    clock: Duration,
    /// `None` while the node is off.
    outages: Option<OutageNotifier>,
    problems: Option<ProblemNotifier>,
    saved_announcement: bool,
    is_offline: bool,
}

#[derive(Default)]
struct SimulatedCluster {
    nodes: [SimulatedNode; 3],
    leader: Option<usize>,
    list: ProblemList,
    record: NotificationRecord,
    writes: usize,
    received: Vec<Notification>,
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
            objects: vec![format!("app{id}")],
            reporting_nodes: vec!["2".into()],
            ..ListedProblem::default()
        };
        self.list.problems = ids.into_iter().map(problem).collect();
    }

    /// Returns the titles of the messages that arrive in this time.
    fn run(&mut self, minutes: usize) -> Vec<String> {
        let known = self.received.len();
        (0..minutes * 6 * 3).for_each(|step| self.step_node(step % 3));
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
        let problems = node.problems.get_or_insert_with(|| ProblemNotifier::new(self.record.clone(), now));
        if let Some(message) = problems.observe(&self.list, now) {
            self.received.extend(is_online.then_some(message));
            problems.record_delivery(is_online, now);
        }
        if let Some(record) = problems.unsaved_record() {
            let stored = serde_json::to_vec(record).expect("JSON");
            assert!(stored.len() < 50_000);
            self.record = serde_json::from_slice(&stored).expect("a record");
            self.writes += 1;
            problems.mark_saved();
        }
    }
}

#[test]
fn problem_is_sent_once_although_a_new_leader_lists_it_late() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    assert_eq!(cluster.run(3), ["Bramble: problem with app1"]);
    let writes = cluster.writes;
    cluster.elect(Some(1));
    cluster.set_problems([]);
    cluster.run(3);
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

fn listed_problem(id: &str, objects: &[&str]) -> ListedProblem {
    let objects = objects.iter().map(|name| (*name).to_owned()).collect();
    let mut parts = id.trim_start_matches("reported/").split('/').map(str::to_owned);
    let [kind, reason, name, namespace] =
        [parts.next(), parts.next_back(), parts.next_back(), parts.next()].map(Option::unwrap_or_default);
    let key = ProblemKey { kind, namespace, name, reason, is_reported: id.starts_with("reported/") };
    ListedProblem { id: key.to_id(), key, objects, ..ListedProblem::default() }
}

#[test]
fn update_is_sent_once_after_an_outage_of_the_internet_and_changes_of_the_leader() {
    let list =
        ProblemList { problems: vec![listed_problem("Node/n/Lost", &["n"])], ..ProblemList::default() };
    let (mut record, mut titles) = (NotificationRecord::default(), Vec::new());
    for is_online in [false, true, true] {
        let mut notifier = ProblemNotifier::new(record.clone(), Duration::ZERO);
        for now in (0..60).map(|tick| TICK * tick) {
            notifier.observe_update(7, "Version 2 was installed.");
            if let Some(notification) = notifier.observe(&list, now) {
                notifier.record_delivery(is_online, now);
                titles.extend(is_online.then_some(notification.title));
            }
        }
        record = notifier.unsaved_record().cloned().unwrap_or(record);
    }
    assert_eq!(titles, ["Bramble: problem with n", "Bramble: update installed"]);
}

#[test]
fn fault_that_a_restarted_agent_reports_late_is_sent_once() {
    let mut cluster = SimulatedCluster::new();
    let fault = listed_problem("reported/Service/d/web/TargetPortClosed", &["d/web"]);
    for _ in 0..2 {
        cluster.list.problems = vec![fault.clone()];
        cluster.run(5);
        cluster.list.problems.clear();
        cluster.run(12);
    }
    assert_eq!(cluster.received.len(), 1);
    assert_eq!(cluster.run(5), ["Bramble: resolved: d/web"]);
}

#[test]
fn problem_is_not_resolved_by_a_worse_problem() {
    for (first, second, is_resolved) in [
        ("Deployment/d/web/PodsFail", "Node/n/Lost", false),
        ("reported/PersistentVolumeClaim/d/web/CopyFailed", "Node/n/Lost", false),
        ("reported/Ingress/d/web/CertificateExpiresSoon", "reported/Ingress/d/web/CertificateExpired", false),
        ("Deployment/d/other/PodsFail", "Node/n/Lost", true),
        ("Deployment/d/web/PodsFail", "reported/Ingress/d/web/Refused", true),
        ("Node/n/Lost", "Node/n/voltage", true),
    ] {
        let mut cluster = SimulatedCluster::new();
        cluster.list.problems = vec![listed_problem(first, &["first"])];
        cluster.run(5);
        cluster.list.problems = vec![listed_problem(second, &["n", "d/web"])];
        let count_resolutions = |cluster: &mut SimulatedCluster| {
            cluster.run(60);
            cluster.received.iter().filter(|message| message.body.contains("Resolved: first")).count()
        };
        assert_eq!(count_resolutions(&mut cluster), usize::from(is_resolved), "{first} {second}");
        cluster.list.problems.clear();
        assert_eq!(count_resolutions(&mut cluster), 1, "{first} {second}");
    }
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
    assert_eq!(cluster.received[0].title, "Bramble: 7 new problems");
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
            counts[0] > 0 && counts[0] < 10 && counts[1] < 20 && counts[2] < 10,
            "{good_minutes}: {counts:?}"
        );
    }
}

#[test]
fn stream_of_different_problems_is_limited() {
    let mut cluster = SimulatedCluster::new();
    for id in 0..100 {
        cluster.set_problems([id]);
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
    assert_eq!(cluster.run(60), ["Bramble: problems: 1 new, 99 resolved"]);
    assert!(cluster.received[0].body.starts_with("app5000"));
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
        events in prop::collection::vec((0..5_u8, 0..8_usize, 0..12_usize), 1..40),
    ) {
        let mut cluster = SimulatedCluster::new();
        for (event, value, minutes) in events {
            match event {
                0 | 1 => cluster.set_problems((0..3).filter(|bit| value >> bit & 1 == 1)),
                2 => cluster.elect((value < 6).then_some(value % 3)),
                3 => cluster.set_offline(value < 3),
                _ => cluster.boot(value % 3),
            }
            cluster.run(minutes);
        }
        cluster.set_offline(false);
        cluster.elect(Some(0));
        cluster.run(7 * 60);
        let (mut known, mut knows_outage) = (std::collections::BTreeSet::new(), false);
        for message in &cluster.received {
            if message.title == LEADER_LOST || message.title == LEADER_FOUND {
                prop_assert!(!knows_outage || message.title == LEADER_FOUND);
                knows_outage = message.title == LEADER_LOST;
                continue;
            }
            for line in message.body.lines().filter(|line| !line.is_empty()) {
                match line.split(": ").collect::<Vec<_>>()[..] {
                    ["Resolved", id, _] => prop_assert!(known.remove(id)),
                    [_, id, _] => prop_assert!(!known.contains(id)),
                    _ => prop_assert!(known.insert(line.trim_end_matches(": "))),
                }
            }
        }
        prop_assert!(!knows_outage);
        prop_assert_eq!(known, cluster.list.problems.iter().map(|problem| &*problem.id).collect());
    }
}
