//! The simulated card of a node. A pod writes each file once.

use std::cell::{Cell, RefCell};

use crate::{
    DataDetails, DataHistory, DataOrigin, DeletionDetails, DirectoryRecord, Retention, StoredVolume,
    StoredVolumeKind, VolumeRefusal, VolumeStorage,
};

/// A set of files, with one bit for each.
pub(super) type Writes = u128;

#[derive(Clone, Debug, Default)]
pub(super) struct Files {
    /// Identifies a directory. A copy has the ID of its source.
    pub id: u64,
    pub writes: Writes,
    /// Those of `writes` that the card has destroyed.
    pub damaged: Writes,
}

impl Files {
    pub(super) fn intact(&self) -> Writes {
        self.writes & !self.damaged
    }
}

#[derive(Clone, Debug)]
pub(super) struct SimulatedCopy {
    pub history: DataHistory,
    pub files: Files,
    pub made_at: u64,
    pub is_damage_known: bool,
    /// True for the copy of a claim that is gone.
    pub is_former: bool,
}

#[derive(Clone, Debug)]
pub(super) struct DeletedData {
    pub id: String,
    pub files: Files,
    /// `None` for a directory.
    pub copy: Option<SimulatedCopy>,
    pub retention: Retention,
    /// The hours that the node has run since the deletion, as the invariant counts them.
    pub hours: u32,
    /// The value of `hours` when the user asked for this data.
    pub requested_at: Option<u32>,
}

pub(super) fn deleted_name(volume: &str) -> String {
    format!("{volume}-deleted")
}

