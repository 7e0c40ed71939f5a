//! Raft, its log in memory and the replicated key-value state, without threads, clocks, disks or sockets.
//! [`RaftCore::tick`] passes time, [`RaftCore::step`] passes messages, and [`RaftCore::take_output`] returns
//! the work to do. The Raft thread executes it in order and reports with [`RaftCore::on_persisted`].

mod disk_space;
mod election_backoff;
mod election_timeout;
mod entry_application;
mod leader_lease;
mod lost_entries;
mod membership;
mod snapshots;
mod status_report;

pub(crate) use snapshots::{bootstrap_snapshot, new_cluster_snapshot};

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType, SnapshotMetadata};
use raft::{RawNode, Ready, StateRole};

use crate::disk::space::DiskSpace;
use crate::keyspace::Keyspace;
use crate::kv::{CommitError, Revision};
use crate::replication::in_memory_log::{InMemoryLog, LogPosition, PersistedState, is_joint_configuration};
use crate::replication::membership_change::MembershipChangeError;
use crate::replication::message_validation::{
    self, CONFLICTING_ENTRY, LOST_ENTRIES, MAX_MEMBERS, UNKNOWN_ENTRIES,
};
use crate::wire::{KeyspaceSnapshot, StoreSnapshot};

use election_backoff::ElectionBackoff;

/// Maximum total size of the entries in one append message.
const MAX_APPEND_BYTES: u64 = 1 << 20;
/// Maximum number of append messages that wait for an answer from one follower.
const MAX_INFLIGHT_APPENDS: usize = 64;
/// Maximum total size of the entries that are not committed, or not yet on the leader's disk. Raft drops further
/// proposals, and the leader answers [`CommitError::NotLeader`]. This happens only while its disk hangs: the
/// limits of [`crate::Store`] are lower, but end when a commit is answered.
const MAX_UNCOMMITTED_BYTES: u64 = 64 << 20;
/// Five minutes with the default tick, which is the compaction interval of kube-apiserver.
const HISTORY_COMPACTION_TICKS: u64 = 3000;

/// Identifies a request until it is answered.
pub(crate) type RequestToken = u64;

#[derive(Clone, Debug)]
pub(crate) struct RaftCoreConfig {
    pub id: u64,
    pub election_ticks: usize,
    pub heartbeat_ticks: usize,
    /// Number of applied entries after which a snapshot is written.
    pub snapshot_entries: u64,
    /// Growth of the log after which a snapshot is written.
    pub snapshot_bytes: usize,
    /// Size of the applied entries that stay in memory, for members that lag behind after the next election.
    pub retained_log_bytes: usize,
    /// Makes election timeouts depend only on this seed and the term, so that tests can repeat a simulation.
    pub election_seed: Option<u64>,
    /// The newest log format that this node applies. It is [`crate::LOG_FORMAT_VERSION`], except in tests.
    pub supported_format: u32,
}

/// Work for the disk, which must be done in order. `number` is the number of the Raft [`Ready`] that requires
/// the job.
#[derive(Debug)]
pub(crate) enum DiskJob {
    /// Append entries to the log and sync it.
    Append { number: u64, hard_state: HardState, entries: Vec<Entry> },
    /// Replace all state by the leader's snapshot. The log continues after it.
    InstallSnapshot { number: u64, hard_state: HardState, snapshot: StoreSnapshot },
    /// Write this node's state as a snapshot, and start a new log after it. The new log begins with
    /// `later_entries`, which are in the current log already.
    WriteSnapshot { snapshot: StoreSnapshot, later_entries: Vec<Entry> },
}

/// The work and the answers that [`RaftCore::take_output`] returns.
#[derive(Debug, Default)]
pub(crate) struct RaftOutput {
    pub messages: Vec<Message>,
    /// Messages with a snapshot, and the records that have to be added to it.
    pub snapshot_messages: Vec<(Message, KeyspaceSnapshot)>,
    pub jobs: Vec<DiskJob>,
    pub commit_results: Vec<(RequestToken, Result<Revision, CommitError>)>,
    pub membership_results: Vec<(RequestToken, Result<(), MembershipChangeError>)>,
}

