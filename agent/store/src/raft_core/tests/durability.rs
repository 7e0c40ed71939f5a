//! Tests what must be on disk before a node sends messages, and how nodes react to lost or damaged entries.

use super::*;

#[test]
fn a_heartbeat_of_an_unknown_leader_with_an_unknown_commit_index_is_dropped() {
    let mut sim = Simulation::new(1, 3);
    let mut message = Message { to: 2, from: 9, term: 1000, commit: 1 << 40, ..Message::default() };
    message.set_msg_type(MessageType::MsgHeartbeat);
    sim.with_core(2, |core| core.step(message));
    sim.recover_and_verify();
}

#[test]
fn a_member_that_lost_acknowledged_entries_no_longer_takes_part() {
    let mut sim = Simulation::new(1, 3);
    assert_eq!(sim.wait_for_leader(), 1);
    for _ in 0..30 {
        sim.propose_random_write();
        sim.step();
    }
    (0..10).for_each(|_| sim.step());
    sim.crash_node(2);
    let saved = &mut sim.nodes.get_mut(&2).unwrap().disk.saved;
    saved.entries.pop().unwrap();
    saved.hard_state.commit = saved.last_entry_index();
    sim.restart_node(2);
    (0..10).for_each(|_| sim.step());
    let statuses: Vec<StoreStatus> = sim.statuses().collect();
    let halted_ids: Vec<u64> = statuses.iter().filter(|s| s.has_lost_entries).map(|s| s.id).collect();
    assert_eq!(halted_ids, [2], "{statuses:?}");
    assert_eq!((statuses[0].role, statuses[1].role), (RaftRole::Leader, RaftRole::Halted));
    // With a new id and an empty disk, the node gets everything again.
    sim.crash_node(2);
    sim.start_node(4, FakeDisk::default());
    let new_members = RaftMembershipChange::Set { voters: vec![1, 3], learners: vec![4] };
    sim.change_membership_until_done(new_members);
    sim.change_membership_until_done(RaftMembershipChange::Promote(vec![4]));
    sim.nodes.remove(&2);
    sim.recover_and_verify();
}

#[test]
fn learner_halts_when_the_only_voter_has_lost_entries() {
    for kind in [MessageType::MsgAppend, MessageType::MsgAppendResponse] {
        let mut sim = Simulation::new(1, 1);
        sim.start_node(2, FakeDisk::default());
        sim.change_membership_until_done(RaftMembershipChange::AddLearner(2));
        (0..10).for_each(|_| sim.step());
        sim.propose_random_write();
        (0..10).for_each(|_| sim.step());
        let StoreStatus { term, committed, .. } = sim.statuses().find(|s| s.id == 2).unwrap();
        let mut message = if kind == MessageType::MsgAppend {
            // The voter has restarted, and uses the index of the lost entry again.
            let entries = vec![Entry { index: committed, term: term + 1, ..Entry::default() }];
            let (index, log_term) = (committed - 1, term);
            Message { from: 1, to: 2, term: term + 1, index, log_term, entries, ..Message::default() }
        } else {
            // The learner answers with a commit index that the voter has not reached again.
            Message { from: 2, to: 1, term, index: committed + 5, ..Message::default() }
        };
        message.set_msg_type(kind);
        sim.with_core(message.to, |core| core.step(message));
        (0..3).for_each(|_| sim.step());
        let halted_ids: Vec<u64> = sim.statuses().filter(|s| s.has_lost_entries).map(|s| s.id).collect();
        assert_eq!(halted_ids, [2], "{kind:?}");
    }
}

