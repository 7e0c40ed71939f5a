//! What the nodes report about their data.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolume;
use resources::values::time::format_human_duration;
use serde::{Deserialize, Serialize};

use crate::deleted::DeletionDetails;
use crate::history::DataHistory;

/// How often a node records on its card that an unchanged copy is still current.
pub const CONFIRMATION_RECORD_INTERVAL: Duration = Duration::from_secs(3600);

/// A volume's directory that was put aside has the name `VOLUME.TIME.epoch-N`, with the last epoch in which it was used.
/// Up to 25db34d3, the name is `VOLUME.TIME`.
pub const REPLACED_EPOCH_PREFIX: &str = ".epoch-";

/// Data of a volume on a node. `GET /volumes` returns all of it, with sizes if the query has `usage=true`, and with
/// [`StoredVolumeKind::Gone`] if it has `history=true`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredVolume {
    pub volume: String,
    pub path: PathBuf,
    pub kind: StoredVolumeKind,
    pub used_bytes: Option<u64>,
    /// Why the last copy was not made, or why no pod can use the directory.
    pub problem: Option<String>,
    pub details: DataDetails,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DataDetails {
    /// It is empty if the data has no record.
    pub history: DataHistory,
    /// The cluster and its incarnation to which the node belongs.
    pub cluster: String,
    /// The time since the last change of a directory. Only a query with both `usage` and `history` has it. A copy that
    /// was put aside has its age here.
    pub unchanged_seconds: Option<u64>,
    /// The time since a copy was last read back completely.
    pub verified_seconds: Option<u64>,
    pub damaged_files: u64,
    /// False if the node has restarted since it got the copy. The copy can then be newer than its age says, by up to
    /// [`CONFIRMATION_RECORD_INTERVAL`].
    pub has_exact_age: bool,
    pub origin: DataOrigin,
    /// Deleted data has the kind [`StoredVolumeKind::Replaced`], because earlier versions cannot parse another kind.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion: Option<Box<DeletionDetails>>,
}

/// What data says about itself. A field is empty if it is not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataOrigin {
    /// The volume from which a copy was made.
    pub volume: String,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    /// The node that has sent a copy.
    pub node: String,
}

impl StoredVolume {
    fn origin_field(&self, select: fn(&DataOrigin) -> &String) -> Option<&str> {
        Some(select(&self.details.origin).as_str()).filter(|text| !text.is_empty())
    }

    pub fn deletion(&self) -> Option<&DeletionDetails> {
        self.details.deletion.as_deref()
    }

    /// Returns when a volume's whole directory was put aside, in seconds since 1970. Returns `None` for other data.
    pub fn replacement_time(&self) -> Option<i64> {
        self.id().split_once('.')?.1.split(REPLACED_EPOCH_PREFIX).next()?.parse().ok()
    }

    /// See [`REPLACED_EPOCH_PREFIX`].
    pub fn replaced_epoch(&self) -> Option<u64> {
        self.id().split_once(REPLACED_EPOCH_PREFIX)?.1.parse().ok()
    }

    /// Whether this is a volume's own directory, which may have been deleted or replaced.
    pub fn is_original_directory(&self) -> bool {
        matches!(self.kind, StoredVolumeKind::Directory { .. })
            || self
                .deletion()
                .map_or(self.replacement_time().is_some(), |deletion| deletion.copy_history.is_none())
    }

    /// Whether none of `volumes` has this data. Users also write a PersistentVolume for the directory of a deleted one.
    pub fn is_orphaned(&self, volumes: &[PersistentVolume]) -> bool {
        volumes.iter().all(|volume| {
            let spec = volume.spec.as_ref();
            let local_path = spec.and_then(|spec| Some(&spec.local.as_ref()?.path));
            let host_path = spec.and_then(|spec| Some(&spec.host_path.as_ref()?.path));
            let mut names = [local_path, host_path, volume.metadata.name.as_ref()]
                .into_iter()
                .flatten()
                .flat_map(|text| text.split(['/', '_']));
            !names.any(|name| name == self.volume || name == self.original_volume())
        })
    }

    /// Identifies this data among all data on its node.
    pub fn id(&self) -> String {
        match self.kind {
            StoredVolumeKind::Copy { .. } | StoredVolumeKind::IncompleteCopy => self.volume.clone(),
            StoredVolumeKind::Directory { .. } | StoredVolumeKind::Gone => {
                format!("{}.directory", self.volume)
            }
            StoredVolumeKind::Replaced => {
                self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
            }
        }
    }

    pub fn claim(&self) -> Option<&str> {
        self.origin_field(|origin| &origin.claim)
    }

