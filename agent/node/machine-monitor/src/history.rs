//! The load of the machine during the last hour and day. It needs a few kilobytes, however long the agent runs.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The samples of the last hour, one for each minute.
pub const HOUR_SAMPLES: usize = 60;
/// The samples of the last day, one for each quarter of an hour.
pub const DAY_SAMPLES: usize = 96;
const MINUTES_PER_DAY_SAMPLE: usize = 15;

/// The average load during a period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageSample {
    /// Percent of all CPUs.
    pub cpu: u8,
    /// Percent of the memory that programs use.
    pub memory: u8,
    /// Percent of the file system with the agent's state.
    pub disk: u8,
    /// Bytes per second that the machine received from its network.
    pub received: u32,
    /// Bytes per second that the machine sent to its network.
    pub sent: u32,
}

#[derive(Debug, Default)]
pub(crate) struct UsageHistory {
    last_hour: VecDeque<UsageSample>,
    last_day: VecDeque<UsageSample>,
    minutes_since_day_sample: usize,
}

impl UsageHistory {
    /// Adds the sample of a minute.
    pub(crate) fn add_sample(&mut self, sample: UsageSample) {
        push_limited(&mut self.last_hour, sample, HOUR_SAMPLES);
        self.minutes_since_day_sample += 1;
        if self.minutes_since_day_sample == MINUTES_PER_DAY_SAMPLE {
            self.minutes_since_day_sample = 0;
            let newest_samples = self.last_hour.iter().rev().take(MINUTES_PER_DAY_SAMPLE);
            push_limited(&mut self.last_day, average(newest_samples.copied()), DAY_SAMPLES);
        }
    }

    pub(crate) fn last_hour(&self) -> Vec<UsageSample> {
        self.last_hour.iter().copied().collect()
    }

    pub(crate) fn last_day(&self) -> Vec<UsageSample> {
        self.last_day.iter().copied().collect()
    }
}

fn push_limited(samples: &mut VecDeque<UsageSample>, sample: UsageSample, limit: usize) {
    if samples.len() == limit {
        samples.pop_front();
    }
    samples.push_back(sample);
}

fn average(samples: impl Iterator<Item = UsageSample> + Clone) -> UsageSample {
    let count = samples.clone().count().max(1) as u64;
    let mean = |value: fn(UsageSample) -> u64| samples.clone().map(value).sum::<u64>() / count;
    let percent = |value: fn(UsageSample) -> u64| u8::try_from(mean(value)).unwrap_or(u8::MAX);
    let bytes = |value: fn(UsageSample) -> u64| u32::try_from(mean(value)).unwrap_or(u32::MAX);
    UsageSample {
        cpu: percent(|sample| sample.cpu.into()),
        memory: percent(|sample| sample.memory.into()),
        disk: percent(|sample| sample.disk.into()),
        received: bytes(|sample| sample.received.into()),
        sent: bytes(|sample| sample.sent.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_limited_and_a_quarter_of_an_hour_is_averaged() {
        let mut history = UsageHistory::default();
        for minute in 0..3000_u32 {
            let cpu = u8::try_from(minute % 15).unwrap();
            history.add_sample(UsageSample { cpu, received: minute, ..UsageSample::default() });
        }
        let (hour, day) = (history.last_hour(), history.last_day());
        assert_eq!((hour.len(), day.len()), (HOUR_SAMPLES, DAY_SAMPLES));
        assert_eq!((hour[0].received, hour[59].received), (2940, 2999));
        // The average of 2985 to 2999.
        assert_eq!((day[95].cpu, day[95].received), (7, 2992));
    }
}
