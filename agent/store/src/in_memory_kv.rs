//! A key-value store that is only in memory, for data that changes too often for an SD card.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::disk::space::StoreSpace;
use crate::keyspace::{Keyspace, WatchLimits};
use crate::kv::{CommitError, CompactedError, Kv, KvRecord, RecordPage, Revision, Txn, Watch};
use crate::wire::KeyspaceSnapshot;

/// A key-value store that is empty after each restart. Its first revision is the current time in
/// milliseconds. So revisions are higher than those of an earlier process or leader, unless there were more
/// than a thousand commits per second or the clock was set back.
#[derive(Clone)]
pub struct InMemoryKv {
    keyspace: Arc<Keyspace>,
}

impl InMemoryKv {
    /// Creates an empty store that keeps `history` events for new watches.
    pub fn new(history: usize) -> Self {
        let limits = WatchLimits { history_events: history, max_bytes: 4 << 20, max_unread_events: 4096 };
        Self { keyspace: Keyspace::new(initial_revision(), limits) }
    }

    pub(crate) fn from_snapshot(snapshot: KeyspaceSnapshot) -> Self {
        let kv = Self::default();
        kv.keyspace.restore(snapshot);
        kv
    }

    /// Removes all keys and ends all watches. Called when this node becomes the leader, and when it no longer
    /// is.
    pub fn reset(&self) {
        let revision = initial_revision().max(self.keyspace.revision() + 1);
        self.keyspace.restore(KeyspaceSnapshot { revision, records: Vec::new() });
    }
}

impl Default for InMemoryKv {
    fn default() -> Self {
        Self::new(4096)
    }
}

fn initial_revision() -> Revision {
    // A clock before 1970 was never set. Any first revision is then good enough.
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |duration| duration.as_millis() as Revision)
}

#[async_trait::async_trait]
impl Kv for InMemoryKv {
    fn get(&self, key: &str) -> Option<KvRecord> {
        self.keyspace.get(key)
    }

    fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
        self.keyspace.list(prefix, after_key, limit)
    }

    fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        self.keyspace.list_at(prefix, after_key, limit, revision)
    }

    fn revision(&self) -> Revision {
        self.keyspace.revision()
    }

    fn space(&self) -> StoreSpace {
        StoreSpace { used_bytes: self.keyspace.used_bytes(), ..StoreSpace::default() }
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
        match self.keyspace.apply([txn]).pop() {
            Some(Ok(revision)) => Ok(revision),
            Some(Err(conflict)) => {
                Err(CommitError::Conflict { key: conflict.key, current: conflict.current })
            }
            None => Ok(self.keyspace.revision()),
        }
    }

    fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        self.keyspace.watch(prefix, after_revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{KvWrite, Precondition};

    #[tokio::test]
    async fn a_reset_removes_keys_and_ends_watches_but_increases_the_revision() {
        let store = InMemoryKv::default();
        let lease = Txn {
            writes: vec![KvWrite {
                key: "/lease".into(),
                precondition: Precondition::Absent,
                value: Some("x".into()),
            }],
        };
        let first_revision = store.commit(lease.clone()).await.unwrap();
        assert!(matches!(store.commit(lease.clone()).await, Err(CommitError::Conflict { .. })));
        let mut watch = store.watch("/", first_revision).unwrap();
        store.reset();
        assert!(watch.next().await.is_none());
        assert!(store.get("/lease").is_none());
        assert!(store.commit(lease).await.unwrap() > first_revision);
    }
}
