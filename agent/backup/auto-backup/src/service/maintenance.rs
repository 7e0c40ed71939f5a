//! The leader executes the steps of the weekly check, and records the result.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_socket::{BackupSnapshot, HistoryRelation, ProgressReporter};
use jiff::Timestamp;

use super::BackupService;
use crate::error::{AutoBackupError, Result, io_error};
use crate::repository::process::ResticSession;
use crate::rules::claims::ClaimDecision;
use crate::rules::failure::FailureCause;
use crate::rules::maintenance::{
    AcceptedLoss, CheckScope, IndexCondition, MaintainedRepository, MaintenanceRecord, RepositoryDamage,
    maintain,
};
use crate::rules::retention::list_expired;
use crate::rules::settings::BackupSettings;

/// The volumes take turns, because each volume costs about 25 requests.
const VOLUMES_PER_TEST_RESTORE: usize = 2;

impl BackupService {
    pub(super) async fn check_by_command(&self, progress: &ProgressReporter) -> Result<()> {
        let accepted_loss = match self.read_record().check_failure {
            Some(failure) if failure.cause == FailureCause::DataLost => AcceptedLoss::Snapshots,
            _ => AcceptedLoss::Files,
        };
        self.maintain_repository(accepted_loss, progress).await
    }

    pub(super) async fn maintain_repository(
        &self,
        accepted_loss: AcceptedLoss,
        progress: &ProgressReporter,
    ) -> Result<()> {
        self.ensure_not_superseded().await?;
        let mut run =
            MaintenanceRun { service: self, settings: self.read_settings()?, accepted_loss, progress };
        let mut checks = self.read_record().checks;
        let result = match self.remove_stale_locks(&run.settings.target).await {
            Ok(()) => maintain(&mut run, &mut checks).await,
            error => error,
        };
        if result.as_ref().is_err_and(|error| self.is_read_error_of_disk(error)) {
            checks.index = IndexCondition::Unreadable;
        }
        // The backup within a repair has changed the record.
        let mut record = self.read_record();
        (record.checks, record.checked_at) = (checks, Some(Timestamp::now()));
        record.check_failure = result.as_ref().err().map(AutoBackupError::to_failure);
        self.write_record(&record).await?;
        if let Some(fault) = record.checks.describe_repair() {
            progress.report(format!("warning: {} {}", fault.explanation, fault.remedy()));
        }
        result?;
        progress.report(match record.checks.is_append_only {
            true => "The server allows no deletion, so it has to delete old backups itself",
            false => "Deleted the backups that are no longer kept",
        });
        Ok(())
    }

    /// Unlike a server's failure, a bad sector stays, and new backups keep referring to its data.
    fn is_read_error_of_disk(&self, error: &AutoBackupError) -> bool {
        error.cause() == FailureCause::Unreadable
            && self.read_settings().is_ok_and(|settings| settings.target.key.local_path().is_some())
    }

    /// Makes the next check read all data. Until then, no backup counts as complete.
    pub(super) async fn note_damage(&self) {
        let mut record = self.read_record();
        record.note_damage();
        if let Err(error) = self.write_record(&record).await {
            tracing::warn!(error = sys::format_error_chain(&error), "cannot record damage of backups");
        }
    }
}

/// The usual remedy for a full target is the check that has just failed.
fn explain_lack_of_space(error: AutoBackupError) -> AutoBackupError {
    let detail = "the repair needs about 50 MB: free that space outside of the repository, or raise the target's limit";
    if error.cause() == FailureCause::TargetFull {
        FailureCause::Unrepaired.with_detail(detail).into()
    } else {
        error
    }
}

struct MaintenanceRun<'a> {
    service: &'a BackupService,
    settings: BackupSettings,
    accepted_loss: AcceptedLoss,
    progress: &'a ProgressReporter,
}

impl MaintenanceRun<'_> {
    async fn run_restic<T: Send + 'static>(
        &self,
        work: impl FnOnce(&ResticSession) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.service.run_restic(&self.settings.target, work).await
    }

    async fn delete_expired(&self, delete: fn(&ResticSession, &[String]) -> Result<()>) -> Result<()> {
        let (history, retention) = (self.service.read_history(), self.settings.schedule.retention);
        self.run_restic(move |restic| {
            delete(
                restic,
                &list_expired(&restic.list_snapshots_with_retries()?, &history, retention, Timestamp::now()),
            )
        })
        .await
    }

    /// Returns the newest snapshot of each volume whose turn it is.
    async fn choose_volumes<'a>(
        &self,
        snapshots: &'a [BackupSnapshot],
        turn: u32,
    ) -> Result<Vec<&'a BackupSnapshot>> {
        let newest = BTreeMap::from_iter(snapshots.iter().map(|snapshot| (&snapshot.volume, snapshot)));
        let claims = self.service.plan_claims().await?;
        let mut volumes = Vec::from_iter(claims.iter().filter_map(|claim| match &claim.decision {
            ClaimDecision::Save { volume, .. } | ClaimDecision::SaveHandMade { volume, .. } => {
                newest.get(volume).copied()
            }
            _ => None,
        }));
        let first = (turn as usize * VOLUMES_PER_TEST_RESTORE).checked_rem(volumes.len());
        volumes.rotate_left(first.unwrap_or(0));
        volumes.truncate(VOLUMES_PER_TEST_RESTORE);
        Ok(volumes)
    }
}

