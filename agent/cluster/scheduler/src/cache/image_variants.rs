//! Remembers which images have no variant for an architecture.
//!
//! The scheduler does not ask registries, so the first pod with an image may go to any node. If the kubelet
//! reports that the image has no variant for the node, other pods with this image avoid nodes of that
//! architecture.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use resources::rules::image::{PullFailure, PullFailureCause};
use tokio::time::Instant;

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::reasons;

pub(crate) const ARCHITECTURE_LABEL: &str = "kubernetes.io/arch";
/// After this time an image is tried again, because its tag may have got a variant in the meantime.
const MISSING_VARIANT_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of remembered images. The oldest one is forgotten first.
const MAX_MISSING_VARIANTS: usize = 256;

/// The times at which kubelets reported missing variants, by image and architecture.
#[derive(Debug, Default)]
pub(crate) struct MissingImageVariants(BTreeMap<(String, String), Instant>);

impl MissingImageVariants {
    pub(crate) fn record_missing_variant(&mut self, image: &str, architecture: &str, now: Instant) {
        self.0.insert((image.to_owned(), architecture.to_owned()), now);
        if self.0.len() > MAX_MISSING_VARIANTS
            && let Some(oldest) = self.0.iter().min_by_key(|(_, time)| **time).map(|(key, _)| key.clone())
        {
            self.0.remove(&oldest);
        }
    }

    /// Returns the nodes for which an image of the pod has no variant, with the reason. If these are all
    /// nodes, none is excluded: the pod then goes to one of them, and its status shows the problem.
    pub(crate) fn excluded_nodes(
        &self,
        pod: &Pod,
        snapshot: &ClusterSnapshot,
        now: Instant,
    ) -> BTreeMap<String, String> {
        let exclusion_reason = |node: &NodeInfo| {
            let architecture = node.labels.get(ARCHITECTURE_LABEL)?;
            let image = container_images(pod).find(|(_, image)| {
                let report_time = self.0.get(&((*image).to_owned(), architecture.clone()));
                report_time
                    .is_some_and(|time| now.saturating_duration_since(*time) < MISSING_VARIANT_LIFETIME)
            });
            image.map(|(_, image)| {
                format!(
                    "{} {architecture}, for which image {image} has no variant",
                    reasons::WRONG_ARCHITECTURE
                )
            })
        };
        let excluded_nodes: BTreeMap<String, String> = snapshot
            .nodes
            .iter()
            .filter_map(|node| Some((node.name.clone(), exclusion_reason(node)?)))
            .collect();
        if excluded_nodes.len() == snapshot.nodes.len() { BTreeMap::new() } else { excluded_nodes }
    }
}

/// Returns the names of a pod's containers with their images.
fn container_images(pod: &Pod) -> impl Iterator<Item = (&str, &str)> {
    let spec = pod.spec.iter();
    let containers = spec.flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    containers.filter_map(|container| Some((container.name.as_str(), container.image.as_deref()?)))
}

/// Returns the images that the kubelet could not pull because they have no variant for the pod's node.
pub(crate) fn images_without_variant(pod: &Pod) -> impl Iterator<Item = &str> {
    let status = pod.status.as_ref();
    let statuses = status.into_iter().flat_map(|s| {
        s.container_statuses.iter().flatten().chain(s.init_container_statuses.iter().flatten())
    });
    let has_missing_variant = |status: &&ContainerStatus| {
        let waiting = status.state.as_ref().and_then(|state| state.waiting.as_ref());
        waiting
            .and_then(|waiting| waiting.message.as_deref())
            .and_then(PullFailure::parse)
            .is_some_and(|failure| failure.cause == PullFailureCause::WrongPlatform)
    };
    statuses.filter(has_missing_variant).filter_map(|status| {
        container_images(pod).find(|(name, _)| *name == status.name).map(|(_, image)| image)
    })
}
