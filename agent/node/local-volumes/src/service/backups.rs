//! Lets a backup read a volume as of one instant, and turns restored files into a copy, from which a recovery continues.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use volume_copy::{CopyOrigin, CopyStore, DirectorySnapshot, convert_to_copy};
use volume_rules::{DataHistory, LocalVolume};

use super::VolumeCopyService;
use crate::error::{LocalVolumeError, file_error};
use crate::pause::PodsOfVolume;
use crate::storage::{origin_of_copy, rename_durably};

/// A volume as the API had it when it was opened. All methods block.
pub struct BackedUpVolume {
    service: Arc<VolumeCopyService>,
    pub volume: LocalVolume,
}

impl VolumeCopyService {
    pub async fn open_for_backup(self: &Arc<Self>, name: &str) -> Result<BackedUpVolume, LocalVolumeError> {
        Ok(BackedUpVolume { service: self.clone(), volume: self.read_volume(name).await?.1 })
    }
}

impl BackedUpVolume {
    /// See [`DirectorySnapshot::take`]. Refuses a directory that no pod may use, so superseded data never becomes the
    /// newest backup.
    pub fn with_snapshot<T, E: From<LocalVolumeError>>(
        &self,
        changed_since: i64,
        make_room: impl FnOnce(&Path, u64) -> bool,
        read: impl FnOnce(&DirectorySnapshot) -> Result<T, E>,
    ) -> Result<T, E> {
        let (volumes, volume) = (&self.service.volumes, &self.volume);
        if volume.placement.node != volumes.node_name() || volume.is_stopped() {
            return Err(LocalVolumeError::Moving.into());
        }
        let path = self.service.directory_of(volume)?;
        let files = volumes.files(volume, &path);
        files.guards.wait_for_deletion();
        let (scratch, lock) = (files.new_scratch_directory(), files.guards.transfer.lock());
        volumes.directories.check_directory(&path)?;
        volumes.with_keeper(volume, &path, |keeper| keeper.check_use(volume.placement.epoch))?;
        let pods =
            PodsOfVolume { freezer: &self.service.freezer, directories: &volumes.directories, path: &path };
        // In the volume itself, statvfs would report the size limit.
        let make_room = |bytes| make_room(path.parent().unwrap_or(&path), bytes);
        let snapshot = DirectorySnapshot::take(&path, &scratch.path, changed_since, make_room, &pods);
        drop(lock);
        // The claim can have been deleted while its files were read.
        volumes.directories.check_directory(&path)?;
        let result = snapshot
            .map_err(|error| LocalVolumeError::Copy(error).into())
            .and_then(|snapshot| read(&snapshot));
        // The next snapshot needs the space at once.
        sys::remove_tree(&scratch.path).map_err(file_error(&scratch.path))?;
        result
    }

    /// `download` fills an empty directory, and returns the volume's root in it. The files become the copy of a volume
    /// `former_volume`, which does not exist. The volume's own data is not changed.
    pub fn import_copy<E: From<LocalVolumeError>>(
        &self,
        former_volume: &str,
        download: impl FnOnce(&Path) -> Result<PathBuf, E>,
    ) -> Result<(), E> {
        let path = self.service.directory_of(&self.volume)?;
        self.service.check_copy_location(&self.volume, &path)?;
        match self.service.volumes.directories.check_directory(&path) {
            Ok(()) | Err(LocalVolumeError::DirectoryMissing(_)) => {}
            Err(error) => return Err(error.into()),
        }
        let files = self.service.volumes.files(&self.volume, &path);
        let target = CopyStore::new(files.copy_store().path().with_file_name(former_volume));
        let scratch = files.new_scratch_directory();
        let (directory, store) = (scratch.path.join("files"), CopyStore::new(scratch.path.join("copy")));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory)
            .map_err(file_error(&directory))?;
        let root = download(&directory)?;
        // No other data descends from a new generation, so the recovery puts all present data aside.
        let origin = origin_of_copy(former_volume, &DataHistory::of_legacy_copy(0, rand::random()), true);
        let origin = CopyOrigin { claim: self.volume.claim.clone(), ..origin };
        convert_to_copy(&root, &store, origin)
            .and_then(|()| target.delete())
            .map_err(LocalVolumeError::Copy)?;
        Ok(rename_durably(store.path(), target.path())?)
    }
}
