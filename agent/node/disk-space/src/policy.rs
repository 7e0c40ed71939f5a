//! The thresholds of a disk, and the order in which its space is freed.

use std::path::{Path, PathBuf};

use sys::DiskUsage;

use crate::usage::usage_beyond;

/// Above this usage of their disk, unused images are removed although nothing needs room yet. Deleted volumes stay.
pub const IMAGE_GC_HIGH_PERCENT: u64 = 85;
/// The usage at which the routine removal of images stops.
pub const IMAGE_GC_LOW_PERCENT: u64 = 80;

/// Without this lock, two requests would each erase a volume for the same shortage.
static ERASURE_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A default copy, or the data of a deleted volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErasableData {
    pub path: PathBuf,
    pub usage: DiskUsage,
    pub is_default_copy: bool,
}

/// The data that a node can give up. Each method considers only the file system of the path `disk`.
#[async_trait::async_trait]
pub trait ReclaimableStorage: Send + Sync {
    /// Returns the free bytes below which pods are evicted.
    fn eviction_threshold(&self, disk: &Path, capacity: u64) -> u64;
    /// Counts a shared layer once for each image. Returns `None` while it is unknown which images are in use.
    async fn measure_unused_images(&self, disk: &Path) -> Option<u64>;
    async fn remove_unused_images(&self, disk: &Path, is_space_needed: &(dyn Fn() -> bool + Sync));
    /// Returns the default copies, and then the deleted volumes with the oldest first.
    async fn list_erasable_data(&self, disk: &Path) -> Vec<ErasableData>;
    async fn erase_data(&self, data: ErasableData);
}

/// Returns an upper limit for what [`reclaim_space`] can free. Measuring deleted volumes reads all their directories,
/// so they are left out if the images have `enough_bytes`.
pub(crate) async fn measure_reclaimable_bytes(
    storage: &dyn ReclaimableStorage,
    disk: &Path,
    enough_bytes: u64,
) -> u64 {
    let Some(image_bytes) = storage.measure_unused_images(disk).await else { return 0 };
    if image_bytes >= enough_bytes {
        return image_bytes;
    }
    image_bytes + storage.list_erasable_data(disk).await.iter().map(|data| data.usage.bytes).sum::<u64>()
}

/// Frees space until `measure_shortage` returns zero. Data is erased only if that ends the shortage.
pub async fn reclaim_space(
    storage: &dyn ReclaimableStorage,
    disk: &Path,
    measure_shortage: &(dyn Fn() -> DiskUsage + Sync),
) {
    let is_space_needed = || measure_shortage() != DiskUsage::default();
    if storage.measure_unused_images(disk).await.is_none() {
        return;
    }
    storage.remove_unused_images(disk, &is_space_needed).await;
    if !is_space_needed() {
        return;
    }
    let _erasure = ERASURE_LOCK.lock().await;
    // The selection is fixed in advance, because Btrfs and XFS report freed space only later.
    for data in select_needed_data(storage.list_erasable_data(disk).await, measure_shortage()) {
        if is_space_needed() {
            storage.erase_data(data).await;
        }
    }
}

