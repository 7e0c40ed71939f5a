//! The commands of restic. Those that only read take no lock, so they also work on a full target, and after all nodes
//! have lost their power while they held a lock.

use std::fs;

use agent_socket::{BackupRetention, BackupSnapshot};
use disk_space::{SpaceNeed, make_room_blocking};
use jiff::Timestamp;
use local_volumes::{BackedUpVolume, LocalVolumeError};
use rustix::mount::UnmountFlags;
use serde::Deserialize;
use volume_copy::{CopyError, DirectorySnapshot};

use super::process::{KNOWN_HOSTS_FILE, ResticSession, RunMode, SKIPPED_SNAPSHOT_TEXT};
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::snapshots::{
    COMPLETE_TAG, STATE_TAGS, SnapshotList, SnapshotOrigin, UNVERIFIED_TAG, format_volume_tags,
    parse_snapshots,
};

const STATE_FILE: &str = "cluster.backup";
/// Weekly checks read all data within a quarter of a year.
const CHECKED_PARTS: u32 = 12;
/// A file is read in place if it has not changed for this many seconds. If such a file changes while restic runs, the
/// next attempt copies more files. The last attempt copies all files.
const UNCHANGED_SECONDS: [i64; 4] = [60, 600, 2 * 24 * 3600, i64::MAX];
/// For a disk that has no room for the files that have changed recently.
const MIN_UNCHANGED_SECONDS: i64 = 3;

