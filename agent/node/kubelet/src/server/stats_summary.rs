//! Serves the list of this node's pods, and their CPU and memory usage.

use std::path::Path;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::RuntimeContainer;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::container::resource_limits;
use crate::container::spec::label;
use crate::eviction::FileSystemStats;
use crate::node::local_node::LocalNode;
use crate::node::machine_info::MachineInfo;
use crate::node::stats::{self, CpuUsage};

pub(super) async fn serve_pods(State(node): State<Arc<LocalNode>>) -> Json<Value> {
    let pods: Vec<Arc<Pod>> = node.pods();
    let items: Vec<&Pod> = pods.iter().map(AsRef::as_ref).collect();
    Json(json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
}

/// Serves CPU and memory use of the node, its pods and their containers, and the values that cause evictions. The
/// format is that of upstream's summary API. The field `windowSeconds` is an addition: the time over which a CPU
/// rate was measured.
pub(super) async fn serve_stats_summary(State(node): State<Arc<LocalNode>>) -> Json<Value> {
    let machine = MachineInfo::read_without_blocking(&node.config).await;
    let now = jiff::Timestamp::now().to_string();
    let all_containers = node.runtime.list_containers().await;
    let mut pods = Vec::new();
    for pod in node.pods() {
        let uid = pod.uid().unwrap_or_default();
        let mut containers = Vec::new();
        for container in all_containers
            .iter()
            .filter(|c| c.exit.is_none() && c.labels.get(label::POD_UID_LABEL) == Some(&uid))
        {
            containers.push(container_stats(&node, container, &now).await);
        }
        let reference = json!({"name": pod.name_any(), "namespace": pod.namespace(), "uid": uid});
        let mut pod_entry = json!({"podRef": reference, "containers": containers});
        let volumes = crate::volumes::usage::list_volume_usage(&node, &pod).await;
        if !volumes.is_empty() {
            pod_entry["volume"] = volumes.iter().map(|usage| volume_stats(&pod, usage, &now)).collect();
        }
        let cgroup = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &uid);
        pods.push(add_usage(&now, node.runtime.get_cgroup_usage(&cgroup).await, pod_entry));
    }
    let used_bytes = machine.used_memory_bytes;
    let memory = json!({"time": now, "availableBytes": machine.memory_bytes.saturating_sub(used_bytes), "usageBytes": used_bytes, "workingSetBytes": used_bytes});
    let cpu_nanos = stats::machine_cpu_nanos();
    let mut cpu = json!({"time": now, "usageCoreNanoSeconds": cpu_nanos});
    add_cpu_rate(&mut cpu, node.cpu_usage_history.machine_usage(Instant::now(), cpu_nanos));
    let node_entry = json!({
        "nodeName": node.config.node_name,
        "memory": memory,
        "cpu": cpu,
        "fs": file_system_stats(&node.config.state_dir, &now),
        "runtime": {"imageFs": file_system_stats(&node.config.state_dir.join("layers"), &now)},
        "rlimit": {"time": now, "maxpid": machine.max_pids, "curproc": machine.used_pids},
    });
    Json(json!({"node": node_entry, "pods": pods}))
}

fn volume_stats(pod: &Pod, usage: &csi::VolumeUsage, now: &str) -> Value {
    let mut entry = json!({"name": usage.volume, "time": now});
    if let Some(claim) = &usage.claim {
        entry["pvcRef"] = json!({"name": claim, "namespace": pod.namespace()});
    }
    let fields = [
        (usage.bytes, ["capacityBytes", "usedBytes", "availableBytes"]),
        (usage.inodes, ["inodes", "inodesUsed", "inodesFree"]),
    ];
    for (counts, [capacity, used, available]) in fields {
        if let Some(counts) = counts {
            entry[capacity] = counts.capacity.into();
            entry[used] = counts.used.into();
            entry[available] = counts.available.into();
        }
    }
    entry
}

/// Returns null if the directory does not exist.
fn file_system_stats(path: &Path, now: &str) -> Value {
    let Some(FileSystemStats { bytes, inodes, .. }) = FileSystemStats::read(path) else { return Value::Null };
    json!({
        "time": now,
        "availableBytes": bytes.available,
        "capacityBytes": bytes.capacity,
        "usedBytes": bytes.capacity.saturating_sub(bytes.available),
        "inodesFree": inodes.available,
        "inodes": inodes.capacity,
        "inodesUsed": inodes.capacity.saturating_sub(inodes.available),
    })
}

async fn container_stats(node: &LocalNode, container: &RuntimeContainer, now: &str) -> Value {
    let (time, usage) =
        (Instant::now(), node.runtime.get_cgroup_usage(&stats::container_cgroup_path(container)).await);
    let cpu_nanos = usage.as_ref().map(|usage| usage.cpu_nanos).ok();
    let rate = cpu_nanos.and_then(|cpu_nanos| {
        node.cpu_usage_history.container_usage(
            &container.id,
            time,
            cpu_nanos,
            stats::container_uptime(container),
        )
    });
    let mut entry = add_usage(now, usage, json!({"name": container.labels.get(label::CONTAINER_NAME_LABEL)}));
    if let Some(cpu) = entry.get_mut("cpu") {
        add_cpu_rate(cpu, rate);
    }
    entry
}

fn add_cpu_rate(cpu: &mut Value, rate: Option<CpuUsage>) {
    if let Some(rate) = rate {
        cpu["usageNanoCores"] = rate.nanocores.into();
        cpu["windowSeconds"] = rate.window.as_secs_f64().into();
    }
}

fn add_usage(
    now: &str,
    usage: Result<runtime::CgroupUsage, runtime::RuntimeError>,
    mut entry: Value,
) -> Value {
    if let Ok(usage) = usage {
        entry["cpu"] = json!({"time": now, "usageCoreNanoSeconds": usage.cpu_nanos});
        let memory = usage.working_set_bytes;
        entry["memory"] = json!({"time": now, "usageBytes": memory, "workingSetBytes": memory});
    }
    entry
}
