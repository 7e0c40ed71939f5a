//! The thread that runs Raft. It passes ticks, messages and requests to [`RaftCore`], and executes what that
//! returns.
//!
//! While there are other members, it never waits for the disk: they keep following this node as long as
//! they get heartbeats. The only member can commit nothing without its disk, so this thread then appends to the
//! log itself. Waking the disk writer can take longer than a write.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::eraftpb::{Entry, HardState};
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};

use crate::disk::reserve::DiskGauge;
use crate::disk::space::DiskSpace;
use crate::disk::storage::DiskStorage;
use crate::keyspace::Keyspace;
use crate::kv::{CommitError, Revision};
use crate::metrics::StoreMetrics;
use crate::raft_core::{DiskJob, RaftCore, RaftCoreConfig, RaftOutput, RequestToken, bootstrap_snapshot};
use crate::replication::in_memory_log::PersistedState;
use crate::replication::lease_clock::LeaseClock;
use crate::replication::membership_change::{BootstrapError, MembershipChangeError};
use crate::replication::thread_messages::{RaftCommand, WriterReport, WriterTask};
use crate::replication::thread_priority::{prioritize_current_thread, prioritize_io_of_current_thread};
use crate::replication::transport::RaftTransport;
use crate::status::{RaftRole, StoreStatus};
use crate::wire;

/// Maximum number of commands that are handled before Raft is polled, and so of commits that share one disk
/// write.
const MAX_COMMANDS_PER_POLL: usize = 1024;
/// Ticks between publications of new log positions.
const POSITION_UPDATE_TICKS: u32 = 5;
/// If a disk write takes more ticks than this, normally ten seconds, the leader transfers its leadership. Until
/// then, commits continue with the disks of the other voters, and their entries wait in this node's memory.
const DISK_WRITE_TIMEOUT_TICKS: u32 = 100;
/// Why nothing can be committed while the disks of a majority are [`DiskSpace::Unwritable`].
pub(crate) const UNWRITABLE_MAJORITY: &str = "the disks of a majority of the voters are full or fail: `kube-config check` on each voter names the cause";

struct PendingCommit {
    reply: oneshot::Sender<Result<Revision, CommitError>>,
    _permits: [OwnedSemaphorePermit; 2],
}

pub(crate) struct RaftThread {
    pub config: RaftCoreConfig,
    pub tick_interval: Duration,
    pub core: RaftCore,
    pub keyspace: Arc<Keyspace>,
    pub commands: Receiver<RaftCommand>,
    pub disk: Arc<Mutex<DiskStorage>>,
    pub writer: Sender<WriterTask>,
    pub transport: Arc<dyn RaftTransport>,
    pub status: watch::Sender<StoreStatus>,
    /// Size of the received messages that wait in `commands`.
    pub queued_message_bytes: Arc<AtomicUsize>,
    pub requests: PendingRequests,
    pub disk_health: DiskHealth,
    pub disk_gauge: DiskGauge,
    /// The size of the largest state that is sent to a follower.
    pub max_snapshot_bytes: u64,
    pub lease_clock: LeaseClock,
    /// How late the ticks were in total, without the delays that were reported as missed ticks.
    pub tick_delay: Duration,
    pub metrics: Arc<StoreMetrics>,
}

/// Requests that wait for an answer from Raft.
#[derive(Default)]
pub(crate) struct PendingRequests {
    last_token: RequestToken,
    /// Encoded transactions that were not yet passed to Raft.
    proposals: Vec<(RequestToken, Vec<u8>)>,
    commits: HashMap<RequestToken, PendingCommit>,
    changes: HashMap<RequestToken, oneshot::Sender<Result<(), MembershipChangeError>>>,
    bootstrap: Option<oneshot::Sender<Result<(), BootstrapError>>>,
    ticks_since_status: u32,
}

#[derive(Default)]
pub(crate) struct DiskHealth {
    error: Option<crate::status::DiskWriteFailure>,
    /// Number of the newest job that was sent to the writer.
    last_submitted: u64,
    /// Number of the newest job that the writer has finished.
    last_finished: u64,
    /// The time since which the writer has had jobs but finished none.
    stalled_since: Option<Instant>,
    /// Whether the writer has not yet started the last snapshot.
    is_snapshot_waiting: bool,
    /// Whether the last attempt to write a snapshot failed.
    has_snapshot_failed: bool,
}

