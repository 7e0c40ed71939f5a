//! Gives the copy of a volume whose claim is gone to the volume of a new claim.

use std::io::ErrorKind;

use volume_rules::{LocalVolume, StoredVolumeKind, VolumeStorage};

use super::{VolumeFiles, rename_durably};
use crate::error::LocalVolumeError;

impl VolumeFiles<'_> {
    pub(super) fn move_copy_here(&self, former_volume: &str) -> Result<(), LocalVolumeError> {
        let volume = LocalVolume::from_name(former_volume);
        // The name comes from an annotation, so it is compared with the names on the disk and not used as a path.
        let mut copies = self.directories.list_stored_volumes().into_iter().filter(|stored| {
            stored.volume == former_volume && matches!(stored.kind, StoredVolumeKind::Copy { .. })
        });
        let Some(parent) = copies.find_map(|copy| Some(copy.path.parent()?.to_owned())) else {
            return Ok(());
        };
        // Each path next to `.copies` leads to the same copy, and the former directory is not used.
        let former =
            VolumeFiles { volume: &volume, directory: &parent, guards: self.guards.clone(), ..*self };
        let (source, target) = (former.copy_store(), self.copy_store());
        if source.path() == target.path() {
            return Ok(());
        }
        let _lock = source.try_lock()?;
        // A prepared directory would share its files with the new volume.
        former.discard_prepared_directory()?;
        self.discard_prepared_directory()?;
        self.put_copy_aside()?;
        match rename_durably(source.path(), target.path()) {
            Err(LocalVolumeError::File { path, source }) if source.kind() == ErrorKind::CrossesDevices => {
                Err(LocalVolumeError::CopyOnOtherDisk(path))
            }
            result => result,
        }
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
