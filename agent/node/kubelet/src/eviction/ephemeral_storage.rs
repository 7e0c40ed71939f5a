//! Evicts pods that exceed their limits of storage: those of their containers, of emptyDir volumes and of claims.
//!
//! Measuring a pod means reading all its directories, which is slow on an SD card. Therefore the free space of the
//! file system is checked first, which needs no disk access: a pod is measured again only after the file system has
//! grown by as much as the pod was allowed to grow.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube_core::ResourceExt;
use resources::rules::failure_texts::{CONTAINER_STORAGE_EXCEEDED, EMPTY_DIR_EXCEEDED, POD_STORAGE_EXCEEDED};
use resources::values::quantity::ResourceQuantity;
use sys::measure_disk_usage;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::container::resource_limits::{container_limit, quantity_integer_value, sum_container_limits};
use crate::container::spec::label;
use crate::eviction::disk_usage::{container_files, disk_backed_empty_dirs};
use crate::node::local_node::LocalNode;
use crate::node::pressure::EVICTED_REASON;
use crate::pod::files::PodDir;
use crate::pod::priority::is_critical_pod;
use crate::state_machine::pod_settings::namespaced_name;
use crate::state_machine::types::PodFailure;

const STORAGE: &str = "ephemeral-storage";
/// The eviction signals of the three kinds of limits, as upstream's metrics name them.
const EMPTY_DIR_SIGNAL: &str = "emptydirfs.limit";
const POD_SIGNAL: &str = "ephemeralpodfs.limit";
const CONTAINER_SIGNAL: &str = "ephemeralcontainerfs.limit";
const CLAIM_SIGNAL: &str = "localvolumefs.limit";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Deleted files can hide that a pod has grown. So pods are also measured after this time, unless nothing was written.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_secs(600);
/// Measurements may take at most one part in this many of the time.
const MIN_PAUSE_FACTOR: u32 = 20;

/// Evicts pods that exceed their limits, until shut down.
pub async fn enforce_storage_limits(node: &LocalNode, shutdown: CancellationToken) {
    for signal in [EMPTY_DIR_SIGNAL, POD_SIGNAL, CONTAINER_SIGNAL] {
        node.counters.register_eviction_signal(signal);
    }
    let mut growth = DiskGrowth::default();
    let mut measurements: HashMap<String, StorageMeasurement> = HashMap::new();
    let mut pause = CHECK_INTERVAL;
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
        let pods: Vec<Arc<Pod>> =
            node.active_pods().into_iter().filter(|pod| has_storage_limits(pod)).collect();
        measurements.retain(|uid, _| pods.iter().any(|pod| pod.metadata.uid.as_ref() == Some(uid)));
        if let Ok(disk) = rustix::fs::statvfs(&node.config.state_dir) {
            growth.add_sample((disk.f_blocks - disk.f_bfree) * disk.f_frsize);
        }
        let start = Instant::now();
        for pod in pods {
            let uid = pod.uid().unwrap_or_default();
            if measurements.get(&uid).is_none_or(|measurement| measurement.is_outdated(growth.bytes, start)) {
                let disk_growth = growth.bytes;
                let limits = measure_pod(node, &pod).await;
                if let Some(exceeded) = limits.iter().find(|limit| limit.used > limit.limit) {
                    evict_pod(node, &pod, exceeded.signal, &exceeded.message);
                }
                let headroom = limits.iter().map(|limit| limit.limit.saturating_sub(limit.used)).min();
                let headroom = headroom.unwrap_or(u64::MAX);
                measurements.insert(uid, StorageMeasurement { headroom, disk_growth, taken_at: start });
            }
        }
        pause = CHECK_INTERVAL.max(start.elapsed() * MIN_PAUSE_FACTOR);
    }
}

/// Counts how many bytes the used part of the file system has grown. Shrinking does not count.
#[derive(Default)]
struct DiskGrowth {
    bytes: u64,
    last_used: Option<u64>,
}

impl DiskGrowth {
    fn add_sample(&mut self, used: u64) {
        self.bytes += used.saturating_sub(self.last_used.unwrap_or(used));
        self.last_used = Some(used);
    }
}

/// How much more a pod could write when it was measured.
struct StorageMeasurement {
    headroom: u64,
    /// [`DiskGrowth::bytes`] at that time.
    disk_growth: u64,
    taken_at: Instant,
}

impl StorageMeasurement {
    fn is_outdated(&self, disk_growth: u64, now: Instant) -> bool {
        let written = disk_growth.saturating_sub(self.disk_growth);
        written > self.headroom || (written > 0 && now.duration_since(self.taken_at) >= MAX_MEASUREMENT_AGE)
    }
}

