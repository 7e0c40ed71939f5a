//! Replaces the cluster's CA while nodes and clients keep working.
//!
//! 1. All members learn to trust the new CA. The old one still signs.
//! 2. The new CA signs, and the members get new certificates. The API still shows a certificate of the old CA,
//!    because kubeconfigs on other machines know only that one.
//! 3. When all members have new certificates and the grace period is over, nothing trusts the old CA anymore.

use anyhow::{Context, Result, ensure};
use apiserver::{FRONT_PROXY_STORE_KEY, SERVICE_ACCOUNT_STORE_KEY};
use bytes::Bytes;
use cluster::key_sync::{MemberKeys, members_without};
use cluster::pki::{self, CertificateAndKey, CertificateAuthority};
use serde::{Deserialize, Serialize};
use store::{Kv, KvWrite, Precondition, Revision, Txn};

use cluster::member_roster::CA_KEY;

/// The store's key of the CA rotation. It exists while the CA is replaced.
const CA_ROTATION_KEY: &str = "/bramble/ca-rotation";
/// The store's key for the id of the last stolen CA that was dropped. Its revision tells when. It must not be
/// below an encrypted prefix, because a new storage key would change the revision.
const DROPPED_STOLEN_CA_KEY: &str = "/bramble/dropped-stolen-ca";
/// How long clients outside the cluster have to get a new kubeconfig, in seconds.
const GRACE_PERIOD: i64 = 7 * 24 * 3600;
/// The same if the old CA's key may be stolen. Running pods get the new CA's certificate within this time.
const GRACE_PERIOD_AFTER_THEFT: i64 = 90;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    /// The old CA signs until all members trust the new one.
    Distributing,
    /// The new CA signs, and the old one is still trusted.
    Replacing,
}

/// The state of a rotation in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct CaRotation {
    phase: Phase,
    /// The new CA while it is distributed, afterwards the old one.
    other_ca: CertificateAndKey,
    /// When the old CA may be dropped, in seconds since the epoch.
    drop_at: i64,
    /// Whether the old CA's key may be stolen.
    is_stolen: bool,
    /// Whether the rotation does not wait for nodes that are off.
    skips_offline_nodes: bool,
    /// Whether another rotation has to follow, because a node was stolen that already knew the new CA's key.
    is_repeated: bool,
}

impl CaRotation {
    fn new(now: i64, is_stolen: bool) -> Result<Self> {
        // The names of CAs differ, so that messages of TLS clients are clear.
        let new_ca = CertificateAuthority::create(&format!("{:08x}", rand::random::<u32>()))?;
        Ok(Self {
            phase: Phase::Distributing,
            other_ca: new_ca.certificate_and_key().clone(),
            drop_at: now + if is_stolen { GRACE_PERIOD_AFTER_THEFT } else { GRACE_PERIOD },
            is_stolen,
            skips_offline_nodes: false,
            is_repeated: false,
        })
    }
}

/// The next step of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    SignWithNewCa,
    DropOldCa,
}

/// The CAs of the cluster.
#[derive(Clone, Debug)]
pub struct ClusterCas {
    /// Signs the certificates of nodes and users.
    signing_ca: CertificateAndKey,
    rotation: Option<CaRotation>,
    /// The revisions of both records.
    revisions: (u64, Option<u64>),
    /// The revision at which the last stolen CA was dropped.
    stolen_ca_dropped_at: Option<Revision>,
}

impl ClusterCas {
    /// Loads the CAs from this node's replica of the store.
    pub fn load(kv: &dyn Kv) -> Result<Self> {
        let ca = kv.get(CA_KEY).context("this node's replica does not hold the CA")?;
        let rotation = kv.get(CA_ROTATION_KEY);
        Ok(Self {
            signing_ca: serde_json::from_slice(&ca.value).context("this node cannot read the CA")?,
            rotation: rotation.as_ref().map(|record| serde_json::from_slice(&record.value)).transpose()?,
            revisions: (ca.mod_revision, rotation.map(|record| record.mod_revision)),
            // This is read after the rotation, so that a concurrent drop shows in at least one of them.
            stolen_ca_dropped_at: kv.get(DROPPED_STOLEN_CA_KEY).map(|record| record.mod_revision),
        })
    }

