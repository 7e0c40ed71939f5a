//! The locks of a volume, which last until the agent ends.

use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct VolumeGuards {
    /// Held while the volume is sent, received, activated or released.
    pub transfer: Mutex<()>,
    /// The revision of the PersistentVolume at which the last changes of a move were sent.
    pub stopped_at_revision: AtomicU64,
}
