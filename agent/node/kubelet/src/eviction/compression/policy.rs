//! Decides when the memory of pods is compressed, and when compression no longer replaces an eviction. It does no I/O and
//! reads no clock. Times are durations since an arbitrary start.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use runtime::{CompressionScope, PagingCounters};

const MIB: u64 = 1 << 20;
/// How long an eviction waits for compression.
const MAX_SHORTAGE_TIME: Duration = Duration::from_secs(20);
/// A single round can fail because it meets a few incompressible pages.
const MAX_FAILED_ROUNDS: u32 = 3;
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// Above the threshold, compression pauses this many times as long as it has worked.
const PAUSE_FACTOR: u32 = 4;
const STALL_WINDOW: Duration = Duration::from_secs(10);
/// The defaults of systemd-oomd: 60 % of the time for 30 seconds.
const THRASHING_STALL_SHARE: f64 = 0.6;
const THRASHING_WINDOWS: u32 = 3;
/// Even a slow card delivers more. Stalls with less paging have another cause, such as a paused virtual machine.
const MIN_THRASHING_BYTES_PER_SECOND: u64 = MIB;

/// The system keeps the eviction threshold divided by this number. Pods are evicted at once at half of the threshold, so an
/// eviction comes before the OOM killer.
const SYSTEM_SHARE_DIVISOR: u64 = 3;
/// A new limit with less room would take the cached code from the pods, or kill a pod before an eviction.
const MIN_ROOM_OF_PODS: u64 = 16 * MIB;

/// Returns `memory.max` for all pods, so that they reach their limit before the machine runs out of memory. The fixed limit cannot
/// ensure that, because zram is outside of the cgroup. Returns `None` if the current limits have to stay. Amounts are bytes.
pub(super) fn compute_pods_limit(used: u64, available: u64, threshold: u64, fixed_limit: u64) -> Option<u64> {
    let limit = fixed_limit.min(used + available.saturating_sub(threshold / SYSTEM_SHARE_DIVISOR));
    (limit >= used + MIN_ROOM_OF_PODS).then_some(limit)
}

/// The node's memory in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemoryLevel {
    pub capacity: u64,
    /// The signal `memory.available`. It includes the memory that a backup uses.
    pub available_to_pods: u64,
    pub available_on_machine: u64,
    /// The highest eviction threshold.
    pub threshold: u64,
}

impl MemoryLevel {
    fn available(self) -> u64 {
        self.available_to_pods.min(self.available_on_machine)
    }

    /// Compression keeps this much available, for cached code and for a program that starts.
    fn target(self) -> u64 {
        self.threshold + (self.capacity / 10).min(200 * MIB)
    }