    /// The CA that signs the certificates of nodes and users.
    pub fn signing_authority(&self) -> Result<CertificateAuthority> {
        Ok(CertificateAuthority::from_certificate_and_key(self.signing_ca.clone())?)
    }

    /// The CA that remains after the current rotation. Running nodes trust it a few seconds after the rotation has started.
    pub fn newest_authority(&self) -> Result<CertificateAuthority> {
        self.other_authority_during(Phase::Distributing)
    }

    /// The CA that signs the API's serving certificate. All clients know the old CA until it is dropped.
    pub fn serving_authority(&self) -> Result<CertificateAuthority> {
        self.other_authority_during(Phase::Replacing)
    }

    /// The rotation's other CA during `phase`, and otherwise the signing CA.
    fn other_authority_during(&self, phase: Phase) -> Result<CertificateAuthority> {
        let rotation = self.rotation.as_ref().filter(|rotation| rotation.phase == phase);
        let pair = rotation.map_or(&self.signing_ca, |rotation| &rotation.other_ca);
        Ok(CertificateAuthority::from_certificate_and_key(pair.clone())?)
    }

    /// The certificates of all CAs that nodes and clients have to trust, in PEM.
    pub fn trusted_certificates(&self) -> String {
        let other_ca = self.rotation.as_ref().map_or("", |rotation| &rotation.other_ca.certificate);
        format!("{}{other_ca}", self.signing_ca.certificate)
    }

    pub fn is_rotating(&self) -> bool {
        self.rotation.is_some()
    }

    /// Whether a CA whose key may be stolen is still trusted. Until it is dropped, the thief is an administrator.
    pub fn is_stolen_ca_trusted(&self) -> bool {
        self.rotation.as_ref().is_some_and(|rotation| rotation.is_stolen)
    }

    /// Whether a stolen CA was dropped after this revision, so that the thief may have written it.
    pub fn has_dropped_stolen_ca_since(&self, revision: Revision) -> bool {
        self.stolen_ca_dropped_at.is_some_and(|dropped_at| revision < dropped_at)
    }

    /// Starts to replace the CA.
    pub async fn start_rotation(&self, kv: &dyn Kv, now: i64) -> Result<()> {
        ensure!(self.rotation.is_none(), "the CA is already being replaced: kube-config info shows how far");
        self.write_rotation(kv, Some(&CaRotation::new(now, false)?), Vec::new()).await
    }

    /// Starts to replace the CA because a stolen node knows its key. The old CA is dropped as soon as all
    /// members have new certificates. `writes` belong to the same transaction.
    pub async fn start_rotation_after_theft(
        &self,
        kv: &dyn Kv,
        now: i64,
        writes: Vec<KvWrite>,
    ) -> Result<()> {
        let rotation = match &self.rotation {
            Some(rotation) if rotation.phase == Phase::Replacing => CaRotation {
                drop_at: rotation.drop_at.min(now + GRACE_PERIOD_AFTER_THEFT),
                is_stolen: true,
                is_repeated: true,
                ..rotation.clone()
            },
            // The stolen node also knows a CA that was only being distributed.
            _ => CaRotation::new(now, true)?,
        };
        self.write_rotation(kv, Some(&rotation), writes).await
    }

    /// Ends a rotation without waiting for the grace period or for nodes that are off.
    pub async fn finish_soon(&self, kv: &dyn Kv, now: i64) -> Result<()> {
        let rotation = self.rotation.clone().context("the CA is not being replaced")?;
        let rotation =
            CaRotation { drop_at: rotation.drop_at.min(now), skips_offline_nodes: true, ..rotation };
        self.write_rotation(kv, Some(&rotation), Vec::new()).await
    }

