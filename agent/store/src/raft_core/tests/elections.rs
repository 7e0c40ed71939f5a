//! How quickly silent leaders are replaced, and that a node leads only as long as no other can.

use super::*;

/// How a leader fails.
#[derive(Clone, Copy, Debug)]
enum LeaderFault {
    Crash,
    Freeze,
    Disconnect,
    Transfer,
}

/// Faults that last so long that they are no sign of busy nodes.
const FAULT_TICKS: u64 = 80;

#[test]
fn leaders_that_fail_one_after_another_are_replaced_quickly() {
    use LeaderFault::{Crash, Disconnect, Freeze, Transfer};
    for seed in 0..20 {
        let mut sim = Simulation::new(seed, 3);
        for fault in [Crash, Freeze, Disconnect, Transfer, Crash, Disconnect, Freeze, Transfer, Freeze, Crash]
        {
            let leader = sim.wait_for_leader();
            match fault {
                Crash => sim.crash_node(leader),
                Freeze => drop(sim.stalled.insert(leader)),
                Disconnect => drop(sim.disconnected.insert(leader)),
                Transfer => sim.with_core(leader, |core| core.transfer_leader(leader % 3 + 1)),
            }
            let mut ticks = 0;
            while !sim.statuses().any(|s| s.leading && s.id != leader) {
                sim.step();
                ticks += 1;
            }
            assert!(ticks <= 22, "seed {seed}, {fault:?}: replaced after {ticks} ticks");
            for _ in ticks..FAULT_TICKS {
                sim.step();
            }
            match fault {
                Crash => sim.restart_node(leader),
                Freeze => sim.with_core(leader, |core| core.record_pause(FAULT_TICKS)),
                Disconnect | Transfer => {}
            }
            sim.stalled.clear();
            sim.disconnected.clear();
            for _ in 0..20 {
                sim.step();
            }
        }
    }
}

#[test]
fn learner_reports_the_loss_and_return_of_its_leader() {
    let mut sim = Simulation::new(1, 1);
    sim.start_node(2, FakeDisk::default());
    sim.change_membership_until_done(RaftMembershipChange::AddLearner(2));
    let leader_after = |sim: &mut Simulation, ticks: u64| {
        (0..ticks).for_each(|_| sim.step());
        sim.statuses().find(|status| status.id == 2).unwrap().leader
    };
    assert_eq!(leader_after(&mut sim, 200), Some(1));
    sim.disconnected.insert(1);
    assert_eq!(leader_after(&mut sim, 20), Some(1));
    assert_eq!(leader_after(&mut sim, 200), None);
    sim.disconnected.clear();
    assert_eq!(leader_after(&mut sim, 20), Some(1));
}

/// One of three nodes is down, and the others stall for about a second every few seconds.
#[test]
fn overloaded_nodes_keep_a_leader() {
    for seed in 0..5 {
        let mut sim = Simulation::new(seed, 3);
        sim.crash_node(2);
        let mut stall_ends = BTreeMap::new();
        let mut steps_with_leader = 0;
        for step in 0..6000 {
            for id in [1, 3] {
                if sim.rng.random_bool(0.03) {
                    stall_ends.entry(id).or_insert(step + sim.rng.random_range(5..20));
                }
            }
            stall_ends.retain(|_, end| *end > step);
            sim.stalled = stall_ends.keys().copied().collect();
            sim.step();
            steps_with_leader += usize::from(sim.leader().is_some());
        }
        assert!(
            steps_with_leader > 5000,
            "seed {seed}: a leader for {steps_with_leader} of 6000 ticks, {} terms",
            sim.leader_by_term.len()
        );
    }
}

/// Only one node at a time may hold the leader lease, even if elections take long. Otherwise clients could
/// read old data.
#[test]
fn a_disconnected_leader_loses_its_lease_before_another_is_elected() {
    for seed in 0..5 {
        let mut sim = Simulation::new(seed, 3);
        let mut steps_without_lease = 0;
        for _ in 0..20 {
            let old_leader = sim.wait_for_leader();
            sim.disconnected.insert(old_leader);
            while sim.leader() == Some(old_leader) || sim.leader().is_none() {
                sim.step();
                let current = sim.statuses().filter(|s| s.has_leader_lease).count();
                assert!(current <= 1, "seed {seed}: {current} nodes hold the leader lease");
                steps_without_lease += usize::from(sim.statuses().any(|s| s.leading && !s.has_leader_lease));
            }
            sim.disconnected.clear();
        }
        assert!(steps_without_lease > 20, "seed {seed}: no leader was cut off for long");
    }
}

