//! Simulates whole clusters in one thread. The network drops, delays and reorders messages, disks are slow
//! and lose unsynced writes, and nodes crash. A seed determines everything that happens.

mod durability;
mod elections;
mod fake_disk;
mod full_disks;
mod injected_bugs;
mod invariants;
mod log_formats;
mod random_faults;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::keyspace::WatchLimits;
use crate::kv::{KvRecord, KvWrite, Precondition, Txn};
use crate::replication::membership_change::RaftMembershipChange;
use crate::status::{RaftRole, StoreStatus};
use crate::wire;

use fake_disk::{FakeDisk, FinishedJob};
use injected_bugs::InjectedBug;
use invariants::ClusterHistory;

const LIMITS: WatchLimits = WatchLimits { history_events: 50, max_bytes: 1 << 20, max_unread_events: 8 };

struct SimulatedNode {
    core: Option<RaftCore>,
    keyspace: Arc<Keyspace>,
    disk: FakeDisk,
}

struct Simulation {
    rng: StdRng,
    seed: u64,
    nodes: BTreeMap<u64, SimulatedNode>,
    messages_in_transit: Vec<Message>,
    /// Nodes whose network is disconnected.
    disconnected: BTreeSet<u64>,
    /// Nodes whose disks hang most of the time.
    slow_disks: BTreeSet<u64>,
    /// Nodes that currently get no CPU time.
    stalled: BTreeSet<u64>,
    /// Whether there are no random faults.
    is_fault_free: bool,
    /// The log formats of nodes that run older code.
    older_formats: BTreeMap<u64, u32>,
    next_value: u64,
    next_token: RequestToken,
    /// Pending writes by node and token, with their key and value.
    pending_writes: BTreeMap<(u64, RequestToken), (String, u64)>,
    /// The newest acknowledged value of each key, with its revision.
    acknowledged: BTreeMap<String, (u64, Revision)>,
    /// All values that were ever proposed for each key. A read must return one of them.
    proposed_values: BTreeMap<String, BTreeSet<u64>>,
    /// The leader of each term.
    leader_by_term: BTreeMap<u64, u64>,
    /// The only voters that led a term before another node or a client could notice their election.
    invisible_leader_by_term: BTreeMap<u64, u64>,
    /// The records at each revision, from the first replica that reached it.
    records_by_revision: BTreeMap<Revision, Vec<KvRecord>>,
    history: ClusterHistory,
    injected_bug: Option<InjectedBug>,
    finished_membership_changes: usize,
    crashes: usize,
    snapshots: usize,
}

impl Simulation {
    fn new(seed: u64, voters: u64) -> Self {
        Self::with_bug(seed, voters, None)
    }

    fn with_bug(seed: u64, voters: u64, injected_bug: Option<InjectedBug>) -> Self {
        let mut sim = Self {
            rng: StdRng::seed_from_u64(seed),
            seed,
            nodes: BTreeMap::new(),
            messages_in_transit: Vec::new(),
            disconnected: BTreeSet::new(),
            slow_disks: BTreeSet::new(),
            stalled: BTreeSet::new(),
            is_fault_free: true,
            older_formats: BTreeMap::new(),
            next_value: 0,
            next_token: 0,
            pending_writes: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            proposed_values: BTreeMap::new(),
            leader_by_term: BTreeMap::new(),
            invisible_leader_by_term: BTreeMap::new(),
            records_by_revision: BTreeMap::new(),
            history: ClusterHistory::default(),
            injected_bug,
            finished_membership_changes: 0,
            crashes: 0,
            snapshots: 0,
        };
        let mut disk = FakeDisk::default();
        disk.saved.snapshot = Some(bootstrap_snapshot(1));
        disk.saved.base = LogPosition { index: 1, term: 1 };
        sim.start_node(1, disk);
        for id in 2..=voters {
            sim.start_node(id, FakeDisk::default());
            sim.change_membership_until_done(RaftMembershipChange::AddLearner(id));
        }
        sim.change_membership_until_done(RaftMembershipChange::Promote((2..=voters).collect()));
        sim
    }

