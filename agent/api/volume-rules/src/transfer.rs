//! The state of a move or a recovery, and the answers of the nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::history::DataHistory;

/// A move goes through `Check`, `Copy`, `Stop`, `Activate` and `Release`, and a recovery through `Recover` and
/// `Activate`. The write that begins `Activate` also changes the volume's node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferStep {
    /// The old node measures the volume, and the new node its free space.
    Check,
    /// The old node sends a copy while the pods run, and the new node reads it back and builds the directory.
    #[default]
    Copy,
    /// No pod may start. When all have ended, the old node sends the last changes, and the new node applies them.
    Stop,
    /// The new node builds the directory from its copy.
    Recover,
    /// The new node makes that directory the volume's. No pod may start.
    Activate,
    /// The old node compares its directory with the new one, and deletes its own.
    Release,
}

impl TransferStep {
    /// Whether the volumes belong to the new node, so that the transfer can no longer be cancelled.
    pub fn is_committed(self) -> bool {
        matches!(self, Self::Activate | Self::Release)
    }

    /// Steps that read all data have time for a large disk on a Pi.
    pub(crate) fn time_limit(self) -> Duration {
        Duration::from_secs(match self {
            Self::Activate => 600,
            Self::Check | Self::Stop => 1800,
            Self::Copy | Self::Recover | Self::Release => 48 * 3600,
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferKind {
    #[default]
    Move,
    /// A user has asked for the recovery, and accepts that damaged files are left out.
    Recovery,
    AutomaticRecovery,
}

/// Each volume of a transfer has this annotation. The first volume's annotation decides, and the leader copies it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeTransfer {
    /// Distinguishes attempts.
    pub id: String,
    pub step: TransferStep,
    /// The new node.
    pub node: String,
    /// Only earlier versions write this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_from: Option<VolumePlacement>,
    #[serde(default)]
    pub kind: TransferKind,
    /// A request for a move has none. The leader then adds the volumes of the application.
    #[serde(default)]
    pub volumes: Vec<TransferredVolume>,
    /// In seconds since 1970, by the leader's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step_started_at: Option<u64>,
    /// The cluster and its incarnation in which the data was chosen. A restored backup can bring a transfer back.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// Names the files that a recovery has left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
}

impl VolumeTransfer {
    /// Returns the request for a move.
    pub fn new_move(id: String, node: &str) -> Self {
        Self { id, node: node.to_owned(), ..Self::default() }
    }

    pub fn to_annotation(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Returns the name of the volume whose annotation decides.
    pub fn first_volume(&self) -> Option<&str> {
        self.volumes.first().map(|volume| volume.name.as_str())
    }

    /// A move leaves a volume as it is if that volume is already on the new node.
    pub(crate) fn changes(&self, volume: &TransferredVolume) -> bool {
        self.kind != TransferKind::Move || volume.from.node != self.node
    }

    pub fn volume_names(&self) -> Vec<String> {
        self.volumes.iter().map(|volume| volume.name.clone()).collect()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferredVolume {
    pub name: String,
    pub from: VolumePlacement,
    /// The data with which the new node continues. `None` stands for its copy, and an empty history for a directory that
    /// has no record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<DataHistory>,
    /// The age of the copy of a recovery as text, for the event.
    #[serde(default, rename = "copyAge", skip_serializing_if = "Option::is_none")]
    pub copy_age: Option<String>,
    /// The [`crate::StoredVolume::id`] of that data, if the user gives the data of a claim that is gone to a new claim.
    #[serde(default, rename = "formerVolume", skip_serializing_if = "Option::is_none")]
    pub former_volume: Option<String>,
    /// The activation that a recovery has replaced. It continues if that recovery is given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted: Option<Box<VolumeTransfer>>,
    /// From `Activate` on, the epoch on the new node. Before that, the highest epoch that is known.
    pub epoch: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePlacement {
    pub node: String,
    /// Grows with each move and recovery.
    pub epoch: u64,
}

/// A node's response to `POST /volumes/NAME/transfer` and `POST /volumes/NAME/verify`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferProgress {
    Running,
    /// There is nothing to report. Earlier versions know only this result.
    Done,
    Finished(StepReport),
    Failed(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StepReport {
    /// The size of the volume's directory, or of the copy that the new node already has.
    pub used_bytes: u64,
    /// The space that copies may still use on the new node's disk.
    pub available_bytes: u64,
    /// Tells apart the disks of the new node.
    pub disk: u64,
    /// The data that the old node has sent, or from which the new node has built the directory.
    pub history: Option<DataHistory>,
    /// How many damaged files a verification has found.
    pub damaged_files: u64,
    /// Names the files that are damaged or that differ.
    pub damage: Option<String>,
}

impl From<StepReport> for TransferProgress {
    fn from(report: StepReport) -> Self {
        if report == StepReport::default() { Self::Done } else { Self::Finished(report) }
    }
}