    /// Does the next step of a rotation if all members are ready, and returns whether it did. `is_offline` tells
    /// which members are off.
    pub async fn advance(
        &self,
        kv: &dyn Kv,
        members: &[MemberKeys],
        is_offline: impl Fn(&str) -> bool,
        now: i64,
    ) -> Result<bool> {
        let Some(rotation) = &self.rotation else { return Ok(false) };
        match self.next_step(rotation, members, is_offline, now) {
            None => Ok(false),
            Some(Step::SignWithNewCa) => {
                let value = Some(Bytes::from(serde_json::to_vec(&rotation.other_ca)?));
                let precondition = Precondition::ModRevision(self.revisions.0);
                let write = KvWrite { key: CA_KEY.to_owned(), precondition, value };
                let rotation = CaRotation {
                    phase: Phase::Replacing,
                    other_ca: self.signing_ca.clone(),
                    ..rotation.clone()
                };
                self.write_rotation(kv, Some(&rotation), vec![write]).await?;
                tracing::info!("all nodes trust the new CA, which signs certificates from now on");
                Ok(true)
            }
            Some(Step::DropOldCa) => {
                // A thief with the old CA's key also has the API server's other keys.
                let delete =
                    |key: &str| KvWrite { key: key.to_owned(), precondition: Precondition::Any, value: None };
                let dropped_ca = KvWrite {
                    key: DROPPED_STOLEN_CA_KEY.to_owned(),
                    precondition: Precondition::Any,
                    value: Some(Bytes::from(pki::ca_ids(&rotation.other_ca.certificate).concat())),
                };
                let writes = if rotation.is_stolen {
                    vec![delete(SERVICE_ACCOUNT_STORE_KEY), delete(FRONT_PROXY_STORE_KEY), dropped_ca]
                } else {
                    Vec::new()
                };
                let next_rotation = rotation.is_repeated.then(|| CaRotation::new(now, true)).transpose()?;
                self.write_rotation(kv, next_rotation.as_ref(), writes).await?;
                tracing::info!("dropped the old CA");
                Ok(true)
            }
        }
    }

    fn next_step(
        &self,
        rotation: &CaRotation,
        members: &[MemberKeys],
        is_offline: impl Fn(&str) -> bool,
        now: i64,
    ) -> Option<Step> {
        let waits_for_none = self
            .unfinished_members(rotation, members)
            .iter()
            .all(|name| rotation.skips_offline_nodes && is_offline(name));
        match rotation.phase {
            Phase::Distributing => waits_for_none.then_some(Step::SignWithNewCa),
            Phase::Replacing => (waits_for_none && now >= rotation.drop_at).then_some(Step::DropOldCa),
        }
    }

    /// The names of the members that do not trust the new CA yet, or have no certificate of it.
    fn unfinished_members(&self, rotation: &CaRotation, members: &[MemberKeys]) -> Vec<String> {
        match rotation.phase {
            Phase::Distributing => {
                let new_ca = pki::ca_ids(&rotation.other_ca.certificate).concat();
                members_without(members, |member| member.trusts_ca(&new_ca))
            }
            Phase::Replacing => {
                let new_ca = pki::ca_ids(&self.signing_ca.certificate).concat();
                members_without(members, |member| member.is_certified_by(&new_ca))
            }
        }
    }

    /// How long the old CA is still valid, if all members have certificates of the new one.
    pub fn seconds_until_drop(&self, members: &[MemberKeys], now: i64) -> Option<u64> {
        let rotation = self.rotation.as_ref().filter(|rotation| rotation.phase == Phase::Replacing)?;
        let is_ready = self.unfinished_members(rotation, members).is_empty();
        is_ready.then(|| u64::try_from(rotation.drop_at.saturating_sub(now)).unwrap_or(0))
    }

