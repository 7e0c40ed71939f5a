//! PersistentVolumes and their claims.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use resources::rules::storage::{bound_volume_name, requested_storage_bytes, storage_bytes};
use volume_rules::{LocalVolume, MAX_BACKUP_AGE, has_opted_out, read_backup_time};

use super::TableRow;
use crate::object_key::ObjectKey;
use crate::text::{ObjectTime, sanitize_optional_name};

#[derive(Clone, Debug, PartialEq)]
pub struct VolumeRow {
    pub(crate) name: String,
    /// `None` unless the volume is released.
    pub(crate) deleted_claim: Option<ObjectKey>,
    /// `None` unless the volume is bound.
    pub claim: Option<ClaimRow>,
    /// Empty unless Bramble has provisioned the volume.
    pub node_name: String,
    /// Empty unless the volume is copied.
    pub copy_node_name: String,
    pub has_default_copy: bool,
    /// True if the data is on the disk of a node, and its claim has not opted out of copies.
    pub needs_protection: bool,
    pub(crate) creation_timestamp: ObjectTime,
    pub has_failed_transfer: bool,
    backup_time: Option<Timestamp>,
}

impl VolumeRow {
    pub fn has_recent_backup(&self, now: Timestamp) -> bool {
        self.backup_age_seconds(now).is_some_and(|age| age.unsigned_abs() <= MAX_BACKUP_AGE.as_secs())
    }

    pub fn backup_age_seconds(&self, now: Timestamp) -> Option<i64> {
        self.backup_time.map(|time| now.duration_since(time).as_secs().max(0))
    }
}

impl TableRow for VolumeRow {
    type Object = PersistentVolume;

    fn new(volume: &PersistentVolume) -> Self {
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let name = sanitize_optional_name(volume.metadata.name.as_deref());
        let spec = volume.spec.as_ref();
        let claim = spec.and_then(|spec| spec.claim_ref.as_ref());
        let local = LocalVolume::parse(volume);
        let copied = local.as_ref().filter(|local| local.copy_interval.is_some());
        Self {
            name: name.clone(),
            deleted_claim: claim.filter(|_| phase == Some("Released")).map(|claim| {
                let [namespace, name] =
                    [&claim.namespace, &claim.name].map(|part| sanitize_optional_name(part.as_deref()));
                ObjectKey::claim(&namespace, &name)
            }),
            claim: claim.filter(|_| phase == Some("Bound")).map(|claim| ClaimRow {
                namespace: sanitize_optional_name(claim.namespace.as_deref()),
                name: sanitize_optional_name(claim.name.as_deref()),
                phase: "Bound".to_owned(),
                volume_name: name,
                size_bytes: storage_bytes(spec.and_then(|spec| spec.capacity.as_ref())).unsigned_abs(),
                creation_timestamp: ObjectTime::default(),
            }),
            node_name: sanitize_optional_name(local.as_ref().map(|local| local.placement.node.as_str())),
            copy_node_name: sanitize_optional_name(copied.and_then(|local| local.copy_node.as_deref())),
            has_default_copy: local.as_ref().is_some_and(|local| local.has_default_copy),
            needs_protection: spec.is_some_and(|spec| spec.local.is_some() || spec.host_path.is_some())
                && !has_opted_out(&volume.metadata),
            creation_timestamp: ObjectTime(volume.metadata.creation_timestamp.as_ref().map(|time| time.0)),
            has_failed_transfer: local.as_ref().is_some_and(|local| local.transfer_error.is_some()),
            backup_time: read_backup_time(volume),
        }
    }
}

#[derive(Clone, Debug, PartialEq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimRow {
    pub namespace: String,
    pub name: String,
    pub phase: String,
    pub volume_name: String,
    /// The capacity of its volume, or else what it requests.
    pub size_bytes: u64,
    #[serde(skip)]
    pub(crate) creation_timestamp: ObjectTime,
}

impl TableRow for ClaimRow {
    type Object = PersistentVolumeClaim;

    fn new(claim: &PersistentVolumeClaim) -> Self {
        let status = claim.status.as_ref();
        let phase = status.and_then(|status| status.phase.as_deref());
        let size_bytes = match storage_bytes(status.and_then(|status| status.capacity.as_ref())) {
            0 => requested_storage_bytes(claim),
            capacity => capacity,
        };
        Self {
            namespace: sanitize_optional_name(claim.metadata.namespace.as_deref()),
            name: sanitize_optional_name(claim.metadata.name.as_deref()),
            phase: sanitize_optional_name(phase.or(Some("Pending"))),
            volume_name: sanitize_optional_name(bound_volume_name(claim)),
            size_bytes: size_bytes.unsigned_abs(),
            creation_timestamp: ObjectTime(claim.metadata.creation_timestamp.as_ref().map(|time| time.0)),
        }
    }
}
