//! Reads back the copies on this node, because a card changes and loses files without an error. The volume's node sends
//! the damaged parts again with its next copy.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::ByteActivity;
use axum::Json;
use axum::extract::{Path, State};
use sys::format_error_chain;
use volume_copy::{CopyStore, CopyVerifier};
use volume_rules::{LocalVolume, StepReport, StoredVolumeKind, TransferProgress};

use super::running_tasks::{TaskIdentity, TaskSlot};
use super::{VolumeCopyService, run_in_background};
use crate::error::LocalVolumeError;

const VERIFICATION_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The pause before each search for copies to verify. The first search waits too, because pods need the card after a boot.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);

/// The body is an ID. The volume's node repairs the copy, and any other node reads back its own copy.
pub(super) async fn serve_verification(
    State(service): State<Arc<VolumeCopyService>>,
    Path(name): Path<String>,
    Json(id): Json<String>,
) -> Json<TransferProgress> {
    let (slot, identity) = (TaskSlot::Verification(name.clone()), TaskIdentity { id, step: None });
    Json(service.poll_task(slot, identity, service.clone().verify_on_request(name)).await)
}

impl VolumeCopyService {
    async fn verify_on_request(self: Arc<Self>, name: String) -> Result<StepReport, LocalVolumeError> {
        let (_, volume) = self.read_volume(&name).await?;
        if volume.placement.node == self.volumes.node_name() {
            self.copy_now(&name).await?;
        } else {
            let find_store = |service: &Self, volume: &LocalVolume, path: &std::path::Path| {
                Ok(service.volumes.files(volume, path).copy_store())
            };
            let store = self.run_on_files(&volume, find_store).await?;
            let damaged_files = self.verify_copy(name, store.path().to_owned()).await?;
            return Ok(StepReport { damaged_files, ..StepReport::default() });
        }
        Ok(StepReport::default())
    }

    /// Returns the number of damaged files, also if a transfer has repaired them meanwhile.
    async fn verify_copy(self: &Arc<Self>, name: String, path: PathBuf) -> Result<u64, LocalVolumeError> {
        let (store, guards) = (CopyStore::new(path), self.volumes.guards(&name));
        let meter = self.start_meter(vec![name.clone()], ByteActivity::Verifying);
        // The thread ends soon after this future is dropped.
        let token = Arc::new(());
        let is_wanted = Arc::downgrade(&token);
        let verify = move || {
            let (mut verifier, mut damaged_files, mut is_finished) = (CopyVerifier::default(), 0, false);
            while !is_finished && is_wanted.upgrade().is_some() {
                let lock = guards.transfer.lock();
                if store.read_info()?.is_none() {
                    break;
                }
                is_finished = verifier.verify_next_part(&store)?;
                meter.update(verifier.verified_bytes(), Some(verifier.total_bytes));
                damaged_files = store.read_health()?.damaged_files.max(damaged_files);
                // A transfer that waits for the lock comes first.
                parking_lot::MutexGuard::unlock_fair(lock);
            }
            Ok(damaged_files)
        };
        let files = run_in_background(verify).await?;
        if files > 0 {
            tracing::warn!(volume = name, files, "found damaged files in copy");
            self.found_damage.send_replace(());
        }
        Ok(files)
    }

    pub(super) async fn verify_copies_regularly(self: &Arc<Self>) {
        // A copy that cannot be verified is not read again at once.
        let mut last_attempts: HashMap<PathBuf, Instant> = HashMap::new();
        loop {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            last_attempts.retain(|_, time| time.elapsed() < VERIFICATION_INTERVAL);
            let service = self.clone();
            for stored in sys::run_blocking(move || service.list_stored_volumes(false)).await {
                let verified_seconds = stored.details.verified_seconds;
                if !matches!(stored.kind, StoredVolumeKind::Copy { .. })
                    || verified_seconds.is_some_and(|seconds| seconds < VERIFICATION_INTERVAL.as_secs())
                    || last_attempts.contains_key(&stored.path)
                {
                    continue;
                }
                last_attempts.insert(stored.path.clone(), Instant::now());
                if let Err(error) = self.verify_copy(stored.volume.clone(), stored.path).await {
                    tracing::warn!(
                        volume = stored.volume,
                        error = format_error_chain(&error),
                        "cannot verify copy"
                    );
                }
            }
        }
    }
}
