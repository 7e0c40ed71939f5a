//! Gives a volume the files of a backup. A whole volume becomes a copy, from which a recovery continues.
//!
//! ```text
//! DOWNLOAD/files          the files of the backup
//! DOWNLOAD/damaged        what is left of its damaged files
//! DOWNLOAD/missing.txt    the names of those files
//! DOWNLOAD/changed        in place: the volume's directory, from which the unchanged files are taken
//! DOWNLOAD/backup         in place: the ID of the backup
//! ```
//!
//! `DOWNLOAD` is a scratch directory, or `.replaced/VOLUME.restoring` for a restore in place.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::RenameFlags;
use volume_copy::{CopyOrigin, CopyStore, convert_to_copy};
use volume_rules::{DataHistory, LocalVolume};

use super::{BackedUpVolume, VolumeCopyService};
use crate::directories::replace_file;
use crate::error::{LocalVolumeError, file_error};
use crate::guards::VolumeGuards;
use crate::quota;
use crate::scratch::ScratchDirectory;
use crate::storage::restored_files::{ConfinedDirectory, keep_only_plain_files, move_absent_files};
use crate::storage::sqlite_files::{list_journals, replace_database};
use crate::storage::{BACKUP_ID_FILE, VolumeFiles, origin_of_copy, read_backup_id, rename_durably};

pub const DOWNLOADED_FILES_DIR: &str = "files";
pub const DAMAGED_FILES_DIR: &str = "damaged";
pub const MISSING_FILES_LIST: &str = "missing.txt";
const CHANGED_FILES_DIR: &str = "changed";
/// It is created among the downloaded files to get their quota project. No namespace has this name.
const KEPT_DATABASE_DIR: &str = ".kept";
/// In an imported copy, this file has the result of its download.
const RESULT_FILE: &str = "download-result";

type Result<T> = std::result::Result<T, LocalVolumeError>;

/// No pod uses the volume until this value is dropped.
pub struct StoppedVolume(Arc<VolumeGuards>);

impl Drop for StoppedVolume {
    fn drop(&mut self) {
        self.0.is_being_restored.store(false, Ordering::SeqCst);
    }
}

/// One attempt to restore a volume on this node. All methods block.
pub struct VolumeRestore {
    service: Arc<VolumeCopyService>,
    pub volume: LocalVolume,
    /// Where the volume is on this node, or would be.
    directory: PathBuf,
    backup_id: String,
    /// The path of the volume's directory in the backup.
    root: PathBuf,
    scratch: ScratchDirectory,
    is_in_place: bool,
}

fn create_private_directory(path: &Path) -> Result<()> {
    sys::create_private_directory(path).map_err(file_error(path))
}

fn open_confined(path: &Path) -> Result<ConfinedDirectory> {
    ConfinedDirectory::open(path).map_err(file_error(path))
}

impl BackedUpVolume {
    /// A download can take hours, in which the volume may have begun to move.
    async fn ensure_volume_is_unmoved(&self) -> Result<()> {
        let (_, current) = self.service.read_volume(&self.volume.name).await?;
        let is_unmoved = current.placement == self.volume.placement && current.transfer.is_none();
        if is_unmoved { Ok(()) } else { Err(LocalVolumeError::Moving) }
    }

    pub async fn stop_pods<E: From<LocalVolumeError>>(
        &self,
        delete_pods: impl Future<Output = std::result::Result<(), E>>,
    ) -> std::result::Result<StoppedVolume, E> {
        let stopped = StoppedVolume(self.service.volumes.guards(&self.volume.name));
        stopped.0.is_being_restored.store(true, Ordering::SeqCst);
        self.ensure_volume_is_unmoved().await?;
        delete_pods.await?;
        self.service.wait_until_unused(&self.volume).await?;
        self.ensure_volume_is_unmoved().await?;
        Ok(stopped)
    }

    /// Continues a restore in place that was interrupted, also with another backup.
    pub fn begin_restore(self, backup_id: &str, root: &Path) -> Result<VolumeRestore> {
        let Self { service, volume, .. } = self;
        let directory = service.directory_of(&volume)?;
        service.check_copy_location(&volume, &directory)?;
        let files = service.volumes.files(&volume, &directory);
        let is_in_place = match service.volumes.directories.check_directory(&directory) {
            Ok(()) => false,
            Err(LocalVolumeError::DirectoryMissing(_)) => files.restoring_path().exists(),
            Err(error) => return Err(error),
        };
        files.guards.wait_for_deletion();
        let (scratch, backup_id, root) =
            (files.new_scratch_directory(), backup_id.to_owned(), root.to_owned());
        let restore = VolumeRestore { service, volume, directory, backup_id, root, scratch, is_in_place };
        create_private_directory(&restore.scratch.path)?;
        create_private_directory(&restore.downloaded_files())?;
        if restore.continues_other_backup() {
            // restic would delete the reused files that this backup lacks.
            let changed = restore.download_directory().join(CHANGED_FILES_DIR);
            create_private_directory(&changed)?;
            move_absent_files(&restore.downloaded_files().join(&restore.root), &changed)
                .map_err(file_error(&changed))?;
        }
        Ok(restore)
    }
}

