//! The locks of a volume, which last until the agent ends.

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use volume_rules::SnapshotCounter;

#[derive(Debug, Default)]
pub(crate) struct VolumeGuards {
    /// Held while the volume is sent, received, verified or activated. It is locked before `keeper`.
    pub transfer: Mutex<()>,
    /// Held while a keeper reads or changes the volume's record. A pod can start while the volume is being sent.
    pub keeper: Mutex<SnapshotCounter>,
    /// The revision of the PersistentVolume at which the last changes of a move were sent.
    pub stopped_at_revision: AtomicU64,
}
