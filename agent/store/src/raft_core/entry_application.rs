//! Applies committed entries to the key-value state, and answers the proposals that they contain.

use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};
use raft::{GetEntriesContext, StateRole};

use super::RaftCore;
use crate::kv::{CommitError, Revision};
use crate::replication::in_memory_log::LogPosition;
use crate::wire;

impl RaftCore {
    /// Applies the committed entries that Raft passes on, which are on this node's disk.
    pub(super) fn apply_entries(&mut self, entries: Vec<Entry>) {
        let Some(last_index) = entries.last().map(|entry| entry.index) else { return };
        self.apply_new_entries(entries);
        if self.halt_reason.is_some() {
            return;
        }
        self.raw_node.advance_apply_to(last_index);
        self.answer_membership_change();
        self.step_down_if_removed();
    }

    /// Applies committed entries that the other voters already have on disk, but not this leader. Otherwise
    /// one SD card that hangs would stop all writes. Raft passes on the same entries again when they are on
    /// this node's disk.
    pub(super) fn apply_unpersisted_entries(&mut self) {
        let raft = &self.raw_node.raft;
        let (first_index, end) = (self.applied.index + 1, raft.raft_log.committed + 1);
        if raft.state != StateRole::Leader || self.halt_reason.is_some() || first_index >= end {
            return;
        }
        let context = GetEntriesContext::empty(false);
        let Ok(mut entries) = raft.raft_log.slice(first_index, end, None, context) else { return };
        // Raft changes its members only together with its own list of applied entries.
        let is_membership_change = |entry: &Entry| entry.entry_type() != EntryType::EntryNormal;
        entries.truncate(entries.iter().position(is_membership_change).unwrap_or(entries.len()));
        self.apply_new_entries(entries);
    }

    /// Applies the entries that were not applied before.
    fn apply_new_entries(&mut self, mut entries: Vec<Entry>) {
        entries.retain(|entry| entry.index > self.applied.index);
        let Some(last_entry) = entries.last() else { return };
        let last_position = LogPosition { index: last_entry.index, term: last_entry.term };
        let mut normal_entries = Vec::new();
        for entry in entries {
            match entry.entry_type() {
                EntryType::EntryNormal if entry.data.is_empty() => {
                    self.applied = LogPosition { index: entry.index, term: entry.term };
                }
                EntryType::EntryNormal => normal_entries.push(entry),
                EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                    self.apply_normal_entries(std::mem::take(&mut normal_entries));
                    if self.halt_reason.is_some() {
                        return;
                    }
                    self.apply_conf_change(&entry);
                }
            }
        }
        self.apply_normal_entries(normal_entries);
        if self.halt_reason.is_none() {
            self.applied = last_position;
        }
    }

    fn apply_normal_entries(&mut self, mut entries: Vec<Entry>) {
        if self.halt_reason.is_some() {
            return;
        }
        if let Some(newer_index) =
            entries.iter().position(|entry| wire::entry_format(&entry.data) > self.config.supported_format)
        {
            self.halt_at_newer_entry(&entries[newer_index]);
            entries.truncate(newer_index);
        }
        let mut positions = Vec::with_capacity(entries.len());
        let mut txns = Vec::with_capacity(entries.len());
        for entry in entries {
            let position = LogPosition { index: entry.index, term: entry.term };
            match wire::decode_txn(Bytes::from(entry.data)) {
                Ok(txn) => {
                    positions.push(position);
                    txns.push(txn);
                }
                // All members skip the entry, so their states stay equal.
                Err(error) => {
                    tracing::error!(index = position.index, %error, "skipped undecodable log entry")
                }
            }
        }
        if txns.is_empty() {
            return;
        }
        let results = self.keyspace.apply(txns);
        for (position, result) in positions.into_iter().zip(results) {
            let result = result.map_err(|c| CommitError::Conflict { key: c.key, current: c.current });
            self.answer_proposals(position, result);
        }
    }

    /// Stops applying entries, because this one needs a newer log format.
    fn halt_at_newer_entry(&mut self, entry: &Entry) {
        let message =
            wire::newer_format_message(wire::entry_format(&entry.data), self.config.supported_format);
        tracing::error!(index = entry.index, "{message}");
        self.halt_reason = Some(message);
        self.on_leadership_lost();
    }

    /// Answers the proposals up to this log position. If another leader has overwritten a proposal, its
    /// result is unknown.
    fn answer_proposals(&mut self, position: LogPosition, result: Result<Revision, CommitError>) {
        while self.pending_proposals.front().is_some_and(|p| p.at.index <= position.index) {
            let Some(proposal) = self.pending_proposals.pop_front() else { break };
            let result =
                if proposal.at == position { result.clone() } else { Err(CommitError::OutcomeUnknown) };
            self.output.commit_results.push((proposal.token, result));
        }
    }
}
