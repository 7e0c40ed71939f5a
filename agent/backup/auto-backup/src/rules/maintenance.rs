//! The order of the weekly check, the repair, the test restore and the pruning.

use std::collections::BTreeSet;

use jiff::Timestamp;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact};
use serde::{Deserialize, Serialize};

use super::failure::{CHECK_COMMAND, FailureCause};
use crate::error::Result;

/// Weekly checks read all data within a quarter of a year.
pub(crate) const CHECKED_PARTS: u32 = 12;
/// A damaged index hides damaged packs, and a damaged directory hides its subdirectories.
const MAX_REPAIR_ROUNDS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckScope {
    /// The snapshots, the directories, the index, and the sizes of all packs.
    Structure,
    /// Also the data of this part, from 1 to [`CHECKED_PARTS`].
    Part(u32),
    AllData,
}

/// What a check has proved. The IDs can be abbreviated.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RepositoryDamage {
    pub packs: BTreeSet<String>,
    pub snapshots: BTreeSet<String>,
    /// The index is damaged, or lists a pack that does not exist.
    pub has_wrong_index: bool,
    /// A snapshot needs data that the index does not list.
    pub lacks_data: bool,
}

impl RepositoryDamage {
    fn has_damaged_files(&self) -> bool {
        self.has_wrong_index || !self.packs.is_empty() || !self.snapshots.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_damaged_files() && !self.lacks_data
    }
}

/// A backup does not upload data that the index lists, so a backup is complete only while the index can be trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IndexCondition {
    #[default]
    Trusted,
    /// A repair has begun. The next ordinary check finds what remains.
    UnderRepair,
    /// A restore has met damage, which only a check of all data can locate.
    Suspect,
    /// A disk could not read a pack. Only a check of all data shows that the disk works again.
    Unreadable,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct MaintenanceRecord {
    /// Selects the data that the next check reads, and the volumes of the next test restore.
    pub passed_checks: u32,
    pub index: IndexCondition,
    pub restore_proved_at: Option<Timestamp>,
    /// Set if the last check has repaired the repository: the number of snapshots that have lost files.
    pub repair_losses: Option<usize>,
    /// True if the server has refused the last attempt to delete backups.
    pub is_append_only: bool,
}

impl MaintenanceRecord {
    pub(crate) fn describe_repair(&self) -> Option<ObjectFault> {
        let losses = match self.repair_losses? {
            0 => "No backup has lost a file.".to_owned(),
            count => format!(
                "The damage has affected {count} of the earlier backups. `kube-config auto-backup ls` marks those that \
                 lack files, and no longer lists those that are lost."
            ),
        };
        let explanation =
            format!("The repository of the backups was damaged, and has been repaired. {losses}");
        let remedy = Remedy::new()
            .run("Confirm the repair with another check", CHECK_COMMAND)
            .advise("If the damage returns, replace the disk of the backups.");
        let fault = ObjectFault::of_cluster(ProblemKind::BackupsRepaired).with_explanation(explanation);
        Some(fault.with_remedy(remedy).with_update_impact(UpdateImpact::Harmless))
    }

    pub(crate) fn ensure_undamaged(&self) -> Result<()> {
        match self.index {
            IndexCondition::Trusted => Ok(()),
 IndexCondition::Unreadable => Err(FailureCause::Unreadable.with_detail("the new backup may depend on that part, until `kube-config auto-backup check` has read it").into()),
            _ => Err(FailureCause::Damaged.with_detail("the new backup may depend on damaged data").into()),
        }
    }
}

/// What a check may remove from the earlier backups. Missing packs may only be away, for example in the recycle bin of a NAS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AcceptedLoss {
    /// For a check that the schedule has started.
    Nothing,
    Files,
    /// For a check that the user has repeated after the report of the loss.
    Snapshots,
}

