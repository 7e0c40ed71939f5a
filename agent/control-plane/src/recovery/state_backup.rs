//! Creates backups of the cluster's state. The leader does this for all nodes, because only it has all
//! acknowledged writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Instant;

use anyhow::{Context, Result};
use axum::body::Body;
use bytes::Bytes;
use cluster::backup::{BACKUP_FORMAT, Manifest, StateBackup};
use cluster::node_files::STORAGE_KEYS_FILE;
use cluster::storage_keys::StorageKeys;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use store::{KeyspaceSnapshot, Kv, Store};

use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use crate::recovery::backup_verification::{VerifiedState, verify_backup, verify_state};
use crate::state::node_storage_keys::NodeStorageKeys;

/// Why the leader did not return the cluster's state.
#[derive(Debug, thiserror::Error)]
pub enum FetchStateError {
    /// The leader answered, but does not return the state to this node.
    #[error("the leader refuses: {0}")]
    Refused(String),
    #[error("the leader does not return the cluster's state: {0:#}")]
    Unavailable(anyhow::Error),
}

/// Interprets the leader's response. Returns `None` if the state has not changed.
fn read_response(status: StatusCode, body: Bytes) -> Result<Option<Bytes>, FetchStateError> {
    let text = || String::from_utf8_lossy(&body).into_owned();
    match status {
        StatusCode::OK => Ok(Some(body)),
        StatusCode::NOT_MODIFIED => Ok(None),
        StatusCode::SERVICE_UNAVAILABLE => Err(FetchStateError::Unavailable(anyhow::anyhow!(text()))),
        _ => Err(FetchStateError::Refused(text())),
    }
}

/// An encoded backup, and when its export started.
type LastExport = tokio::sync::Mutex<Option<(Instant, Bytes)>>;

/// Runs one export at a time, and gives its result to all requests that waited for its start. All nodes renew their copies
/// after a join, and an export needs several times the size of the state in memory.
#[derive(Clone, Default)]
pub struct ExportQueue {
    /// Only running requests keep the backup in memory.
    last_export: Arc<Mutex<Weak<LastExport>>>,
}

impl ExportQueue {
    async fn run_or_share(&self, export: impl Future<Output = Result<Bytes>>) -> Result<Bytes> {
        let requested_at = Instant::now();
        let shared_export = {
            let mut last_export = self.last_export.lock();
            let shared_export = last_export.upgrade().unwrap_or_default();
            *last_export = Arc::downgrade(&shared_export);
            shared_export
        };
        let mut last_export = shared_export.lock().await;
        // An export that started earlier may lack writes that were acknowledged before this request.
        let result = match last_export.take().filter(|(started_at, _)| *started_at > requested_at) {
            Some(result) => result,
            None => (Instant::now(), export.await?),
        };
        Ok(last_export.insert(result).1.clone())
    }
}

/// Creates backups from this node's replica.
#[derive(Clone)]
pub struct StateExporter {
    pub kv: Arc<dyn Kv>,
    pub storage_keys: Arc<NodeStorageKeys>,
    pub incarnation: u64,
    pub queue: ExportQueue,
}

impl StateExporter {
    /// Returns a backup of the state that this node's replica has now.
    pub async fn export(&self) -> Result<StateBackup> {
        let space = self.kv.space();
        crate::health::store_space::ensure_memory_for_backup(space.used_bytes, space)?;
        let this = self.clone();
        sys::run_blocking(move || {
            let snapshot = KeyspaceSnapshot::from_kv(&*this.kv);
            assemble_backup(snapshot, &this.storage_keys.get(), this.incarnation)
        })
        .await
    }

    /// Returns an encoded backup, or `None` if the state still has the revision `known_revision`.
    pub async fn export_if_changed(&self, known_revision: Option<u64>) -> Result<Option<Bytes>> {
        if known_revision == Some(self.kv.revision()) {
            return Ok(None);
        }
        self.queue.run_or_share(async { encode_backup(self.export().await?).await }).await.map(Some)
    }
}

/// Returns a backup of these records, or an error if it could not be restored.
pub fn assemble_backup(
    snapshot: KeyspaceSnapshot,
    keys: &StorageKeys,
    incarnation: u64,
) -> Result<StateBackup> {
    let state = verify_state(&snapshot, keys).context("a backup of this node could not be restored")?;
    let manifest = Manifest {
        format: BACKUP_FORMAT,
        created: sys::unix_now(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster_id: state.cluster_id,
        revision: snapshot.revision,
        incarnation,
        volumes: None,
    };
    let files = BTreeMap::from([(STORAGE_KEYS_FILE.to_owned(), serde_json::to_vec(keys)?)]);
    Ok(StateBackup { manifest, state: snapshot.encode(), files })
}

/// Compresses a backup on a thread where this may take long.
pub async fn encode_backup(backup: StateBackup) -> Result<Bytes> {
    let bytes = sys::run_blocking(move || backup.encode()).await;
    Ok(bytes.context("cannot encode the backup")?.into())
}

/// Decompresses a backup and verifies that it can be restored, on a thread where this may take long.
pub async fn decode_backup(bytes: Bytes) -> Result<(StateBackup, VerifiedState)> {
    sys::run_blocking(move || {
        let backup = StateBackup::read(&mut &*bytes)?;
        let state = verify_backup(&backup)?;
        Ok((backup, state))
    })
    .await
}

/// Gets backups of the cluster's current state, from this node if it leads.
#[derive(Clone)]
pub struct StateFetcher {
    pub store: Store,
    pub exporter: StateExporter,
    pub client: NodeClient,
}

impl StateFetcher {
    /// Returns an encoded backup, or `None` if the state still has the revision `known_revision`.
    pub async fn fetch_if_changed(
        &self,
        known_revision: Option<u64>,
    ) -> Result<Option<Bytes>, FetchStateError> {
        if self.store.status().borrow().leading {
            return self
                .exporter
                .export_if_changed(known_revision)
                .await
                .map_err(FetchStateError::Unavailable);
        }
        let query = known_revision.map(|revision| format!("?known-revision={revision}")).unwrap_or_default();
        let request =
            || anyhow::Ok(Request::get(format!("{MEMBERSHIP_API_PREFIX}backup{query}")).body(Body::empty())?);
        let exchange = async {
            let response = self.client.send_request(request()?).await.map_err(|e| anyhow::anyhow!(e))?;
            let status = response.status();
            anyhow::Ok((status, response.into_body().collect().await?.to_bytes()))
        };
        let (status, body) = exchange.await.map_err(FetchStateError::Unavailable)?;
        read_response(status, body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Then `kube-config backup` uses the newest state on this node.
    #[test]
    fn unavailable_leader_does_not_refuse() {
        let read = |status| read_response(status, Bytes::from_static(b"text"));
        assert!(matches!(read(StatusCode::SERVICE_UNAVAILABLE), Err(FetchStateError::Unavailable(_))));
        assert!(matches!(read(StatusCode::FORBIDDEN), Err(FetchStateError::Refused(text)) if text == "text"));
    }

    #[tokio::test]
    async fn waiting_requests_share_the_next_export() {
        let queue = ExportQueue::default();
        let request = |content: &'static str| {
            queue.run_or_share(async move {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
                anyhow::ensure!(content != "error");
                Ok(Bytes::from(content))
            })
        };
        let results = futures::future::join_all(["a", "error", "b", "c"].map(request)).await;
        let contents: Vec<Bytes> = results.into_iter().map(Result::unwrap_or_default).collect();
        assert_eq!(contents, ["a", "", "b", "b"]);
        assert_eq!(queue.last_export.lock().strong_count(), 0, "the backup is freed");
    }
}