#[test]
fn damaged_files_are_written_again_from_memory() {
    let mut sim = Simulation::new(1, 1);
    (0..10).for_each(|_| sim.step());
    let core = sim.nodes.get_mut(&1).unwrap().core.as_mut().unwrap();
    let applied = core.status().applied;
    assert!(core.take_output().jobs.is_empty());
    core.rewrite_files();
    // The first attempt fails.
    for result in [None, Some(core.applied)] {
        let output = core.take_output();
        let [DiskJob::WriteSnapshot { snapshot: StoreSnapshot { position: at, .. }, .. }] =
            output.jobs.as_slice()
        else {
            panic!("{output:?}")
        };
        assert_eq!(at.index, applied);
        assert!(core.take_output().jobs.is_empty());
        core.on_snapshot_written(result);
        (0..100).for_each(|_| core.tick());
    }
    assert!(core.take_output().jobs.is_empty());
}

#[test]
fn the_only_voter_sends_nothing_until_its_vote_is_on_disk() {
    let mut sim = Simulation::new(1, 1);
    sim.start_node(2, FakeDisk::default());
    sim.change_membership_until_done(RaftMembershipChange::AddLearner(2));
    // The restarted node must know the learner immediately, so the snapshot has to contain it.
    while sim.snapshots < 2 {
        sim.propose_random_write();
        sim.step();
    }
    sim.crash_node(1);
    sim.restart_node(1);
    let core = sim.nodes.get_mut(&1).unwrap().core.as_mut().unwrap();
    core.campaign_if_only_voter();
    let output = core.take_output();
    assert_eq!(core.role(), RaftRole::Leader);
    let Some(DiskJob::Append { number, hard_state, .. }) = output.jobs.first() else { panic!("{output:?}") };
    assert_eq!((hard_state.vote, output.messages), (1, vec![]));
    core.on_persisted(*number);
    assert!(!core.take_output().messages.is_empty());
}

#[test]
fn leader_keeps_applied_entries_in_memory_until_all_members_have_them() {
    let mut sim = Simulation::new(1, 3);
    let leader = sim.wait_for_leader();
    sim.with_core(leader, |core| core.config.snapshot_entries = u64::MAX);
    let count_entries = |sim: &mut Simulation| {
        (0..100).for_each(|_| sim.step());
        let mut count = 0;
        sim.with_core(leader, |core| count = core.raw_node.store().entries_after(0).len());
        count
    };
    sim.disconnected.insert(3);
    for _ in 0..100 {
        sim.propose_random_write();
        sim.step();
    }
    assert!(count_entries(&mut sim) >= 100);
    sim.disconnected.clear();
    assert!((1..20).contains(&count_entries(&mut sim)));
    sim.recover_and_verify();
}

#[test]
fn entries_that_arrive_together_with_a_snapshot_are_saved_before_they_are_acknowledged() {
    let mut sim = Simulation::new(1, 1);
    sim.start_node(2, FakeDisk::default());
    let conf_state = ConfState { voters: vec![1, 2], ..ConfState::default() };
    let position = LogPosition { index: 10, term: 1 };
    let snapshot = StoreSnapshot { position, conf_state, keyspace: KeyspaceSnapshot::default() };
    let from_leader = Message { from: 1, to: 2, term: 1, ..Message::default() };
    let mut with_snapshot = from_leader.clone();
    with_snapshot.set_msg_type(MessageType::MsgSnapshot);
    with_snapshot.set_snapshot(snapshot.without_records());
    let with_snapshot = wire::encode_snapshot_message(&with_snapshot, &snapshot.keyspace);
    let entries = vec![Entry { index: 11, term: 1, ..Entry::default() }];
    let mut with_entries = Message { index: 10, log_term: 1, commit: 11, entries, ..from_leader };
    with_entries.set_msg_type(MessageType::MsgAppend);

    sim.messages_in_transit = vec![wire::decode_message(with_snapshot).unwrap(), with_entries];
    sim.deliver_messages();
    sim.process_output(2);
    let mut acknowledged = 0;
    while !sim.nodes[&2].disk.queue.is_empty() {
        sim.run_disk_job(2);
        sim.process_output(2);
        acknowledged = sim.messages_in_transit.iter().map(|answer| answer.index).max().unwrap();
        let saved = &sim.nodes[&2].disk.saved;
        assert_eq!(acknowledged, saved.last_entry_index());
    }
    assert_eq!(acknowledged, 11);
}