/// The steps of [`maintain`]. Each step fails if the target fails to answer one of its requests.
#[async_trait::async_trait]
pub(crate) trait MaintainedRepository: Send {
    /// Stores the record, so that the next leader knows it after a power cut.
    async fn store(&mut self, record: &MaintenanceRecord) -> Result<()>;
    async fn check(&mut self, scope: CheckScope) -> Result<RepositoryDamage>;
    /// Removes the damaged data from the index, and keeps the intact data of damaged packs.
    async fn repair(&mut self, damage: RepositoryDamage) -> Result<()>;
    /// Fails if a later backup may save more claims.
    async fn back_up(&mut self) -> Result<()>;
    /// Removes the files that lack data from their snapshots, and marks these snapshots. Returns their number.
    async fn mark_losses(&mut self) -> Result<usize>;
    /// Returns the present time, or `None` if the cluster has no backup yet. `turn` selects the volumes.
    async fn prove_restore(&mut self, turn: u32) -> Result<Option<Timestamp>>;
    /// Deletes the backups that are no longer kept, and their data.
    async fn prune(&mut self) -> Result<()>;
    /// Deletes expired backups and unused packs without a lock, and then corrects the index.
    async fn free_space(&mut self) -> Result<()>;
}

fn has_cause<T>(result: &Result<T>, cause: FailureCause) -> bool {
    result.as_ref().is_err_and(|error| error.cause() == cause)
}

/// Old backups are deleted only after a passed check and a test restore. The caller stores the record at the end.
pub(crate) async fn maintain(
    repository: &mut dyn MaintainedRepository,
    record: &mut MaintenanceRecord,
) -> Result<()> {
    record.repair_losses = None;
    check_and_repair(repository, record).await?;
    let mut proof = repository.prove_restore(record.passed_checks).await;
    if has_cause(&proof, FailureCause::Damaged) {
        set_index_condition(repository, record, IndexCondition::Suspect).await?;
        check_and_repair(repository, record).await?;
        proof = repository.prove_restore(record.passed_checks).await;
    }
    record.restore_proved_at = proof?.or(record.restore_proved_at);
    record.passed_checks += 1;
    let mut pruning = repository.prune().await;
    if has_cause(&pruning, FailureCause::TargetFull) {
        set_index_condition(repository, record, IndexCondition::UnderRepair).await?;
        repository.free_space().await?;
        set_index_condition(repository, record, IndexCondition::Trusted).await?;
        pruning = repository.prune().await;
    }
    if has_cause(&pruning, FailureCause::Damaged) {
        // Repacking reads data that the check has left out.
        record.index = IndexCondition::Suspect;
    }
    record.is_append_only = has_cause(&pruning, FailureCause::DeletionRefused);
    if record.is_append_only { Ok(()) } else { pruning }
}

async fn set_index_condition(
    repository: &mut dyn MaintainedRepository,
    record: &mut MaintenanceRecord,
    condition: IndexCondition,
) -> Result<()> {
    record.index = condition;
    repository.store(record).await
}

