//! The interface of a key-value store with revisions, as the API server uses it.

use std::sync::Arc;

use bytes::Bytes;

use crate::disk::space::StoreSpace;

/// The version of the whole key-value store. Each transaction that changes something increases it by one.
pub type Revision = u64;

/// A stored key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvRecord {
    pub key: Arc<str>,
    pub value: Bytes,
    /// The revision that created the key. If the key was deleted and created again, this is the later
    /// creation.
    pub create_revision: Revision,
    /// The revision of the latest write to the key.
    pub mod_revision: Revision,
}

/// A condition on one key. If it does not hold, the whole transaction is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The key may have any revision, or not exist.
    Any,
    Absent,
    /// The key exists and has this `mod_revision`.
    ModRevision(Revision),
    /// Like [`Precondition::ModRevision`], but the key is only checked and not written. The write's value is
    /// ignored.
    CheckOnly(Revision),
}

/// The new value of one key, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvWrite {
    pub key: String,
    pub precondition: Precondition,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

/// A transaction: writes that are applied together at one revision, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The writes are applied in this order. Each key may occur only once.
    pub writes: Vec<KvWrite>,
}

impl Txn {
    /// The log format that a member must support to apply this transaction.
    pub(crate) fn required_format(&self) -> u32 {
        u32::from(self.writes.iter().any(|write| matches!(write.precondition, Precondition::CheckOnly(_))))
    }

    /// Removes the [`Precondition::CheckOnly`] writes, because members with log format 0 do not support them.
    /// Their preconditions are checked now instead of when the transaction is applied.
    ///
    /// # Errors
    /// If one of these preconditions does not hold.
    pub(crate) fn into_format_0(
        mut self,
        get: impl Fn(&str) -> Option<KvRecord>,
    ) -> Result<Self, CommitError> {
        for write in &self.writes {
            let Precondition::CheckOnly(revision) = write.precondition else { continue };
            let current = get(&write.key);
            if current.as_ref().is_none_or(|record| record.mod_revision != revision) {
                return Err(CommitError::Conflict { key: write.key.clone(), current });
            }
        }
        self.writes.retain(|write| !matches!(write.precondition, Precondition::CheckOnly(_)));
        Ok(self)
    }
}

/// A change of one key, as watchers receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvEvent {
    pub revision: Revision,
    pub key: Arc<str>,
    /// The record after the change, or `None` if the change deleted it.
    pub current: Option<KvRecord>,
    /// The record before the change, or `None` if the change created it.
    pub previous: Option<KvRecord>,
}

#[derive(Clone, Debug, Default)]
pub struct RecordPage {
    /// Sorted by key.
    pub records: Vec<KvRecord>,
    /// The revision of the whole store at the time of the read.
    pub revision: Revision,
    /// Whether there are further matching keys, which the requested limit excluded.
    pub has_more: bool,
    /// Number of further matching keys, which the requested limit excluded.
    pub remaining: usize,
}

/// Why a transaction was not committed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// A precondition did not hold. Nothing was written.
    #[error("{key} was changed by another write")]
    Conflict {
        key: String,
        /// The key's current record, or `None` if it does not exist.
        current: Option<KvRecord>,
    },
    /// This node is not the leader, so nothing was written.
    #[error("this node is not the leader")]
    NotLeader,
    /// This node lost its leadership during the write, which may or may not have been applied.
    #[error("the leader changed during the write, which may or may not have been applied")]
    OutcomeUnknown,
    /// The transaction is too large for a log entry. Nothing was written.
    #[error("the write has {size} bytes, more than the {limit} allowed")]
    TooLarge { size: usize, limit: usize },
    /// The disk is full, read-only or broken. The write was not acknowledged.
    #[error("cannot write to disk: {0}")]
    Disk(String),
    /// The disks of a majority have not finished an earlier write. Nothing was written.
    #[error("the disks of the voters are slow or do not respond, so nothing was written: try again")]
    Stalled,
    /// The disks of a majority have not finished this write. It is applied if they continue under this leader.
    #[error("the disks of the voters are slow or do not respond, and the write may still be applied")]
    StalledDuringWrite,
    /// A layer above the store has refused the write because of [`Kv::space`]. Nothing was written.
    #[error("no space for this write: {0}")]
    NoSpace(String),
    /// The values could not be encrypted. Nothing was written.
    #[error("cannot encrypt the value: {0}")]
    Encryption(String),
    #[error("the store is closed")]
    Closed,
}

/// The events after the requested revision are no longer in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("revision {requested} is too old, the oldest available one is {oldest}")]
pub struct CompactedError {
    pub requested: Revision,
    /// The oldest revision from which a watch may start.
    pub oldest: Revision,
}

/// A stream of changes under a prefix, in the order of their revisions and without gaps.
#[async_trait::async_trait]
pub trait Watch: Send {
    /// Waits for the next change. `None` means that the watch has ended, because the store was closed, its
    /// state was replaced, or the watcher was too slow. The caller has to list the keys again.
    async fn next(&mut self) -> Option<Arc<KvEvent>>;
    /// Returns the revision up to which `next` has returned all events of this watch. Bookmarks contain it.
    fn progress_revision(&self) -> Revision;
}

/// A key-value store with revisions and a limited history.
#[async_trait::async_trait]
pub trait Kv: Send + Sync + 'static {
    fn get(&self, key: &str) -> Option<KvRecord>;
    /// Returns the records whose keys start with `prefix` and sort after `after_key`: at most `limit`, or all
    /// if `limit` is 0.
    fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage;
    /// Returns what [`Kv::list`] would have returned at `revision`.
    fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError>;
    /// Returns the newest applied revision.
    fn revision(&self) -> Revision;
    /// Returns the size of the store and the room that is left.
    fn space(&self) -> StoreSpace {
        StoreSpace::default()
    }
    /// Returns the term in which this node leads. `None` means that what it reads may be outdated.
    fn leader_term(&self) -> Option<u64> {
        Some(0)
    }
    /// Waits until it is certain whether this node has led since it was in this term. If it has, everything that it
    /// read in the meantime was up to date.
    async fn confirm_leadership(&self, _term: u64) -> bool {
        true
    }
    /// Applies a transaction and returns its revision. If it changes nothing, for example because it deletes
    /// a missing key, this is the current revision.
    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError>;
    /// Watches the keys under `prefix` for changes after `after_revision`.
    fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_to_format_0_checks_preconditions_early() {
        let record =
            KvRecord { key: Arc::from("/home"), value: Bytes::new(), create_revision: 1, mod_revision: 4 };
        let get = |key: &str| (key == "/home").then(|| record.clone());
        let write =
            KvWrite { key: "/a".into(), precondition: Precondition::Absent, value: Some(Bytes::new()) };
        let txn = |key: &str, revision| Txn {
            writes: vec![
                KvWrite { key: key.into(), precondition: Precondition::CheckOnly(revision), value: None },
                write.clone(),
            ],
        };
        assert_eq!(txn("/home", 4).required_format(), 1);
        let converted_txn = txn("/home", 4).into_format_0(get).unwrap();
        assert_eq!(converted_txn, Txn { writes: vec![write.clone()] });
        assert_eq!(converted_txn.required_format(), 0);
        let conflict = CommitError::Conflict { key: "/home".into(), current: Some(record.clone()) };
        assert_eq!(txn("/home", 3).into_format_0(get), Err(conflict));
        let conflict = CommitError::Conflict { key: "/gone".into(), current: None };
        assert_eq!(txn("/gone", 4).into_format_0(get), Err(conflict));
    }
}
