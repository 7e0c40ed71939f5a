//! Makes the backups and checks of a cluster as its leader does.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::{BackupLosses, HistoryRelation};
use futures::FutureExt;
use jiff::Timestamp;
use rand::RngExt;
use serde_json::json;

use super::cluster::{SimulatedCluster, SimulatedVolume};
use super::repository::StoredSnapshot;
use super::{DAY, FIRST_DUE_TIME, InjectedBug, Invariant, World};
use crate::error::{AutoBackupError, Result};
use crate::rules::failure::FailureCause;
use crate::rules::maintenance::{
    CHECKED_PARTS, CheckScope, MaintainedRepository, MaintenanceRecord, RepositoryDamage, maintain,
};
use crate::rules::record::{BackupPeriod, BackupRecord};
use crate::rules::retention::list_expired;
use crate::rules::snapshots::{
    STATE_TAGS, SnapshotList, SnapshotOrigin, format_volume_tags, parse_snapshots,
};

pub(super) struct ClusterRun<'a> {
    pub cluster: &'a mut SimulatedCluster,
    pub world: &'a mut World,
}

impl ClusterRun<'_> {
    fn period(&self) -> BackupPeriod {
        let now = self.cluster.now(self.world);
        let due_at = now.as_second() - (now.as_second() - FIRST_DUE_TIME).rem_euclid(DAY);
        BackupPeriod { due_at: Timestamp::from_second(due_at).unwrap(), now }
    }

    /// Each step takes time, and the power can fail before it.
    fn step(&mut self) -> Result<()> {
        self.world.true_time += self.world.rng.random_range(1..20);
        if self.world.one_in(40) {
            self.world.count("power cut");
            return Err(AutoBackupError::Interrupted);
        }
        Ok(())
    }

    fn begin_write(&mut self) -> Result<()> {
        self.step()?;
        if self.world.repository.is_full { Err(FailureCause::TargetFull.into()) } else { Ok(()) }
    }

    pub(super) fn run_due_work(&mut self) {
        let period = self.period();
        if !self.cluster.record.is_backup_due(period)
            || matches!(self.attempt_backup(Some(period)), Err(AutoBackupError::Interrupted))
            || !self.cluster.record.needs_maintenance(period)
        {
            return;
        }
        let mut checks = self.cluster.record.checks.clone();
        let result = maintain(self, &mut checks).now_or_never().unwrap();
        if !matches!(result, Err(AutoBackupError::Interrupted)) {
            let record = &mut self.cluster.record;
            (record.checks, record.checked_at) = (checks, Some(period.now));
            record.check_failure = result.err().map(|error| error.to_failure());
        }
    }

    fn attempt_backup(&mut self, finished_period: Option<BackupPeriod>) -> Result<()> {
        let mut record = self.cluster.record.clone();
        self.cluster.failed_attempts += u32::from(!self.world.repository.is_full);
        self.world.require(Invariant::BackupsResume, self.cluster.failed_attempts < 30, &record);
        record.begin_attempt(self.period());
        self.cluster.write_record(record.clone(), self.world);
        let result = self.save_everything(&mut record, finished_period);
        if !matches!(result, Err(AutoBackupError::Interrupted)) {
            record.finish_attempt(result.as_ref().err().map(AutoBackupError::to_failure), self.period().now);
            self.cluster.write_record(record, self.world);
        }
        result
    }

    fn save_everything(
        &mut self,
        record: &mut BackupRecord,
        finished_period: Option<BackupPeriod>,
    ) -> Result<()> {
        self.step()?;
        *self.cluster.backup_counts.entry(self.cluster.id).or_default() += 1;
        let (time, name) = (self.period().now, self.cluster.draw_name(self.world));
        let lineage = self
            .cluster
            .history
            .as_mut()
            .map(|history| history.begin_backup(self.world.repository.list(), time, name));
        let lineage = lineage.filter(|_| self.world.bug != Some(InjectedBug::NoLineage));
        let origin = SnapshotOrigin { cluster_id: String::new(), time, lineage, waits_for_locks: false };
        let state_blob = self.world.next_id();
        let state_id = self.save(&origin, STATE_TAGS, state_blob)?;
        record.state_saved_at = Some(time);
        for (claim, volume) in self.cluster.volumes.clone() {
            if !finished_period.is_some_and(|period| period.contains(volume.saved_at)) {
                let blob = if self.world.one_in(2) { self.world.next_id() } else { volume.blob };
                self.save(&origin, &format_volume_tags(claim, &volume.name), blob)?;
                self.cluster.volumes.insert(claim, SimulatedVolume { blob, saved_at: Some(time), ..volume });
            }
        }
        record.checks.ensure_undamaged()?;
        self.world.count("complete");
        self.cluster.failed_attempts = 0;
        let blobs = BTreeMap::from_iter(
            self.cluster.volumes.values().map(|volume| (volume.name.clone(), volume.blob)),
        );
        let damage = self
            .cluster
            .known_damage
            .take()
            .filter(|blob| self.world.repository.damaged_blobs.contains(blob));
        let is_intact = blobs.values().all(|blob| Some(*blob) != damage);
        self.world.require(Invariant::CompleteBackupIsRestorable, is_intact, "known damage");
        self.world.repository.snapshots.get_mut(&state_id).unwrap().promised_blobs = blobs;
        Ok(())
    }

    fn save(&mut self, origin: &SnapshotOrigin, tags: &str, blob: u32) -> Result<String> {
        self.begin_write()?;
        let (id, tags) = (format!("{:08x}", self.world.next_id()), origin.add_lineage_tags(tags));
        let output = json!([{"short_id": id, "time": origin.time, "hostname": "", "tags": Vec::from_iter(tags.split(','))}]);
        let snapshot = parse_snapshots(output.to_string().as_bytes()).unwrap().remove(0);
        let stored =
            StoredSnapshot { snapshot, writer: self.cluster.clone(), blob, promised_blobs: BTreeMap::new() };
        self.world.repository.snapshots.insert(id.clone(), stored);
        self.world.repository.missing_blobs.remove(&blob);
        self.world.count("saved");
        Ok(id)
    }

    fn delete_expired(&mut self) {
        let list = SnapshotList { snapshots: self.world.repository.list(), is_incomplete: false };
        let history = self.cluster.read_history(self.world);
        let expired = list_expired(&list, &history, self.cluster.retention, self.period().now);
        self.world.forget(self.cluster, &expired);
    }
}

