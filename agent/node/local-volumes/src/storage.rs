//! The files of one volume on this node. [`volume_rules::VolumeKeeper`] decides what happens to them.
//!
//! ```text
//! PARENT/DIRECTORY                  the volume
//! PARENT/.copies/VOLUME             the copy of a volume of another node
//! PARENT/.copies/VOLUME.restored    the next directory, whose files are hard links to those of the copy
//! PARENT/.copies/VOLUME.damaged     what is left of the files that the next directory lacks
//! PARENT/.copies/VOLUME.prepared    says that these two are complete, and lists the missing files
//! PARENT/.copies/VOLUME.sent        on the old node of a move, the version of each file that the new node has got
//! PARENT/.copies/VOLUME.*.scratch-* the files of a move that is under way, or a copy that is being deleted
//! PARENT/.replaced/VOLUME.TIME*     data that was put aside; with `.deleted` after the time, the data of a deleted volume
//! PARENT/.replaced/VOLUME.restoring the files of a restore in place, while the volume has no directory
//! ```

pub(crate) mod database_paths;
mod former_data;
pub(crate) mod restored_files;
pub(crate) mod sqlite_files;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sys::{format_error_chain, ignore_missing};
use volume_copy::{
    CopyError, CopyOrigin, CopyStore, PrebuiltDirectory, RestoreCheck, now_seconds, restore_copy,
};
use volume_rules::{
    DataHistory, DirectoryRecord, LocalVolume, REPLACED_EPOCH_PREFIX, TransferStep, VolumeStorage,
};

use crate::directories::{VolumeDirectories, replace_file};
use crate::error::{LocalVolumeError, file_error};
use crate::guards::VolumeGuards;
use crate::quota;
use crate::records::{RecordFile, hash_file_identity};
use crate::retention_file::{DELETED_COPY_SUFFIX, DELETED_SUFFIX};
use crate::scratch::ScratchDirectory;

pub(crate) const COPIES_DIR: &str = ".copies";
pub(crate) const REPLACED_DIR: &str = ".replaced";
const RESTORING_EXTENSION: &str = "restoring";
pub(crate) const BACKUP_ID_FILE: &str = "backup";
/// A message names this many files.
const MAX_NAMED_FILES: usize = 10;

pub(crate) fn origin_of_copy(volume: &str, history: &DataHistory, is_final: bool) -> CopyOrigin {
    CopyOrigin {
        volume: volume.to_owned(),
        epoch: history.epoch(),
        directory_id: history.generation_id(),
        history: serde_json::json!(history).to_string().into_bytes(),
        is_final,
        ..CopyOrigin::default()
    }
}

pub(crate) fn history_of_copy(origin: &CopyOrigin) -> DataHistory {
    serde_json::from_slice(&origin.history)
        .unwrap_or_else(|_| DataHistory::of_legacy_copy(origin.epoch, origin.directory_id))
}

/// File names are quoted, because containers choose them.
pub(crate) fn quote_paths(paths: &[PathBuf]) -> Vec<String> {
    paths.iter().map(|path| format!("{path:?}")).collect()
}

pub(crate) fn summarize_names(names: &[impl AsRef<str>]) -> String {
    let first_names: Vec<&str> = names.iter().take(MAX_NAMED_FILES).map(AsRef::as_ref).collect();
    match names.len() - first_names.len() {
        0 => first_names.join(", "),
        count => format!("{} and {count} more", first_names.join(", ")),
    }
}

pub(crate) fn rename_durably(source: &Path, target: &Path) -> Result<(), LocalVolumeError> {
    let rename = || {
        sys::create_private_directory(target.parent().unwrap_or(target))?;
        fs::rename(source, target)?;
        target
            .ancestors()
            .skip(1)
            .take(2)
            .chain(source.parent())
            .try_for_each(|path| File::open(path)?.sync_all())
    };
    rename().map_err(file_error(source))
}

/// Returns `None` unless `path` is the directory of a restore in place. Other directories have the files of pods.
pub(crate) fn read_backup_id(path: &Path) -> Option<String> {
    path.extension().filter(|extension| *extension == RESTORING_EXTENSION)?;
    fs::read_to_string(path.join(BACKUP_ID_FILE)).ok()
}

pub(crate) struct VolumeFiles<'a> {
    pub directories: &'a VolumeDirectories,
    pub guards: Arc<VolumeGuards>,
    pub volume: &'a LocalVolume,
    /// Where the volume is on this node, or would be.
    pub directory: &'a Path,
}

