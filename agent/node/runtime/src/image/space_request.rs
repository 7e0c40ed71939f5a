//! Makes room for an image, of which only the compressed size is known in advance.

use std::path::Path;

use disk_space::{DiskSpaceError, SpaceNeed, make_room, one_file};
use sys::DiskUsage;

/// Layers usually grow to between two and three times their size when they are unpacked.
const EXPECTED_GROWTH: u64 = 3;
/// The average size of the files in an image.
const EXPECTED_FILE_BYTES: u64 = 24 << 10;

/// Fails only if the disk cannot hold `min_bytes`. An image may use the space that is reserved for pods, because its
/// pod can be more important than the running pods.
pub(crate) async fn make_room_for_image(directory: &Path, min_bytes: u64) -> Result<(), DiskSpaceError> {
    if min_bytes == 0 {
        return Ok(());
    }
    match make_room(directory, SpaceNeed::Known(one_file(min_bytes))).await {
        Err(error) if error.exceeds_disk() => return Err(error),
        _ => {}
    }
    // If the estimate is too low, the kubelet frees more when the disk reaches the eviction threshold.
    let bytes = min_bytes.saturating_mul(EXPECTED_GROWTH);
    let _ =
        make_room(directory, SpaceNeed::Estimated(DiskUsage { bytes, inodes: bytes / EXPECTED_FILE_BYTES }))
            .await;
    Ok(())
}
