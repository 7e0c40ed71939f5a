//! Serves `/stats/summary`: what the node, its pods and their containers use, in the format of upstream's summary API.
//! The field `windowSeconds` is an addition: the time over which a CPU rate was measured.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::{Extension, Json};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use resources::encoding::yaml::remove_null_fields;
use runtime::{CgroupStats, PressureStall, StallTime, StatsDetail};
use serde::Deserialize;
use serde_json::{Value, json};
use sys::{DiskUsage, DiskUsageCache, InterfaceStats, measure_disk_usage};

use crate::container::resource_limits::PODS_CGROUP;
use crate::container::spec::container_start_time;
use crate::eviction::FileSystemStats;
use crate::eviction::disk_usage::{container_dir, disk_backed_empty_dirs, log_files};
use crate::metrics::node_stats::{NodeStats, PodStats, container_name, read_cgroup_stats, read_node_stats};
use crate::metrics::proc_files::{self, AgentProcessStats};
use crate::node::local_node::LocalNode;
use crate::node::stats::CpuUsage;
use crate::pod::files::PodDir;
use crate::volumes::usage::list_volume_usage;

const DEFAULT_INTERFACE: &str = "eth0";

type DiskUsageByPath = HashMap<PathBuf, DiskUsage>;
/// All directories share one key, so that one thread measures them and the limit of its time applies to their sum.
pub(super) type DirectorySizeCache = DiskUsageCache<(), Arc<DiskUsageByPath>>;

#[derive(Deserialize)]
pub(super) struct SummaryQuery {
    #[serde(default)]
    only_cpu_and_memory: bool,
}

pub(super) async fn serve_stats_summary(
    State(node): State<Arc<LocalNode>>,
    Extension(disk_usage_cache): Extension<DirectorySizeCache>,
    Query(query): Query<SummaryQuery>,
) -> Json<Value> {
    let detail = if query.only_cpu_and_memory { StatsDetail::CpuAndMemory } else { StatsDetail::All };
    let stats = read_node_stats(&node, detail).await;
    let all_pods = read_cgroup_stats(&node, PODS_CGROUP, detail).await;
    let mut volumes = Vec::new();
    for pod in &stats.pods {
        volumes.push(if query.only_cpu_and_memory {
            Vec::new()
        } else {
            list_volume_usage(&node, &pod.pod).await
        });
    }
    let build_summary = move || {
        let now = Timestamp::now().to_string();
        let mut node_entry = describe_node(&node, &stats, &all_pods, &now);
        let mut pods: Vec<Value> = stats.pods.iter().map(|pod| describe_pod(pod, &now)).collect();
        if detail == StatsDetail::All {
            let storage = StorageReport::read(&node, &stats, &disk_usage_cache, &now);
            storage.add_to_node(&mut node_entry);
            for ((entry, pod), volumes) in pods.iter_mut().zip(&stats.pods).zip(volumes) {
                storage.add_to_pod(entry, pod, &volumes);
            }
        }
        let mut summary = json!({});
        (summary["node"], summary["pods"]) = (node_entry, pods.into());
        // Upstream leaves out what is unknown.
        remove_null_fields(&mut summary);
        summary
    };
    Json(sys::run_blocking(build_summary).await)
}

fn format_time(time: Option<Timestamp>) -> Value {
    time.map(|time| time.to_string()).into()
}

fn describe_node(node: &LocalNode, stats: &NodeStats, all_pods: &CgroupStats, now: &str) -> Value {
    let boot_time = format_time(proc_files::read_boot_time());
    let mut pods_entry = describe_cgroup(all_pods, total_cpu_rate(&stats.pods), now);
    (pods_entry["name"], pods_entry["startTime"]) = ("pods".into(), boot_time.clone());
    let agent_entry = AgentProcessStats::read().map(|agent| {
        let memory = agent.resident_bytes;
        json!({
            "name": "kubelet",
            "startTime": agent.started_at.to_string(),
            "cpu": {"time": now, "usageCoreNanoSeconds": agent.cpu_nanos},
            "memory": {"time": now, "usageBytes": memory, "workingSetBytes": memory},
        })
    });
    let mut entry = describe_cgroup(&stats.root, stats.cpu_rate, now);
    entry["nodeName"] = node.config.node_name.as_str().into();
    entry["startTime"] = boot_time;
    entry["systemContainers"] = agent_entry.into_iter().chain([pods_entry]).collect();
    entry["network"] = describe_network(&stats.interfaces, now);
    if let Some(memory) = stats.memory {
        entry["swap"]["swapAvailableBytes"] = memory.free_swap_bytes.into();
    }
    entry["rlimit"] =
        json!({"time": now, "maxpid": stats.machine.max_pids, "curproc": stats.machine.used_pids});
    entry
}

