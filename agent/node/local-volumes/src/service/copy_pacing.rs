//! Limits the regular copies of a node's volumes to a share of the time, so that the card stays available to applications.
//!
//! The whole duration of a copy counts, which is an upper limit for the time of both nodes' cards. The writes of a default
//! copy count as time too, so that one limit covers both.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

const REQUESTED_SHARE: f64 = 0.1;
/// A card sends and receives default copies, which together may take 2 % of its time.
const DEFAULT_SHARE: f64 = 0.01;
const DAILY_WRITTEN_BYTES: f64 = 1e9;
/// What the receiver writes for a commit, besides the blocks.
const COMMIT_BYTES: u64 = 100 << 10;
/// A volume may owe this much waiting time, so that a few slow copies delay nothing.
const MAX_OWED_WAIT: Duration = Duration::from_secs(600);
/// A default copy may owe more, so that a database which rewrites 100 MB once keeps its interval.
const MAX_OWED_DEFAULT_WAIT: Duration = Duration::from_secs(6 * 3600);
const REMEMBERED_COPIES: usize = 16;
/// Unless most copies take longer, a copy postpones the next copy by at most about this time.
const MAX_UNUSUAL_WAIT: Duration = Duration::from_secs(3600);

/// Returns the time for which the writes of a default copy count. The receiver writes changed blocks twice. The growth of
/// the volume is free, because it is written only once in the life of the card.
pub(super) fn convert_writes_to_time(changed_bytes: u64, grown_bytes: u64) -> Duration {
    let written_bytes =
        if changed_bytes == 0 { 0 } else { 2 * changed_bytes.saturating_sub(grown_bytes) + COMMIT_BYTES };
    Duration::from_secs(24 * 3600).mul_f64(DEFAULT_SHARE * written_bytes as f64 / DAILY_WRITTEN_BYTES)
}

/// The volumes that divide a share of the node's time.
#[derive(Clone)]
pub(super) struct CopyBudget {
    share: f64,
    max_owed_wait: Duration,
    /// The share that each volume would need to keep its interval.
    demands: Arc<Mutex<Vec<Weak<Mutex<f64>>>>>,
}

impl CopyBudget {
    pub(super) fn for_requested_copies() -> Self {
        Self { share: REQUESTED_SHARE, max_owed_wait: MAX_OWED_WAIT, demands: Arc::default() }
    }

    pub(super) fn for_default_copies() -> Self {
        Self { share: DEFAULT_SHARE, max_owed_wait: MAX_OWED_DEFAULT_WAIT, demands: Arc::default() }
    }
}

/// Decides when the next copy of one volume begins.
pub(super) struct CopyPacer {
    budget: CopyBudget,
    own_demand: Arc<Mutex<f64>>,
    recent_durations: VecDeque<Duration>,
    owed_wait: Duration,
}

impl CopyPacer {
    pub(super) fn new(budget: &CopyBudget) -> Self {
        let (own_demand, mut all_demands) = (Arc::default(), budget.demands.lock());
        all_demands.retain(|demand| demand.strong_count() > 0);
        all_demands.push(Arc::downgrade(&own_demand));
        Self {
            budget: budget.clone(),
            own_demand,
            recent_durations: VecDeque::new(),
            owed_wait: Duration::ZERO,
        }
    }

    /// Records a copy, and returns the delay of the next copy, which is at least `interval`.
    pub(super) fn record_copy(
        &mut self,
        duration: Duration,
        write_time: Duration,
        interval: Duration,
    ) -> Duration {
        self.recent_durations.push_front(duration);
        self.recent_durations.truncate(REMEMBERED_COPIES);
        let cost = duration.min(self.max_cost()).max(write_time);
        *self.own_demand.lock() = cost.div_duration_f64(cost.saturating_add(interval));
        self.owed_wait += cost.div_f64(self.fair_share()).saturating_sub(cost);
        let delay = self.owed_wait.saturating_sub(self.budget.max_owed_wait).max(interval);
        self.owed_wait = self.owed_wait.saturating_sub(delay);
        delay
    }

    /// An interval that the volume could keep with its recent copies.
    pub(super) fn sustainable_interval(&self) -> Duration {
        self.max_cost().div_f64(self.fair_share())
    }

