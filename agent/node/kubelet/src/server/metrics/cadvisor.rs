//! Serves `/metrics/cadvisor`: the metrics that upstream's kubelet gets from cAdvisor. They have a series for the
//! root cgroup, for those of the QoS classes, for each pod and for each container.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};
use runtime::{CgroupStats, DiskIo, PressureStall, RuntimeContainer, StatsDetail};
use sys::{InterfaceStats, TrafficCounters};

use super::{append_optional_value, metrics_response, nanos_to_seconds, seconds_since_epoch};
use crate::container::resource_limits::{BEST_EFFORT_CGROUP, BURSTABLE_CGROUP, PODS_CGROUP};
use crate::container::spec::{container_start_time, label};
use crate::eviction::FileSystemStats;
use crate::metrics::node_stats::{NodeStats, container_name, read_cgroup_stats, read_node_stats};
use crate::node::local_node::LocalNode;
use crate::node::stats::container_cgroup_path;

const ROOT_CGROUP: &str = "/";

/// Selects one value, if it is known.
type Selector<T> = fn(&T) -> Option<f64>;

const CGROUP_METRICS: &[(MetricDescriptor<'static>, Selector<CgroupStats>)] = &[
    (MetricDescriptor::counter("container_cpu_cfs_periods_total", "Periods of the CPU quota."), |stats| {
        Some(stats.cpu_throttling?.periods as f64)
    }),
    (MetricDescriptor::counter("container_cpu_cfs_throttled_periods_total", "Throttled periods."), |stats| {
        Some(stats.cpu_throttling?.throttled_periods as f64)
    }),
    (MetricDescriptor::counter("container_cpu_cfs_throttled_seconds_total", "Throttled time."), |stats| {
        Some(nanos_to_seconds(stats.cpu_throttling?.throttled_nanos))
    }),
    (MetricDescriptor::gauge("container_spec_cpu_quota", "CPU quota in microseconds."), |stats| {
        Some(stats.cpu_throttling?.quota_micros as f64)
    }),
    (
        MetricDescriptor::gauge("container_spec_cpu_period", "Period of the CPU quota in microseconds."),
        |stats| Some(stats.cpu_throttling?.period_micros as f64),
    ),
    (MetricDescriptor::gauge("container_spec_memory_limit_bytes", "Memory limit."), |stats| {
        Some(stats.memory_limit_bytes? as f64)
    }),
    (MetricDescriptor::gauge("container_memory_working_set_bytes", "Working set."), |stats| {
        Some(stats.working_set_bytes? as f64)
    }),
    (MetricDescriptor::gauge("container_memory_usage_bytes", "All memory, with caches."), |stats| {
        Some(stats.memory_usage_bytes? as f64)
    }),
    (MetricDescriptor::gauge("container_memory_rss", "Anonymous memory in bytes."), |stats| {
        Some(stats.anonymous_memory_bytes? as f64)
    }),
    (MetricDescriptor::gauge("container_memory_cache", "Page cache in bytes."), |stats| {
        Some(stats.page_cache_bytes? as f64)
    }),
    (MetricDescriptor::gauge("container_memory_swap", "Used swap in bytes."), |stats| {
        Some(stats.swap_bytes? as f64)
    }),
    (MetricDescriptor::counter("container_oom_events_total", "OOM kills."), |stats| {
        Some(stats.oom_kills? as f64)
    }),
    (MetricDescriptor::gauge("container_processes", "Processes."), |stats| Some(stats.processes? as f64)),
    (MetricDescriptor::gauge("container_threads", "Threads."), |stats| Some(stats.threads? as f64)),
];

/// The values of one cgroup with its labels.
struct CgroupSeries {
    labels: String,
    stats: CgroupStats,
    interfaces: Vec<InterfaceStats>,
    started_at: Option<Timestamp>,
}

impl CgroupSeries {
    fn new(path: &str, pod: Option<&Pod>, container: Option<&RuntimeContainer>, stats: CgroupStats) -> Self {
        let labels = cgroup_labels(path, pod, container);
        CgroupSeries { labels, stats, interfaces: Vec::new(), started_at: None }
    }

    fn labels_with(&self, name: &str, value: &str) -> String {
        format!("{},{}", self.labels, format_labels(&[(name, value)]))
    }
}

/// Labels that do not apply to a cgroup are empty, which queries rely on to select pods or containers.
fn cgroup_labels(path: &str, pod: Option<&Pod>, container: Option<&RuntimeContainer>) -> String {
    let image = container.and_then(|container| container.labels.get(label::IMAGE_ID_LABEL));
    format_labels(&[
        ("container", container.map(container_name).unwrap_or_default()),
        ("namespace", &pod.and_then(Pod::namespace).unwrap_or_default()),
        ("pod", &pod.map(Pod::name_any).unwrap_or_default()),
        ("id", path),
        ("image", image.map(String::as_str).unwrap_or_default()),
        ("name", container.map(|container| container.id.as_str()).unwrap_or_default()),
    ])
}

pub(in crate::server) async fn serve_cadvisor_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let stats = read_node_stats(&node, StatsDetail::All).await;
    let mut text = MetricsText::default();
    for (name, help, value) in [
        ("machine_cpu_cores", "Number of logical CPU cores.", Some(stats.machine.cpus)),
        ("machine_memory_bytes", "Memory of the machine.", Some(stats.machine.memory_bytes)),
        (
            "machine_swap_bytes",
            "Swap space of the machine.",
            stats.memory.map(|memory| memory.total_swap_bytes),
        ),
    ] {
        append_optional_value(
            &mut text,
            MetricDescriptor::gauge(name, help),
            value.map(|value| value as f64),
        );
    }
    let mut cgroups = list_cgroup_series(stats);
    for path in [PODS_CGROUP, BURSTABLE_CGROUP, BEST_EFFORT_CGROUP] {
        let stats = read_cgroup_stats(&node, path, StatsDetail::All).await;
        cgroups.push(CgroupSeries::new(
            path,
            None,
            None,
            CgroupStats { processes: None, oom_kills: None, ..stats },
        ));
    }
    // The text is built on a blocking thread, because a node with 100 pods has thousands of samples.
    let append_all = move || {
        append_cgroup_metrics(&mut text, &cgroups);
        append_disk_metrics(&mut text, &cgroups);
        append_file_system_metrics(&mut text, &node.config.state_dir);
        append_pressure_metrics(&mut text, &cgroups);
        append_network_metrics(&mut text, &cgroups);
        text
    };
    metrics_response(sys::run_blocking(append_all).await)
}

