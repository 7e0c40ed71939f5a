//! Numbers that many threads can change at the same time.

use std::sync::atomic::{AtomicU64, Ordering};

/// A number that only increases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The number of things that exist now, such as open connections.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

/// Counts one thing until it is dropped.
#[derive(Debug)]
pub struct GaugeGuard<'a>(&'a Gauge);

impl Gauge {
    /// Counts one more until the returned guard is dropped.
    pub fn count_one(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Ordering::Relaxed);
        GaugeGuard(self)
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// One counter for each of `N` known values of a label. The last one also counts all unknown values, so that
/// clients cannot fill the memory with labels.
#[derive(Debug)]
pub struct LabeledCounters<const N: usize> {
    values: [&'static str; N],
    counters: [Counter; N],
}

impl<const N: usize> LabeledCounters<N> {
    pub fn new(values: [&'static str; N]) -> Self {
        Self { values, counters: std::array::from_fn(|_| Counter::default()) }
    }

    pub fn increment(&self, value: &str) {
        let position = self.values.iter().position(|known| *known == value);
        if let Some(counter) = position.map_or(self.counters.last(), |index| self.counters.get(index)) {
            counter.increment();
        }
    }

    /// The known values with their counts.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.values.iter().zip(&self.counters).map(|(value, counter)| (*value, counter.get()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauge_counts_until_guards_are_dropped() {
        let gauge = Gauge::default();
        let guards = [gauge.count_one(), gauge.count_one()];
        assert_eq!(gauge.get(), 2);
        drop(guards);
        assert_eq!(gauge.get(), 0);
    }

    #[test]
    fn unknown_labels_share_the_last_counter() {
        let counters = LabeledCounters::new(["A", "AAAA", "other"]);
        for value in ["A", "A", "MX", "other", "TXT"] {
            counters.increment(value);
        }
        assert_eq!(counters.counts().collect::<Vec<_>>(), [("A", 2), ("AAAA", 0), ("other", 3)]);
    }
}