/// Adds up the CPU rates of the running containers. Returns `None` if one is unknown.
fn total_cpu_rate(pods: &[PodStats]) -> Option<CpuUsage> {
    let rates = pods.iter().flat_map(|pod| &pod.running_containers).map(|container| container.cpu_rate);
    let rates: Vec<CpuUsage> = rates.collect::<Option<_>>()?;
    let window = rates.iter().map(|rate| rate.window).max()?;
    Some(CpuUsage { nanocores: rates.iter().map(|rate| rate.nanocores).sum(), window })
}

fn describe_pod(stats: &PodStats, now: &str) -> Value {
    let pod = &stats.pod;
    let containers = stats.running_containers.iter().map(|running| {
        let mut entry = describe_cgroup(&running.cgroup, running.cpu_rate, now);
        entry["name"] = container_name(&running.container).into();
        entry["startTime"] = format_time(container_start_time(&running.container));
        entry
    });
    let mut entry = describe_cgroup(&stats.cgroup, total_cpu_rate(std::slice::from_ref(stats)), now);
    entry["podRef"] = json!({"name": pod.name_any(), "namespace": pod.namespace(), "uid": pod.uid()});
    entry["startTime"] =
        format_time(pod.status.as_ref().and_then(|status| Some(status.start_time.as_ref()?.0)));
    entry["containers"] = containers.collect();
    entry["network"] = describe_network(&stats.interfaces, now);
    entry["process_stats"] = stats.cgroup.processes.map(|count| json!({"process_count": count})).into();
    entry
}

fn describe_cgroup(stats: &CgroupStats, rate: Option<CpuUsage>, now: &str) -> Value {
    let cpu = stats.cpu_nanos.map(|nanos| {
        json!({
            "time": now,
            "usageCoreNanoSeconds": nanos,
            "usageNanoCores": rate.map(|rate| rate.nanocores),
            "windowSeconds": rate.map(|rate| rate.window.as_secs_f64()),
            "psi": stats.cpu_pressure.map(describe_pressure),
        })
    });
    let memory = stats.working_set_bytes.map(|working_set| {
        json!({
            "time": now,
            "availableBytes": stats.memory_limit_bytes.map(|limit| limit.saturating_sub(working_set)),
            "usageBytes": stats.memory_usage_bytes,
            "workingSetBytes": working_set,
            "rssBytes": stats.anonymous_memory_bytes,
            "pageFaults": stats.page_faults,
            "majorPageFaults": stats.major_page_faults,
            "psi": stats.memory_pressure.map(describe_pressure),
        })
    });
    let io = stats.io_pressure.map(|pressure| json!({"time": now, "psi": describe_pressure(pressure)}));
    let swap = stats.swap_bytes.map(|bytes| json!({"time": now, "swapUsageBytes": bytes}));
    json!({"cpu": cpu, "memory": memory, "io": io, "swap": swap})
}

fn describe_pressure(pressure: PressureStall) -> Value {
    let describe = |StallTime { total_micros, avg10, avg60, avg300 }| json!({"total": total_micros, "avg10": avg10, "avg60": avg60, "avg300": avg300});
    json!({"some": describe(pressure.some), "full": describe(pressure.full)})
}

fn describe_network(interfaces: &[InterfaceStats], now: &str) -> Value {
    let describe = |InterfaceStats { name, received, transmitted }: &InterfaceStats| {
        json!({
            "name": name,
            "rxBytes": received.bytes,
            "rxErrors": received.errors,
            "txBytes": transmitted.bytes,
            "txErrors": transmitted.errors,
        })
    };
    let default = interfaces.iter().max_by_key(|i| (i.name == DEFAULT_INTERFACE, i.received.bytes));
    let Some(mut entry) = default.map(describe) else { return Value::Null };
    entry["time"] = now.into();
    entry["interfaces"] = interfaces.iter().map(describe).collect();
    entry
}

