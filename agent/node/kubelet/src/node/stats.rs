//! Measures how much CPU the machine and its containers use. The kernel only provides counters, so earlier
//! values are stored for comparison.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use runtime::{ContainerRuntime, RuntimeContainer};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::container::spec::{container_start_time, label};

const CPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(15);
/// CPU usage is measured over at least this time if possible, because shorter measurements vary too much.
const MIN_CPU_USAGE_WINDOW: Duration = Duration::from_secs(5);
/// A container that has run for less time may have no earlier sample. Its usage is then measured since its
/// start.
const NEW_CONTAINER_MAX_UPTIME: Duration = Duration::from_secs(60);
/// The key of the whole machine in a map that is otherwise keyed by container ID.
const MACHINE_KEY: &str = "";

/// The CPU time counters at one moment, in nanoseconds by container ID.
struct CpuSample {
    taken_at: Instant,
    cpu_nanos: HashMap<String, u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuUsage {
    /// Billionths of a CPU.
    pub nanocores: u64,
    /// The time over which the usage was measured.
    pub window: Duration,
}

/// The last two samples of the CPU time counters, oldest first.
#[derive(Default)]
pub struct CpuUsageHistory(Mutex<Vec<CpuSample>>);

impl CpuUsageHistory {
    fn add_sample(&self, sample: CpuSample) {
        let mut samples = self.0.lock();
        samples.push(sample);
        let excess_count = samples.len().saturating_sub(2);
        samples.drain(..excess_count);
    }

    /// Returns the machine's CPU usage up to `now`, when its CPU time counter is `cpu_nanos`.
    pub fn machine_usage(&self, now: Instant, cpu_nanos: u64) -> Option<CpuUsage> {
        self.usage_since_sample(MACHINE_KEY, now, cpu_nanos)
    }

    /// Returns a container's CPU usage up to `now`, when its CPU time counter is `cpu_nanos`.
    pub fn container_usage(
        &self,
        id: &str,
        now: Instant,
        cpu_nanos: u64,
        uptime: Duration,
    ) -> Option<CpuUsage> {
        let since_start =
            || (uptime < NEW_CONTAINER_MAX_UPTIME).then(|| average_cpu_usage(cpu_nanos, uptime)).flatten();
        self.usage_since_sample(id, now, cpu_nanos).or_else(since_start)
    }

    fn usage_since_sample(&self, key: &str, now: Instant, cpu_nanos: u64) -> Option<CpuUsage> {
        let samples = self.0.lock();
        let usages = samples.iter().rev().filter_map(|sample| {
            let earlier_nanos = sample.cpu_nanos.get(key)?;
            Some((cpu_nanos.saturating_sub(*earlier_nanos), now.saturating_duration_since(sample.taken_at)))
        });
        // Use the newest sample that is old enough, or else the oldest one.
        let mut usages = usages.collect::<Vec<_>>().into_iter();
        let (used_nanos, window) = usages
            .clone()
            .find(|(_, window)| *window >= MIN_CPU_USAGE_WINDOW)
            .or_else(|| usages.next_back())?;
        average_cpu_usage(used_nanos, window)
    }
}

fn average_cpu_usage(nanos: u64, window: Duration) -> Option<CpuUsage> {
    let per_second = u128::from(nanos).saturating_mul(1_000_000_000).checked_div(window.as_nanos())?;
    Some(CpuUsage { nanocores: u64::try_from(per_second).unwrap_or(u64::MAX), window })
}

/// Periodically samples the CPU time counters until shut down.
pub async fn run_cpu_sampling(
    runtime: &dyn ContainerRuntime,
    history: &CpuUsageHistory,
    shutdown: CancellationToken,
) {
    let mut ticks = tokio::time::interval(CPU_SAMPLE_INTERVAL);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = ticks.tick() => history.add_sample(take_cpu_sample(runtime).await),
        }
    }
}

async fn take_cpu_sample(runtime: &dyn ContainerRuntime) -> CpuSample {
    let taken_at = Instant::now();
    let mut cpu_nanos = HashMap::from([(MACHINE_KEY.to_owned(), machine_cpu_nanos())]);
    for container in runtime.list_containers().await.into_iter().filter(|c| c.exit.is_none()) {
        if let Ok(usage) = runtime.get_cgroup_usage(&container_cgroup_path(&container)).await {
            cpu_nanos.insert(container.id, usage.cpu_nanos);
        }
    }
    CpuSample { taken_at, cpu_nanos }
}

/// Returns the path of a container's cgroup.
pub fn container_cgroup_path(container: &RuntimeContainer) -> String {
    let pod = container.labels.get(label::POD_CGROUP_LABEL).map(String::as_str).unwrap_or_default();
    format!("{pod}/{}", container.id)
}

/// Returns how long a container has run, or the longest possible time if that is unknown.
pub fn container_uptime(container: &RuntimeContainer) -> Duration {
    let uptime = container_start_time(container).map(|start| Timestamp::now().duration_since(start));
    uptime.and_then(|uptime| Duration::try_from(uptime).ok()).unwrap_or(Duration::MAX)
}

/// Returns the CPU time that the machine has spent on anything but idling. /proc/stat counts it in hundredths
/// of a second.
pub fn machine_cpu_nanos() -> u64 {
    sys::CpuTicks::read(Path::new("/proc")).unwrap_or_default().busy.saturating_mul(10_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn container_sample(taken_at: Instant, nanos: u64) -> CpuSample {
        CpuSample { taken_at, cpu_nanos: HashMap::from([("c".to_owned(), nanos)]) }
    }

    #[tokio::test]
    async fn usage_is_measured_since_newest_sample_that_is_old_enough() {
        let (history, start) = (CpuUsageHistory::default(), Instant::now());
        let time_after = |seconds| start + Duration::from_secs(seconds);
        history.add_sample(container_sample(start, 0));
        let usage_at = |now, cpu_nanos| {
            let usage = history.container_usage("c", now, cpu_nanos, Duration::from_secs(600))?;
            Some((usage.nanocores, usage.window.as_secs()))
        };
        // A single sample is used even if it is recent.
        assert_eq!(usage_at(time_after(2), SECOND), Some((SECOND / 2, 2)));
        history.add_sample(container_sample(time_after(15), 15 * SECOND));
        assert_eq!(usage_at(time_after(16), 20 * SECOND), Some((20 * SECOND / 16, 16)));
        assert_eq!(usage_at(time_after(25), 20 * SECOND), Some((SECOND / 2, 10)));
        history.add_sample(container_sample(time_after(30), 20 * SECOND));
        assert_eq!(usage_at(time_after(31), 20 * SECOND), Some((5 * SECOND / 16, 16)));
    }

    #[tokio::test]
    async fn usage_of_new_container_is_measured_since_its_start() {
        let (history, now) = (CpuUsageHistory::default(), Instant::now());
        let usage_after = |seconds| history.container_usage("new", now, SECOND, Duration::from_secs(seconds));
        assert_eq!(usage_after(4).map(|usage| usage.nanocores), Some(SECOND / 4));
        assert_eq!(usage_after(600), None, "an older container has no usage without an earlier sample");
        assert_eq!(usage_after(0), None);
    }
}
