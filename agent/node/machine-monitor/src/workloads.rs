//! What remains of this node's pods after they are gone: the memory and the last ended containers of each workload.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::history::{DAY_SAMPLES, MINUTES_PER_DAY_SAMPLE};

const MAX_ENDED_CONTAINERS: usize = 5;
/// The workload that was least recently active is forgotten first. With 2 KiB of log for each container, all need 2 MiB.
const MAX_WORKLOADS: usize = 200;
/// A CronJob appends the minutes since 1970 to the names of its Jobs.
const SCHEDULE_SUFFIX_DIGITS: usize = 8;

/// Identifies the controller that outlives a pod, or a pod without a controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WorkloadKey {
    pub namespace: String,
    pub kind: String,
    pub name: String,
}

impl WorkloadKey {
    /// A scheduled Job gets the key of its CronJob. Only the name tells that, because nodes do not watch Jobs.
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        let is_schedule = |suffix: &str| {
            suffix.len() == SCHEDULE_SUFFIX_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_digit())
        };
        let (kind, name) = match name.rsplit_once('-') {
            Some((cron_job, suffix)) if kind == "Job" && is_schedule(suffix) => ("CronJob", cron_job),
            _ => (kind, name),
        };
        Self { namespace: namespace.to_owned(), kind: kind.to_owned(), name: name.to_owned() }
    }
}

/// The counters of a pod's cgroup.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodCounters {
    pub workload: WorkloadKey,
    pub name: String,
    pub cpu_seconds: f64,
    /// The working set. It includes swap, because compression would otherwise hide a leak, and suggest a limit that is too low.
    pub memory_bytes: u64,
    pub memory_limit_bytes: Option<u64>,
}

impl PodCounters {
    pub(crate) fn memory_kib(&self) -> u32 {
        u32::try_from(self.memory_bytes >> 10).unwrap_or(u32::MAX)
    }
}

/// One run of a container that has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EndedContainer {
    pub id: String,
    pub node: String,
    pub pod: String,
    pub name: String,
    pub reason: String,
    pub exit_code: i32,
    /// Seconds since 1970.
    pub finished_at: i64,
    /// Other nodes do not get the lines. Users read them through the API, which checks the permission for logs.
    #[serde(skip)]
    pub last_lines: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WorkloadHistory {
    pub key: WorkloadKey,
    /// The highest memory of a single pod in each quarter of an hour, oldest first. The last quarter has not ended yet.
    pub peak_memory_kib: Vec<Option<u32>>,
    /// The limit of the pod that was measured last.
    pub memory_limit_bytes: Option<u64>,
    /// Newest first.
    pub ended_containers: Vec<EndedContainer>,
}

impl WorkloadHistory {
    /// Adds the history that another node has of the workload.
    pub fn merge(&mut self, other: Self) {
        let idle_quarters = |history: &Self| history.peak_memory_kib.iter().rev().position(Option::is_some);
        if idle_quarters(&other).is_some_and(|idle| idle_quarters(self).is_none_or(|own| idle < own)) {
            self.memory_limit_bytes = other.memory_limit_bytes;
        }
        self.peak_memory_kib.resize(DAY_SAMPLES, None);
        for (own, other) in self.peak_memory_kib.iter_mut().zip(other.peak_memory_kib) {
            *own = other.max(*own);
        }
        self.add_ended_containers(other.ended_containers);
    }

    fn add_ended_containers(&mut self, mut containers: Vec<EndedContainer>) {
        containers.retain(|new| self.ended_containers.iter().all(|known| known.id != new.id));
        // Of two containers that have ended in the same second, the one that was added later comes first.
        self.ended_containers.splice(..0, containers);
        self.ended_containers.sort_by_key(|container| Reverse(container.finished_at));
        self.ended_containers.truncate(MAX_ENDED_CONTAINERS);
    }
}

/// Keeps the histories in memory. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct WorkloadMonitor(Arc<Mutex<WorkloadRecords>>);

#[derive(Debug, Default)]
struct WorkloadRecords {
    /// Counts the calls of `add_counters`.
    minute: usize,
    by_key: BTreeMap<WorkloadKey, WorkloadRecord>,
}

#[derive(Debug)]
struct WorkloadRecord {
    last_active_minute: usize,
    history: WorkloadHistory,
}

impl WorkloadRecords {
    fn mark_active(&mut self, key: &WorkloadKey) -> &mut WorkloadHistory {
        if self.by_key.len() >= MAX_WORKLOADS
            && !self.by_key.contains_key(key)
            && let Some(oldest) = self.by_key.values().min_by_key(|record| record.last_active_minute)
        {
            self.by_key.remove(&oldest.history.key.clone());
        }
        let record = self.by_key.entry(key.clone()).or_insert_with(|| {
            let history = WorkloadHistory {
                key: key.clone(),
                peak_memory_kib: vec![None; DAY_SAMPLES],
                ..WorkloadHistory::default()
            };
            WorkloadRecord { last_active_minute: 0, history }
        });
        record.last_active_minute = self.minute;
        &mut record.history
    }
}

impl WorkloadMonitor {
    /// Adds the counters of all pods, which the caller reads every `SAMPLE_INTERVAL`.
    pub fn add_counters(&self, pods: &[PodCounters]) {
        let mut records = self.0.lock();
        records.minute += 1;
        if records.minute.is_multiple_of(MINUTES_PER_DAY_SAMPLE) {
            for WorkloadRecord { history, .. } in records.by_key.values_mut() {
                history.peak_memory_kib.remove(0);
                history.peak_memory_kib.push(None);
            }
        }
        for pod in pods {
            let history = records.mark_active(&pod.workload);
            history.memory_limit_bytes = pod.memory_limit_bytes;
            let peak = &mut history.peak_memory_kib[DAY_SAMPLES - 1];
            *peak = Some(pod.memory_kib()).max(*peak);
        }
    }

