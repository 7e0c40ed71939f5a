//! The storage keys and CAs of the cluster, as the leader manages them. It replaces them step by step, and
//! gives members what they lack.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster::key_sync::{KeyReport, KeySyncRequest, KeySyncResponse, MemberKeys, members_without};
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use cluster::pki::MASTERS_GROUP;
use cluster::storage_keys::{StorageKey, StorageKeyError};
use resources::rules::floating_addresses::FloatingAddressSettings;
use store::{Kv, KvWrite, Precondition, Txn};
use sys::unix_now;
use tokio::sync::Notify;

use crate::keys::ca_rotation::ClusterCas;
use crate::keys::certificate_renewal::issue_node_certificates;
use crate::state::encrypted_kv::EncryptedKv;
use crate::state::node_storage_keys::NodeStorageKeys;

/// Prefix of the store's keys for the reports of members. The fingerprint of the member's key follows.
pub const KEY_REPORT_PREFIX: &str = "/bramble/key-reports/";

/// The store's key of the Namespace whose annotation is the cluster address.
pub const SETTINGS_NAMESPACE_KEY: &str = "/registry/core/namespaces/kube-system";

/// The store's key for the ids of all storage keys that stolen nodes had. None of them may encrypt new values.
const STOLEN_STORAGE_KEYS: &str = "/bramble/stolen-storage-keys";

/// Reads and changes the keys of the cluster. It is cheap to clone.
#[derive(Clone)]
pub struct ClusterKeys {
    pub kv: EncryptedKv,
    pub storage_keys: Arc<NodeStorageKeys>,
    pub roster: MemberRoster,
    /// Makes this node synchronize its keys now, see [`crate::keys::sync`].
    pub sync_now: Arc<Notify>,
    /// The names and addresses that this node wants in the certificate of the API.
    pub tls_san: Vec<String>,
}

impl ClusterKeys {
    /// All members with what they have reported.
    pub fn members(&self) -> Vec<MemberKeys> {
        let members = self.roster.get();
        members
            .iter()
            .map(|member| MemberKeys { member: member.clone(), report: self.report_of(member) })
            .collect()
    }

    /// The cluster address in this node's replica.
    pub fn cluster_address(&self) -> Option<IpAddr> {
        let namespace = serde_json::from_slice(&self.kv.get(SETTINGS_NAMESPACE_KEY)?.value).ok()?;
        FloatingAddressSettings::from_namespace(&namespace).cluster_address
    }

    fn report_of(&self, member: &ClusterMember) -> Option<KeyReport> {
        let record = self.kv.get(&format!("{KEY_REPORT_PREFIX}{}", member.key))?;
        serde_json::from_slice(&record.value).ok()
    }

    /// Whether a member could read the cluster's state as the leader.
    pub fn can_lead(&self, member: &ClusterMember) -> bool {
        let Some(active_key) = self.kv.active_key_id() else { return true };
        MemberKeys { member: member.clone(), report: self.report_of(member) }.can_decrypt(&active_key)
    }

    /// Answers a member's request for keys and certificates.
    pub async fn answer_member(
        &self,
        member: &ClusterMember,
        request: KeySyncRequest,
    ) -> Result<KeySyncResponse> {
        self.check_storage_keys().context("the leader cannot decrypt the cluster's state")?;
        self.store_report(member, &request.report).await?;
        let cas = ClusterCas::load(&self.kv)?;
        let authority = cas.signing_authority()?.with_limited_lifetime(unix_now());
        let (members, cluster_address) = (self.roster.get(), self.cluster_address());
        let issue =
            |csr: String| issue_node_certificates(&authority, &members, member, cluster_address, &csr);
        let needs_administrator = request.needs_administrator_certificate && member.vote;
        let issue_administrator =
            || authority.create_client_certificate("kubernetes-admin", &[MASTERS_GROUP]);
        let storage_keys = self.storage_keys.get();
        let is_rotating = cas.is_rotating() || self.next_storage_key().is_some();
        // Each member asks regularly, so reading all reports each time would cost the square of their number.
        let rotating_members = if is_rotating { self.members() } else { Vec::new() };
        Ok(KeySyncResponse {
            storage_keys: if member.vote { storage_keys.to_vec() } else { Vec::new() },
            ca_certificates: cas.trusted_certificates(),
            signing_ca: authority.id(),
            cluster_address: cluster_address.filter(|_| member.vote),
            certificates: request.csr.map(issue).transpose()?,
            administrator: needs_administrator.then(issue_administrator).transpose()?,
            is_rotating,
            old_ca_dropped_in: cas.seconds_until_drop(&rotating_members, unix_now()),
            status: self.describe(&cas, &rotating_members),
        })
    }

    async fn store_report(&self, member: &ClusterMember, report: &KeyReport) -> Result<()> {
        if self.report_of(member).as_ref() == Some(report) {
            return Ok(());
        }
        let value = Some(Bytes::from(serde_json::to_vec(report)?));
        let key = format!("{KEY_REPORT_PREFIX}{}", member.key);
        let write = KvWrite { key, precondition: Precondition::Any, value };
        self.kv.commit(Txn { writes: vec![write] }).await.context("cannot store the report of the keys")?;
        Ok(())
    }

