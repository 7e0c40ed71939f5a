//! The commands of restic. Those that only read take no lock, so they also work on a full target, and after all nodes
//! have lost their power while they held a lock.

use std::fs;
use std::io::BufRead;

use disk_space::{SpaceNeed, make_room_blocking};
use jiff::Timestamp;
use local_volumes::{BackedUpVolume, LocalVolumeError};
use rustix::mount::UnmountFlags;
use volume_copy::{CopyError, DirectorySnapshot};

use super::process::{KNOWN_HOSTS_FILE, ResticSession, RunMode, SKIPPED_SNAPSHOT_TEXT};
use super::progress::follow_backup;
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::locks::RepositoryLock;
use crate::rules::messages::find_unreadable_snapshot;
use crate::rules::snapshots::{
    STATE_TAGS, SnapshotList, SnapshotOrigin, UNVERIFIED_TAG, format_volume_tags, parse_snapshots,
};

const STATE_FILE: &str = "cluster.backup";
/// A file is read in place if it has not changed for this many seconds. If such a file changes while restic runs, the
/// next attempt copies more files. The last attempt copies all files.
const UNCHANGED_SECONDS: [i64; 4] = [60, 600, 2 * 24 * 3600, i64::MAX];
/// For a disk that has no room for the files that have changed recently.
const MIN_UNCHANGED_SECONDS: i64 = 3;

/// `restic tag` needs an exclusive lock, and a rehearsal has the same schedule as the real cluster.
fn lock_option(origin: &SnapshotOrigin) -> &'static str {
    if origin.waits_for_locks { "--retry-lock=30m" } else { "--retry-lock=0s" }
}

