//! The messages of `kube-config auto-backup`. A recovery key is passed as the text of its file.

use std::collections::BTreeMap;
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<bool>,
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
    /// When a check has last restored the state and a sample of files.
    pub restore_proved_at: Option<i64>,
    /// True if the server refuses deletions, so that the retention has no effect.
    #[serde(default)]
    pub is_append_only: bool,
    pub claims: Vec<ClaimBackupStatus>,
    pub problems: Vec<String>,
    /// Whether images are saved. `None` until the owner has decided.
    #[serde(default)]
    pub images: Option<bool>,
    /// The data outside of claims that the last backup lacks, each with its remedy.
    #[serde(default)]
    pub unsaved: Vec<String>,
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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The kind and the name identify data that is neither the state nor a volume.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// `None` if an earlier version has made the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<BackupLineage>,
    #[serde(default)]
    pub relation: HistoryRelation,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub losses: Option<BackupLosses>,
}

/// The damaged files and directories that a repair has removed from a snapshot, or that a restore has left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLosses {
    pub count: usize,
    /// The first paths. Those of a volume are relative to its root.
    pub paths: Vec<String>,
}

impl BackupLosses {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn append(&mut self, other: Self) {
        self.count += other.count;
        self.paths.extend(other.paths);
    }
}

impl std::fmt::Display for BackupLosses {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names = Vec::from_iter(self.paths.iter().map(|path| format!("{path:?}"))).join(", ");
        match self.count.saturating_sub(self.paths.len()) {
            0 => formatter.write_str(&names),
            more => write!(formatter, "{names} and {more} more"),
        }
    }
}

impl BackupSnapshot {
    pub fn is_state(&self) -> bool {
        self.volume.is_empty() && self.kind.is_empty()
    }

    pub fn history(&self) -> &str {
        self.lineage.as_ref().map_or(BackupLineage::UNNAMED_HISTORY, |lineage| &lineage.history)
    }

    pub fn serial(&self) -> i64 {
        self.lineage.as_ref().map_or(self.time, |lineage| lineage.serial)
    }

    pub fn describe_history(&self) -> String {
        let note = match self.relation {
            HistoryRelation::Unknown => "",
            HistoryRelation::Own => " (this cluster)",
            HistoryRelation::Inherited => " (before the restore)",
            HistoryRelation::Other => " (other)",
        };
        format!("{}{note}", self.history())
    }
}

/// The position of a backup among the histories of a cluster. Each incarnation of the cluster writes its own history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLineage {
    pub history: String,
    /// Grows with each backup. It equals the backup's time unless a clock was wrong.
    pub serial: i64,
    /// The histories that this history continues, each with the last serial before the fork.
    pub ancestors: BTreeMap<String, i64>,
}

impl BackupLineage {
    /// Stands for all snapshots of earlier versions.
    pub const UNNAMED_HISTORY: &str = "unnamed";
}

/// How a snapshot relates to the cluster that lists it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HistoryRelation {
    Own,
    /// An ancestor has made the snapshot before the fork.
    Inherited,
    Other,
    /// The snapshot was listed without a cluster, or by an earlier version.
    #[default]
    #[serde(other)]
    Unknown,
}
