//! Tells the backups of this cluster from the backups of a rehearsal or an old card, which have the same cluster ID.

use std::collections::BTreeMap;

use agent_socket::{BackupLineage, BackupSnapshot, HistoryRelation};
use jiff::Timestamp;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use serde::{Deserialize, Serialize};

use super::failure::RUN_COMMAND;
use super::record::BackupRecord;

const UNNAMED: &str = BackupLineage::UNNAMED_HISTORY;
/// Until then, a restored cluster may be a rehearsal, and the real cluster may only be turned off.
const QUIET_NIGHTS_BEFORE_EXPIRY: u32 = 30;
const MIN_SECONDS_BETWEEN_NIGHTS: i64 = 20 * 3600;
/// The time of a state is at most this long after the start of its attempt. The next attempt is later.
const MAX_EXPORT_SECONDS: i64 = 20 * 60;

/// Whether `snapshot` is part of the backup at `lineage`, or of a backup that has led to it.
pub(crate) fn is_in_lineage(snapshot: &BackupSnapshot, lineage: &BackupLineage) -> bool {
    let last_serial = match snapshot.history() {
        history if history == lineage.history => Some(&lineage.serial),
        history => lineage.ancestors.get(history),
    };
    last_serial.is_some_and(|serial| snapshot.serial() <= *serial)
}

/// The leader stores the history before it exports the state, so each restored state knows where it forks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BackupHistory {
    incarnation: u64,
    lineage: BackupLineage,
    /// True if this incarnation may have made backups with an earlier version.
    owns_unnamed: bool,
    /// If an earlier version has saved the restored state: when that attempt began.
    unnamed_attempt: Option<i64>,
    /// The last serial of each other history. `None` before the first backup.
    other_serials: Option<BTreeMap<String, i64>>,
    /// True if another history has grown between the last two backups.
    has_other_writer: bool,
    /// The nights since another history has grown. They are counted, because a clock can jump.
    quiet_nights: u32,
    night_counted_at: i64,
}

impl BackupHistory {
    /// `random` names a new history. Two restores of one backup get the same incarnation if their clocks are behind.
    pub(crate) fn resume(stored: Option<Self>, record: &BackupRecord, incarnation: u64, random: u32) -> Self {
        let is_stored = stored.is_some();
        let mut history = stored.unwrap_or_else(|| Self {
            incarnation: record.incarnation,
            lineage: BackupLineage { history: format!("{random:08x}"), ..Default::default() },
            owns_unnamed: true,
            ..Self::default()
        });
        history.advance_to(record.state_saved_at.map_or(0, Timestamp::as_second));
        if history.incarnation != incarnation {
            let attempt = record.attempted_at.map(Timestamp::as_second);
            history.unnamed_attempt = attempt.filter(|time| !is_stored || *time > history.lineage.serial);
            history.incarnation = incarnation;
            history.fork(random);
        }
        history
    }

    fn advance_to(&mut self, serial: i64) {
        self.lineage.serial = self.lineage.serial.max(serial);
        if self.owns_unnamed {
            self.lineage.ancestors.insert(UNNAMED.to_owned(), self.lineage.serial);
        }
    }

    fn fork(&mut self, random: u32) {
        let parent = std::mem::replace(&mut self.lineage.history, format!("{random:08x}"));
        if self.other_serials.take().is_some() {
            self.lineage.ancestors.insert(parent, self.lineage.serial);
        }
        (self.owns_unnamed, self.has_other_writer, self.quiet_nights) = (false, false, 0);
    }

    /// A state of an earlier version does not contain its own time, so the time is looked up.
    fn resolve_lineage(&self, snapshots: &[BackupSnapshot]) -> BackupLineage {
        let mut lineage = self.lineage.clone();
        let restored_state = self.unnamed_attempt.and_then(|start| {
            let mut states = snapshots.iter().filter(|state| state.is_state() && state.lineage.is_none());
            states.find(|state| (start..start + MAX_EXPORT_SECONDS).contains(&state.time))
        });
        if let Some(state) = restored_state {
            lineage.ancestors.insert(UNNAMED.to_owned(), state.time);
            lineage.serial = lineage.serial.max(state.time);
        }
        lineage
    }

    pub(crate) fn mark_relations(&self, snapshots: &mut [BackupSnapshot]) {
        let lineage = self.resolve_lineage(snapshots);
        for snapshot in snapshots {
            snapshot.relation = match snapshot.history() {
                UNNAMED if self.owns_unnamed => HistoryRelation::Own,
                _ if !is_in_lineage(snapshot, &lineage) => HistoryRelation::Other,
                history if history == lineage.history => HistoryRelation::Own,
                _ => HistoryRelation::Inherited,
            };
        }
    }

    /// Returns the lineage of the new backup. `snapshots` is the content of the repository.
    pub(crate) fn begin_backup(
        &mut self,
        mut snapshots: Vec<BackupSnapshot>,
        now: Timestamp,
        random: u32,
    ) -> BackupLineage {
        self.mark_relations(&mut snapshots);
        (self.lineage, self.unnamed_attempt) = (self.resolve_lineage(&snapshots), None);
        let others = snapshots.iter().filter(|snapshot| snapshot.relation == HistoryRelation::Other);
        let serials: BTreeMap<_, _> =
            others.map(|snapshot| (snapshot.history().to_owned(), snapshot.serial())).collect();
        // A card that was written from an image of another card is behind its own history.
        if serials.contains_key(&self.lineage.history) {
            self.fork(random);
        }
        self.has_other_writer = self
            .other_serials
            .as_ref()
            .is_some_and(|known| serials.iter().any(|(history, serial)| Some(serial) > known.get(history)));
        self.other_serials = Some(serials);
        if self.has_other_writer {
            self.quiet_nights = 0;
        } else if (now.as_second() - self.night_counted_at).abs() >= MIN_SECONDS_BETWEEN_NIGHTS {
            (self.quiet_nights, self.night_counted_at) = (self.quiet_nights + 1, now.as_second());
        }
        self.advance_to(now.as_second().max(self.lineage.serial + 1));
        self.lineage.clone()
    }

