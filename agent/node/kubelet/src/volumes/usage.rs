//! Collects the usage of a pod's persistent volumes, for statistics and metrics.

use csi::{UsageCounts, VolumeUsage, claim_of_volume};
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use local_volumes::UsageAmounts;

use crate::node::local_node::LocalNode;
use crate::pod::files::PodDir;

fn to_counts(UsageAmounts { capacity, used, available }: UsageAmounts) -> Option<UsageCounts> {
    Some(UsageCounts {
        capacity: capacity.try_into().ok()?,
        used: used.try_into().ok()?,
        available: available.try_into().ok()?,
    })
}

/// Returns the last known values, so a slow disk or driver does not delay it.
pub async fn list_volume_usage(node: &LocalNode, pod: &Pod) -> Vec<VolumeUsage> {
    let uid = pod.uid().unwrap_or_default();
    let mut usages = node.csi.volume_usage(&uid);
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let Some(claim) = claim_of_volume(pod, volume) else { continue };
        let (link, volumes) = (
            PodDir::new(&node.config.state_dir, &uid).claimed_volume_link(&volume.name),
            node.local_volumes.clone(),
        );
        if let Some(usage) =
            sys::run_blocking(move || volumes.recent_usage(&std::fs::read_link(link).ok()?)).await
        {
            let (bytes, inodes) = (to_counts(usage.bytes), to_counts(usage.inodes));
            usages.push(VolumeUsage {
                volume: volume.name.clone(),
                claim: Some(claim.claim_name),
                bytes,
                inodes,
            });
        }
    }
    usages
}

/// Returns the names of a pod's claims, each with the path of the link to its local volume.
pub fn list_claim_links(node: &LocalNode, pod: &Pod) -> Vec<(String, std::path::PathBuf)> {
    let directory = PodDir::new(&node.config.state_dir, &pod.uid().unwrap_or_default());
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes
        .filter_map(|volume| {
            Some((claim_of_volume(pod, volume)?.claim_name, directory.claimed_volume_link(&volume.name)))
        })
        .collect()
}
