//! Downloads the backup of a volume, or one of its paths, on the node that gets the files.

use std::collections::{HashMap, HashSet};
use std::io::{self, BufRead};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use agent_socket::{BackupLosses, BackupSnapshot, ProgressReporter};
use disk_space::{DiskSpaceError, SpaceNeed, make_room_blocking, usage_beyond};
use jiff::Timestamp;
use local_volumes::{
    ConfinedDirectory, SQLITE_JOURNAL_SUFFIXES, StoppedVolume, VolumeRestore, list_related_files,
    select_restored_path,
};
use serde::Deserialize;
use sys::DiskUsage;

use super::process::{ResticSession, RunMode};
use crate::error::{AutoBackupError, Result, io_error};
use crate::rules::download::{RestoreScope, SpaceShortage, describe_memory_shortage};
use crate::rules::failure::{BackupFailure, FailureCause};

const BLOCK_BYTES: u64 = 4096;
/// For the name of a file, and for its entry in the copy from which the volume is built.
const METADATA_BYTES: u64 = 256;
/// A directory exists in the download, in that copy and in the new volume, which share their files.
const INODES_PER_DIRECTORY: u64 = 3;

/// A line of `restic ls --json`.
#[derive(Deserialize)]
struct SavedFile {
    path: PathBuf,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    size: u64,
    inode: Option<u64>,
    mtime: String,
}

impl SavedFile {
    /// Returns the space that the present file uses, if that file seems unchanged. restic compares the content later.
    fn find_unchanged(&self, present: &ConfinedDirectory) -> Option<u64> {
        let metadata = present.read_metadata(&self.path).ok()?;
        let has_same_time =
            Timestamp::try_from(metadata.modified().ok()?).ok()? == self.mtime.parse().ok()?;
        // Another name of the file would stay with the changed files, and get the later writes of the pods.
        let is_plain = self.kind == "file" && metadata.is_file() && metadata.nlink() == 1;
        (is_plain && has_same_time && metadata.len() == self.size).then(|| metadata.blocks() * 512)
    }
}

/// The download finds out whether a directory is damaged. `restic ls` only crashes there.
fn may_be_damage(failure: &BackupFailure) -> bool {
    [FailureCause::Other, FailureCause::Damaged].contains(&failure.cause)
}

#[derive(Default)]
struct DownloadSize {
    entries: u64,
    /// Includes the holes of sparse files that the node does not have.
    bytes: u64,
    unchanged_bytes: u64,
    inodes: u64,
    unchanged_inodes: u64,
    /// restic stops listing at a directory that it cannot read.
    is_incomplete: bool,
}

impl ResticSession {
    pub(super) fn read_statistic(&self, id: &str, mode: &str, field: &str) -> Result<u64> {
        let output = self.run(RunMode::Long, &["stats", "--no-lock", "--json", "--mode", mode, id])?;
        Ok(serde_json::from_slice::<serde_json::Value>(&output)?[field].as_u64().unwrap_or(0))
    }

    /// A snapshot does not say which files are sparse. Its distinct blocks are a lower limit for the space.
    pub(super) fn measure_distinct_bytes(&self, id: &str) -> Result<u64> {
        self.read_statistic(id, "raw-data", "total_uncompressed_size")
    }
}

pub(crate) struct VolumeDownload<'a> {
    pub restic: &'a ResticSession,
    pub snapshot: &'a BackupSnapshot,
    pub target: VolumeRestore,
    pub stop_pods: &'a dyn Fn() -> Result<StoppedVolume>,
    pub progress: &'a ProgressReporter,
}

