//! Reads the current statistics of the node, its pods and their running containers.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::{CgroupStats, RuntimeContainer, StatsDetail};
use sys::{InterfaceStats, MachineMemory};
use tokio::time::Instant;

use crate::container::resource_limits;
use crate::container::spec::label;
use crate::metrics::proc_files;
use crate::node::local_node::LocalNode;
use crate::node::machine_info::MachineInfo;
use crate::node::stats::{self, CpuUsage};

pub struct NodeStats {
    pub machine: MachineInfo,
    /// The root cgroup, with the machine's values for CPU time, working set, swap and OOM kills.
    pub root: CgroupStats,
    pub cpu_rate: Option<CpuUsage>,
    pub memory: Option<MachineMemory>,
    pub interfaces: Vec<InterfaceStats>,
    pub pods: Vec<PodStats>,
}

pub struct PodStats {
    pub pod: Arc<Pod>,
    pub cgroup_path: String,
    /// Empty if the pod has no cgroup.
    pub cgroup: CgroupStats,
    /// Empty for a pod on the host's network.
    pub interfaces: Vec<InterfaceStats>,
    pub running_containers: Vec<ContainerStats>,
    pub ended_containers: Vec<RuntimeContainer>,
}

pub struct ContainerStats {
    pub container: RuntimeContainer,
    pub cgroup: CgroupStats,
    pub cpu_rate: Option<CpuUsage>,
}

pub fn container_name(container: &RuntimeContainer) -> &str {
    container.labels.get(label::CONTAINER_NAME_LABEL).map(String::as_str).unwrap_or_default()
}

/// Returns empty statistics for a cgroup that does not exist. Pods and containers can end at any time.
pub async fn read_cgroup_stats(node: &LocalNode, cgroup: &str, detail: StatsDetail) -> CgroupStats {
    node.runtime.get_cgroup_stats(Some(cgroup), detail).await.unwrap_or_default()
}

pub async fn read_node_stats(node: &LocalNode, detail: StatsDetail) -> NodeStats {
    let config = node.config.clone();
    let mut root = node.runtime.get_cgroup_stats(None, detail).await.unwrap_or_default();
    let read_machine = move || {
        let (machine, memory) = (MachineInfo::read(&config), MachineMemory::read(Path::new("/proc")));
        root.cpu_nanos = Some(stats::machine_cpu_nanos());
        root.working_set_bytes = Some(machine.used_memory_bytes);
        root.memory_limit_bytes = Some(machine.memory_bytes);
        root.swap_bytes = memory.map(|memory| memory.total_swap_bytes.saturating_sub(memory.free_swap_bytes));
        root.processes = None;
        let mut interfaces = Vec::new();
        if detail == StatsDetail::All {
            (root.oom_kills, interfaces) = (proc_files::read_oom_kills(), proc_files::read_node_interfaces());
        }
        NodeStats { machine, root, cpu_rate: None, memory, interfaces, pods: Vec::new() }
    };
    let mut node_stats = sys::run_blocking(read_machine).await;
    let measure_rate = |nanos| node.cpu_usage_history.machine_usage(Instant::now(), nanos);
    node_stats.cpu_rate = node_stats.root.cpu_nanos.and_then(measure_rate);
    let mut containers = node.runtime.list_containers().await;
    for pod in node.pods() {
        let is_of_pod = |container: &mut RuntimeContainer| {
            container.labels.get(label::POD_UID_LABEL) == pod.metadata.uid.as_ref()
        };
        let own_containers: Vec<RuntimeContainer> = containers.extract_if(.., is_of_pod).collect();
        node_stats.pods.push(read_pod_stats(node, pod, own_containers, detail).await);
    }
    node_stats
}

async fn read_pod_stats(
    node: &LocalNode,
    pod: Arc<Pod>,
    containers: Vec<RuntimeContainer>,
    detail: StatsDetail,
) -> PodStats {
    let (mut running_containers, mut ended_containers) = (Vec::new(), Vec::new());
    for container in containers {
        if container.exit.is_some() {
            ended_containers.push(container);
        } else {
            running_containers.push(read_container_stats(node, container, detail).await);
        }
    }
    let cgroup_path = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &pod.uid().unwrap_or_default());
    let mut cgroup = read_cgroup_stats(node, &cgroup_path, detail).await;
    let container_processes = running_containers.iter().filter_map(|stats| stats.cgroup.processes);
    cgroup.processes = cgroup.processes.map(|own| own + container_processes.sum::<u64>());
    let has_own_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    // Any process of the pod gives access to its network namespace.
    let pid = running_containers.iter().find_map(|stats| stats.container.pid);
    let interfaces = match pid.filter(|_| has_own_network && detail == StatsDetail::All) {
        Some(pid) => sys::run_blocking(move || proc_files::read_interfaces(pid)).await,
        None => Vec::new(),
    };
    PodStats { pod, cgroup_path, cgroup, interfaces, running_containers, ended_containers }
}

async fn read_container_stats(
    node: &LocalNode,
    container: RuntimeContainer,
    detail: StatsDetail,
) -> ContainerStats {
    let now = Instant::now();
    let cgroup = read_cgroup_stats(node, &stats::container_cgroup_path(&container), detail).await;
    let cpu_rate = cgroup.cpu_nanos.and_then(|nanos| {
        node.cpu_usage_history.container_usage(&container.id, now, nanos, stats::container_uptime(&container))
    });
    ContainerStats { container, cgroup, cpu_rate }
}
