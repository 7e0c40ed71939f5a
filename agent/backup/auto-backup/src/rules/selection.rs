//! Selects the backup that a restore uses. All lists of snapshots are sorted by their serials.

use std::collections::BTreeMap;

use agent_socket::{BackupSnapshot, HistoryRelation};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;

use super::history::is_in_lineage;
use super::record::MAX_CLOCK_ERROR;
use super::snapshots::TIME_FORMAT;
use crate::error::AutoBackupError;

const DAY_SECONDS: i64 = 24 * 3600;
/// A volume counts as emptied if an earlier backup is more than this many times as large.
const EMPTIED_FACTOR: u64 = 10;

/// The value of `--at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotSelector {
    Newest,
    /// The newest snapshot up to this second since 1970.
    Until(i64),
    Id(String),
}

impl SnapshotSelector {
    /// A day or a minute is in this node's time zone, and includes its end.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, AutoBackupError> {
        let Some(text) = text.map(str::trim) else { return Ok(Self::Newest) };
        if text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(Self::Id(text.to_ascii_lowercase()));
        }
        let time = text.replace('T', " ");
        let second = DateTime::strptime("%Y-%m-%d %H:%M:%S", &time)
            .or_else(|_| DateTime::strptime(TIME_FORMAT, &time)?.with().second(59).build())
            .or_else(|_| Date::strptime("%Y-%m-%d", text).map(|day| day.at(23, 59, 59, 0)));
        let expected = "a day such as 2026-05-31, a time such as \"2026-05-31 14:00\", or the ID of a backup";
        second
            .and_then(|second| TimeZone::system().to_timestamp(second))
            .map(|time| Self::Until(time.as_second()))
            .map_err(|_| AutoBackupError::InvalidValue(text.to_owned(), expected))
    }

    fn matches(&self, snapshot: &BackupSnapshot) -> bool {
        match self {
            Self::Newest => true,
            Self::Until(time) => snapshot.time <= *time,
            Self::Id(id) => snapshot.id == *id,
        }
    }
}

/// Why the user has to choose a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SelectionDoubt {
    NoMatch,
    SeveralHistories,
    BackupInFuture,
    DateInFuture,
    TimesOutOfOrder,
    ClaimRecreated,
    /// The running cluster was restored from another backup.
    OtherRestore,
}

type Selection<'a> = Result<&'a BackupSnapshot, SelectionDoubt>;

pub(crate) fn is_in_future(snapshot: &BackupSnapshot, now: Timestamp) -> bool {
    snapshot.time - now.as_second() >= MAX_CLOCK_ERROR.as_secs()
}

/// Whether `snapshot` is part of the backup of `later`, or of a backup that has led to it.
pub(crate) fn leads_to(snapshot: &BackupSnapshot, later: &BackupSnapshot) -> bool {
    match &later.lineage {
        Some(lineage) => is_in_lineage(snapshot, lineage),
        None => snapshot.lineage.is_none() && snapshot.time <= later.time,
    }
}

/// Without a claim, this lists the usable backups of the cluster's state.
pub(crate) fn list_versions<'a>(
    snapshots: &'a [BackupSnapshot],
    claim: Option<&str>,
) -> Vec<&'a BackupSnapshot> {
    let is_version = |snapshot: &&BackupSnapshot| match claim {
        Some(claim) => snapshot.claim == claim,
        None => snapshot.is_state() && snapshot.losses.is_none(),
    };
    snapshots.iter().filter(is_version).collect()
}

