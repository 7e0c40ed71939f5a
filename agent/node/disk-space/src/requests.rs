//! Answers requests for room on the file systems of this machine.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use sys::DiskUsage;
use tokio::runtime::Handle;

use crate::policy::{ReclaimableStorage, measure_reclaimable_bytes, reclaim_space, reserved_bytes};

/// All parts of the process share the disks, and some of them outlive the kubelet. Without a kubelet, nothing is freed.
static REGISTERED_STORAGE: Mutex<Option<(Arc<dyn ReclaimableStorage>, Handle)>> = Mutex::new(None);

/// How many bytes are about to be written.
#[derive(Clone, Copy, Debug)]
pub enum SpaceNeed {
    /// The work cannot succeed with less, so deleted volumes may be erased for it.
    Known(u64),
    /// Only unused images are removed, because they can be pulled again.
    Estimated(u64),
}

#[derive(Debug, thiserror::Error)]
pub enum DiskSpaceError {
    #[error(
        "the disk of {} is too full: {} MiB are needed, and at most {} MiB can be free, of which pods need {} MiB. \
         Delete files, or images that `kube-config image ls` lists",
        path.display(), needed_bytes.div_ceil(1 << 20), max_free_bytes >> 20, reserved_bytes >> 20
    )]
    Full { path: PathBuf, needed_bytes: u64, max_free_bytes: u64, reserved_bytes: u64 },
    #[error("cannot measure the free space of {}", path.display())]
    Measure { path: PathBuf, source: io::Error },
}

impl DiskSpaceError {
    /// Whether the data would not fit even if it took the space that is reserved for pods.
    pub fn exceeds_disk(&self) -> bool {
        matches!(self, Self::Full { needed_bytes, max_free_bytes, .. } if needed_bytes > max_free_bytes)
    }
}

/// Ends the registration when it is dropped.
pub struct StorageRegistration(Arc<dyn ReclaimableStorage>);

impl Drop for StorageRegistration {
    fn drop(&mut self) {
        REGISTERED_STORAGE.lock().take_if(|(storage, _)| Arc::ptr_eq(storage, &self.0));
    }
}

/// Lets [`make_room`] free space in `storage`, whose methods then run on the current async runtime.
pub fn register_storage(storage: Arc<dyn ReclaimableStorage>) -> StorageRegistration {
    *REGISTERED_STORAGE.lock() = Some((storage.clone(), Handle::current()));
    StorageRegistration(storage)
}

/// Work that deletes data is spawned on the returned runtime. Callers can be threads with the lowest priority, which
/// must not hold locks for which an eviction waits.
pub(crate) fn registered_storage() -> Option<(Arc<dyn ReclaimableStorage>, Handle)> {
    REGISTERED_STORAGE.lock().clone()
}

struct FreeSpace {
    free_bytes: u64,
    reserved_bytes: u64,
}

impl FreeSpace {
    fn read(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        let capacity = disk.f_blocks.saturating_mul(disk.f_frsize);
        let threshold =
            registered_storage().map_or(0, |(storage, _)| storage.eviction_threshold(path, capacity));
        let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
        Ok(Self { free_bytes, reserved_bytes: reserved_bytes(threshold, capacity) })
    }

    fn shortage(&self, needed_bytes: u64) -> u64 {
        needed_bytes.saturating_add(self.reserved_bytes).saturating_sub(self.free_bytes)
    }
}

/// Returns how much may be written to the disk of `path` without freeing anything.
pub fn measure_spare_bytes(path: &Path) -> io::Result<u64> {
    FreeSpace::read(path).map(|space| space.free_bytes.saturating_sub(space.reserved_bytes))
}

/// Returns an upper limit for the room that [`make_room`] can make. It blocks, and deletes nothing.
pub fn measure_obtainable_bytes(path: &Path) -> io::Result<u64> {
    let (space, disk) = (FreeSpace::read(path)?, path.to_owned());
    let reclaimable_bytes = registered_storage().and_then(|(storage, runtime)| {
        let measurement = async move { measure_reclaimable_bytes(&*storage, &disk, u64::MAX).await };
        runtime.block_on(runtime.spawn(measurement)).ok()
    });
    Ok((space.free_bytes + reclaimable_bytes.unwrap_or(0)).saturating_sub(space.reserved_bytes))
}

/// Frees space until the data fits on the disk of `path` without an eviction of pods. The path must exist, and must
/// not be in a volume with a size limit. The room is not set aside, so long transfers ask again while they write.
pub async fn make_room(path: &Path, need: SpaceNeed) -> Result<(), DiskSpaceError> {
    match (check_room(path, need, 0), registered_storage()) {
        (Err(DiskSpaceError::Full { .. }), Some((storage, runtime))) => {
            let kept_bytes = runtime.spawn(free_space(storage, path.to_owned(), need)).await;
            check_room(path, need, kept_bytes.unwrap_or(0))
        }
        (result, _) => result,
    }
}

/// Like [`make_room`], for threads that run no async tasks.
pub fn make_room_blocking(path: &Path, need: SpaceNeed) -> Result<(), DiskSpaceError> {
    match registered_storage() {
        Some((_, runtime)) => runtime.block_on(make_room(path, need)),
        None => check_room(path, need, 0),
    }
}

fn check_room(path: &Path, need: SpaceNeed, reclaimable_bytes: u64) -> Result<(), DiskSpaceError> {
    let (SpaceNeed::Known(needed_bytes) | SpaceNeed::Estimated(needed_bytes)) = need;
    match FreeSpace::read(path) {
        Ok(space) if space.shortage(needed_bytes) == 0 => Ok(()),
        Ok(FreeSpace { free_bytes, reserved_bytes }) => {
            let max_free_bytes = free_bytes + reclaimable_bytes;
            Err(DiskSpaceError::Full { path: path.to_owned(), needed_bytes, max_free_bytes, reserved_bytes })
        }
        Err(source) => Err(DiskSpaceError::Measure { path: path.to_owned(), source }),
    }
}

/// Returns the size of the data that stays because it is too small to make the room.
async fn free_space(storage: Arc<dyn ReclaimableStorage>, disk: PathBuf, need: SpaceNeed) -> u64 {
    // Nothing is deleted for a disk that cannot be measured.
    let shortage = |bytes| FreeSpace::read(&disk).map_or(0, |space| space.shortage(bytes));
    match need {
        SpaceNeed::Estimated(bytes) => storage.remove_unused_images(&disk, &|| shortage(bytes) > 0).await,
        SpaceNeed::Known(bytes) => {
            let reclaimable_bytes = measure_reclaimable_bytes(&*storage, &disk, shortage(bytes)).await;
            if reclaimable_bytes < shortage(bytes) {
                return reclaimable_bytes;
            }
            reclaim_space(&*storage, &disk, &|| DiskUsage { bytes: shortage(bytes), inodes: 0 }).await;
        }
    }
    0
}
