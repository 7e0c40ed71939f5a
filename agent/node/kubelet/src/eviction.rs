//! Keeps the node usable when memory, disk space, inodes or process IDs run out.
//!
//! [`EvictionManager`] reads the signals and passes them to the `pressure_tracker`, which decides on the node's
//! pressure conditions and on the resource to reclaim. If it is the disk, logs, ended containers, unused images, default
//! copies and deleted volumes are removed first. If that is not enough, one pod is evicted, and the signals are read again.
//! Where swap is compressed memory, `compression` runs before each decision about memory.
//! Deleting files from an SD card takes long, so the disk has a manager of its own.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use disk_space::ReclaimableStorage;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use parking_lot::Mutex;
use sys::{DiskUsage, format_size};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::node::kernel_events::KernelEventMonitor;
use crate::node::local_node::LocalNode;
use crate::node::pressure::{EVICTED_REASON, PressureCondition};
use crate::pod::cleanup::remove_dead_containers;
use crate::state_machine::pod_settings::{duration_from_seconds, namespaced_name};
use crate::state_machine::types::PodFailure;

mod compression;
mod config;
pub(crate) mod disk_usage;
pub(crate) mod ephemeral_storage;
pub(crate) mod image_commands;
pub(crate) mod image_gc;
pub(crate) mod image_usage;
mod message;
mod pod_usage;
mod pressure_tracker;
mod ranking;
pub(crate) mod reclaimable_storage;
mod signal;

use compression::{CompressionManager, MemoryVerdict};
pub use config::{EvictionConfig, EvictionSettings, EvictionSettingsError};
use pressure_tracker::{ExceededThreshold, PressureTracker};
use ranking::PodUsage;
pub use signal::EvictionSignal;
use signal::StarvedResource;
pub(crate) use signal::{FileSystemStats, ResourceGroup, SignalValue, SignalValues, read_signals};

/// No board that runs Bramble fills its memory or disk faster. The signals are read again before that could
/// happen.
const MAX_BYTES_PER_SECOND: f64 = 1e9;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait if nothing more can be reclaimed. To find out, all files of the pods are counted.
const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long an evicted pod may take to free its resources after its grace period, before the next pod is
/// evicted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const PID_CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The kernel first keeps freed pages in a list for each CPU, where they do not count as available.
const MEMORY_SETTLE_TIME: Duration = Duration::from_secs(1);

type SignalReader = Arc<dyn Fn(ResourceGroup) -> SignalValues + Send + Sync>;

/// A pod that is being evicted.
struct RunningEviction {
    pod: Arc<Pod>,
    resource: StarvedResource,
    is_hard: bool,
    /// From this time on, another pod can be evicted.
    deadline: Instant,
}

/// Evicts pods when a resource of the node runs out, until shut down.
pub(crate) async fn run_eviction_managers(
    node: &Arc<LocalNode>,
    config: &EvictionConfig,
    read_signals: impl Fn(ResourceGroup) -> SignalValues + Send + Sync + 'static,
    shutdown: CancellationToken,
) {
    let read_signals: SignalReader = Arc::new(read_signals);
    let run_manager = |group| {
        EvictionManager::new(node.clone(), config.clone(), group, read_signals.clone()).run(shutdown.clone())
    };
    tokio::join!(run_manager(ResourceGroup::MemoryAndPids), run_manager(ResourceGroup::Disk));
}

/// Reclaims the resources of one group.
struct EvictionManager {
    node: Arc<LocalNode>,
    config: EvictionConfig,
    group: ResourceGroup,
    read_signals: SignalReader,
    tracker: PressureTracker,
    compression: Arc<Mutex<CompressionManager>>,
    start: Instant,
    /// Since when the signals have exceeded a threshold.
    reclaiming_since: Option<Instant>,
    running_eviction: Option<RunningEviction>,
    /// The UIDs of the pods that were evicted and have not ended yet.
    evicted_pods: HashSet<String>,
    /// Whether it was logged during this pressure that evictions cannot free enough.
    has_reported_other_files: bool,
}

impl EvictionManager {
    fn new(
        node: Arc<LocalNode>,
        mut config: EvictionConfig,
        group: ResourceGroup,
        read_signals: SignalReader,
    ) -> Self {
        config.thresholds.retain(|threshold| threshold.signal.resource().group() == group);
        for threshold in &config.thresholds {
            node.counters.register_eviction_signal(threshold.signal.name());
        }
        EvictionManager {
            tracker: PressureTracker::new(config.clone()),
            compression: Arc::new(Mutex::new(CompressionManager::new(node.config.clone()))),
            node,
            config,
            group,
            read_signals,
            start: Instant::now(),
            reclaiming_since: None,
            running_eviction: None,
            evicted_pods: HashSet::new(),
            has_reported_other_files: false,
        }
    }

