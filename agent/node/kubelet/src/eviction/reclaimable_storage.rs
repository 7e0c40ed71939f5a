//! Offers the node's unused images and deleted volumes to the crate `disk-space`, which decides when they go.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use disk_space::{DiskSpaceError, ReclaimableStorage, SpaceNeed, make_room_blocking};
use sys::DiskUsage;

use super::image_gc::{is_image_collectable, remove_unused_images};
use super::image_usage::find_pods_by_image;
use super::signal::EvictionSignal;
use crate::node::local_node::LocalNode;

const VOLUME_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// Each attempt on a full disk counts the files of its deleted volumes.
const FULL_VOLUME_DISK_INTERVAL: Duration = Duration::from_secs(60);

/// Makes room for the writes of pods on the disks of volumes that have no eviction threshold.
pub(crate) async fn watch_volume_disks(node: &Arc<LocalNode>) {
    // Tests without mounts share the disk of the machine.
    if !node.config.can_mount {
        return;
    }
    loop {
        let node = node.clone();
        let make_room = move || {
            let mut pause = VOLUME_DISK_INTERVAL;
            for disk in node.local_volumes.directories.list_parent_directories() {
                if node.eviction_threshold(&disk, u64::MAX) == 0
                    && let Err(DiskSpaceError::Full { .. }) = make_room_blocking(&disk, SpaceNeed::Known(0))
                {
                    pause = FULL_VOLUME_DISK_INTERVAL;
                }
            }
            pause
        };
        tokio::time::sleep(sys::run_blocking(make_room).await).await;
    }
}

fn device_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

fn has_images_on(node: &LocalNode, disk: &Path) -> bool {
    device_of(&node.config.layers_dir()).or_else(|| device_of(&node.config.state_dir)) == device_of(disk)
}

#[async_trait::async_trait]
impl ReclaimableStorage for LocalNode {
    fn eviction_threshold(&self, disk: &Path, capacity: u64) -> u64 {
        if device_of(&self.config.state_dir) == device_of(disk) {
            self.config.eviction.highest_threshold(EvictionSignal::NodefsAvailable, capacity)
        } else if has_images_on(self, disk) {
            self.config.eviction.highest_threshold(EvictionSignal::ImagefsAvailable, capacity)
        } else {
            0
        }
    }

    async fn measure_unused_images(&self, disk: &Path) -> Option<u64> {
        if !has_images_on(self, disk) {
            return Some(0);
        }
        if !self.has_listed_pods() {
            return None;
        }
        let pods_by_image = find_pods_by_image(&*self.runtime, &self.pods()).await;
        let mut images = self.runtime.list_images().await;
        images.retain(|image| is_image_collectable(image) && !pods_by_image.contains_key(&image.id));
        Some(images.iter().map(|image| image.size).sum())
    }

    async fn remove_unused_images(&self, disk: &Path, is_space_needed: &(dyn Fn() -> bool + Sync)) {
        if has_images_on(self, disk) {
            remove_unused_images(self, is_space_needed).await;
        }
    }

    async fn measure_deleted_volumes(&self, disk: &Path) -> Vec<DiskUsage> {
        let (volumes, Some(device)) = (self.local_volumes.clone(), device_of(disk)) else {
            return Vec::new();
        };
        sys::run_blocking(move || volumes.measure_deleted_volumes(device)).await
    }

    async fn erase_oldest_deleted_volume(&self, disk: &Path) {
        let (volumes, Some(device)) = (self.local_volumes.clone(), device_of(disk)) else { return };
        if let Err(error) = sys::run_blocking(move || volumes.erase_oldest_deleted_volume(device)).await {
            tracing::warn!(error = sys::format_error_chain(&error), "cannot erase deleted volume");
        }
    }
}