impl ResticSession {
    /// Creates the repository unless it exists. Returns whether it is new.
    pub(crate) fn ensure_repository(&self, cluster_id: &str, may_create: bool) -> Result<bool> {
        match self.list_snapshots() {
            Ok(list) if list.snapshots.iter().all(|snapshot| snapshot.cluster_id == cluster_id) => Ok(false),
            Ok(_) => Err(AutoBackupError::OtherCluster),
            Err(error) if error.cause() == FailureCause::WrongPassword => {
                Err(AutoBackupError::UnknownRepository)
            }
            Err(error) if error.cause() == FailureCause::RepositoryMissing && !may_create => {
                Err(AutoBackupError::KeyWithoutRepository)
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
        self.read_snapshots(RunMode::Quick)
    }

    /// A list needs a request for each snapshot, and a few repeated requests must not fail a backup or a check.
    pub(crate) fn list_snapshots_with_retries(&self) -> Result<SnapshotList> {
        self.read_snapshots(RunMode::Long)
    }

    /// restic after 0.19.1 fails at the first snapshot that it cannot read, so it is asked again for all other snapshots.
    /// It refuses `--tag` together with IDs.
    fn read_snapshots(&self, mode: RunMode<'_>) -> Result<SnapshotList> {
        const COMMAND: [&str; 3] = ["snapshots", "--no-lock", "--json"];
        let mut run = self.execute(mode, &COMMAND, None)?;
        let is_incomplete = run.failure.is_some() || run.messages.contains(SKIPPED_SNAPSHOT_TEXT);
        if run.failure.is_some() && find_unreadable_snapshot(&run.messages).is_some() {
            let mut ids = self.list_ids("snapshots")?;
            while let Some(unreadable) = run.failure.as_ref().and(find_unreadable_snapshot(&run.messages)) {
                let count = ids.len();
                ids.retain(|id| !id.starts_with(unreadable));
                if ids.len() == count {
                    break;
                } else if ids.is_empty() {
                    return Ok(SnapshotList { snapshots: Vec::new(), is_incomplete });
                }
                let arguments = Vec::from_iter(COMMAND.into_iter().chain(ids.iter().map(String::as_str)));
                run = self.execute(mode, &arguments, None)?;
            }
        }
        run.ensure_success()?;
        Ok(SnapshotList { snapshots: parse_snapshots(&run.output)?, is_incomplete })
    }

    pub(crate) fn list_locks(&self) -> Result<Vec<RepositoryLock>> {
        let read_lock = |id: &str| {
            let output = self.run(RunMode::Quick, &["cat", "lock", "--no-lock", id]);
            let is_damaged = output.as_ref().is_err_and(|error| error.cause() == FailureCause::Damaged);
            let lock = serde_json::from_slice(&output.unwrap_or_default()).unwrap_or_default();
            RepositoryLock { id: id.to_owned(), is_damaged, ..lock }
        };
        let ids = self.run(RunMode::Quick, &["list", "locks", "--no-lock"])?;
        Ok(String::from_utf8_lossy(&ids).lines().map(read_lock).collect())
    }

    /// Unless `are_all_stale` is set, this removes only the locks that have not been renewed for 30 minutes.
    pub(crate) fn remove_locks(&self, are_all_stale: bool) -> Result<()> {
        self.run(RunMode::Quick, &["unlock", &format!("--remove-all={are_all_stale}")]).map(drop)
    }

    /// Saves a path in the working directory, and returns the ID of the snapshot.
    pub(crate) fn save(&self, origin: &SnapshotOrigin, tags: &str, path: &str) -> Result<String> {
        self.save_with_size(origin, tags, path, None)
    }

    /// `total_bytes` is the sum of the lengths of the files, for the progress.
    fn save_with_size(
        &self,
        origin: &SnapshotOrigin,
        tags: &str,
        path: &str,
        total_bytes: Option<u64>,
    ) -> Result<String> {
        let time = origin.time.strftime("%F %T").to_string();
        let tags = origin.add_lineage_tags(tags);
        let labels = ["--host", &origin.cluster_id, "--time", &time, "--tag", &tags, lock_option(origin)];
        let command = ["backup", "--json", "--no-scan", "--read-concurrency=1", path];
        let mut snapshot_id = None;
        let mut read_output = |output: &mut dyn BufRead| snapshot_id = follow_backup(output, total_bytes);
        let run = self.execute(RunMode::Long, &[&command[..], &labels].concat(), Some(&mut read_output))?;
        run.ensure_success()?;
        let snapshot_id = snapshot_id.filter(|_| !run.messages.contains(SKIPPED_SNAPSHOT_TEXT));
        Ok(snapshot_id.ok_or_else(|| self.describe_failure(None, &run.messages))?)
    }

    /// Replaces the tags of a snapshot that was saved with [`UNVERIFIED_TAG`].
    pub(crate) fn mark_complete(&self, origin: &SnapshotOrigin, tags: &str, id: &str) -> Result<()> {
        self.run(RunMode::Long, &["tag", "--set", &origin.add_lineage_tags(tags), lock_option(origin), id])
            .map(drop)
    }

    pub(crate) fn save_state(&self, origin: &SnapshotOrigin, state: bytes::Bytes) -> Result<()> {
        fs::write(self.config.directory.join(STATE_FILE), &state)
            .map_err(io_error("pass the state to restic"))?;
        self.save_with_size(origin, STATE_TAGS, STATE_FILE, Some(state.len() as u64)).map(drop)
    }

    pub(crate) fn read_state(&self, id: &str) -> Result<Vec<u8>> {
        self.run_with_index_repair(&["dump", "--no-lock", id, STATE_FILE])
    }

    pub(crate) fn save_volume(&self, origin: &SnapshotOrigin, source: &BackedUpVolume) -> Result<()> {
        let (started_at, volume) = (Timestamp::now().as_second(), &source.volume);
        let save = |changed_since, need: fn(sys::DiskUsage) -> SpaceNeed| {
            source.with_snapshot(
                changed_since,
                |path, usage| make_room_blocking(path, need(usage)).is_ok(),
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
                return self.mark_complete(origin, &tags, &result?);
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
        let result = mounted
            .and_then(|()| self.save_with_size(origin, UNVERIFIED_TAG, claim, Some(snapshot.content_bytes)));
        // If nothing was mounted, this fails.
        let _ = rustix::mount::unmount(&target, UnmountFlags::DETACH);
        // A file that vanishes makes restic fail, and is a reason for another attempt.
        if result.as_ref().err().is_none_or(|error| error.cause() == FailureCause::Other) {
            snapshot.verify().map_err(LocalVolumeError::Copy)?;
        }
        result
    }
}
