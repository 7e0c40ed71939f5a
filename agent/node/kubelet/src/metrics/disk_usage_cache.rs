//! Remembers the sizes of directory trees, because measuring them on an SD card is too slow for a request.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::eviction::disk_usage::{DiskUsage, measure_disk_usage};

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// Measurements take at most the time divided by this number.
const REFRESH_TIME_DIVISOR: u32 = 100;

pub type DiskUsageByPath = HashMap<PathBuf, DiskUsage>;

#[derive(Default)]
struct CacheState {
    usages: Arc<DiskUsageByPath>,
    is_measuring: bool,
    due_at: Option<Instant>,
}

/// A node whose statistics are not read measures nothing.
#[derive(Clone, Default)]
pub struct DiskUsageCache(Arc<Mutex<CacheState>>);

impl DiskUsageCache {
    /// Returns the last measurement. If it is old, starts to measure `paths` for later calls.
    pub fn get_and_refresh(&self, paths: Vec<PathBuf>) -> Arc<DiskUsageByPath> {
        let (mut state, now) = (self.0.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
        if !state.is_measuring && state.due_at.is_none_or(|time| time <= now) {
            let cache = self.clone();
            let measure = move || {
                let usages =
                    paths.into_iter().map(|path| (path.clone(), measure_disk_usage(&[path]))).collect();
                let due_at = Instant::now() + MIN_REFRESH_INTERVAL.max(now.elapsed() * REFRESH_TIME_DIVISOR);
                *cache.0.lock().unwrap_or_else(PoisonError::into_inner) =
                    CacheState { usages: Arc::new(usages), is_measuring: false, due_at: Some(due_at) };
            };
            state.is_measuring = sys::spawn_at_low_priority("disk-usage", measure).is_ok();
        }
        state.usages.clone()
    }
}