/// Adds the usage of disks to a summary.
struct StorageReport<'a> {
    node: &'a LocalNode,
    file_system: Option<FileSystemStats>,
    /// The sizes of the containers' directories and of emptyDir volumes. New ones are missing.
    directories: Arc<DiskUsageByPath>,
    now: &'a str,
}

impl<'a> StorageReport<'a> {
    fn read(node: &'a LocalNode, stats: &NodeStats, cache: &DirectorySizeCache, now: &'a str) -> Self {
        let mut paths = Vec::new();
        for pod in &stats.pods {
            paths
                .extend(pod.running_containers.iter().map(|running| container_dir(node, &running.container)));
            paths.extend(list_empty_dirs(node, &pod.pod).map(|(_, path)| path));
        }
        let file_system = FileSystemStats::read(&node.config.state_dir);
        let measure = move |(): &()| {
            Arc::new(paths.into_iter().map(|path| (path.clone(), measure_disk_usage(&[path]))).collect())
        };
        let directories = cache.get_and_refresh((), measure).unwrap_or_default();
        StorageReport { node, file_system, directories, now }
    }

    fn add_to_node(&self, entry: &mut Value) {
        let describe = |file_system: &FileSystemStats| {
            let FileSystemStats { bytes, inodes, .. } = file_system;
            let usage = DiskUsage {
                bytes: bytes.capacity.saturating_sub(bytes.available),
                inodes: inodes.capacity.saturating_sub(inodes.available),
            };
            describe_files(file_system, usage, self.now)
        };
        let images = FileSystemStats::read(&self.node.config.state_dir.join("layers"));
        entry["fs"] = self.file_system.as_ref().map(describe).into();
        entry["runtime"] = json!({"imageFs": images.as_ref().map(describe), "containerFs": entry["fs"]});
    }

    fn describe_usage(&self, usage: Option<DiskUsage>) -> Value {
        self.file_system
            .as_ref()
            .zip(usage)
            .map(|(stats, usage)| describe_files(stats, usage, self.now))
            .into()
    }

    fn add_to_pod(&self, entry: &mut Value, stats: &PodStats, claimed_volumes: &[csi::VolumeUsage]) {
        let mut parts = Vec::new();
        for (index, running) in stats.running_containers.iter().enumerate() {
            let rootfs = self.directories.get(&container_dir(self.node, &running.container)).copied();
            let logs = Some(measure_disk_usage(&log_files(&running.container)));
            entry["containers"][index]["rootfs"] = self.describe_usage(rootfs);
            entry["containers"][index]["logs"] = self.describe_usage(logs);
            parts.extend([rootfs, logs]);
        }
        let mut volumes: Vec<Value> =
            claimed_volumes.iter().map(|usage| volume_stats(&stats.pod, usage, self.now)).collect();
        for (name, path) in list_empty_dirs(self.node, &stats.pod) {
            let usage = self.directories.get(&path).copied();
            parts.push(usage);
            let mut volume = self.describe_usage(usage);
            if !volume.is_null() {
                volume["name"] = name.into();
                volumes.push(volume);
            }
        }
        let total = parts.into_iter().try_fold(DiskUsage::default(), |mut total, part| {
            total += part?;
            Some(total)
        });
        entry["ephemeral-storage"] = self.describe_usage(total);
        if !volumes.is_empty() {
            entry["volume"] = volumes.into();
        }
    }
}

/// Returns the names and directories of the emptyDir volumes that are not in memory.
fn list_empty_dirs<'a>(node: &LocalNode, pod: &'a Pod) -> impl Iterator<Item = (&'a str, PathBuf)> + use<'a> {
    let dir = PodDir::new(&node.config.state_dir, &pod.uid().unwrap_or_default());
    pod.spec.iter().flat_map(disk_backed_empty_dirs).map(move |name| (name, dir.volume_dir(name)))
}

/// Describes files by their own usage, and by the size and free space of their file system.
fn describe_files(file_system: &FileSystemStats, usage: DiskUsage, now: &str) -> Value {
    json!({
        "time": now,
        "availableBytes": file_system.bytes.available,
        "capacityBytes": file_system.bytes.capacity,
        "usedBytes": usage.bytes,
        "inodesFree": file_system.inodes.available,
        "inodes": file_system.inodes.capacity,
        "inodesUsed": usage.inodes,
    })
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