    fn start_node(&mut self, id: u64, mut disk: FakeDisk) {
        if let Some(bug) = self.injected_bug {
            bug.damage_disk(&mut disk.saved);
        }
        let keyspace = Keyspace::new(0, LIMITS);
        let config = RaftCoreConfig {
            id,
            election_ticks: 6,
            heartbeat_ticks: 2,
            snapshot_entries: 20,
            snapshot_bytes: 1 << 20,
            retained_log_bytes: 500,
            election_seed: Some(self.seed),
            supported_format: self.older_formats.get(&id).copied().unwrap_or(wire::LOG_FORMAT_VERSION),
        };
        let core = RaftCore::new(config, disk.saved.clone(), Arc::clone(&keyspace)).unwrap();
        if let Some(bug) = self.injected_bug {
            bug.damage_started_node(&disk.saved, &keyspace);
        }
        self.history.on_node_started(id);
        self.nodes.insert(id, SimulatedNode { core: Some(core), keyspace, disk });
    }

    fn crash_node(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.core = None;
        // Some unsynced writes reach the disk in a crash, in order.
        for _ in 0..self.rng.random_range(0..=node.disk.queue.len()) {
            self.history.run_disk_job(id, &mut node.disk);
        }
        node.disk.queue.clear();
        self.pending_writes.retain(|(node_id, _), _| *node_id != id);
        self.crashes += 1;
    }

    fn restart_node(&mut self, id: u64) {
        let disk = FakeDisk { saved: self.nodes[&id].disk.saved.clone(), queue: VecDeque::new() };
        self.start_node(id, disk);
    }

    /// Crashes and restarts all running nodes at the same time.
    fn fail_power(&mut self) {
        let running_ids: Vec<u64> =
            self.nodes.iter().filter(|(_, n)| n.core.is_some()).map(|(id, _)| *id).collect();
        self.messages_in_transit.clear();
        for id in running_ids {
            self.crash_node(id);
            self.restart_node(id);
        }
    }

    /// Simulates one moment, in which nodes may get a tick, disks may finish jobs, and messages arrive.
    fn step(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().filter(|id| !self.stalled.contains(id)).collect();
        for id in ids {
            if self.is_fault_free || self.rng.random_bool(0.9) {
                self.with_core(id, RaftCore::tick);
            }
            let jobs = match self.slow_disks.contains(&id) {
                _ if self.is_fault_free => 10,
                true => usize::from(self.rng.random_bool(0.03)),
                false => self.rng.random_range(0..3),
            };
            for _ in 0..jobs {
                self.run_disk_job(id);
            }
            self.process_output(id);
        }
        self.deliver_messages();
        self.assert_replicas_agree();
    }

    fn with_core(&mut self, id: u64, f: impl FnOnce(&mut RaftCore)) {
        if let Some(core) = self.nodes.get_mut(&id).and_then(|n| n.core.as_mut()) {
            f(core);
        }
    }

    fn run_disk_job(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(core) = &mut node.core else { return };
        match self.history.run_disk_job(id, &mut node.disk) {
            Some(FinishedJob::Persisted(number)) => core.on_persisted(number),
            Some(FinishedJob::Snapshotted(position)) => {
                self.snapshots += 1;
                core.on_snapshot_written(Some(position));
            }
            None => {}
        }
    }

