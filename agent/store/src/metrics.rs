//! Metrics of the store, with etcd's names, so that existing dashboards and alerts work.

use std::time::Duration;

use prometheus_text::{Counter, Histogram, MetricDescriptor, MetricsText};

use crate::disk::space::StoreSpace;
use crate::status::{RaftRole, StoreStatus};

/// Upper bounds in seconds, the same as etcd's. An SD card needs 5 to 50 ms.
const SYNC_BUCKETS: [f64; 14] =
    [0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192];

/// What the threads of the store measure.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    log_sync_duration: Histogram,
    pub(crate) leader_changes: Counter,
}

impl Default for StoreMetrics {
    fn default() -> Self {
        Self { log_sync_duration: Histogram::new(&SYNC_BUCKETS), leader_changes: Counter::default() }
    }
}

impl StoreMetrics {
    /// Records how long the disk needed to store an append to the log.
    pub(crate) fn record_log_sync(&self, duration: Duration) {
        self.log_sync_duration.observe(duration);
    }

    /// `pending_commits` is the number of transactions that wait for a majority.
    pub(crate) fn append_to(
        &self,
        text: &mut MetricsText,
        status: &StoreStatus,
        space: StoreSpace,
        pending_commits: usize,
    ) {
        for (name, help, value) in [
            (
                "etcd_server_has_leader",
                "1 while this node knows a leader.",
                u64::from(status.leader.is_some()),
            ),
            ("etcd_server_is_leader", "1 if this node leads.", u64::from(status.role == RaftRole::Leader)),
            (
                "etcd_server_is_learner",
                "1 if this node replicates the log without a vote.",
                u64::from(status.role == RaftRole::Learner),
            ),
            ("etcd_server_proposals_committed_total", "Last committed entry of the log.", status.committed),
            ("etcd_server_proposals_applied_total", "Last entry that this node has applied.", status.applied),
            ("etcd_server_proposals_pending", "Writes that wait for a majority.", pending_commits as u64),
            ("etcd_mvcc_db_total_size_in_bytes", "Size of the cluster's state.", space.used_bytes),
            (
                "etcd_server_quota_backend_bytes",
                "Quota of the cluster's state.",
                space.quota_bytes.unwrap_or(0),
            ),
        ] {
            text.append_value(MetricDescriptor::gauge(name, help), value as f64);
        }
        let help = "Changes of the leader that this node has seen.";
        let changes = self.leader_changes.get() as f64;
        text.append_value(MetricDescriptor::counter("etcd_server_leader_changes_seen_total", help), changes);
        let help = "Time until an append to the log is on disk.";
        text.append_histogram("etcd_disk_wal_fsync_duration_seconds", help, &self.log_sync_duration);
    }
}

#[cfg(test)]
mod tests {
    use compatibility::metrics_docs;

    use super::*;

    #[test]
    fn documentation_lists_every_metric_of_the_store() {
        let metrics = StoreMetrics::default();
        metrics.record_log_sync(Duration::from_millis(9));
        metrics.leader_changes.increment();
        let status = StoreStatus { role: RaftRole::Leader, leader: Some(1), ..StoreStatus::default() };
        let mut text = MetricsText::default();
        metrics.append_to(&mut text, &status, StoreSpace::default(), 3);
        let text = text.into_string();
        metrics_docs::assert_documented("Raft", &text);
        for line in [
            "etcd_server_is_leader 1",
            "etcd_server_proposals_pending 3",
            "etcd_server_leader_changes_seen_total 1",
            "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.016\"} 1",
        ] {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
    }
}