impl DiskHealth {
    fn record_submitted(&mut self, number: u64) {
        self.last_submitted = number;
        self.stalled_since.get_or_insert_with(Instant::now);
    }

    fn record_finished(&mut self, number: u64) {
        self.last_finished = number;
        self.stalled_since = (self.last_finished < self.last_submitted).then(Instant::now);
    }

    /// Whether all jobs for the log are done, so that the next one need not wait for the writer.
    fn is_writer_idle(&self) -> bool {
        self.last_finished >= self.last_submitted && !self.is_snapshot_waiting
    }

    /// The state of the disk according to the last writes, regardless of its free space.
    fn state(&self, write_timeout: Duration) -> DiskSpace {
        if self.error.is_some() {
            DiskSpace::Unwritable
        } else if self.stalled_since.is_some_and(|since| since.elapsed() > write_timeout) {
            DiskSpace::Stalled
        } else {
            DiskSpace::Available
        }
    }
}

impl RaftThread {
    /// Runs until [`RaftCommand::Close`] arrives.
    pub(crate) fn run(mut self) {
        if let Err(error) = prioritize_current_thread() {
            tracing::info!(%error, "running Raft with normal priority, heartbeats may be late on a busy node");
        }
        let _ = prioritize_io_of_current_thread();
        self.core.campaign_if_only_voter();
        let mut next_tick = Instant::now() + self.tick_interval;
        // All messages of this thread are logged with the term and the Raft id of its leader.
        let (mut span, mut span_term) = (tracing::Span::none(), None);
        let mut open = true;
        while open {
            let term = self.core.term_and_leader();
            if span_term.replace(term) != Some(term) {
                if term.1.is_some() {
                    self.metrics.leader_changes.increment();
                }
                let leader = term.1.map(|id| tracing::field::display(format!("{id:x}")));
                span = tracing::info_span!("raft", term = term.0, leader);
            }
            open = span.in_scope(|| self.run_once(&mut next_tick));
        }
        self.shut_down();
    }

    /// Handles the waiting commands, and the tick if its time `next_tick` has come. Returns false when the
    /// store closes.
    fn run_once(&mut self, next_tick: &mut Instant) -> bool {
        let open = self.handle_commands(*next_tick);
        self.update_limits();
        let now = Instant::now();
        if now >= *next_tick {
            self.report_missed_ticks(now - *next_tick);
            self.on_tick();
            // A late tick delays the next ones. If they caught up, an election timeout could be shorter than
            // the leader lease.
            *next_tick = now + self.tick_interval;
        }
        let proposals = std::mem::take(&mut self.requests.proposals);
        self.core.propose(proposals);
        let mut has_appended = true;
        while has_appended {
            let output = self.core.take_output();
            self.renew_leader_lease();
            has_appended = self.execute_output(output);
        }
        self.publish_status();
        open
    }

    /// Tells Raft the state of the disk and the limit of snapshots.
    fn update_limits(&mut self) {
        let write_state = self.disk_health.state(self.tick_interval * DISK_WRITE_TIMEOUT_TICKS);
        self.core.set_disk_space(write_state.max(self.disk_gauge.get().space));
        self.core.set_max_follower_snapshot_bytes(self.max_snapshot_bytes);
    }

    /// On a busy node, each tick is a little late, so the delays are added up.
    fn report_missed_ticks(&mut self, delay: Duration) {
        self.tick_delay += delay;
        let missed_ticks = self.tick_delay.as_nanos() / self.tick_interval.as_nanos().max(1);
        if let Ok(missed_ticks) = u32::try_from(missed_ticks)
            && missed_ticks > 0
        {
            self.tick_delay -= self.tick_interval * missed_ticks;
            self.core.record_pause(missed_ticks.into());
        }
    }

    /// Handles the waiting commands. If there are none, waits for one until `deadline`. Returns false when
    /// the store closes.
    fn handle_commands(&mut self, deadline: Instant) -> bool {
        let mut wait = deadline.saturating_duration_since(Instant::now());
        for _ in 0..MAX_COMMANDS_PER_POLL {
            match self.commands.recv_timeout(wait) {
                Ok(RaftCommand::Close) | Err(RecvTimeoutError::Disconnected) => return false,
                Ok(command) => self.handle_command(command),
                Err(RecvTimeoutError::Timeout) => break,
            }
            wait = Duration::ZERO;
        }
        true
    }