    /// Describes a rotation for `kube-config info`.
    pub fn describe_rotation(&self, members: &[MemberKeys]) -> Option<String> {
        let rotation = self.rotation.as_ref()?;
        let waiting_for = self.unfinished_members(rotation, members);
        if !waiting_for.is_empty() {
            let names = waiting_for.join(", ");
            let action = match rotation.phase {
                Phase::Distributing => "trust the new CA",
                Phase::Replacing => "get certificates from the new CA",
            };
            return Some(format!(
                "the CA is being replaced: waiting until {names} can {action} (kube-config rotate-ca --finish skips nodes that are off)"
            ));
        }
        if rotation.phase == Phase::Distributing {
            return Some("the CA is being replaced: all nodes trust the new CA".to_owned());
        }
        if rotation.is_repeated {
            return Some(
                "the CA is being replaced a second time: write new kubeconfigs afterwards".to_owned(),
            );
        }
        let drop_time = jiff::Timestamp::from_second(rotation.drop_at).unwrap_or_default();
        Some(format!(
            "the CA was replaced, the old one is valid until {drop_time}: until then, write new kubeconfigs with kube-config kubeconfig --print"
        ))
    }

    async fn write_rotation(
        &self,
        kv: &dyn Kv,
        rotation: Option<&CaRotation>,
        mut writes: Vec<KvWrite>,
    ) -> Result<()> {
        let value = rotation.map(serde_json::to_vec).transpose()?.map(Bytes::from);
        let precondition = self.revisions.1.map_or(Precondition::Absent, Precondition::ModRevision);
        writes.push(KvWrite { key: CA_ROTATION_KEY.to_owned(), precondition, value });
        kv.commit(Txn { writes }).await.context("cannot store the state of the CA rotation")?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cluster::key_sync::KeyReport;
    use cluster::members::ClusterMember;
    use store::InMemoryKv;

    use super::*;

    fn member(name: &str) -> MemberKeys {
        let member = ClusterMember {
            name: name.to_owned(),
            id: 1,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: name.to_owned(),
            format: 1,
        };
        MemberKeys { member, report: None }
    }

    /// Lets a member trust the current CAs and get a certificate, as the sync of keys does.
    fn sync(member: &mut MemberKeys, cas: &ClusterCas) {
        member.report = Some(KeyReport {
            tls_san: Vec::new(),
            storage_keys: Vec::new(),
            trusted_cas: pki::ca_ids(&cas.trusted_certificates()),
            issuer: Some(cas.signing_authority().unwrap().id()),
        });
    }

    async fn kv_with_ca() -> (InMemoryKv, CertificateAuthority) {
        let (kv, old_ca) = (InMemoryKv::default(), CertificateAuthority::create("test").unwrap());
        let value = Some(serde_json::to_vec(old_ca.certificate_and_key()).unwrap().into());
        let write = KvWrite { key: CA_KEY.into(), precondition: Precondition::Absent, value };
        let key = KvWrite {
            key: SERVICE_ACCOUNT_STORE_KEY.into(),
            precondition: Precondition::Absent,
            value: Some("key".into()),
        };
        kv.commit(Txn { writes: vec![write, key] }).await.unwrap();
        (kv, old_ca)
    }

    #[tokio::test]
    async fn each_step_waits_for_all_members() {
        let (kv, old_ca) = kv_with_ca().await;
        let cas = || ClusterCas::load(&kv).unwrap();
        let mut members = [member("node1"), member("node2")];
        let old_id = old_ca.id();
        cas().start_rotation(&kv, 1_000).await.unwrap();
        assert!(cas().start_rotation(&kv, 1_000).await.is_err());
        let advance = async |members: &[MemberKeys], now| {
            cas().advance(&kv, members, |_| false, now).await.unwrap();
        };
        sync(&mut members[0], &cas());
        advance(&members, 1_000).await;
        assert_eq!(cas().signing_authority().unwrap().id(), old_id, "node2 does not trust the new CA");
        assert!(cas().describe_rotation(&members).unwrap().contains("until node2 can trust"));
        sync(&mut members[1], &cas());
        assert!(cas().describe_rotation(&members).unwrap().starts_with("the CA is being replaced"));
        let id_for_kubeconfigs = cas().newest_authority().unwrap().id();
        advance(&members, 1_000).await;
        let new_id = cas().signing_authority().unwrap().id();
        assert_eq!(id_for_kubeconfigs, new_id);
        assert_eq!(cas().newest_authority().unwrap().id(), new_id);
        assert_ne!(new_id, old_id);
        assert_eq!(cas().serving_authority().unwrap().id(), old_id);
        assert_eq!(pki::ca_ids(&cas().trusted_certificates()), [new_id.clone(), old_id]);

        advance(&members, i64::MAX).await;
        assert!(cas().is_rotating(), "the members have certificates of the old CA");
        assert_eq!(cas().seconds_until_drop(&members, 1_000), None);
        members.iter_mut().for_each(|member| sync(member, &cas()));
        assert_eq!(cas().seconds_until_drop(&members, 1_000 + GRACE_PERIOD - 5), Some(5));
        advance(&members, 1_000 + GRACE_PERIOD - 1).await;
        assert!(cas().is_rotating(), "other clients need time");
        advance(&members, 1_000 + GRACE_PERIOD).await;
        assert!(!cas().is_rotating());
        assert_eq!(cas().serving_authority().unwrap().id(), new_id);
        assert_eq!(pki::ca_ids(&cas().trusted_certificates()), [new_id]);
        assert!(kv.get(SERVICE_ACCOUNT_STORE_KEY).is_some());
    }

    #[tokio::test]
    async fn rotation_after_a_theft_is_short_and_replaces_the_key_of_service_accounts() {
        let (kv, _) = kv_with_ca().await;
        let cas = || ClusterCas::load(&kv).unwrap();
        let mut members = [member("node1"), member("off")];
        let advance = async |members: &[MemberKeys]| {
            cas().advance(&kv, members, |name| name == "off", 2_000).await.unwrap();
        };
        cas().start_rotation(&kv, 1_000).await.unwrap();
        let known_ca = cas().rotation.unwrap().other_ca;
        let write =
            KvWrite { key: "/member".into(), precondition: Precondition::Any, value: Some("x".into()) };
        cas().start_rotation_after_theft(&kv, 2_000, vec![write]).await.unwrap();
        assert!(kv.get("/member").is_some());
        assert_ne!(cas().rotation.unwrap().other_ca, known_ca);
        sync(&mut members[0], &cas());
        advance(&members).await;
        assert!(cas().rotation.is_some_and(|rotation| rotation.phase == Phase::Distributing));
        cas().finish_soon(&kv, 2_000).await.unwrap();
        advance(&members).await;
        assert!(cas().rotation.is_some_and(|rotation| rotation.phase == Phase::Replacing));
        // Another node is stolen, which knows the CA that signs now.
        let known_ca = cas().signing_authority().unwrap().id();
        cas().start_rotation_after_theft(&kv, 2_000, Vec::new()).await.unwrap();
        sync(&mut members[0], &cas());
        assert!(cas().describe_rotation(&members[..1]).unwrap().contains("a second time"));
        advance(&members).await;
        assert!(kv.get(SERVICE_ACCOUNT_STORE_KEY).is_none());
        assert!(cas().rotation.is_some_and(|rotation| rotation.phase == Phase::Distributing));
        for _ in 0..2 {
            sync(&mut members[0], &cas());
            cas().finish_soon(&kv, 2_000).await.unwrap();
            advance(&members).await;
        }
        assert!(!cas().is_rotating());
        assert!(!pki::ca_ids(&cas().trusted_certificates()).contains(&known_ca));
    }
}