impl VolumeFiles<'_> {
    pub(crate) fn record_file(&self) -> RecordFile {
        RecordFile::new(self.directories, &self.volume.name)
    }

    pub(crate) fn copy_store(&self) -> CopyStore {
        CopyStore::new(self.directory.with_file_name(COPIES_DIR).join(&self.volume.name))
    }

    fn path_next_to_copy(&self, extension: &str) -> PathBuf {
        self.copy_store().path().with_extension(extension)
    }

    pub(crate) fn sent_versions_path(&self) -> PathBuf {
        self.path_next_to_copy("sent")
    }

    pub(crate) fn discard_sent_versions(&self) -> Result<(), LocalVolumeError> {
        let path = self.sent_versions_path();
        sys::ignore_disk_failure(ignore_missing(fs::remove_file(&path)).map(drop)).map_err(file_error(&path))
    }

    pub(crate) fn new_scratch_directory(&self) -> ScratchDirectory {
        ScratchDirectory::next_to(self.copy_store().path(), self.guards.deletion.clone())
    }

    pub(crate) fn restoring_path(&self) -> PathBuf {
        self.directory
            .with_file_name(REPLACED_DIR)
            .join(format!("{}.{RESTORING_EXTENSION}", self.volume.name))
    }

    /// Fails if the directory is missing because of a restore in place.
    pub(crate) fn check_not_restoring(&self) -> Result<(), LocalVolumeError> {
        read_backup_id(&self.restoring_path()).map_or(Ok(()), |backup| {
            Err(LocalVolumeError::RestoreIncomplete { claim: self.volume.claim.clone(), backup })
        })
    }

    fn has_size_limit(&self) -> bool {
        self.volume.size_limit.is_some() && quota::has_project_quotas(self.copy_store().path())
    }

    /// Builds the directory of a move while the pods run. If that fails, the directory is built after they have stopped.
    pub(crate) fn prebuild_directory(&self) {
        let (scratch, has_limit) = (self.new_scratch_directory(), self.has_size_limit());
        let assign_quota = |tree: &Path| if has_limit { quota::assign_tree(tree) } else { Ok(()) };
        match PrebuiltDirectory::build(&self.copy_store(), &scratch.path, assign_quota) {
            Ok(prebuilt) => {
                drop(self.guards.with_move(self.volume, |state| state.prebuilt.replace((prebuilt, scratch))))
            }
            Err(error) => {
                tracing::warn!(
                    volume = self.volume.name,
                    error = format_error_chain(&error),
                    "cannot prebuild directory"
                )
            }
        }
    }

    /// Returns the new path, or `None` if there is nothing at `path`.
    pub(crate) fn put_aside(&self, path: &Path, suffix: &str) -> Result<Option<PathBuf>, LocalVolumeError> {
        if ignore_missing(path.symlink_metadata()).map_err(file_error(path))?.is_none() {
            return Ok(None);
        }
        let mut time = now_seconds();
        loop {
            let target = self
                .directory
                .with_file_name(REPLACED_DIR)
                .join(format!("{}.{time}{suffix}", self.volume.name));
            if target.symlink_metadata().is_err() {
                return rename_durably(path, &target).map(|()| Some(target));
            }
            time += 1;
        }
    }

    fn build_directory(&self) -> Result<Vec<String>, LocalVolumeError> {
        self.discard_prepared_directory()?;
        let (store, restored) = (self.copy_store(), self.path_next_to_copy("restored"));
        let has_limit = self.has_size_limit();
        if let Some((prebuilt, _scratch)) = self.guards.with_move(self.volume, |state| state.prebuilt.take())
        {
            let assign_quota =
                |tree: &Path, file: &File| if has_limit { quota::assign_file(tree, file) } else { Ok(()) };
            let Err(error) = prebuilt.finish(&store, &restored, &assign_quota) else { return Ok(Vec::new()) };
            tracing::warn!(
                volume = self.volume.name,
                error = format_error_chain(&error),
                "cannot update prebuilt directory"
            );
        }
        // A move has read back the copy while the pods were still running.
        let is_move =
            self.volume.transfer.as_ref().is_some_and(|transfer| transfer.step == TransferStep::Stop);
        let check = if is_move { RestoreCheck::ChangedContent } else { RestoreCheck::AllContent };
        let assign_quota = || if has_limit { quota::assign_tree(&restored) } else { Ok(()) };
        Ok(quote_paths(&restore_copy(
            &store,
            &restored,
            &self.path_next_to_copy("damaged"),
            check,
            assign_quota,
        )?))
    }

    /// Returns the lines of the file that marks the prepared directory: the ID of its transfer, and the missing files.
    fn read_preparation(&self) -> Result<Vec<String>, LocalVolumeError> {
        let path = self.path_next_to_copy("prepared");
        let bytes = ignore_missing(fs::read(&path)).map_err(file_error(&path))?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).lines().map(str::to_owned).collect())
    }
}