    /// A few long copies, as after imports of photos, must not leave the volume without copies for hours.
    fn max_cost(&self) -> Duration {
        let mut durations = Vec::from(self.recent_durations.clone());
        durations.sort_unstable();
        let nth_longest = |rank: usize| durations.iter().nth_back(rank).copied().unwrap_or_default();
        nth_longest(1).min(nth_longest(durations.len() / 2).max(MAX_UNUSUAL_WAIT.mul_f64(self.budget.share)))
    }

    /// Max-min fairness: volumes with small demands keep their intervals, and the others share the rest equally.
    fn fair_share(&self) -> f64 {
        let all_demands = self.budget.demands.lock();
        let others = all_demands
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|other| !Arc::ptr_eq(other, &self.own_demand));
        let mut demands: Vec<f64> = others.map(|demand| *demand.lock()).collect();
        demands.sort_by(f64::total_cmp);
        let volumes_left = (2..demands.len() + 2).rev();
        demands
            .iter()
            .zip(volumes_left)
            .fold(self.budget.share, |rest, (demand, count)| rest - demand.min(rest / count as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn volumes_share_a_tenth_and_small_volumes_keep_their_interval() {
        let demands = CopyBudget::for_requested_copies();
        let mut volumes =
            [1, 90, 300].map(|seconds| (CopyPacer::new(&demands), Duration::from_secs(seconds), MINUTE));
        for _ in 0..5 {
            for (pacer, duration, delay) in &mut volumes {
                *delay = pacer.record_copy(*duration, Duration::ZERO, MINUTE);
            }
        }
        let shares = volumes.iter().map(|(_, duration, delay)| duration.div_duration_f64(*duration + *delay));
        assert!((shares.sum::<f64>() - 0.1).abs() < 1e-6);
        let [small, (mut pacer, duration, _), large] = volumes;
        assert_eq!(small.2, MINUTE);
        let interval = pacer.sustainable_interval();
        assert!((0..50).all(|_| pacer.record_copy(duration, Duration::ZERO, interval) == interval));
        drop((small, large));
        assert_eq!(pacer.sustainable_interval(), 10 * duration);
    }

    /// Returns the number of default copies in 100 days. `measure` returns the seconds and the changed bytes of a copy.
    fn count_default_copies(measure: impl Fn(u32) -> (u64, u64)) -> u32 {
        let (mut pacer, mut elapsed) = (CopyPacer::new(&CopyBudget::for_default_copies()), Duration::ZERO);
        let is_over = |number: &u32| {
            let (seconds, bytes) = measure(*number);
            let duration = Duration::from_secs(seconds);
            elapsed += duration + pacer.record_copy(duration, convert_writes_to_time(bytes, 0), 15 * MINUTE);
            elapsed > 100 * 24 * 60 * MINUTE
        };
        (0..).find(is_over).unwrap()
    }

    #[test]
    fn default_copies_take_a_hundredth_of_the_time_and_write_a_gigabyte_a_day() {
        assert_eq!(count_default_copies(|_| (0, 1_000_000)), 9600);
        assert!((950..=965).contains(&count_default_copies(|_| (90, 0))));
        assert!((990..=1015).contains(&count_default_copies(|_| (1, 50_000_000))));
        let with_nightly_dump =
            count_default_copies(|number| (0, if number % 96 == 0 { 2_000_000_000 } else { 0 }));
        assert!(with_nightly_dump <= 25 * 96, "{with_nightly_dump}");
        assert!(convert_writes_to_time(5 << 30, 5 << 30) < Duration::from_secs(1), "an import");
    }

    #[test]
    fn only_repeated_long_copies_cause_a_delay() {
        let demands = CopyBudget::for_requested_copies();
        let mut pacer = CopyPacer::new(&demands);
        let delays = [1, 3600, 1, 3600, 3600, 1]
            .map(|seconds| pacer.record_copy(Duration::from_secs(seconds), Duration::ZERO, MINUTE));
        assert_eq!(delays, [1, 1, 1, 44, 540, 1].map(|minutes| minutes * MINUTE));
    }
}
