//! Decides which backups are deleted. restic's own policy knows neither histories nor wrong clocks.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::{BackupRetention, BackupSnapshot, HistoryRelation};
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

use super::history::BackupHistory;
use super::selection::{is_in_future, select_companion};
use super::snapshots::SnapshotList;

/// A backup after an accident must not displace the backup of the night before.
const KEEP_ALL_SECONDS: i64 = 2 * 24 * 3600;

/// Returns the IDs of the snapshots to delete.
pub(crate) fn list_expired(
    list: &SnapshotList,
    history: &BackupHistory,
    retention: BackupRetention,
    now: Timestamp,
) -> Vec<String> {
    if list.is_incomplete {
        return Vec::new();
    }
    let mut snapshots = list.snapshots.clone();
    history.mark_relations(&mut snapshots);
    let mut by_data = BTreeMap::<_, Vec<_>>::new();
    for snapshot in &snapshots {
        by_data.entry([&snapshot.volume, &snapshot.kind, &snapshot.name]).or_default().push(snapshot);
    }
    let mut kept = BTreeSet::new();
    for versions in by_data.values() {
        kept.extend(list_kept(versions, history, retention, now).into_iter().map(|snapshot| &snapshot.id));
    }
    // A repeated attempt saves the state again, but not the volumes that the first attempt has saved.
    let states =
        Vec::from_iter(snapshots.iter().filter(|state| state.is_state() && kept.contains(&state.id)));
    for versions in by_data.values() {
        let companions =
            states.iter().filter_map(|state| select_companion(versions.iter().copied(), state, |_| true));
        kept.extend(companions.map(|snapshot| &snapshot.id));
    }
    snapshots.iter().map(|snapshot| &snapshot.id).filter(|id| !kept.contains(id)).cloned().collect()
}

/// `versions` are the snapshots of the same data, with the oldest first.
fn list_kept<'a>(
    versions: &[&'a BackupSnapshot],
    history: &BackupHistory,
    retention: BackupRetention,
    now: Timestamp,
) -> Vec<&'a BackupSnapshot> {
    let (mut expiring, mut kept): (Vec<&BackupSnapshot>, Vec<_>) =
        versions.iter().partition(|snapshot| match snapshot.relation {
            HistoryRelation::Own => true,
            HistoryRelation::Inherited => history.may_expire_inherited(),
            HistoryRelation::Other | HistoryRelation::Unknown => false,
        });
    kept.extend(apply_policy(&expiring, retention, now));
    // A damaged snapshot does not displace an intact snapshot.
    expiring.retain(|snapshot| snapshot.losses.is_none());
    kept.extend(apply_policy(&expiring, retention, now));
    let inherited = expiring.iter().filter(|snapshot| snapshot.relation == HistoryRelation::Inherited);
    kept.extend(BTreeMap::from_iter(inherited.map(|snapshot| (snapshot.history(), *snapshot))).into_values());
    // A later snapshot without a history may come from a rehearsal with an earlier version.
    if let Some(first_named) = expiring.iter().find(|snapshot| snapshot.lineage.is_some()).copied() {
        expiring.retain(|snapshot| snapshot.lineage.is_some() || snapshot.serial() < first_named.serial());
        kept.extend(apply_policy(&expiring, retention, now));
    }
    kept
}

/// With correct clocks, this keeps what `restic forget --keep-within 2d --keep-daily ...` keeps.
fn apply_policy<'a>(
    versions: &[&'a BackupSnapshot],
    BackupRetention { daily, weekly, monthly }: BackupRetention,
    now: Timestamp,
) -> Vec<&'a BackupSnapshot> {
    let newest_first = || versions.iter().rev().copied();
    let mut kept = Vec::from_iter(newest_first().next());
    if let Some(newest) = newest_first().find(|snapshot| !is_in_future(snapshot, now)) {
        kept.extend(newest_first().filter(|snapshot| (newest.time - snapshot.time).abs() < KEEP_ALL_SECONDS));
    }
    let mut keep_last_of = |count: u16, period_of: fn(Date) -> [i16; 2]| {
        let mut periods = BTreeSet::new();
        let last_of_each = newest_first().filter(|snapshot| {
            let time = Timestamp::from_second(snapshot.time).unwrap_or_default();
            periods.insert(period_of(TimeZone::UTC.to_datetime(time).date()))
        });
        kept.extend(last_of_each.chain(versions.first().copied()).take(count.into()));
    };
    keep_last_of(daily, |day| [day.year(), day.day_of_year()]);
    keep_last_of(weekly, |day| [day.iso_week_date().year(), day.iso_week_date().week().into()]);
    keep_last_of(monthly, |day| [day.year(), day.month().into()]);
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::record::BackupRecord;

    #[test]
    fn snapshots_from_before_an_upgrade_expire_like_later_snapshots() {
        for upgrade_day in [0, 30, 67, 70] {
            let mut history = BackupHistory::resume(None, &BackupRecord::default(), 0, 1);
            let back_up = |day: i64| {
                let time = "2026-01-01T02:00Z".parse::<Timestamp>().unwrap()
                    + jiff::SignedDuration::from_hours(24 * day);
                let lineage = (day >= upgrade_day).then(|| history.begin_backup(Vec::new(), time, 2));
                let id = time.strftime("%m-%d").to_string();
                BackupSnapshot { id, time: time.as_second(), lineage, ..Default::default() }
            };
            let mut list = SnapshotList { snapshots: (0..70).map(back_up).collect(), is_incomplete: false };
            let retention = BackupRetention { daily: 3, weekly: 3, monthly: 4 };
            let expired = list_expired(&list, &history, retention, Timestamp::MAX);
            let kept =
                list.snapshots.iter().map(|snapshot| snapshot.id.clone()).filter(|id| !expired.contains(id));
            assert_eq!(Vec::from_iter(kept).join(" "), "01-01 01-31 02-28 03-01 03-08 03-09 03-10 03-11");
            list.is_incomplete = true;
            assert!(list_expired(&list, &history, retention, Timestamp::MAX).is_empty());
        }
    }
}
