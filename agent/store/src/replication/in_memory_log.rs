//! The part of the Raft log that is kept in memory. Raft reads entries only from here, so reads never wait
//! for the SD card.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

pub(crate) use crate::replication::log_position::LogPosition;
use crate::wire::StoreSnapshot;

/// The Raft state that a node finds on its disk when it starts.
#[derive(Clone, Debug, Default)]
pub(crate) struct PersistedState {
    pub hard_state: HardState,
    /// Position of the last entry that was removed from the log.
    pub base: LogPosition,
    pub entries: Vec<Entry>,
    pub snapshot: Option<StoreSnapshot>,
}

impl PersistedState {
    pub(crate) fn last_entry_index(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }
}

pub(crate) struct InMemoryLog {
    initial_state: RaftState,
    /// Position of the last entry that was removed from the log.
    base: LogPosition,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Size of the entries that were appended since the last attempt to write a snapshot.
    pub(crate) appended_bytes: usize,
    /// A recent snapshot for followers that need entries which were removed from the log.
    pub(crate) follower_snapshot: Option<StoreSnapshot>,
    /// Set when Raft requested a snapshot for a follower and none was ready.
    pub(crate) is_snapshot_requested: Cell<bool>,
}

impl InMemoryLog {
    /// Raft starts with the members that the snapshot contains.
    pub(crate) fn new(state: PersistedState) -> Self {
        let conf_state = state.snapshot.as_ref().map(|s| s.conf_state.clone());
        let bytes = state.entries.iter().map(entry_size).sum();
        Self {
            initial_state: RaftState::new(state.hard_state, conf_state.unwrap_or_default()),
            base: state.base,
            entries: state.entries.into(),
            bytes,
            appended_bytes: 0,
            follower_snapshot: None,
            is_snapshot_requested: Cell::new(false),
        }
    }

    pub(crate) fn last_entry_index(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    pub(crate) fn base(&self) -> LogPosition {
        self.base
    }

    /// Appends entries. Existing entries with the same or a higher index are removed first.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first_entry) = entries.first() else { return };
        while self.last_entry_index() >= first_entry.index && !self.entries.is_empty() {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, entry_size);
        }
        debug_assert_eq!(self.last_entry_index() + 1, first_entry.index, "Raft appends without gaps");
        let bytes: usize = entries.iter().map(entry_size).sum();
        self.bytes += bytes;
        self.appended_bytes = self.appended_bytes.saturating_add(bytes);
        self.entries.extend(entries.iter().cloned());
    }

    /// Removes all entries, because a snapshot replaced them. The log continues after `base`.
    pub(crate) fn reset_to(&mut self, base: LogPosition) {
        self.base = base;
        self.entries.clear();
        self.bytes = 0;
        self.appended_bytes = 0;
        self.follower_snapshot = None;
    }

    /// Removes the entries up to `index`, but stops when the log has at most `retained_bytes`.
    pub(crate) fn compact(&mut self, index: u64, retained_bytes: usize) {
        while self.base.index < index && self.bytes > retained_bytes {
            let Some(entry) = self.entries.pop_front() else { break };
            self.bytes -= entry_size(&entry);
            self.base = LogPosition { index: entry.index, term: entry.term };
        }
    }

    /// Returns copies of the entries after `index`.
    pub(crate) fn entries_after(&self, index: u64) -> Vec<Entry> {
        let removed_count = index.saturating_sub(self.base.index) as usize;
        self.entries.iter().skip(removed_count).cloned().collect()
    }

    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        let offset = index.checked_sub(self.base.index + 1)?;
        self.entries.get(usize::try_from(offset).ok()?).map(|entry| entry.term)
    }
}

/// Appends entries to a list. They replace those with the same or a higher index.
pub(crate) fn overwrite_entries(list: &mut Vec<Entry>, entries: impl IntoIterator<Item = Entry>) {
    let mut entries = entries.into_iter().peekable();
    if let Some(first_entry) = entries.peek() {
        list.truncate(list.partition_point(|entry| entry.index < first_entry.index));
    }
    list.extend(entries);
}

/// Estimates the memory that an entry uses.
fn entry_size(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + 32
}

impl Storage for InMemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial_state.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last_entry_index() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let limit = max_size.into().unwrap_or(u64::MAX);
        let range = (low - self.base.index - 1) as usize..(high - self.base.index - 1) as usize;
        let mut total = 0;
        let selected_entries = self.entries.range(range).take_while(|entry| {
            let is_first = total == 0;
            total += entry_size(entry) as u64;
            is_first || total <= limit
        });
        Ok(selected_entries.cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_at(index) {
            Some(term) => Ok(term),
            None if index < self.base.index => Err(StorageError::Compacted.into()),
            None => Err(StorageError::Unavailable.into()),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_entry_index())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        let min_index = request_index.max(self.base.index).max(1);
        match &self.follower_snapshot {
            Some(snapshot) if snapshot.position.index >= min_index => Ok(snapshot.without_records()),
            _ => {
                self.is_snapshot_requested.set(true);
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}

/// Whether a membership change is in its joint phase, when decisions need a majority of both the old and the
/// new voters.
pub(crate) fn is_joint_configuration(conf: &ConfState) -> bool {
    !conf.voters_outgoing.is_empty()
}