#[async_trait::async_trait]
impl MaintainedRepository for ClusterRun<'_> {
    async fn store(&mut self, record: &MaintenanceRecord) -> Result<()> {
        self.step().map(|()| self.cluster.record.checks = record.clone())
    }

    async fn check(&mut self, scope: CheckScope) -> Result<RepositoryDamage> {
        self.step()?;
        if self.world.one_in(15) {
            return Err(FailureCause::Unreadable.into());
        }
        let repository = &self.world.repository;
        let is_read = |blob: &&u32| {
            [CheckScope::AllData, CheckScope::Part(**blob % CHECKED_PARTS + 1)].contains(&scope)
        };
        let packs = repository.damaged_blobs.iter().filter(is_read).map(u32::to_string).collect();
        Ok(RepositoryDamage { packs, lacks_data: !repository.missing_blobs.is_empty(), ..Default::default() })
    }

    async fn repair(&mut self, damage: RepositoryDamage) -> Result<()> {
        self.begin_write()?;
        let blobs = BTreeSet::from_iter(damage.packs.iter().map(|pack| pack.parse::<u32>().unwrap()));
        self.world.repository.damaged_blobs.retain(|blob| !blobs.contains(blob));
        self.world.repository.missing_blobs.extend(blobs);
        self.world.count("repaired");
        Ok(())
    }

    async fn back_up(&mut self) -> Result<()> {
        self.attempt_backup(None)
    }

    async fn mark_losses(&mut self) -> Result<usize> {
        self.begin_write()?;
        let (missing, mut count) = (std::mem::take(&mut self.world.repository.missing_blobs), 0);
        self.world.repository.snapshots.retain(|_, StoredSnapshot { snapshot, blob, .. }| {
            if missing.contains(blob) {
                snapshot.losses = Some(BackupLosses { count: 1, paths: Vec::new() });
                count += 1;
            }
            !(snapshot.is_state() && snapshot.losses.is_some())
        });
        Ok(count)
    }

    async fn prove_restore(&mut self, _: u32) -> Result<Option<Timestamp>> {
        self.step()?;
        let (list, repository) = (self.cluster.list_snapshots(self.world), &self.world.repository);
        match list.iter().rfind(|state| state.is_state() && state.relation != HistoryRelation::Other) {
            Some(state) if repository.damaged_blobs.contains(&repository.snapshots[&state.id].blob) => {
                Err(FailureCause::Damaged.into())
            }
            state => Ok(state.map(|_| self.period().now)),
        }
    }

    async fn prune(&mut self) -> Result<()> {
        self.begin_write().map(|()| self.delete_expired())
    }

    async fn free_space(&mut self) -> Result<()> {
        self.step()?;
        let count = self.world.repository.snapshots.len();
        self.delete_expired();
        self.world.repository.is_full &= self.world.repository.snapshots.len() == count;
        self.world.count("space freed");
        Ok(())
    }
}
