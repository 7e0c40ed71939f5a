//! Decides whether a missing directory belongs to a new volume. An application must not start with an empty directory in
//! place of its data.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};

#[cfg(test)]
use crate::injected_bugs::InjectedBug;
use crate::volume::{LocalVolume, initial_revision};

pub fn has_started_container(pod: &Pod) -> bool {
    let lists =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    lists.flatten().flatten().any(|container| container.container_id.is_some())
}

/// What the API tells about the earlier use of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumePriorUse {
    /// A pod has run with this volume.
    Used,
    /// The volume was provisioned for this pod, which has never run.
    New,
    /// An earlier pod may have used the volume, which existed at this revision.
    Unknown { revision: u64 },
}

impl VolumePriorUse {
    pub fn new(volume: &PersistentVolume, pod: &Pod) -> VolumePriorUse {
        let creation_times =
            pod.metadata.creation_timestamp.as_ref().zip(volume.metadata.creation_timestamp.as_ref());
        let has_moved = LocalVolume::parse(volume).is_some_and(|volume| volume.placement.epoch > 0);
        if has_moved || has_started_container(pod) {
            VolumePriorUse::Used
        } else if creation_times.is_some_and(|(pod_time, volume_time)| pod_time <= volume_time) {
            VolumePriorUse::New
        } else {
            VolumePriorUse::Unknown { revision: initial_revision(volume) }
        }
    }

    /// Whether a node that has no record of the volume may create its directory.
    pub fn is_new(self, start: Option<&RecordsStart>, membership: &str) -> bool {
        match self {
            Self::Used => false,
            Self::New => true,
            // An older volume can have been used without a record: by an earlier version, or on another card.
            Self::Unknown { revision } => {
                start.is_some_and(|start| start.is_of_membership(membership) && revision > start.revision)
            }
        }
    }
}

/// When a node began to keep records of its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordsStart {
    /// Identifies the cluster, and the joining of this node. It is empty if an earlier version has recorded the revision.
    pub membership: String,
    pub revision: u64,
}

impl RecordsStart {
    /// Returns what a node records when it first sees its cluster at `revision`.
    pub fn update(old: Option<&Self>, membership: &str, revision: u64) -> Self {
        // A higher revision is also a revision of another cluster.
        let old = old.filter(|old| old.is_of_membership(membership) && old.revision <= revision);
        Self { membership: membership.to_owned(), revision: old.map_or(revision, |old| old.revision) }
    }

    fn is_of_membership(&self, membership: &str) -> bool {
        #[cfg(test)]
        if InjectedBug::RevisionOfAnotherCluster.is_active() {
            return true;
        }
        self.membership.is_empty() || self.membership == membership
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_is_new_only_for_its_first_pod_until_that_has_run() {
        let metadata = json!({"creationTimestamp": "2026-01-02T00:00:00Z", "resourceVersion": "7"});
        let volume = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let prior_use = |day: u32, container_id: Option<&str>| {
            let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "containerID": container_id});
            let pod = json!({"metadata": {"creationTimestamp": format!("2026-01-0{day}T00:00:00Z")},
                "status": {"containerStatuses": [container]}});
            VolumePriorUse::new(&volume, &serde_json::from_value(pod).unwrap())
        };
        assert_eq!(prior_use(2, None), VolumePriorUse::New);
        assert_eq!(prior_use(2, Some("bramble://1")), VolumePriorUse::Used);
        assert_eq!(prior_use(3, None), VolumePriorUse::Unknown { revision: 7 });
    }
}
