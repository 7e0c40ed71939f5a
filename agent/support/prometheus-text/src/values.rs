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
    fn unknown_labels_share_the_last_counter() {
        let counters = LabeledCounters::new(["A", "AAAA", "other"]);
        for value in ["A", "A", "MX", "other", "TXT"] {
            counters.increment(value);
        }
        assert_eq!(counters.counts().collect::<Vec<_>>(), [("A", 2), ("AAAA", 0), ("other", 3)]);
    }
}