fn list_cgroup_series(node: NodeStats) -> Vec<CgroupSeries> {
    let root = CgroupSeries::new(ROOT_CGROUP, None, None, node.root);
    let mut series = vec![CgroupSeries { interfaces: node.interfaces, ..root }];
    for pod in node.pods {
        let container_series = |container: &RuntimeContainer, stats| {
            CgroupSeries::new(&container_cgroup_path(container), Some(&pod.pod), Some(container), stats)
        };
        for running in pod.running_containers {
            let started_at = container_start_time(&running.container);
            series.push(CgroupSeries { started_at, ..container_series(&running.container, running.cgroup) });
        }
        // An OOM kill usually ends the container and removes its cgroup, before a scrape can see the counter.
        for container in &pod.ended_containers {
            if container.exit.as_ref().is_some_and(|exit| exit.oom_killed) {
                series.push(container_series(
                    container,
                    CgroupStats { oom_kills: Some(1), ..CgroupStats::default() },
                ));
            }
        }
        // A pod reports no OOM kills, because cgroup v1 and v2 differ in whether a parent counts the kills of its children.
        let stats = CgroupStats { oom_kills: None, ..pod.cgroup };
        let pod_series = CgroupSeries::new(&pod.cgroup_path, Some(&pod.pod), None, stats);
        series.push(CgroupSeries { interfaces: pod.interfaces, ..pod_series });
    }
    series
}

fn append_cgroup_metrics(text: &mut MetricsText, cgroups: &[CgroupSeries]) {
    text.append_metric(
        MetricDescriptor::counter("container_cpu_usage_seconds_total", "CPU time."),
        cgroups
            .iter()
            .filter_map(|c| Some((c.labels_with("cpu", "total"), nanos_to_seconds(c.stats.cpu_nanos?)))),
    );
    for (metric, select) in CGROUP_METRICS {
        text.append_metric(
            *metric,
            cgroups.iter().filter_map(|c| Some((c.labels.clone(), select(&c.stats)?))),
        );
    }
    text.append_metric(
        MetricDescriptor::gauge("container_start_time_seconds", "Start time since the epoch."),
        cgroups.iter().filter_map(|c| Some((c.labels.clone(), seconds_since_epoch(c.started_at?)))),
    );
}

