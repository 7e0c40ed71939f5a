//! The whole content of a store as one value, for backups.

use std::path::Path;

use raft::eraftpb::HardState;

use crate::disk::open_error::StoreOpenError;
use crate::disk::storage::DiskStorage;
use crate::in_memory_kv::InMemoryKv;
use crate::kv::Kv;
use crate::raft_core::new_cluster_snapshot;
use crate::wire::{self, DecodeError, KeyspaceSnapshot};

impl KeyspaceSnapshot {
    /// Returns all records of a store at its current revision.
    pub fn from_kv(kv: &dyn Kv) -> Self {
        let page = kv.list("", None, 0);
        Self { revision: page.revision, records: page.records }
    }

    pub fn encode(self) -> Vec<u8> {
        wire::encode_keyspace(&self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode_keyspace(bytes)
    }

    /// Returns a store in memory with these records.
    pub fn into_kv(self) -> InMemoryKv {
        InMemoryKv::from_snapshot(self)
    }
}

/// Creates the directory of a store with these records. Its only voter is the member with the Raft id `id`.
/// After a power failure, the directory may be incomplete.
pub fn create_store_directory(dir: &Path, id: u64, snapshot: KeyspaceSnapshot) -> Result<(), StoreOpenError> {
    let (mut disk, _) = DiskStorage::open(dir, false, None)?;
    let hard_state = HardState { term: 1, vote: 0, commit: 1 };
    disk.install_snapshot(&new_cluster_snapshot(id, snapshot), &hard_state)
        .map_err(|source| StoreOpenError::Io { path: dir.to_owned(), source })
}

/// Creates the directory of a store without state. A directory without a lock would count as damaged once the
/// node has been a member.
pub fn create_empty_store_directory(dir: &Path) -> Result<(), StoreOpenError> {
    DiskStorage::lock(dir, None).map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::{CompactedError, KvRecord, RaftTransport, Store, StoreConfig};

    struct NoTransport;

    impl RaftTransport for NoTransport {
        fn send(&self, _: u64, _: Bytes) {}
    }

    #[test]
    fn empty_directory_is_not_damaged() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DiskStorage::open(dir.path(), true, None).is_err());
        create_empty_store_directory(dir.path()).unwrap();
        let (_, state) = DiskStorage::open(dir.path(), true, None).unwrap();
        assert!(state.snapshot.is_none());
    }

    #[tokio::test]
    async fn created_store_leads_itself_and_has_the_exported_records() {
        let record = KvRecord {
            key: Arc::from("/a"),
            value: Bytes::from_static(b"v"),
            create_revision: 3,
            mod_revision: 5,
        };
        let snapshot = KeyspaceSnapshot { revision: 1_000_000_007, records: vec![record.clone()] };
        let exported_state = KeyspaceSnapshot::from_kv(&snapshot.into_kv()).encode();
        let dir = tempfile::tempdir().unwrap();
        create_store_directory(dir.path(), 9, KeyspaceSnapshot::decode(&exported_state).unwrap()).unwrap();

        let store = Store::open(StoreConfig::new(dir.path(), 9), Arc::new(NoTransport)).await.unwrap();
        let mut status = store.status();
        let leading = status.wait_for(|status| status.leading);
        tokio::time::timeout(Duration::from_secs(60), leading).await.unwrap().unwrap();
        assert_eq!((store.get("/a"), store.revision()), (Some(record), 1_000_000_007));
        // Clients that saw a revision of the lost store have to list again.
        let requested = 900;
        assert_eq!(
            store.watch("/", requested).err(),
            Some(CompactedError { requested, oldest: 1_000_000_007 })
        );
        store.close().await;
    }
}