/// Before its restart, the member may have answered a heartbeat of a leader that still relies on it.
#[test]
fn a_restarted_member_does_not_vote_during_the_first_election_timeout() {
    let mut sim = Simulation::new(1, 3);
    assert_eq!(sim.wait_for_leader(), 1);
    sim.crash_node(2);
    sim.restart_node(2);
    let core = sim.nodes.get_mut(&2).unwrap().core.as_mut().unwrap();
    let status = core.status();
    let mut request =
        Message { to: 2, from: 3, term: status.term + 1, log_term: status.term, ..Message::default() };
    request.index = status.last_index;
    request.set_msg_type(MessageType::MsgRequestPreVote);
    for tick in 0..=6 {
        core.step(request.clone());
        let messages = core.take_output().messages;
        let has_answered = messages.iter().any(|m| m.msg_type() == MessageType::MsgRequestPreVoteResponse);
        assert_eq!(has_answered, tick == 6, "after {tick} ticks");
        core.tick();
    }
}

#[test]
fn nodes_that_start_together_elect_a_leader_quickly() {
    for seed in 0..50 {
        let mut sim = Simulation::new(seed, 3);
        sim.wait_for_leader();
        sim.fail_power();
        let steps = (1..).find(|_| {
            sim.step();
            sim.leader().is_some()
        });
        assert!(steps <= Some(20), "seed {seed}: {steps:?} ticks");
    }
}

#[test]
fn a_new_leader_sends_heartbeats_immediately() {
    let mut sim = Simulation::new(1, 3);
    let old_leader = sim.wait_for_leader();
    sim.disconnected.insert(old_leader);
    let is_new_leader = |s: &StoreStatus| s.id != old_leader && s.role == RaftRole::Leader;
    let new_leader = loop {
        sim.step();
        if let Some(status) = sim.statuses().find(is_new_leader) {
            break status.id;
        }
    };
    let core = sim.nodes.get_mut(&new_leader).unwrap().core.as_mut().unwrap();
    let messages = core.take_output().messages;
    let heartbeats = messages.iter().filter(|m| m.msg_type() == MessageType::MsgHeartbeat).count();
    assert_eq!(heartbeats, 2, "{messages:?}");
}

#[test]
fn leadership_transfer_to_a_dead_node_ends_after_an_election_timeout() {
    let mut sim = Simulation::new(0, 3);
    for _ in 0..10 {
        let old_leader = sim.wait_for_leader();
        sim.disconnected.insert(old_leader);
        while sim.statuses().any(|s| s.id == old_leader && s.leading) {
            sim.step();
        }
        sim.disconnected.clear();
    }
    let leader = sim.wait_for_leader();
    let follower = leader % 3 + 1;
    sim.crash_node(follower);
    sim.with_core(leader, |core| core.transfer_leader(follower));
    let is_transferring =
        |sim: &Simulation| sim.nodes[&leader].core.as_ref().unwrap().raw_node.raft.lead_transferee.is_some();
    assert!(is_transferring(&sim));
    for _ in 0..6 {
        sim.step();
    }
    assert!(!is_transferring(&sim) && sim.leader() == Some(leader));
}

/// Only node 1 knows that the end of a membership change is committed, and is now a learner. Node 2 still needs the vote
/// of node 1, which has a longer log and an older term.
#[test]
fn rejection_from_an_older_term_ends_a_membership_change() {
    let mut sim = Simulation::new(1, 1);
    let conf_state = ConfState {
        voters: vec![2],
        voters_outgoing: vec![1],
        learners_next: vec![1],
        auto_leave: true,
        ..ConfState::default()
    };
    let snapshot = StoreSnapshot { conf_state, ..bootstrap_snapshot(1) };
    let mut end_of_change = Entry { index: 2, term: 1, ..Entry::default() };
    end_of_change.set_entry_type(raft::eraftpb::EntryType::EntryConfChangeV2);
    let longer_log = vec![end_of_change.clone(), Entry { index: 3, term: 1, ..Entry::default() }];
    for (id, term, commit, entries) in [(1, 1, 2, longer_log), (2, 2, 1, vec![end_of_change])] {
        let hard_state = HardState { term, vote: 0, commit };
        let saved =
            PersistedState { hard_state, base: snapshot.position, entries, snapshot: Some(snapshot.clone()) };
        sim.start_node(id, FakeDisk { saved, ..FakeDisk::default() });
    }
    sim.history = ClusterHistory::default();
    sim.leader_by_term.clear();
    assert_eq!(sim.wait_for_leader(), 2);
}