    fn handle_command(&mut self, command: RaftCommand) {
        match command {
            RaftCommand::Propose(proposal) => {
                let token = self.requests.next_request_token();
                self.requests.proposals.push((token, proposal.data));
                let pending_commit = PendingCommit { reply: proposal.reply, _permits: proposal.permits };
                self.requests.commits.insert(token, pending_commit);
            }
            RaftCommand::Receive(message, size) => {
                self.queued_message_bytes.fetch_sub(size, Ordering::Relaxed);
                // While a node writes its bootstrap snapshot, it ignores other members, because it creates a
                // cluster of its own.
                if self.requests.bootstrap.is_none() {
                    self.core.step(*message);
                }
            }
            RaftCommand::Unreachable(peer) => self.core.report_unreachable(peer),
            RaftCommand::SnapshotSent(peer, ok) => self.core.report_snapshot(peer, ok),
            RaftCommand::ChangeMembership(change, reply) => {
                let token = self.requests.next_request_token();
                self.requests.changes.insert(token, reply);
                self.core.change_membership(token, &change);
            }
            RaftCommand::TransferLeader(transferee) => self.core.transfer_leader(transferee),
            RaftCommand::Bootstrap(reply) => self.start_bootstrap(reply),
            RaftCommand::WriterReport(report) => self.handle_writer_report(report),
            RaftCommand::LimitSnapshots(bytes) => self.max_snapshot_bytes = bytes,
            // `handle_commands` handles this command itself.
            RaftCommand::Close => {}
        }
    }

    fn handle_writer_report(&mut self, report: WriterReport) {
        match report {
            WriterReport::Persisted(number) => {
                self.disk_health.record_finished(number);
                self.core.on_persisted(number);
            }
            WriterReport::SnapshotStarted => self.disk_health.is_snapshot_waiting = false,
            WriterReport::SnapshotWritten(result) => {
                let had_failed =
                    std::mem::replace(&mut self.disk_health.has_snapshot_failed, result.is_err());
                if let Err(error) = &result
                    && !had_failed
                {
                    // On a full disk, the log may still have space. If it has none, the next append reports it.
                    tracing::warn!(%error, "cannot write snapshot, trying again");
                }
                self.core.on_snapshot_written(result.ok());
            }
            WriterReport::Bootstrapped(result) => self.finish_bootstrap(result),
            WriterReport::FilesDamaged => self.core.rewrite_files(),
            WriterReport::DiskError(error) => {
                if let Some(error) = error.clone().filter(|_| self.core.commits_alone()) {
                    self.core.fail_pending_proposals(&CommitError::Disk(error.message));
                }
                self.disk_health.error = error;
            }
        }
    }

    fn start_bootstrap(&mut self, reply: oneshot::Sender<Result<(), BootstrapError>>) {
        if !self.core.is_uninitialized() || self.requests.bootstrap.is_some() {
            let _ = reply.send(Err(BootstrapError::AlreadyInitialized));
        } else if self.writer.send(WriterTask::Bootstrap(bootstrap_snapshot(self.config.id))).is_err() {
            let _ = reply.send(Err(BootstrapError::Closed));
        } else {
            self.requests.bootstrap = Some(reply);
        }
    }

    fn finish_bootstrap(&mut self, result: io::Result<()>) {
        let Some(reply) = self.requests.bootstrap.take() else { return };
        let result = result.map_err(|error| BootstrapError::Disk(error.to_string())).and_then(|()| {
            let snapshot = bootstrap_snapshot(self.config.id);
            let base = snapshot.position;
            let hard_state = HardState { term: 1, vote: 0, commit: 1 };
            let state =
                PersistedState { hard_state, base, snapshot: Some(snapshot), ..PersistedState::default() };
            let core = RaftCore::new(self.config.clone(), state, Arc::clone(&self.keyspace));
            self.core = core.map_err(|e| BootstrapError::Disk(e.to_string()))?;
            self.core.campaign_if_only_voter();
            Ok(())
        });
        let _ = reply.send(result);
    }