impl VolumeStorage for VolumeFiles<'_> {
    type Error = LocalVolumeError;

    fn read_record(&self) -> Result<Option<(DirectoryRecord, bool)>, LocalVolumeError> {
        self.record_file().read(self.directory)
    }

    fn write_record(&self, record: &DirectoryRecord) -> Result<(), LocalVolumeError> {
        self.record_file().write(record, self.directory)
    }

    fn has_directory(&self) -> Result<bool, LocalVolumeError> {
        match self.directories.check_directory(self.directory) {
            Err(LocalVolumeError::DirectoryMissing(_)) => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn read_copy_history(&self) -> Result<Option<DataHistory>, LocalVolumeError> {
        match self.copy_store().read_info() {
            // Nothing tells which data this copy has, so no other data may overwrite it.
            Err(CopyError::Damaged(_)) => self.put_copy_aside().map(|()| None),
            info => Ok(info?.map(|info| history_of_copy(&info.origin))),
        }
    }

    fn is_used_by_pod(&self) -> bool {
        self.directories.pods_using(self.directory).next().is_some()
    }

    fn prepare_directory(&self) -> Result<Option<String>, LocalVolumeError> {
        // A prepared directory is only valid for one transfer, so that each new transfer checks the copy again.
        let id = format!("transfer {:?}", self.volume.transfer.as_ref().map_or("", |transfer| &transfer.id));
        let mut lines = self.read_preparation()?;
        if lines.first() != Some(&id) || !self.path_next_to_copy("restored").exists() {
            lines = [id].into_iter().chain(self.build_directory()?).collect();
            let path = self.path_next_to_copy("prepared");
            replace_file(&path, (lines.join("\n") + "\n").as_bytes()).map_err(file_error(&path))?;
        }
        Ok((lines.len() > 1).then(|| {
            let names = summarize_names(&lines[1..]);
            tracing::warn!(volume = self.volume.name, files = names, "found damaged files in copy");
            format!("the copy has damaged files: {names}")
        }))
    }

    fn discard_prepared_directory(&self) -> Result<(), LocalVolumeError> {
        let marker = self.path_next_to_copy("prepared");
        ignore_missing(fs::remove_file(&marker)).map_err(file_error(&marker))?;
        let directories = ["restored", "damaged"].map(|extension| self.path_next_to_copy(extension));
        directories.iter().try_for_each(|path| sys::remove_tree(path).map_err(file_error(path)))
    }

    fn install_prepared_directory(&self) -> Result<(), LocalVolumeError> {
        let restored = self.path_next_to_copy("restored");
        if restored.try_exists().map_err(file_error(&restored))? {
            self.put_aside(&self.path_next_to_copy("damaged"), ".damaged")?;
            if self.read_preparation()?.len() > 1 {
                self.put_aside(&self.path_next_to_copy("prepared"), ".missing.txt")?;
            }
            let (store, scratch) = (self.copy_store(), self.new_scratch_directory());
            if store.path().try_exists().map_err(file_error(store.path()))? {
                rename_durably(store.path(), &scratch.path)?;
            }
            rename_durably(&restored, self.directory)?;
        }
        self.directories.record_directory(self.directory)?;
        self.discard_prepared_directory()
    }

    fn put_directory_aside(&self) -> Result<(), LocalVolumeError> {
        let epoch = self.volume.transferred().map_or(0, |part| part.from.epoch);
        self.put_aside(self.directory, &format!("{REPLACED_EPOCH_PREFIX}{epoch}")).map(drop)
    }

    fn put_copy_aside(&self) -> Result<(), LocalVolumeError> {
        self.put_aside(self.copy_store().path(), ".copy").map(drop)
    }

    fn take_copy_of(&self, former_volume: &str) -> Result<(), LocalVolumeError> {
        self.move_copy_here(former_volume)
    }

    fn has_former_directory(&self, id: &str) -> Result<bool, LocalVolumeError> {
        Ok(self.find_former_directory(id)?.is_some())
    }

    fn install_former_directory(&self, id: &str) -> Result<(), LocalVolumeError> {
        if let Some(path) = self.find_former_directory(id)? {
            // The next mount sets the limit of the new claim, if that claim has one.
            quota::remove_limit(&path).map_err(file_error(&path))?;
            rename_durably(&path, self.directory)?;
        }
        if self.has_directory()? { self.directories.record_directory(self.directory) } else { Ok(()) }
    }

    fn retain_directory(&self) -> Result<(), LocalVolumeError> {
        if self.has_directory()? {
            self.directories.detach_directory(self.directory)?;
            self.put_aside(self.directory, DELETED_SUFFIX)?;
            tracing::info!(volume = self.volume.name, claim = self.volume.claim, "kept deleted volume");
        }
        Ok(())
    }

    fn retain_copy(&self) -> Result<(), LocalVolumeError> {
        let store = self.copy_store();
        match store.read_info() {
            Ok(None) => Ok(()),
            Ok(Some(info)) if info.origin.volume != self.volume.name => Ok(()),
            _ => self.put_aside(store.path(), DELETED_COPY_SUFFIX).map(drop),
        }
    }

    fn delete_directory(&self) -> Result<(), LocalVolumeError> {
        if self.directory.is_symlink() {
            return Err(LocalVolumeError::SymbolicLink(self.directory.to_owned()));
        }
        self.put_aside(self.directory, ".moved")?
            .map_or(Ok(()), |path| self.directories.delete_directory(&path))
    }

    fn identify_unwritable_directory(&self, error: &LocalVolumeError) -> Option<u64> {
        sys::is_disk_failure(error).then(|| hash_file_identity(self.directory))?
    }

    fn new_generation_id(&self) -> u64 {
        rand::random()
    }
}

#[cfg(test)]
mod tests;
