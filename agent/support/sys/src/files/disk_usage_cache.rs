//! Remembers the sizes of directory trees, because measuring them on an SD card is too slow for a request.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::low_priority::spawn_at_low_priority;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The pause after a measurement is at least the measurement's duration multiplied by this number.
const REFRESH_TIME_DIVISOR: u32 = 100;
/// A result is dropped if it has been outdated for this long.
const MAX_IDLE_TIME: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
struct CachedUsage<T> {
    usage: Option<T>,
    /// `None` during a measurement.
    due_at: Option<Instant>,
}

/// The last measurement for each key. A cache that is not read measures nothing. Clones share the results.
#[derive(Clone, Debug)]
pub struct DiskUsageCache<K, T>(Arc<Mutex<HashMap<K, CachedUsage<T>>>>);

impl<K, T> Default for DiskUsageCache<K, T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Eq + Hash + Send + 'static, T: Clone + Send + 'static> DiskUsageCache<K, T> {
    /// Returns the last measurement. If it is missing or old, runs `measure` in the background for later calls.
    pub fn get_and_refresh(&self, key: K, measure: impl FnOnce(&K) -> T + Send + 'static) -> Option<T> {
        self.get_and_refresh_at(Instant::now(), key, measure)
    }

    fn get_and_refresh_at(
        &self,
        now: Instant,
        key: K,
        measure: impl FnOnce(&K) -> T + Send + 'static,
    ) -> Option<T> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| entry.due_at.is_none_or(|time| now < time + MAX_IDLE_TIME));
        let entry = entries.entry(key.clone()).or_insert(CachedUsage { usage: None, due_at: Some(now) });
        if entry.due_at.is_some_and(|time| time <= now) {
            let entries = self.0.clone();
            let refresh = move || {
                let started_at = Instant::now();
                let usage = Some(measure(&key));
                let duration = started_at.elapsed();
                let due_at = Some(now + duration + MIN_REFRESH_INTERVAL.max(duration * REFRESH_TIME_DIVISOR));
                entries.lock().insert(key, CachedUsage { usage, due_at });
            };
            if spawn_at_low_priority("disk-usage", refresh).is_ok() {
                entry.due_at = None;
            }
        }
        entry.usage.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    type TestCache = DiskUsageCache<&'static str, u32>;

    /// Returns when the next measurement is due, or `None` during a measurement.
    fn read_due_time(cache: &TestCache, key: &str) -> Option<Instant> {
        cache.0.lock()[key].due_at
    }

    fn wait_for_measurement(cache: &TestCache, key: &str) -> Instant {
        loop {
            match read_due_time(cache, key) {
                Some(time) => return time,
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    #[test]
    fn result_is_reused_until_it_is_due_and_dropped_after_a_day() {
        let (cache, start) = (TestCache::default(), Instant::now());
        assert_eq!(cache.get_and_refresh_at(start, "a", |_| 1), None);
        let due_at = wait_for_measurement(&cache, "a");
        assert_eq!(cache.get_and_refresh_at(start + MIN_REFRESH_INTERVAL / 2, "a", |_| 2), Some(1));
        assert_eq!(read_due_time(&cache, "a"), Some(due_at));

        assert_eq!(cache.get_and_refresh_at(due_at, "a", |_| 3), Some(1));
        let next_due_at = wait_for_measurement(&cache, "a");
        assert_eq!(cache.get_and_refresh_at(due_at, "a", |_| 4), Some(3));
        assert_eq!(cache.get_and_refresh_at(next_due_at + MAX_IDLE_TIME, "a", |_| 5), None);
    }

    #[test]
    fn slow_measurement_delays_neither_callers_nor_other_keys() {
        let cache = TestCache::default();
        let (result, pending_result) = mpsc::channel();
        assert_eq!(cache.get_and_refresh("slow", move |_| pending_result.recv().unwrap()), None);
        assert_eq!(cache.get_and_refresh("slow", |_| 0), None);
        cache.get_and_refresh("fast", |_| 1);
        wait_for_measurement(&cache, "fast");
        assert_eq!(read_due_time(&cache, "slow"), None);
        result.send(2).unwrap();
        wait_for_measurement(&cache, "slow");
        assert_eq!(cache.get_and_refresh("slow", |_| 0), Some(2));
    }
}
