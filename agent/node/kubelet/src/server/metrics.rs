//! Serves Prometheus metrics with the names and labels of upstream and cAdvisor, so that existing rules and
//! dashboards work. Metrics that would need additional measurements are left out.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use csi::VolumeUsage;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};
use runtime::{CgroupUsage, RuntimeContainer};

use crate::container::resource_limits;
use crate::container::spec::label;
use crate::node::local_node::LocalNode;
use crate::node::machine_info::MachineInfo;
use crate::node::stats;

const NANOS_PER_SECOND: f64 = 1e9;

fn metrics_response(text: MetricsText) -> Response {
    ([(CONTENT_TYPE, MetricsText::CONTENT_TYPE)], text.into_string()).into_response()
}

/// Selects one value of a container's resource usage.
type UsageSelector = fn(&CgroupUsage) -> u64;

struct RunningContainer {
    container: RuntimeContainer,
    usage: CgroupUsage,
}

impl RunningContainer {
    fn runtime_label(&self, name: &str) -> &str {
        self.container.labels.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Returns the labels of a container in `/metrics/resource`.
    fn resource_labels(&self) -> String {
        let (container, namespace, pod) = (
            self.runtime_label(label::CONTAINER_NAME_LABEL),
            self.runtime_label(label::POD_NAMESPACE_LABEL),
            self.runtime_label(label::POD_NAME_LABEL),
        );
        format_labels(&[("container", container), ("namespace", namespace), ("pod", pod)])
    }

    /// Returns the labels of a container in `/metrics/cadvisor`.
    fn cadvisor_labels(&self) -> String {
        let cgroup_path = stats::container_cgroup_path(&self.container);
        let cadvisor_pairs = [
            ("id", cgroup_path.as_str()),
            ("image", self.runtime_label(label::IMAGE_ID_LABEL)),
            ("name", &self.container.id),
        ];
        format!("{},{}", self.resource_labels(), format_labels(&cadvisor_pairs))
    }
}

async fn list_running_containers(node: &LocalNode) -> Vec<RunningContainer> {
    let mut running_containers = Vec::new();
    for container in node.runtime.list_containers().await.into_iter().filter(|c| c.exit.is_none()) {
        if let Ok(usage) = node.runtime.get_cgroup_usage(&stats::container_cgroup_path(&container)).await {
            running_containers.push(RunningContainer { container, usage });
        }
    }
    running_containers
}

/// Serves `/metrics`: the kubelet's own metrics.
pub(super) async fn serve_kubelet_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let running_count = node.runtime.list_containers().await.into_iter().filter(|c| c.exit.is_none()).count();
    let single_sample = |value: usize| [(String::new(), value as f64)];
    let mut text = MetricsText::default();
    let name = format_labels(&[("node", &node.config.node_name)]);
    text.append_metric(
        MetricDescriptor::gauge("kubelet_node_name", "The node's name. The count is always 1."),
        [(name, 1.0)],
    );
    text.append_metric(
        MetricDescriptor::gauge("kubelet_running_pods", "Pods that this node runs."),
        single_sample(node.pods().len()),
    );
    let state = [(format_labels(&[("container_state", "running")]), running_count as f64)];
    text.append_metric(MetricDescriptor::gauge("kubelet_running_containers", "Containers by state."), state);
    append_volume_metrics(&node, &mut text).await;
    metrics_response(text)
}

/// Selects one value of a volume's usage, if it is known.
type VolumeSelector = fn(&VolumeUsage) -> Option<i64>;

async fn append_volume_metrics(node: &LocalNode, text: &mut MetricsText) {
    // Pods that share a claim must not repeat its samples.
    let mut claims = BTreeMap::new();
    for pod in node.pods() {
        for usage in crate::volumes::usage::list_volume_usage(node, &pod).await {
            let (Some(namespace), Some(claim)) = (&pod.metadata.namespace, &usage.claim) else { continue };
            claims
                .insert(format_labels(&[("namespace", namespace), ("persistentvolumeclaim", claim)]), usage);
        }
    }
    let metrics: [(&str, &str, VolumeSelector); 6] = [
        ("kubelet_volume_stats_capacity_bytes", "Size of the volume.", |usage| Some(usage.bytes?.capacity)),
        ("kubelet_volume_stats_used_bytes", "Used space of the volume.", |usage| Some(usage.bytes?.used)),
        ("kubelet_volume_stats_available_bytes", "Free space of the volume.", |usage| {
            Some(usage.bytes?.available)
        }),
        ("kubelet_volume_stats_inodes", "Inodes of the volume.", |usage| Some(usage.inodes?.capacity)),
        ("kubelet_volume_stats_inodes_used", "Used inodes of the volume.", |usage| Some(usage.inodes?.used)),
        ("kubelet_volume_stats_inodes_free", "Free inodes of the volume.", |usage| {
            Some(usage.inodes?.available)
        }),
    ];
    for (name, help, select) in metrics {
        let samples =
            claims.iter().filter_map(|(labels, usage)| Some((labels.clone(), select(usage)? as f64)));
        text.append_metric(MetricDescriptor::gauge(name, help), samples);
    }
}