fn append_disk_metrics(text: &mut MetricsText, cgroups: &[CgroupSeries]) {
    let mut append = |name: &str, help: &str, select: fn(&DiskIo) -> u64| {
        let samples = cgroups.iter().flat_map(|cgroup| {
            let disks = cgroup.stats.disk_io.iter();
            disks.map(move |disk| (cgroup.labels_with("device", &disk.device), select(disk) as f64))
        });
        text.append_metric(MetricDescriptor::counter(name, help), samples);
    };
    append("container_fs_reads_total", "Read requests to a disk.", |disk| disk.reads);
    append("container_fs_reads_bytes_total", "Bytes read from a disk.", |disk| disk.read_bytes);
    append("container_fs_writes_total", "Write requests to a disk.", |disk| disk.writes);
    append("container_fs_writes_bytes_total", "Bytes written to a disk.", |disk| disk.written_bytes);
}

/// Appends the size and usage of the file system with the kubelet's state, as those of the root cgroup.
fn append_file_system_metrics(text: &mut MetricsText, state_dir: &Path) {
    let read = || {
        let device = std::fs::metadata(state_dir).ok()?.dev();
        let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        let device = format_labels(&[("device", &runtime::find_block_device(&number).unwrap_or(number))]);
        Some((
            format!("{},{device}", cgroup_labels(ROOT_CGROUP, None, None)),
            FileSystemStats::read(state_dir)?.bytes,
        ))
    };
    let sample = read();
    text.append_metric(
        MetricDescriptor::gauge("container_fs_limit_bytes", "Size of the node's file system."),
        sample.clone().map(|(labels, bytes)| (labels, bytes.capacity as f64)),
    );
    text.append_metric(
        MetricDescriptor::gauge("container_fs_usage_bytes", "Used space of the node's file system."),
        sample.map(|(labels, bytes)| (labels, bytes.capacity.saturating_sub(bytes.available) as f64)),
    );
}

fn append_pressure_metrics(text: &mut MetricsText, cgroups: &[CgroupSeries]) {
    let mut append = |resource: &str, select: fn(&CgroupStats) -> Option<PressureStall>| {
        let samples = |micros: fn(PressureStall) -> u64| {
            cgroups
                .iter()
                .filter_map(move |c| Some((c.labels.clone(), micros(select(&c.stats)?) as f64 / 1e6)))
        };
        let name = |state: &str| format!("container_pressure_{resource}_{state}_seconds_total");
        text.append_metric(
            MetricDescriptor::counter(&name("waiting"), "Time in which a task waited."),
            samples(|pressure| pressure.some.total_micros),
        );
        text.append_metric(
            MetricDescriptor::counter(&name("stalled"), "Time in which all tasks waited."),
            samples(|pressure| pressure.full.total_micros),
        );
    };
    append("cpu", |stats| stats.cpu_pressure);
    append("memory", |stats| stats.memory_pressure);
    append("io", |stats| stats.io_pressure);
}

fn append_network_metrics(text: &mut MetricsText, cgroups: &[CgroupSeries]) {
    let mut append = |unit: &str, select: fn(&TrafficCounters) -> u64| {
        for (direction, is_received) in [("receive", true), ("transmit", false)] {
            let samples = cgroups.iter().flat_map(|cgroup| {
                cgroup.interfaces.iter().map(move |interface| {
                    let counters = if is_received { &interface.received } else { &interface.transmitted };
                    (cgroup.labels_with("interface", &interface.name), select(counters) as f64)
                })
            });
            let name = format!("container_network_{direction}_{unit}_total");
            text.append_metric(MetricDescriptor::counter(&name, "Traffic of a network interface."), samples);
        }
    };
    append("bytes", |counters| counters.bytes);
    append("packets", |counters| counters.packets);
    append("errors", |counters| counters.errors);
    append("packets_dropped", |counters| counters.dropped_packets);
}