    pub fn add_ended_container(&self, key: &WorkloadKey, container: EndedContainer) {
        self.0.lock().mark_active(key).add_ended_containers(vec![container]);
    }

    /// The key of a pod also finds the workload to which the pod has belonged.
    pub fn find_history(&self, key: &WorkloadKey) -> Option<WorkloadHistory> {
        let records = self.0.lock();
        let has_pod = |WorkloadRecord { history, .. }: &&WorkloadRecord| {
            key.kind == "Pod"
                && history.key.namespace == key.namespace
                && history.ended_containers.iter().any(|container| container.pod == key.name)
        };
        let record = records.by_key.get(key).or_else(|| records.by_key.values().find(has_pod))?;
        Some(record.history.clone())
    }

    pub fn find_ended_container(&self, namespace: &str, id: &str) -> Option<EndedContainer> {
        let records = self.0.lock();
        let histories = records.by_key.values().map(|record| &record.history);
        let histories = histories.filter(|history| history.key.namespace == namespace);
        histories.flat_map(|history| &history.ended_containers).find(|container| container.id == id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deployment(name: &str) -> WorkloadKey {
        WorkloadKey::new("Deployment", "home", name)
    }

    fn counters(workload: &str, memory_kib: u64, limit_kib: u64) -> PodCounters {
        PodCounters {
            workload: deployment(workload),
            memory_bytes: memory_kib << 10,
            memory_limit_bytes: Some(limit_kib << 10),
            ..PodCounters::default()
        }
    }

    fn ended(number: i64) -> EndedContainer {
        let (id, pod, last_lines) = (number.to_string(), format!("web-{number}"), "hunter2".to_owned());
        EndedContainer { id, pod, finished_at: number, last_lines, ..EndedContainer::default() }
    }

    #[test]
    fn scheduled_jobs_belong_to_their_cron_job() {
        let key = |kind, name| WorkloadKey::new(kind, "home", name);
        assert_eq!(key("Job", "night-backup-29990340"), key("CronJob", "night-backup"));
        assert_eq!(key("Job", "migrate-2").name, "migrate-2");
        assert_eq!(key("Deployment", "web-29990340").name, "web-29990340");
    }

    #[test]
    fn peak_of_the_largest_pod_stays_for_a_day() {
        let monitor = WorkloadMonitor::default();
        monitor.add_counters(&[counters("web", 10, 64), counters("web", 30, 64)]);
        monitor.add_counters(&[counters("web", 20, 64)]);
        let peaks = || monitor.find_history(&deployment("web")).unwrap().peak_memory_kib;
        assert_eq!(peaks()[DAY_SAMPLES - 2..], [None, Some(30)]);
        (0..95 * 15).for_each(|_| monitor.add_counters(&[]));
        assert_eq!(peaks()[..2], [Some(30), None]);
        (0..15).for_each(|_| monitor.add_counters(&[]));
        assert_eq!(peaks(), [None; DAY_SAMPLES]);
    }

    #[test]
    fn nodes_are_merged_with_the_newest_limit_and_five_containers() {
        let (old_node, new_node) = (WorkloadMonitor::default(), WorkloadMonitor::default());
        old_node.add_counters(&[counters("web", 60, 64)]);
        (0..15).for_each(|_| old_node.add_counters(&[]));
        new_node.add_counters(&[counters("web", 70, 128)]);
        for number in 1..=7 {
            [&old_node, &new_node][number as usize % 2]
                .add_ended_container(&deployment("web"), ended(number));
        }
        for nodes in [[&old_node, &new_node], [&new_node, &old_node]] {
            let mut history = WorkloadHistory::default();
            nodes.iter().for_each(|node| history.merge(node.find_history(&deployment("web")).unwrap()));
            assert_eq!(history.peak_memory_kib[DAY_SAMPLES - 2..], [Some(60), Some(70)]);
            assert_eq!(history.memory_limit_bytes, Some(128 << 10));
            assert_eq!(history.ended_containers, [7, 6, 5, 4, 3].map(ended));
        }
    }

    #[test]
    fn ended_container_is_found_only_in_its_namespace_and_sent_without_lines() {
        let monitor = WorkloadMonitor::default();
        monitor.add_ended_container(&deployment("web"), ended(1));
        let history = monitor.find_history(&WorkloadKey::new("Pod", "home", "web-1")).unwrap();
        assert_eq!(history.key, deployment("web"));
        assert!(!serde_json::to_string(&history).unwrap().contains("hunter2"));
        assert_eq!(monitor.find_ended_container("home", "1"), Some(ended(1)));
        assert_eq!(monitor.find_ended_container("other", "1"), None);
        assert_eq!(monitor.find_history(&WorkloadKey::new("Pod", "other", "web-1")), None);
    }

    #[test]
    fn many_short_workloads_do_not_displace_a_running_workload() {
        let monitor = WorkloadMonitor::default();
        for number in 0..1000 {
            monitor.add_counters(&[counters("web", 1000 - number as u64, 64)]);
            monitor.add_ended_container(&deployment(&format!("z{number}")), ended(number));
        }
        assert_eq!(monitor.0.lock().by_key.len(), MAX_WORKLOADS);
        assert!(monitor.find_history(&deployment("web")).unwrap().peak_memory_kib.contains(&Some(1000)));
    }
}