/// Serves `/metrics/resource`: CPU and memory of the node, its pods and containers.
pub(super) async fn serve_resource_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let containers = list_running_containers(&node).await;
    let machine = MachineInfo::read_without_blocking(&node.config).await;
    let used_bytes = machine.used_memory_bytes;
    let mut pods = Vec::new();
    for pod in node.pods() {
        let cgroup_path = resource_limits::pod_cgroup_path(pod.spec.as_ref(), &pod.uid().unwrap_or_default());
        if let Ok(usage) = node.runtime.get_cgroup_usage(&cgroup_path).await {
            pods.push((
                format_labels(&[
                    ("namespace", &pod.namespace().unwrap_or_default()),
                    ("pod", &pod.name_any()),
                ]),
                usage,
            ));
        }
    }
    let cpu = "Cumulative cpu time consumed in core-seconds";
    let memory = "Current working set in bytes";
    let mut text = MetricsText::default();
    text.append_metric(
        MetricDescriptor::counter("node_cpu_usage_seconds_total", cpu),
        [(String::new(), stats::machine_cpu_nanos() as f64 / NANOS_PER_SECOND)],
    );
    text.append_metric(
        MetricDescriptor::gauge("node_memory_working_set_bytes", memory),
        [(String::new(), used_bytes as f64)],
    );
    let pod_samples = |value: fn(&CgroupUsage) -> f64| {
        pods.iter().map(move |(labels, usage)| (labels.clone(), value(usage)))
    };
    text.append_metric(
        MetricDescriptor::counter("pod_cpu_usage_seconds_total", cpu),
        pod_samples(cpu_seconds),
    );
    text.append_metric(
        MetricDescriptor::gauge("pod_memory_working_set_bytes", memory),
        pod_samples(|usage| usage.working_set_bytes as f64),
    );
    text.append_metric(
        MetricDescriptor::counter("container_cpu_usage_seconds_total", cpu),
        containers.iter().map(|c| (c.resource_labels(), cpu_seconds(&c.usage))),
    );
    text.append_metric(
        MetricDescriptor::gauge("container_memory_working_set_bytes", memory),
        containers.iter().map(|c| (c.resource_labels(), c.usage.working_set_bytes as f64)),
    );
    text.append_metric(
        MetricDescriptor::gauge("container_start_time_seconds", "Start time since the epoch in seconds"),
        containers.iter().filter_map(|c| Some((c.resource_labels(), start_time_seconds(&c.container)?))),
    );
    text.append_metric(
        MetricDescriptor::gauge("resource_scrape_error", "1 if there was an error"),
        [(String::new(), 0.0)],
    );
    metrics_response(text)
}

fn cpu_seconds(usage: &CgroupUsage) -> f64 {
    usage.cpu_nanos as f64 / NANOS_PER_SECOND
}

fn start_time_seconds(container: &RuntimeContainer) -> Option<f64> {
    let start: jiff::Timestamp = container.started_at.as_deref()?.parse().ok()?;
    Some(start.as_millisecond() as f64 / 1e3)
}

