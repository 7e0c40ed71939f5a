//! The messages of `kube-config auto-backup`. A recovery key is passed as the text of its file.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The body of `POST /auto-backup`. The leader executes it.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AutoBackupRequest {
    /// The result is an [`AutoBackupStatus`], or null while backups are off.
    Status,
    /// The result is the recovery key.
    Enable(AutoBackupChanges),
    /// The result is the recovery key, or null.
    Disable,
    /// The result is the recovery key.
    Key,
    Run,
    Check,
    /// The result is a list of [`BackupSnapshot`].
    List,
}

/// It has no `Debug`, because the recovery key is a secret.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum AutoBackupResponse {
    Empty,
    RecoveryKey(String),
    Snapshots(Vec<BackupSnapshot>),
    Status(Box<AutoBackupStatus>),
}

impl AutoBackupResponse {
    pub fn into_recovery_key(self) -> Option<String> {
        if let Self::RecoveryKey(key) = self { Some(key) } else { None }
    }

    pub fn into_snapshots(self) -> Option<Vec<BackupSnapshot>> {
        if let Self::Snapshots(snapshots) = self { Some(snapshots) } else { None }
    }

    pub fn into_status(self) -> Option<AutoBackupStatus> {
        if let Self::Status(status) = self { Some(*status) } else { None }
    }
}

/// Absent settings stay as they are.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct AutoBackupChanges {
    /// Without a password, the repository gets the present password or a new one.
    pub key: Option<String>,
    /// `HH:MM`.
    pub time: Option<String>,
    /// The zone of `time`, and of the default time.
    pub time_zone: String,
    pub keep_daily: Option<u16>,
    pub keep_weekly: Option<u16>,
    pub keep_monthly: Option<u16>,
}

/// The body of `POST /auto-backup/restore`.
#[derive(Clone, Serialize, Deserialize)]
pub struct AutoRestoreRequest {
    pub key: String,
    /// A day, or a day with a time.
    pub at: Option<String>,
    pub address: Option<IpAddr>,
}

/// Times are in seconds since 1970.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AutoBackupStatus {
    pub target: String,
    pub time: String,
    pub time_zone: String,
    pub retention: BackupRetention,
    pub is_running: bool,
    pub state_saved_at: Option<i64>,
    pub checked_at: Option<i64>,
    pub claims: Vec<ClaimBackupStatus>,
    pub problems: Vec<String>,
}

/// The numbers of days, weeks and months for which the last backup is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRetention {
    pub daily: u16,
    pub weekly: u16,
    pub monthly: u16,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClaimBackupStatus {
    pub claim: String,
    pub saved_at: Option<i64>,
    /// Why backups leave the claim out.
    pub exclusion: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSnapshot {
    /// The short ID that restic shows.
    pub id: String,
    /// In seconds since 1970.
    pub time: i64,
    pub cluster_id: String,
    /// `NAMESPACE/NAME`. The claim and the volume are empty for the cluster's state.
    pub claim: String,
    pub volume: String,
    pub bytes: Option<u64>,
}