/// Returns the data that ends a shortage, or nothing if all of it is too small. Later entries are spared first, and no
/// entry is selected if the other selected entries suffice.
pub fn select_needed_data(mut data: Vec<ErasableData>, shortage: DiskUsage) -> Vec<ErasableData> {
    let is_enough = |usage| usage_beyond(shortage, usage) == DiskUsage::default();
    let mut selected = DiskUsage::default();
    data.iter().for_each(|entry| selected += entry.usage);
    if !is_enough(selected) {
        return Vec::new();
    }
    for index in (0..data.len()).rev() {
        let others = usage_beyond(selected, data[index].usage);
        if is_enough(others) {
            data.remove(index);
            selected = others;
        }
    }
    data
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    fn deleted_volume(bytes: u64) -> ErasableData {
        ErasableData { path: PathBuf::new(), usage: crate::one_file(bytes), is_default_copy: false }
    }

    #[test]
    fn oldest_data_is_selected_unless_the_other_selected_data_suffices() {
        for (sizes, bytes, expected) in [
            (&[1, 700][..], 15, &[700][..]),
            (&[20, 700], 15, &[20]),
            (&[1, 10, 2, 10, 700], 20, &[10, 10]),
            (&[1, 10], 15, &[]),
        ] {
            let selected = select_needed_data(
                sizes.iter().copied().map(deleted_volume).collect(),
                DiskUsage { bytes, inodes: 0 },
            );
            assert_eq!(Vec::from_iter(selected.iter().map(|data| data.usage.bytes)), expected);
        }
    }

    /// Has two images and three deleted volumes, each with ten bytes and one inode.
    #[derive(Default)]
    struct FakeStorage {
        removed_images: Mutex<u64>,
        erased_volumes: Mutex<u64>,
        is_starting: bool,
    }

    #[async_trait::async_trait]
    impl ReclaimableStorage for FakeStorage {
        fn eviction_threshold(&self, _: &Path, _: u64) -> u64 {
            0
        }

        async fn measure_unused_images(&self, _: &Path) -> Option<u64> {
            (!self.is_starting).then(|| (2 - *self.removed_images.lock()) * 10)
        }

        async fn remove_unused_images(&self, _: &Path, is_space_needed: &(dyn Fn() -> bool + Sync)) {
            while is_space_needed() && *self.removed_images.lock() < 2 {
                *self.removed_images.lock() += 1;
            }
        }

        async fn list_erasable_data(&self, _: &Path) -> Vec<ErasableData> {
            (*self.erased_volumes.lock()..3).map(|_| deleted_volume(10)).collect()
        }

        async fn erase_data(&self, _: ErasableData) {
            tokio::task::yield_now().await;
            *self.erased_volumes.lock() += 1;
        }
    }

    impl FakeStorage {
        /// Returns the numbers of removed images and of erased volumes.
        async fn reclaim(&self, bytes: u64, inodes: u64) -> (u64, u64) {
            let measure_shortage = || {
                let count = *self.removed_images.lock() + *self.erased_volumes.lock();
                DiskUsage { bytes: bytes.saturating_sub(count * 10), inodes: inodes.saturating_sub(count) }
            };
            reclaim_space(self, Path::new("/"), &measure_shortage).await;
            (*self.removed_images.lock(), *self.erased_volumes.lock())
        }
    }

    #[tokio::test]
    async fn volumes_are_erased_after_images_and_only_if_that_is_enough() {
        for (count, expected) in
            [(0, (0, 0)), (1, (1, 0)), (2, (2, 0)), (3, (2, 1)), (5, (2, 3)), (6, (2, 0))]
        {
            assert_eq!(FakeStorage::default().reclaim(count * 10, 0).await, expected);
            assert_eq!(FakeStorage::default().reclaim(0, count).await, expected);
        }
    }

    #[tokio::test]
    async fn nothing_is_erased_before_the_unused_images_are_known() {
        assert_eq!(FakeStorage { is_starting: true, ..FakeStorage::default() }.reclaim(30, 0).await, (0, 0));
    }

    #[tokio::test]
    async fn concurrent_requests_erase_one_volume() {
        let storage = FakeStorage::default();
        assert_eq!(tokio::join!(storage.reclaim(25, 0), storage.reclaim(25, 0)), ((2, 1), (2, 1)));
    }

    #[tokio::test]
    async fn late_report_of_free_space_costs_no_further_volume() {
        let storage = FakeStorage::default();
        reclaim_space(&storage, Path::new("/"), &|| DiskUsage { bytes: 5, inodes: 0 }).await;
        assert_eq!(*storage.erased_volumes.lock(), 1);
    }
}