    fn process_output(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(core) = &mut node.core else { return };
        let mut output = core.take_output();
        let status = core.status();
        for job in &mut output.jobs {
            if let Some(bug) = self.injected_bug {
                bug.damage_disk_job(job);
            }
        }
        if self.injected_bug == Some(InjectedBug::SendBeforePersist) {
            core.on_persisted(core.last_ready_number);
        }
        if self.injected_bug == Some(InjectedBug::EarlyAcknowledgement) {
            let revision = node.keyspace.revision() + 1;
            output.commit_results.extend(core.pending_proposals.iter().map(|p| (p.token, Ok(revision))));
        }
        // An only voter becomes the leader before its vote is on disk. If a crash loses the vote, another node may
        // lead the same term, provided that the only voter has neither sent a message nor served a client.
        let mut messages =
            output.messages.iter().chain(output.snapshot_messages.iter().map(|(message, _)| message));
        let is_election_invisible = core.is_only_voter()
            && node.disk.saved.hard_state.term < status.term
            && !(status.leading || status.has_leader_lease)
            && messages.all(|message| message.term < status.term);
        invariants::check_acknowledgements(&output.messages, &node.disk.saved);
        node.disk.queue.extend(output.jobs);
        self.messages_in_transit.extend(output.messages);
        for (message, keyspace) in output.snapshot_messages {
            let bytes = wire::encode_snapshot_message(&message, &keyspace);
            self.messages_in_transit.push(wire::decode_message(bytes).unwrap());
        }
        self.history.check_committed_entries(core);
        if status.role == RaftRole::Leader && is_election_invisible {
            self.invisible_leader_by_term.entry(status.term).or_insert(id);
        } else if status.role == RaftRole::Leader {
            let is_new = !self.leader_by_term.contains_key(&status.term);
            let leader = *self.leader_by_term.entry(status.term).or_insert(id);
            assert_eq!(leader, id, "seed {}: two leaders in term {}", self.seed, status.term);
            if is_new {
                self.history.check_new_leader(core);
            }
        }
        for (token, result) in output.commit_results {
            let Some((key, value)) = self.pending_writes.remove(&(id, token)) else { continue };
            if let Ok(revision) = result {
                self.history.record_acknowledged_write(revision);
                let newest = self.acknowledged.entry(key).or_insert((value, revision));
                if newest.1 < revision {
                    *newest = (value, revision);
                }
            }
        }
        self.finished_membership_changes +=
            output.membership_results.iter().filter(|(_, result)| result.is_ok()).count();
    }

    fn deliver_messages(&mut self) {
        let mut delayed_messages = Vec::new();
        let mut due_messages = std::mem::take(&mut self.messages_in_transit);
        if !self.is_fault_free {
            for i in (1..due_messages.len()).rev() {
                due_messages.swap(i, self.rng.random_range(0..=i));
            }
        }
        for mut message in due_messages {
            if self.disconnected.contains(&message.from) || self.disconnected.contains(&message.to) {
                continue;
            }
            if self.stalled.contains(&message.to) {
                delayed_messages.push(message);
                continue;
            }
            if !self.is_fault_free {
                if self.rng.random_bool(0.1) {
                    continue;
                }
                if self.rng.random_bool(0.05) {
                    delayed_messages.push(message.clone());
                }
                if self.rng.random_bool(0.3) {
                    delayed_messages.push(message);
                    continue;
                }
            }
            let injected_bug = self.injected_bug;
            self.with_core(message.to, |core| {
                if let Some(bug) = injected_bug {
                    bug.damage_message(&mut message, core);
                }
                core.step(message);
            });
        }
        self.messages_in_transit.extend(delayed_messages);
    }

    /// Asserts that replicas at the same revision have the same records.
    fn assert_replicas_agree(&mut self) {
        for (id, node) in self.nodes.iter().filter(|(_, n)| n.core.is_some()) {
            let snapshot = node.keyspace.snapshot();
            let expected_records =
                self.records_by_revision.entry(snapshot.revision).or_insert_with(|| snapshot.records.clone());
            assert_eq!(
                *expected_records, snapshot.records,
                "seed {}: node {id} at revision {}",
                self.seed, snapshot.revision
            );
            let loses_events = self.injected_bug == Some(InjectedBug::LostWatchEvent);
            self.history.check_watch(*id, &node.keyspace, loses_events);
        }
    }

    /// Lets a client read from each node that currently answers reads.
    fn read_from_leaders(&mut self) {
        let needs_lease = self.injected_bug != Some(InjectedBug::StaleRead);
        for node in self.nodes.values() {
            let Some(status) = node.core.as_ref().map(RaftCore::status) else { continue };
            if status.has_leader_lease || (status.leading && !needs_lease) {
                self.history.check_read(status.id, status.revision);
            }
        }
    }