    /// Differs from `volume` after a new claim has taken this copy, until the copy has become its directory.
    pub fn original_volume(&self) -> &str {
        self.origin_field(|origin| &origin.volume).unwrap_or(&self.volume)
    }

    /// `name` is a volume, `NAMESPACE/NAME`, or a claim in the namespace `default`.
    pub fn is_of(&self, name: &str) -> bool {
        let is_claim = |claim: &str| claim == name || claim.strip_prefix("default/") == Some(name);
        self.volume == name || self.original_volume() == name || self.claim().is_some_and(is_claim)
    }

    /// Returns `None` unless this is a complete copy, which may have been put aside.
    pub fn exportable_age_seconds(&self) -> Option<u64> {
        match self.kind {
            StoredVolumeKind::Copy { age_seconds, .. } => Some(age_seconds),
            StoredVolumeKind::Replaced => self.details.unchanged_seconds,
            _ => None,
        }
    }

    /// Returns a text such as `copy from node1, 4m old`.
    pub fn describe(&self) -> String {
        let kind = match self.kind {
            StoredVolumeKind::Directory { .. } | StoredVolumeKind::Gone => "directory",
            StoredVolumeKind::Replaced if self.replacement_time().is_some() => "replaced directory",
            StoredVolumeKind::Replaced if self.is_original_directory() => "deleted directory",
            StoredVolumeKind::Replaced if self.deletion().is_some() => "deleted copy",
            StoredVolumeKind::Replaced if self.exportable_age_seconds().is_none() => "replaced data",
            StoredVolumeKind::Replaced => "replaced copy",
            StoredVolumeKind::Copy { .. } => "copy",
            StoredVolumeKind::IncompleteCopy => "incomplete copy",
        };
        let node = self.origin_field(|origin| &origin.node).map(|node| format!(" from {node}"));
        let age = self
            .exportable_age_seconds()
            .map(|age| format!(", {} old", format_human_duration(age.cast_signed())));
        let is_damaged = self.details.damaged_files > 0;
        [Some(kind.to_owned()), node, age, is_damaged.then(|| ", damaged".to_owned())]
            .into_iter()
            .flatten()
            .collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoredVolumeKind {
    /// It has no epoch if it was never copied, or was restored from a backup.
    Directory {
        epoch: Option<u64>,
    },
    /// A directory or a copy that was put aside when the volume continued with other data, or was deleted.
    Replaced,
    Copy {
        epoch: u64,
        age_seconds: u64,
    },
    IncompleteCopy,
    /// The record of a directory that was moved away or lost.
    Gone,
}

/// A [`StoredVolume`] with the name of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeData {
    pub node: String,
    pub stored: StoredVolume,
}

impl NodeData {
    pub fn history(&self) -> DataHistory {
        self.stored.details.history.clone()
    }

    pub fn is_directory(&self) -> bool {
        matches!(self.stored.kind, StoredVolumeKind::Directory { .. })
    }

    /// Returns `None` unless this is a complete copy.
    pub fn copy_age_seconds(&self) -> Option<u64> {
        match self.stored.kind {
            StoredVolumeKind::Copy { age_seconds, .. } => Some(age_seconds),
            _ => None,
        }
    }

    /// Whether a volume can continue with this data.
    pub fn is_usable(&self) -> bool {
        self.is_directory() || self.copy_age_seconds().is_some()
    }

    /// Whether the data has not been used since the cluster was restored from a backup, so the API may not know it.
    pub fn is_from_before_restore(&self) -> bool {
        let details = &self.stored.details;
        !details.history.cluster().is_empty() && details.history.cluster() != details.cluster
    }

    pub fn damaged_files(&self) -> u64 {
        self.stored.details.damaged_files
    }
}

/// Returns the node that has the newest complete copy, and the copy's age in seconds. This is only for display.
pub fn find_newest_copy<'a>(
    data: impl IntoIterator<Item = (&'a str, StoredVolumeKind)>,
) -> Option<(&'a str, u64)> {
    let copies = data.into_iter().filter_map(|(node, kind)| match kind {
        StoredVolumeKind::Copy { epoch, age_seconds } => Some((Reverse(epoch), age_seconds, node)),
        _ => None,
    });
    copies.min().map(|(_, age, node)| (node, age))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_of_a_copy_counts_more_than_its_age() {
        let copy = |node, epoch, age_seconds| (node, StoredVolumeKind::Copy { epoch, age_seconds });
        let data =
            [copy("a", 0, 1), copy("b", 7, 90), copy("c", 7, 60), ("d", StoredVolumeKind::IncompleteCopy)];
        assert_eq!(find_newest_copy(data), Some(("c", 60)));
    }
}
