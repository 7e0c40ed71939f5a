//! Lists the data of volumes on this node. It reads only the disk, so it needs neither a cluster nor the agent.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use sys::{format_error_chain, ignore_missing};
use volume_copy::{CopyStore, now_seconds};
use volume_rules::{
    DataDetails, DataHistory, DataOrigin, DeletionDetails, LocalVolume, StoredVolume, StoredVolumeKind,
};

use crate::directories::{RECORDS_DIR, VolumeDirectories, parse_volume_name, replace_file};
use crate::error::{LocalVolumeError, file_error};
use crate::records::{RecordFile, list_recorded_volumes};
use crate::retention_file::{RetentionFile, is_being_erased, parse_deletion_time};
use crate::storage::{COPIES_DIR, REPLACED_DIR, history_of_copy, read_backup_id};
use crate::usage::measure_directory;

/// An empty file in a copy. Its modification time says when the copy was found to be current.
pub(crate) const CONFIRMATION_FILE: &str = "confirmed";
/// Has a file with the name of the claim for each volume that has been on this node.
const CLAIMS_DIR: &str = "claims";

/// `time` is in seconds since 1970.
pub(crate) fn seconds_since(time: u64) -> u64 {
    now_seconds().saturating_sub(time)
}

/// Returns the entries of a directory that belong to volumes, with the name of the volume.
pub(crate) fn list_volume_entries(directory: &Path) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let paths = sys::list_directory(directory).into_iter();
    paths.filter_map(|path| Some((parse_volume_name(&path)?.to_owned(), path)))
}

pub(crate) fn read_confirmation_age(store: &CopyStore) -> Option<u64> {
    Some(store.path().join(CONFIRMATION_FILE).metadata().ok()?.modified().ok()?.elapsed().ok()?.as_secs())
}

fn describe(volume: String, path: PathBuf, kind: StoredVolumeKind, details: DataDetails) -> StoredVolume {
    StoredVolume { volume, path, kind, used_bytes: None, problem: None, details }
}

/// Returns what the copy in `path` says about itself.
pub fn describe_copy(path: PathBuf) -> StoredVolume {
    let store = CopyStore::new(path.clone());
    let (Ok(Some(info)), Ok(health)) = (store.read_info(), store.read_health()) else {
        return describe(String::new(), path, StoredVolumeKind::IncompleteCopy, DataDetails::default());
    };
    let age_seconds = read_confirmation_age(&store).unwrap_or(u64::MAX).min(seconds_since(info.changed_at));
    let (history, origin) = (history_of_copy(&info.origin), info.origin);
    let details = DataDetails {
        history,
        verified_seconds: health.verified_at.map(seconds_since),
        damaged_files: health.damaged_files,
        origin: DataOrigin { volume: origin.volume.clone(), claim: origin.claim, node: origin.node },
        ..DataDetails::default()
    };
    describe(origin.volume, path, StoredVolumeKind::Copy { epoch: origin.epoch, age_seconds }, details)
}

/// Reads the metadata of all files, unless the data has a size limit.
pub fn measure_used_bytes(stored: &StoredVolume) -> Option<u64> {
    measure_directory(&stored.path).ok().map(|usage| usage.bytes.used)
}

impl VolumeDirectories {
    fn claim_record(&self, volume: &str) -> PathBuf {
        self.state_dir.join(RECORDS_DIR).join(CLAIMS_DIR).join(volume)
    }

    /// A directory has only the user's files, so the name of its claim is kept next to the other records.
    pub(crate) fn record_claim(&self, volume: &LocalVolume) -> io::Result<()> {
        let path = self.claim_record(&volume.name);
        if volume.claim.is_empty() || fs::read(&path).is_ok_and(|claim| claim == volume.claim.as_bytes()) {
            return Ok(());
        }
        replace_file(&path, volume.claim.as_bytes())
    }

    /// Removes the name of a volume's claim, unless this node still has data of the volume.
    pub(crate) fn forget_unused_claim(&self, volume: &str) -> Result<(), LocalVolumeError> {
        let path = self.claim_record(volume);
        if !path.exists() || self.list_stored_volumes().iter().any(|stored| stored.volume == volume) {
            return Ok(());
        }
        ignore_missing(fs::remove_file(&path)).map(drop).map_err(file_error(&path))
    }

    fn read_origin(&self, volume: &str) -> DataOrigin {
        let claim = fs::read_to_string(self.claim_record(volume)).unwrap_or_default();
        DataOrigin { claim, ..DataOrigin::default() }
    }

