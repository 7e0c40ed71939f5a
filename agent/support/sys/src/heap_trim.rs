//! Keeps the agent's memory usage low by returning freed memory to the operating system.
//!
//! glibc keeps freed memory separately in each of its arenas, and creates an arena for nearly every thread.
//! So this module limits the arenas to two, and trims them when the process has grown (mallopt(3),
//! malloc_trim(3)). With a single arena, threads would wait for it half of the time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::libc;

/// Growth in bytes after which memory is trimmed. Trimming takes some milliseconds.
const MIN_GROWTH_BEFORE_TRIM: u64 = 8 << 20;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Numbers of checks after which memory is trimmed again, since some of it was still in use when the process had
/// grown: after 4 s for a burst of requests, and after a minute for longer work.
const FOLLOW_UP_CHECKS: [u32; 2] = [2, 28];

/// Like the heap, this belongs to the whole process.
static IS_TRIM_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Trims memory within the next seconds, for a caller that frees much of it while the process does not grow.
pub fn request_trim() {
    IS_TRIM_REQUESTED.store(true, Ordering::Relaxed);
}

/// Limits the number of malloc arenas. This must run before the process has a second thread.
pub fn limit_malloc_arenas() {
    // SAFETY: `mallopt` has no preconditions, and an invalid value has no effect.
    #[allow(unsafe_code)]
    let result = unsafe { libc::mallopt(libc::M_ARENA_MAX, 2) };
    if result == 0 {
        tracing::debug!("cannot limit number of malloc arenas");
    }
}

/// Trims memory whenever the process has grown, as long as it runs.
pub async fn trim_memory_when_grown() {
    let mut tracker = MemoryGrowthTracker::default();
    loop {
        tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
        let Some(current_size) = resident_memory() else { return };
        tracker.is_requested = IS_TRIM_REQUESTED.swap(false, Ordering::Relaxed);
        if tracker.should_trim(current_size) {
            crate::run_blocking(trim_memory).await;
            tracker.record_trim(resident_memory().unwrap_or(current_size));
        }
    }
}

fn trim_memory() {
    // SAFETY: any thread can call `malloc_trim` at any time.
    #[allow(unsafe_code)]
    unsafe {
        libc::malloc_trim(0)
    };
}

/// The resident set size of this process in bytes (proc_pid_statm(5)).
fn resident_memory() -> Option<u64> {
    let pages = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = pages.split(' ').nth(1)?.parse().ok()?;
    Some(pages * u64::try_from(rustix::param::page_size()).ok()?)
}

/// Decides from the size of the process when to trim memory.
#[derive(Default)]
struct MemoryGrowthTracker {
    /// The smallest size since the last trim.
    smallest_size: Option<u64>,
    /// Number of checks since the last trim.
    checks: u32,
    /// The part of `FOLLOW_UP_CHECKS` that is still to come.
    follow_ups: &'static [u32],
    is_requested: bool,
}

impl MemoryGrowthTracker {
    fn should_trim(&mut self, current_size: u64) -> bool {
        let smallest_size = self.smallest_size.map_or(current_size, |size| size.min(current_size));
        self.smallest_size = Some(smallest_size);
        self.checks += 1;
        if std::mem::take(&mut self.is_requested) || current_size - smallest_size > MIN_GROWTH_BEFORE_TRIM {
            self.follow_ups = &FOLLOW_UP_CHECKS;
            return true;
        }
        match self.follow_ups {
            [checks, later @ ..] if self.checks >= *checks => {
                self.follow_ups = later;
                true
            }
            _ => false,
        }
    }

    fn record_trim(&mut self, size_after: u64) {
        self.smallest_size = Some(size_after);
        self.checks = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_after_growth() {
        let mut tracker = MemoryGrowthTracker::default();
        assert!(!tracker.should_trim(100 << 20), "the first measurement");
        assert!(!tracker.should_trim(60 << 20));
        assert!(!tracker.should_trim(68 << 20));
        assert!(tracker.should_trim(69 << 20), "grown by 9 MiB since the smallest size");
        tracker.record_trim(60 << 20);
        assert!(!tracker.should_trim(60 << 20));
    }

    #[test]
    fn trims_on_request_without_growth() {
        let mut tracker = MemoryGrowthTracker { is_requested: true, ..MemoryGrowthTracker::default() };
        assert!(tracker.should_trim(100 << 20));
        tracker.record_trim(100 << 20);
        assert_eq!([(); 3].map(|()| tracker.should_trim(100 << 20)), [false, true, false]);
    }

    #[test]
    fn memory_that_was_in_use_is_trimmed_later() {
        // On a busy node, each trim releases some MiB that are soon needed again.
        for released_size in [0, 5 << 20] {
            let mut tracker = MemoryGrowthTracker::default();
            assert!(!tracker.should_trim(40 << 20));
            let mut trims = Vec::new();
            for check in 0..200 {
                if tracker.should_trim(60 << 20) {
                    tracker.record_trim((60 << 20) - released_size);
                    trims.push(check);
                }
            }
            assert_eq!(trims, [0, 2, 30]);
        }
    }

    #[test]
    fn freed_memory_is_returned_to_the_system() {
        limit_malloc_arenas();
        // The last allocation keeps the top of the heap in use. So free memory in front of it is only
        // returned by trimming.
        let pieces: Vec<Box<[u8; 4096]>> = (0..16 << 10).map(|_| Box::new([1; 4096])).collect();
        let last_allocation = Box::new([1_u8; 64]);
        let size_before = resident_memory().unwrap();
        drop(pieces);
        trim_memory();
        assert!(size_before - resident_memory().unwrap() > 32 << 20, "{last_allocation:?}");
    }
}