impl ResticSession {
    /// Creates the repository unless it exists. Returns whether it is new.
    pub(crate) fn ensure_repository(&self, cluster_id: &str) -> Result<bool> {
        match self.list_snapshots() {
            Ok(list) if list.snapshots.iter().all(|snapshot| snapshot.cluster_id == cluster_id) => Ok(false),
            Ok(_) => Err(AutoBackupError::OtherCluster),
            Err(error) if error.cause() == FailureCause::WrongPassword => {
                Err(AutoBackupError::UnknownRepository)
            }
            Err(error) if error.cause() == FailureCause::RepositoryMissing => {
                self.run(RunMode::Quick, &["init"]).map(|_| true)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the key of the SSH server that this session has used.
    pub(crate) fn read_host_key(&self) -> Option<Vec<u8>> {
        fs::read(self.config.directory.join(KNOWN_HOSTS_FILE)).ok()
    }

    pub(crate) fn list_snapshots(&self) -> Result<SnapshotList> {
        let (output, messages) = self.run_with_messages(
            RunMode::Quick,
            &["snapshots", "--no-lock", "--json", "--tag", COMPLETE_TAG],
        )?;
        Ok(SnapshotList {
            snapshots: parse_snapshots(&output)?,
            is_incomplete: messages.contains(SKIPPED_SNAPSHOT_TEXT),
        })
    }

    /// Returns the host name in each lock. It is empty for a lock that cannot be read.
    pub(crate) fn list_lock_owners(&self) -> Result<Vec<String>> {
        let read_owner = |id: &str| {
            let lock = self.run(RunMode::Quick, &["cat", "lock", "--no-lock", id]).unwrap_or_default();
            let lock: serde_json::Value = serde_json::from_slice(&lock).unwrap_or_default();
            lock["hostname"].as_str().unwrap_or_default().to_owned()
        };
        let ids = self.run(RunMode::Quick, &["list", "locks", "--no-lock"])?;
        Ok(String::from_utf8_lossy(&ids).lines().map(read_owner).collect())
    }

    /// Unless `are_all_stale` is set, this removes only the locks that have not been renewed for 30 minutes.
    pub(crate) fn remove_locks(&self, are_all_stale: bool) -> Result<()> {
        self.run(RunMode::Quick, &["unlock", &format!("--remove-all={are_all_stale}")]).map(drop)
    }

    /// Saves a path in the working directory, and returns the ID of the snapshot.
    fn save(&self, origin: &SnapshotOrigin, tags: &str, path: &str) -> Result<String> {
        #[derive(Deserialize)]
        struct Summary {
            snapshot_id: String,
        }
        let time = origin.time.strftime("%F %T").to_string();
        let labels = ["--host", &origin.cluster_id, "--time", &time, "--tag", tags];
        let command = ["backup", "--json", "--no-scan", "--read-concurrency=1", path];
        let output = self.run(RunMode::Long, &[&command[..], &labels].concat())?;
        let last_line = output.trim_ascii().rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
        Ok(serde_json::from_slice::<Summary>(last_line)?.snapshot_id)
    }

    pub(crate) fn save_state(&self, origin: &SnapshotOrigin, state: bytes::Bytes) -> Result<()> {
        fs::write(self.config.directory.join(STATE_FILE), state)
            .map_err(io_error("pass the state to restic"))?;
        self.save(origin, STATE_TAGS, STATE_FILE).map(drop)
    }

    pub(crate) fn read_state(&self, id: &str) -> Result<Vec<u8>> {
        self.run(RunMode::Long, &["dump", "--no-lock", id, STATE_FILE])
    }

    pub(crate) fn save_volume(&self, origin: &SnapshotOrigin, source: &BackedUpVolume) -> Result<()> {
        let (started_at, volume) = (Timestamp::now().as_second(), &source.volume);
        let save = |changed_since, need: fn(u64) -> SpaceNeed| {
            source.with_snapshot(
                changed_since,
                |path, bytes| make_room_blocking(path, need(bytes)).is_ok(),
                |snapshot| self.save_snapshot(origin, &volume.claim, snapshot),
            )
        };
        for seconds in UNCHANGED_SECONDS {
            // The second attempt copies fewer files, so no deleted volume is erased for the first attempt.
            let result = save(started_at.saturating_sub(seconds), SpaceNeed::Estimated).or_else(|error| {
                match error.cause() {
                    FailureCause::NodeDiskFull => {
                        save(Timestamp::now().as_second() - MIN_UNCHANGED_SECONDS, SpaceNeed::Known)
                    }
                    _ => Err(error),
                }
            });
            if !matches!(result, Err(AutoBackupError::Volume(LocalVolumeError::Copy(CopyError::Changed(_)))))
            {
                let tags = format_volume_tags(&volume.claim, &volume.name);
                return self.run(RunMode::Long, &["tag", "--set", &tags, &result?]).map(drop);
            }
            if self.config.cancellation.is_cancelled() {
                return Err(AutoBackupError::Interrupted);
            }
        }
        Err(FailureCause::TooManyChanges.into())
    }

    /// restic also writes a snapshot if it could not read all files, so only the caller marks the snapshot as complete.
    fn save_snapshot(
        &self,
        origin: &SnapshotOrigin,
        claim: &str,
        snapshot: &DirectorySnapshot,
    ) -> Result<String> {
        let target = self.config.directory.join(claim);
        fs::create_dir_all(&target).map_err(io_error("create a mount point"))?;
        let mounted = snapshot.mount(&target).map_err(|error| LocalVolumeError::Copy(error).into());
        let result = mounted.and_then(|()| self.save(origin, UNVERIFIED_TAG, claim));
        // If nothing was mounted, this fails.
        let _ = rustix::mount::unmount(&target, UnmountFlags::DETACH);
        // A file that vanishes makes restic fail, and is a reason for another attempt.
        if result.as_ref().err().is_none_or(|error| error.cause() == FailureCause::Other) {
            snapshot.verify().map_err(LocalVolumeError::Copy)?;
        }
        result
    }

    /// Returns the name under which the files are listed as the copy of a former volume.
    pub(crate) fn download_volume(
        &self,
        snapshot: &BackupSnapshot,
        target: &BackedUpVolume,
    ) -> Result<String> {
        #[derive(Deserialize)]
        struct Stats {
            total_size: u64,
        }
        let name = format!("pvc-backup-{}", snapshot.id);
        target.import_copy(&name, |directory| {
            let stats = self.run(RunMode::Long, &["stats", "--no-lock", "--json", &snapshot.id])?;
            let need = SpaceNeed::Known(serde_json::from_slice::<Stats>(&stats)?.total_size);
            // The size includes the holes of sparse files, so the files may fit in spite of an error.
            let _ = make_room_blocking(directory, need);
            let arguments =
                ["restore", "--no-lock", "--sparse", &snapshot.id, "--target", &directory.to_string_lossy()];
            self.run(RunMode::Download(directory), &arguments).map(|_| directory.join(&snapshot.claim))
        })?;
        Ok(name)
    }

    /// Old backups are deleted only after the repository has passed the check.
    pub(crate) fn check_and_prune(&self, passed_checks: u32, retention: BackupRetention) -> Result<()> {
        let subset = format!("--read-data-subset={}/{CHECKED_PARTS}", passed_checks % CHECKED_PARTS + 1);
        self.run(RunMode::Long, &["check", &subset])?;
        self.run(RunMode::Long, &["forget", "--tag", UNVERIFIED_TAG, "--unsafe-allow-remove-all"])?;
        // With `--keep-within`, a backup after an accident does not displace the backup of the night before.
        let BackupRetention { daily, weekly, monthly } = retention;
        let forget = format!(
            "forget --tag={COMPLETE_TAG} --group-by=host,tags --keep-within=2d --keep-daily={daily} \
             --keep-weekly={weekly} --keep-monthly={monthly}"
        );
        self.run(RunMode::Long, &forget.split(' ').collect::<Vec<_>>())?;
        // Repacking needs free space, so the packs that are entirely unused are deleted first.
        self.run(RunMode::Long, &["prune", "--max-repack-size=0"])?;
        self.run(RunMode::Long, &["prune"]).map(drop)
    }
}
