//! The ResourceQuota that marks an unfinished restore. It keeps all controllers from starting pods, also after a power cut.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::object::{MARKER_NAME, QUOTAS, StateObject, StoredKey};
use crate::state::ClusterObjects;

const PROGRESS_ANNOTATION: &str = "bramble.io/restore";
/// The backup for undoing a restore begins within this time after the marker was written.
const UNDO_BACKUP_SECONDS: i64 = 3600;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoreMarker {
    /// Identifies the command that may continue. A later command takes the restore over.
    pub command_id: u32,
    /// In seconds since 1970.
    pub started_at: i64,
    /// False while the backup for undoing is made, and after the owner has raised the quota.
    #[serde(skip)]
    pub blocks_pods: bool,
    pub backup_id: String,
    /// True if the backup is read with a recovery key.
    pub uses_key: bool,
    /// True if only claims and Secrets are restored.
    pub fills_claims: bool,
    pub undo_backup_id: Option<String>,
    /// The ID of the snapshot that each claim has got.
    pub restored_claims: BTreeMap<String, String>,
    /// Describes the files that each claim has not got, so that a repeated command reports them too.
    pub lost_files: BTreeMap<String, String>,
}

impl RestoreMarker {
    pub fn find(state: &ClusterObjects, namespace: &str) -> Option<Self> {
        Self::parse(&state.find(QUOTAS, namespace, MARKER_NAME)?)
    }

    /// Returns each marker that blocks pods, with its namespace.
    pub fn list_blocking(state: &ClusterObjects) -> Vec<(String, Self)> {
        let quotas = state.select(|key| key.resource() == QUOTAS && key.name == MARKER_NAME);
        let markers =
            quotas.filter_map(|quota| Self::parse(&quota).map(|marker| (quota.key.namespace, marker)));
        markers.filter(|(_, marker)| marker.blocks_pods).collect()
    }

    /// Whether a backup with this marker has the state that the owner was discarding, or a half-restored state. A marker that
    /// blocks no pods can stay unnoticed after a power cut, so it must not disqualify all later backups.
    pub fn disqualifies_backup(&self, backup_time: i64) -> bool {
        self.blocks_pods || (backup_time - self.started_at).abs() < UNDO_BACKUP_SECONDS
    }

    pub(crate) fn parse(quota: &StateObject) -> Option<Self> {
        let progress = serde_json::from_str(quota.annotation(PROGRESS_ANNOTATION)?).ok()?;
        Some(Self { blocks_pods: quota.text("/spec/hard/pods") == "0", ..progress })
    }

    pub(crate) fn to_quota(&self, namespace: &str) -> StateObject {
        let annotations = json!({PROGRESS_ANNOTATION: json!(self).to_string()});
        let value = json!({
            "apiVersion": "v1",
            "kind": "ResourceQuota",
            "metadata": {"name": MARKER_NAME, "namespace": namespace, "annotations": annotations},
            "spec": if self.blocks_pods { json!({"hard": {"pods": "0"}}) } else { json!({}) },
        });
        StateObject { key: StoredKey::new(QUOTAS, namespace, MARKER_NAME), value }
    }
}