/// Serves `/metrics/cadvisor`: metrics that upstream's kubelet gets from cAdvisor.
pub(super) async fn serve_cadvisor_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let containers = list_running_containers(&node).await;
    let machine = MachineInfo::read_without_blocking(&node.config).await;
    let mut text = MetricsText::default();
    text.append_metric(
        MetricDescriptor::gauge("machine_cpu_cores", "Number of logical CPU cores."),
        [(String::new(), machine.cpus as f64)],
    );
    text.append_metric(
        MetricDescriptor::gauge("machine_memory_bytes", "Memory of the machine."),
        [(String::new(), machine.memory_bytes as f64)],
    );
    text.append_metric(
        MetricDescriptor::counter(
            "container_cpu_usage_seconds_total",
            "Cumulative cpu time consumed in seconds.",
        ),
        containers.iter().map(|c| (format!("{},cpu=\"total\"", c.cadvisor_labels()), cpu_seconds(&c.usage))),
    );
    let sizes: [(&str, &str, UsageSelector); 5] = [
        ("container_memory_working_set_bytes", "Current working set in bytes.", |usage| {
            usage.working_set_bytes
        }),
        ("container_memory_usage_bytes", "Current memory usage in bytes, all of it.", |usage| {
            usage.memory_usage_bytes
        }),
        ("container_memory_rss", "Size of RSS in bytes.", |usage| usage.anonymous_memory_bytes),
        ("container_memory_cache", "Number of bytes of page cache memory.", |usage| usage.page_cache_bytes),
        ("container_processes", "Number of processes running inside the container.", |usage| usage.pids),
    ];
    for (name, help, value) in sizes {
        text.append_metric(
            MetricDescriptor::gauge(name, help),
            containers.iter().map(|c| (c.cadvisor_labels(), value(&c.usage) as f64)),
        );
    }
    text.append_metric(
        MetricDescriptor::gauge(
            "container_start_time_seconds",
            "Start time of the container since unix epoch in seconds.",
        ),
        containers.iter().filter_map(|c| Some((c.cadvisor_labels(), start_time_seconds(&c.container)?))),
    );
    let network_counters: Vec<(String, [u64; 8])> =
        node.pods().iter().flat_map(|pod| read_network_counters(pod, &containers)).collect();
    for (index, name) in NETWORK_COUNTERS.iter().enumerate() {
        let name = format!("container_network_{name}_total");
        let samples =
            network_counters.iter().map(|(labels, counters)| (labels.clone(), counters[index] as f64));
        text.append_metric(
            MetricDescriptor::counter(&name, "Cumulative count of the pod's network."),
            samples,
        );
    }
    metrics_response(text)
}

/// Metric names for fields 0 to 3 and 8 to 11 of an interface in `/proc/net/dev`.
const NETWORK_COUNTERS: [&str; 8] = [
    "receive_bytes",
    "receive_packets",
    "receive_errors",
    "receive_packets_dropped",
    "transmit_bytes",
    "transmit_packets",
    "transmit_errors",
    "transmit_packets_dropped",
];

/// Reads the counters of all interfaces in a pod's network namespace, with their labels. Any process of the
/// pod gives access to them.
fn read_network_counters(pod: &Pod, running_containers: &[RunningContainer]) -> Vec<(String, [u64; 8])> {
    let has_own_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    let uid = pod.uid().unwrap_or_default();
    let pid = running_containers
        .iter()
        .find(|c| has_own_network && c.runtime_label(label::POD_UID_LABEL) == uid)
        .and_then(|c| c.container.pid);
    let text =
        pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/net/dev")).ok()).unwrap_or_default();
    let interface_sample = |line: &str| {
        let (name, counters) = parse_interface_counters(line).filter(|(name, _)| *name != "lo")?;
        let (namespace, pod) = (pod.namespace().unwrap_or_default(), pod.name_any());
        Some((format_labels(&[("interface", name), ("namespace", &namespace), ("pod", &pod)]), counters))
    };
    text.lines().filter_map(interface_sample).collect()
}

fn parse_interface_counters(line: &str) -> Option<(&str, [u64; 8])> {
    let (name, rest) = line.split_once(':')?;
    let fields: Vec<u64> = rest.split_whitespace().map_while(|field| field.parse().ok()).collect();
    let receive_counters = fields.get(..4)?;
    let transmit_counters = fields.get(8..12)?;
    Some((name.trim(), [receive_counters, transmit_counters].concat().try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_counters_are_parsed() {
        let line = "  eth0: 1296 16 1 2 0 0 0 3 4096 17 5 6 0 0 0 0";
        assert_eq!(parse_interface_counters(line), Some(("eth0", [1296, 16, 1, 2, 4096, 17, 5, 6])));
        assert_eq!(parse_interface_counters("Inter-|   Receive"), None);
        assert_eq!(parse_interface_counters(" face |bytes    packets: x"), None);
    }
}
