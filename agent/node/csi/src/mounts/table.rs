//! The volumes that this node uses, with their pods and mounts. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use resources::rules::storage::CsiVolumeId;

use crate::mounts::record::MountRecord;

/// The bytes or the inodes of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageCounts {
    pub capacity: i64,
    pub used: i64,
    pub available: i64,
}

/// What a driver has last reported about a volume of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeUsage {
    /// The name in the pod's spec.
    pub volume: String,
    /// `None` for an inline volume.
    pub claim: Option<String>,
    pub bytes: Option<UsageCounts>,
    pub inodes: Option<UsageCounts>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MountProgress {
    /// A call was sent, and none has succeeded.
    Requested,
    /// The volume was mounted, but a reboot or an unfinished call may have unmounted it.
    Uncertain,
    Mounted,
}

#[derive(Debug)]
pub(crate) struct CsiMount {
    pub(crate) record: MountRecord,
    pub(crate) progress: MountProgress,
    pub(crate) usage: Option<VolumeUsage>,
}

#[derive(Debug, Default)]
pub(crate) struct VolumeEntry {
    /// Held during calls that change the volume.
    pub(crate) lock: Arc<tokio::sync::Mutex<()>>,
    /// The UIDs of the pods that use the volume or wait for it.
    pub(crate) pods: BTreeSet<String>,
    pub(crate) needs_attachment: bool,
    /// By the UID of the pod. `None` is the staged volume.
    pub(crate) mounts: BTreeMap<Option<String>, CsiMount>,
}

#[derive(Debug, Default)]
pub(crate) struct VolumeTable(pub(crate) BTreeMap<CsiVolumeId, VolumeEntry>);

impl VolumeTable {
    pub(crate) fn find_mount(&self, id: &CsiVolumeId, pod_uid: Option<&str>) -> Option<&CsiMount> {
        self.0.get(id)?.mounts.get(&pod_uid.map(str::to_owned))
    }

    pub(crate) fn all_mounts(&self) -> impl Iterator<Item = &CsiMount> {
        self.0.values().flat_map(|entry| entry.mounts.values())
    }

    /// Whether another volume has the directory of a record. An inline volume can be named like a PersistentVolume.
    pub(crate) fn is_directory_taken(&self, record: &MountRecord) -> bool {
        let mut records = self.mounts_of_pod(record.pod_uid().unwrap_or_default()).map(|mount| &mount.record);
        records.any(|other| other.spec_name == record.spec_name && other.volume_id() != record.volume_id())
    }

    pub(crate) fn mounts_of_pod(&self, uid: &str) -> impl Iterator<Item = &CsiMount> {
        let key = Some(uid.to_owned());
        self.0.values().filter_map(move |entry| entry.mounts.get(&key))
    }

    pub(crate) fn set_mount(&mut self, record: MountRecord, progress: MountProgress) {
        let (entry, uid) =
            (self.0.entry(record.volume_id()).or_default(), record.pod_uid().map(str::to_owned));
        entry.needs_attachment |= record.attachment.is_some();
        entry.pods.extend(uid.clone());
        entry.mounts.entry(uid).or_insert(CsiMount { record, progress, usage: None }).progress = progress;
    }

    pub(crate) fn remove_mount(&mut self, record: &MountRecord) {
        if let Some(entry) = self.0.get_mut(&record.volume_id()) {
            entry.mounts.remove(&record.pod_uid().map(str::to_owned));
        }
    }

    /// Removes a pod from a volume, and the volume if nothing else is left of it.
    pub(crate) fn release_volume(&mut self, id: &CsiVolumeId, pod_uid: Option<&str>) {
        let Some(entry) = self.0.get_mut(id) else { return };
        entry.pods.retain(|uid| Some(uid.as_str()) != pod_uid);
        if entry.pods.is_empty() && entry.mounts.is_empty() {
            self.0.remove(id);
        }
    }

    /// The volumes that must stay attached, as the Node's status names them.
    pub(crate) fn volumes_in_use(&self) -> Vec<String> {
        self.0.iter().filter(|(_, entry)| entry.needs_attachment).map(|(id, _)| id.unique_name()).collect()
    }
}
