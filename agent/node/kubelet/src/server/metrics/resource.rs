//! Serves `/metrics/resource`: CPU, memory and swap of the node, its pods and containers.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use kube_core::ResourceExt;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};
use runtime::{CgroupStats, StatsDetail};

use super::{metrics_response, nanos_to_seconds, seconds_since_epoch};
use crate::container::spec::container_start_time;
use crate::metrics::node_stats::{container_name, read_node_stats};
use crate::node::local_node::LocalNode;

pub(in crate::server) async fn serve_resource_metrics(State(node): State<Arc<LocalNode>>) -> Response {
    let stats = read_node_stats(&node, StatsDetail::CpuAndMemory).await;
    let (mut pods, mut containers, mut start_times) = (Vec::new(), Vec::new(), Vec::new());
    for pod in &stats.pods {
        let pod_labels = format_labels(&[
            ("namespace", &pod.pod.namespace().unwrap_or_default()),
            ("pod", &pod.pod.name_any()),
        ]);
        for running in &pod.running_containers {
            let labels = format!(
                "{},{pod_labels}",
                format_labels(&[("container", container_name(&running.container))])
            );
            let start_time = container_start_time(&running.container);
            start_times.extend(start_time.map(|time| (labels.clone(), seconds_since_epoch(time))));
            containers.push((labels, &running.cgroup));
        }
        pods.push((pod_labels, &pod.cgroup));
    }
    let mut text = MetricsText::default();
    append_usage(&mut text, "node", &[(String::new(), &stats.root)]);
    append_usage(&mut text, "pod", &pods);
    append_usage(&mut text, "container", &containers);
    text.append_metric(
        MetricDescriptor::gauge("container_start_time_seconds", "Start time since the epoch in seconds."),
        start_times,
    );
    text.append_value(
        MetricDescriptor::gauge("resource_scrape_error", "1 if the machine's memory could not be read."),
        f64::from(stats.machine.memory_bytes == 0),
    );
    metrics_response(text)
}

fn append_usage(text: &mut MetricsText, prefix: &str, cgroups: &[(String, &CgroupStats)]) {
    let samples = |select: fn(&CgroupStats) -> Option<f64>| {
        cgroups.iter().filter_map(move |(labels, stats)| Some((labels.clone(), select(stats)?)))
    };
    text.append_metric(
        MetricDescriptor::counter(&format!("{prefix}_cpu_usage_seconds_total"), "CPU time in seconds."),
        samples(|stats| stats.cpu_nanos.map(nanos_to_seconds)),
    );
    text.append_metric(
        MetricDescriptor::gauge(&format!("{prefix}_memory_working_set_bytes"), "Working set in bytes."),
        samples(|stats| Some(stats.working_set_bytes? as f64)),
    );
    text.append_metric(
        MetricDescriptor::gauge(&format!("{prefix}_swap_usage_bytes"), "Used swap in bytes."),
        samples(|stats| Some(stats.swap_bytes? as f64)),
    );
}