impl VolumeDownload<'_> {
    pub(crate) fn run(&mut self, scope: &RestoreScope) -> Result<BackupLosses> {
        if let RestoreScope::Path(path) = scope {
            return self.restore_path(path);
        }
        self.download_volume(scope).inspect_err(|_| {
            if self.target.is_in_place() {
                self.progress
                    .report(format!("warning: the pods wait until you repeat `{}`", self.format_command()));
            }
        })
    }

    fn format_command(&self) -> String {
        format!("kube-config volume restore {} --at {}", self.target.volume.claim, self.snapshot.id)
    }

    fn download_volume(&mut self, scope: &RestoreScope) -> Result<BackupLosses> {
        if let Some(result) = self.target.resume_import()? {
            return Ok(serde_json::from_slice(&result)?);
        }
        let BackupSnapshot { id, claim, .. } = self.snapshot;
        let present = self.target.find_present_files();
        let size = self.measure(claim, present.as_deref())?;
        self.target.discard_earlier_download()?;
        let shortage = self.make_room(&size, present.as_deref().filter(|_| !size.is_incomplete))?;
        let downloaded_inodes = sys::measure_disk_usage(&[self.target.downloaded_files()]).inodes;
        let inodes = size.inodes.saturating_sub(size.unchanged_inodes + downloaded_inodes);
        match shortage {
            Some(space) if space.reusable > 0 && space.has_room_for(space.missing_bytes()) => {
                make_room_blocking(
                    &self.target.download_directory(),
                    SpaceNeed::Known(DiskUsage { bytes: space.missing_bytes(), inodes }),
                )?;
                self.reuse_unchanged_files()?;
            }
            Some(space) if *scope == RestoreScope::OverwrittenVolume && space.fits_after_erasure() => {
                self.verify_backup()?;
                self.reuse_unchanged_files()?;
                self.progress.report("Erasing the files that differ from the backup");
                self.target.erase_changed_files()?;
                make_room_blocking(
                    &self.target.download_directory(),
                    SpaceNeed::Known(DiskUsage { bytes: space.missing_bytes(), inodes }),
                )?;
            }
            Some(space) if !size.is_incomplete && !self.may_fit_with_holes(&space)? => {
                return Err(self.refuse(&space));
            }
            _ if self.target.is_in_place() => self.reuse_unchanged_files()?,
            _ => {}
        }
        let lost = match (self.restic.restore_files(id, claim, &self.target.download_directory()), shortage) {
            (Err(error), Some(space)) if error.cause() == FailureCause::NodeDiskFull => {
                return Err(self.refuse(&space));
            }
            (result, _) => result?,
        };
        self.target.import_copy(&serde_json::to_vec(&lost)?)?;
        Ok(lost)
    }

    fn restore_path(&self, path: &str) -> Result<BackupLosses> {
        self.target.prepare_for_path(Path::new(path))?;
        let saved = self.find_saved_files(&list_related_files(path))?;
        let is_file = |file: &Path| saved.contains_key(file) || self.target.has_file(file);
        let path = select_restored_path(path, is_file)?;
        let root = format!("{}/{path}", self.snapshot.claim);
        let (mut size, mut suffixes) = (self.measure(&root, None)?, Vec::new());
        for suffix in SQLITE_JOURNAL_SUFFIXES.into_iter().filter(|_| saved.contains_key(Path::new(path))) {
            let journal = PathBuf::from(format!("{path}{suffix}"));
            if is_file(&journal) {
                self.progress
                    .report(format!("{journal:?} belongs to {path:?}, and also returns to the backup"));
            }
            size.bytes += saved.get(&journal).unwrap_or(&0);
            suffixes.extend(saved.contains_key(&journal).then_some(suffix));
        }
        if size.entries == 0 && !size.is_incomplete {
            return Err(AutoBackupError::PathNotSaved(path.to_owned()));
        }
        if let Some(space) = self.make_room(&size, None)? {
            return Err(self.refuse(&space));
        }
        let lost = self.restic.restore_with_journals(
            &self.snapshot.id,
            &root,
            &suffixes,
            &self.target.download_directory(),
        )?;
        // A running database would mix its open files with the restored files.
        let stopped = self.target.replaces_files(Path::new(path))?.then(|| self.stop_pods()).transpose()?;
        if let Some(kept) = self.target.install_path(Path::new(path), stopped)? {
            self.progress
                .report(format!("The replaced data stays in {} until you delete it", kept.display()));
        }
        Ok(BackupLosses { paths: lost.paths.iter().map(|name| format!("{path}/{name}")).collect(), ..lost })
    }

    fn stop_pods(&self) -> Result<StoppedVolume> {
        self.progress.report(format!("Stopping the pods of {}", self.target.volume.claim));
        (self.stop_pods)()
    }

    fn refuse(&self, space: &SpaceShortage) -> AutoBackupError {
        AutoBackupError::NoRoomForDownload(space.explain(&self.target.volume.claim, &self.snapshot.id))
    }

    /// Returns the sizes of those of `paths` that are regular files in the backup.
    fn find_saved_files(&self, paths: &[PathBuf]) -> Result<HashMap<PathBuf, u64>> {
        let (claim, mut sizes) = (&self.snapshot.claim, HashMap::new());
        let filters: Vec<String> = paths.iter().map(|path| format!("/{claim}/{}", path.display())).collect();
        let failure = self.list_selected_files(claim, &filters, |files| {
            let files = files.filter(|file| file.kind == "file" && paths.contains(&file.path));
            sizes = files.map(|file| (file.path, file.size)).collect();
        })?;
        // A journal that is missing from the list would be left out of the restore.
        match failure {
            Some(failure) if !sizes.is_empty() || !may_be_damage(&failure) => Err(failure.into()),
            _ => Ok(sizes),
        }
    }

    /// Gives `read` the files at and below `root`, with paths that are relative to `root`. `read` can be called twice.
    fn list_files(
        &self,
        root: &str,
        read: impl FnMut(&mut dyn Iterator<Item = SavedFile>) + Send,
    ) -> Result<Option<BackupFailure>> {
        self.list_selected_files(root, &["--recursive".to_owned(), format!("/{root}")], read)
    }

    /// `selection` has arguments of `restic ls`.
    fn list_selected_files(
        &self,
        root: &str,
        selection: &[String],
        mut read: impl FnMut(&mut dyn Iterator<Item = SavedFile>) + Send,
    ) -> Result<Option<BackupFailure>> {
        let root = format!("/{root}");
        let parse = |line: String| {
            let file: SavedFile = serde_json::from_str(&line).ok()?;
            Some(SavedFile { path: file.path.strip_prefix(&root).ok()?.to_owned(), ..file })
        };
        let mut read_lines =
            |output: &mut dyn BufRead| read(&mut output.lines().map_while(io::Result::ok).filter_map(parse));
        let mut arguments = vec!["ls", "--no-lock", "--json", &self.snapshot.id];
        arguments.extend(selection.iter().map(String::as_str));
        Ok(self.restic.execute(RunMode::Long, &arguments, Some(&mut read_lines))?.failure)
    }

    /// Fails if restic would run out of memory.
    fn measure(&self, root: &str, present: Option<&Path>) -> Result<DownloadSize> {
        let present =
            present.map(ConfinedDirectory::open).transpose().map_err(io_error("open the volume"))?;
        let (mut size, mut regular_files) = (DownloadSize::default(), 0);
        let failure = self.list_files(root, |files| {
            let mut inodes = HashSet::new();
            (size, regular_files) = Default::default();
            // The names of one file need its space only once.
            for file in files.filter(|file| file.inode.is_none_or(|inode| inodes.insert((inode, file.size))))
            {
                let unchanged = present.as_ref().and_then(|present| file.find_unchanged(present));
                let bytes =
                    if file.kind == "dir" { BLOCK_BYTES } else { file.size.next_multiple_of(BLOCK_BYTES) };
                size.entries += 1;
                size.bytes = size.bytes.saturating_add(unchanged.unwrap_or(bytes) + METADATA_BYTES);
                size.unchanged_bytes += unchanged.unwrap_or(0);
                size.inodes += if file.kind == "dir" { INODES_PER_DIRECTORY } else { 1 };
                size.unchanged_inodes += u64::from(unchanged.is_some());
                regular_files += u64::from(file.kind == "file");
            }
        })?;
        size.is_incomplete = failure.is_some();
        if let Some(failure) = failure.filter(|failure| !may_be_damage(failure)) {
            return Err(failure.into());
        }
        if let Some(shortage) = describe_memory_shortage(regular_files, self.restic.memory_limit()) {
            let detail = format!("{shortage}; `--path` restores fewer files at a time");
            return Err(FailureCause::NoMemory.with_detail(detail).into());
        }
        Ok(size)
    }

    /// Returns `None` if the download fits without a further change to the volume.
    fn make_room(&self, size: &DownloadSize, present: Option<&Path>) -> Result<Option<SpaceShortage>> {
        let measure = |path: &Path| sys::measure_disk_usage(&[path]);
        let (is_in_place, directory) = (self.target.is_in_place(), self.target.download_directory());
        let unchanged =
            present.map(|_| DiskUsage { bytes: size.unchanged_bytes, inodes: size.unchanged_inodes });
        let mut reusable = unchanged.unwrap_or_default();
        if is_in_place {
            reusable += measure(&self.target.downloaded_files());
        }
        let whole = DiskUsage { bytes: size.bytes, inodes: size.inodes };
        let missing = usage_beyond(whole, reusable);
        let (free, reserved) =
            match make_room_blocking(&directory, SpaceNeed::Known(if is_in_place { missing } else { whole }))
            {
                Err(DiskSpaceError::Full { max_free_bytes, reserved_bytes, .. }) => {
                    (max_free_bytes, reserved_bytes)
                }
                // The unchanged files keep their inodes. If the other files fit too, no bytes limit the download.
                Err(DiskSpaceError::FewInodes { .. }) if !is_in_place && reusable.bytes > 0 => {
                    make_room_blocking(&directory, SpaceNeed::Known(missing))?;
                    (missing.bytes, 0)
                }
                result => return Ok(result.map(|()| None)?),
            };
        let changed =
            present.map_or(0, |path| measure(path).bytes).saturating_sub(unchanged.unwrap_or_default().bytes);
        Ok(Some(SpaceShortage { backup: size.bytes, reusable: reusable.bytes, changed, free, reserved }))
    }

    fn may_fit_with_holes(&self, space: &SpaceShortage) -> Result<bool> {
        let bytes = self.restic.measure_distinct_bytes(&self.snapshot.id)?;
        let reused = if self.target.is_in_place() { space.reusable } else { 0 };
        Ok(space.has_room_for(bytes.saturating_sub(reused)))
    }

    fn verify_backup(&self) -> Result<()> {
        self.progress.report("Reading the whole backup before any file is erased");
        let arguments = ["dump", "--no-lock", "--target=/dev/null", &self.snapshot.id, "/"];
        self.restic.run(RunMode::Long, &arguments).map(drop)
    }

    /// Takes the directory from the pods, and moves its unchanged files into the download.
    fn reuse_unchanged_files(&mut self) -> Result<()> {
        if !self.target.is_in_place() {
            self.progress.report(format!(
                "The disk has no room for the volume twice, so its pods wait during the download. After an \
                 interruption, continue with `{}`",
                self.format_command()
            ));
            let stopped = self.stop_pods()?;
            self.target.take_directory(stopped)?;
        }
        let download = self.target.prepare_in_place()?;
        let Some(present) = self.target.find_present_files() else { return Ok(()) };
        let present = ConfinedDirectory::open(&present).map_err(io_error("open the volume"))?;
        let failure = self.list_files(&self.snapshot.claim, |files| {
            for file in files.filter(|file| file.find_unchanged(&present).is_some()) {
                // A file that cannot be moved is downloaded.
                let _ = present.move_to(&file.path, &download);
            }
        })?;
        failure.map_or(Ok(()), |failure| Err(failure.into()))
    }
}
