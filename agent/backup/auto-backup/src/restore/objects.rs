//! Reads the objects in a backup of the cluster's state, and prints them for `kube-config auto-backup objects`.

use agent_socket::{BackupObjectQuery, BackupSnapshot, ProgressReporter};
use anyhow::{Context, Result};
use bytes::Bytes;
use namespace_restore::ClusterObjects;

use super::choices::select_backup;
use crate::repository::session::ResticHost;
use crate::rules::recovery_key::RecoveryKey;
use crate::rules::snapshots::format_local_time;
use crate::service::BackupService;

/// Returns the store's keys and decrypted values in a file of `kube-config backup`.
pub type StateDecoder = fn(&[u8]) -> Result<Vec<(String, Bytes)>>;

pub(super) async fn decode_objects(decode: StateDecoder, archive: Bytes) -> Result<ClusterObjects> {
    sys::run_blocking(move || decode(&archive).map(ClusterObjects::new)).await
}

/// `service` is `None` on a node that is in no cluster.
pub async fn format_backup_objects(
    host: &ResticHost,
    service: Option<&BackupService>,
    decode: StateDecoder,
    query: BackupObjectQuery,
    progress: &ProgressReporter,
) -> Result<String> {
    let select = |snapshots: Vec<BackupSnapshot>| {
        let state = select_backup(&snapshots, query.at.as_deref(), None, progress)?;
        progress.report(format!("Reading the backup {} of {}", state.id, format_local_time(state.time)));
        anyhow::Ok(state.clone())
    };
    let archive = if let Some(key) = &query.key {
        let key = RecoveryKey::parse_read_only(key)?;
        host.read_state(&key, &select(host.list_snapshots(&key, progress).await?)?).await?
    } else {
        let service = service.context("this node is in no cluster: pass the recovery key with --key FILE")?;
        let source = service.own_source();
        source.download_state(&select(source.list_without_interrupting(progress).await?)?).await?
    };
    let objects = decode_objects(decode, archive.into()).await?;
    sys::run_blocking(move || Ok(objects.format_yaml(query.namespace.as_deref(), query.object.as_deref())?))
        .await
}
