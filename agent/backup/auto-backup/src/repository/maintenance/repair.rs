//! Removes damaged data from the index, and lost files from the snapshots.

use std::fs;

use agent_socket::BackupSnapshot;

use crate::error::{Result, io_error};
use crate::repository::process::{ResticSession, RunMode};
use crate::rules::failure::FailureCause;
use crate::rules::losses::{format_exclusions, format_loss_tags, parse_affected_snapshots, parse_lost_paths};
use crate::rules::maintenance::{AcceptedLoss, RepositoryDamage};
use crate::rules::messages::parse_damage;
use crate::rules::snapshots::COMPLETE_TAG;

/// restic copies each pack that it repairs to the working directory, which is in memory.
const PACKS_PER_RUN: usize = 4;
const EXCLUSIONS_FILE: &str = ".lost-paths";
/// restic names a lost file only in the first of several identical directories.
const MAX_REWRITE_ROUNDS: usize = 20;

struct AffectedSnapshot {
    snapshot: BackupSnapshot,
    lost_paths: Vec<Vec<u8>>,
}

impl AffectedSnapshot {
    fn has_lost_everything(&self) -> bool {
        let root = format!("/{}/", self.snapshot.claim);
        let contains_root =
            |path: &Vec<u8>| path == b"/" || root.as_bytes().starts_with(&[path, &b"/"[..]].concat());
        self.snapshot.is_state() || self.lost_paths.iter().any(contains_root)
    }
}

impl ResticSession {
    pub(crate) fn repair(&self, damage: &RepositoryDamage) -> Result<()> {
        // One such file makes each backup fail, and `restic forget` skips a snapshot that it cannot decrypt.
        let snapshots = self.expand_ids("snapshots", damage.snapshots.iter().map(String::as_str))?;
        let paths = Vec::from_iter(snapshots.iter().map(|id| format!("snapshots/{id}")));
        if !paths.is_empty() && !self.can_delete_files() {
            let detail = format!("delete these damaged files on the server: {}", paths.join(", "));
            return Err(FailureCause::Unrepaired.with_detail(detail).into());
        }
        self.delete_files(paths.into_iter())?;
        // This comes first, because only the old index tells where a truncated pack has intact data.
        for packs in self.expand_ids("packs", damage.packs.iter().map(String::as_str))?.chunks(PACKS_PER_RUN)
        {
            // A second attempt without the cache would fail, because the copies exist.
            self.stop_caching()?;
            self.run_on_files(&["repair", "packs"], packs)?;
            for id in packs {
                sys::ignore_missing(fs::remove_file(self.config.directory.join(format!("pack-{id}"))))
                    .map_err(io_error("delete the copy of a damaged pack"))?;
            }
        }
        if damage.has_wrong_index { self.repair_index() } else { Ok(()) }
    }

    /// One damaged index file blocks all restores, and a new card has no cluster that could run a check. The packs
    /// contain all that the index has, so this repair loses nothing.
    pub(crate) fn run_with_index_repair(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let run = self.execute(RunMode::Long, arguments, None)?;
        if run.failure.is_none() || !parse_damage(&run.messages).is_some_and(|damage| damage.has_wrong_index)
        {
            return run.ensure_success().map(|()| run.output);
        }
        if self.config.key.is_read_only() {
            let detail = "the repository's index is damaged, and this command only reads. Type `restic repair index` on \
                          your computer, with the variables of the recovery key";
            return Err(FailureCause::Other.with_detail(detail).into());
        }
        tracing::warn!("repairing index of backups");
        self.run(RunMode::Quick, &["unlock"]).and_then(|_| self.repair_index()).map_err(|error| {
            FailureCause::Other.with_detail(format!(
                "the repository's index is damaged, and its repair has failed: {error} If the target cannot be \
                 written, copy the repository and run `restic repair index` on the copy"
            ))
        })?;
        self.run(RunMode::Long, arguments)
    }

    pub(super) fn repair_index(&self) -> Result<()> {
        self.run_strictly(&["repair", "index"]).map(drop)
    }

    /// `restic repair snapshots` would cut the lost parts out of a file, and a restore would return the rest without an
    /// error. This removes the whole file. Returns the number of affected snapshots.
    pub(crate) fn mark_losses(&self, accepted: AcceptedLoss) -> Result<usize> {
        // Data is not lost if only its index file is missing.
        self.repair_index()?;
        self.forget_unverified()?;
        let mut count = None;
        for _ in 0..MAX_REWRITE_ROUNDS {
            let affected = self.list_affected_snapshots()?;
            count.get_or_insert(affected.len());
            if affected.is_empty() {
                break;
            }
            let lost = affected.iter().filter(|affected| affected.has_lost_everything()).count();
            if accepted < if lost > 0 { AcceptedLoss::Snapshots } else { AcceptedLoss::Files } {
                let detail = format!("affected backups: {}, entirely lost: {lost}", affected.len());
                return Err(FailureCause::DataLost.with_detail(detail).into());
            }
            // The tags come first, so that no snapshot lacks files and counts as complete after a power cut.
            affected.iter().try_for_each(|affected| self.tag_or_forget(affected))?;
            // The tags have changed the IDs.
            let tagged = self.list_affected_snapshots()?;
            for affected in tagged.iter().filter(|affected| affected.snapshot.losses.is_some()) {
                fs::write(
                    self.config.directory.join(EXCLUSIONS_FILE),
                    format_exclusions(&affected.lost_paths),
                )
                .map_err(io_error("pass the lost paths to restic"))?;
                self.run_strictly(&[
                    "rewrite",
                    "--forget",
                    "--exclude-file",
                    EXCLUSIONS_FILE,
                    &affected.snapshot.id,
                ])?;
            }
        }
        Ok(count.unwrap_or_default())
    }

    fn tag_or_forget(&self, affected: &AffectedSnapshot) -> Result<()> {
        let BackupSnapshot { id, claim, .. } = &affected.snapshot;
        tracing::warn!(snapshot = id, claim, paths = affected.lost_paths.len(), "found lost files in backup");
        let tags = format_loss_tags(&affected.lost_paths, claim);
        match affected.has_lost_everything() {
            true => self.run_strictly(&["forget", id]).map(drop),
            false => self.run_strictly(&["tag", "--remove", COMPLETE_TAG, "--add", &tags, id]).map(drop),
        }
    }

    fn list_affected_snapshots(&self) -> Result<Vec<AffectedSnapshot>> {
        let (own, mut affected) = (self.list_snapshots_with_retries()?.snapshots, Vec::new());
        for id in parse_affected_snapshots(&self.run_dry(&["repair", "snapshots"])?) {
            // In a run for all snapshots, restic names each lost file only once.
            let lost_paths = parse_lost_paths(&self.run_dry(&["repair", "snapshots", &id])?);
            match own.iter().find(|snapshot| snapshot.id == id) {
                _ if lost_paths.is_empty() => {}
                Some(snapshot) => affected.push(AffectedSnapshot { snapshot: snapshot.clone(), lost_paths }),
                None => {
                    let detail = format!(
                        "the snapshot {id} is not from this cluster: run `restic repair snapshots --forget {id}` on your computer"
                    );
                    return Err(FailureCause::Unrepaired.with_detail(detail).into());
                }
            }
        }
        Ok(affected)
    }
}
