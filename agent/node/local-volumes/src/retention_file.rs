//! The names of deleted data, and the file that counts its hours. If the file is lost, the seven days begin again.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use volume_rules::{DeletedVolumeSpec, Retention};

use crate::directories::{RECORDS_DIR, VolumeDirectories, replace_file};
use crate::error::{LocalVolumeError, file_error};

pub(crate) const DELETED_SUFFIX: &str = ".deleted";
/// Earlier versions can export a copy whose name ends with `.copy`.
pub(crate) const DELETED_COPY_SUFFIX: &str = ".deleted.copy";

/// Returns the time in a name `VOLUME.TIME.deleted` or `VOLUME.TIME.deleted.copy`.
pub(crate) fn parse_deletion_time(name: &str) -> Option<u64> {
    let stem = name.strip_suffix(DELETED_SUFFIX).or(name.strip_suffix(DELETED_COPY_SUFFIX))?;
    stem.split_once('.')?.1.parse().ok()
}

pub(crate) const ERASING_EXTENSION: &str = "erasing";

/// Whether this data may already lack files.
pub(crate) fn is_being_erased(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == ERASING_EXTENSION)
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RetentionFile {
    /// By the ID of the data.
    pub retentions: BTreeMap<String, Retention>,
    /// By the name of the volume.
    pub specs: BTreeMap<String, DeletedVolumeSpec>,
}

impl RetentionFile {
    fn path(directories: &VolumeDirectories) -> PathBuf {
        directories.state_dir.join(RECORDS_DIR).join("deleted.json")
    }

    pub(crate) fn read(directories: &VolumeDirectories) -> Self {
        serde_json::from_slice(&fs::read(Self::path(directories)).unwrap_or_default()).unwrap_or_default()
    }

    /// Writes only if the content changes. The caller prevents concurrent updates.
    pub(crate) fn update(
        directories: &VolumeDirectories,
        change: impl FnOnce(&mut Self),
    ) -> Result<(), LocalVolumeError> {
        let (path, old) = (Self::path(directories), Self::read(directories));
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }
        replace_file(&path, serde_json::json!(new).to_string().as_bytes()).map_err(file_error(&path))
    }
}
