//! The metrics of the work queue, with upstream's names. Each controller appears as a queue of its own.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_text::{Histogram, MetricDescriptor, MetricsText, format_labels};

/// Upper bounds in seconds: those of upstream from a millisecond on.
const WAIT_BUCKETS: [f64; 5] = [0.001, 0.01, 0.1, 1.0, 10.0];

/// How many keys each controller has queued, and how long they have waited.
#[derive(Debug, Default)]
pub struct WorkQueueMetrics(Mutex<BTreeMap<&'static str, QueueCounts>>);

#[derive(Debug)]
struct QueueCounts {
    adds: u64,
    depth: u64,
    retries: u64,
    waits: Histogram,
}

impl Default for QueueCounts {
    fn default() -> Self {
        Self { adds: 0, depth: 0, retries: 0, waits: Histogram::new(&WAIT_BUCKETS) }
    }
}

impl WorkQueueMetrics {
    pub(crate) fn record_add(&self, queue: &'static str) {
        let mut queues = self.0.lock();
        let counts = queues.entry(queue).or_default();
        counts.adds += 1;
        counts.depth += 1;
    }

    pub(crate) fn record_pop(&self, queue: &'static str, wait: Duration) {
        let mut queues = self.0.lock();
        let counts = queues.entry(queue).or_default();
        counts.depth = counts.depth.saturating_sub(1);
        counts.waits.observe(wait);
    }

    pub(crate) fn record_retry(&self, queue: &'static str) {
        self.0.lock().entry(queue).or_default().retries += 1;
    }

    /// Appends the metrics of the controllers that have queued a key.
    pub fn append_to(&self, text: &mut MetricsText) {
        let queues = self.0.lock();
        let labeled = || queues.iter().map(|(name, counts)| (format_labels(&[("name", name)]), counts));
        text.append_metric(
            MetricDescriptor::counter("workqueue_adds_total", "Objects that were queued for a reconcile."),
            labeled().map(|(labels, counts)| (labels, counts.adds as f64)),
        );
        text.append_metric(
            MetricDescriptor::gauge("workqueue_depth", "Objects that wait for a reconcile."),
            labeled().map(|(labels, counts)| (labels, counts.depth as f64)),
        );
        text.append_metric(
            MetricDescriptor::counter("workqueue_retries_total", "Reconciles that failed and are repeated."),
            labeled().map(|(labels, counts)| (labels, counts.retries as f64)),
        );
        text.append_histograms(
            "workqueue_queue_duration_seconds",
            "Time that an object waits for its reconcile.",
            labeled().map(|(labels, counts)| (labels, &counts.waits)),
        );
    }
}
