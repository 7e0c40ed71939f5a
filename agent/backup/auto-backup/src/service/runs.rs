//! The leader makes the backups and the checks that are due, and records their results.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use agent_socket::ProgressReporter;
use api_client::{ApiClient, ResourceApi};
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_core::params::{ListParams, Patch};
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, ProblemSeverity, scale_problem_delay};
use serde_json::json;
use tokio::sync::MutexGuard;
use volume_rules::{BACKUP_TIME_ANNOTATION, INITIAL_REVISION_ANNOTATION, initial_revision, read_backup_time};

use super::BackupService;
use super::connections::NodeRequest;
use crate::error::{AutoBackupError, Result, io_error};
use crate::restore::namespace::list_unfinished_restores;
use crate::rules::claims::{ClaimDecision, PlannedClaim, plan_claims};
use crate::rules::failure::FailureCause;
use crate::rules::maintenance::AcceptedLoss;
use crate::rules::record::{BackupPeriod, BackupRecord};
use crate::rules::settings::BackupTarget;
use crate::rules::snapshots::SnapshotOrigin;

pub(super) const RECORD_STORE_KEY: &str = "/bramble/backups";
/// A timer for the due time would miss a correction of the clock. The poll reads nothing from the card.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// After a power cut, a missed backup waits until the other nodes, the applications and the NAS have started.
const START_DELAY: Duration = Duration::from_secs(600);
/// A cluster that was off for days gets this time to make its missed backup. Until then, an overdue backup is only advice.
const CATCH_UP_TIME: Duration = Duration::from_secs(2 * 3600);

/// Returns when a test restore last succeeded, in seconds since 1970.
pub fn read_test_restore_time(read_store: impl FnOnce(&str) -> Option<bytes::Bytes>) -> Option<i64> {
    let record: BackupRecord = serde_json::from_slice(&read_store(RECORD_STORE_KEY)?).ok()?;
    record.checks.restore_proved_at.map(Timestamp::as_second)
}

impl BackupService {
    /// The leader runs this future while backups are enabled.
    pub async fn follow_schedule(self: &Arc<Self>, faults: &FaultRegistry) {
        let (service, started_at) = (self.clone(), Instant::now());
        let _finder = faults.add_finder(move || {
            let is_catching_up = started_at.elapsed() < scale_problem_delay(CATCH_UP_TIME);
            let lessen = |fault: ObjectFault| match is_catching_up && fault.is(ProblemKind::BackupOverdue) {
                true => fault.with_severity(ProblemSeverity::Advice),
                false => fault,
            };
            let faults = service.list_faults().into_iter().map(lessen).collect();
            [faults, service.list_gaps(), list_unfinished_restores(service.cluster.create_store_lister())]
                .concat()
        });
        loop {
            tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
            let Some(period) = self.find_due_period() else { continue };
            let lateness = match self.has_new_target.swap(false, Ordering::Relaxed) {
                true => Duration::ZERO,
                false => period.now.duration_since(period.due_at).unsigned_abs(),
            };
            if started_at.elapsed() >= lateness.min(START_DELAY)
                && let Err(error) =
                    self.run_interruptibly(&ProgressReporter::silent(), Box::pin(self.run_due_work())).await
            {
                tracing::warn!(error = sys::format_error_chain(&error), "cannot complete backup");
            }
        }
    }

    pub(super) fn list_faults(&self) -> Vec<ObjectFault> {
        let mut record = self.read_record();
        record.failure = self.read_settings().err().map(|error| error.to_failure()).or(record.failure);
        record.list_faults(Timestamp::now()).into_iter().chain(self.read_history().find_fault()).collect()
    }

    fn current_period(&self) -> Result<BackupPeriod> {
        let now = Timestamp::now();
        Ok(BackupPeriod { due_at: self.read_settings()?.schedule.last_due_time(now), now })
    }

    fn find_due_period(&self) -> Option<BackupPeriod> {
        self.current_period().ok().filter(|period| self.read_record().is_backup_due(*period))
    }

    async fn run_due_work(&self) -> Result<()> {
        // A user's backup can have ended while this one has waited.
        let Some(period) = self.find_due_period() else { return Ok(()) };
        let result = self.back_up(Some(period), &ProgressReporter::silent()).await;
        match self.read_record().needs_maintenance(period) {
            true => {
                result.and(self.maintain_repository(AcceptedLoss::Nothing, &ProgressReporter::silent()).await)
            }
            false => result,
        }
    }

