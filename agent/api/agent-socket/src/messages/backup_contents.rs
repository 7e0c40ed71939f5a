//! The messages that read a nightly backup, or restore parts of it. They have routes of their own, because an
//! earlier agent would ignore a namespace in the request that restores the whole cluster.

use serde::{Deserialize, Serialize};

/// Lists the backups of a recovery key, also on a node that is in no cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct BackupListQuery {
    pub key: String,
}

/// The response has the selected objects of a backup as YAML documents.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupObjectQuery {
    /// Without a recovery key, the query reads the backups of the running cluster.
    pub key: Option<String>,
    pub at: Option<String>,
    pub namespace: Option<String>,
    /// `KIND` or `KIND/NAME`.
    pub object: Option<String>,
}

/// Restores parts of a running cluster. It has no `Debug`, because the recovery key is a secret.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NamespaceRestoreRequest {
    /// With a recovery key, the restore only reads the backups of that key, which can be from another cluster.
    pub key: Option<String>,
    pub namespaces: Vec<String>,
    /// Restores only the data of the cluster's claims with their Secrets. Without `namespaces`, this covers all namespaces.
    pub fills_claims: bool,
    pub restores_images: bool,
    pub restores_home_ca: bool,
    pub at: Option<String>,
    /// Lets a claim whose data is lost get an empty volume.
    pub allows_empty_volumes: bool,
    /// Leaves out the backup with which the restore could be undone.
    pub skips_undo_backup: bool,
}

/// Asks what a restore would change.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespacePlanQuery {
    pub restore: NamespaceRestoreRequest,
    /// A dry run waits for a running backup instead of interrupting it.
    pub is_dry_run: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamespacePlanSummary {
    pub backup_id: String,
    /// In seconds since 1970.
    pub backup_time: i64,
    pub has_changes: bool,
    pub steps: Vec<NamespacePlanStep>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespacePlanStep {
    /// A verb, such as `create` or `keep`.
    pub action: String,
    pub object: String,
    pub note: String,
}
