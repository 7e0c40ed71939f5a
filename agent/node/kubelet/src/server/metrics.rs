//! Serves Prometheus metrics with the names and labels of upstream and cAdvisor, so that existing rules and
//! dashboards work. A value that is unknown has no sample.

mod cadvisor;
mod resource;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use csi::VolumeUsage;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};

use crate::metrics::proc_files::AgentProcessStats;
use crate::metrics::workload_usage::read_claim_usage;
use crate::node::local_node::LocalNode;

pub(super) use cadvisor::serve_cadvisor_metrics;
pub(super) use resource::serve_resource_metrics;

fn metrics_response(text: MetricsText) -> Response {
    ([(CONTENT_TYPE, MetricsText::CONTENT_TYPE)], text.into_string()).into_response()
}

fn nanos_to_seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

fn seconds_since_epoch(time: Timestamp) -> f64 {
    time.as_millisecond() as f64 / 1e3
}

/// Appends a metric without labels, which has a sample if the value is known.
fn append_optional_value(text: &mut MetricsText, metric: MetricDescriptor<'_>, value: Option<f64>) {
    text.append_metric(metric, value.map(|value| (String::new(), value)));
}

/// Serves `/metrics`: the kubelet's own metrics.
pub(super) async fn serve_kubelet_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let mut text = MetricsText::default();
    text.append_metric(
        MetricDescriptor::gauge("kubelet_node_name", "The node's name. The count is always 1."),
        [(format_labels(&[("node", &node.config.node_name)]), 1.0)],
    );
    let version = node.config.kubernetes_version.as_str();
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) = (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default());
    text.append_metric(
        MetricDescriptor::gauge("kubernetes_build_info", "The version of Kubernetes. The value is always 1."),
        [(format_labels(&[("git_version", version), ("major", major), ("minor", minor)]), 1.0)],
    );
    append_workload_counts(&node, &mut text).await;
    node.counters.append_to(&mut text);
    append_volume_metrics(&node, &mut text).await;
    let expiry = *node.config.certificate_expiry.borrow();
    for (name, expires_at) in [
        ("kubelet_certificate_manager_client_ttl_seconds", expiry.client),
        ("kubelet_certificate_manager_server_ttl_seconds", expiry.server),
    ] {
        let seconds = expires_at.map(|time| (time - Timestamp::now().as_second()) as f64);
        append_optional_value(
            &mut text,
            MetricDescriptor::gauge(name, "Time until the certificate expires."),
            seconds,
        );
    }
    append_process_metrics(sys::run_blocking(AgentProcessStats::read).await, &mut text);
    metrics_response(text)
}

async fn append_workload_counts(node: &LocalNode, text: &mut MetricsText) {
    let (sandboxes, containers) = (node.runtime.list_sandboxes().await, node.runtime.list_containers().await);
    text.append_value(
        MetricDescriptor::gauge("kubelet_running_pods", "Pods with a sandbox."),
        sandboxes.len() as f64,
    );
    let exited_count = containers.iter().filter(|container| container.exit.is_some()).count();
    let states = [("running", containers.len() - exited_count), ("exited", exited_count)];
    text.append_metric(
        MetricDescriptor::gauge("kubelet_running_containers", "Containers by state."),
        states.map(|(state, count)| (format_labels(&[("container_state", state)]), count as f64)),
    );
    let pods = node.active_pods();
    let count_volumes =
        |pod: &Arc<Pod>| pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).count();
    // A pod gets its sandbox after its volumes are mounted.
    let pods_with_volumes =
        pods.iter().filter(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| sandboxes.contains(uid)));
    let states: [(&str, usize); 2] = [
        ("desired_state_of_world", pods.iter().map(count_volumes).sum()),
        ("actual_state_of_world", pods_with_volumes.map(count_volumes).sum()),
    ];
    text.append_metric(
        MetricDescriptor::gauge(
            "volume_manager_total_volumes",
            "Volumes that pods need, and that are mounted.",
        ),
        states.map(|(state, count)| (format_labels(&[("state", state)]), count as f64)),
    );
}

fn append_process_metrics(process: Option<AgentProcessStats>, text: &mut MetricsText) {
    append_optional_value(
        text,
        MetricDescriptor::counter("process_cpu_seconds_total", "CPU time of the agent."),
        process.map(|process| nanos_to_seconds(process.cpu_nanos)),
    );
    let max_open_files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    for (name, help, value) in [
        ("process_resident_memory_bytes", "Memory of the agent.", process.map(|p| p.resident_bytes as f64)),
        (
            "process_virtual_memory_bytes",
            "Virtual memory of the agent.",
            process.map(|p| p.virtual_bytes as f64),
        ),
        ("process_open_fds", "Open file descriptors.", process.map(|p| p.open_files as f64)),
        ("process_max_fds", "Limit of open file descriptors.", max_open_files.map(|limit| limit as f64)),
        (
            "process_start_time_seconds",
            "Start time of the agent.",
            process.map(|p| seconds_since_epoch(p.started_at)),
        ),
    ] {
        append_optional_value(text, MetricDescriptor::gauge(name, help), value);
    }
}

/// Selects one value of a volume's usage, if it is known.
type VolumeSelector = fn(&VolumeUsage) -> Option<i64>;

async fn append_volume_metrics(node: &LocalNode, text: &mut MetricsText) {
    let claims = read_claim_usage(node).await;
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
        let samples = claims.iter().filter_map(|(claim, usage)| {
            let labels =
                format_labels(&[("namespace", &claim.namespace), ("persistentvolumeclaim", &claim.name)]);
            Some((labels, select(usage)? as f64))
        });
        text.append_metric(MetricDescriptor::gauge(name, help), samples);
    }
}

/// Serves `/metrics/probes`: the results of the containers' probes.
pub(super) async fn serve_probe_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let mut probes = node.list_probe_counters();
    // Durations have no label for the UID, so the newest pod of a name replaces the others.
    probes.sort_by_key(|(pod, _)| pod.creation_timestamp());
    let (mut results, mut durations) = (Vec::new(), BTreeMap::new());
    for (pod, probe) in &probes {
        let labels = format_labels(&[
            ("container", &probe.container),
            ("namespace", &pod.namespace().unwrap_or_default()),
            ("pod", &pod.name_any()),
            ("probe_type", &format!("{:?}", probe.probe_type)),
        ]);
        for (result, counter) in [("successful", &probe.successes), ("failed", &probe.failures)] {
            let result_labels =
                format_labels(&[("pod_uid", &pod.uid().unwrap_or_default()), ("result", result)]);
            results.push((format!("{labels},{result_labels}"), counter.get() as f64));
        }
        durations.insert(labels, &probe.durations);
    }
    let mut text = MetricsText::default();
    text.append_metric(MetricDescriptor::counter("prober_probe_total", "Probes by result."), results);
    text.append_histograms("prober_probe_duration_seconds", "Time of a probe.", durations);
    metrics_response(text)
}