struct PendingProposal {
    at: LogPosition,
    token: RequestToken,
}

pub(crate) struct RaftCore {
    config: RaftCoreConfig,
    raw_node: RawNode<InMemoryLog>,
    keyspace: Arc<Keyspace>,
    hard_state: HardState,
    conf_state: ConfState,
    applied: LogPosition,
    /// Why this node stopped applying entries: the next one needs a newer log format, or entries were lost. The
    /// node then behaves as if it were off, and the cluster continues without it until it is upgraded or
    /// replaced.
    halt_reason: Option<String>,
    /// Whether this node halted because it lost log entries that it had acknowledged.
    has_lost_entries: bool,
    /// Pending proposals, in the order of their log index.
    pending_proposals: VecDeque<PendingProposal>,
    pending_membership_change: Option<PendingProposal>,
    /// Numbers of the [`Ready`]s whose jobs the disk has not finished.
    unpersisted_readies: VecDeque<u64>,
    /// Messages that may be sent only when the jobs up to this [`Ready`] number are on disk.
    held_messages: VecDeque<(u64, Vec<Message>)>,
    /// Number of the [`Ready`] whose snapshot is being installed, and the snapshot's index. This node must
    /// not start an election until the snapshot is on disk.
    installing_snapshot: Option<(u64, u64)>,
    /// Number of the [`Ready`] that last changed the term or the vote.
    last_vote_number: u64,
    last_ready_number: u64,
    output: RaftOutput,
    /// Number of ticks since the start.
    current_tick: u64,
    election_backoff: ElectionBackoff,
    /// The tick at which each member's last message arrived.
    last_heard: BTreeMap<u64, u64>,
    /// The tick at which this leader sent the last heartbeat that each member has answered.
    confirmed_heartbeats: BTreeMap<u64, u64>,
    /// The tick at which a snapshot was sent to a follower that has not confirmed it yet.
    snapshot_sent_at: BTreeMap<u64, u64>,
    /// The tick at which the snapshot for followers was created.
    follower_snapshot_created_at: u64,
    /// Position of the newest snapshot on disk. When the next snapshot is written, the log is removed up to
    /// this position.
    last_snapshot: LogPosition,
    is_writing_snapshot: bool,
    /// A snapshot is due because the files on disk are damaged, or the last one has failed.
    must_rewrite_files: bool,
    /// After a failed snapshot, the tick of the next attempt.
    snapshot_retry_at: u64,
    /// The size of the state in the previous and in the newest snapshot on disk.
    snapshot_sizes: [u64; 2],
    /// The size of the state in the snapshot that is being written.
    next_snapshot_size: u64,
    /// No snapshot is created for followers while the state is larger.
    max_follower_snapshot_bytes: u64,
    /// Whether the last request of a snapshot for a follower was refused because of its size.
    was_snapshot_too_large: bool,
    disk_space: DiskSpace,
    /// What the followers have reported to this leader about their disks.
    reported_disk_space: BTreeMap<u64, DiskSpace>,
    /// The first tick at which a failing disk may cause another leadership transfer.
    transfer_retry_at: u64,
    /// Sender of the last invalid message, and the reason. A member usually repeats an invalid message.
    last_invalid_message: Option<(u64, &'static str)>,
}

impl RaftCore {
    pub(crate) fn new(
        config: RaftCoreConfig,
        state: PersistedState,
        keyspace: Arc<Keyspace>,
    ) -> Result<Self, raft::Error> {
        let mut state = state;
        let mut applied = state.base;
        let mut conf_state = ConfState::default();
        if let Some(snapshot) = &mut state.snapshot {
            keyspace.restore(std::mem::take(&mut snapshot.keyspace));
            applied = snapshot.position;
            conf_state = snapshot.conf_state.clone();
            state.hard_state.commit = state.hard_state.commit.max(applied.index);
            state.hard_state.term = state.hard_state.term.max(applied.term);
        }
        let raft_config = raft::Config {
            id: config.id,
            election_tick: config.election_ticks,
            heartbeat_tick: config.heartbeat_ticks,
            applied: applied.index,
            max_size_per_msg: MAX_APPEND_BYTES,
            max_inflight_msgs: MAX_INFLIGHT_APPENDS,
            max_uncommitted_size: MAX_UNCOMMITTED_BYTES,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            ..raft::Config::default()
        };
        let hard_state = state.hard_state.clone();
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw_node = RawNode::new(&raft_config, InMemoryLog::new(state), &logger)?;
        let mut core = Self {
            config,
            raw_node,
            snapshot_sizes: [keyspace.used_bytes(); 2],
            keyspace,
            election_backoff: ElectionBackoff::new(raft_config.id, hard_state.term),
            hard_state,
            conf_state,
            applied,
            halt_reason: None,
            has_lost_entries: false,
            pending_proposals: VecDeque::new(),
            pending_membership_change: None,
            unpersisted_readies: VecDeque::new(),
            held_messages: VecDeque::new(),
            installing_snapshot: None,
            last_vote_number: 0,
            last_ready_number: 0,
            output: RaftOutput::default(),
            current_tick: 0,
            last_heard: BTreeMap::new(),
            confirmed_heartbeats: BTreeMap::new(),
            snapshot_sent_at: BTreeMap::new(),
            follower_snapshot_created_at: 0,
            last_snapshot: applied,
            is_writing_snapshot: false,
            must_rewrite_files: false,
            snapshot_retry_at: 0,
            next_snapshot_size: 0,
            max_follower_snapshot_bytes: u64::MAX,
            was_snapshot_too_large: false,
            disk_space: DiskSpace::Available,
            reported_disk_space: BTreeMap::new(),
            transfer_retry_at: 0,
            last_invalid_message: None,
        };
        core.update_election_timeout();
        Ok(core)
    }

