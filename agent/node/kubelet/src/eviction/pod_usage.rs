//! Measures how much pods and containers use of the resource that runs out.

use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use resources::values::quantity::ResourceQuantity;
use runtime::CgroupUsage;
use sys::{DiskUsage, measure_disk_usage};

use super::message::ContainerUsage;
use super::ranking::PodUsage;
use super::signal::StarvedResource;
use crate::container::resource_limits;
use crate::container::spec::label;
use crate::eviction::disk_usage::{container_files, disk_backed_empty_dirs};
use crate::node::local_node::LocalNode;
use crate::node::stats;
use crate::pod::containers::find_container;
use crate::pod::files::PodDir;

/// Returns how much each pod uses and requests of a resource.
pub(crate) async fn measure_pods(
    node: &LocalNode,
    pods: Vec<Arc<Pod>>,
    resource: StarvedResource,
) -> Vec<PodUsage> {
    let containers = node.runtime.list_containers().await;
    // Pods are ranked by the memory that their eviction frees. Swap on a disk occupies no memory.
    let config = node.config.clone();
    let read_cost = move || config.detect_memory_compressor().map(|zram| zram.cost_of_swapped_byte());
    let swap_weight = sys::run_blocking(read_cost).await.unwrap_or(0.0);
    let mut usages = Vec::new();
    for pod in pods {
        let uid = pod.uid().unwrap_or_default();
        let requested = scheduler::pod_requests(&pod).get(resource.name()).copied().unwrap_or(0);
        let requested = u64::try_from(requested).unwrap_or(0);
        let used = match resource {
            StarvedResource::Memory | StarvedResource::Pids => {
                let cgroup = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &uid);
                let usage = measure_cgroup(node, &cgroup).await;
                if resource == StarvedResource::Pids {
                    usage.pids
                } else {
                    weigh_memory(usage, requested, swap_weight)
                }
            }
            StarvedResource::EphemeralStorage | StarvedResource::Inodes => {
                let pod_containers = containers
                    .iter()
                    .filter(|container| container.labels.get(label::POD_UID_LABEL) == Some(&uid));
                let files = pod_containers.flat_map(|container| container_files(node, container));
                measure_files(files.chain(empty_dirs(node, &pod)).collect(), resource).await
            }
        };
        usages.push(PodUsage { pod, used, requested });
    }
    usages
}

/// Returns how much the containers of a pod use of a resource that containers can request.
pub(crate) async fn measure_containers(
    node: &LocalNode,
    pod: &Pod,
    resource: StarvedResource,
) -> Vec<ContainerUsage> {
    let mut usages = Vec::new();
    for container in node.runtime.list_containers().await {
        let spec = container
            .labels
            .get(label::CONTAINER_NAME_LABEL)
            .and_then(|name| find_container(pod.spec.as_ref()?, name));
        let Some(spec) =
            spec.filter(|_| container.labels.get(label::POD_UID_LABEL) == pod.metadata.uid.as_ref())
        else {
            continue;
        };
        let used = match resource {
            StarvedResource::Memory if container.exit.is_none() => {
                let usage = measure_cgroup(node, &stats::container_cgroup_path(&container)).await;
                usage.working_set_bytes + usage.swapped_bytes
            }
            StarvedResource::EphemeralStorage => {
                measure_files(container_files(node, &container), resource).await
            }
            _ => continue,
        };
        let requests = spec.resources.and_then(|resources| resources.requests).unwrap_or_default();
        let requested = requests.get(resource.name()).and_then(|text| ResourceQuantity::parse(&text.0).ok());
        let requested = requested.unwrap_or(ResourceQuantity::from_value(0));
        usages.push(ContainerUsage { name: spec.name, used, requested });
    }
    usages
}

/// Whether the processes or the tmpfs volumes of a pod still occupy memory.
pub(crate) async fn is_holding_memory(node: &LocalNode, pod: &Pod) -> bool {
    /// The kernel's own caches stay charged to an empty cgroup.
    const MAX_RESIDUE_BYTES: u64 = 4 << 20;
    let cgroup = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &pod.uid().unwrap_or_default());
    let usage = measure_cgroup(node, &cgroup).await;
    usage.working_set_bytes.saturating_sub(usage.active_file_bytes) + usage.swapped_bytes > MAX_RESIDUE_BYTES
}

async fn measure_cgroup(node: &LocalNode, cgroup: &str) -> CgroupUsage {
    // The cgroup does not exist if no container of the pod has started yet.
    node.runtime.get_cgroup_usage(cgroup).await.unwrap_or_default()
}

/// Only the usage over the request shrinks with the weight of swap, so that a compressed leak still exceeds its request.
fn weigh_memory(usage: CgroupUsage, requested: u64, swap_weight: f64) -> u64 {
    let total = usage.working_set_bytes + usage.swapped_bytes;
    if total <= requested {
        return total;
    }
    let occupied = usage.working_set_bytes as f64 + usage.swapped_bytes as f64 * swap_weight;
    requested + ((total - requested) as f64 * (occupied / total as f64)).ceil() as u64
}

async fn measure_files(paths: Vec<PathBuf>, resource: StarvedResource) -> u64 {
    let DiskUsage { bytes, inodes } = sys::run_blocking(move || measure_disk_usage(&paths)).await;
    if resource == StarvedResource::Inodes { inodes } else { bytes }
}

/// Returns the directories of the pod's emptyDir volumes. Those in memory are mounts, which do not count.
fn empty_dirs(node: &LocalNode, pod: &Pod) -> Vec<PathBuf> {
    let dir = PodDir::new(&node.config.state_dir, &pod.uid().unwrap_or_default());
    let names = pod.spec.iter().flat_map(disk_backed_empty_dirs);
    names.map(|name| dir.volume_dir(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compressed_pod_counts_less_but_still_exceeds_its_request() {
        let usage = CgroupUsage { working_set_bytes: 100, swapped_bytes: 200, ..CgroupUsage::default() };
        assert_eq!([0, 200, 400].map(|requested| weigh_memory(usage, requested, 0.25)), [150, 250, 300]);
    }
}
