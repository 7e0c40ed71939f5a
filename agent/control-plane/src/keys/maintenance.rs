//! Replaces storage keys and the CA on the leader, one step at a time.

use std::time::Duration;

use anyhow::Result;
use sys::unix_now;

use crate::health::node_health::NodeHealth;
use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::ClusterKeys;

/// How often the leader checks whether the next step is possible. This only reads the state in memory.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Pause between two values that are encrypted again. Thus clients hardly notice it, and the SD card is not
/// busy for long.
const ENCRYPTION_PAUSE: Duration = Duration::from_millis(50);

/// Runs as long as this node leads.
pub async fn maintain_cluster_keys(keys: ClusterKeys, node_health: NodeHealth) {
    // A trial system may be rolled back to a version without encryption.
    upgrade::wait_until_trial_ends().await;
    // Encrypting all Secrets again takes minutes, and may fail. A stolen CA must not stay valid meanwhile.
    tokio::join!(
        repeat_step(|| advance_storage_keys(&keys)),
        repeat_step(|| advance_ca_rotation(&keys, &node_health))
    );
}

async fn repeat_step<F: Future<Output = Result<()>>>(step: impl Fn() -> F) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if let Err(error) = step().await {
            tracing::debug!(error = format_args!("{error:#}"), "cannot replace keys yet");
        }
    }
}

async fn advance_storage_keys(keys: &ClusterKeys) -> Result<()> {
    keys.check_storage_keys()?;
    keys.delete_old_reports().await?;
    keys.activate_newest_storage_key().await?;
    for record in keys.kv.outdated_records() {
        keys.kv.encrypt_again(record).await?;
        tokio::time::sleep(ENCRYPTION_PAUSE).await;
    }
    Ok(())
}