    fn statuses(&self) -> impl Iterator<Item = StoreStatus> {
        self.nodes.values().filter_map(|n| n.core.as_ref()).map(RaftCore::status)
    }

    /// Steps until a node holds the leader lease, and returns its id.
    fn wait_for_leader(&mut self) -> u64 {
        for _ in 0..3000 {
            self.step();
            if let Some(status) = self.statuses().find(|s| s.has_leader_lease) {
                return status.id;
            }
        }
        panic!("seed {}: nobody leads", self.seed);
    }

    fn leader(&self) -> Option<u64> {
        self.statuses().filter(|s| s.leading).last().map(|s| s.id)
    }

    fn propose_random_write(&mut self) {
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        let id = self.leader().unwrap_or(ids[self.rng.random_range(0..ids.len())]);
        let key = format!("/{}", self.rng.random_range(0..20));
        self.next_value += 1;
        self.next_token += 1;
        let (value, token) = (self.next_value, self.next_token);
        let precondition = match self.nodes[&id].keyspace.get(&key) {
            Some(record) if self.rng.random_bool(0.5) => Precondition::ModRevision(record.mod_revision),
            None if self.rng.random_bool(0.5) => Precondition::Absent,
            _ => Precondition::Any,
        };
        let bytes = Bytes::from(value.to_string());
        let txn = Txn { writes: vec![KvWrite { key: key.clone(), precondition, value: Some(bytes) }] };
        self.proposed_values.entry(key.clone()).or_default().insert(value);
        self.pending_writes.insert((id, token), (key, value));
        self.with_core(id, |core| core.propose(vec![(token, wire::encode_txn(txn))]));
    }

    fn change_membership(&mut self, change: &RaftMembershipChange) {
        self.next_token += 1;
        let token = self.next_token;
        if let Some(id) = self.leader() {
            self.with_core(id, |core| core.change_membership(token, change));
        }
    }

    fn change_membership_until_done(&mut self, change: RaftMembershipChange) {
        let previous_count = self.finished_membership_changes;
        for round in 0..2000 {
            if self.finished_membership_changes > previous_count {
                return;
            }
            if round % 100 == 20 {
                self.change_membership(&change);
            }
            self.step();
        }
        panic!("seed {}: {change:?} never happened", self.seed);
    }

    /// Ends all faults. All nodes must then reach the same state, which contains all acknowledged writes.
    fn recover_and_verify(&mut self) {
        self.is_fault_free = true;
        self.disconnected.clear();
        let stopped_ids: Vec<u64> =
            self.nodes.iter().filter(|(_, n)| n.core.is_none()).map(|(id, _)| *id).collect();
        for id in stopped_ids {
            self.restart_node(id);
        }
        for _ in 0..3000 {
            self.step();
            let statuses: Vec<StoreStatus> = self.statuses().collect();
            let first_status = &statuses[0];
            let is_converged = statuses
                .iter()
                .all(|s| s.revision == first_status.revision && s.applied == first_status.applied);
            if is_converged && statuses.iter().any(|s| s.leading && s.applied == s.last_index) {
                return self.assert_acknowledged_writes_exist();
            }
        }
        let statuses: Vec<StoreStatus> = self.statuses().collect();
        panic!("seed {}: never settled: {statuses:#?}", self.seed);
    }

    fn assert_acknowledged_writes_exist(&self) {
        let keyspace = &self.nodes[&1].keyspace;
        for (key, (value, revision)) in &self.acknowledged {
            let record = keyspace.get(key).unwrap_or_else(|| panic!("seed {}: {key} lost", self.seed));
            let stored_value: u64 = std::str::from_utf8(&record.value).unwrap().parse().unwrap();
            assert!(record.mod_revision >= *revision, "seed {}: {key} went back", self.seed);
            assert!(
                record.mod_revision > *revision || stored_value == *value,
                "seed {}: {key} is wrong",
                self.seed
            );
            assert!(
                self.proposed_values[key].contains(&stored_value),
                "seed {}: {key} was invented",
                self.seed
            );
        }
    }
}