impl VolumeRestore {
    fn files(&self) -> VolumeFiles<'_> {
        self.service.volumes.files(&self.volume, &self.directory)
    }

    pub fn is_in_place(&self) -> bool {
        self.is_in_place
    }

    fn continues_other_backup(&self) -> bool {
        self.is_in_place && read_backup_id(&self.download_directory()).as_ref() != Some(&self.backup_id)
    }

    pub fn download_directory(&self) -> PathBuf {
        if self.is_in_place { self.files().restoring_path() } else { self.scratch.path.join("download") }
    }

    pub fn downloaded_files(&self) -> PathBuf {
        self.download_directory().join(DOWNLOADED_FILES_DIR)
    }

    /// Returns the directory with the files that the volume had before the restore, if a restore may move them.
    pub fn find_present_files(&self) -> Option<PathBuf> {
        let path = match self.is_in_place {
            true => self.download_directory().join(CHANGED_FILES_DIR),
            false => self.check_current().ok().map(|()| self.directory.clone())?,
        };
        path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()).then_some(path)
    }

    /// Fails unless the directory on this node has the volume's current data.
    fn check_current(&self) -> Result<()> {
        let (volumes, volume) = (&self.service.volumes, &self.volume);
        if volume.placement.node != volumes.node_name() || volume.transfer.is_some() {
            return Err(LocalVolumeError::Moving);
        }
        volumes.with_keeper(volume, &self.directory, |keeper| keeper.check_use(volume.placement.epoch))
    }

    /// Begins a restore in place. No version of Bramble starts a pod whose recorded directory is missing.
    pub fn take_directory(&mut self, _stopped: StoppedVolume) -> Result<()> {
        let files = self.files();
        let (lock, download) = (files.guards.transfer.lock(), files.restoring_path());
        self.check_current()?;
        files.directories.record_directory(&self.directory)?;
        files.directories.detach_directory(&self.directory)?;
        files.put_aside(&download, ".interrupted")?;
        create_private_directory(&download)?;
        replace_file(&download.join(BACKUP_ID_FILE), self.backup_id.as_bytes())
            .map_err(file_error(&download))?;
        rename_durably(&self.directory, &download.join(CHANGED_FILES_DIR))?;
        drop(lock);
        self.is_in_place = true;
        Ok(())
    }

    /// Returns the directory that gets the unchanged files.
    pub fn prepare_in_place(&self) -> Result<ConfinedDirectory> {
        let (id_file, files) = (self.download_directory().join(BACKUP_ID_FILE), self.downloaded_files());
        replace_file(&id_file, self.backup_id.as_bytes()).map_err(file_error(&id_file))?;
        self.put_damage_aside()?;
        keep_only_plain_files(&files).map_err(file_error(&files))?;
        create_private_directory(&files.join(&self.root))?;
        open_confined(&files.join(&self.root))
    }

    pub fn erase_changed_files(&self) -> Result<()> {
        let path = self.download_directory().join(CHANGED_FILES_DIR);
        sys::remove_tree(&path).map_err(file_error(&path))
    }

    fn put_damage_aside(&self) -> Result<()> {
        [DAMAGED_FILES_DIR, MISSING_FILES_LIST].into_iter().try_for_each(|name| self.put_part_aside(name))
    }

    fn put_part_aside(&self, name: &str) -> Result<()> {
        self.files().put_aside(&self.download_directory().join(name), &format!(".{name}")).map(drop)
    }

    /// The name under which the download is listed as a copy. No such volume exists.
    pub fn former_volume(&self) -> String {
        format!("pvc-backup-{}", self.backup_id)
    }

    fn imported_copy(&self) -> CopyStore {
        CopyStore::new(self.files().copy_store().path().with_file_name(self.former_volume()))
    }

    /// Returns the result of an earlier download of this backup, if the volume has no directory and only the recovery is
    /// missing. That download can have reused files that are damaged in the repository.
    pub fn resume_import(&self) -> Result<Option<Vec<u8>>> {
        let store = self.imported_copy();
        let is_usable = !self.directory.exists()
            && !self.continues_other_backup()
            && matches!(store.read_info(), Ok(Some(_)));
        let result = fs::read(store.path().join(RESULT_FILE)).ok().filter(|_| is_usable);
        result.map(|result| self.discard_download().map(|()| result)).transpose()
    }

    fn discard_download(&self) -> Result<()> {
        self.put_part_aside(CHANGED_FILES_DIR)?;
        rename_durably(&self.download_directory(), &self.scratch.path.join("imported"))
    }

    /// Frees the space of an earlier download of the same backup, whose recovery never began.
    pub fn discard_earlier_download(&self) -> Result<()> {
        Ok(self.imported_copy().delete()?)
    }

    /// Turns the downloaded files into the copy of [`Self::former_volume`].
    pub fn import_copy(&self, result: &[u8]) -> Result<()> {
        // No other data descends from a new generation, so the recovery puts all present data aside.
        let origin =
            origin_of_copy(&self.former_volume(), &DataHistory::of_legacy_copy(0, rand::random()), true);
        let origin = CopyOrigin { claim: self.volume.claim.clone(), ..origin };
        let store = CopyStore::new(self.scratch.path.join("copy"));
        convert_to_copy(&self.downloaded_files().join(&self.root), &store, origin)?;
        self.put_damage_aside()?;
        replace_file(&store.path().join(RESULT_FILE), result).map_err(file_error(store.path()))?;
        rename_durably(store.path(), self.imported_copy().path())?;
        self.discard_download()
    }

    /// Fails before the download if the volume cannot get a file at `path`.
    pub fn prepare_for_path(&self, path: &Path) -> Result<()> {
        self.check_current()?;
        open_confined(&self.directory)?.find_missing_prefix(path)?;
        // The kernel renames a file into a volume with a size limit only if the file has the volume's project.
        let files = self.downloaded_files();
        quota::share_project(&self.directory, &files).map_err(file_error(&files))
    }

    pub fn has_file(&self, path: &Path) -> bool {
        open_confined(&self.directory).is_ok_and(|volume| volume.has_file(path))
    }

    /// Whether the volume has the downloaded `path`, or a journal that SQLite would apply to it.
    pub fn replaces_files(&self, path: &Path) -> Result<bool> {
        let (volume, source) =
            (open_confined(&self.directory)?, open_confined(&self.downloaded_files().join(&self.root))?);
        let has_journal = source.has_file(path) && !list_journals(&volume, path).is_empty();
        Ok(volume.find_missing_prefix(path)?.is_none() || has_journal)
    }

    /// Puts a downloaded path into the volume, with one rename unless it has journals. Only a stopped volume has present
    /// files replaced, and their new location is returned.
    pub fn install_path(&self, path: &Path, stopped: Option<StoppedVolume>) -> Result<Option<PathBuf>> {
        let (files, download) = (self.files(), self.downloaded_files().join(&self.root));
        File::open(&download)
            .and_then(|file| Ok(rustix::fs::syncfs(file)?))
            .map_err(file_error(&download))?;
        let (_lock, epoch) = (files.guards.transfer.lock(), self.volume.placement.epoch);
        self.service.volumes.with_keeper(&self.volume, &self.directory, |keeper| keeper.begin_use(epoch))?;
        self.put_damage_aside()?;
        let (volume, source) = (open_confined(&self.directory)?, open_confined(&download)?);
        let missing = volume.find_missing_prefix(path)?;
        let is_database = source.has_file(path)
            && missing.as_deref().is_none_or(|missing| missing == path)
            && [&volume, &source].iter().any(|directory| !list_journals(directory, path).is_empty());
        let flags = if missing.is_none() && stopped.is_some() {
            RenameFlags::EXCHANGE
        } else {
            RenameFlags::NOREPLACE
        };
        // The present files must not pass through the scratch directory, which is deleted after a power cut.
        let make_permanent = |directory: PathBuf| -> Result<PathBuf> {
            Ok(files.put_aside(&directory, &format!(".{CHANGED_FILES_DIR}"))?.unwrap_or(directory))
        };
        let kept = if is_database {
            let kept = self.downloaded_files().join(KEPT_DATABASE_DIR);
            create_private_directory(&kept)?;
            let kept = if stopped.is_some() { make_permanent(kept)? } else { kept };
            replace_database(&volume, &source, &kept, path, flags).map_err(file_error(path))?;
            kept
        } else {
            let kept = if flags == RenameFlags::EXCHANGE { make_permanent(download)? } else { download };
            let path = missing.as_deref().unwrap_or(path);
            volume.take_from(&source, path, flags).map_err(file_error(path))?;
            kept
        };
        if kept.starts_with(&self.scratch.path) {
            return Ok(None);
        }
        if self.volume.size_limit.is_some() {
            quota::assign_tree(&kept).map_err(file_error(&kept))?;
        }
        Ok(Some(kept.join(path)))
    }
}