    async fn run(mut self, shutdown: CancellationToken) {
        // Without thresholds, the limits of containers still have to include their compressed pages.
        let may_compress = self.group == ResourceGroup::MemoryAndPids
            && crate::compressible_cgroup(self.node.config.pod_swap).is_some();
        if self.config.thresholds.is_empty() && !may_compress {
            return;
        }
        let stall_monitor = match self.group {
            ResourceGroup::MemoryAndPids => KernelEventMonitor::for_memory_stalls(),
            ResourceGroup::Disk => KernelEventMonitor::default(),
        };
        loop {
            let pause = tokio::select! {
                () = shutdown.cancelled() => return,
                pause = self.synchronize() => pause,
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                () = stall_monitor.wait_for_event() => {}
            }
        }
    }

    /// Reads the signals and reacts to them. Returns when to do so again.
    async fn synchronize(&mut self) -> Duration {
        // This comes first, because signals from before the end of an evicted pod would cause a second eviction.
        self.update_running_eviction().await;
        // The signals of memory and PIDs are in dozens of files.
        let (read_signals, group) = (self.read_signals.clone(), self.group);
        let compression = self.compression.clone();
        let (verdict, signals) = sys::run_blocking(move || {
            let mut signals = read_signals(group);
            let verdict = compression.lock().relieve_pressure(&mut signals);
            (verdict, signals)
        })
        .await;
        let exceeded = self.tracker.observe(self.start.elapsed(), &signals);
        self.publish_pressure(&signals);
        if self.tracker.pressure().is_empty() {
            self.has_reported_other_files = false;
        }
        // Until the pods are known, all ended containers and images seem to be unused.
        let exceeded = exceeded.filter(|_| self.node.has_listed_pods());
        let was_reclaiming = self.reclaiming_since.is_some();
        self.reclaiming_since = exceeded.map(|_| self.reclaiming_since.unwrap_or_else(Instant::now));
        let Some(exceeded) = exceeded else {
            return if verdict == MemoryVerdict::DeferEviction {
                Duration::ZERO
            } else {
                poll_interval(&signals)
            };
        };
        // A hard threshold does not wait for a pod that stops gracefully.
        if self.running_eviction.as_ref().is_some_and(|eviction| eviction.is_hard || !exceeded.is_hard()) {
            return MIN_POLL_INTERVAL;
        }
        let resource = exceeded.threshold.signal.resource();
        if !was_reclaiming {
            let message = format!("Attempting to reclaim {}", resource.name());
            self.node.record_node_event(true, "EvictionThresholdMet".into(), message);
        }
        let is_disk = self.group == ResourceGroup::Disk;
        let (volumes, disk) = (self.node.local_volumes.clone(), self.find_disk(&exceeded));
        let age = self.reclaiming_since.map(|time| time.elapsed()).unwrap_or_default();
        if is_disk && sys::run_blocking(move || volumes.should_defer_reclaim(&disk, age)).await {
            self.collect_garbage(&exceeded).await;
            return MAX_POLL_INTERVAL;
        }
        if (is_disk && self.make_room(&exceeded).await) || self.evict_pod(&exceeded).await {
            return MIN_POLL_INTERVAL;
        }
        if is_disk { DISK_RETRY_INTERVAL } else { RETRY_INTERVAL }
    }

    /// Updates the conditions that the node reports, and logs what has changed.
    fn publish_pressure(&self, signals: &SignalValues) {
        let pressure = self.tracker.pressure();
        for condition in PressureCondition::ALL {
            let has_pressure = pressure.contains(&condition);
            if condition.group() != self.group
                || self.node.pressure.borrow().contains(&condition) == has_pressure
            {
                continue;
            }
            self.node.pressure.send_modify(|pressure| {
                if has_pressure {
                    pressure.insert(condition)
                } else {
                    pressure.remove(&condition)
                };
            });
            let (signal, available, capacity) = describe_scarcest_signal(condition, signals);
            if has_pressure {
                tracing::warn!(signal, available, capacity, "detected resource pressure");
            } else {
                tracing::info!(signal, available, capacity, "resolved resource pressure");
            }
            let reason = condition.describe(has_pressure).0.replace("Kubelet", "Node");
            let message = format!("Node {} status is now: {reason}", self.node.config.node_name);
            self.node.record_node_event(false, reason.into(), message);
        }
    }