    /// Returns the name of each volume that has a copy on this node, with the path of the copy.
    pub(crate) fn list_copies(&self) -> impl Iterator<Item = (String, PathBuf)> + use<> {
        let parents = self.list_parent_directories().into_iter();
        // A restored directory has a user's files, which must not be read as a copy.
        parents
            .flat_map(|parent| list_volume_entries(&parent.join(COPIES_DIR)))
            .filter(|(_, path)| path.extension().is_none())
    }

    pub fn list_stored_volumes(&self) -> Vec<StoredVolume> {
        let directories =
            self.list_parent_directories().into_iter().flat_map(|parent| list_volume_entries(&parent));
        let directories = directories.map(|(name, path)| self.describe_directory(name, path));
        directories.chain(self.describe_copies(None)).chain(self.list_replaced_data()).collect()
    }

    /// Without a name, this describes the copies of all volumes.
    pub(crate) fn describe_copies(&self, name: Option<&str>) -> Vec<StoredVolume> {
        let copies = self.list_copies().filter(|(volume, _)| name.is_none_or(|name| name == volume));
        copies.map(|(volume, path)| StoredVolume { volume, ..describe_copy(path) }).collect()
    }

    /// Adds the records whose directory is not in `stored_volumes`.
    pub(crate) fn add_gone_directories(&self, stored_volumes: &mut Vec<StoredVolume>) {
        for name in list_recorded_volumes(self) {
            let has_directory = stored_volumes.iter().any(|stored| {
                stored.volume == name && matches!(stored.kind, StoredVolumeKind::Directory { epoch: Some(_) })
            });
            let file = RecordFile::new(self, &name);
            if let (false, Ok(Some((record, _)))) = (has_directory, file.read(file.path())) {
                let kind = match record.is_installing {
                    true => StoredVolumeKind::Directory { epoch: Some(record.history.epoch()) },
                    false => StoredVolumeKind::Gone,
                };
                let details = DataDetails { history: record.history, ..DataDetails::default() };
                stored_volumes.push(describe(name, file.path().to_owned(), kind, details));
            }
        }
    }

    fn describe_directory(&self, volume: String, path: PathBuf) -> StoredVolume {
        let (record, problem) = match RecordFile::new(self, &volume).read(&path) {
            Ok(record) => (record, None),
            Err(error) => (None, Some(format_error_chain(&error))),
        };
        let history = record.filter(|(_, is_same)| *is_same).map(|(record, _)| record.history);
        let kind = StoredVolumeKind::Directory { epoch: history.as_ref().map(DataHistory::epoch) };
        let (history, origin) = (history.unwrap_or_default(), self.read_origin(&volume));
        let details = DataDetails { history, origin, ..DataDetails::default() };
        StoredVolume { problem, ..describe(volume, path, kind, details) }
    }

    fn list_replaced_data(&self) -> Vec<StoredVolume> {
        let (file, parents) = (RetentionFile::read(self), self.list_parent_directories());
        let entries = parents.iter().flat_map(|parent| list_volume_entries(&parent.join(REPLACED_DIR)));
        entries
            .filter(|(_, path)| !is_being_erased(path))
            .map(|(name, path)| self.describe_replaced(name, path, &file))
            .collect()
    }

    pub(crate) fn list_deleted_data(&self) -> Vec<StoredVolume> {
        self.list_replaced_data().into_iter().filter(|stored| stored.deletion().is_some()).collect()
    }

    /// The history is left out, because the volume has continued without this data.
    fn describe_replaced(&self, volume: String, path: PathBuf, file: &RetentionFile) -> StoredVolume {
        let mut details = DataDetails { origin: self.read_origin(&volume), ..DataDetails::default() };
        let mut copy_history = None;
        if path.extension().is_some_and(|extension| extension == "copy") {
            let copy = describe_copy(path.clone());
            details.unchanged_seconds = copy.exportable_age_seconds();
            let DataDetails { origin, history, .. } = copy.details;
            (details.origin, copy_history) = (origin, Some(history));
        }
        let id = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        details.deletion = parse_deletion_time(id).map(|time| {
            let (retention, spec) =
                (file.retentions.get(id).copied().unwrap_or_default(), file.specs.get(&volume).cloned());
            Box::new(DeletionDetails { age_seconds: seconds_since(time), retention, copy_history, spec })
        });
        let problem = read_backup_id(&path).map(|backup| {
            LocalVolumeError::RestoreIncomplete { claim: details.origin.claim.clone(), backup }.to_string()
        });
        StoredVolume { problem, ..describe(volume, path, StoredVolumeKind::Replaced, details) }
    }
}
