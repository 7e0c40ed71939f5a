//! Tells whether the data of one directory or copy contains the data of another.
//!
//! A generation is the time in which one directory is written to. Its copies are numbered snapshots. A directory that is
//! built from a copy continues the copy's history with a new generation:
//!
//! ```text
//! node2   A ──1──2──3──▶ in use        [A: in use]
//!                └ B ──1──▶ in use     [A: 2, B: in use]   recovered from snapshot 2, so the two have diverged
//! ```

use serde::{Deserialize, Serialize};

/// The snapshot of a generation that no pod has used. Such a generation adds no data.
const UNUSED: u64 = 0;
/// The snapshot of a directory that may have been written to after any of its copies.
const IN_USE: u64 = u64::MAX;
/// The snapshot of the copies that versions without histories have made.
pub(crate) const LEGACY_SNAPSHOT: u64 = 1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Generation {
    /// A random number.
    id: u64,
    /// The epoch of the volume when the generation began.
    epoch: u64,
    /// The cluster and its incarnation. It is empty in the records of versions without histories.
    cluster: String,
    /// The last snapshot of this generation that the data contains.
    snapshot: u64,
}

/// The generations that have led to the data of a directory or a copy, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataHistory(Vec<Generation>);

impl DataHistory {
    /// Returns the history of a directory of which an earlier version has recorded only the epoch and an ID.
    pub fn of_legacy_directory(epoch: u64, id: u64) -> Self {
        Self::default().with_generation(id, epoch, "").in_use()
    }

    pub fn of_legacy_copy(epoch: u64, id: u64) -> Self {
        Self::of_legacy_directory(epoch, id).at_snapshot(LEGACY_SNAPSHOT)
    }

    /// Whether `other` has all data of this history. Only then may `other` replace it.
    pub fn is_part_of(&self, other: &Self) -> bool {
        // A generation has only one past, so the last one that has data decides.
        self.0.iter().rfind(|own| own.snapshot != UNUSED).is_none_or(|own| {
            other.0.iter().any(|generation| generation.id == own.id && generation.snapshot >= own.snapshot)
        })
    }

    pub(crate) fn is_older_than(&self, other: &Self) -> bool {
        self.is_part_of(other) && !other.is_part_of(self)
    }

    /// Whether this history has data that `other` lacks, and no recovery has decided to continue without that data.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        !self.is_part_of(other) && self.epoch() >= other.epoch()
    }

    pub fn epoch(&self) -> u64 {
        self.0.last().map_or(0, |generation| generation.epoch)
    }

    pub fn generation_id(&self) -> u64 {
        self.0.last().map_or(0, |generation| generation.id)
    }

    pub(crate) fn cluster(&self) -> &str {
        self.0.last().map_or("", |generation| &generation.cluster)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.0.last().is_some_and(|generation| generation.snapshot == IN_USE)
    }

    pub(crate) fn with_generation(mut self, id: u64, epoch: u64, cluster: &str) -> Self {
        self.0.push(Generation { id, epoch, cluster: cluster.to_owned(), snapshot: UNUSED });
        self
    }

    pub(crate) fn at_snapshot(mut self, snapshot: u64) -> Self {
        self.0.last_mut().into_iter().for_each(|generation| generation.snapshot = snapshot);
        self
    }

    pub(crate) fn in_use(self) -> Self {
        self.at_snapshot(IN_USE)
    }

    pub(crate) fn in_cluster(mut self, cluster: &str) -> Self {
        self.0.last_mut().into_iter().for_each(|generation| cluster.clone_into(&mut generation.cluster));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_contains_only_the_snapshots_before_its_generation() {
        let first = DataHistory::of_legacy_directory(0, 1);
        let snapshot = |number| first.clone().at_snapshot(number);
        let unused = snapshot(2).with_generation(2, 7, "c");
        let recovered = unused.clone().in_use();
        assert!(snapshot(2).is_older_than(&snapshot(3)) && snapshot(3).is_older_than(&first));
        assert!(snapshot(2).is_older_than(&recovered) && !snapshot(3).is_part_of(&recovered));
        assert!(unused.is_older_than(&first), "no pod has written to it");
        assert!(!first.is_part_of(&recovered) && !recovered.is_part_of(&first));
        assert!(recovered.conflicts_with(&first) && !first.conflicts_with(&recovered));
        assert!(
            DataHistory::of_legacy_copy(7, 2).is_older_than(&recovered),
            "an earlier version has sent it"
        );
        assert!(snapshot(2).conflicts_with(&DataHistory::of_legacy_directory(0, 9)), "a new card");
    }
}