    pub(super) async fn lock_repository(&self, progress: &ProgressReporter) -> MutexGuard<'_, ()> {
        if self.repository_lock.try_lock().is_err() {
            progress.report("Waiting for the backup or the restore that is running");
        }
        self.repository_lock.lock().await
    }

    pub(super) async fn run_interruptibly<T>(
        &self,
        progress: &ProgressReporter,
        work: BoxFuture<'_, Result<T>>,
    ) -> Result<T> {
        let run = async {
            let _lock = self.lock_repository(progress).await;
            work.await
        };
        tokio::select! {
            () = self.interruption.notified() => Err(AutoBackupError::Interrupted),
            result = run => result,
        }
    }

    /// Leaves out the volumes that were saved within `finished_period`. Fails unless the backup is complete.
    pub(super) async fn back_up(
        &self,
        finished_period: Option<BackupPeriod>,
        progress: &ProgressReporter,
    ) -> Result<()> {
        let (target, mut record, started_at) =
            (self.read_settings()?.target, self.read_record(), Instant::now());
        record.begin_attempt(self.current_period()?);
        self.write_record(&record).await?;
        let result = self.save_everything(&target, &mut record, finished_period, progress).await;
        let result = result.and_then(|()| record.checks.ensure_undamaged());
        record.finish_attempt(result.as_ref().err().map(AutoBackupError::to_failure), Timestamp::now());
        self.write_record(&record).await?;
        result?;
        if !record.claim_failures.is_empty() {
            return Err(AutoBackupError::Incomplete(
                Vec::from_iter(record.claim_failures.into_keys()).join(", "),
            ));
        }
        tracing::info!(took = format_args!("{:.1?}", started_at.elapsed()), "completed backup");
        Ok(())
    }

    /// Fails only for a cause that affects all claims.
    async fn save_everything(
        &self,
        target: &BackupTarget,
        record: &mut BackupRecord,
        finished_period: Option<BackupPeriod>,
        progress: &ProgressReporter,
    ) -> Result<()> {
        progress.report("Saving the cluster's state");
        self.ensure_not_superseded().await?;
        self.wait_for_locks(target, progress).await?;
        let origin = self.begin_backup(target).await?;
        let surveyed = self.survey_nodes(target, &origin, progress).await?;
        let state = self.cluster.export_state().await.map_err(io_error("export the cluster's state"))?;
        let (state_origin, mut claims) = (origin.clone(), self.plan_claims().await?);
        self.ensure_target_is_separate(target).await?;
        self.run_restic(target, move |restic| restic.save_state(&state_origin, state)).await?;
        record.state_saved_at = Some(origin.time);
        record.claim_failures.retain(|name, _| claims.iter().any(|claim| claim.name == *name));
        // A claim that fills the target or takes days must not keep the other claims from their backups.
        claims
            .sort_by_key(|claim| (record.claim_failures.contains_key(&claim.name), claim.saved_at.is_none()));
        for PlannedClaim { name, saved_at, decision } in claims {
            let has_failed = record.claim_failures.remove(&name).is_some();
            let result = match decision {
                ClaimDecision::LeaveOut(reason) => {
                    progress.report(format!("Leaving out {name}: {reason}"));
                    Ok(())
                }
                ClaimDecision::Report(failure) => Err(failure.into()),
                _ if !has_failed && finished_period.is_some_and(|period| period.contains(saved_at)) => Ok(()),
                ClaimDecision::SaveHandMade { volume, path } => {
                    surveyed.save_host_volume(&name, &volume, path).await
                }
                ClaimDecision::Save { volume, node } => {
                    progress.report(format!("Saving {name} on {node}"));
                    self.save_volume(target, &origin, &volume, &node).await
                }
            };
            let Err(failure) = result.map_err(|error| error.to_failure()) else { continue };
            tracing::warn!(claim = name, error = %failure, "cannot back up claim");
            progress.report(format!("error: cannot save {name}: {failure}"));
            record.claim_failures.insert(name, failure.clone());
            if failure.cause == FailureCause::TargetFull {
                return Err(failure.into());
            }
            // A restic that was killed has left a lock, which would fail the other claims.
            self.remove_stale_locks(target).await?;
        }
        surveyed.save_nodes().await
    }

    async fn save_volume(
        &self,
        target: &BackupTarget,
        origin: &SnapshotOrigin,
        volume: &str,
        node: &str,
    ) -> Result<()> {
        let request = NodeRequest::SaveVolume {
            origin: origin.clone(),
            target: target.clone(),
            volume: volume.to_owned(),
        };
        self.ask_node::<()>(node, request, &ProgressReporter::silent()).await?;
        self.change_backup_time(volume, |_| Some(origin.time)).await
    }

    pub(super) async fn create_client(&self) -> Result<ApiClient> {
        self.cluster.create_administrator_client().await.map_err(io_error("create a client of the API"))
    }

    pub(super) async fn plan_claims(&self) -> Result<Vec<PlannedClaim>> {
        let (client, all) = (self.create_client().await?, ListParams::default());
        let claims = ResourceApi::<PersistentVolumeClaim>::all(client.clone()).list(&all).await?;
        Ok(plan_claims(&claims.items, &ResourceApi::<PersistentVolume>::all(client).list(&all).await?.items))
    }

    pub(super) async fn change_backup_time(
        &self,
        name: &str,
        change: impl Fn(Option<Timestamp>) -> Option<Timestamp>,
    ) -> Result<()> {
        let api = ResourceApi::<PersistentVolume>::all(self.create_client().await?);
        let Some(volume) = api.get_opt(name).await? else { return Ok(()) };
        let present_time = read_backup_time(&volume);
        let time = change(present_time);
        if time != present_time {
            let annotations = json!({BACKUP_TIME_ANNOTATION: time.map(|time| format!("{time:.0}")),
                INITIAL_REVISION_ANNOTATION: initial_revision(&volume).to_string()});
            api.patch(name, &Patch::Merge(json!({"metadata": {"annotations": annotations}}))).await?;
        }
        Ok(())
    }

    /// Without a readable record, a backup is due and overdue.
    pub(super) fn read_record(&self) -> BackupRecord {
        let stored = self.cluster.read_store(RECORD_STORE_KEY);
        stored.and_then(|stored| serde_json::from_slice(&stored).ok()).unwrap_or_default()
    }

    pub(super) async fn write_record(&self, record: &BackupRecord) -> Result<()> {
        // Only the present record shows that a state of an earlier version was restored.
        self.write_history(&self.read_history()).await?;
        let mut record = record.clone();
        record.incarnation = self.cluster.incarnation();
        let write = self.cluster.write_store(RECORD_STORE_KEY, serde_json::to_vec(&record)?.into());
        write.await.map_err(io_error("store the result of the backup"))
    }
}