/// Selects one of the results of [`list_versions`].
pub(crate) fn select_version<'a>(
    versions: &[&'a BackupSnapshot],
    selector: &SnapshotSelector,
    now: Timestamp,
) -> Selection<'a> {
    let mut matches = versions.iter().copied().filter(|snapshot| selector.matches(snapshot));
    let last_match = matches.clone().next_back().ok_or(SelectionDoubt::NoMatch)?;
    if matches!(selector, SnapshotSelector::Id(_)) {
        return Ok(last_match);
    }
    // If all snapshots are in the future, this node's clock is behind, as on a new card without a time server.
    if *selector == SnapshotSelector::Newest
        && last_match.lineage.is_none()
        && is_in_future(last_match, now)
        && versions.iter().any(|other| !is_in_future(other, now))
    {
        return Err(SelectionDoubt::BackupInFuture);
    }
    let selected = match last_match.relation {
        HistoryRelation::Unknown => {
            let mut ends = list_history_ends(versions).into_iter();
            ends.all(|end| leads_to(last_match, end)).then_some(last_match)
        }
        // An ancestor can have made further backups after the state from which this cluster was restored.
        _ => matches.rfind(|snapshot| snapshot.relation != HistoryRelation::Other).filter(|selected| {
            selected.id == last_match.id
                || (selected.relation == HistoryRelation::Own
                    && last_match.lineage.is_some()
                    && last_match.history() != selected.history())
        }),
    };
    let selected = selected.ok_or(SelectionDoubt::SeveralHistories)?;
    find_doubt(selected, versions, selector, now).map_or(Ok(selected), Err)
}

/// Returns the last snapshot of each history that no other history continues.
fn list_history_ends<'a>(versions: &[&'a BackupSnapshot]) -> Vec<&'a BackupSnapshot> {
    let last = BTreeMap::from_iter(versions.iter().map(|snapshot| (snapshot.history(), *snapshot)));
    let is_end =
        |end: &&BackupSnapshot| !last.values().any(|later| later.id != end.id && leads_to(end, later));
    last.values().copied().filter(is_end).collect()
}

fn find_doubt(
    selected: &BackupSnapshot,
    versions: &[&BackupSnapshot],
    selector: &SnapshotSelector,
    now: Timestamp,
) -> Option<SelectionDoubt> {
    // Either the cluster was rolled back to an earlier version, or a rehearsal has that version.
    let is_earlier_and_named = |other: &&BackupSnapshot| {
        other.lineage.is_some()
            && other.relation != HistoryRelation::Other
            && other.serial() < selected.serial()
    };
    if selected.lineage.is_none() && versions.iter().any(is_earlier_and_named) {
        return Some(SelectionDoubt::SeveralHistories);
    }
    let mut earlier = versions.iter().filter(|other| leads_to(other, selected));
    match selector {
        SnapshotSelector::Until(time) if time - now.as_second().max(selected.time) > 2 * DAY_SECONDS => {
            Some(SelectionDoubt::DateInFuture)
        }
        SnapshotSelector::Until(_) => {
            earlier.any(|other| other.time > selected.time).then_some(SelectionDoubt::TimesOutOfOrder)
        }
        _ => earlier
            .any(|other| other.volume != selected.volume && selected.time - other.time < 7 * DAY_SECONDS)
            .then_some(SelectionDoubt::ClaimRecreated),
    }
}

/// Selects the state whose volumes a running cluster gets. The cluster already has its objects and some of its volumes.
pub(crate) fn select_continued_state<'a>(
    states: &[&'a BackupSnapshot],
    selector: &SnapshotSelector,
    now: Timestamp,
) -> Selection<'a> {
    let find_last = |relation| states.iter().copied().rfind(|state| state.relation == relation);
    let Some(restored) = find_last(HistoryRelation::Inherited) else {
        return select_version(states, selector, now).and_then(|state| match state.relation {
            HistoryRelation::Other => Err(SelectionDoubt::OtherRestore),
            _ => Ok(state),
        });
    };
    if *selector == SnapshotSelector::Newest {
        return Ok(find_last(HistoryRelation::Own).unwrap_or(restored));
    }
    match select_version(states, selector, now) {
        Ok(state) if state.id == restored.id || state.relation == HistoryRelation::Own => Ok(state),
        _ => Err(SelectionDoubt::OtherRestore),
    }
}

