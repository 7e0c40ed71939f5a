//! What the node's pods and their claims use, for other parts of the agent and for the kubelet's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use csi::VolumeUsage;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::{DiskIo, StatsDetail};

use crate::metrics::node_stats::read_node_stats;
use crate::node::local_node::LocalNode;
use crate::volumes::usage::list_volume_usage;

/// Identifies a pod or a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WorkloadName {
    pub namespace: String,
    pub name: String,
}

/// The counters of a pod's cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodCgroupUsage {
    pub cpu_nanos: u64,
    /// Includes swap, because compression would otherwise hide a leak, and suggest a limit that is too low.
    pub working_set_bytes: u64,
}

/// The requests of a pod's cgroup to each disk.
#[derive(Clone, Debug)]
pub struct PodDiskIo {
    pub pod: Arc<Pod>,
    pub disks: Vec<DiskIo>,
    /// The first process of each running container.
    pub container_pids: Vec<u32>,
}

pub(crate) async fn read_pod_disk_io(node: &LocalNode) -> Vec<PodDiskIo> {
    let pods = read_node_stats(node, StatsDetail::All).await.pods.into_iter().map(|stats| {
        let container_pids =
            stats.running_containers.iter().filter_map(|stats| stats.container.pid).collect();
        PodDiskIo { pod: stats.pod, disks: stats.cgroup.disk_io, container_pids }
    });
    pods.collect()
}

/// Leaves out the pods for which one of the counters is unknown.
pub(crate) async fn read_pod_usage(node: &LocalNode) -> BTreeMap<WorkloadName, PodCgroupUsage> {
    let pods = read_node_stats(node, StatsDetail::CpuAndMemory).await.pods;
    let usages = pods.into_iter().filter_map(|stats| {
        let (cpu_nanos, working_set_bytes) =
            (stats.cgroup.cpu_nanos?, stats.cgroup.working_set_bytes? + stats.cgroup.swap_bytes.unwrap_or(0));
        let name = WorkloadName { namespace: stats.pod.namespace()?, name: stats.pod.name_any() };
        Some((name, PodCgroupUsage { cpu_nanos, working_set_bytes }))
    });
    usages.collect()
}

/// Returns the last known usage of each mounted claim. A claim that several pods share appears once.
pub(crate) async fn read_claim_usage(node: &LocalNode) -> BTreeMap<WorkloadName, VolumeUsage> {
    let mut claims = BTreeMap::new();
    for pod in node.pods() {
        for usage in list_volume_usage(node, &pod).await {
            let (Some(namespace), Some(name)) = (pod.namespace(), usage.claim.clone()) else { continue };
            claims.insert(WorkloadName { namespace, name }, usage);
        }
    }
    claims
}
