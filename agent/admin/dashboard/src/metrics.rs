//! The metrics of the agent's process, the cluster and Raft.

use problem_kinds::ProblemSeverity;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};

use crate::status::DashboardStatus;

/// Resource usage of this process, as far as the kernel reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ProcessUsage {
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) cpu_seconds: Option<f64>,
}

impl ProcessUsage {
    /// Reads `/proc/self`.
    pub(crate) fn read() -> Self {
        let stat = procfs::process::Process::myself().and_then(|process| process.stat()).ok();
        let ticks = stat.as_ref().map(|stat| stat.utime.saturating_add(stat.stime));
        Self {
            resident_bytes: stat.as_ref().map(|stat| stat.rss.saturating_mul(procfs::page_size())),
            cpu_seconds: ticks.map(|ticks| ticks as f64 / procfs::ticks_per_second() as f64),
        }
    }
}

/// Returns the metrics of the agent's process, the cluster and Raft.
pub(crate) fn cluster_metrics(view: &DashboardStatus, usage: ProcessUsage, version: &str) -> MetricsText {
    let mut text = MetricsText::default();
    append_process_metrics(&mut text, usage, version);
    append_object_metrics(&mut text, view);
    append_problem_metrics(&mut text, view);
    append_raft_metrics(&mut text, view);
    text
}

fn append_process_metrics(text: &mut MetricsText, usage: ProcessUsage, version: &str) {
    let build = (format_labels(&[("version", version)]), 1.0);
    text.append_metric(MetricDescriptor::gauge("bramble_build_info", "The version of the agent."), [build]);
    if let Some(bytes) = usage.resident_bytes {
        let help = "Resident memory of the agent.";
        text.append_value(MetricDescriptor::gauge("process_resident_memory_bytes", help), bytes as f64);
    }
    if let Some(seconds) = usage.cpu_seconds {
        text.append_value(
            MetricDescriptor::counter("process_cpu_seconds_total", "CPU time of the agent."),
            seconds,
        );
    }
}

fn append_object_metrics(text: &mut MetricsText, view: &DashboardStatus) {
    let headline = &view.headline;
    let phases = ["Pending", "Running", "Succeeded", "Failed", "Unknown"];
    // Unknown phases are counted as `Unknown`, because the number of label values must be limited.
    let pods_in_phase = |phase: &str| view.phases.get(phase).copied().unwrap_or_default();
    let other_phase_count =
        view.phases.values().sum::<usize>() - phases.iter().map(|phase| pods_in_phase(phase)).sum::<usize>();
    let pods = phases.map(|phase| {
        let count =
            if phase == "Unknown" { pods_in_phase(phase) + other_phase_count } else { pods_in_phase(phase) };
        (format_labels(&[("phase", phase)]), count as f64)
    });
    text.append_metric(MetricDescriptor::gauge("bramble_pods", "Pods by phase."), pods);
    for (name, help, value) in [
        ("bramble_nodes", "Nodes of the cluster.", headline.nodes),
        ("bramble_nodes_ready", "Nodes that are ready.", headline.nodes_ready),
        ("bramble_services", "Services.", view.services.total),
        (
            "bramble_problems",
            "All listed problems. Only the leader counts the faults of other nodes.",
            view.problems.total,
        ),
        (
            "bramble_cluster_stale",
            "1 while these numbers are the last known ones.",
            usize::from(headline.away.is_some()),
        ),
    ] {
        text.append_value(MetricDescriptor::gauge(name, help), value as f64);
    }
}

fn append_problem_metrics(text: &mut MetricsText, view: &DashboardStatus) {
    let severities = [
        ("down", ProblemSeverity::Down),
        ("atRisk", ProblemSeverity::AtRisk),
        ("advice", ProblemSeverity::Advice),
    ];
    let samples = severities.into_iter().flat_map(|(label, severity)| {
        [("false", false), ("true", true)].map(|(muted, is_muted)| {
            let labels = format_labels(&[("severity", label), ("muted", muted)]);
            (labels, view.problem_counts.get(severity, is_muted) as f64)
        })
    });
    text.append_metric(
        MetricDescriptor::gauge("bramble_problems_by_severity", "Listed problems by severity."),
        samples,
    );
}

