//! Encrypts Secrets and private keys before they are stored, so that the Raft log, snapshots and copies of the
//! state do not contain them as plain text. All other values pass unchanged.
//!
//! The leader names the key that is used in the store itself ([`ACTIVE_STORAGE_KEY`]), see
//! [`crate::keys::maintenance`]. Without such a record, for example while some members have an earlier version,
//! nothing is encrypted.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use apiserver::{FRONT_PROXY_STORE_KEY, SERVICE_ACCOUNT_STORE_KEY};
use bytes::Bytes;
use cluster::member_roster::CA_KEY;
use cluster::storage_keys::{StorageKeyError, StorageKeys, storage_key_id};
use parking_lot::Mutex;
use store::{
    CommitError, CompactedError, Kv, KvEvent, KvRecord, KvWrite, Precondition, RecordPage, Revision,
    StoreSpace, Txn, Watch,
};

use crate::state::decrypted_values::DecryptedValues;
use crate::state::node_storage_keys::NodeStorageKeys;

/// The store's key for the id of the storage key that encrypts new values.
pub const ACTIVE_STORAGE_KEY: &str = "/bramble/storage-key";
/// Values below these keys are encrypted: Secrets, the CA and its successor, join tokens, and the keys of
/// service accounts and aggregated APIs.
const ENCRYPTED_PREFIXES: [&str; 5] =
    ["/registry/core/secrets/", CA_KEY, "/bramble/tokens/", SERVICE_ACCOUNT_STORE_KEY, FRONT_PROXY_STORE_KEY];
/// A page of a list with a limit ends after this many bytes, because decrypted values are copies.
const MAX_DECRYPTED_PAGE_BYTES: usize = 16 << 20;

/// A key-value store with encrypted values. It is cheap to clone.
#[derive(Clone)]
pub struct EncryptedKv {
    inner: Arc<dyn Kv>,
    keys: Arc<NodeStorageKeys>,
    decrypted_values: DecryptedValues,
    reported_errors: Arc<Mutex<BTreeSet<String>>>,
    /// The last revision at which all values were encrypted with the active key.
    encrypted_revision: Arc<AtomicU64>,
}

impl EncryptedKv {
    pub fn new(inner: Arc<dyn Kv>, keys: Arc<NodeStorageKeys>) -> Self {
        Self {
            inner,
            keys,
            decrypted_values: DecryptedValues::default(),
            reported_errors: Arc::default(),
            encrypted_revision: Arc::default(),
        }
    }

    /// The id of the key that encrypts new values, or `None` if they are not encrypted yet.
    pub fn active_key_id(&self) -> Option<String> {
        let record = self.inner.get(ACTIVE_STORAGE_KEY)?;
        String::from_utf8(record.value.to_vec()).ok()
    }

    /// Returns an error unless these keys contain the active one and decrypt the CAs, without which no API works.
    pub fn check_keys(&self, keys: &StorageKeys) -> Result<(), StorageKeyError> {
        if let Some(id) = self.active_key_id().filter(|id| !keys.contains(id)) {
            return Err(StorageKeyError::MissingKey(id));
        }
        let records = self.inner.list(CA_KEY, None, 0).records;
        records.iter().try_for_each(|record| keys.decrypt(&record.key, &record.value).map(drop))
    }

    /// Encrypts all new values with this key from now on.
    pub async fn activate_key(&self, id: &str) -> Result<(), CommitError> {
        let value = Some(Bytes::copy_from_slice(id.as_bytes()));
        let write = KvWrite { key: ACTIVE_STORAGE_KEY.to_owned(), precondition: Precondition::Any, value };
        self.inner.commit(Txn { writes: vec![write] }).await.map(drop)
    }

    /// The records that are not encrypted with the active key. They are only listed if the store has changed since
    /// there were none.
    pub fn outdated_records(&self) -> Vec<KvRecord> {
        let revision = self.inner.revision();
        if self.encrypted_revision.load(Ordering::Relaxed) == revision {
            return Vec::new();
        }
        let Some(active_key) = self.active_key_id() else { return Vec::new() };
        let records = ENCRYPTED_PREFIXES.iter().flat_map(|prefix| self.inner.list(prefix, None, 0).records);
        let outdated: Vec<KvRecord> =
            records.filter(|record| storage_key_id(&record.value) != Some(&*active_key)).collect();
        if outdated.is_empty() {
            self.encrypted_revision.store(revision, Ordering::Relaxed);
        }
        outdated
    }

