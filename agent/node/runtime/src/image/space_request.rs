//! Makes room for an image, of which only the compressed size is known in advance.

use std::path::Path;

use disk_space::{DiskSpaceError, SpaceNeed, make_room};

/// Layers usually grow to between two and three times their size when they are unpacked.
const EXPECTED_GROWTH: u64 = 3;

/// Fails only if the disk cannot hold `min_bytes`. An image may use the space that is reserved for pods, because its
/// pod can be more important than the running pods.
pub(crate) async fn make_room_for_image(directory: &Path, min_bytes: u64) -> Result<(), DiskSpaceError> {
    if min_bytes == 0 {
        return Ok(());
    }
    match make_room(directory, SpaceNeed::Known(min_bytes)).await {
        Err(error) if error.exceeds_disk() => return Err(error),
        _ => {}
    }
    // If the estimate is too low, the kubelet frees more when the disk reaches the eviction threshold.
    let _ = make_room(directory, SpaceNeed::Estimated(min_bytes.saturating_mul(EXPECTED_GROWTH))).await;
    Ok(())
}
