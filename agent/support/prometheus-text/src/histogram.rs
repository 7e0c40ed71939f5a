//! Distributions of durations.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Counts durations by their length.
#[derive(Debug)]
pub struct Histogram {
    /// Upper bounds of the buckets in seconds, in ascending order.
    bounds: &'static [f64],
    /// The number of durations in each bucket. The last bucket has no upper bound.
    buckets: Vec<AtomicU64>,
    /// The bits of an `f64`. An integer would overflow with durations such as the lifetimes of certificates.
    sum_micros: AtomicU64,
}

impl Histogram {
    pub fn new(bounds: &'static [f64]) -> Self {
        let buckets = std::iter::repeat_with(AtomicU64::default).take(bounds.len() + 1).collect();
        Self { bounds, buckets, sum_micros: AtomicU64::new(0) }
    }

    pub fn observe(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let index = self.bounds.partition_point(|bound| *bound < seconds);
        if let Some(bucket) = self.buckets.get(index) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
        let add = |bits| (f64::from_bits(bits) + duration.as_micros() as f64).to_bits();
        self.sum_micros.update(Ordering::Relaxed, Ordering::Relaxed, add);
    }

    /// The upper bounds, each with the number of durations up to it.
    pub(crate) fn cumulative_buckets(&self) -> Vec<(f64, u64)> {
        let mut count = 0;
        let bounds = self.bounds.iter().copied().chain([f64::INFINITY]);
        let counts = self.buckets.iter().map(|bucket| {
            count += bucket.load(Ordering::Relaxed);
            count
        });
        bounds.zip(counts).collect()
    }

    pub(crate) fn sum_seconds(&self) -> f64 {
        f64::from_bits(self.sum_micros.load(Ordering::Relaxed)) / 1e6
    }
}