/// Returns the snapshot that was made with `state`, or else the last snapshot before it in its lineage.
pub(crate) fn select_companion<'a>(
    snapshots: impl IntoIterator<Item = &'a BackupSnapshot, IntoIter: DoubleEndedIterator>,
    state: &BackupSnapshot,
    is_candidate: impl Fn(&BackupSnapshot) -> bool,
) -> Option<&'a BackupSnapshot> {
    // After a rollback, a state without a history follows snapshots that have a history.
    let is_before_rollback = |snapshot: &BackupSnapshot| {
        state.lineage.is_none()
            && snapshot.serial() <= state.time
            && snapshot
                .lineage
                .as_ref()
                .is_some_and(|lineage| lineage.ancestors.get(state.history()) == Some(&lineage.serial))
    };
    snapshots.into_iter().rfind(|snapshot| {
        is_candidate(snapshot) && (leads_to(snapshot, state) || is_before_rollback(snapshot))
    })
}

/// If the volume of `snapshot` was emptied, this returns its last backup with the data.
pub(crate) fn find_fuller_predecessor<'a>(
    snapshots: &'a [BackupSnapshot],
    snapshot: &BackupSnapshot,
) -> Option<&'a BackupSnapshot> {
    let limit = snapshot.bytes.filter(|_| !snapshot.claim.is_empty())?.saturating_mul(EMPTIED_FACTOR);
    select_companion(snapshots, snapshot, |other| other.claim == snapshot.claim && other.bytes > Some(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(id: &str, time: &str, bytes: u64) -> BackupSnapshot {
        BackupSnapshot {
            id: id.repeat(8),
            time: TimeZone::system().to_timestamp(time.parse().unwrap()).unwrap().as_second(),
            claim: "default/diary".to_owned(),
            volume: "pvc-1".to_owned(),
            bytes: Some(bytes),
            ..Default::default()
        }
    }

    fn select<'a>(
        snapshots: &'a [BackupSnapshot],
        at: Option<&str>,
        year: u32,
    ) -> Result<&'a str, SelectionDoubt> {
        let (selector, now) =
            (SnapshotSelector::parse(at).unwrap(), format!("{year}-06-01T00:00Z").parse().unwrap());
        select_version(&Vec::from_iter(snapshots), &selector, now).map(|snapshot| &snapshot.id[..1])
    }

    #[test]
    fn future_time_is_doubtful_unless_the_clock_is_behind_all_snapshots() {
        let snapshots = [snapshot("a", "2026-05-01T02:00", 1), snapshot("b", "2036-05-01T02:00", 1)];
        for (year, expected) in
            [(2025, Ok("b")), (2026, Err(SelectionDoubt::BackupInFuture)), (2036, Ok("b"))]
        {
            assert_eq!(select(&snapshots, None, year), expected, "{year}");
        }
    }

    #[test]
    fn day_minute_second_and_id_select_a_snapshot() {
        let snapshots = [snapshot("a", "2026-05-02T00:10:30", 1), snapshot("b", "2026-05-02T23:59:30", 1)];
        for (at, expected) in [
            ("2026-05-01", Err(SelectionDoubt::NoMatch)),
            ("2026-05-02", Ok("b")),
            ("2026-05-02 00:10", Ok("a")),
            ("2026-05-02 23:59:29", Ok("a")),
            ("2026-05-02T23:59:30", Ok("b")),
            ("2026-06-01", Ok("b")),
            ("2062-05-01", Err(SelectionDoubt::DateInFuture)),
            ("aaaaaaaa", Ok("a")),
            ("cccccccc", Err(SelectionDoubt::NoMatch)),
        ] {
            assert_eq!(select(&snapshots, Some(at), 2026), expected, "{at}");
        }
        assert_eq!(select(&snapshots, Some("2026-05-02"), 2020), Ok("b"));
        assert!(SnapshotSelector::parse(Some("05/02/2026")).is_err());
    }

    #[test]
    fn emptied_volume_names_its_last_backup_with_data() {
        let snapshots = [("1", 900), ("2", 500), ("3", 0), ("4", 8)]
            .map(|(day, bytes)| snapshot(day, &format!("2026-05-0{day}"), bytes));
        let sizes = snapshots.each_ref().map(|snapshot| find_fuller_predecessor(&snapshots, snapshot)?.bytes);
        assert_eq!(sizes, [None, None, Some(500), Some(500)]);
    }
}
