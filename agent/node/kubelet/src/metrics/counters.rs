//! Counts what the kubelet has done since the agent started. Buckets and label values are those of upstream.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_text::{Counter, Histogram, MetricDescriptor, MetricsText, format_labels};
use tokio::time::Instant;

use crate::state_machine::types::{ContainerKind, ContainerTermination, ProbeType};

const DEFAULT_BUCKETS: &[f64] = &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];
const POD_START_BUCKETS: &[f64] = &[
    0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0,
    480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
];
const STORAGE_BUCKETS: &[f64] = &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];
const RUNTIME_BUCKETS: &[f64] = &[
    0.005,
    0.0125,
    0.03125,
    0.078125,
    0.1953125,
    0.48828125,
    1.220703125,
    3.0517578125,
    7.62939453125,
    19.073486328125,
    47.6837158203125,
    119.20928955078125,
    298.0232238769531,
    745.0580596923828,
];

/// One counter for each set of labels. Callers use only label values from a small set.
#[derive(Default)]
struct CountersByLabels(Mutex<BTreeMap<String, u64>>);

impl CountersByLabels {
    fn add(&self, labels: &[(&str, &str)], amount: u64) {
        *self.0.lock().entry(format_labels(labels)).or_default() += amount;
    }

    fn append_to(&self, text: &mut MetricsText, name: &str, help: &str) {
        let counters = self.0.lock();
        let samples = counters.iter().map(|(labels, count)| (labels.clone(), *count as f64));
        text.append_metric(MetricDescriptor::counter(name, help), samples);
    }
}

/// One histogram for each set of labels. Callers use only label values from a small set.
struct HistogramsByLabels {
    buckets: &'static [f64],
    histograms: Mutex<BTreeMap<String, Histogram>>,
}

impl HistogramsByLabels {
    fn new(buckets: &'static [f64]) -> Self {
        HistogramsByLabels { buckets, histograms: Mutex::default() }
    }

    fn observe(&self, labels: &[(&str, &str)], duration: Duration) {
        let mut histograms = self.histograms.lock();
        histograms
            .entry(format_labels(labels))
            .or_insert_with(|| Histogram::new(self.buckets))
            .observe(duration);
    }

    fn append_to(&self, text: &mut MetricsText, name: &str, help: &str) {
        let histograms = self.histograms.lock();
        text.append_histograms(
            name,
            help,
            histograms.iter().map(|(labels, histogram)| (labels.clone(), histogram)),
        );
    }
}

/// Why a pod's worker does something.
#[derive(Clone, Copy)]
pub enum PodOperation {
    /// Mounts the volumes, creates the sandbox, or starts a container for the first time.
    Create,
    /// Restarts a container.
    Sync,
    /// Resizes a container.
    Update,
    /// Removes the sandbox and unmounts the volumes.
    Kill,
}

pub struct KubeletCounters {
    evictions: CountersByLabels,
    terminated_containers: CountersByLabels,
    pod_starts: Histogram,
    pod_starts_since_creation: Histogram,
    pod_operations: HistogramsByLabels,
    storage_operations: HistogramsByLabels,
    cgroup_operations: HistogramsByLabels,
    runtime_operations: CountersByLabels,
    runtime_errors: CountersByLabels,
    runtime_durations: HistogramsByLabels,
}

impl Default for KubeletCounters {
    fn default() -> Self {
        KubeletCounters {
            evictions: CountersByLabels::default(),
            terminated_containers: CountersByLabels::default(),
            pod_starts: Histogram::new(POD_START_BUCKETS),
            pod_starts_since_creation: Histogram::new(POD_START_BUCKETS),
            pod_operations: HistogramsByLabels::new(DEFAULT_BUCKETS),
            storage_operations: HistogramsByLabels::new(STORAGE_BUCKETS),
            cgroup_operations: HistogramsByLabels::new(DEFAULT_BUCKETS),
            runtime_operations: CountersByLabels::default(),
            runtime_errors: CountersByLabels::default(),
            runtime_durations: HistogramsByLabels::new(RUNTIME_BUCKETS),
        }
    }
}

impl KubeletCounters {
    /// Starts the series of a signal at zero, because Prometheus' `rate` would miss the first eviction.
    pub fn register_eviction_signal(&self, signal: &str) {
        self.evictions.add(&[("eviction_signal", signal)], 0);
    }

    pub fn count_eviction(&self, signal: &str) {
        self.evictions.add(&[("eviction_signal", signal)], 1);
    }

