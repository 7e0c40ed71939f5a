//! What the sender knows about each inode, and which inodes a short pass visits.

use std::collections::{BTreeSet, HashSet};

use super::change_log::ChangeLog;
use crate::inode_map::{InodeMap, InodeSet};

#[derive(Default)]
pub(super) struct KnownInodes {
    /// The version of each inode that the receiver has.
    pub versions: InodeMap<u64>,
    /// The directory in which each inode was last seen.
    parents: InodeMap<u64>,
    /// Pairs of an inode and a further directory in which it was seen.
    other_parents: BTreeSet<(u64, u64)>,
    /// The inodes that are likely to change, and the directories that lead to them.
    active_ids: InodeSet,
    pub change_log: Option<ChangeLog>,
    /// True if each inode that has changed since the start of the last complete pass is active, or is in the log.
    has_all_changes: bool,
}

impl KnownInodes {
    pub(super) fn new(change_log: Option<ChangeLog>) -> Self {
        Self { change_log, ..Self::default() }
    }

    pub(super) fn is_active(&self, id: u64) -> bool {
        self.active_ids.contains(id)
    }

    pub(super) fn is_at_rest(&self, id: u64) -> bool {
        !self.is_active(id) && self.versions.contains(id)
    }

    pub(super) fn add_parent(&mut self, id: u64, directory: u64) {
        if let Some(other) = self.parents.insert(id, directory).filter(|other| *other != directory) {
            self.other_parents.insert((id, other));
        }
    }

    pub(super) fn activate(&mut self, ids: impl IntoIterator<Item = u64>) {
        // After directories were moved, their recorded parents can form a cycle.
        let mut visited_directories = HashSet::new();
        for id in ids {
            let mut pending_ids = vec![id];
            while let Some(id) = pending_ids.pop() {
                self.active_ids.add(id);
                let others = self.other_parents.range((id, 0)..=(id, u64::MAX)).map(|(_, parent)| *parent);
                let parents = self.parents.get(id).into_iter().chain(others);
                pending_ids.extend(parents.filter(|parent| visited_directories.insert(*parent)));
            }
        }
    }

    /// A complete pass finds all earlier changes without the log.
    pub(super) fn begin_complete_pass(&mut self) {
        self.has_all_changes = self.change_log.as_ref().map(ChangeLog::take_changes).is_some();
    }

    /// Returns true if no inode at rest has changed, except through a memory mapping that still exists.
    pub(super) fn activate_logged_changes(&mut self) -> bool {
        match self.change_log.as_ref().and_then(ChangeLog::take_changes) {
            Some(mut ids) => {
                // Any other inode is outside of the volume, or has got a name in a directory that the log has too.
                ids.retain(|id| self.versions.contains(id));
                self.activate(ids.ids());
            }
            None => self.has_all_changes = false,
        }
        self.has_all_changes
    }
}
