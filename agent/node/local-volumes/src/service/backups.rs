//! Lets a backup read a volume as of one instant.

use std::path::Path;
use std::sync::Arc;

use volume_copy::DirectorySnapshot;
use volume_rules::LocalVolume;

use super::VolumeCopyService;
use crate::error::{LocalVolumeError, file_error};
use crate::pause::PodsOfVolume;

/// A volume as the API had it when it was opened. Methods block unless they are async.
#[derive(Clone)]
pub struct BackedUpVolume {
    pub(super) service: Arc<VolumeCopyService>,
    pub volume: LocalVolume,
    is_hand_made: bool,
}

impl VolumeCopyService {
    pub async fn open_for_backup(self: &Arc<Self>, name: &str) -> Result<BackedUpVolume, LocalVolumeError> {
        let volume = self.read_volume(name).await?.1;
        Ok(BackedUpVolume { service: self.clone(), volume, is_hand_made: false })
    }

    /// For a PersistentVolume that was created by hand. `volume` needs only its name, its claim and its path.
    pub fn open_host_volume(self: &Arc<Self>, volume: LocalVolume) -> BackedUpVolume {
        BackedUpVolume { service: self.clone(), volume, is_hand_made: true }
    }
}

impl BackedUpVolume {
    /// See [`DirectorySnapshot::take`]. Refuses a directory that no pod may use, so superseded data never becomes the
    /// newest backup.
    pub fn with_snapshot<T, E: From<LocalVolumeError>>(
        &self,
        changed_since: i64,
        make_room: impl FnOnce(&Path, sys::DiskUsage) -> bool,
        read: impl FnOnce(&DirectorySnapshot) -> Result<T, E>,
    ) -> Result<T, E> {
        let (volumes, volume) = (&self.service.volumes, &self.volume);
        if self.is_hand_made {
            return self.service.with_host_snapshot(&volume.path, changed_since, make_room, read);
        }
        if volume.placement.node != volumes.node_name() || volume.is_stopped() {
            return Err(LocalVolumeError::Moving.into());
        }
        let path = self.service.directory_of(volume)?;
        let files = volumes.files(volume, &path);
        files.guards.wait_for_deletion();
        let (scratch, lock) = (files.new_scratch_directory(), files.guards.transfer.lock());
        volumes.directories.check_directory(&path)?;
        volumes.with_keeper(volume, &path, |keeper| keeper.check_use(volume.placement.epoch))?;
        let pods = PodsOfVolume {
            freezer: &self.service.freezer,
            directories: &volumes.directories,
            paths: vec![&path],
        };
        // In the volume itself, statvfs would report the size limit.
        let make_room = |usage| make_room(path.parent().unwrap_or(&path), usage);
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
}