    pub fn count_termination(&self, kind: ContainerKind, termination: &ContainerTermination) {
        let container_type = match kind {
            ContainerKind::Init | ContainerKind::Sidecar => "init_container",
            ContainerKind::Main => "container",
            ContainerKind::Ephemeral => "ephemeral_container",
        };
        let exit_code = termination.exit_code.to_string();
        let labels =
            [("container_type", container_type), ("exit_code", &exit_code), ("reason", &termination.reason)];
        self.terminated_containers.add(&labels, 1);
    }

    /// `since_creation` is `None` if the pod has no creation time, or one in the future.
    pub fn observe_pod_start(&self, since_first_seen: Duration, since_creation: Option<Duration>) {
        self.pod_starts.observe(since_first_seen);
        if let Some(duration) = since_creation {
            self.pod_starts_since_creation.observe(duration);
        }
    }

    /// Records an operation that has just ended.
    pub fn observe_pod_operation(&self, operation: PodOperation, started_at: Instant) {
        let name = match operation {
            PodOperation::Create => "create",
            PodOperation::Sync => "sync",
            PodOperation::Update => "update",
            PodOperation::Kill => "kill",
        };
        self.pod_operations.observe(&[("operation_type", name)], started_at.elapsed());
    }

    /// Records an attempt to mount all volumes of a pod that has just ended.
    pub fn observe_volume_mount(&self, has_succeeded: bool, started_at: Instant) {
        let status = if has_succeeded { "success" } else { "fail-unknown" };
        self.storage_operations
            .observe(&[("operation_name", "volume_mount"), ("status", status)], started_at.elapsed());
    }

    pub async fn measure_cgroup_operation<T>(
        &self,
        name: &'static str,
        operation: impl Future<Output = T>,
    ) -> T {
        let started_at = Instant::now();
        let result = operation.await;
        self.cgroup_operations.observe(&[("operation_type", name)], started_at.elapsed());
        result
    }

    pub async fn measure_runtime_operation<T, E>(
        &self,
        name: &'static str,
        operation: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let started_at = Instant::now();
        let result = operation.await;
        let labels = [("operation_type", name)];
        self.runtime_operations.add(&labels, 1);
        self.runtime_errors.add(&labels, result.is_err().into());
        self.runtime_durations.observe(&labels, started_at.elapsed());
        result
    }

    pub fn append_to(&self, text: &mut MetricsText) {
        for (counters, name, help) in [
            (&self.evictions, "kubelet_evictions", "Evicted pods."),
            (
                &self.terminated_containers,
                "kubelet_terminated_containers_total",
                "Containers that have ended.",
            ),
            (&self.runtime_operations, "kubelet_runtime_operations_total", "Operations of the runtime."),
            (
                &self.runtime_errors,
                "kubelet_runtime_operations_errors_total",
                "Failed operations of the runtime.",
            ),
        ] {
            counters.append_to(text, name, help);
        }
        for (histograms, name, help) in [
            (&self.pod_operations, "kubelet_pod_worker_duration_seconds", "Time of an operation on a pod."),
            (
                &self.storage_operations,
                "storage_operation_duration_seconds",
                "Time to mount a pod's volumes.",
            ),
            (&self.cgroup_operations, "kubelet_cgroup_manager_duration_seconds", "Time to change a cgroup."),
            (
                &self.runtime_durations,
                "kubelet_runtime_operations_duration_seconds",
                "Time of a runtime operation.",
            ),
        ] {
            histograms.append_to(text, name, help);
        }
        text.append_histogram(
            "kubelet_pod_start_duration_seconds",
            "Time from the arrival of a pod at the kubelet until it runs.",
            &self.pod_starts,
        );
        text.append_histogram(
            "kubelet_pod_start_total_duration_seconds",
            "Time from the creation of a pod until it runs.",
            &self.pod_starts_since_creation,
        );
    }
}

/// The results of one probe of a container, over all restarts of the container.
pub struct ProbeCounters {
    pub container: String,
    pub probe_type: ProbeType,
    pub successes: Counter,
    pub failures: Counter,
    pub durations: Histogram,
}

impl ProbeCounters {
    pub fn new(container: &str, probe_type: ProbeType) -> Self {
        ProbeCounters {
            container: container.to_owned(),
            probe_type,
            successes: Counter::default(),
            failures: Counter::default(),
            durations: Histogram::new(DEFAULT_BUCKETS),
        }
    }

    pub fn observe(&self, has_succeeded: bool, duration: Duration) {
        let counter = if has_succeeded { &self.successes } else { &self.failures };
        counter.increment();
        self.durations.observe(duration);
    }
}