async fn check_and_repair(
    repository: &mut dyn MaintainedRepository,
    record: &mut MaintenanceRecord,
) -> Result<()> {
    let mut scope = match record.index {
        IndexCondition::Suspect | IndexCondition::Unreadable => CheckScope::AllData,
        _ => CheckScope::Part(record.passed_checks % CHECKED_PARTS + 1),
    };
    let mut damage = repository.check(scope).await?;
    if damage.is_empty() {
        record.index = IndexCondition::Trusted;
        return Ok(());
    }
    let mut losses = 0;
    for _ in 0..MAX_REPAIR_ROUNDS {
        if !damage.has_damaged_files() {
            break;
        }
        let has_read_all = !matches!(scope, CheckScope::Part(_));
        let condition = if has_read_all { IndexCondition::Suspect } else { IndexCondition::UnderRepair };
        set_index_condition(repository, record, condition).await?;
        // A disk that has damaged one file has often damaged more. With a damaged index, restic reads no data.
        scope =
            if has_read_all && !damage.has_wrong_index { CheckScope::Structure } else { CheckScope::AllData };
        losses += damage.snapshots.len();
        repository.repair(damage).await?;
        damage = repository.check(scope).await?;
    }
    let new_damage =
        || FailureCause::Unrepaired.with_detail("the check finds damage after the repair").into();
    if damage.has_damaged_files() {
        return Err(new_damage());
    }
    set_index_condition(repository, record, IndexCondition::Trusted).await?;
    // This also heals earlier snapshots of unchanged files. A full target gets space only after the repair has ended.
    let backup = repository.back_up().await;
    if damage.lacks_data {
        if !has_cause(&backup, FailureCause::TargetFull) {
            backup?;
        }
        losses += repository.mark_losses().await?;
        if !repository.check(CheckScope::Structure).await?.is_empty() {
            return Err(new_damage());
        }
    }
    *record.repair_losses.get_or_insert(0) += losses;
    repository.store(record).await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has one pack, whose data is in the part `damaged_part`.
    #[derive(Default)]
    struct FakeRepository {
        damaged_part: Option<u32>,
        lacks_data: bool,
        /// The number of the step that fails, and the cause.
        failure: Option<(usize, FailureCause)>,
        steps: Vec<&'static str>,
        stored: MaintenanceRecord,
    }

    impl FakeRepository {
        fn step(&mut self, name: &'static str) -> Result<()> {
            self.steps.push(name);
            let failure = self.failure.filter(|(number, _)| *number == self.steps.len());
            failure.map_or(Ok(()), |(_, cause)| Err(cause.into()))
        }

        fn run(&mut self) -> Result<MaintenanceRecord> {
            let mut record = self.stored.clone();
            futures::FutureExt::now_or_never(maintain(self, &mut record)).unwrap().map(|()| record)
        }
    }

    #[async_trait::async_trait]
    impl MaintainedRepository for FakeRepository {
        async fn store(&mut self, record: &MaintenanceRecord) -> Result<()> {
            self.stored = record.clone();
            Ok(())
        }

        async fn check(&mut self, scope: CheckScope) -> Result<RepositoryDamage> {
            self.step("check")?;
            let found = self
                .damaged_part
                .filter(|part| [CheckScope::Part(*part), CheckScope::AllData].contains(&scope));
            let packs = found.iter().map(u32::to_string).collect();
            Ok(RepositoryDamage { packs, lacks_data: self.lacks_data, ..Default::default() })
        }

        async fn repair(&mut self, _: RepositoryDamage) -> Result<()> {
            assert!(self.stored.ensure_undamaged().is_err());
            self.step("repair").map(|()| (self.damaged_part, self.lacks_data) = (None, true))
        }

        async fn back_up(&mut self) -> Result<()> {
            self.step("backup").and(self.stored.ensure_undamaged())
        }

        async fn mark_losses(&mut self) -> Result<usize> {
            self.step("mark").map(|()| std::mem::take(&mut self.lacks_data).into())
        }

        async fn prove_restore(&mut self, _: u32) -> Result<Option<Timestamp>> {
            self.step("prove")?;
            self.damaged_part.map_or(Ok(Some(Timestamp::MAX)), |_| Err(FailureCause::Damaged.into()))
        }

        async fn prune(&mut self) -> Result<()> {
            assert!(self.damaged_part.is_none() && !self.lacks_data);
            self.step("prune")
        }

        async fn free_space(&mut self) -> Result<()> {
            assert!(self.stored.ensure_undamaged().is_err());
            self.step("free")
        }
    }

    #[test]
    fn repair_stops_at_any_failed_read_and_the_next_check_completes_it() {
        for (part, start) in [(1, "check"), (5, "check prove check")] {
            let damaged =
                |failure| FakeRepository { damaged_part: Some(part), failure, ..Default::default() };
            let mut undisturbed = damaged(None);
            assert_eq!(undisturbed.run().unwrap().repair_losses, Some(1));
            assert_eq!(
                undisturbed.steps.join(" "),
                format!("{start} repair check backup mark check prove prune")
            );
            for number in 1..=undisturbed.steps.len() {
                let mut repository = damaged(Some((number, FailureCause::Unreadable)));
                assert!(repository.run().is_err());
                assert_eq!(repository.steps.len(), number);
                repository.run().unwrap().ensure_undamaged().unwrap();
            }
        }
    }

    #[test]
    fn full_target_gets_space_and_an_append_only_server_is_no_failure() {
        let failing = |cause| FakeRepository { failure: Some((3, cause)), ..Default::default() };
        let mut full = failing(FailureCause::TargetFull);
        full.run().unwrap().ensure_undamaged().unwrap();
        assert_eq!(full.steps.join(" "), "check prove prune free prune");
        assert!(failing(FailureCause::DeletionRefused).run().unwrap().is_append_only);
    }
}
