//! The results of the last backups, from which any leader tells what is due and which problems exist.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact, scale_problem_delay};
use serde::{Deserialize, Serialize};
use volume_rules::{BACKUP_ANNOTATION, MAX_BACKUP_AGE};

use super::failure::{BackupFailure, CHECK_COMMAND, FailureCause, RUN_COMMAND};
use super::maintenance::{IndexCondition, MaintenanceRecord};

/// The lock of a node that has lost its power has expired by then.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(31 * 60);
/// Each attempt can copy a database on the card, so a lasting failure gets only a few attempts a day.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(8 * 3600);
/// Half a day less than a week, so that the check stays in the same night.
const CHECK_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24 - 12);
/// A time that is further in the future was written with a wrong clock, and must not postpone backups.
pub(super) const MAX_CLOCK_ERROR: SignedDuration = SignedDuration::from_hours(24);

/// The time since a backup was last due.
#[derive(Clone, Copy)]
pub(crate) struct BackupPeriod {
    pub due_at: Timestamp,
    pub now: Timestamp,
}

impl BackupPeriod {
    pub(crate) fn contains(self, time: Option<Timestamp>) -> bool {
        // The annotation of a volume has only whole seconds, like the due time.
        time.is_some_and(|time| time >= self.due_at && time.duration_since(self.now) < MAX_CLOCK_ERROR)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct BackupRecord {
    /// When the last attempt began, or when it ended if it has failed.
    pub(super) attempted_at: Option<Timestamp>,
    /// The attempts since the last complete backup or the last due time.
    open_attempts: u32,
    /// When an attempt last ran to its end, or when backups were turned on.
    finished_at: Timestamp,
    /// A restored cluster has another incarnation than the cluster that has written the record.
    pub incarnation: u64,
    pub state_saved_at: Option<Timestamp>,
    /// Why the last attempt has ended before it reached all claims.
    pub failure: Option<BackupFailure>,
    /// By `NAMESPACE/NAME`.
    pub claim_failures: BTreeMap<String, BackupFailure>,
    pub checked_at: Option<Timestamp>,
    #[serde(flatten)]
    pub checks: MaintenanceRecord,
    pub check_failure: Option<BackupFailure>,
}

impl BackupRecord {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self { finished_at: now, ..Self::default() }
    }

    /// The next backup is at the next due time.
    pub(crate) fn after_restore(now: Timestamp) -> Self {
        Self { attempted_at: Some(now), ..Self::new(now) }
    }

    pub(crate) fn is_backup_due(&self, period: BackupPeriod) -> bool {
        let Some(attempted_at) = self.attempted_at.filter(|time| period.contains(Some(*time))) else {
            return true;
        };
        let delay =
            sys::doubled_delay(FIRST_RETRY_DELAY, self.open_attempts.saturating_sub(1), MAX_RETRY_DELAY);
        self.open_attempts > 0 && period.now.duration_since(attempted_at).unsigned_abs() >= delay
    }

    pub(crate) fn is_check_due(&self, period: BackupPeriod) -> bool {
        let is_old =
            self.checked_at.is_none_or(|time| period.now.duration_since(time).abs() > CHECK_INTERVAL);
        is_old || (self.check_failure.is_some() && !period.contains(self.checked_at))
    }

    /// Whether the check follows the backup that has just ended. A full or damaged target gets one check a day.
    pub(crate) fn needs_maintenance(&self, period: BackupPeriod) -> bool {
        let mut failures = self.failure.iter().chain(self.claim_failures.values());
        match self.checks.index != IndexCondition::Trusted
            || failures
                .any(|failure| matches!(failure.cause, FailureCause::TargetFull | FailureCause::Damaged))
        {
            true => !period.contains(self.checked_at),
            false => self.failure.is_none() && self.is_check_due(period),
        }
    }

    pub(crate) fn is_target_full(&self) -> bool {
        self.failure
            .iter()
            .chain(&self.check_failure)
            .any(|failure| failure.cause == FailureCause::TargetFull)
    }

    pub(crate) fn note_damage(&mut self) {
        self.checks.index = IndexCondition::Suspect;
        self.check_failure = Some(FailureCause::Damaged.with_detail("a restore has met damaged data"));
    }

    /// The record is stored before the attempt, so a backup that makes the leader lose its power is not repeated at once.
    pub(crate) fn begin_attempt(&mut self, period: BackupPeriod) {
        self.open_attempts = if period.contains(self.attempted_at) { self.open_attempts + 1 } else { 1 };
        self.attempted_at = Some(period.now);
    }

    pub(crate) fn finish_attempt(&mut self, failure: Option<BackupFailure>, now: Timestamp) {
        (self.failure, self.finished_at) = (failure, now);
        if self.failure.is_none() && self.claim_failures.values().all(|failure| failure.cause.is_permanent())
        {
            self.open_attempts = 0;
        } else {
            self.attempted_at = Some(now);
        }
    }

    pub(crate) fn list_faults(&self, now: Timestamp) -> Vec<ObjectFault> {
        let cluster_fault = |kind, explanation: &str| {
            ObjectFault::of_cluster(kind)
                .with_explanation(explanation)
                .with_update_impact(UpdateImpact::BlocksAfterBackup)
        };
        let mut faults = Vec::new();
        if let Some(failure) = &self.failure {
            let fault = cluster_fault(ProblemKind::BackupFailed, "The backup has failed");
            faults.push(failure.complete_fault(fault, RUN_COMMAND));
        } else if now.duration_since(self.finished_at).unsigned_abs() > scale_problem_delay(MAX_BACKUP_AGE) {
            let explanation =
                format!("No backup has ended within the last {} hours.", MAX_BACKUP_AGE.as_secs() / 3600);
            let remedy = Remedy::new()
                .inspect("See whether a backup is running", "kube-config auto-backup")
                .run("If no backup is running, start a backup", RUN_COMMAND);
            faults.push(cluster_fault(ProblemKind::BackupOverdue, &explanation).with_remedy(remedy));
        }
        if let Some(failure) = &self.check_failure {
            let explanation = "The backups have not passed their check, or old backups could not be deleted";
            let fault = cluster_fault(ProblemKind::BackupCheckFailed, explanation).blocking_updates();
            faults.push(failure.complete_fault(fault, CHECK_COMMAND));
        }
        faults.extend(self.checks.describe_repair());
        let common_cause = self.failure.as_ref().map(|failure| failure.cause);
        for (claim, failure) in
            self.claim_failures.iter().filter(|(_, failure)| Some(failure.cause) != common_cause)
        {
            let (namespace, name) = claim.split_once('/').unwrap_or_default();
            let fault = ObjectFault::new(ProblemKind::BackupFailed, "PersistentVolumeClaim", namespace, name)
                .with_explanation(format!("The claim {claim} was not backed up"))
                .with_update_impact(UpdateImpact::BlocksAfterBackup);
            let exclude =
                fault.kubectl_command("annotate --overwrite", "pvc").arg(format!("{BACKUP_ANNOTATION}=off"));
            let remedy = Remedy::new()
                .run("Only if the claim needs no backup, exclude it from the next backups", exclude);
            faults.push(failure.complete_fault(fault.with_remedy(remedy), RUN_COMMAND));
        }
        faults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 60;

    /// Backups are due at each multiple of [`DAY`].
    fn at_minute(minute: i64) -> BackupPeriod {
        let time = |minute| Timestamp::from_second(minute * 60).unwrap();
        BackupPeriod { due_at: time(minute / DAY * DAY), now: time(minute) }
    }

    /// Returns the minutes of the attempts until the second due time.
    fn list_attempts(record: &mut BackupRecord, finish: impl Fn(&mut BackupRecord, Timestamp)) -> Vec<i64> {
        let attempt = |minute: &i64| {
            let period = at_minute(*minute);
            let is_due = record.is_backup_due(period);
            if is_due {
                record.begin_attempt(period);
                finish(record, period.now);
            }
            is_due
        };
        (0..=DAY).filter(attempt).collect()
    }

    fn reasons(record: &BackupRecord, minute: i64) -> Vec<String> {
        record.list_faults(at_minute(minute).now).into_iter().map(|fault| fault.reason).collect()
    }

    #[test]
    fn backup_runs_once_a_day_also_after_a_wrong_clock() {
        let mut record = BackupRecord::after_restore(at_minute(900 * DAY).now);
        assert_eq!(list_attempts(&mut record, |record, now| record.finish_attempt(None, now)), [0, DAY]);
        assert!(reasons(&record, 2 * DAY).is_empty());
        assert_eq!(reasons(&record, 3 * DAY), ["BackupOverdue"]);
    }

    #[test]
    fn failed_and_interrupted_backups_are_repeated_with_growing_delays_and_are_problems() {
        let expected = [0, 31, 93, 217, 465, 945, 1425, DAY];
        let (mut failing, mut interrupted) = (BackupRecord::default(), BackupRecord::default());
        let failure = FailureCause::TargetFull.with_detail("private name");
        assert_eq!(
            list_attempts(&mut failing, |record, now| record.finish_attempt(Some(failure.clone()), now)),
            expected
        );
        let [fault] = &failing.list_faults(at_minute(9 * DAY).now)[..] else { panic!("not one fault") };
        assert_eq!(fault.explanation, "The backup has failed: the target is full.");
        assert_eq!(list_attempts(&mut interrupted, |_, _| {}), expected);
        assert_eq!(reasons(&interrupted, 2 * DAY), ["BackupOverdue"]);
    }

    #[test]
    fn check_runs_weekly_and_daily_while_it_fails() {
        let mut record = BackupRecord { checked_at: Some(at_minute(90).now), ..Default::default() };
        let first_day =
            |record: &BackupRecord| (0..).find(|day| record.is_check_due(at_minute(day * DAY + 10)));
        assert_eq!(first_day(&record), Some(7));
        record.check_failure = Some(FailureCause::Damaged.with_detail(""));
        assert_eq!(first_day(&record), Some(1));
        assert_eq!(reasons(&record, 100), ["BackupCheckFailed"]);
    }
}
