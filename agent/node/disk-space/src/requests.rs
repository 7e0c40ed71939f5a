//! Answers requests for room on the file systems of this machine.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sys::DiskUsage;

use crate::free_space::FreeSpace;
use crate::policy::{ReclaimableStorage, measure_reclaimable_bytes, reclaim_space};
use crate::registration::registered_storage;

/// How many bytes and files are about to be written.
#[derive(Clone, Copy, Debug)]
pub enum SpaceNeed {
    /// The work cannot succeed with less, so default copies and deleted volumes may be erased for it.
    Known(DiskUsage),
    /// Only unused images are removed, because they can be pulled again.
    Estimated(DiskUsage),
    /// Nothing is removed, and the disk must not run short.
    Optional(DiskUsage),
}

#[derive(Debug, thiserror::Error)]
pub enum DiskSpaceError {
    #[error(
        "the disk of {} is too full: {} MiB are needed, and at most {} MiB can be free, of which pods need {} MiB. \
         Delete files, or images that `kube-config image ls` lists",
        path.display(), needed_bytes.div_ceil(1 << 20), max_free_bytes >> 20, reserved_bytes >> 20
    )]
    Full { path: PathBuf, needed_bytes: u64, max_free_bytes: u64, reserved_bytes: u64 },
    #[error(
        "the disk of {} has too few inodes: {needed} are needed for new files, and {available} may be used. Delete \
         files, or images that `kube-config image ls` lists",
        path.display()
    )]
    FewInodes { path: PathBuf, needed: u64, available: u64 },
    #[error("cannot measure the free space of {}", path.display())]
    Measure { path: PathBuf, source: io::Error },
}

impl DiskSpaceError {
    /// Whether the data would not fit even if it took the space that is reserved for pods.
    pub fn exceeds_disk(&self) -> bool {
        matches!(self, Self::Full { needed_bytes, max_free_bytes, .. } if needed_bytes > max_free_bytes)
    }
}

/// Returns an upper limit for the room that [`make_room`] can make. It blocks, and deletes nothing.
pub fn measure_obtainable_bytes(path: &Path) -> io::Result<u64> {
    let (space, disk) = (FreeSpace::read(path)?, path.to_owned());
    let reclaimable_bytes = registered_storage().and_then(|(storage, runtime)| {
        let measurement = async move { measure_reclaimable_bytes(&*storage, &disk, u64::MAX).await };
        runtime.block_on(runtime.spawn(measurement)).ok()
    });
    Ok((space.free.bytes + reclaimable_bytes.unwrap_or(0)).saturating_sub(space.reserved.bytes))
}

/// Frees space until the data fits on the disk of `path` without an eviction of pods. The path must exist, and must
/// not be in a volume with a size limit. The room is not set aside, so long transfers ask again while they write.
pub async fn make_room(path: &Path, need: SpaceNeed) -> Result<(), DiskSpaceError> {
    match (check_room(path, need, 0), registered_storage()) {
        (Err(DiskSpaceError::Full { .. } | DiskSpaceError::FewInodes { .. }), Some((storage, runtime))) => {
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
    let path = path.to_owned();
    let space =
        FreeSpace::read(&path).map_err(|source| DiskSpaceError::Measure { path: path.clone(), source })?;
    let (needed, kept) = match need {
        SpaceNeed::Known(needed) | SpaceNeed::Estimated(needed) => (needed, space.reserved),
        SpaceNeed::Optional(needed) => (needed, space.low),
    };
    match space.shortage(needed, kept) {
        DiskUsage { bytes: 0, inodes: 0 } => Ok(()),
        DiskUsage { inodes: 0, .. } => {
            let max_free_bytes = space.free.bytes + reclaimable_bytes;
            Err(DiskSpaceError::Full {
                path,
                needed_bytes: needed.bytes,
                max_free_bytes,
                reserved_bytes: kept.bytes,
            })
        }
        _ => {
            let available = space.free.inodes.saturating_sub(kept.inodes);
            Err(DiskSpaceError::FewInodes { path, needed: needed.inodes, available })
        }
    }
}

/// Returns the size of the data that stays because it is too small to make the room.
async fn free_space(storage: Arc<dyn ReclaimableStorage>, disk: PathBuf, need: SpaceNeed) -> u64 {
    // Nothing is deleted for a disk that cannot be measured.
    let shortage = |needed| {
        FreeSpace::read(&disk).map(|space| space.shortage(needed, space.reserved)).unwrap_or_default()
    };
    match need {
        SpaceNeed::Optional(_) => {}
        SpaceNeed::Estimated(needed) => {
            storage.remove_unused_images(&disk, &|| shortage(needed) != DiskUsage::default()).await
        }
        SpaceNeed::Known(needed) => {
            let reclaimable_bytes = measure_reclaimable_bytes(&*storage, &disk, shortage(needed).bytes).await;
            if reclaimable_bytes < shortage(needed).bytes {
                return reclaimable_bytes;
            }
            reclaim_space(&*storage, &disk, &|| shortage(needed)).await;
        }
    }
    0
}