/// Evicts the pods of each local volume that was found to fill its disk beyond its claim.
pub async fn evict_stopped_writers(node: &LocalNode) {
    let mut claims = node.local_volumes.watch_stopped_writers();
    claims.mark_changed();
    while claims.changed().await.is_ok() {
        let stopped = claims.borrow_and_update().clone();
        for (path, claim) in stopped {
            let directories = node.local_volumes.directories.clone();
            let pod_dirs: Vec<PathBuf> =
                sys::run_blocking(move || directories.pods_using(&path).collect()).await;
            let uses_volume =
                |pod: &&Arc<Pod>| pod_dirs.iter().any(|dir| dir.ends_with(pod.uid().unwrap_or_default()));
            let message = format!("The volume {claim} exceeds its claim, and was filling the disk. ");
            node.active_pods()
                .iter()
                .filter(uses_volume)
                .for_each(|pod| evict_pod(node, pod, CLAIM_SIGNAL, &message));
        }
    }
}

fn evict_pod(node: &LocalNode, pod: &Pod, signal: &'static str, message: &str) {
    if is_critical_pod(pod) {
        tracing::warn!(pod = namespaced_name(pod), reason = message.trim_end(), "cannot evict critical pod");
        return;
    }
    tracing::warn!(pod = namespaced_name(pod), reason = message.trim_end(), "evicting pod");
    let failure = PodFailure {
        reason: EVICTED_REASON.into(),
        message: message.to_owned(),
        // Like upstream's.
        grace_period: Some(Duration::from_secs(1)),
        ..PodFailure::default()
    };
    node.counters.count_eviction(signal);
    node.fail_pod(&pod.uid().unwrap_or_default(), failure);
}

/// How much a pod uses of its ephemeral storage, in bytes.
#[derive(Default)]
struct PodStorageUsage {
    /// Writable layers and logs by container name.
    containers: BTreeMap<String, u64>,
    /// EmptyDir volumes on disk by name.
    empty_dirs: BTreeMap<String, u64>,
}

impl PodStorageUsage {
    fn total(&self) -> u64 {
        self.containers.values().chain(self.empty_dirs.values()).sum()
    }
}

/// One limit of a pod and its usage in bytes.
#[derive(Debug, PartialEq, Eq)]
struct StorageLimit {
    signal: &'static str,
    used: u64,
    limit: u64,
    /// The reason for an eviction if the limit is exceeded, in upstream's words.
    message: String,
}

async fn measure_pod(node: &LocalNode, pod: &Arc<Pod>) -> Vec<StorageLimit> {
    let uid = pod.uid();
    let containers = node.runtime.list_containers().await.into_iter();
    let containers = containers.filter(|container| {
        container.exit.is_none() && container.labels.get(label::POD_UID_LABEL) == uid.as_ref()
    });
    let container_files: Vec<(String, Vec<PathBuf>)> = containers
        .map(|container| {
            let name = container.labels.get(label::CONTAINER_NAME_LABEL).cloned().unwrap_or_default();
            (name, container_files(node, &container))
        })
        .collect();
    let pod_dir = PodDir::new(&node.config.state_dir, &uid.unwrap_or_default());
    let pod = pod.clone();
    let measure = move || {
        let Some(spec) = &pod.spec else { return Vec::new() };
        let containers =
            container_files.into_iter().map(|(name, files)| (name, measure_disk_usage(&files).bytes));
        let empty_dirs = disk_backed_empty_dirs(spec)
            .map(|name| (name.to_owned(), measure_disk_usage(&[pod_dir.volume_dir(name)]).bytes));
        let usage = PodStorageUsage { containers: containers.collect(), empty_dirs: empty_dirs.collect() };
        storage_limits(spec, &usage)
    };
    sys::run_at_low_priority("disk-usage", measure).await.unwrap_or_default()
}

fn has_storage_limits(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| !storage_limits(spec, &PodStorageUsage::default()).is_empty())
}

/// Compares a pod's usage with its limits, in the order in which upstream checks them. Volumes in memory are not
/// included, because their file systems have the right size.
fn storage_limits(spec: &PodSpec, usage: &PodStorageUsage) -> Vec<StorageLimit> {
    let to_bytes = |quantity: &Quantity| {
        quantity_integer_value(quantity)
            .and_then(|bytes| u64::try_from(bytes).ok())
            .filter(|bytes| *bytes > 0)
    };
    let mut limits = Vec::new();
    for name in disk_backed_empty_dirs(spec) {
        let volume = spec.volumes.iter().flatten().find(|volume| volume.name == name);
        let size_limit = volume.and_then(|volume| volume.empty_dir.as_ref()?.size_limit.as_ref());
        if let Some((size_limit, limit)) =
            size_limit.and_then(|size_limit| Some((size_limit, to_bytes(size_limit)?)))
        {
            let used = usage.empty_dirs.get(name).copied().unwrap_or(0);
            let message = format!("{EMPTY_DIR_EXCEEDED} {name:?} exceeds the limit {:?}. ", size_limit.0);
            limits.push(StorageLimit { signal: EMPTY_DIR_SIGNAL, used, limit, message });
        }
    }
    let container_limits: Vec<(&Container, &Quantity)> = spec
        .containers
        .iter()
        .filter_map(|container| Some((container, container_limit(container, STORAGE)?)))
        .collect();
    if !container_limits.is_empty() {
        // As upstream, a container without a limit adds nothing to that of the pod.
        let limit_or_zero = |container: &Container| {
            Some(container_limit(container, STORAGE).and_then(quantity_integer_value).unwrap_or(0))
        };
        let limit = sum_container_limits(spec, limit_or_zero).unwrap_or(0);
        let text = format_like(container_limits[0].1, limit);
        let message = format!("{POD_STORAGE_EXCEEDED} of containers {text}. ");
        limits.push(StorageLimit {
            signal: POD_SIGNAL,
            used: usage.total(),
            limit: u64::try_from(limit).unwrap_or(0),
            message,
        });
    }
    for (Container { name, .. }, quantity) in container_limits {
        let used = usage.containers.get(name).copied().unwrap_or(0);
        let message = format!("Container {name} {CONTAINER_STORAGE_EXCEEDED} {:?}. ", quantity.0);
        limits.push(StorageLimit {
            signal: CONTAINER_SIGNAL,
            used,
            limit: to_bytes(quantity).unwrap_or(0),
            message,
        });
    }
    limits
}