fn append_raft_metrics(text: &mut MetricsText, view: &DashboardStatus) {
    let raft = &view.raft;
    for (name, help, value) in [
        ("bramble_raft_term", "The current term.", raft.term),
        ("bramble_raft_committed_index", "Highest log index on disk at a majority.", raft.committed),
        ("bramble_raft_applied_index", "Highest log index applied here.", raft.applied),
        ("bramble_raft_last_index", "Last log index on this node.", raft.last_index),
        ("bramble_raft_voters", "Nodes that vote.", raft.voters.len() as u64),
        ("bramble_raft_learners", "Nodes that replicate the log without a vote.", raft.learners.len() as u64),
        ("bramble_raft_has_leader", "1 while there is a leader.", u64::from(raft.leader.is_some())),
        ("bramble_raft_is_leader", "1 on the node that leads.", u64::from(is_this_node_leader(view))),
        (
            "bramble_raft_disk_failed",
            "1 if this node cannot write its disk.",
            u64::from(raft.disk_error.is_some()),
        ),
    ] {
        text.append_value(MetricDescriptor::gauge(name, help), value as f64);
    }
}

fn is_this_node_leader(view: &DashboardStatus) -> bool {
    view.raft.leader.as_ref() == Some(&view.raft.this_node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::raft_status::RaftStatus;

    use crate::filter::RowFilter;
    use api_client::watch::ObjectEvent;
    use compatibility::metrics_docs;
    use problem_ledger::LedgerReport;
    use problems::cluster_cache::ClusterCache;
    use problems::machines::MachineCache;
    use serde_json::json;

    #[test]
    fn samples_have_a_type_and_phase_labels_are_limited() {
        let mut cache = ClusterCache::default();
        for (name, phase) in [("a", "Running"), ("b", "Running"), ("c", "odd\"phase\n")] {
            let pod = json!({ "metadata": { "name": name }, "status": { "phase": phase } });
            cache.pods.apply_event(ObjectEvent::Apply(serde_json::from_value(pod).unwrap()));
        }
        let raft =
            RaftStatus { leader: Some("a".into()), this_node: "a".into(), term: 7, ..RaftStatus::default() };
        let view = DashboardStatus::new(
            &cache,
            &raft,
            &MachineCache::default(),
            &LedgerReport::default(),
            &RowFilter::default(),
        );
        let usage = ProcessUsage { resident_bytes: Some(4096), cpu_seconds: Some(1.5) };
        let text = cluster_metrics(&view, usage, "v1\"x").into_string();
        for line in [
            "bramble_pods{phase=\"Running\"} 2",
            "bramble_pods{phase=\"Unknown\"} 1",
            "bramble_raft_term 7",
            "bramble_raft_is_leader 1",
            "process_resident_memory_bytes 4096",
            "process_cpu_seconds_total 1.5",
            "bramble_build_info{version=\"v1\\\"x\"} 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
    }

    #[test]
    fn documentation_lists_every_metric_of_the_cluster() {
        let raft = RaftStatus::default();
        let view = DashboardStatus::new(
            &ClusterCache::default(),
            &raft,
            &MachineCache::default(),
            &LedgerReport::default(),
            &RowFilter::default(),
        );
        let text = cluster_metrics(&view, ProcessUsage::read(), "v1").into_string();
        metrics_docs::assert_documented("Agent and cluster", &text);
    }

    #[test]
    fn process_usage_is_read_from_procfs() {
        let usage = ProcessUsage::read();
        assert!(usage.resident_bytes.unwrap() > 100_000);
        assert!(usage.cpu_seconds.unwrap() >= 0.0);
    }
}
