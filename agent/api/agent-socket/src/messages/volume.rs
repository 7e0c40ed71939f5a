//! The messages of `kube-config volume`.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::byte_progress::ByteProgress;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClaimName {
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for ClaimName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeQuery {
    List,
}

/// Lists what [`VolumeRequest::Erase`] would erase.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeErasureQuery {
    PreviewErasure { name: String },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeRequest {
    Move {
        claim: ClaimName,
        node: String,
    },
    Cancel {
        claim: ClaimName,
    },
    Recover {
        claim: ClaimName,
        /// The data that the user has chosen: `NODE`, `NODE/copy` or `NODE/directory`.
        #[serde(default)]
        from: Option<String>,
    },
    /// An older agent refuses this request. It would ignore another field of `Recover`, and recover other data.
    RecoverFormerCopy {
        claim: ClaimName,
        /// The claim that is gone, or its volume.
        former: String,
        from: Option<String>,
        /// Allows replacing the data that the claim already has.
        #[serde(default)]
        force: bool,
    },
    Undelete {
        claim: ClaimName,
        /// The deleted claim, its volume, or `NODE:ID`. The default is `claim`.
        from: Option<String>,
    },
    Erase {
        /// The deleted claim, or its volume.
        name: String,
    },
    /// Without a claim, this verifies all copies.
    Verify {
        claim: Option<ClaimName>,
    },
}

/// It has no `Debug`, because the recovery key is a secret.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum VolumeRestoreRequest {
    Restore {
        claim: ClaimName,
        /// A day, a day with a time, or the ID of a backup.
        at: Option<String>,
        node: Option<String>,
    },
    /// Like `Restore`, and erases the files that differ from the backup if there is no room to keep them.
    Overwrite { claim: ClaimName, at: Option<String> },
    /// `path` is relative to the volume's directory.
    RestorePath { claim: ClaimName, at: Option<String>, path: String },
    /// Reads the backups of a recovery key. An earlier agent would ignore a field with the key, and use its own backups.
    WithKey { key: String, request: Box<Self> },
}

/// Frees space for data that `kube-config` is about to write to an existing directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DiskSpaceRequest {
    pub directory: PathBuf,
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeList {
    pub volumes: Vec<VolumeSummary>,
    #[serde(default)]
    pub deleted: Vec<DeletedVolumeSummary>,
    pub other_data: Vec<OtherVolumeData>,
    /// The nodes whose data is not known.
    pub silent_nodes: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSummary {
    pub claim: ClaimName,
    pub volume: String,
    pub node: String,
    pub size_bytes: u64,
    pub is_size_enforced: bool,
    pub used_bytes: Option<u64>,
    pub copy: Option<VolumeCopySummary>,
    pub problem: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeCopySummary {
    pub node: String,
    /// `None` if the node has no complete copy, or does not respond.
    pub age_seconds: Option<u64>,
    /// The time since the node last read back the whole copy.
    pub verified_seconds: Option<u64>,
    #[serde(default)]
    pub damaged_files: u64,
    /// Set while the first copy is being sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<ByteProgress>,
}

/// A directory or a copy that a deleted volume has left.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeletedVolumeSummary {
    /// `NAMESPACE/NAME`, if the node knows the claim.
    pub claim: Option<String>,
    pub volume: String,
    pub node: String,
    pub path: PathBuf,
    pub is_directory: bool,
    pub used_bytes: Option<u64>,
    /// The time since the deletion. `None` if the node has not seen the deletion.
    pub age_seconds: Option<u64>,
    /// How long the node has to run until it erases the data. `None` if only the user erases the data.
    pub remaining_seconds: Option<u64>,
}

/// Data that no volume uses or updates, and that stays until the user deletes it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OtherVolumeData {
    pub node: String,
    pub path: PathBuf,
    pub used_bytes: Option<u64>,
    /// `None` if the cluster no longer has the volume.
    pub claim: Option<ClaimName>,
    /// Why the data may still be needed.
    pub warning: Option<String>,
    /// The claim that the data names, if the cluster no longer has the volume.
    #[serde(default)]
    pub former_claim: Option<String>,
    /// True if there is a former claim, and it has no volume. After an undelete, it has a volume again.
    #[serde(default)]
    pub is_former_claim_gone: bool,
    /// What the data is, such as `copy from node1, 4m old`.
    #[serde(default)]
    pub description: String,
    /// The commands that use a copy whose claim is gone.
    #[serde(default)]
    pub commands: Vec<String>,
}
