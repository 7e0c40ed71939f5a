//! Offers the node's unused images, default copies and deleted volumes to the crate `disk-space`, which decides when they go.

use std::path::Path;

use disk_space::{ErasableData, ReclaimableStorage, device_of};

use super::image_gc::{is_image_collectable, remove_unused_images};
use super::image_usage::find_pods_by_image;
use super::signal::EvictionSignal;
use crate::node::local_node::LocalNode;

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

    async fn list_erasable_data(&self, disk: &Path) -> Vec<ErasableData> {
        let Some(service) = self.copy_service.lock().upgrade() else { return Vec::new() };
        service.list_erasable_data(disk).await
    }

    async fn erase_data(&self, data: ErasableData) {
        let Some(service) = self.copy_service.lock().upgrade() else { return };
        service.erase_to_make_room(data).await;
    }
}