    /// The newest storage key if values are not encrypted with it yet.
    fn next_storage_key(&self) -> Option<String> {
        let newest_key = self.storage_keys.get().newest()?.id.clone();
        (self.kv.active_key_id().as_ref() != Some(&newest_key)).then_some(newest_key)
    }

    /// Starts to use a new storage key, see [`crate::keys::maintenance`].
    pub fn rotate_storage_keys(&self) -> Result<()> {
        ensure!(
            self.next_storage_key().is_none() && self.kv.outdated_records().is_empty(),
            "Secrets are still being encrypted with the newest key: kube-config info shows how far"
        );
        self.storage_keys.add_random().map(drop)
    }

    /// Returns the write after which the leader replaces the storage keys that a stolen node had: all that exist.
    pub fn mark_keys_stolen(&self, member: Option<&ClusterMember>) -> Result<KvWrite> {
        let mut ids = self.stolen_storage_keys();
        ids.extend(self.storage_keys.get().ids());
        ids.extend(member.and_then(|member| self.report_of(member)).unwrap_or_default().storage_keys);
        let value = Some(Bytes::from(serde_json::to_vec(&ids)?));
        Ok(KvWrite { key: STOLEN_STORAGE_KEYS.to_owned(), precondition: Precondition::Any, value })
    }

    fn stolen_storage_keys(&self) -> BTreeSet<String> {
        let record = self.kv.get(STOLEN_STORAGE_KEYS);
        record.and_then(|record| serde_json::from_slice(&record.value).ok()).unwrap_or_default()
    }

    /// Adds a storage key if there is none yet, or if a stolen node had the newest one.
    pub async fn add_missing_storage_key(&self) -> Result<()> {
        let is_missing = match self.storage_keys.get().newest() {
            Some(newest_key) => self.stolen_storage_keys().contains(&newest_key.id),
            None => self.kv.active_key_id().is_none(),
        };
        if is_missing {
            let storage_keys = self.storage_keys.clone();
            sys::run_blocking(move || storage_keys.add_random()).await?;
            self.sync_now.notify_one();
        }
        Ok(())
    }

    /// Uses the newest storage key as soon as all members that may vote have it, since any of them can be the
    /// next leader.
    pub async fn activate_newest_storage_key(&self) -> Result<()> {
        self.add_missing_storage_key().await?;
        let Some(key_id) = self.next_storage_key() else { return Ok(()) };
        if members_without(&self.members(), |member| member.can_decrypt(&key_id)).is_empty() {
            self.kv.activate_key(&key_id).await?;
            tracing::info!(key = %key_id, "encrypting Secrets with new storage key");
            self.sync_now.notify_one();
        }
        Ok(())
    }

    /// Deletes the reports of nodes that are no longer members.
    pub async fn delete_old_reports(&self) -> Result<()> {
        let members = self.roster.get();
        let is_current = |key: &str| members.iter().any(|member| key.ends_with(&member.key));
        let reports = self.kv.list(KEY_REPORT_PREFIX, None, 0).records;
        let writes: Vec<KvWrite> = reports
            .into_iter()
            .filter(|report| !is_current(&report.key))
            .map(|report| KvWrite {
                key: report.key.to_string(),
                precondition: Precondition::ModRevision(report.mod_revision),
                value: None,
            })
            .collect();
        if !writes.is_empty() {
            self.kv.commit(Txn { writes }).await?;
        }
        Ok(())
    }

    /// Returns an error if this node's storage keys do not decrypt its replica.
    pub fn check_storage_keys(&self) -> Result<(), StorageKeyError> {
        self.kv.check_keys(&self.storage_keys.get())
    }

    /// Whether this node could decrypt its replica if these keys replaced its own with the same ids.
    pub fn can_decrypt_with(&self, keys: Vec<StorageKey>) -> bool {
        self.kv.check_keys(&self.storage_keys.get().overridden_by(keys)).is_ok()
    }

    /// Stores keys from the leader or from a copy. They replace differing keys of this node, unless the replica shows
    /// that they are wrong. This waits for the disk.
    pub fn install_storage_keys(&self, keys: Vec<StorageKey>) -> Result<()> {
        if self.can_decrypt_with(keys.clone()) {
            self.storage_keys.override_with(keys)
        } else {
            self.storage_keys.merge(keys)
        }
    }

    /// Describes the state of keys and CAs for `kube-config info`.
    fn describe(&self, cas: &ClusterCas, members: &[MemberKeys]) -> Vec<String> {
        let waiting_for = self
            .next_storage_key()
            .map(|key_id| members_without(members, |member| member.can_decrypt(&key_id)).join(", "));
        let outdated_count = self.kv.outdated_records().len();
        let encryption = match (waiting_for, self.kv.active_key_id()) {
            (Some(names), _) if names.is_empty() => "Secrets are being encrypted with a new key".to_owned(),
            (Some(names), None) => {
                format!("Secrets are not encrypted yet: waiting until {names} can decrypt them")
            }
            (Some(names), Some(_)) => {
                format!("Secrets are encrypted with an old key: waiting until {names} has the new one")
            }
            (None, _) if outdated_count > 0 => {
                format!("Secrets are being encrypted, {outdated_count} are left")
            }
            (None, _) => "Secrets are encrypted".to_owned(),
        };
        [Some(encryption), cas.describe_rotation(members)].into_iter().flatten().collect()
    }
}
