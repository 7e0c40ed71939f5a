//! How far a transfer of data has come. The node that does the work measures it, and keeps the numbers only in memory.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The rate covers at least this time and at most twice this time, so it soon forgets a run of unchanged files.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// In a shorter time, the rate would only show how fast the buffers fill.
const MIN_RATE_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ByteActivity {
    Saving,
    Downloading,
    Copying,
    Verifying,
    Comparing,
    Installing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ByteProgress {
    pub activity: ByteActivity,
    /// Includes the files that were skipped because the destination already has them.
    pub done_bytes: u64,
    pub total_bytes: Option<u64>,
    pub bytes_per_second: Option<u64>,
}

impl ByteProgress {
    /// Returns `None` also after the last byte, because the time to write the buffers to the disk is unknown.
    pub fn remaining_seconds(&self) -> Option<u64> {
        let remaining_bytes = self.total_bytes?.checked_sub(self.done_bytes).filter(|bytes| *bytes > 0)?;
        Some(remaining_bytes.div_ceil(self.bytes_per_second.filter(|rate| *rate > 0)?))
    }

    /// Adds up two transfers that run at the same time.
    #[must_use]
    pub fn combine(self, other: Self) -> Self {
        Self {
            activity: self.activity,
            done_bytes: self.done_bytes + other.done_bytes,
            total_bytes: self.total_bytes.zip(other.total_bytes).map(|(own, other)| own + other),
            bytes_per_second: self
                .bytes_per_second
                .zip(other.bytes_per_second)
                .map(|(own, other)| own + other),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct ByteSample {
    time: Instant,
    done_bytes: u64,
}

#[derive(Debug)]
struct MeterState {
    done_bytes: u64,
    total_bytes: Option<u64>,
    window_start: ByteSample,
    next_window_start: ByteSample,
}

impl MeterState {
    fn advance_window(&mut self, time: Instant) {
        if time.duration_since(self.next_window_start.time) >= RATE_WINDOW {
            let sample = ByteSample { time, done_bytes: self.done_bytes };
            self.window_start = std::mem::replace(&mut self.next_window_start, sample);
        }
    }
}

/// Measures the rate of one transfer. The transfer updates the meter, and other threads read it.
#[derive(Debug)]
pub struct ByteMeter {
    activity: ByteActivity,
    /// `None` before the first update.
    state: Mutex<Option<MeterState>>,
}

impl ByteMeter {
    pub fn new(activity: ByteActivity) -> Self {
        Self { activity, state: Mutex::default() }
    }

    pub fn update(&self, done_bytes: u64, total_bytes: Option<u64>) {
        self.update_at(Instant::now(), done_bytes, total_bytes);
    }

    /// Returns `None` before the first update.
    pub fn read(&self) -> Option<ByteProgress> {
        self.read_at(Instant::now())
    }

    fn update_at(&self, time: Instant, done_bytes: u64, total_bytes: Option<u64>) {
        let (mut state, sample) = (self.state.lock(), ByteSample { time, done_bytes });
        let first_state =
            MeterState { done_bytes, total_bytes, window_start: sample, next_window_start: sample };
        let state = state.get_or_insert(first_state);
        (state.done_bytes, state.total_bytes) = (done_bytes, total_bytes);
        state.advance_window(time);
    }

    fn read_at(&self, time: Instant) -> Option<ByteProgress> {
        let mut state = self.state.lock();
        let state = state.as_mut()?;
        // A stalled transfer makes no updates, and its rate has to fall to zero.
        state.advance_window(time);
        let elapsed = time.duration_since(state.window_start.time);
        let bytes = state.done_bytes.saturating_sub(state.window_start.done_bytes);
        Some(ByteProgress {
            activity: self.activity,
            done_bytes: state.done_bytes,
            // If the files have grown since they were measured, the rest is unknown.
            total_bytes: state.total_bytes.filter(|total| *total >= state.done_bytes),
            bytes_per_second: (elapsed >= MIN_RATE_TIME)
                .then(|| (bytes as f64 / elapsed.as_secs_f64()) as u64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_reports_only_what_it_has_measured() {
        let (meter, start) = (ByteMeter::new(ByteActivity::Copying), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let read = |seconds| {
            let progress = meter.read_at(at(seconds)).unwrap();
            (progress.total_bytes, progress.bytes_per_second, progress.remaining_seconds())
        };
        assert_eq!(meter.read_at(start), None);
        // The first 5000 bytes were already at the destination.
        meter.update_at(start, 0, Some(9000));
        assert_eq!(read(0), (Some(9000), None, None));
        (1..=25).for_each(|second| meter.update_at(at(second), 5000 + second * 100, Some(9000)));
        assert_eq!(read(25), (Some(9000), Some(100), Some(15)));

        // The transfer stalls.
        assert_eq!(read(30), (Some(9000), Some(50), Some(30)));
        assert_eq!(read(40), (Some(9000), Some(0), None));

        meter.update_at(at(40), 9000, Some(9000));
        assert_eq!(read(40), (Some(9000), Some(150), None));
        meter.update_at(at(40), 9500, Some(9000));
        assert_eq!(read(40), (None, Some(200), None));
    }

    #[test]
    fn sum_is_unknown_if_one_part_is_unknown() {
        let known = ByteProgress {
            activity: ByteActivity::Copying,
            done_bytes: 1,
            total_bytes: Some(11),
            bytes_per_second: Some(2),
        };
        assert_eq!((known.combine(known).done_bytes, known.combine(known).remaining_seconds()), (2, Some(5)));
        assert_eq!(known.combine(ByteProgress { total_bytes: None, ..known }).total_bytes, None);
    }
}
