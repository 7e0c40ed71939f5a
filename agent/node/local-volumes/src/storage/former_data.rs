//! Gives the directory or the copy of a volume whose claim is gone to the volume of a new claim.

use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxFlags};
use volume_copy::CopyStore;
use volume_rules::{LocalVolume, StoredVolume, VolumeStorage};

use super::{VolumeFiles, rename_durably};
use crate::error::LocalVolumeError;

/// Identifies the mount on which a path is, or would be created.
fn find_mount_id(path: &Path) -> Option<u64> {
    let read_status = |path| rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok();
    path.ancestors().skip(1).find_map(read_status).map(|status| status.stx_mnt_id)
}

impl VolumeFiles<'_> {
    /// Fails if the data cannot be renamed to this volume.
    fn find_former_data(&self, id: &str) -> Result<Option<StoredVolume>, LocalVolumeError> {
        // The ID comes from an annotation, so it is compared with the data on the disk and not used as a path.
        match self.directories.list_stored_volumes().into_iter().find(|stored| stored.id() == id) {
            Some(stored) if find_mount_id(&stored.path) != find_mount_id(self.directory) => {
                Err(LocalVolumeError::DataOnOtherDisk(stored.path))
            }
            stored => Ok(stored),
        }
    }

    pub(super) fn find_former_directory(&self, id: &str) -> Result<Option<PathBuf>, LocalVolumeError> {
        let stored = self
            .find_former_data(id)?
            .filter(|stored| stored.is_original_directory() && stored.path != self.directory);
        stored.map(|stored| self.directories.detach_directory(&stored.path).map(|()| stored.path)).transpose()
    }

    pub(super) fn move_copy_here(&self, id: &str) -> Result<(), LocalVolumeError> {
        let target = self.copy_store();
        let is_other_copy =
            |stored: &StoredVolume| stored.exportable_age_seconds().is_some() && stored.path != target.path();
        let Some(copy) = self.find_former_data(id)?.filter(is_other_copy) else { return Ok(()) };
        // Each path next to `.copies` leads to the same copy, and the former directory is not used.
        let (volume, directory) =
            (LocalVolume::from_name(&copy.volume), copy.path.parent().unwrap_or(&copy.path));
        let former = VolumeFiles { volume: &volume, directory, guards: self.guards.clone(), ..*self };
        let _lock = CopyStore::new(copy.path.clone()).try_lock()?;
        // A prepared directory would share its files with the new volume.
        former.discard_prepared_directory()?;
        self.discard_prepared_directory()?;
        self.put_copy_aside()?;
        rename_durably(&copy.path, target.path())
    }

    /// Keeps a copy of another volume, which a recovery has taken before it was given up.
    pub(crate) fn delete_own_copy(&self) -> Result<(), LocalVolumeError> {
        self.discard_prepared_directory()?;
        self.discard_sent_versions()?;
        let store = self.copy_store();
        let is_foreign =
            store.read_info().ok().flatten().is_some_and(|info| info.origin.volume != self.volume.name);
        if is_foreign { Ok(()) } else { Ok(store.delete()?) }
    }
}