    pub(crate) fn tick(&mut self) {
        self.current_tick += 1;
        if self.halt_reason.is_some() {
            return;
        }
        // Raft panics if a node becomes the leader before its whole log is on disk, and a node that is the
        // only voter elects itself immediately.
        let log = &self.raw_node.raft.raft_log;
        let has_unpersisted_entries = self.is_only_voter() && log.persisted < log.last_index();
        let is_leader = self.raw_node.raft.state == StateRole::Leader;
        let (term, leader) = self.term_and_leader();
        let skips_election_tick = !self.election_backoff.counts_tick(self.current_tick, term, leader);
        if is_leader && skips_election_tick && self.raw_node.raft.lead_transferee.is_none() {
            // Gives the majority more time to answer heartbeats, which are still sent. During a leadership
            // transfer the timeout stays short, because nothing can be written until it ends.
            self.raw_node.raft.election_elapsed = self.raw_node.raft.election_elapsed.saturating_sub(1);
        }
        if is_leader
            || !(skips_election_tick || has_unpersisted_entries || self.installing_snapshot.is_some())
        {
            self.raw_node.tick();
            self.update_election_timeout();
        }
        self.expire_snapshots();
        self.release_applied_entries();
        if self.current_tick.is_multiple_of(HISTORY_COMPACTION_TICKS) {
            self.keyspace.compact_history();
        }
    }

    /// Records that ticks are missing, because the process was busy or frozen.
    pub(crate) fn record_pause(&mut self, ticks: u64) {
        self.election_backoff.record_pause(ticks);
    }

    /// Starts an election immediately if this node is the only voter.
    pub(crate) fn campaign_if_only_voter(&mut self) {
        if self.is_only_voter() {
            let _ = self.raw_node.campaign();
            self.update_election_timeout();
        }
    }

    fn is_only_voter(&self) -> bool {
        self.conf_state.voters == [self.config.id] && !is_joint_configuration(&self.conf_state)
    }

