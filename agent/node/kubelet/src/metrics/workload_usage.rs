//! What the node's pods and their claims use, for other parts of the agent and for the kubelet's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::pod::{controller_of, deployment_name};
use csi::VolumeUsage;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use machine_monitor::{EndedContainer, PodCounters, WorkloadKey};
use runtime::{DiskIo, StatsDetail};

use crate::container::resource_limits::pod_memory_limit;
use crate::metrics::node_stats::read_node_stats;
use crate::node::local_node::LocalNode;
use crate::server::read_log_tail;
use crate::state_machine::types::ContainerTermination;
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

/// Remembers the end of a container with its last lines, because the log is deleted with the pod.
pub(crate) async fn record_ended_container(
    node: &LocalNode,
    pod: &Pod,
    name: &str,
    end: &ContainerTermination,
) {
    // Each pod would otherwise displace the failures with its successful init containers.
    let is_main = pod.spec.iter().flat_map(|spec| &spec.containers).any(|container| container.name == name);
    if end.exit_code == 0 && !is_main {
        return;
    }
    let log_path = node.runtime.get_container(&end.container_id).await.map(|container| container.log_path);
    let last_lines = sys::run_blocking(move || log_path.map(|path| read_log_tail(&path)).unwrap_or_default());
    let container = EndedContainer {
        id: end.container_id.clone(),
        node: node.config.node_name.clone(),
        pod: pod.name_any(),
        name: name.to_owned(),
        reason: end.reason.clone(),
        exit_code: end.exit_code,
        finished_at: end.finished_at.map_or_else(sys::unix_now, |time| time.as_second()),
        last_lines: last_lines.await,
    };
    node.workloads.add_ended_container(&workload_of(pod), container);
}

fn workload_of(pod: &Pod) -> WorkloadKey {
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
