//! Snapshots that shorten this node's log, and snapshots for followers that lag behind.

use raft::eraftpb::{ConfState, Message, MessageType};
use raft::{ProgressState, SnapshotStatus, StateRole};

use super::{DiskJob, RaftCore};
use crate::disk::space::DiskSpace;
use crate::replication::in_memory_log::LogPosition;
use crate::wire::{self, KeyspaceSnapshot, StoreSnapshot};

/// A snapshot that was created for a follower can be sent to others for this many ticks.
const SNAPSHOT_REUSE_TICKS: u64 = 50;
/// After this many ticks without an answer, a sent snapshot counts as lost.
const SNAPSHOT_ANSWER_TIMEOUT_TICKS: u64 = 100;
/// Ticks between attempts to write a snapshot after a disk error.
const SNAPSHOT_RETRY_TICKS: u64 = 100;
/// On a full disk, the snapshots are written again when that frees this much.
const MIN_FREED_BYTES: u64 = 1 << 20;

impl RaftCore {
    pub(super) fn expire_snapshots(&mut self) {
        if self.raw_node.store().follower_snapshot.is_some()
            && self.current_tick - self.follower_snapshot_created_at > SNAPSHOT_REUSE_TICKS
        {
            self.raw_node.mut_store().follower_snapshot = None;
        }
        let now = self.current_tick;
        let is_lost = |sent_tick: &u64| now - sent_tick > SNAPSHOT_ANSWER_TIMEOUT_TICKS;
        let expired_ids: Vec<u64> = self
            .snapshot_sent_at
            .iter()
            .filter(|(_, sent_tick)| is_lost(sent_tick))
            .map(|(id, _)| *id)
            .collect();
        for id in expired_ids {
            self.report_snapshot(id, false);
        }
    }

