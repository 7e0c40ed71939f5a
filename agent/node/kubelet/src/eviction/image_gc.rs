//! Removes images that nothing uses when the disk fills up, least recently used first.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::pod::is_pod_finished;
use disk_space::{IMAGE_GC_HIGH_PERCENT, IMAGE_GC_LOW_PERCENT};
use runtime::Image;
use sys::format_size;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::eviction::FileSystemStats;
use crate::eviction::image_usage::{find_pods_by_image, image_references};
use crate::node::local_node::LocalNode;

const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(300);

/// Periodically removes unused images until shut down, if the disk is nearly full.
pub(crate) async fn run_image_gc(node: Arc<LocalNode>, shutdown: CancellationToken) {
    let layers_dir = node.config.layers_dir();
    let is_fuller_than = |percent: u64| {
        FileSystemStats::read(&layers_dir).is_some_and(|stats| {
            let used_bytes = stats.bytes.capacity.saturating_sub(stats.bytes.available);
            used_bytes > stats.bytes.capacity / 100 * percent
        })
    };
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(IMAGE_GC_INTERVAL) => {}
        }
        // Without a need for space, this only updates the times.
        let is_nearly_full = is_fuller_than(IMAGE_GC_HIGH_PERCENT);
        remove_unused_images(&node, || is_nearly_full && is_fuller_than(IMAGE_GC_LOW_PERCENT)).await;
    }
}

/// Removes unused images one after the other, as long as `is_space_needed` returns true.
pub(crate) async fn remove_unused_images(node: &LocalNode, is_space_needed: impl Fn() -> bool) {
    if !node.has_listed_pods() {
        // It is not known yet which images the pods need.
        return;
    }
    let mut last_used = node.image_use_times.lock().await;
    let images = node.runtime.list_images().await;
    let pods_by_image = find_pods_by_image(&*node.runtime, &node.pods()).await;
    let now = Instant::now();
    last_used.retain(|id, _| images.iter().any(|image| image.id == *id));
    for image in &images {
        let last_use = last_used.entry(image.id.clone()).or_insert(now);
        if pods_by_image.contains_key(&image.id) {
            *last_use = now;
        }
    }
    let (mut removed_images, mut freed_bytes) = (0, 0);
    for image in order_removable_images(&images, &last_used) {
        if !is_space_needed() {
            break;
        }
        // This may have changed since the last removal, which takes seconds on an SD card.
        if is_image_needed(node, &image.id).await {
            continue;
        }
        match node.runtime.remove_image(&image.id).await {
            Ok(()) => (removed_images, freed_bytes) = (removed_images + 1, freed_bytes + image.size),
            Err(error) => tracing::debug!(image = image.id, %error, "cannot remove unused image"),
        }
    }
    if removed_images > 0 {
        let freed = format_size(freed_bytes);
        tracing::info!(images = removed_images, freed, "removed unused images to free disk space");
    }
}

/// Whether a pod uses the image, or a user has pinned it.
async fn is_image_needed(node: &LocalNode, id: &str) -> bool {
    find_pods_by_image(&*node.runtime, &node.pods()).await.contains_key(id)
        || node.runtime.list_images().await.iter().any(|image| image.id == id && image.pinned)
        || is_fallback_image(node, id).await
}

/// Whether a pod needs the image while its registry is unreachable. A pull for another namespace can have moved the tag.
async fn is_fallback_image(node: &LocalNode, id: &str) -> bool {
    for pod in node.pods() {
        let spec = pod.spec.as_ref().filter(|_| !is_pod_finished(&pod));
        for reference in spec.map(image_references).unwrap_or_default() {
            // Older records can have replaced passwords, and would keep their images forever.
            let records = node.pull_records.list(&pod, &reference).await;
            if records.iter().rfind(|record| !record.is_refused).is_some_and(|record| record.image_id == id) {
                return true;
            }
        }
    }
    false
}

/// Returns the images that can be removed if nothing uses them, least recently used first.
fn order_removable_images<'a>(images: &'a [Image], last_used: &HashMap<String, Instant>) -> Vec<&'a Image> {
    let mut removable_images: Vec<_> = images.iter().filter(|image| is_image_collectable(image)).collect();
    removable_images.sort_by_key(|image| last_used.get(&image.id).copied());
    removable_images
}

/// Whether an image may be removed when no pod uses it. Pinned images are kept. An image that was loaded manually cannot
/// be pulled again, so it is kept as long as it has a name. It loses its name when a different image with that name is
/// loaded.
pub(crate) fn is_image_collectable(image: &Image) -> bool {
    !image.pinned && !is_manually_loaded(image)
}

fn is_manually_loaded(image: &Image) -> bool {
    // An image without a digest counts as loaded, because older versions of the agent did not record an
    // image's origin.
    (image.loaded || image.digests.is_empty()) && !image.tags.is_empty()
}

#[cfg(test)]
mod tests {
    use api_client::testing::FakeApiServer;
    use serde_json::json;

    use super::*;
    use crate::KubeletConfig;
    use crate::testing::{FakeRuntime, fake_image};

    #[tokio::test(start_paused = true)]
    async fn least_recently_used_images_are_removed_until_space_is_free() {
        let runtime = Arc::new(FakeRuntime::new());
        let client = FakeApiServer::new().client();
        let node = LocalNode::new(KubeletConfig::default(), client, runtime.clone(), runtime.clone());
        let add_image = |name: &str, loaded| {
            runtime.lock_state().images.push(Image { loaded, pinned: name == "pinned", ..fake_image(name) });
        };
        let remaining_images = || -> Vec<String> {
            runtime.lock_state().images.iter().map(|image| image.tags[0].clone()).collect()
        };
        for (name, loaded) in [("old", false), ("needed", false), ("loaded", true), ("pinned", false)] {
            add_image(name, loaded);
        }
        remove_unused_images(&node, || true).await;
        assert_eq!(remaining_images().len(), 4, "the pods are not known yet");
        node.mark_pods_listed();
        remove_unused_images(&node, || false).await;
        tokio::time::advance(Duration::from_secs(1)).await;
        add_image("new", false);
        add_image("newer", false);
        assert_eq!(remaining_images().len(), 6);
        // The pod waits for its other image, so it has no container yet.
        let containers = json!([{"name": "a", "image": "needed"}, {"name": "b", "image": "missing"}]);
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {"containers": containers}});
        let _updates = node.update_pod(&Arc::new(serde_json::from_value(pod).unwrap()));
        remove_unused_images(&node, || runtime.lock_state().images.len() > 5).await;
        assert_eq!(remaining_images(), ["needed", "loaded", "pinned", "new", "newer"]);
        remove_unused_images(&node, || true).await;
        assert_eq!(remaining_images(), ["needed", "loaded", "pinned"]);
    }
}