    /// Ends the wait for the last evicted pod when it has freed the resource, or after the timeout.
    async fn update_running_eviction(&mut self) {
        if !self.evicted_pods.is_empty() {
            let active_uids: HashSet<String> =
                self.node.active_pods().iter().filter_map(|pod| pod.uid()).collect();
            self.evicted_pods.retain(|uid| active_uids.contains(uid));
        }
        let Some(eviction) = &mut self.running_eviction else { return };
        // The cgroup decides for memory: a deleted pod can still have memory, and a pod with a hanging volume has none.
        if eviction.resource == StarvedResource::Memory {
            if !pod_usage::is_holding_memory(&self.node, &eviction.pod).await {
                eviction.deadline = eviction.deadline.min(Instant::now() + MEMORY_SETTLE_TIME);
            }
        } else if self.evicted_pods.is_empty() {
            eviction.deadline = Instant::now();
        }
        self.running_eviction.take_if(|eviction| Instant::now() >= eviction.deadline);
    }

    fn find_disk(&self, exceeded: &ExceededThreshold) -> std::path::PathBuf {
        match exceeded.threshold.signal {
            EvictionSignal::ImagefsAvailable | EvictionSignal::ImagefsInodesFree => {
                self.node.config.layers_dir()
            }
            _ => self.node.config.state_dir.clone(),
        }
    }

    /// Removes logs, ended containers and unused images.
    async fn collect_garbage(&self, exceeded: &ExceededThreshold) {
        let read_signals = || (self.read_signals)(ResourceGroup::Disk);
        // Images are also removed for a soft threshold in its grace period, because it would keep the condition
        // true for that long.
        let is_space_needed = || {
            let signals = read_signals();
            self.config.thresholds.iter().any(|&threshold| {
                let other = ExceededThreshold { threshold, ..*exceeded };
                threshold.signal == exceeded.threshold.signal && !other.is_resolved(&signals)
            })
        };
        remove_dead_containers(&self.node).await;
        self.node.remove_unused_images(&self.find_disk(exceeded), &is_space_needed).await;
    }

    /// Removes garbage, and then default copies and deleted volumes. Returns whether that was enough.
    async fn make_room(&self, exceeded: &ExceededThreshold) -> bool {
        self.collect_garbage(exceeded).await;
        let read_signals = || (self.read_signals)(ResourceGroup::Disk);
        let measure_shortage =
            || match (exceeded.threshold.signal.resource(), exceeded.shortage(&read_signals())) {
                (StarvedResource::Inodes, inodes) => DiskUsage { bytes: 0, inodes },
                (_, bytes) => DiskUsage { bytes, inodes: 0 },
            };
        disk_space::reclaim_space(&*self.node, &self.find_disk(exceeded), &measure_shortage).await;
        exceeded.is_resolved(&read_signals())
    }

    /// Evicts the first pod in upstream's order. Returns false if there is none.
    async fn evict_pod(&mut self, exceeded: &ExceededThreshold) -> bool {
        let resource = exceeded.threshold.signal.resource();
        let pods = self.node.active_pods().into_iter();
        let candidates =
            pods.filter(|pod| pod.metadata.uid.as_ref().is_some_and(|uid| !self.evicted_pods.contains(uid)));
        let usages = pod_usage::measure_pods(&self.node, candidates.collect(), resource).await;
        if self.group == ResourceGroup::Disk && !self.has_reported_other_files {
            let signals = (self.read_signals)(self.group);
            self.has_reported_other_files = report_other_files(exceeded, signals, &usages);
        }
        let Some(victim) = ranking::choose_pod_to_evict(usages) else {
            tracing::debug!(resource = resource.name(), "found no pod to evict");
            return false;
        };
        let (pod, uid) = (&victim.pod, victim.pod.uid().unwrap_or_default());
        let containers = pod_usage::measure_containers(&self.node, pod, resource).await;
        let (message, event_annotations) = message::describe_eviction(exceeded, &containers);
        let (used, requested) =
            (format_amount(resource, victim.used), format_amount(resource, victim.requested));
        tracing::warn!(
            pod = namespaced_name(pod),
            resource = resource.name(),
            used,
            requested,
            "evicting pod"
        );
        let grace_period = if exceeded.is_hard() {
            Duration::ZERO
        } else {
            let seconds = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
            duration_from_seconds(seconds.unwrap_or(30)).min(self.config.max_pod_grace_period)
        };
        let failure = PodFailure {
            reason: EVICTED_REASON.into(),
            disruption_message: Some(message.clone().into()),
            message,
            event_annotations,
            grace_period: Some(grace_period),
        };
        self.node.counters.count_eviction(exceeded.threshold.signal.name());
        self.node.fail_pod(&uid, failure);
        let cleanup_timeout =
            if resource == StarvedResource::Pids { PID_CLEANUP_TIMEOUT } else { CLEANUP_TIMEOUT };
        let deadline = Instant::now() + grace_period + cleanup_timeout;
        self.running_eviction =
            Some(RunningEviction { pod: pod.clone(), resource, is_hard: exceeded.is_hard(), deadline });
        self.compression.lock().record_eviction();
        self.evicted_pods.insert(uid);
        true
    }
}

