//! The load of the machine or a pod during the last hour and day. It needs a few kilobytes, however long the agent runs.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The samples of the last hour, one for each minute.
pub const HOUR_SAMPLES: usize = 60;
/// The samples of the last day, one for each quarter of an hour.
pub const DAY_SAMPLES: usize = 96;
pub(crate) const MINUTES_PER_DAY_SAMPLE: usize = 15;

/// The average load during a period. Values that could not be measured are `None`. They are left out of the JSON,
/// because older agents refuse `null`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    /// Percent of all CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u8>,
    /// Percent of the memory that programs use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<u8>,
    /// Percent of the file system with the agent's state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<u8>,
    /// Bytes per second that the machine received from its network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub received: Option<u32>,
    /// Bytes per second that the machine sent to its network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sent: Option<u32>,
    /// Bytes per second that were written to the card.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub written: Option<u32>,
}

/// The values of a period.
pub(crate) trait Sample: Copy {
    fn average(samples: impl Iterator<Item = Self> + Clone) -> Self;
}

#[derive(Debug, Default)]
pub(crate) struct UsageHistory<S> {
    last_hour: VecDeque<S>,
    last_day: VecDeque<S>,
    minutes_since_day_sample: usize,
}

impl<S: Sample> UsageHistory<S> {
    /// Adds the sample of a minute.
    pub(crate) fn add_sample(&mut self, sample: S) {
        push_limited(&mut self.last_hour, sample, HOUR_SAMPLES);
        self.minutes_since_day_sample += 1;
        if self.minutes_since_day_sample == MINUTES_PER_DAY_SAMPLE {
            self.minutes_since_day_sample = 0;
            let newest_samples = self.last_hour.iter().rev().take(MINUTES_PER_DAY_SAMPLE);
            push_limited(&mut self.last_day, S::average(newest_samples.copied()), DAY_SAMPLES);
        }
    }

    pub(crate) fn newest_sample(&self) -> Option<S> {
        self.last_hour.back().copied()
    }

    pub(crate) fn last_hour(&self) -> Vec<S> {
        self.last_hour.iter().copied().collect()
    }

    pub(crate) fn last_day(&self) -> Vec<S> {
        self.last_day.iter().copied().collect()
    }
}

fn push_limited<S>(samples: &mut VecDeque<S>, sample: S, limit: usize) {
    if samples.len() == limit {
        samples.pop_front();
    }
    samples.push_back(sample);
}

impl Sample for UsageSample {
    fn average(samples: impl Iterator<Item = Self> + Clone) -> Self {
        Self {
            cpu: mean(samples.clone().filter_map(|sample| sample.cpu)),
            memory: mean(samples.clone().filter_map(|sample| sample.memory)),
            disk: mean(samples.clone().filter_map(|sample| sample.disk)),
            received: mean(samples.clone().filter_map(|sample| sample.received)),
            sent: mean(samples.clone().filter_map(|sample| sample.sent)),
            written: mean(samples.filter_map(|sample| sample.written)),
        }
    }
}

/// Returns `None` if there are no values.
pub(crate) fn mean<T: Into<u64> + TryFrom<u64>>(values: impl Iterator<Item = T>) -> Option<T> {
    let (sum, count) = values.fold((0_u64, 0_u64), |(sum, count), value| (sum + value.into(), count + 1));
    T::try_from(sum.checked_div(count)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_limited_and_a_quarter_of_an_hour_is_averaged() {
        let mut history = UsageHistory::<UsageSample>::default();
        for minute in 0..3000_u32 {
            let cpu = u8::try_from(minute % 15).ok();
            let disk = (minute % 2 == 0).then_some(40);
            history.add_sample(UsageSample { cpu, disk, received: Some(minute), ..UsageSample::default() });
        }
        let (hour, day) = (history.last_hour(), history.last_day());
        assert_eq!((hour.len(), day.len()), (HOUR_SAMPLES, DAY_SAMPLES));
        assert_eq!((hour[0].received, hour[59].received), (Some(2940), Some(2999)));
        // The average of 2985 to 2999.
        assert_eq!((day[95].cpu, day[95].received), (Some(7), Some(2992)));
        assert_eq!((day[95].disk, day[95].memory), (Some(40), None), "unknown values are not counted as 0");
    }
}
