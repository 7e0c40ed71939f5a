//! What the node's pods and their claims use, for other parts of the agent and for the kubelet's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::pod::{controller_of, deployment_name};
use csi::VolumeUsage;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use machine_monitor::{PodCounters, WorkloadKey};
use runtime::{DiskIo, StatsDetail};

use crate::container::resource_limits::pod_memory_limit;
use crate::metrics::node_stats::read_node_stats;
use crate::node::local_node::LocalNode;
use crate::volumes::usage::list_volume_usage;

/// Identifies a claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MountedClaimName {
    pub namespace: String,
    pub name: String,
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
pub(crate) async fn read_pod_counters(node: &LocalNode) -> Vec<PodCounters> {
    let pods = read_node_stats(node, StatsDetail::CpuAndMemory).await.pods;
    let counters = pods.into_iter().filter_map(|stats| {
        Some(PodCounters {
            workload: workload_of(&stats.pod),
            name: stats.pod.name_any(),
            cpu_seconds: Duration::from_nanos(stats.cgroup.cpu_nanos?).as_secs_f64(),
            memory_bytes: stats.cgroup.working_set_bytes? + stats.cgroup.swap_bytes.unwrap_or(0),
            memory_limit_bytes: stats.pod.spec.as_ref().and_then(pod_memory_limit).map(i64::unsigned_abs),
        })
    });
    counters.collect()
}

pub(crate) fn workload_of(pod: &Pod) -> WorkloadKey {
    let namespace = pod.namespace().unwrap_or_default();
    // A static pod belongs to its node.
    match (deployment_name(pod), controller_of(&pod.metadata).filter(|owner| owner.kind != "Node")) {
        (Some(name), _) => WorkloadKey::new("Deployment", &namespace, name),
        (None, Some(owner)) => WorkloadKey::new(&owner.kind, &namespace, &owner.name),
        (None, None) => WorkloadKey::new("Pod", &namespace, &pod.name_any()),
    }
}

/// Returns the last known usage of each mounted claim. A claim that several pods share appears once.
pub(crate) async fn read_claim_usage(node: &LocalNode) -> BTreeMap<MountedClaimName, VolumeUsage> {
    let mut claims = BTreeMap::new();
    for pod in node.pods() {
        for usage in list_volume_usage(node, &pod).await {
            let (Some(namespace), Some(name)) = (pod.namespace(), usage.claim.clone()) else { continue };
            claims.insert(MountedClaimName { namespace, name }, usage);
        }
    }
    claims
}
