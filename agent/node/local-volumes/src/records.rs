//! The file that says which data the directory of a volume has. It has a checksum and a second copy.

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use state_file::protected_file::{InvalidContent, ProtectedFile, ProtectedFileError};
use volume_rules::{DataHistory, DirectoryRecord};

use crate::directories::{RECORDS_DIR, VolumeDirectories};
use crate::error::LocalVolumeError;

const HISTORIES_DIR: &str = "epochs";

/// Tells a directory from another one that is created at its path later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct FileIdentity {
    inode: u64,
    birth_time: Option<SystemTime>,
}

impl FileIdentity {
    fn read(path: &Path) -> Option<Self> {
        fs::metadata(path)
            .ok()
            .map(|metadata| Self { inode: metadata.ino(), birth_time: metadata.created().ok() })
    }
}

pub(crate) fn hash_file_identity(path: &Path) -> Option<u64> {
    Some(BuildHasherDefault::<DefaultHasher>::default().hash_one(FileIdentity::read(path)?))
}

/// Earlier versions read and write only the first two fields.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredRecord {
    epoch: u64,
    directory_id: u64,
    #[serde(default)]
    details: Option<RecordDetails>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct RecordDetails {
    history: DataHistory,
    reserved_snapshot: u64,
    is_installing: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_directory: Option<String>,
    directory: Option<FileIdentity>,
    /// If the directory of the records differs, the data directory was moved to another disk, together with its volumes.
    records_directory: Option<FileIdentity>,
}

#[derive(Debug, PartialEq, Eq)]
enum RecordedDirectory {
    /// The record is of an earlier version, or was moved to another disk.
    Any,
    Only(Option<FileIdentity>),
}

pub(crate) struct RecordFile {
    file: ProtectedFile,
    records_directory: PathBuf,
    name: String,
}

fn validate(content: &[u8]) -> Result<(), InvalidContent> {
    Ok(serde_json::from_slice::<StoredRecord>(content).map(drop)?)
}

/// Returns the names of the volumes that have a record.
pub(crate) fn list_recorded_volumes(directories: &VolumeDirectories) -> Vec<String> {
    let paths = sys::list_directory(&directories.state_dir.join(RECORDS_DIR).join(HISTORIES_DIR));
    let mut names: Vec<String> =
        paths.iter().filter_map(|path| Some(path.file_stem()?.to_str()?.to_owned())).collect();
    names.dedup();
    names
}

impl RecordFile {
    pub(crate) fn new(directories: &VolumeDirectories, name: &str) -> Self {
        let records_directory = directories.state_dir.join(RECORDS_DIR);
        let path = records_directory.join(HISTORIES_DIR).join(name);
        // After a rollback, an earlier version replaces the file without removing its checksum.
        let file = ProtectedFile::new(path, &format!("{name}.sha256"), &records_directory, 0o600).editable();
        Self { file, records_directory, name: name.to_owned() }
    }

    pub(crate) fn path(&self) -> &Path {
        self.file.path()
    }

    fn damaged(&self, source: ProtectedFileError) -> LocalVolumeError {
        LocalVolumeError::RecordDamaged {
            directory: self.records_directory.clone(),
            name: self.name.clone(),
            source,
        }
    }

    /// Returns the record, and whether it describes the present directory at `path`.
    pub(crate) fn read(&self, path: &Path) -> Result<Option<(DirectoryRecord, bool)>, LocalVolumeError> {
        let identity = FileIdentity::read(path);
        Ok(self.read_with_directory()?.map(|(record, directory)| {
            (
                record,
                identity.is_some()
                    && [RecordedDirectory::Any, RecordedDirectory::Only(identity)].contains(&directory),
            )
        }))
    }

    fn read_with_directory(&self) -> Result<Option<(DirectoryRecord, RecordedDirectory)>, LocalVolumeError> {
        let Some(content) = self.file.read(&validate).map_err(|error| self.damaged(error))? else {
            return Ok(None);
        };
        let stored: StoredRecord = serde_json::from_slice(&content).map_err(|error| {
            self.damaged(ProtectedFileError::Damaged { path: self.path().to_owned(), source: error.into() })
        })?;
        let Some(details) = stored.details else {
            let history = DataHistory::of_legacy_directory(stored.epoch, stored.directory_id);
            return Ok(Some((DirectoryRecord::new(history), RecordedDirectory::Any)));
        };
        let has_moved = details.records_directory != FileIdentity::read(&self.records_directory);
        let directory =
            if has_moved { RecordedDirectory::Any } else { RecordedDirectory::Only(details.directory) };
        let RecordDetails { history, reserved_snapshot, is_installing, former_directory, .. } = details;
        Ok(Some((DirectoryRecord { history, reserved_snapshot, is_installing, former_directory }, directory)))
    }

    /// Makes the record describe the present directory at `path`. Writes only if that changes the file.
    pub(crate) fn write(&self, record: &DirectoryRecord, path: &Path) -> Result<(), LocalVolumeError> {
        fs::create_dir_all(&self.records_directory)
            .map_err(crate::error::file_error(&self.records_directory))?;
        let DirectoryRecord { history, reserved_snapshot, is_installing, former_directory } = record.clone();
        let (epoch, directory_id) = (history.epoch(), history.generation_id());
        let (directory, records_directory) =
            (FileIdentity::read(path), FileIdentity::read(&self.records_directory));
        let details = RecordDetails {
            history,
            reserved_snapshot,
            is_installing,
            former_directory,
            directory,
            records_directory,
        };
        let content =
            serde_json::json!(StoredRecord { epoch, directory_id, details: Some(details) }).to_string();
        if self.file.read(&validate).ok().flatten().is_some_and(|old| old == content.as_bytes()) {
            return Ok(());
        }
        Ok(self.file.write(content.as_bytes())?)
    }

    /// Repairs the file from its second copy. A record that would accept any directory is tied to the present one, or to
    /// none, so that an empty directory from `mkdir` does not inherit the history. The directory's disk must be mounted.
    pub(crate) fn repair(&self, path: &Path) -> Result<(), LocalVolumeError> {
        if self.file.repair(&validate).map_err(|error| self.damaged(error))? {
            tracing::warn!(volume = self.name, "repaired record of volume");
        }
        match self.read_with_directory()? {
            Some((record, RecordedDirectory::Any)) => self.write(&record, path),
            _ => Ok(()),
        }
    }
}
