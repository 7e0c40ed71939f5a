//! The tags of snapshots, and the choice of a snapshot to restore.

use agent_socket::{BackupSnapshot, ProgressReporter};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::record::MAX_CLOCK_ERROR;
use crate::error::{AutoBackupError, Result};

/// Each usable snapshot has this tag. Snapshots that the user makes in the same repository are never deleted.
pub(crate) const COMPLETE_TAG: &str = "bramble";
/// The only tag of a snapshot whose files may have changed while they were read.
pub(crate) const UNVERIFIED_TAG: &str = "bramble-unverified";
pub(crate) const STATE_TAGS: &str = "bramble,state";
const TIME_FORMAT: &str = "%Y-%m-%d %H:%M";

/// All snapshots of one backup have the same time, so that a restore finds the volumes that belong to a state.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotOrigin {
    pub cluster_id: String,
    pub time: Timestamp,
}

pub(crate) struct SnapshotList {
    pub snapshots: Vec<BackupSnapshot>,
    pub is_incomplete: bool,
}

impl SnapshotList {
    /// A damaged snapshot must not prevent the restore of the other snapshots.
    pub(crate) fn into_snapshots(self, progress: &ProgressReporter) -> Vec<BackupSnapshot> {
        if self.is_incomplete {
            progress
                .report("warning: some backups are damaged and are left out. They may be the newest ones");
        }
        self.snapshots
    }
}

pub(crate) fn format_volume_tags(claim: &str, volume: &str) -> String {
    format!("{COMPLETE_TAG},claim={claim},volume={volume}")
}

/// Returns a form that [`SnapshotSelector::parse`] accepts.
pub fn format_local_time(seconds: i64) -> String {
    Timestamp::from_second(seconds)
        .unwrap_or_default()
        .to_zoned(TimeZone::system())
        .strftime(TIME_FORMAT)
        .to_string()
}

#[derive(Deserialize)]
struct ResticSnapshot {
    short_id: String,
    time: Timestamp,
    hostname: String,
    tags: Vec<String>,
    #[serde(default)]
    summary: serde_json::Value,
}

/// Parses the output of `restic snapshots --json --tag TAG`. The oldest snapshot comes first.
pub(crate) fn parse_snapshots(output: &[u8]) -> Result<Vec<BackupSnapshot>> {
    let mut snapshots: Vec<ResticSnapshot> = serde_json::from_slice(output)?;
    snapshots.sort_by_key(|snapshot| snapshot.time);
    let convert = |ResticSnapshot { short_id, time, hostname, tags, summary }| {
        let value =
            |prefix| tags.iter().find_map(|tag| tag.strip_prefix(prefix)).unwrap_or_default().to_owned();
        BackupSnapshot {
            id: short_id,
            time: time.as_second(),
            cluster_id: hostname,
            claim: value("claim="),
            volume: value("volume="),
            bytes: summary["total_bytes_processed"].as_u64(),
        }
    };
    Ok(snapshots.into_iter().map(convert).collect())
}

/// Whether `newest` may only seem to be the newest snapshot of its data, because it was made with a clock that was ahead.
/// If all snapshots of the data are in the future, this node's clock is behind, as on a new card without a time server.
pub fn has_doubtful_time(newest: &BackupSnapshot, snapshots: &[BackupSnapshot], now: Timestamp) -> bool {
    let is_in_future =
        |snapshot: &BackupSnapshot| snapshot.time - now.as_second() >= MAX_CLOCK_ERROR.as_secs();
    is_in_future(newest) && snapshots.iter().any(|other| other.claim == newest.claim && !is_in_future(other))
}

/// The value of `--at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotSelector {
    /// The newest snapshot up to this second since 1970.
    Until(i64),
    Id(String),
}

impl SnapshotSelector {
    /// A day or a minute is in this node's time zone, and includes its end.
    pub fn parse(text: Option<&str>) -> Result<Self> {
        let Some(text) = text.map(str::trim) else { return Ok(Self::Until(i64::MAX)) };
        if text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::Id(text.to_ascii_lowercase()));
        }
        let minute = DateTime::strptime(TIME_FORMAT, text.replace('T', " "))
            .or_else(|_| Date::strptime("%Y-%m-%d", text).map(|day| day.at(23, 59, 0, 0)));
        let time = minute.and_then(|minute| TimeZone::system().to_timestamp(minute));
        let expected = "a day such as 2026-05-31, a time such as \"2026-05-31 14:00\", or the ID of a backup";
        time.map(|time| Self::Until(time.as_second() + 59))
            .map_err(|_| AutoBackupError::InvalidValue(text.to_owned(), expected))
    }

    /// `snapshots` are sorted by their time.
    pub fn select<'a>(
        &self,
        snapshots: &'a [BackupSnapshot],
        is_candidate: impl Fn(&BackupSnapshot) -> bool,
    ) -> Option<&'a BackupSnapshot> {
        snapshots.iter().filter(|snapshot| is_candidate(snapshot)).rfind(|snapshot| match self {
            Self::Until(time) => snapshot.time <= *time,
            Self::Id(id) => snapshot.id == *id,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, time: &str, volume: &str) -> BackupSnapshot {
        BackupSnapshot {
            id: id.repeat(8),
            time: TimeZone::system().to_timestamp(time.parse().unwrap()).unwrap().as_second(),
            cluster_id: String::new(),
            claim: String::new(),
            volume: volume.to_owned(),
            bytes: None,
        }
    }

    #[test]
    fn future_time_is_doubtful_unless_the_clock_is_behind_all_snapshots() {
        let snapshots = [snapshot("a", "2026-05-01T02:00", ""), snapshot("b", "2036-05-01T02:00", "")];
        for (year, expected) in [(2025, false), (2026, true), (2036, false)] {
            let now = format!("{year}-05-01T00:00Z").parse().unwrap();
            assert_eq!(has_doubtful_time(&snapshots[1], &snapshots, now), expected, "{year}");
        }
    }

    #[test]
    fn day_minute_and_id_select_a_snapshot_of_the_wanted_data() {
        let snapshots = [
            snapshot("a", "2026-05-01T23:50", ""),
            snapshot("b", "2026-05-02T00:10:30", "pvc-1"),
            snapshot("c", "2026-05-02T23:50", ""),
            snapshot("d", "2026-05-02T23:59:30", "pvc-1"),
        ];
        let select = |selector: SnapshotSelector| {
            selector
                .select(&snapshots, |snapshot| snapshot.volume == "pvc-1")
                .map_or("", |snapshot| &snapshot.id[..1])
        };
        for (text, id) in [
            ("2026-05-01", ""),
            ("2026-05-02", "d"),
            ("2026-05-02 00:10", "b"),
            ("bbbbbbbb", "b"),
            ("aaaaaaaa", ""),
        ] {
            assert_eq!(select(SnapshotSelector::parse(Some(text)).unwrap()), id, "{text}");
        }
        assert!(SnapshotSelector::parse(Some("05/02/2026")).is_err());
    }
}
