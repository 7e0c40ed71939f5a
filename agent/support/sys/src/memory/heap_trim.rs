//! Keeps the agent's memory usage low by returning freed memory to the operating system (mallopt(3),
//! malloc_trim(3)).

use std::time::Duration;

use nix::libc;
use rustix::time::{ClockId, clock_gettime};

/// glibc keeps freed memory separately in each arena, and creates an arena for nearly every thread. With a single
/// one, threads would wait for it half of the time.
const MAX_ARENAS: libc::c_int = 2;
/// Larger allocations, and more free memory at the end of an arena, are returned at once. By default, glibc raises
/// these limits to up to 64 MiB, and `malloc_trim` shortens only the first arena.
const MAX_RETAINED_BYTES: libc::c_int = 1 << 20;
/// The pause after a trim is its processor time multiplied by this number, within the limits below.
const PAUSE_FACTOR: u32 = 1000;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// This must run before the process has a second thread.
pub fn configure_malloc() {
    for (parameter, value) in [
        (libc::M_ARENA_MAX, MAX_ARENAS),
        (libc::M_MMAP_THRESHOLD, MAX_RETAINED_BYTES),
        (libc::M_TRIM_THRESHOLD, MAX_RETAINED_BYTES),
    ] {
        // SAFETY: `mallopt` has no preconditions, and an invalid value has no effect.
        #[allow(unsafe_code)]
        let result = unsafe { libc::mallopt(parameter, value) };
        if result == 0 {
            tracing::debug!(parameter, "cannot configure malloc");
        }
    }
}

/// Returns the free pages inside the heap, as long as the process runs. Counting them first would cost as much.
pub async fn trim_memory_periodically() {
    let mut pause = MIN_PAUSE;
    loop {
        tokio::time::sleep(pause).await;
        pause = (crate::run_blocking(trim_memory).await * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
    }
}

/// Gives the free pages of the heap back to the kernel. Returns the processor time that the trim took.
pub fn trim_memory() -> Duration {
    let thread_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let start = thread_time();
    // SAFETY: any thread can call `malloc_trim` at any time.
    #[allow(unsafe_code)]
    unsafe {
        libc::malloc_trim(0)
    };
    thread_time().saturating_sub(start)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resident_memory() -> u64 {
        procfs::process::Process::myself().unwrap().statm().unwrap().resident * procfs::page_size()
    }

    #[test]
    fn freed_memory_is_returned_to_the_system() {
        configure_malloc();
        // The last allocation keeps the top of the heap in use. So free memory in front of it is only
        // returned by trimming.
        let pieces: Vec<Box<[u8; 4096]>> = (0..16 << 10).map(|_| Box::new([1; 4096])).collect();
        let last_allocation = Box::new([1_u8; 64]);
        let size_before = resident_memory();
        drop(pieces);
        trim_memory();
        assert!(size_before - resident_memory() > 32 << 20, "{last_allocation:?}");
    }

    #[test]
    fn large_buffers_are_returned_without_a_trim() {
        configure_malloc();
        for _ in 0..3 {
            let buffer = std::hint::black_box(vec![1_u8; 16 << 20]);
            let size_before = resident_memory();
            drop(buffer);
            assert!(size_before - resident_memory() > 8 << 20);
        }
    }
}