    /// While memory is not scarce, nothing is compressed, and stalls cause no eviction.
    pub(super) fn is_scarce(self) -> bool {
        self.available() < self.target()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemoryVerdict {
    ApplyThresholds,
    /// A threshold is exceeded, but compression is freeing memory.
    DeferEviction,
    /// Pods keep waiting for pages that were just taken from them, so the memory that seems available is in use.
    Thrashing,
}

#[derive(Default)]
pub(super) struct CompressionPolicy {
    shortage_since: Option<Duration>,
    failed_rounds: u32,
    paused_until: Duration,
    window: StallWindow,
    thrashing_windows: u32,
}

#[derive(Default)]
struct StallWindow {
    start: Duration,
    counters_at_start: BTreeMap<PathBuf, PagingCounters>,
    compression_time: Duration,
    compressed_bytes: u64,
}

impl CompressionPolicy {
    /// Returns how many bytes to compress now, and from which containers.
    pub(super) fn plan_round(&self, now: Duration, level: MemoryLevel) -> Option<(u64, CompressionScope)> {
        let bytes = level.target().checked_sub(level.available())?.max(8 * MIB);
        let is_due = now >= self.paused_until;
        if level.available() < level.threshold {
            (is_due || self.failed_rounds < MAX_FAILED_ROUNDS)
                .then_some((bytes, CompressionScope::AllContainers))
        } else {
            is_due.then_some((bytes, CompressionScope::IdleContainers))
        }
    }

    pub(super) fn record_round(&mut self, now: Duration, took: Duration, compressed_bytes: u64) {
        self.window.compression_time += took;
        self.window.compressed_bytes += compressed_bytes;
        (self.failed_rounds, self.paused_until) = match compressed_bytes {
            0 => (self.failed_rounds.saturating_add(1), now + PAUSE_AFTER_FAILURE),
            _ => (0, now + took * PAUSE_FACTOR),
        };
    }

    pub(super) fn is_window_over(&self, now: Duration) -> bool {
        now >= self.window.start + STALL_WINDOW
    }

    /// Evaluates the stalls since the last call.
    pub(super) fn start_window(&mut self, now: Duration, counters: BTreeMap<PathBuf, PagingCounters>) {
        let is_thrashing = self.window.measure_stall_share(now, &counters) >= THRASHING_STALL_SHARE;
        self.thrashing_windows = if is_thrashing { self.thrashing_windows + 1 } else { 0 };
        self.window = StallWindow { start: now, counters_at_start: counters, ..StallWindow::default() };
    }

    /// Returns `Thrashing` only once for each period of stalls, so that the other pods can recover after an eviction.
    pub(super) fn judge(&mut self, now: Duration, level: MemoryLevel) -> MemoryVerdict {
        let is_short = level.available_to_pods < level.threshold;
        // Below this level, the kernel drops the code of running programs, so every further second stalls all pods.
        let is_critical = level.available_on_machine < level.threshold / 2;
        self.shortage_since = is_short.then_some(self.shortage_since.unwrap_or(now));
        if level.available() >= level.threshold {
            self.failed_rounds = 0;
        }
        if self.thrashing_windows >= THRASHING_WINDOWS && level.is_scarce() {
            self.thrashing_windows = 0;
            return MemoryVerdict::Thrashing;
        }
        let can_wait = self.shortage_since.is_some_and(|since| now < since + MAX_SHORTAGE_TIME)
            && !is_critical
            && self.failed_rounds < MAX_FAILED_ROUNDS;
        if can_wait { MemoryVerdict::DeferEviction } else { MemoryVerdict::ApplyThresholds }
    }

    /// The stalls before an eviction must not cause a second eviction.
    pub(super) fn forget_stalls(&mut self) {
        self.thrashing_windows = 0;
    }
}

impl StallWindow {
    fn measure_stall_share(&self, now: Duration, counters: &BTreeMap<PathBuf, PagingCounters>) -> f64 {
        let length = now.saturating_sub(self.start).max(STALL_WINDOW);
        let share = |time: Duration| time.div_duration_f64(length).min(1.0);
        let (mut worst_share, mut sum_with_cpu) = (0f64, 0.0);
        let (mut swapped_in_bytes, mut reread_bytes) = (0, 0);
        for (container, new) in counters {
            // No eviction helps a container that pages because of its own limit.
            let old = self.counters_at_start.get(container);
            let Some(old) = old.filter(|old| old.limit_events == new.limit_events) else { continue };
            // A thread that loses its CPU during a page fault counts as waiting for memory until it runs again.
            let share_with_cpu = 1.0 - share(new.cpu_stall.saturating_sub(old.cpu_stall));
            let stall_share = share(new.memory_stall.saturating_sub(old.memory_stall));
            worst_share = worst_share.max(stall_share);
            sum_with_cpu += stall_share * share_with_cpu;
            swapped_in_bytes += new.swapped_in_bytes.saturating_sub(old.swapped_in_bytes);
            reread_bytes += new.reread_bytes.saturating_sub(old.reread_bytes);
        }
        if swapped_in_bytes + reread_bytes < MIN_THRASHING_BYTES_PER_SECOND * length.as_secs() {
            return 0.0;
        }
        // The time for compressing pages that return at once is lost too, but no container waits during that time.
        let returned_share = (swapped_in_bytes as f64 / self.compressed_bytes.max(1) as f64).min(1.0);
        // The worst container decides, because many short stalls are harmless. The sum stays high if thrashing containers take
        // the CPU from each other, and falls if useful work takes it.
        worst_share.min(sum_with_cpu) + share(self.compression_time) * returned_share
    }
}