    pub(crate) fn report_snapshot(&mut self, peer: u64, ok: bool) {
        self.snapshot_sent_at.remove(&peer);
        self.raw_node
            .report_snapshot(peer, if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure });
    }

    /// Called when a snapshot was written. `position` is the log position of the snapshot, or `None` if the
    /// write failed.
    pub(crate) fn on_snapshot_written(&mut self, position: Option<LogPosition>) {
        self.is_writing_snapshot = false;
        self.must_rewrite_files = position.is_none();
        if position.is_some() {
            self.snapshot_sizes = [self.snapshot_sizes[1], self.next_snapshot_size];
        }
        match position {
            // If the leader has sent a newer snapshot in the meantime, that one is kept.
            Some(snapshot_position) if snapshot_position.index > self.last_snapshot.index => {
                let base = self.last_snapshot.index;
                self.raw_node.mut_store().compact(base, 0);
                self.last_snapshot = snapshot_position;
            }
            Some(_) => {}
            None => self.snapshot_retry_at = self.current_tick + SNAPSHOT_RETRY_TICKS,
        }
        self.raw_node.mut_store().appended_bytes = 0;
    }

    /// Frees the memory of applied entries, which stay on disk. A leader keeps those that a member lacks.
    pub(super) fn release_applied_entries(&mut self) {
        let raft = &self.raw_node.raft;
        let mut index = raft.raft_log.applied.min(raft.raft_log.persisted);
        if raft.state == StateRole::Leader {
            index = raft.prs().iter().map(|(_, progress)| progress.matched).fold(index, u64::min);
        }
        self.raw_node.mut_store().compact(index, self.config.retained_log_bytes);
    }

    /// Makes this node write its state again, because the files on disk are damaged.
    pub(crate) fn rewrite_files(&mut self) {
        self.must_rewrite_files = true;
    }

    pub(super) fn create_requested_snapshot(&mut self) {
        if !self.raw_node.store().is_snapshot_requested.replace(false) {
            return;
        }
        let (bytes, limit) = (self.keyspace.used_bytes(), self.max_follower_snapshot_bytes);
        let was_too_large = std::mem::replace(&mut self.was_snapshot_too_large, bytes > limit);
        if bytes <= limit {
            self.follower_snapshot_created_at = self.current_tick;
            self.raw_node.mut_store().follower_snapshot = Some(self.current_snapshot());
        } else if !was_too_large {
            tracing::error!(
                bytes,
                limit,
                "cannot send the cluster's state to a member until objects are deleted"
            );
        }
    }

    pub(crate) fn set_max_follower_snapshot_bytes(&mut self, bytes: u64) {
        self.max_follower_snapshot_bytes = bytes;
    }

    fn current_snapshot(&self) -> StoreSnapshot {
        let (position, conf_state) = (self.applied, self.conf_state.clone());
        StoreSnapshot { position, conf_state, keyspace: self.keyspace.snapshot() }
    }

    /// A message whose snapshot has expired in the meantime counts as lost.
    pub(super) fn add_records_to_snapshot_messages(&mut self) {
        let is_snapshot = |message: &mut Message| message.msg_type() == MessageType::MsgSnapshot;
        let messages: Vec<Message> = self.output.messages.extract_if(.., is_snapshot).collect();
        for message in messages {
            let index = message.get_snapshot().get_metadata().index;
            match self.raw_node.store().follower_snapshot.as_ref().filter(|s| s.position.index == index) {
                Some(snapshot) => self.output.snapshot_messages.push((message, snapshot.keyspace.clone())),
                None => self.report_snapshot(message.to, false),
            }
        }
    }

    pub(super) fn record_sent_snapshots(&mut self) {
        for message in self.output.messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            self.snapshot_sent_at.insert(message.to, self.current_tick);
        }
        let prs = self.raw_node.raft.prs();
        self.snapshot_sent_at
            .retain(|id, _| prs.get(*id).is_some_and(|p| p.state == ProgressState::Snapshot));
    }

    pub(super) fn write_snapshot_if_due(&mut self) {
        let entries = self.applied.index - self.last_snapshot.index;
        let bytes = self.raw_node.store().appended_bytes;
        let is_due = entries >= self.config.snapshot_entries || bytes >= self.config.snapshot_bytes;
        // If no entries were applied since the last snapshot, a new one could not shorten the log.
        let is_due = (is_due && entries > 0) || self.must_rewrite_files || self.has_outdated_large_snapshot();
        if !is_due
            || self.halt_reason.is_some()
            || self.is_writing_snapshot
            || self.current_tick < self.snapshot_retry_at
        {
            return;
        }
        self.is_writing_snapshot = true;
        self.next_snapshot_size = self.keyspace.used_bytes();
        let later_entries = self.raw_node.store().entries_after(self.applied.index);
        self.output.jobs.push(DiskJob::WriteSnapshot { snapshot: self.current_snapshot(), later_entries });
    }

    /// Whether one of the two snapshots on disk is much larger than the state. Deletions are small entries, so they
    /// would otherwise free neither the disk nor the memory that the next start needs.
    fn has_outdated_large_snapshot(&self) -> bool {
        let size = self.keyspace.used_bytes();
        let min_freed_bytes = match self.disk_space {
            DiskSpace::Available | DiskSpace::Stalled => size.max(self.config.snapshot_bytes as u64),
            _ => MIN_FREED_BYTES,
        };
        self.snapshot_sizes.iter().any(|snapshot_size| snapshot_size.saturating_sub(size) >= min_freed_bytes)
    }
}

/// Removes the records from a message with a snapshot, and decodes them.
pub(super) fn take_keyspace(message: &mut Message) -> Result<Option<KeyspaceSnapshot>, &'static str> {
    if message.msg_type() != MessageType::MsgSnapshot {
        return Ok(None);
    }
    let data = std::mem::take(&mut message.mut_snapshot().data);
    wire::decode_keyspace(&data).map(Some).map_err(|_| "undecodable snapshot")
}

/// Returns the state of a new cluster: this node is the only voter, and nothing is stored.
pub(crate) fn bootstrap_snapshot(id: u64) -> StoreSnapshot {
    new_cluster_snapshot(id, KeyspaceSnapshot::default())
}

/// Returns the state of a new cluster with these records. This node is the only voter.
pub(crate) fn new_cluster_snapshot(id: u64, keyspace: KeyspaceSnapshot) -> StoreSnapshot {
    let conf_state = ConfState { voters: vec![id], ..ConfState::default() };
    StoreSnapshot { position: LogPosition { index: 1, term: 1 }, conf_state, keyspace }
}
