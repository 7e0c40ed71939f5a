//! Keeps Leases in the leader's memory, since they are renewed every few seconds. Only changes of the holder
//! are also written to the replicated store.
//!
//! A new leader restores the holders from the replicated store. Otherwise it would grant a Lease to another
//! client while the holder still uses it. Clients measure expiry from the last change that they saw, so a
//! restored Lease lasts for its full duration again. The Leases of nodes are heartbeats and are not restored.

use std::sync::Arc;

use serde_json::Value;
use store::{
    CommitError, CompactedError, InMemoryKv, Kv, KvRecord, KvWrite, Precondition, RecordPage, Revision,
    StoreSpace, Txn, Watch,
};

/// Prefix of the store's keys for Leases.
const LEASE_KEY_PREFIX: &str = "/registry/coordination.k8s.io/leases/";
/// The namespace of the Leases with which nodes send heartbeats.
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease/";
/// The keys in the replicated store that remember the holders of Leases. No API path reaches them.
const LEASE_HOLDER_KEY_PREFIX: &str = "/bramble/leases/";
/// The quota of Leases is that of the replicated store divided by this number.
const QUOTA_DIVISOR: u64 = 16;
/// Heartbeats keep the history full even in an idle cluster, and each event takes more than a KiB.
const HISTORY_EVENTS: usize = 512;

/// A store for Leases: in memory, with the holders in the replicated store.
pub struct LeaseStore {
    volatile_store: InMemoryKv,
    replicated_store: Arc<dyn Kv>,
}

impl LeaseStore {
    pub fn new(replicated_store: Arc<dyn Kv>) -> Self {
        Self { volatile_store: InMemoryKv::new(HISTORY_EVENTS), replicated_store }
    }

    /// Restores the holders of all Leases when this node becomes the leader.
    pub async fn restore_holders(&self) {
        self.volatile_store.reset();
        let holders = self.replicated_store.list(LEASE_HOLDER_KEY_PREFIX, None, 0).records;
        let to_lease_write = |record: KvRecord| {
            let key = format!("{LEASE_KEY_PREFIX}{}", record.key.trim_start_matches(LEASE_HOLDER_KEY_PREFIX));
            KvWrite { key, precondition: Precondition::Any, value: Some(record.value) }
        };
        if let Err(error) = self
            .volatile_store
            .commit(Txn { writes: holders.into_iter().map(to_lease_write).collect() })
            .await
        {
            tracing::warn!(%error, "cannot restore holders of leases");
        }
    }

    /// Deletes all Leases from memory when this node is no longer the leader.
    pub fn clear(&self) {
        self.volatile_store.reset();
    }

    /// The write to the replicated store that follows from a write to a Lease, if its holder has changed.
    fn holder_write(&self, write: &KvWrite) -> Option<KvWrite> {
        let name = write
            .key
            .strip_prefix(LEASE_KEY_PREFIX)
            .filter(|name| !name.starts_with(NODE_LEASE_NAMESPACE))?;
        let key = format!("{LEASE_HOLDER_KEY_PREFIX}{name}");
        // This compares with the replicated store, so that a failed write is repeated at the next renewal.
        let stored_holder = self.replicated_store.get(&key).map(|record| holder_and_uid(&record.value));
        let new_holder = write.value.as_deref().map(holder_and_uid);
        let holder_changed =
            !matches!(write.precondition, Precondition::CheckOnly(_)) && stored_holder != new_holder;
        holder_changed.then(|| KvWrite { key, precondition: Precondition::Any, value: write.value.clone() })
    }
}

fn holder_and_uid(lease: &[u8]) -> [Value; 2] {
    let mut lease: Value = serde_json::from_slice(lease).unwrap_or_default();
    [lease["spec"]["holderIdentity"].take(), lease["metadata"]["uid"].take()]
}

#[async_trait::async_trait]
impl Kv for LeaseStore {
    fn get(&self, key: &str) -> Option<KvRecord> {
        self.volatile_store.get(key)
    }

    fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
        self.volatile_store.list(prefix, after_key, limit)
    }

    fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        self.volatile_store.list_at(prefix, after_key, limit, revision)
    }

    fn revision(&self) -> Revision {
        self.volatile_store.revision()
    }

    /// Ignores the state of the disks, because Leases have to be renewed while the disks are full.
    fn space(&self) -> StoreSpace {
        let quota_bytes = self.replicated_store.space().quota_bytes.map(|bytes| bytes / QUOTA_DIVISOR);
        StoreSpace { quota_bytes, ..self.volatile_store.space() }
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
        let term = self.replicated_store.leader_term().ok_or(CommitError::NotLeader)?;
        let holder_writes: Vec<KvWrite> =
            txn.writes.iter().filter_map(|write| self.holder_write(write)).collect();
        let revision = self.volatile_store.commit(txn).await?;
        // The holder is stored before the response is sent. So a new leader knows about every Lease that a
        // client believes to hold.
        if !holder_writes.is_empty() {
            self.replicated_store.commit(Txn { writes: holder_writes }).await?;
        } else if !self.replicated_store.confirm_leadership(term).await {
            // The next leader may have granted the Lease to another client. This memory is about to be cleared.
            return Err(CommitError::NotLeader);
        }
        Ok(revision)
    }

    fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        self.volatile_store.watch(prefix, after_revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use serde_json::json;

    fn lease_write(name: &str, lease: &Value) -> Txn {
        let value = Some(Bytes::from(lease.to_string()));
        Txn {
            writes: vec![KvWrite {
                key: format!("{LEASE_KEY_PREFIX}{name}"),
                precondition: Precondition::Any,
                value,
            }],
        }
    }

    /// The replicated store of a node that does not know yet that another one leads.
    #[derive(Default)]
    struct FormerLeaderKv(InMemoryKv);

    #[async_trait::async_trait]
    impl Kv for FormerLeaderKv {
        fn get(&self, key: &str) -> Option<KvRecord> {
            self.0.get(key)
        }

        fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
            self.0.list(prefix, after_key, limit)
        }

        fn list_at(
            &self,
            prefix: &str,
            after_key: Option<&str>,
            limit: usize,
            revision: Revision,
        ) -> Result<RecordPage, CompactedError> {
            self.0.list_at(prefix, after_key, limit, revision)
        }

        fn revision(&self) -> Revision {
            self.0.revision()
        }

        async fn confirm_leadership(&self, _term: u64) -> bool {
            false
        }

        async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
            self.0.commit(txn).await
        }

        fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
            self.0.watch(prefix, after_revision)
        }
    }

    #[tokio::test]
    async fn former_leader_renews_no_leases() {
        let store = LeaseStore::new(Arc::new(FormerLeaderKv::default()));
        let lease = json!({"spec": {"holderIdentity": "a"}});
        // The store commits the new holder.
        store.commit(lease_write("app/lock", &lease)).await.unwrap();
        assert_eq!(store.commit(lease_write("app/lock", &lease)).await, Err(CommitError::NotLeader));
    }

    #[tokio::test]
    async fn new_leader_restores_the_holders_of_leases() {
        let replicated_store: Arc<dyn Kv> = Arc::new(InMemoryKv::default());
        let old_store = LeaseStore::new(replicated_store.clone());
        old_store.restore_holders().await;
        let lease =
            |holder: &str, renewed: u32| json!({"spec": {"holderIdentity": holder, "renewTime": renewed}});
        old_store.commit(lease_write("app/lock", &lease("a", 1))).await.unwrap();
        old_store.commit(lease_write("kube-node-lease/n1", &lease("n1", 1))).await.unwrap();
        let revision = replicated_store.revision();
        old_store.commit(lease_write("app/lock", &lease("a", 2))).await.unwrap();
        assert_eq!(replicated_store.revision(), revision, "a renewal is not written to the replicated store");
        let new_store = LeaseStore::new(replicated_store.clone());
        new_store.restore_holders().await;
        let records = new_store.list(LEASE_KEY_PREFIX, None, 0).records;
        let holders: Vec<_> =
            records.iter().map(|r| (&*r.key, holder_and_uid(&r.value)[0].clone())).collect();
        assert_eq!(holders, [(&*format!("{LEASE_KEY_PREFIX}app/lock"), json!("a"))]);
        let delete_lease = KvWrite {
            key: format!("{LEASE_KEY_PREFIX}app/lock"),
            precondition: Precondition::Any,
            value: None,
        };
        new_store.commit(Txn { writes: vec![delete_lease] }).await.unwrap();
        assert!(replicated_store.list(LEASE_HOLDER_KEY_PREFIX, None, 0).records.is_empty());
        new_store.clear();
        assert!(new_store.list(LEASE_KEY_PREFIX, None, 0).records.is_empty());
    }
}
