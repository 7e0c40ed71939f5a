//! The history is correct across changes of the leader and wrong clocks.

use std::time::Duration;

use agent_socket::HistoryEntryKind;
use problem_ledger::ClusterFact;

use super::SimulatedCluster;

const DAY: i64 = 24 * 3600;

fn power_cut(node: &str) -> ClusterFact {
    ClusterFact::UncleanBoot { node: node.into(), boot_id: "1".into(), uptime: Duration::from_secs(10) }
}

#[test]
fn outage_has_its_duration_across_leaders_and_is_shown_for_30_days() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    cluster.run(60);
    cluster.set_problems([]);
    cluster.elect(Some(1));
    cluster.run(10);
    let entry = &cluster.shown_list.history[0];
    // The end is the first poll of the new leader.
    assert_eq!((entry.kind, entry.time, entry.duration_seconds), (HistoryEntryKind::Outage, 10, Some(3610)));
    let writes = cluster.writes;
    for (clock_error, entries) in [(29 * DAY, 1), (31 * DAY, 0), (9000 * DAY, 0), (0, 1)] {
        cluster.clock_error = clock_error;
        cluster.run(1);
        assert_eq!((cluster.shown_list.history.len(), cluster.writes), (entries, writes));
    }
}

#[test]
fn outage_of_a_minute_is_listed() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    cluster.run(1);
    cluster.set_problems([]);
    cluster.run(10);
    let durations = Vec::from_iter(cluster.shown_list.history.iter().map(|entry| entry.duration_seconds));
    assert_eq!((durations, cluster.writes), (vec![Some(60)], 1));
}

#[test]
fn brief_outages_do_not_displace_a_long_outage() {
    let mut cluster = SimulatedCluster::new();
    for (problem, minutes) in [(0, 60)].into_iter().chain((1..=40).map(|problem| (problem, 1))) {
        cluster.set_problems([problem]);
        cluster.run(minutes);
        cluster.set_problems([]);
        cluster.run(10);
    }
    let history = &cluster.shown_list.history;
    assert_eq!((history.len(), history[29].duration_seconds), (30, Some(3600)));
}

#[test]
fn power_cut_of_all_nodes_is_one_entry_whose_time_follows_the_time_server() {
    let mut cluster = SimulatedCluster::new();
    cluster.facts = vec![power_cut("a"), power_cut("b")];
    for clock_error in [-90 * DAY, 0] {
        cluster.clock_error = clock_error;
        cluster.run(5);
    }
    cluster.elect(Some(1));
    cluster.run(60);
    let [entry] = &cluster.shown_list.history[..] else { panic!("{:?}", cluster.shown_list) };
    assert_eq!(
        (entry.time, &*entry.summary, cluster.writes),
        (0, "Started after a power cut or reset: a, b", 2)
    );
}

#[test]
fn many_outages_do_not_displace_an_update() {
    let mut cluster = SimulatedCluster::new();
    for versions in [["1", "1"], ["2", "1"], ["2", "2"]] {
        let fact = |(node, version): (&str, &str)| ClusterFact::NodeVersion {
            node: node.into(),
            version: version.into(),
        };
        cluster.facts = ["a", "b"].into_iter().zip(versions).map(fact).collect();
        cluster.run(20);
    }
    for problems in [0..90, 0..0] {
        cluster.set_problems(problems);
        cluster.run(5);
    }
    let history = &cluster.shown_list.history;
    assert_eq!((history.len(), &*history[30].summary), (31, "Changed to version 2: a, b"));
}