    fn on_tick(&mut self) {
        self.lease_clock.record_tick(Instant::now());
        self.core.tick();
        self.requests.ticks_since_status += 1;
        if self.core.transfer_leader_to_better_disk() {
            tracing::warn!("transferring leadership, because the disk is full or does not respond");
        }
        if !self.core.commits_alone() {
            let error = match self.core.majority_disk_space() {
                Some(DiskSpace::Stalled) => CommitError::StalledDuringWrite,
                Some(DiskSpace::Unwritable) => CommitError::Disk(UNWRITABLE_MAJORITY.to_owned()),
                _ => return,
            };
            // The proposals fail, but their entries stay in the log and are committed if the disks recover.
            self.core.fail_pending_proposals(&error);
        }
    }

    fn renew_leader_lease(&self) {
        if self.core.commits_alone() {
            self.lease_clock.renew_without_limit();
        } else {
            self.lease_clock.renew(self.core.ticks_since_confirmation());
        }
    }

    /// Returns true if entries were appended to the log on disk. Raft may then return more.
    fn execute_output(&mut self, output: RaftOutput) -> bool {
        for message in output.messages {
            self.transport.send(message.to, wire::encode_message(&message));
        }
        for (message, keyspace) in output.snapshot_messages {
            self.transport.send(message.to, wire::encode_snapshot_message(&message, &keyspace));
        }
        for (token, result) in output.commit_results {
            if let Some(pending_commit) = self.requests.commits.remove(&token) {
                let _ = pending_commit.reply.send(result);
            }
        }
        for (token, result) in output.membership_results {
            if let Some(reply) = self.requests.changes.remove(&token) {
                let _ = reply.send(result);
            }
        }
        let mut has_appended = false;
        for job in output.jobs {
            if let DiskJob::Append { number, hard_state, entries } = &job
                && self.append_as_only_member(hard_state, entries)
            {
                self.core.on_persisted(*number);
                has_appended = true;
            } else {
                self.send_to_writer(job);
            }
        }
        has_appended
    }

    /// Returns false if the writer has to append these entries.
    fn append_as_only_member(&self, hard_state: &HardState, entries: &[Entry]) -> bool {
        // A learner needs heartbeats while the disk hangs, or it reports that the leader is lost.
        // The writer also locks the disk while it reads all files. If this append fails, the writer repeats it.
        if !self.core.is_only_member() || !self.disk_health.is_writer_idle() {
            return false;
        }
        let Some(mut disk) = self.disk.try_lock() else { return false };
        let started_at = Instant::now();
        let result = disk.append(hard_state, entries);
        self.metrics.record_log_sync(started_at.elapsed());
        result.is_ok()
    }

    fn send_to_writer(&mut self, job: DiskJob) {
        match &job {
            DiskJob::Append { number, .. } | DiskJob::InstallSnapshot { number, .. } => {
                self.disk_health.record_submitted(*number);
            }
            DiskJob::WriteSnapshot { .. } => self.disk_health.is_snapshot_waiting = true,
        }
        // This fails only when the store closes.
        let _ = self.writer.send(WriterTask::Job(job));
    }

    fn publish_status(&mut self) {
        let mut status = self.core.status();
        status.disk_error.clone_from(&self.disk_health.error);
        let old_enough = self.requests.ticks_since_status >= POSITION_UPDATE_TICKS;
        let is_published = self.status.send_if_modified(|current| {
            let publish = current.differs_beyond_positions(&status) || (old_enough && *current != status);
            if publish {
                *current = status;
            }
            publish
        });
        if is_published {
            self.requests.ticks_since_status = 0;
        }
    }

    /// Answers all pending requests and ends all watches.
    fn shut_down(&mut self) {
        for (_, pending_commit) in self.requests.commits.drain() {
            // The entry may be on a disk already, and be committed later.
            let _ = pending_commit.reply.send(Err(CommitError::OutcomeUnknown));
        }
        for (_, reply) in self.requests.changes.drain() {
            let _ = reply.send(Err(MembershipChangeError::OutcomeUnknown));
        }
        self.keyspace.end_watches();
        self.status.send_modify(|status| {
            status.leading = false;
            status.leader = None;
            if status.role == RaftRole::Leader {
                status.role = RaftRole::Follower;
            }
        });
    }
}

impl PendingRequests {
    fn next_request_token(&mut self) -> RequestToken {
        self.last_token += 1;
        self.last_token
    }
}