/// Logs a warning if the disk stays full even when all pods are evicted. Returns whether it did.
fn report_other_files(exceeded: &ExceededThreshold, mut signals: SignalValues, usages: &[PodUsage]) -> bool {
    let signal = exceeded.threshold.signal;
    let evictable = ranking::evictable_usage(usages);
    if let Some(value) = signals.get_mut(&signal) {
        value.available = value.available.saturating_add(evictable);
    }
    if exceeded.is_resolved(&signals) {
        return false;
    }
    let setting =
        format!("eviction.{}.\"{}\"", if exceeded.is_hard() { "hard" } else { "soft" }, signal.name());
    tracing::warn!(
        setting,
        evictable = format_amount(signal.resource(), evictable),
        "cannot free enough disk space by evicting pods: volumes and other files use the rest; delete files or \
         lower the threshold"
    );
    true
}

/// Returns the name, available amount and capacity of the signal that caused a condition, or nearly did.
fn describe_scarcest_signal(
    condition: PressureCondition,
    signals: &SignalValues,
) -> (&'static str, String, String) {
    let signals = signals.iter().filter(|(signal, _)| signal.resource().condition() == condition);
    let available_share = |value: &SignalValue| value.available as f64 / value.capacity as f64;
    let scarcest = signals.min_by(|(_, a), (_, b)| available_share(a).total_cmp(&available_share(b)));
    let Some((signal, value)) = scarcest else { return (condition.name(), String::new(), String::new()) };
    let format = |amount: u64| format_amount(signal.resource(), amount);
    (signal.name(), format(value.available), format(value.capacity))
}

/// Formats an amount of a resource for logs.
fn format_amount(resource: StarvedResource, amount: u64) -> String {
    if resource.is_in_bytes() { format_size(amount) } else { amount.to_string() }
}

/// Returns when the signals have to be read again: sooner if less memory or disk space is available.
fn poll_interval(signals: &SignalValues) -> Duration {
    let in_bytes = signals.iter().filter(|(signal, _)| signal.resource().is_in_bytes());
    let available = in_bytes.map(|(_, value)| value.available).min().unwrap_or(u64::MAX);
    let seconds = available as f64 / MAX_BYTES_PER_SECOND;
    Duration::from_secs_f64(seconds.min(MAX_POLL_INTERVAL.as_secs_f64())).max(MIN_POLL_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_outside_pods_are_reported_only_if_evictions_cannot_free_enough() {
        let config = EvictionConfig::from_settings(&EvictionSettings::default(), false).unwrap();
        let signals = |available| {
            SignalValues::from([(EvictionSignal::NodefsAvailable, SignalValue { available, capacity: 1000 })])
        };
        let exceeded = PressureTracker::new(config).observe(Duration::ZERO, &signals(40)).unwrap();
        let pod = |priority, used| {
            let pod = serde_json::json!({"metadata": {}, "spec": {"containers": [], "priority": priority}});
            PodUsage { pod: Arc::new(serde_json::from_value(pod).unwrap()), used, requested: 0 }
        };
        assert!(!report_other_files(&exceeded, signals(40), &[pod(0, 30), pod(0, 30)]));
        assert!(report_other_files(&exceeded, signals(40), &[pod(0, 30), pod(0, 29)]));
        assert!(report_other_files(&exceeded, signals(40), &[pod(0, 30), pod(2_000_000_000, 30)]));
    }
}