    pub(crate) fn may_expire_inherited(&self) -> bool {
        self.quiet_nights > QUIET_NIGHTS_BEFORE_EXPIRY
    }

    /// For an owner who asks for fewer backups because the target is full. Waiting would cost a month of backups.
    pub(crate) fn allow_expiry_of_inherited(&mut self) {
        if !self.has_other_writer {
            self.quiet_nights = QUIET_NIGHTS_BEFORE_EXPIRY + 1;
        }
    }

    pub(crate) fn may_have_other_writer(&self) -> bool {
        !self.may_expire_inherited() && self.other_serials.as_ref().is_some_and(|serials| !serials.is_empty())
    }

    /// The repository looks the same after a rehearsal as after the return of an old card, so the owner decides.
    pub(crate) fn find_fault(&self) -> Option<ObjectFault> {
        let explanation = "A second copy of this cluster, such as a rehearsal or an old card, makes backups to the same \
                           target. The backups of both copies are kept apart.";
        // Without a place, the command would count as valid on any node, where it would end this cluster's backups.
        let disable = RemedyCommand::new("kube-config auto-backup disable").on_node("the unused copy");
        let remedy = Remedy::new()
            .run("If the copy that you do not use still runs, turn its backups off", disable)
            .run("A backup that finds nothing new from that copy ends this problem", RUN_COMMAND);
        self.has_other_writer.then(|| {
            ObjectFault::of_cluster(ProblemKind::BackupTargetShared)
                .with_explanation(explanation)
                .with_remedy(remedy)
                .with_update_impact(UpdateImpact::Harmless)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::selection::{SelectionDoubt, SnapshotSelector, select_version};
    use crate::rules::snapshots::order_snapshots;

    /// Each backup is a day after the last snapshot.
    fn back_up(history: &mut BackupHistory, snapshots: &mut Vec<BackupSnapshot>) {
        let time = (snapshots.len() as i64 + 1) * 24 * 3600;
        let lineage =
            history.begin_backup(snapshots.clone(), Timestamp::from_second(time).unwrap(), time as u32);
        snapshots.push(BackupSnapshot {
            id: time.to_string(),
            time,
            lineage: Some(lineage),
            ..Default::default()
        });
    }

    fn start_cluster() -> (BackupHistory, Vec<BackupSnapshot>) {
        let (mut history, mut snapshots) =
            (BackupHistory::resume(None, &BackupRecord::default(), 0, 1), Vec::new());
        back_up(&mut history, &mut snapshots);
        (history, snapshots)
    }

    #[test]
    fn inherited_backups_expire_only_a_month_after_the_other_writer_has_stopped() {
        let (mut real, mut snapshots) = start_cluster();
        let mut rehearsal = BackupHistory::resume(Some(real.clone()), &BackupRecord::default(), 5, 2);
        for _ in 0..40 {
            back_up(&mut real, &mut snapshots);
            back_up(&mut rehearsal, &mut snapshots);
        }
        assert!(real.find_fault().is_some() && rehearsal.find_fault().is_some());
        rehearsal.allow_expiry_of_inherited();
        for _ in 0..=QUIET_NIGHTS_BEFORE_EXPIRY {
            assert!(!rehearsal.may_expire_inherited());
            back_up(&mut rehearsal, &mut snapshots);
        }
        assert!(rehearsal.may_expire_inherited() && rehearsal.find_fault().is_none());
    }

    #[test]
    fn image_of_a_card_begins_its_own_history() {
        let (mut original, mut snapshots) = start_cluster();
        let mut image = original.clone();
        back_up(&mut original, &mut snapshots);
        back_up(&mut image, &mut snapshots);
        image.mark_relations(&mut snapshots);
        let relations = Vec::from_iter(snapshots.iter().map(|snapshot| snapshot.relation));
        assert_eq!(relations, [HistoryRelation::Inherited, HistoryRelation::Other, HistoryRelation::Own]);
        assert!(!image.may_expire_inherited());
        image.allow_expiry_of_inherited();
        assert!(image.may_expire_inherited());
    }

    #[test]
    fn snapshot_of_an_earlier_version_joins_its_state_or_makes_the_user_choose() {
        let (history, mut snapshots) = start_cluster();
        let time = snapshots[0].time;
        snapshots.extend([time, time + 60].map(|time| BackupSnapshot {
            time,
            volume: "pvc-1".into(),
            ..Default::default()
        }));
        let mut snapshots = order_snapshots(snapshots);
        history.mark_relations(&mut snapshots);
        assert_eq!(snapshots[1].lineage, snapshots[0].lineage);
        let selection =
            select_version(&Vec::from_iter(&snapshots[1..]), &SnapshotSelector::Newest, Timestamp::MAX);
        assert_eq!(selection, Err(SelectionDoubt::SeveralHistories));
    }
}
