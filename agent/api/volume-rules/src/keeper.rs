//! The only code that replaces or deletes a node's data of a volume. It orders its writes so that a power cut between any
//! two of them loses nothing.

use crate::history::{DataHistory, LEGACY_SNAPSHOT};
#[cfg(test)]
use crate::injected_bugs::InjectedBug;
use crate::stored::NodeData;
use crate::volume::LocalVolume;

/// A node reserves this many snapshot numbers with one write, so that a copy does not have to write the record.
const RESERVED_SNAPSHOTS: u64 = 1 << 20;

/// The text is shown to the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeRefusal {
    #[error("the volume's directory is missing: `kube-config volume recover` continues from a copy")]
    DirectoryMissing,
    #[error("a pod on this node still uses the volume: scale its workload to zero first")]
    InUse,
    #[error(
        "this node has older data than the volume had on its last node: continue with `kube-config volume recover`"
    )]
    Outdated,
    #[error(
        "the cluster was restored from a backup or a copy of its state, and another node may have newer data of the \
         volume: `kube-config volume ls` names the command that continues"
    )]
    Unconfirmed,
    #[error("{0} has data that the volume lacks: choose one of them with `kube-config volume recover`")]
    Diverged(String),
    #[error("this node no longer has the data from which the volume was to continue")]
    DataMissing,
    #[error(
        "the transfer began before the cluster was restored from a backup: continue with `kube-config volume recover`"
    )]
    TransferFromBackup,
    #[error("the new directory does not have all data of the old one")]
    NotContinued,
}

/// Says which data a directory has. A volume that was never copied has no record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DirectoryRecord {
    pub history: DataHistory,
    /// No snapshot has a higher number.
    pub reserved_snapshot: u64,
    /// True while the record describes the prepared directory, which has yet to become the volume's.
    pub is_installing: bool,
    /// The ID of a deleted volume's directory, if that directory is being installed instead of the prepared one.
    pub former_directory: Option<String>,
}

impl DirectoryRecord {
    pub fn new(history: DataHistory) -> Self {
        Self { history, reserved_snapshot: LEGACY_SNAPSHOT, is_installing: false, former_directory: None }
    }
}

/// The data of one volume on one node. Each change is durable when it returns, and can be repeated.
pub trait VolumeStorage {
    type Error: From<VolumeRefusal>;

    /// Also returns whether the record describes the present directory, and not one that the user has replaced.
    fn read_record(&self) -> Result<Option<(DirectoryRecord, bool)>, Self::Error>;
    /// The record then belongs to the present directory.
    fn write_record(&self, record: &DirectoryRecord) -> Result<(), Self::Error>;
    /// Fails if the disk of the directory is not mounted.
    fn has_directory(&self) -> Result<bool, Self::Error>;
    /// Returns `None` unless there is a complete copy.
    fn read_copy_history(&self) -> Result<Option<DataHistory>, Self::Error>;
    fn is_used_by_pod(&self) -> bool;
    /// Builds the next directory from the copy, unless it exists. Returns a text that names the files which it lacks.
    fn prepare_directory(&self) -> Result<Option<String>, Self::Error>;
    fn discard_prepared_directory(&self) -> Result<(), Self::Error>;
    /// Deletes the copy, which shares its files with the prepared directory, and makes that directory the volume's.
    fn install_prepared_directory(&self) -> Result<(), Self::Error>;
    fn put_directory_aside(&self) -> Result<(), Self::Error>;
    fn put_copy_aside(&self) -> Result<(), Self::Error>;
    /// Makes the copy of another volume this volume's copy, and puts the present copy aside. Does nothing if there is no
    /// such copy.
    fn take_copy_of(&self, former_volume: &str) -> Result<(), Self::Error>;
    /// Whether `id` names the directory of a deleted volume. Fails if that directory cannot become this volume's.
    fn has_former_directory(&self, id: &str) -> Result<bool, Self::Error>;
    /// Does nothing if there is no such directory.
    fn install_former_directory(&self, id: &str) -> Result<(), Self::Error>;
    /// Puts the directory aside until its [`crate::Retention`] ends.
    fn retain_directory(&self) -> Result<(), Self::Error>;
    /// Puts the volume's own copy aside until its [`crate::Retention`] ends.
    fn retain_copy(&self) -> Result<(), Self::Error>;
    /// After a power cut, no part of the directory may be left at its path.
    fn delete_directory(&self) -> Result<(), Self::Error>;
    fn new_generation_id(&self) -> u64;
    /// Returns `None` unless `error` says that the disk has failed. The number is the same after a restart of the agent,
    /// and differs for any other directory.
    fn identify_unwritable_directory(&self, _error: &Self::Error) -> Option<u64> {
        None
    }
}