    /// Handles a message from another member. A message that no correct member sends is dropped.
    pub(crate) fn step(&mut self, mut message: Message) {
        if self.halt_reason.is_some() {
            return;
        }
        let is_installing_snapshot = self.installing_snapshot.is_some();
        let validation =
            message_validation::validate_message(&self.raw_node.raft, is_installing_snapshot, &message);
        let received_keyspace = match validation.and_then(|()| snapshots::take_keyspace(&mut message)) {
            Ok(keyspace) => keyspace,
            Err(LOST_ENTRIES) if self.may_lead(message.from) => return self.halt_after_loss(&message),
            Err(CONFLICTING_ENTRY) if self.is_learner_of(&message) => return self.halt_after_loss(&message),
            Err(UNKNOWN_ENTRIES) if self.is_leader_of_learner(&message) => {
                return self.halt_learner(&message);
            }
            Err(reason) => {
                let invalid = (message.from, reason);
                if self.last_invalid_message.replace(invalid) != Some(invalid) {
                    let (from, kind) = (format_args!("{:x}", message.from), message.msg_type());
                    tracing::warn!(from, ?kind, %reason, "dropped invalid Raft message");
                }
                return;
            }
        };
        self.last_heard.insert(message.from, self.current_tick);
        self.election_backoff.record_message(self.current_tick, message.from);
        match message.msg_type() {
            MessageType::MsgTimeoutNow => self.election_backoff.record_transfer(message.term + 1),
            MessageType::MsgRequestVote if message.context == raft::CAMPAIGN_TRANSFER => {
                self.election_backoff.record_transfer(message.term);
            }
            // A rejection names the last committed entry, which may end a membership change that blocks the election.
            // Raft ignores messages from older terms, so the term is raised. A rejection cannot elect any node.
            MessageType::MsgRequestPreVoteResponse if message.reject => {
                message.term = message.term.max(self.raw_node.raft.term);
            }
            _ => {}
        }
        if self.last_heard.len() > MAX_MEMBERS {
            let members: Vec<u64> = self.raw_node.raft.prs().iter().map(|(id, _)| *id).collect();
            self.last_heard.retain(|id, _| members.contains(id));
        }
        self.record_reported_disk_space(&message);
        self.record_heartbeat_response(&mut message);
        if self.may_have_confirmed_lease(&message) {
            return;
        }
        let was_leader = self.raw_node.raft.state == StateRole::Leader;
        if let Err(error) = self.raw_node.step(message) {
            tracing::debug!(%error, "Raft refused a message");
        }
        if self.raw_node.snap().is_some() {
            // A disk job has either a snapshot or entries, so the next message must not add entries to this `Ready`.
            let ready = self.raw_node.ready();
            self.handle_ready(ready, received_keyspace);
        }
        if !was_leader {
            // Requests wait for the leader lease, and Raft sends the first heartbeat some ticks later. This does
            // nothing unless the message has made this node the leader.
            self.raw_node.ping();
        }
        self.update_election_timeout();
    }

