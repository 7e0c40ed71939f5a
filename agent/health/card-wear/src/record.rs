//! Decides whether the writes of the last days wear out the card. Days are counted in samples, because a board's clock can jump.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::card::SdCard;
use crate::counters::{CardWriter, WriteCounters};

pub const SAMPLES_PER_DAY: u32 = 24;
/// An installation, an update or a restore can fall into two consecutive days, but not into three.
const MIN_EXCESSIVE_DAYS: u32 = 3;
const MAX_WRITERS: usize = 32;
/// A writer is named only if it has at least the card's writes divided by this number. For small synchronous writes, the
/// journal of the file system writes several times as much as the writer.
const MIN_SHARE_DIVISOR: u64 = 10;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DailyWrites {
    samples: u32,
    pub(crate) bytes: u64,
    /// The largest writer comes first.
    pub(crate) writers: Vec<(CardWriter, u64)>,
}

impl DailyWrites {
    pub(crate) fn largest_writer(&self) -> Option<&(CardWriter, u64)> {
        self.writers.first().filter(|(_, bytes)| *bytes >= self.bytes / MIN_SHARE_DIVISOR)
    }

    fn is_excessive(&self, card: &SdCard) -> bool {
        self.bytes > card.daily_limit_bytes() * u64::from(self.samples) / u64::from(SAMPLES_PER_DAY)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WearRecord {
    /// The number of consecutive days above the limit, up to `last_day`.
    excessive_days: u32,
    last_day: DailyWrites,
    current_day: DailyWrites,
}

impl WearRecord {
    /// Adds the writes between two consecutive readings.
    pub fn add_sample(&mut self, earlier: &WriteCounters, later: &WriteCounters) {
        let (day, mut writes) = (&mut self.current_day, later.writes_since(earlier));
        day.samples += 1;
        day.bytes += later.card.written_bytes.saturating_sub(earlier.card.written_bytes);
        for (writer, bytes) in day.writers.drain(..) {
            *writes.entry(writer).or_default() += bytes;
        }
        day.writers.extend(writes);
        day.writers.sort_by_key(|(_, bytes)| Reverse(*bytes));
        day.writers.truncate(MAX_WRITERS);
        if day.samples >= SAMPLES_PER_DAY {
            self.excessive_days = if day.is_excessive(&later.card) { self.excessive_days + 1 } else { 0 };
            self.last_day = std::mem::take(day);
        }
    }

    /// Returns the last complete day if the card wears out.
    pub fn excessive_writes(&self) -> Option<&DailyWrites> {
        (self.excessive_days >= MIN_EXCESSIVE_DAYS).then_some(&self.last_day)
    }

    /// False for a node below the limit, so that an idle node writes no record.
    pub fn needs_saving(&self, card: &SdCard) -> bool {
        self.excessive_days > 0 || self.current_day.is_excessive(card)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    fn reading(written_bytes: u64) -> WriteCounters {
        let mut counters =
            WriteCounters::new(SdCard { capacity_bytes: 32 * GB, written_bytes, ..SdCard::default() });
        counters.add(CardWriter::VolumeCopies, "", written_bytes / 4);
        counters.add(CardWriter::ClusterState, "", written_bytes / 2);
        counters
    }

    /// Each day has all its writes in one sample, as with a nightly job.
    fn record_days(gigabytes: &[u64]) -> WearRecord {
        let mut record = WearRecord::default();
        for amount in gigabytes {
            record.add_sample(&reading(0), &reading(amount * GB));
            record = serde_json::from_value(serde_json::to_value(record).unwrap()).unwrap();
            (1..SAMPLES_PER_DAY).for_each(|_| record.add_sample(&reading(0), &reading(0)));
        }
        record
    }

    #[test]
    fn only_lasting_writes_are_a_problem() {
        for days in [&[90][..], &[90, 90], &[90, 90, 1, 90], &[4, 4, 4, 4], &[5, 5, 5, 4]] {
            assert!(record_days(days).excessive_writes().is_none(), "{days:?}");
        }
        let record = record_days(&[1, 5, 5, 6]);
        let day = record.excessive_writes().unwrap();
        assert_eq!((day.bytes, day.largest_writer()), (6 * GB, Some(&(CardWriter::ClusterState, 3 * GB))));
    }

    #[test]
    fn record_is_saved_only_above_the_limit() {
        let (mut record, card) = (record_days(&[5, 1]), reading(0).card);
        record.add_sample(&reading(0), &reading(GB / 100));
        assert!(!record.needs_saving(&card));
        record.add_sample(&reading(0), &reading(GB));
        assert!(record.needs_saving(&card), "a node that is switched off each night must complete its days");
        assert!(record_days(&[5]).needs_saving(&card));
    }
}
