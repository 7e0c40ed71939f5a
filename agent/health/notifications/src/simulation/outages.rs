//! An outage is always sent, whatever else is listed or muted.

use std::collections::{BTreeMap, BTreeSet};

use problem_kinds::ProblemSeverity::{self, Advice, AtRisk, Down};
use proptest::prelude::*;

use super::SimulatedCluster;

/// The ledger opens an outage after two minutes, and the previous message about an outage holds it for up to two more.
const MAX_DELAY_MINUTES: usize = 5;
const SEVERITIES: [ProblemSeverity; 3] = [Down, AtRisk, Advice];

impl SimulatedCluster {
    fn set_severities(&mut self, severities: &BTreeMap<usize, ProblemSeverity>) {
        self.set_problems(severities.keys().copied());
        let problems = self.list.problems.iter_mut().zip(severities.values());
        problems.for_each(|(problem, severity)| problem.severity = *severity);
        self.list.problems.sort_by_key(|problem| problem.severity);
    }
}

#[test]
fn advice_is_sent_only_on_request() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_severities(&[(1, Advice)].into());
    assert!(cluster.run(60).is_empty());
    cluster.filter.sends_advice = true;
    assert_eq!(cluster.run(1), ["Bramble: app1"]);
}

#[test]
fn outages_after_a_flood_of_lesser_problems_share_one_message_at_once() {
    let (mut cluster, mut severities) = (SimulatedCluster::new(), BTreeMap::new());
    cluster.filter.sends_advice = true;
    for round in 0..10 {
        severities.extend((round * 20..round * 20 + 20).map(|id| (id, SEVERITIES[1 + id % 2])));
        cluster.set_severities(&severities);
        cluster.run(3);
    }
    severities.extend((1000..1100).map(|id| (id, Down)));
    cluster.set_severities(&severities);
    assert_eq!(cluster.run(3).len(), 1);
    let body = cluster.received.last().unwrap().body(3600);
    assert_eq!(body.matches("Down: app1").count(), 100, "{body}");
}

#[test]
fn mute_of_a_risk_does_not_cover_its_outage() {
    let mut cluster = SimulatedCluster::new();
    cluster.filter.mutes.mute("app1", AtRisk);
    for (severity, messages) in [(AtRisk, 0), (Down, 1)] {
        cluster.set_severities(&[(1, severity)].into());
        assert_eq!(cluster.run(3).len(), messages);
        assert_eq!(cluster.shown_list.problems[0].is_muted, severity == AtRisk);
    }
}

#[test]
fn outage_that_comes_and_goes_is_sent_although_it_is_advice_in_between() {
    let mut cluster = SimulatedCluster::new();
    for (severity, minutes) in [(Advice, 5), (Down, 1)].repeat(7) {
        cluster.set_severities(&[(1, severity)].into());
        cluster.run(minutes);
    }
    assert_eq!(cluster.received[0].severity, Some(Down));
}

#[test]
fn outage_is_sent_again_after_it_was_a_part_of_merged_advice() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_severities(&[(2, Down)].into());
    cluster.run(5);
    cluster.set_severities(&[(1, Advice)].into());
    cluster.list.problems[0].merged_ids = vec!["app2".to_owned()];
    assert_eq!(cluster.run(30), ["Bramble: no longer urgent: app2"]);
    cluster.set_severities(&[(2, Down)].into());
    assert_eq!(cluster.run(3), ["Bramble: app2"]);
}

/// What the owner concludes from the texts of the messages.
#[derive(Default)]
struct OwnerKnowledge {
    /// Whether each problem that has begun is an outage.
    open_problems: BTreeMap<String, bool>,
    /// The owner expects no message about the end of these problems.
    muted_ids: BTreeSet<String>,
}

impl OwnerKnowledge {
    fn read(&mut self, body: &str) {
        let first_lines = body
            .split("\n\n")
            .filter_map(|paragraph| paragraph.trim_start().lines().next()?.split_once(": "));
        for (label, id) in first_lines {
            match label {
                "Down" | "At risk" | "Advice" => drop(self.open_problems.insert(id.into(), label == "Down")),
                "Occurred and is resolved" => drop(self.open_problems.remove(id)),
                // A problem can be lessened before its beginning is sent.
                "No longer urgent" => drop(self.open_problems.remove(id)),
                "Resolved" => assert!(self.open_problems.remove(id).is_some(), "{id} has ended twice"),
                _ => panic!("{label}: {id}"),
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]

    /// Each event changes up to 60 problems or mutes, so a run draws some thousands of them.
    #[test]
    fn each_lasting_outage_is_sent_in_time_and_resolved_once(
        sends_advice: bool,
        events in prop::collection::vec((0..8_u8, 0..100_usize, 1..60_usize, 0..3_usize, 1..7_usize), 20..30),
    ) {
        let (mut cluster, mut owner) = (SimulatedCluster::new(), OwnerKnowledge::default());
        cluster.filter.sends_advice = sends_advice;
        // The minutes for which each outage has lasted without a mute under one leader.
        let (mut severities, mut ages) = (BTreeMap::new(), BTreeMap::<String, usize>::new());
        for (event, first, count, value, minutes) in events {
            let numbers = first..first + count;
            let ids = numbers.clone().map(|number| format!("app{number}"));
            match event {
                0..=3 => severities.extend(numbers.map(|number| (number, SEVERITIES[value]))),
                4 => severities.retain(|number, _| !numbers.contains(number)),
                5 => {
                    ids.clone().for_each(|id| cluster.filter.mutes.mute(&id, SEVERITIES[value]));
                    owner.muted_ids.extend(ids);
                }
                6 => cluster.filter.mutes.0.clear(),
                _ => {
                    cluster.elect(Some(value));
                    ages.clear();
                }
            }
            cluster.set_severities(&severities);
            for _ in 0..minutes {
                cluster.run(1);
                cluster.received.drain(..).for_each(|message| owner.read(&message.body(usize::MAX)));
                let outages = cluster.list.problems.iter().filter(|problem| problem.severity == Down);
                let ids = outages.map(|problem| &problem.id).filter(|id| !cluster.filter.mutes.covers(id, Down));
                ages = ids.map(|id| (id.clone(), ages.get(id).unwrap_or(&0) + 1)).collect();
                for (id, _) in ages.iter().filter(|(_, age)| **age >= MAX_DELAY_MINUTES) {
                    prop_assert_eq!(owner.open_problems.get(id), Some(&true), "{} was not sent", id);
                }
            }
        }
        cluster.set_problems([]);
        for _ in 0..7 * 6 {
            cluster.run(10);
            cluster.received.drain(..).for_each(|message| owner.read(&message.body(usize::MAX)));
            if owner.open_problems.keys().all(|id| owner.muted_ids.contains(id)) {
                break;
            }
        }
        owner.open_problems.retain(|id, _| !owner.muted_ids.contains(id));
        prop_assert!(owner.open_problems.is_empty(), "never resolved: {:?}", owner.open_problems);
    }
}