    /// Appends transactions to the log. They fail if this node is not the leader.
    pub(crate) fn propose(&mut self, proposals: Vec<(RequestToken, Vec<u8>)>) {
        if proposals.is_empty() {
            return;
        }
        let mut tokens = Vec::with_capacity(proposals.len());
        let mut message = Message { from: self.config.id, ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        for (token, data) in proposals {
            tokens.push(token);
            message.entries.push(Entry { data, ..Entry::default() });
        }
        let first_index = self.raw_node.raft.raft_log.last_index() + 1;
        // A follower would forward the proposals to the leader, and could not learn their results.
        let is_proposed = self.halt_reason.is_none()
            && self.raw_node.raft.state == StateRole::Leader
            && self.raw_node.raft.step(message).is_ok();
        let term = self.raw_node.raft.term;
        for (offset, token) in tokens.into_iter().enumerate() {
            if is_proposed {
                let index = first_index + offset as u64;
                self.pending_proposals.push_back(PendingProposal { at: LogPosition { index, term }, token });
            } else {
                self.output.commit_results.push((token, Err(CommitError::NotLeader)));
            }
        }
    }

    pub(crate) fn transfer_leader(&mut self, transferee: u64) {
        let raft = &self.raw_node.raft;
        if raft.state == StateRole::Leader
            && transferee != self.config.id
            && self.conf_state.voters.contains(&transferee)
        {
            self.raw_node.transfer_leader(transferee);
        }
    }

    pub(crate) fn report_unreachable(&mut self, peer: u64) {
        self.raw_node.report_unreachable(peer);
    }

    /// Fails all pending proposals with this error.
    pub(crate) fn fail_pending_proposals(&mut self, error: &CommitError) {
        let tokens = self.pending_proposals.drain(..).map(|p| (p.token, Err(error.clone())));
        self.output.commit_results.extend(tokens);
    }

    /// Whether a write is committed as soon as this node has it on disk.
    pub(crate) fn commits_alone(&self) -> bool {
        self.is_only_voter()
    }

    pub(crate) fn is_only_member(&self) -> bool {
        self.is_only_voter() && self.conf_state.learners.is_empty()
    }

    /// Whether this node has no Raft state and has promised nothing to other members.
    pub(crate) fn is_uninitialized(&self) -> bool {
        let log = &self.raw_node.raft.raft_log;
        self.hard_state == HardState::default()
            && self.raw_node.raft.term == 0
            && log.last_index() == 0
            && self.conf_state.voters.is_empty()
    }

    /// Called when all jobs up to this number are on disk.
    pub(crate) fn on_persisted(&mut self, number: u64) {
        while self.unpersisted_readies.front().is_some_and(|&n| n <= number) {
            self.unpersisted_readies.pop_front();
        }
        self.advance_persisted();
    }

    /// Tells Raft which [`Ready`]s are on disk, and releases the messages that waited for them.
    fn advance_persisted(&mut self) {
        let persisted_number = self.unpersisted_readies.front().map_or(self.last_ready_number, |&n| n - 1);
        self.raw_node.on_persist_ready(persisted_number);
        if let Some((_, index)) = self.installing_snapshot.take_if(|(number, _)| *number <= persisted_number)
        {
            self.raw_node.advance_apply_to(index);
        }
        while self.held_messages.front().is_some_and(|(number, _)| *number <= persisted_number) {
            if let Some((_, messages)) = self.held_messages.pop_front() {
                self.output.messages.extend(messages);
            }
        }
    }

    /// Returns the work and the answers since the last call.
    pub(crate) fn take_output(&mut self) -> RaftOutput {
        while self.raw_node.has_ready() {
            let ready = self.raw_node.ready();
            self.handle_ready(ready, None);
        }
        self.apply_unpersisted_entries();
        if self.halt_reason.is_some() {
            // This node does not apply new entries, so it must not confirm any to other members.
            self.output.messages.clear();
            return std::mem::take(&mut self.output);
        }
        self.record_sent_snapshots();
        self.add_records_to_snapshot_messages();
        self.create_requested_snapshot();
        self.write_snapshot_if_due();
        std::mem::take(&mut self.output)
    }

    /// `received_keyspace` has the records of a snapshot that Raft has just accepted.
    fn handle_ready(&mut self, mut ready: Ready, received_keyspace: Option<KeyspaceSnapshot>) {
        let number = ready.number();
        self.last_ready_number = number;
        if let Some(hard_state) = ready.hs() {
            let (term, vote) = (self.hard_state.term, self.hard_state.vote);
            if (term, vote) != (hard_state.term, hard_state.vote) {
                self.last_vote_number = number;
            }
            self.hard_state = hard_state.clone();
        }
        if ready.ss().is_some_and(|soft| soft.raft_state != StateRole::Leader) {
            self.on_leadership_lost();
        }
        self.send_leader_messages(number, ready.take_messages());
        self.hold_until_persisted(number, ready.take_persisted_messages());
        if !ready.snapshot().is_empty() {
            assert!(ready.entries().is_empty(), "`step` handles a snapshot before entries can follow it");
            self.install_snapshot(number, ready.snapshot().get_metadata(), received_keyspace);
        } else if ready.must_sync() {
            self.raw_node.mut_store().append(ready.entries());
            let entries = ready.take_entries();
            self.unpersisted_readies.push_back(number);
            self.output.jobs.push(DiskJob::Append { number, hard_state: self.hard_state.clone(), entries });
        }
        let committed_entries = ready.take_committed_entries();
        self.raw_node.advance_append_async(ready);
        self.advance_persisted();
        self.apply_entries(committed_entries);
    }

    /// Sends a leader's messages when its vote for itself is on disk. Raft assumes that it already is. But a
    /// node that is the only voter votes and becomes the leader in the same [`Ready`]. If a crash lost this
    /// vote, the node could lead the same term twice.
    fn send_leader_messages(&mut self, number: u64, mut messages: Vec<Message>) {
        self.add_tick_to_heartbeats(&mut messages);
        let is_vote_persisted =
            self.unpersisted_readies.front().map_or(number, |&n| n) > self.last_vote_number;
        if is_vote_persisted || messages.is_empty() {
            self.output.messages.extend(messages);
        } else {
            self.held_messages.push_back((number, messages));
        }
    }

    /// Holds back messages that depend on a vote or on entries until these are on disk. Other messages are
    /// sent immediately, so that a node with a slow disk does not seem dead.
    fn hold_until_persisted(&mut self, number: u64, mut messages: Vec<Message>) {
        self.add_disk_space_to_responses(&mut messages);
        let (immediate_messages, delayed_messages): (Vec<_>, Vec<_>) = messages.into_iter().partition(|m| {
            matches!(
                m.msg_type(),
                MessageType::MsgHeartbeatResponse
                    | MessageType::MsgRequestPreVote
                    | MessageType::MsgRequestPreVoteResponse
            )
        });
        self.output.messages.extend(immediate_messages);
        if !delayed_messages.is_empty() {
            self.held_messages.push_back((number, delayed_messages));
        }
    }

    fn install_snapshot(
        &mut self,
        number: u64,
        metadata: &SnapshotMetadata,
        keyspace: Option<KeyspaceSnapshot>,
    ) {
        let Some(keyspace) = keyspace else {
            // `step` passes the records of each snapshot that Raft accepts.
            self.halt_reason = Some("the records of the leader's snapshot are missing".to_owned());
            return;
        };
        let snapshot = StoreSnapshot::from_metadata(metadata, keyspace);
        let position = snapshot.position;
        self.conf_state = snapshot.conf_state.clone();
        self.keyspace.restore(snapshot.keyspace.clone());
        self.snapshot_sizes = [self.keyspace.used_bytes(); 2];
        self.raw_node.mut_store().reset_to(position);
        self.applied = position;
        self.last_snapshot = position;
        self.installing_snapshot = Some((number, position.index));
        self.unpersisted_readies.push_back(number);
        self.output.jobs.push(DiskJob::InstallSnapshot {
            number,
            hard_state: self.hard_state.clone(),
            snapshot,
        });
    }

    fn on_leadership_lost(&mut self) {
        self.fail_pending_proposals(&CommitError::OutcomeUnknown);
        if let Some(change) = self.pending_membership_change.take() {
            self.output.membership_results.push((change.token, Err(MembershipChangeError::OutcomeUnknown)));
        }
        self.snapshot_sent_at.clear();
        self.confirmed_heartbeats.clear();
        self.reported_disk_space.clear();
        self.raw_node.mut_store().follower_snapshot = None;
    }

    fn is_recently_active(&self, id: u64) -> bool {
        let max_ticks = 2 * self.config.election_ticks as u64;
        self.last_heard.get(&id).is_some_and(|last_tick| self.current_tick - last_tick <= max_ticks)
    }
}

#[cfg(test)]
mod tests;