pub(super) fn former_name(volume: &str) -> String {
    format!("{volume}-former")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DirectoryState {
    Missing,
    Recorded,
    Unrecorded,
}

/// What a node stores of one volume.
#[derive(Clone, Debug, Default)]
pub(super) struct VolumeDisk {
    /// With the ID of the directory that it describes.
    pub record: Option<(DirectoryRecord, u64)>,
    pub has_had_directory: bool,
    pub directory: Option<Files>,
    pub copy: Option<SimulatedCopy>,
    /// The copy of the volume that an earlier claim of the same name had.
    pub former_copy: Option<SimulatedCopy>,
    /// With the text that names its missing files.
    pub prepared: Option<(Files, Option<String>)>,
    pub replaced: Vec<Files>,
    pub deleted: Vec<DeletedData>,
}

impl VolumeDisk {
    fn directory_state(&self) -> DirectoryState {
        match (&self.directory, &self.record) {
            (None, _) => DirectoryState::Missing,
            (Some(directory), Some((_, id))) if directory.id == *id => DirectoryState::Recorded,
            _ => DirectoryState::Unrecorded,
        }
    }

    /// Returns the files that an interrupted activation will make the directory.
    pub(super) fn find_installing_files(&self) -> Option<&Files> {
        let (record, _) = self.record.as_ref().filter(|(record, _)| record.is_installing)?;
        match &record.former_directory {
            Some(id) => self.deleted.iter().find(|data| data.id == *id).map(|data| &data.files),
            None => self.prepared.as_ref().map(|(files, _)| files),
        }
    }

    /// Returns the data with which a volume can continue.
    pub(super) fn list_usable_files(&self) -> impl Iterator<Item = &Files> {
        self.directory.iter().chain(self.copy.iter().map(|copy| &copy.files))
    }

    pub(super) fn list_all_files(&self) -> impl Iterator<Item = &Files> {
        self.list_usable_files()
            .chain(self.prepared.iter().map(|(files, _)| files))
            .chain(&self.replaced)
            .chain(self.deleted.iter().map(|data| &data.files))
            .chain(self.former_copy.iter().map(|copy| &copy.files))
    }

    /// The new claim has another volume, for which this node has no data.
    pub(super) fn lose_claim(&mut self) {
        let former_copy = self.copy.take().map(|copy| SimulatedCopy { is_former: true, ..copy });
        let deleted = std::mem::take(&mut self.deleted);
        *self = Self {
            former_copy,
            deleted,
            replaced: self.list_all_files().cloned().collect(),
            ..Self::default()
        };
    }

    fn take_deleted(&mut self, id: &str) -> Option<DeletedData> {
        Some(self.deleted.remove(self.deleted.iter().position(|data| data.id == id)?))
    }

    pub(super) fn report(&self, volume: &str, cluster: &str, now: u64) -> Vec<StoredVolume> {
        let entry = |kind, history: Option<&DataHistory>, damaged_files| {
            let (history, cluster) = (history.cloned().unwrap_or_default(), cluster.to_owned());
            let details =
                DataDetails { history, cluster, damaged_files, has_exact_age: true, ..Default::default() };
            let (path, used_bytes, problem) = Default::default();
            StoredVolume { volume: volume.to_owned(), path, kind, used_bytes, problem, details }
        };
        let (record, state) = (self.record.as_ref().map(|(record, _)| record), self.directory_state());
        let mut entries = Vec::from_iter(record.map(|record| {
            let kind = match state == DirectoryState::Recorded || record.is_installing {
                true => StoredVolumeKind::Directory { epoch: Some(record.history.epoch()) },
                false => StoredVolumeKind::Gone,
            };
            entry(kind, Some(&record.history), 0)
        }));
        if state == DirectoryState::Unrecorded {
            entries.push(entry(StoredVolumeKind::Directory { epoch: None }, None, 0));
        }
        let former_volume = former_name(volume);
        for (copy, name) in [(&self.copy, volume), (&self.former_copy, former_volume.as_str())] {
            let Some(copy) = copy else { continue };
            let kind =
                StoredVolumeKind::Copy { epoch: copy.history.epoch(), age_seconds: now - copy.made_at };
            let mut stored = StoredVolume {
                volume: name.to_owned(),
                ..entry(kind, Some(&copy.history), copy.is_damage_known.into())
            };
            if copy.is_former {
                stored.details.origin = DataOrigin { volume: former_volume.clone(), ..DataOrigin::default() };
            }
            entries.push(stored);
        }
        for data in &self.deleted {
            let copy_history = data.copy.as_ref().map(|copy| copy.history.clone());
            let mut stored = entry(StoredVolumeKind::Replaced, None, 0);
            stored.details.deletion = Some(Box::new(DeletionDetails { copy_history, ..Default::default() }));
            entries.push(StoredVolume {
                volume: deleted_name(volume),
                path: data.id.clone().into(),
                ..stored
            });
        }
        entries
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NodeError {
    #[error(transparent)]
    Refused(#[from] VolumeRefusal),
    #[error("the node has lost its power or its network")]
    Unreachable,
    #[error("the disk is full")]
    DiskFull,
    #[error("the disk has failed")]
    DiskFailed,
    #[error("the volume does not have this node or task in the API")]
    NotAssigned,
}

pub(super) struct SimulatedStorage<'a> {
    pub disk: RefCell<&'a mut VolumeDisk>,
    /// The number of writes that succeed before the power fails. `None` if the power does not fail.
    pub remaining_writes: &'a Cell<Option<u32>>,
    pub last_id: &'a Cell<u64>,
    pub is_full: bool,
    pub has_failed: bool,
    pub is_used_by_pod: bool,
}

impl SimulatedStorage<'_> {
    fn write(&self, change: impl FnOnce(&mut VolumeDisk)) -> Result<(), NodeError> {
        if self.remaining_writes.get() == Some(0) {
            return Err(NodeError::Unreachable);
        }
        if self.has_failed {
            return Err(NodeError::DiskFailed);
        }
        self.remaining_writes.update(|count| count.map(|count| count - 1));
        change(&mut self.disk.borrow_mut());
        Ok(())
    }

    fn new_deleted(&self, files: Files, copy: Option<SimulatedCopy>) -> DeletedData {
        let id = self.new_generation_id().to_string();
        DeletedData { id, files, copy, retention: Retention::default(), hours: 0, requested_at: None }
    }

    pub(super) fn allocate(&self, change: impl FnOnce(&mut VolumeDisk)) -> Result<(), NodeError> {
        if self.is_full { Err(NodeError::DiskFull) } else { self.write(change) }
    }
}

impl VolumeStorage for SimulatedStorage<'_> {
    type Error = NodeError;

    fn read_record(&self) -> Result<Option<(DirectoryRecord, bool)>, NodeError> {
        let disk = self.disk.borrow();
        Ok(disk
            .record
            .clone()
            .map(|(record, _)| (record, disk.directory_state() == DirectoryState::Recorded)))
    }

    fn write_record(&self, record: &DirectoryRecord) -> Result<(), NodeError> {
        self.allocate(|disk| {
            disk.record = Some((record.clone(), disk.directory.as_ref().map_or(0, |files| files.id)))
        })
    }

    fn has_directory(&self) -> Result<bool, NodeError> {
        Ok(self.disk.borrow().directory.is_some())
    }

    fn read_copy_history(&self) -> Result<Option<DataHistory>, NodeError> {
        Ok(self.disk.borrow().copy.as_ref().map(|copy| copy.history.clone()))
    }

    fn is_used_by_pod(&self) -> bool {
        self.is_used_by_pod
    }

    fn prepare_directory(&self) -> Result<Option<String>, NodeError> {
        if self.disk.borrow().prepared.is_none() {
            self.allocate(|disk| {
                let copy = disk.copy.as_mut().expect("the keeper has found a copy");
                copy.is_damage_known = copy.files.damaged != 0;
                let files = Files { id: self.new_generation_id(), writes: copy.files.intact(), damaged: 0 };
                disk.prepared = Some((files, copy.is_damage_known.then(|| "files are damaged".to_owned())));
            })?;
        }
        Ok(self.disk.borrow().prepared.as_ref().and_then(|(_, damage)| damage.clone()))
    }

    fn discard_prepared_directory(&self) -> Result<(), NodeError> {
        self.write(|disk| disk.prepared = None)
    }

    fn install_prepared_directory(&self) -> Result<(), NodeError> {
        self.write(|disk| disk.copy = None)?;
        self.write(|disk| {
            if let Some((files, _)) = disk.prepared.take() {
                (disk.directory, disk.has_had_directory) = (Some(files), true);
            }
        })
    }

    fn put_directory_aside(&self) -> Result<(), NodeError> {
        self.write(|disk| disk.replaced.extend(disk.directory.take()))
    }

    fn put_copy_aside(&self) -> Result<(), NodeError> {
        self.write(|disk| disk.replaced.extend(disk.copy.take().map(|copy| copy.files)))
    }

    fn take_copy_of(&self, former_volume: &str) -> Result<(), NodeError> {
        let is_deleted = self.disk.borrow().deleted.iter().any(|data| data.id == former_volume);
        let is_former = self.disk.borrow().former_copy.is_some() && former_volume.ends_with(&former_name(""));
        if !is_deleted && !is_former {
            return Ok(());
        }
        self.discard_prepared_directory()?;
        self.put_copy_aside()?;
        self.write(|disk| {
            disk.copy =
                disk.take_deleted(former_volume).map_or_else(|| disk.former_copy.take(), |data| data.copy)
        })
    }

    fn has_former_directory(&self, id: &str) -> Result<bool, NodeError> {
        Ok(self.disk.borrow().deleted.iter().any(|data| data.id == id && data.copy.is_none()))
    }

    fn install_former_directory(&self, id: &str) -> Result<(), NodeError> {
        self.write(|disk| {
            if let Some(data) = disk.take_deleted(id) {
                (disk.directory, disk.has_had_directory) = (Some(data.files), true);
            }
        })
    }

    fn retain_directory(&self) -> Result<(), NodeError> {
        self.write(|disk| {
            disk.deleted.extend(disk.directory.take().map(|files| self.new_deleted(files, None)))
        })
    }

    fn retain_copy(&self) -> Result<(), NodeError> {
        self.write(|disk| {
            if let Some(copy) = disk.copy.take_if(|copy| !copy.is_former) {
                disk.deleted.push(
                    self.new_deleted(copy.files.clone(), Some(SimulatedCopy { is_former: true, ..copy })),
                );
            }
        })
    }

    fn delete_directory(&self) -> Result<(), NodeError> {
        self.write(|disk| disk.directory = None)
    }

    fn identify_unwritable_directory(&self, error: &NodeError) -> Option<u64> {
        self.disk
            .borrow()
            .directory
            .as_ref()
            .filter(|_| matches!(error, NodeError::DiskFailed))
            .map(|files| files.id)
    }

    fn new_generation_id(&self) -> u64 {
        self.last_id.update(|id| id + 1);
        self.last_id.get()
    }
}