#[async_trait::async_trait]
impl MaintainedRepository for MaintenanceRun<'_> {
    async fn store(&mut self, checks: &MaintenanceRecord) -> Result<()> {
        let mut record = self.service.read_record();
        record.checks = checks.clone();
        self.service.write_record(&record).await
    }

    async fn check(&mut self, scope: CheckScope) -> Result<RepositoryDamage> {
        self.progress.report(match scope {
            CheckScope::Structure => "Checking the repository's structure",
            CheckScope::Part(_) => "Checking the repository's structure and a part of its data",
            CheckScope::AllData => "Checking all data in the repository",
        });
        self.run_restic(move |restic| restic.check(scope)).await
    }

    async fn repair(&mut self, damage: RepositoryDamage) -> Result<()> {
        tracing::warn!(packs = damage.packs.len(), snapshots = damage.snapshots.len(), "repairing backups");
        self.progress.report("Repairing damaged files of the repository");
        let damage = Arc::new(damage);
        let repair = move |restic: &ResticSession| restic.repair(&damage);
        match self.run_restic(repair.clone()).await {
            Err(error) if error.cause() == FailureCause::TargetFull => {
                self.service.remove_stale_locks(&self.settings.target).await?;
                // No backup expires before a passed check, so this deletes only the data of unfinished uploads.
                if let Err(error) = self.run_restic(|restic| restic.free_space(&[])).await {
                    tracing::warn!(error = sys::format_error_chain(&error), "cannot free space for repair");
                    self.service.remove_stale_locks(&self.settings.target).await?;
                }
                self.run_restic(repair).await.map_err(explain_lack_of_space)
            }
            result => result,
        }
    }

    async fn back_up(&mut self) -> Result<()> {
        let result = Box::pin(self.service.back_up(None, self.progress)).await;
        let record = self.service.read_record();
        let is_final = record.claim_failures.values().all(|failure| failure.cause.is_permanent());
        self.service.remove_stale_locks(&self.settings.target).await?;
        if is_final && matches!(result, Err(AutoBackupError::Incomplete(_))) { Ok(()) } else { result }
    }

    async fn mark_losses(&mut self) -> Result<usize> {
        self.progress.report("Looking for earlier backups that have lost files");
        let accepted = self.accepted_loss;
        self.run_restic(move |restic| restic.mark_losses(accepted)).await.map_err(explain_lack_of_space)
    }

    async fn prove_restore(&mut self, turn: u32) -> Result<Option<Timestamp>> {
        let mut snapshots = self.run_restic(ResticSession::list_snapshots_with_retries).await?.snapshots;
        self.service.mark_relations(&mut snapshots);
        snapshots.retain(|snapshot| snapshot.relation != HistoryRelation::Other);
        let Some(id) = snapshots.iter().rfind(|snapshot| snapshot.is_state()).map(|state| state.id.clone())
        else {
            return Ok(None);
        };
        self.progress.report("Testing the restore of the cluster's state");
        let state = self.run_restic(move |restic| restic.read_state(&id)).await?;
        self.service.cluster.verify_state(state).await.map_err(io_error("use the saved state"))?;
        let volumes = self.choose_volumes(&snapshots, turn).await?;
        for snapshot in &volumes {
            self.progress.report(format!("Testing the restore of files of {}", snapshot.claim));
            let id = snapshot.id.clone();
            self.run_restic(move |restic| restic.restore_sample(&id)).await?;
        }
        Ok(Some(Timestamp::now()))
    }

    async fn prune(&mut self) -> Result<()> {
        self.delete_expired(ResticSession::prune).await
    }

    async fn free_space(&mut self) -> Result<()> {
        self.progress.report("Deleting unused data, because the target is full");
        self.service.remove_stale_locks(&self.settings.target).await?;
        self.delete_expired(ResticSession::free_space).await
    }
}
