//! Lets a backup read the directory of a PersistentVolume that was created by hand.

use std::path::Path;

use volume_copy::DirectorySnapshot;

use super::VolumeCopyService;
use crate::error::{LocalVolumeError, file_error};
use crate::pause::PodsOfVolume;

/// It is in the data directory, because pods may be able to write next to the volume. A node makes one backup at a time.
const SCRATCH_DIR: &str = "backup-scratch";

impl VolumeCopyService {
    pub(super) fn with_host_snapshot<T, E: From<LocalVolumeError>>(
        &self,
        path: &Path,
        changed_since: i64,
        make_room: impl FnOnce(&Path, sys::DiskUsage) -> bool,
        read: impl FnOnce(&DirectorySnapshot) -> Result<T, E>,
    ) -> Result<T, E> {
        let directories = &self.volumes.directories;
        let scratch = directories.state_dir.join(SCRATCH_DIR);
        sys::remove_tree(&scratch).map_err(file_error(&scratch))?;
        directories.check_directory(path)?;
        let pods = PodsOfVolume { freezer: &self.freezer, directories, paths: vec![path] };
        let make_room = |usage| make_room(&directories.state_dir, usage);
        let result = DirectorySnapshot::take(path, &scratch, changed_since, make_room, &pods)
            .map_err(|error| LocalVolumeError::Copy(error).into())
            .and_then(|snapshot| read(&snapshot));
        sys::remove_tree(&scratch).map_err(file_error(&scratch))?;
        result
    }
}
