//! The CPU and memory usage of this node's pods during the last hour and day. A pod needs 1.5 kB.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::history::{Sample, UsageHistory, mean};
use crate::workloads::PodCounters;

/// Further pods are not measured.
pub const MAX_MEASURED_PODS: usize = 500;

/// The average usage of a pod during a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodUsageSample {
    /// `None` in the first sample of a cgroup, because a rate needs two readings.
    pub millicores: Option<u16>,
    pub memory_kib: u32,
}

impl Sample for PodUsageSample {
    fn average(samples: impl Iterator<Item = Self> + Clone) -> Self {
        Self {
            millicores: mean(samples.clone().filter_map(|sample| sample.millicores)),
            memory_kib: mean(samples.map(|sample| sample.memory_kib)).unwrap_or_default(),
        }
    }
}

/// The newest sample of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CurrentPodUsage {
    pub namespace: String,
    pub name: String,
    pub usage: PodUsageSample,
}

/// The samples of a pod, oldest first, with the same intervals as those of a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodUsageHistory {
    pub last_hour: Vec<PodUsageSample>,
    pub last_day: Vec<PodUsageSample>,
}

/// Keeps the history of each pod. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct PodMonitor(Arc<Mutex<BTreeMap<(String, String), MeasuredPod>>>);

#[derive(Debug)]
struct MeasuredPod {
    measured_at: Instant,
    cpu_seconds: f64,
    history: UsageHistory<PodUsageSample>,
}

impl PodMonitor {
    /// Adds the counters of all pods, which the caller reads every `SAMPLE_INTERVAL`. Other pods lose their history.
    pub fn add_counters(&self, all_counters: Vec<PodCounters>, now: Instant) {
        let mut pods = self.0.lock();
        let mut earlier_pods = std::mem::take(&mut *pods);
        for counters in all_counters.into_iter().take(MAX_MEASURED_PODS) {
            let (cpu_seconds, memory_kib) = (counters.cpu_seconds, counters.memory_kib());
            let key = (counters.workload.namespace, counters.name);
            let earlier = earlier_pods.remove(&key);
            // The counter begins again if a pod is replaced by one with the same name.
            let millicores = earlier.as_ref().filter(|pod| pod.cpu_seconds <= cpu_seconds).map(|pod| {
                let seconds = now.duration_since(pod.measured_at).as_secs_f64();
                ((cpu_seconds - pod.cpu_seconds) / seconds * 1000.0).round() as u16
            });
            let mut history = earlier.map(|pod| pod.history).unwrap_or_default();
            history.add_sample(PodUsageSample { millicores, memory_kib });
            pods.insert(key, MeasuredPod { measured_at: now, cpu_seconds, history });
        }
    }

    pub fn current_usage(&self) -> Vec<CurrentPodUsage> {
        let pods = self.0.lock();
        let usages = pods.iter().filter_map(|((namespace, name), pod)| {
            let usage = pod.history.newest_sample()?;
            Some(CurrentPodUsage { namespace: namespace.clone(), name: name.clone(), usage })
        });
        usages.collect()
    }

    /// The history is empty if the pod has not been measured.
    pub fn pod_history(&self, namespace: &str, name: &str) -> PodUsageHistory {
        match self.0.lock().get(&(namespace.to_owned(), name.to_owned())) {
            Some(pod) => {
                PodUsageHistory { last_hour: pod.history.last_hour(), last_day: pod.history.last_day() }
            }
            None => PodUsageHistory::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WorkloadKey;
    use crate::{DAY_SAMPLES, HOUR_SAMPLES, SAMPLE_INTERVAL};

    fn counters(name: &str, cpu_seconds: f64) -> PodCounters {
        PodCounters {
            workload: WorkloadKey::new("Pod", "default", ""),
            name: name.into(),
            cpu_seconds,
            memory_bytes: 3 << 20,
            memory_limit_bytes: None,
        }
    }

    #[test]
    fn cpu_rate_is_unknown_for_a_new_cgroup() {
        let (monitor, start) = (PodMonitor::default(), Instant::now());
        for (minute, cpu_seconds) in (0..).zip([100.0, 115.0, 2.0, 2.6]) {
            monitor.add_counters(vec![counters("web", cpu_seconds)], start + SAMPLE_INTERVAL * minute);
        }
        let hour = monitor.pod_history("default", "web").last_hour;
        let rates: Vec<_> = hour.iter().map(|sample| sample.millicores).collect();
        assert_eq!(rates, [None, Some(250), None, Some(10)]);
        assert_eq!(
            monitor.current_usage()[0].usage,
            PodUsageSample { millicores: Some(10), memory_kib: 3072 }
        );
    }

    #[test]
    fn history_is_limited_and_ends_with_its_pod() {
        let (monitor, start) = (PodMonitor::default(), Instant::now());
        for minute in 0..2000 {
            let pods = vec![counters("web", f64::from(minute) * 6.0)];
            monitor.add_counters(pods, start + SAMPLE_INTERVAL * minute);
        }
        let history = monitor.pod_history("default", "web");
        assert_eq!((history.last_hour.len(), history.last_day.len()), (HOUR_SAMPLES, DAY_SAMPLES));
        assert_eq!(history.last_day[0], PodUsageSample { millicores: Some(100), memory_kib: 3072 });
        assert_eq!(size_of::<PodUsageSample>(), 8);
        monitor.add_counters((0..600).map(|index| counters(&format!("p{index}"), 0.0)).collect(), start);
        assert_eq!(monitor.current_usage().len(), MAX_MEASURED_PODS);
        assert_eq!(monitor.pod_history("default", "web"), PodUsageHistory::default());
    }
}