/// The last snapshot number that this process has used for a volume.
#[derive(Debug, Default)]
pub struct SnapshotCounter(Option<u64>);

/// The data on the new node with which a transfer continues.
enum TransferSource {
    Directory(Option<DirectoryRecord>),
    Copy(DataHistory),
    FormerDirectory(String),
}

/// The caller ensures that a volume has only one keeper at a time.
pub struct VolumeKeeper<'a, S> {
    pub storage: &'a S,
    pub node: &'a str,
    /// The cluster and its incarnation.
    pub cluster: &'a str,
    pub snapshots: &'a mut SnapshotCounter,
}

impl<S: VolumeStorage> VolumeKeeper<'_, S> {
    /// Returns the record of the present directory. Finishes an activation that was interrupted.
    fn load_record(&self) -> Result<Option<DirectoryRecord>, S::Error> {
        let Some((mut record, mut is_same)) = self.storage.read_record()? else { return Ok(None) };
        if record.is_installing {
            match record.former_directory.take() {
                Some(id) => self.storage.install_former_directory(&id)?,
                None => self.storage.install_prepared_directory()?,
            }
            (record.is_installing, is_same) = (false, true);
            self.storage.write_record(&record)?;
        }
        Ok((self.storage.has_directory()? && is_same).then_some(record))
    }

    fn is_confirmed(&self, history: &DataHistory) -> bool {
        #[cfg(test)]
        if InjectedBug::NoCheckAfterRestore.is_active() {
            return true;
        }
        history.cluster().is_empty() || history.cluster() == self.cluster
    }

    /// Fails unless the directory has the volume's current data.
    fn load_current_record(&self, epoch: u64) -> Result<Option<DirectoryRecord>, S::Error> {
        let record = self.load_record()?;
        let refusal = match &record {
            None if !self.storage.has_directory()? => VolumeRefusal::DirectoryMissing,
            Some(record) if record.history.epoch() < epoch => VolumeRefusal::Outdated,
            Some(record) if !self.is_confirmed(&record.history) => VolumeRefusal::Unconfirmed,
            _ => return Ok(record),
        };
        Err(refusal.into())
    }

    /// Returns a number above those of all earlier snapshots. The caller writes the record before it uses the number.
    fn take_snapshot_number(&mut self, record: &mut DirectoryRecord) -> u64 {
        let reserved = record.reserved_snapshot.saturating_sub(RESERVED_SNAPSHOTS)..record.reserved_snapshot;
        let last = self.snapshots.0.filter(|last| reserved.contains(last)).unwrap_or_else(|| {
            record.reserved_snapshot += RESERVED_SNAPSHOTS;
            reserved.end
        });
        *self.snapshots.0.insert(last + 1)
    }

    fn write_if_changed(&self, old: Option<&DirectoryRecord>, new: &DirectoryRecord) -> Result<(), S::Error> {
        if old == Some(new) { Ok(()) } else { self.storage.write_record(new) }
    }

    /// Fails unless a pod may use the directory at this epoch of the volume. Changes nothing.
    pub fn check_use(&self, epoch: u64) -> Result<(), S::Error> {
        self.load_current_record(epoch).map(drop)
    }

    /// Must be called after [`VolumeStorage::is_used_by_pod`] has become true, and before the pod starts.
    pub fn begin_use(&self, epoch: u64) -> Result<(), S::Error> {
        let Some(record) = self.load_current_record(epoch)? else { return Ok(()) };
        let history = record.history.clone().in_use();
        self.write_if_changed(Some(&record), &DirectoryRecord { history, ..record.clone() })
    }

    /// Returns the history of a copy that begins now. After the last copy of a move, the directory keeps that history
    /// until a pod uses it again.
    pub fn begin_copy(&mut self, volume: &LocalVolume, is_last: bool) -> Result<DataHistory, S::Error> {
        let old_record = self.load_current_record(volume.placement.epoch)?;
        if is_last && self.storage.is_used_by_pod() {
            return Err(VolumeRefusal::InUse.into());
        }
        let mut record = old_record.clone().unwrap_or_else(|| {
            let id = self.storage.new_generation_id();
            DirectoryRecord::new(DataHistory::default().with_generation(id, volume.placement.epoch, ""))
        });
        let snapshot = self.take_snapshot_number(&mut record);
        let history = record.history.in_cluster(self.cluster).at_snapshot(snapshot);
        record.history = if is_last { history.clone() } else { history.clone().in_use() };
        let Err(error) = self.write_if_changed(old_record.as_ref(), &record) else { return Ok(history) };
        let id = self.storage.identify_unwritable_directory(&error).ok_or(error)?;
        let record = old_record.unwrap_or_else(|| {
            DirectoryRecord::new(
                DataHistory::default().with_generation(id, volume.placement.epoch, "").in_use(),
            )
        });
        Ok(self.begin_unrecorded_copy(record))
    }

    /// All copies from a failed disk get the last number that the record has reserved. No earlier copy has a higher number,
    /// and a disk that works again reserves new numbers. The directory stays in use, so a move does not delete it.
    fn begin_unrecorded_copy(&mut self, record: DirectoryRecord) -> DataHistory {
        self.snapshots.0 = None;
        let history = record.history.in_cluster(self.cluster);
        if history.is_in_use() { history.at_snapshot(record.reserved_snapshot) } else { history }
    }

    /// Makes room for a copy with this history, or refuses it.
    pub fn accept_copy(&self, history: &DataHistory) -> Result<(), S::Error> {
        let (record, copy) = (self.load_record()?, self.storage.read_copy_history()?);
        #[cfg(test)]
        let (record, copy) =
            if InjectedBug::CopyIsAlwaysReplaced.is_active() { (None, None) } else { (record, copy) };
        if record.iter().map(|record| &record.history).chain(&copy).any(|own| own.conflicts_with(history)) {
            return Err(VolumeRefusal::Diverged(self.node.to_owned()).into());
        }
        self.storage.discard_prepared_directory()?;
        if copy.is_some_and(|copy| !copy.is_part_of(history)) {
            self.storage.put_copy_aside()?;
        }
        Ok(())
    }

    /// Returns the history that has to be compared with the data of all other nodes before a pod uses the directory.
    pub fn find_unconfirmed_history(&self, epoch: u64) -> Result<Option<DataHistory>, S::Error> {
        let Some(record) = self.load_record()?.filter(|record| record.history.epoch() >= epoch) else {
            return Ok(None);
        };
        if !self.is_confirmed(&record.history) {
            return Ok(Some(record.history));
        }
        // The record of an earlier version has to name its cluster before the next restore.
        let history = record.history.clone().in_cluster(self.cluster);
        self.write_if_changed(Some(&record), &DirectoryRecord { history, ..record.clone() })?;
        Ok(None)
    }

    /// Continues with the directory in a restored cluster, unless `other_data` shows that the volume has left it.
    pub fn confirm(&mut self, epoch: u64, other_data: &[NodeData]) -> Result<(), S::Error> {
        let Some(history) = self.find_unconfirmed_history(epoch)? else { return Ok(()) };
        let own_copy = self.storage.read_copy_history()?.map(|copy| (self.node, copy));
        let others: Vec<_> =
            other_data.iter().map(|data| (data.node.as_str(), data.history())).chain(own_copy).collect();
        if let Some((node, _)) = others.iter().find(|(_, other)| other.conflicts_with(&history)) {
            return Err(VolumeRefusal::Diverged((*node).to_owned()).into());
        }
        // With a lower epoch, this directory would count as left behind after a further restore.
        let epoch = others.iter().map(|(_, other)| other.epoch()).fold(history.epoch(), u64::max);
        self.continue_directory(self.load_record()?, epoch)
    }

    fn continue_directory(&mut self, record: Option<DirectoryRecord>, epoch: u64) -> Result<(), S::Error> {
        let mut record = record.unwrap_or_else(|| DirectoryRecord::new(DataHistory::default()));
        let has_unknown_writes = record.history.is_empty() || record.history.is_in_use();
        if has_unknown_writes {
            let snapshot = self.take_snapshot_number(&mut record);
            record.history = record.history.at_snapshot(snapshot);
        }
        let history = record.history.with_generation(self.storage.new_generation_id(), epoch, self.cluster);
        // A pod may be using the directory right now.
        record.history = if has_unknown_writes { history.in_use() } else { history };
        self.storage.write_record(&record)
    }

    fn find_transfer_source(&self, volume: &LocalVolume) -> Result<TransferSource, S::Error> {
        // The volume can have been used for a long time after the backup that has brought this transfer back.
        let cluster = volume.transfer.as_ref().map_or("", |transfer| &transfer.cluster);
        if !cluster.is_empty() && cluster != self.cluster {
            return Err(VolumeRefusal::TransferFromBackup.into());
        }
        let (record, copy) = (self.load_record()?, self.storage.read_copy_history()?);
        let has_directory = self.storage.has_directory()?;
        let wanted = volume.transferred().and_then(|part| part.history.as_ref());
        let is_wanted = |history: &DataHistory| wanted.is_some_and(|wanted| wanted.is_part_of(history));
        let chosen = match wanted {
            None => copy.map(TransferSource::Copy),
            Some(wanted) if wanted.is_empty() => has_directory.then_some(TransferSource::Directory(record)),
            Some(_) if record.as_ref().is_some_and(|record| is_wanted(&record.history)) => {
                Some(TransferSource::Directory(record))
            }
            Some(_) => match (copy.filter(is_wanted), volume.former_volume()) {
                (None, Some(id)) if self.storage.has_former_directory(id)? => {
                    Some(TransferSource::FormerDirectory(id.to_owned()))
                }
                (None, Some(former_volume)) => {
                    self.storage.take_copy_of(former_volume)?;
                    self.storage.read_copy_history()?.filter(is_wanted).map(TransferSource::Copy)
                }
                (copy, _) => copy.map(TransferSource::Copy),
            },
        };
        // The pods of a new claim are deleted only after the former copy has been checked.
        let may_be_used = volume.former_volume().is_some()
            && volume.transfer.as_ref().is_some_and(|transfer| !transfer.step.is_committed());
        match chosen {
            Some(TransferSource::Copy(_) | TransferSource::FormerDirectory(_))
                if !may_be_used && self.storage.is_used_by_pod() =>
            {
                Err(VolumeRefusal::InUse.into())
            }
            chosen => Ok(chosen.ok_or(VolumeRefusal::DataMissing)?),
        }
    }

    /// Builds the directory of a transfer before the volume changes its node. Returns the history of the copy from which
    /// it is built, and a text that names the damaged files.
    pub fn prepare(&self, volume: &LocalVolume) -> Result<(Option<DataHistory>, Option<String>), S::Error> {
        Ok(match self.find_transfer_source(volume)? {
            TransferSource::Directory(_) | TransferSource::FormerDirectory(_) => (None, None),
            TransferSource::Copy(history) => (Some(history), self.storage.prepare_directory()?),
        })
    }

    /// Removes the directory that a transfer has built before it was given up.
    pub fn discard_preparation(&self) -> Result<(), S::Error> {
        self.load_record()?;
        self.storage.discard_prepared_directory()
    }

    /// Makes the data that the transfer names the volume's directory. Another directory is put aside.
    pub fn activate(&mut self, volume: &LocalVolume) -> Result<(), S::Error> {
        let epoch = volume.placement.epoch;
        if self.load_record()?.is_some_and(|record| record.history.epoch() >= epoch) {
            return Ok(());
        }
        match self.find_transfer_source(volume)? {
            TransferSource::Directory(record) => self.continue_directory(record, epoch),
            TransferSource::Copy(history) => {
                let id = self.storage.new_generation_id();
                let history = match self.storage.prepare_directory()? {
                    None => history.with_generation(id, epoch, self.cluster),
                    // Older copies may have the files that are missing here, so this data must not replace them.
                    Some(_) => DataHistory::default().with_generation(id, epoch, self.cluster).in_use(),
                };
                self.storage.put_directory_aside()?;
                let record = DirectoryRecord { is_installing: true, ..DirectoryRecord::new(history) };
                self.storage.write_record(&record)?;
                self.load_record().map(drop)
            }
            TransferSource::FormerDirectory(id) => {
                #[cfg(test)]
                if InjectedBug::UndeletionOverwritesDirectory.is_active() {
                    self.storage.delete_directory()?;
                }
                self.storage.put_directory_aside()?;
                // No other data descends from a new history, so the present copies are put aside and not overwritten.
                let history = DataHistory::default().with_generation(
                    self.storage.new_generation_id(),
                    epoch,
                    self.cluster,
                );
                let record = DirectoryRecord::new(history.in_use());
                self.storage.write_record(&DirectoryRecord {
                    is_installing: true,
                    former_directory: Some(id),
                    ..record
                })?;
                Ok(self.load_record()?.map(drop).ok_or(VolumeRefusal::DataMissing)?)
            }
        }
    }

    /// Keeps the directory after the volume's claim was deleted.
    pub fn retain_directory(&self) -> Result<(), S::Error> {
        // An interrupted activation has the only data in the prepared directory.
        self.load_record()?;
        #[cfg(test)]
        if InjectedBug::DeletionErasesDirectory.is_active() {
            return self.storage.delete_directory();
        }
        self.storage.retain_directory()
    }

    /// Keeps the copy after the volume was deleted. The volume's own node may be lost.
    pub fn retain_copy(&self) -> Result<(), S::Error> {
        self.discard_preparation()?;
        self.storage.retain_copy()
    }

    /// Returns the history of a directory that no pod has used since the last copy of a move. `None` means that the
    /// directory is gone.
    pub fn find_moved_history(&self) -> Result<Option<DataHistory>, S::Error> {
        match self.load_record()? {
            _ if self.storage.is_used_by_pod() => Err(VolumeRefusal::InUse.into()),
            Some(record) if !record.history.is_in_use() => Ok(Some(record.history)),
            None if !self.storage.has_directory()? => Ok(None),
            _ => Err(VolumeRefusal::NotContinued.into()),
        }
    }

    /// Fails unless this node's directory has all data of `history`.
    pub fn check_continues(&self, history: &DataHistory) -> Result<(), S::Error> {
        let is_continued = self.load_record()?.is_some_and(|record| history.is_part_of(&record.history));
        if is_continued { Ok(()) } else { Err(VolumeRefusal::NotContinued.into()) }
    }

    /// Deletes the directory after the new node has been found to have the same files as `compared_history`.
    pub fn release(&self, compared_history: &DataHistory) -> Result<(), S::Error> {
        if self.find_moved_history()?.as_ref() != Some(compared_history) {
            return Err(VolumeRefusal::NotContinued.into());
        }
        self.storage.delete_directory()
    }
}