    /// Stores a record again, encrypted with the active key. A concurrent change of the record has the same
    /// effect.
    pub async fn encrypt_again(&self, record: KvRecord) -> Result<(), CommitError> {
        let record = self.decrypt_record(record);
        // Without the old key, the value would be encrypted twice.
        if storage_key_id(&record.value).is_some() {
            return Ok(());
        }
        let precondition = Precondition::ModRevision(record.mod_revision);
        let write = KvWrite { key: record.key.to_string(), precondition, value: Some(record.value) };
        match self.commit(Txn { writes: vec![write] }).await {
            Ok(_) | Err(CommitError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the record with its plain value. If that is impossible, the value stays encrypted and its
    /// reader reports that it is invalid.
    fn decrypt_record(&self, mut record: KvRecord) -> KvRecord {
        if !is_encrypted_key(&record.key) {
            return record;
        }
        let decrypt = || self.keys.get().decrypt(&record.key, &record.value);
        match self.decrypted_values.get_or_decrypt(&record, decrypt) {
            Ok(Some(value)) => record.value = value,
            Ok(None) => {}
            Err(error) => {
                if self.is_new_error(&record.key, &error) {
                    tracing::error!(key = %record.key, %error, "cannot decrypt value in the cluster's state");
                }
            }
        }
        record
    }

    /// Whether this error has not been logged yet. Clients read the same values again and again. A missing
    /// storage key is logged once for all values, and each damaged value once.
    fn is_new_error(&self, key: &str, error: &StorageKeyError) -> bool {
        let identity = match error {
            StorageKeyError::InvalidValue => key.to_owned(),
            _ => error.to_string(),
        };
        self.reported_errors.lock().insert(identity)
    }

    fn decrypt_page(&self, prefix: &str, limit: usize, mut page: RecordPage) -> RecordPage {
        if may_contain_encrypted_keys(prefix) {
            let mut bytes = 0;
            let is_last = |record: &KvRecord| {
                bytes += record.value.len();
                limit > 0 && bytes >= MAX_DECRYPTED_PAGE_BYTES
            };
            if let Some(last) = page.records.iter().position(is_last) {
                page.remaining += page.records.split_off(last + 1).len();
                page.has_more = page.remaining > 0;
            }
            page.records = page.records.into_iter().map(|record| self.decrypt_record(record)).collect();
        }
        page
    }

    fn encrypt_values(&self, txn: &mut Txn) -> Result<(), CommitError> {
        let mut values = txn
            .writes
            .iter_mut()
            .filter(|write| is_encrypted_key(&write.key))
            .filter_map(|write| Some((&write.key, write.value.as_mut()?)))
            .peekable();
        let Some(key_id) = values.peek().and_then(|_| self.active_key_id()) else { return Ok(()) };
        let keys = self.keys.get();
        for (key, value) in values {
            let encrypted_value = keys.encrypt(&key_id, key, value);
            *value = encrypted_value.map_err(|error| CommitError::Encryption(error.to_string()))?.into();
        }
        Ok(())
    }
}

fn is_encrypted_key(key: &str) -> bool {
    ENCRYPTED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn may_contain_encrypted_keys(prefix: &str) -> bool {
    ENCRYPTED_PREFIXES.iter().any(|encrypted| encrypted.starts_with(prefix) || prefix.starts_with(encrypted))
}

#[async_trait::async_trait]
impl Kv for EncryptedKv {
    fn get(&self, key: &str) -> Option<KvRecord> {
        self.inner.get(key).map(|record| self.decrypt_record(record))
    }

    fn list(&self, prefix: &str, after_key: Option<&str>, limit: usize) -> RecordPage {
        self.decrypt_page(prefix, limit, self.inner.list(prefix, after_key, limit))
    }

    fn list_at(
        &self,
        prefix: &str,
        after_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        Ok(self.decrypt_page(prefix, limit, self.inner.list_at(prefix, after_key, limit, revision)?))
    }

    fn revision(&self) -> Revision {
        self.inner.revision()
    }

    fn space(&self) -> StoreSpace {
        self.inner.space()
    }

    fn leader_term(&self) -> Option<u64> {
        self.inner.leader_term()
    }

    async fn confirm_leadership(&self, term: u64) -> bool {
        self.inner.confirm_leadership(term).await
    }

    async fn commit(&self, mut txn: Txn) -> Result<Revision, CommitError> {
        self.encrypt_values(&mut txn)?;
        self.inner.commit(txn).await.map_err(|error| match error {
            CommitError::Conflict { key, current } => {
                CommitError::Conflict { key, current: current.map(|record| self.decrypt_record(record)) }
            }
            error => error,
        })
    }

    fn watch(&self, prefix: &str, after_revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        let watch = self.inner.watch(prefix, after_revision)?;
        if !may_contain_encrypted_keys(prefix) {
            return Ok(watch);
        }
        Ok(Box::new(DecryptedWatch { watch, kv: self.clone() }))
    }
}

/// A watch that decrypts the records of its events.
struct DecryptedWatch {
    watch: Box<dyn Watch>,
    kv: EncryptedKv,
}

#[async_trait::async_trait]
impl Watch for DecryptedWatch {
    async fn next(&mut self) -> Option<Arc<KvEvent>> {
        let event = self.watch.next().await?;
        if !is_encrypted_key(&event.key) {
            return Some(event);
        }
        let decrypt = |record: &Option<KvRecord>| record.clone().map(|record| self.kv.decrypt_record(record));
        Some(Arc::new(KvEvent {
            revision: event.revision,
            key: event.key.clone(),
            current: decrypt(&event.current),
            previous: decrypt(&event.previous),
        }))
    }

    fn progress_revision(&self) -> Revision {
        self.watch.progress_revision()
    }
}

#[cfg(test)]
mod tests {
    use store::InMemoryKv;

    use super::*;
    use cluster::node_files::NodeFiles;

    const SECRET: &str = "/registry/core/secrets/default/db";
    const CONFIG_MAP: &str = "/registry/core/configmaps/default/db";

    fn write(key: &str, value: &str, precondition: Precondition) -> Txn {
        let value = Some(Bytes::copy_from_slice(value.as_bytes()));
        Txn { writes: vec![KvWrite { key: key.to_owned(), precondition, value }] }
    }

    fn encrypted_kv(store: &InMemoryKv) -> (EncryptedKv, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let keys = NodeStorageKeys::load(NodeFiles::new(dir.path()));
        (EncryptedKv::new(Arc::new(store.clone()), keys), dir)
    }

    #[tokio::test]
    async fn secrets_are_encrypted_in_the_store_and_readable_above_it() {
        let store = InMemoryKv::default();
        let (kv, _dir) = encrypted_kv(&store);
        let first_revision = kv.commit(write(SECRET, "old", Precondition::Absent)).await.unwrap();
        assert_eq!(store.get(SECRET).unwrap().value, "old", "no key is active yet");
        let id = kv.keys.add_random().unwrap();
        kv.activate_key(&id).await.unwrap();
        let mut secrets = kv.watch("/registry/", first_revision).unwrap();
        kv.commit(write(SECRET, "new", Precondition::ModRevision(first_revision))).await.unwrap();
        kv.commit(write(CONFIG_MAP, "plain", Precondition::Absent)).await.unwrap();

        assert_eq!(storage_key_id(&store.get(SECRET).unwrap().value), Some(id.as_str()));
        assert_eq!(store.get(CONFIG_MAP).unwrap().value, "plain");
        let [first_read, second_read] = [(); 2].map(|()| kv.get(SECRET).unwrap().value);
        assert_eq!(first_read, "new");
        assert_eq!(first_read.as_ptr(), second_read.as_ptr(), "readers share the plain text");
        let values = |page: RecordPage| page.records.into_iter().map(|r| r.value).collect::<Vec<_>>();
        assert_eq!(values(kv.list("/registry/", None, 0)), ["plain", "new"]);
        assert_eq!(values(kv.list("/registry/core/secrets/default/", None, 1)), ["new"]);
        assert_eq!(values(kv.list_at("/registry/core/secrets/", None, 0, first_revision).unwrap()), ["old"]);
        let event = secrets.next().await.unwrap();
        assert_eq!(event.previous.as_ref().unwrap().value, "old");
        assert_eq!(event.current.as_ref().unwrap().value, "new");
        match kv.commit(write(SECRET, "other", Precondition::Absent)).await {
            Err(CommitError::Conflict { current: Some(current), .. }) => assert_eq!(current.value, "new"),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn records_are_encrypted_again_with_a_new_key() {
        let store = InMemoryKv::default();
        let (kv, dir) = encrypted_kv(&store);
        kv.commit(write(SECRET, "value", Precondition::Absent)).await.unwrap();
        kv.commit(write(CONFIG_MAP, "plain", Precondition::Absent)).await.unwrap();
        assert!(kv.outdated_records().is_empty(), "encryption has not begun");
        for _ in 0..2 {
            let id = kv.keys.add_random().unwrap();
            kv.activate_key(&id).await.unwrap();
            let outdated = kv.outdated_records();
            assert_eq!(outdated.iter().map(|record| &*record.key).collect::<Vec<_>>(), [SECRET]);
            for record in outdated {
                kv.encrypt_again(record).await.unwrap();
            }
            assert!(kv.outdated_records().is_empty());
            assert_eq!(storage_key_id(&store.get(SECRET).unwrap().value), Some(id.as_str()));
        }
        assert_eq!(kv.get(SECRET).unwrap().value, "value");
        // A write that began before the key was activated arrives after the last check.
        store.commit(write("/registry/core/secrets/default/late", "x", Precondition::Absent)).await.unwrap();
        assert_eq!(kv.outdated_records().len(), 1);
        // Another process of this node has the same keys, and another node has none.
        let keys = NodeStorageKeys::load(NodeFiles::new(dir.path()));
        let same_node = EncryptedKv::new(Arc::new(store.clone()), keys);
        assert_eq!(same_node.get(SECRET).unwrap().value, "value");
        let (other_node, _other_dir) = encrypted_kv(&store);
        let unreadable = other_node.get(SECRET).unwrap();
        assert!(storage_key_id(&unreadable.value).is_some());
        other_node.encrypt_again(unreadable).await.unwrap();
        assert_eq!(kv.get(SECRET).unwrap().value, "value", "a node without the key changes nothing");
        let error = other_node.commit(write(SECRET, "x", Precondition::Any)).await;
        assert!(matches!(error, Err(CommitError::Encryption(_))), "{error:?}");
    }

    #[test]
    fn pages_of_large_secrets_are_short() {
        let value = Bytes::from(vec![0; MAX_DECRYPTED_PAGE_BYTES / 2]);
        let record = KvRecord { key: SECRET.into(), value, create_revision: 1, mod_revision: 1 };
        let (kv, _dir) = encrypted_kv(&InMemoryKv::default());
        for (limit, expected) in [(500, (2, 3, true)), (0, (5, 0, false))] {
            let page = RecordPage { records: vec![record.clone(); 5], ..RecordPage::default() };
            let page = kv.decrypt_page(SECRET, limit, page);
            assert_eq!((page.records.len(), page.remaining, page.has_more), expected);
        }
    }

    #[test]
    fn each_cause_of_unreadable_values_is_logged_once() {
        let (kv, _dir) = encrypted_kv(&InMemoryKv::default());
        let missing_key = StorageKeyError::MissingKey("ab12".into());
        let damaged_value = StorageKeyError::InvalidValue;
        for (key, error, is_new) in [
            ("/a", &missing_key, true),
            ("/b", &missing_key, false),
            ("/c", &damaged_value, true),
            ("/d", &damaged_value, true),
            ("/c", &damaged_value, false),
            ("/a", &StorageKeyError::MissingKey("cd34".into()), true),
        ] {
            assert_eq!(kv.is_new_error(key, error), is_new, "{key} {error}");
        }
    }
}