/// Formats a number of bytes with the kind of suffix that another quantity has, as sums of quantities do.
fn format_like(example: &Quantity, bytes: i64) -> String {
    let example = ResourceQuantity::parse(&example.0).unwrap_or(ResourceQuantity::from_value(0));
    (example + (ResourceQuantity::from_value(bytes) - example)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_spec(value: serde_json::Value) -> PodSpec {
        serde_json::from_value(value).unwrap()
    }

    fn container(name: &str, limit: &str) -> serde_json::Value {
        serde_json::json!({"name": name, "resources": {"limits": {STORAGE: limit}}})
    }

    /// Returns the message of the first exceeded limit.
    fn exceeded_limit(
        spec: &PodSpec,
        containers: &[(&str, u64)],
        empty_dirs: &[(&str, u64)],
    ) -> Option<String> {
        let to_map =
            |pairs: &[(&str, u64)]| pairs.iter().map(|(name, used)| ((*name).to_owned(), *used)).collect();
        let usage = PodStorageUsage { containers: to_map(containers), empty_dirs: to_map(empty_dirs) };
        storage_limits(spec, &usage)
            .into_iter()
            .find(|limit| limit.used > limit.limit)
            .map(|limit| limit.message)
    }

    #[test]
    fn exceeded_limits_are_described_in_the_words_of_upstream() {
        let spec = pod_spec(serde_json::json!({
        "containers": [container("a", "1Mi"), container("b", "2Mi")],
        "volumes": [
            {"name": "cache", "emptyDir": {"sizeLimit": "1Mi"}},
            {"name": "data", "emptyDir": {}},
            {"name": "memory", "emptyDir": {"medium": "Memory", "sizeLimit": "1"}},
        ]}));
        let mib = 1 << 20;
        assert_eq!(exceeded_limit(&spec, &[("a", mib), ("b", mib)], &[("cache", mib)]), None);
        assert_eq!(
            exceeded_limit(&spec, &[("a", 5 * mib)], &[("cache", mib + 1)]).unwrap(),
            "Usage of EmptyDir volume \"cache\" exceeds the limit \"1Mi\". "
        );
        assert_eq!(
            exceeded_limit(&spec, &[("a", mib)], &[("data", 2 * mib + 1)]).unwrap(),
            "Pod ephemeral local storage usage exceeds the total limit of containers 3Mi. "
        );
        assert_eq!(
            exceeded_limit(&spec, &[("a", mib + 1)], &[]).unwrap(),
            "Container a exceeded its local ephemeral storage limit \"1Mi\". "
        );
    }

    #[test]
    fn pods_without_limits_are_not_measured() {
        let volumes = serde_json::json!([{"name": "e", "emptyDir": {}},
            {"name": "m", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}]);
        let spec = pod_spec(serde_json::json!({"containers": [{"name": "a"}], "volumes": volumes}));
        assert!(!has_storage_limits(&Pod { spec: Some(spec), ..Pod::default() }));
    }

    #[test]
    fn pod_is_measured_again_when_it_could_exceed_its_limit() {
        let mut growth = DiskGrowth::default();
        [1000, 1100, 500, 600].into_iter().for_each(|used| growth.add_sample(used));
        assert_eq!(growth.bytes, 200, "the deletion between two samples does not count");
        let now = Instant::now();
        let measurement = StorageMeasurement { headroom: 50, disk_growth: 200, taken_at: now };
        let is_outdated =
            |growth, seconds| measurement.is_outdated(growth, now + Duration::from_secs(seconds));
        assert!(!is_outdated(250, 10) && is_outdated(251, 10));
        assert!(is_outdated(201, 600) && !is_outdated(200, 6000));
    }
}