async fn advance_ca_rotation(keys: &ClusterKeys, node_health: &NodeHealth) -> Result<()> {
    let is_offline = |name: &str| node_health.healthy_or_unhealthy_for(name).1.is_some();
    let cas = ClusterCas::load(&keys.kv)?;
    if cas.advance(&keys.kv, &keys.members(), is_offline, unix_now()).await? {
        keys.sync_now.notify_one();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cluster::key_sync::{KeyReport, KeySyncRequest};
    use cluster::members::ClusterMember;
    use cluster::pki::{self, CertificateAuthority};
    use store::{InMemoryKv, Kv, KvWrite, Precondition, Txn};

    use super::*;
    use crate::state::encrypted_kv::EncryptedKv;
    use crate::state::node_storage_keys::NodeStorageKeys;
    use cluster::member_roster::{CA_KEY, MemberRoster};
    use cluster::node_files::NodeFiles;

    fn member(name: &str, vote: bool) -> ClusterMember {
        ClusterMember {
            name: name.into(),
            id: 1,
            addresses: Vec::new(),
            port: 6443,
            vote,
            key: format!("key of {name}"),
            format: 1,
        }
    }

    /// A cluster without members, whose CA and Secrets are encrypted.
    async fn cluster_with_secrets(directory: &std::path::Path, secret_count: usize) -> ClusterKeys {
        let storage_keys = NodeStorageKeys::load(NodeFiles::new(directory));
        let kv = EncryptedKv::new(Arc::new(InMemoryKv::default()), storage_keys.clone());
        kv.activate_key(&storage_keys.add_random().unwrap()).await.unwrap();
        let ca =
            serde_json::to_vec(CertificateAuthority::create("test").unwrap().certificate_and_key()).unwrap();
        let secrets =
            (0..secret_count).map(|i| (format!("/registry/core/secrets/default/{i}"), b"{}".to_vec()));
        let writes = secrets.chain([(CA_KEY.to_owned(), ca)]);
        let writes = writes.map(|(key, value)| KvWrite {
            key,
            precondition: Precondition::Absent,
            value: Some(value.into()),
        });
        kv.commit(Txn { writes: writes.collect() }).await.unwrap();
        ClusterKeys {
            kv,
            storage_keys,
            roster: MemberRoster::new(Vec::new(), 0),
            sync_now: Arc::default(),
            tls_san: Vec::new(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stolen_ca_is_dropped_while_secrets_are_still_being_encrypted() {
        let dir = tempfile::tempdir().unwrap();
        let keys = cluster_with_secrets(dir.path(), 1000).await;
        let cas = || ClusterCas::load(&keys.kv).unwrap();
        // The grace period of a theft at this time is over.
        cas()
            .start_rotation_after_theft(&keys.kv, 0, vec![keys.mark_keys_stolen(None).unwrap()])
            .await
            .unwrap();
        keys.add_missing_storage_key().await.unwrap();
        tokio::spawn(maintain_cluster_keys(keys.clone(), NodeHealth::new(Duration::from_secs(10))));
        while cas().is_stolen_ca_trusted() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(keys.kv.outdated_records().len() > 500);
    }

    #[tokio::test]
    async fn damaged_key_is_replaced_but_never_replaces_an_intact_one() {
        let dir = tempfile::tempdir().unwrap();
        let keys = cluster_with_secrets(dir.path(), 0).await;
        let intact_keys = keys.storage_keys.get().to_vec();
        let mut json = serde_json::to_value(&intact_keys).unwrap();
        json[0]["secret"][0] = (json[0]["secret"][0].as_u64().unwrap() ^ 1).into();
        let damaged_keys: Vec<_> = serde_json::from_value(json).unwrap();
        keys.install_storage_keys(damaged_keys.clone()).unwrap();
        assert_eq!(keys.check_storage_keys(), Ok(()));
        keys.storage_keys.override_with(damaged_keys).unwrap();
        assert!(keys.check_storage_keys().is_err());
        keys.install_storage_keys(intact_keys.clone()).unwrap();
        assert_eq!(NodeFiles::new(dir.path()).load_storage_keys().unwrap().to_vec(), intact_keys);
    }

    /// Secrets of a cluster that an earlier version created are encrypted as soon as all voters have the key.
    #[tokio::test]
    async fn existing_secrets_are_encrypted_when_all_voters_can_decrypt_them() {
        const SECRET: &str = "/registry/core/secrets/default/db";
        let store = InMemoryKv::default();
        let ca = CertificateAuthority::create("test").unwrap();
        let ca = serde_json::to_vec(ca.certificate_and_key()).unwrap();
        let write = |key: &str, value: Vec<u8>| KvWrite {
            key: key.into(),
            precondition: Precondition::Absent,
            value: Some(value.into()),
        };
        store
            .commit(Txn { writes: vec![write(CA_KEY, ca), write(SECRET, b"password".to_vec())] })
            .await
            .unwrap();
        let dir = tempfile::tempdir().unwrap();
        let storage_keys = NodeStorageKeys::load(NodeFiles::new(dir.path()));
        let members = vec![member("node1", true), member("node2", true), member("worker", false)];
        let keys = ClusterKeys {
            kv: EncryptedKv::new(Arc::new(store.clone()), storage_keys.clone()),
            storage_keys: storage_keys.clone(),
            roster: MemberRoster::new(members.clone(), 0),
            sync_now: Arc::default(),
            tls_san: Vec::new(),
        };
        let sync = async |member: &ClusterMember, storage_keys: Vec<String>| {
            let report = KeyReport { storage_keys, ..KeyReport::default() };
            let request = KeySyncRequest { report, csr: None, needs_administrator_certificate: true };
            keys.answer_member(member, request).await.unwrap()
        };
        advance_storage_keys(&keys).await.unwrap();
        let key_id = storage_keys.get().newest().unwrap().id.clone();
        sync(&members[0], vec![key_id.clone()]).await;
        assert!(sync(&members[2], Vec::new()).await.storage_keys.is_empty(), "it never votes");
        assert!(sync(&members[2], Vec::new()).await.administrator.is_none());
        let response = sync(&members[1], Vec::new()).await;
        assert_eq!(response.storage_keys[0].id, key_id);
        assert!(response.administrator.is_some() && response.is_rotating);
        assert!(response.status[0].contains("waiting until node2 can decrypt"), "{:?}", response.status);
        advance_storage_keys(&keys).await.unwrap();
        assert_eq!(store.get(SECRET).unwrap().value, "password");

        sync(&members[1], vec![key_id]).await;
        advance_storage_keys(&keys).await.unwrap();
        for key in [CA_KEY, SECRET] {
            let value = store.get(key).unwrap().value;
            assert!(cluster::storage_keys::storage_key_id(&value).is_some(), "{key}");
        }
        assert_eq!(keys.kv.get(SECRET).unwrap().value, "password");
        assert_eq!(sync(&members[1], Vec::new()).await.status, ["Secrets are encrypted"]);
        assert!(!keys.can_lead(&members[1]) && keys.can_lead(&members[0]), "node2 has lost its keys");

        let other_dir = tempfile::tempdir().unwrap();
        let no_keys = NodeStorageKeys::load(NodeFiles::new(other_dir.path()));
        let kv = EncryptedKv::new(Arc::new(store.clone()), no_keys.clone());
        let node_without_keys = ClusterKeys { kv, storage_keys: no_keys, ..keys.clone() };
        assert!(node_without_keys.check_storage_keys().is_err());
        assert!(advance_storage_keys(&node_without_keys).await.is_err());
        assert!(node_without_keys.storage_keys.get().newest().is_none(), "another key would not help");
        assert_eq!(keys.check_storage_keys(), Ok(()));

        // Reports of nodes that left are deleted, and a new key is used after all others have it.
        keys.roster.update(members[..1].to_vec());
        keys.rotate_storage_keys().unwrap();
        assert!(keys.rotate_storage_keys().is_err(), "the first rotation is not finished");
        sync(&members[0], storage_keys.get().ids()).await;
        advance_storage_keys(&keys).await.unwrap();
        assert_eq!(keys.kv.active_key_id(), storage_keys.get().newest().map(|key| key.id.clone()));
        assert_eq!(store.list(crate::keys::cluster_keys::KEY_REPORT_PREFIX, None, 0).records.len(), 1);
        assert!(!pki::ca_ids(&ClusterCas::load(&keys.kv).unwrap().trusted_certificates()).is_empty());

        // A node is stolen while another key waits for its activation. The leader ends before it adds a new one.
        let active_key = keys.kv.active_key_id().unwrap();
        let waiting_key = storage_keys.add_random().unwrap();
        store.commit(Txn { writes: vec![keys.mark_keys_stolen(Some(&members[1])).unwrap()] }).await.unwrap();
        let storage_keys = NodeStorageKeys::load(NodeFiles::new(dir.path()));
        let kv = EncryptedKv::new(Arc::new(store.clone()), storage_keys.clone());
        let next_leader = ClusterKeys { kv, storage_keys, ..keys.clone() };
        for _ in 0..2 {
            advance_storage_keys(&next_leader).await.unwrap();
            let storage_keys = next_leader.storage_keys.get().ids();
            let report = KeyReport { storage_keys, ..KeyReport::default() };
            let request = KeySyncRequest { report, csr: None, needs_administrator_certificate: false };
            next_leader.answer_member(&members[0], request).await.unwrap();
        }
        let new_key = next_leader.kv.active_key_id().unwrap();
        assert!(new_key != active_key && new_key != waiting_key);
        let key_count = next_leader.storage_keys.get().ids().len();
        advance_storage_keys(&next_leader).await.unwrap();
        assert_eq!(next_leader.storage_keys.get().ids().len(), key_count, "one new key is enough");
    }
}
