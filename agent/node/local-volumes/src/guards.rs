//! The locks of a volume and the state of its move, which last at most until the agent ends.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use parking_lot::Mutex;
use problem_kinds::ObjectFault;
use volume_copy::{PrebuiltDirectory, WatchedCopy};
use volume_rules::{LocalVolume, SnapshotCounter, TransferStep};

use crate::scratch::ScratchDirectory;

#[derive(Default)]
pub(crate) struct VolumeGuards {
    /// Held while the volume is sent, received, verified or activated. It is locked before `keeper`.
    pub transfer: Mutex<()>,
    /// Held while a keeper reads or changes the volume's record. A pod can start while the volume is being sent.
    pub keeper: Mutex<SnapshotCounter>,
    /// The revision of the PersistentVolume at which the last changes of a move were sent.
    pub stopped_at_revision: AtomicU64,
    /// True while a restore needs the directory without pods.
    pub is_being_restored: AtomicBool,
    /// Held while a scratch directory is deleted. That changes the ctime of each file of a volume that has just arrived.
    pub deletion: Arc<Mutex<()>>,
    current_move: Mutex<Option<MoveState>>,
}

/// What the threads share about all deleted volumes of the node.
#[derive(Default)]
pub(crate) struct DeletedVolumeGuards {
    /// Reads whether the cluster keeps deleted volumes.
    pub is_enabled: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Held while data is selected for erasure, and while the file with the retentions changes.
    pub lock: Mutex<()>,
    /// Deleted data does not change, so it is measured once.
    pub sizes: Mutex<HashMap<PathBuf, sys::DiskUsage>>,
    pub changed: tokio::sync::Notify,
    /// The problems about data that was erased before its time, each with the time of the erasure.
    pub early_erasures: Mutex<Vec<(Instant, ObjectFault)>>,
}

/// What the step `Copy` leaves for the step `Stop`. Without it, that step only takes longer.
pub(crate) struct MoveState {
    id: String,
    /// On the old node: the copy that was sent, with the changes since then.
    pub watched: Option<(WatchedCopy, ScratchDirectory)>,
    /// On the new node: the directory that was built from the copy.
    pub prebuilt: Option<(PrebuiltDirectory, ScratchDirectory)>,
}

impl MoveState {
    fn belongs_to(&self, volume: &LocalVolume) -> bool {
        // A watch that lags can still deliver `Check` after the leader has asked for `Copy`.
        volume.transfer.as_ref().is_some_and(|transfer| {
            transfer.id == self.id
                && matches!(transfer.step, TransferStep::Check | TransferStep::Copy | TransferStep::Stop)
        })
    }
}

impl VolumeGuards {
    pub(crate) fn wait_for_deletion(&self) {
        drop(self.deletion.lock());
    }

    pub(crate) fn begin_move(&self, id: &str) {
        *self.current_move.lock() = Some(MoveState { id: id.to_owned(), watched: None, prebuilt: None });
    }

    /// Drops `run` if the volume's move has ended, so a thread that outlasts its move leaves nothing behind.
    pub(crate) fn with_move<T>(
        &self,
        volume: &LocalVolume,
        run: impl FnOnce(&mut MoveState) -> Option<T>,
    ) -> Option<T> {
        self.current_move.lock().as_mut().filter(|state| state.belongs_to(volume)).and_then(run)
    }

    pub(crate) fn forget_ended_move(&self, volume: &LocalVolume) {
        self.current_move.lock().take_if(|state| !state.belongs_to(volume));
    }
}

impl std::fmt::Debug for VolumeGuards {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("VolumeGuards").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for DeletedVolumeGuards {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("DeletedVolumeGuards").finish_non_exhaustive()
    }
}
