//! Proves that a backup can be restored, by reading everything that a restore and the restored cluster read.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster::backup::StateBackup;
use cluster::join::ClusterNetworks;
use cluster::member_roster::{CA_KEY, CLUSTER_SETTINGS_KEY, MEMBER_KEY_PREFIX};
use cluster::members::ClusterMember;
use cluster::node_files::STORAGE_KEYS_FILE;
use cluster::pki;
use cluster::storage_keys::StorageKeys;
use store::{KeyspaceSnapshot, Kv, KvRecord};

use crate::keys::ca_rotation::ClusterCas;
use crate::state::encrypted_kv::ACTIVE_STORAGE_KEY;

/// Prefix of the store's keys that are not Kubernetes objects.
const INTERNAL_KEY_PREFIX: &str = "/bramble/";

/// What a state contains about the cluster itself.
pub struct VerifiedState {
    pub cluster_id: String,
    pub settings: ClusterNetworks,
    pub cas: ClusterCas,
    pub members: Vec<ClusterMember>,
    /// The store's keys of values that cannot be decrypted, but without which the cluster can be restored.
    pub unreadable_records: Vec<String>,
}

/// Returns an error if a backup cannot be restored.
pub fn verify_backup(backup: &StateBackup) -> Result<VerifiedState> {
    let verify = || verify_state(&KeyspaceSnapshot::decode(&backup.state)?, &storage_keys_in_backup(backup)?);
    verify().context("the backup cannot be restored")
}

/// The check of `kube-config backup` and `restore`, see [`kube_config::BackupVerifier`].
pub fn find_unreadable_records(backup: &StateBackup) -> Result<Vec<String>> {
    Ok(verify_backup(backup)?.unreadable_records)
}

/// Returns the store's keys and values in a backup file. A value that cannot be decrypted stays encrypted.
pub fn decrypt_records(mut archive: &[u8]) -> Result<Vec<(String, Bytes)>> {
    let backup = StateBackup::read(&mut archive)?;
    let keys = storage_keys_in_backup(&backup)?;
    let decrypt = |KvRecord { key, value, .. }| {
        (key.to_string(), keys.decrypt(&key, &value).ok().flatten().map_or(value, Bytes::from))
    };
    Ok(KeyspaceSnapshot::decode(&backup.state)?.records.into_iter().map(decrypt).collect())
}

/// Backups of versions without encryption have no keys.
pub fn storage_keys_in_backup(backup: &StateBackup) -> Result<StorageKeys> {
    let keys = backup.files.get(STORAGE_KEYS_FILE).map(|keys| serde_json::from_slice(keys)).transpose();
    Ok(keys.with_context(|| format!("{STORAGE_KEYS_FILE} is damaged"))?.unwrap_or_default())
}

/// Decrypts all values. Returns an error if no cluster could continue with this state and these keys.
pub fn verify_state(snapshot: &KeyspaceSnapshot, keys: &StorageKeys) -> Result<VerifiedState> {
    let (mut records, mut unreadable_records) = (Vec::new(), Vec::new());
    for record in &snapshot.records {
        match keys.decrypt(&record.key, &record.value) {
            Ok(value) if record.key.starts_with(INTERNAL_KEY_PREFIX) => {
                let value = value.map_or_else(|| record.value.clone(), Into::into);
                records.push(KvRecord { value, ..record.clone() });
            }
            Ok(_) => {}
            Err(error) if record.key.starts_with(CA_KEY) => {
                return Err(error).with_context(|| format!("{STORAGE_KEYS_FILE} does not decrypt the CA"));
            }
            Err(_) => unreadable_records.push(record.key.to_string()),
        }
    }
    let kv = KeyspaceSnapshot { revision: snapshot.revision, records }.into_kv();
    if let Some(active_key) = kv.get(ACTIVE_STORAGE_KEY) {
        let id = String::from_utf8_lossy(&active_key.value);
        ensure!(keys.contains(&id), "{STORAGE_KEYS_FILE} lacks the active key {id}");
    }
    let cas = ClusterCas::load(&kv).context("the CA is missing or invalid")?;
    let csr = pki::create_signing_request(&pki::generate_private_key()?)?;
    for authority in [cas.signing_authority()?, cas.serving_authority()?] {
        authority.sign_node_certificate(&csr, "node").context("the CA cannot sign certificates")?;
    }
    let settings = kv.get(CLUSTER_SETTINGS_KEY).context("the cluster's settings are missing")?;
    let (cluster_id, settings) =
        serde_json::from_slice(&settings.value).context("the cluster's settings are invalid")?;
    let decode_member = |record: KvRecord| {
        serde_json::from_slice(&record.value).with_context(|| format!("the record {} is invalid", record.key))
    };
    let members = kv.list(MEMBER_KEY_PREFIX, None, 0).records.into_iter().map(decode_member);
    Ok(VerifiedState {
        cluster_id,
        settings,
        cas,
        members: members.collect::<Result<_>>()?,
        unreadable_records,
    })
}
