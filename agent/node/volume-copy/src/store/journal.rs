//! Applies the pending changes of a transfer together, also after a power cut.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use prost::Message;
use sys::ignore_missing;
use twox_hash::XxHash3_64;

use super::record::{InodeShard, ReadSource, decode_record, encode_record, read_file};
use super::{CopyInfo, CopyStore, INFO_FILES, create_private_directory, list_numbers, open_for_writing};
use crate::block::{ZERO_BLOCK, read_block, write_block};
use crate::error::{Result, file_error, ignore_media_error};
use crate::protocol::Inode;

/// The changes of an object that the previous copy has.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ObjectPatch {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    #[prost(uint64, repeated, tag = "3")]
    pub blocks: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CommitJournal {
    #[prost(message, required, tag = "1")]
    pub info: CopyInfo,
    #[prost(message, repeated, tag = "2")]
    pub patches: Vec<ObjectPatch>,
    #[prost(uint64, repeated, tag = "3")]
    pub shards: Vec<u64>,
    /// The checksum of the new file of each of `shards`. Empty in the journal of an older agent.
    #[prost(fixed64, repeated, tag = "4")]
    pub shard_checksums: Vec<u64>,
}

impl CopyStore {
    /// Whether the pending changes may belong to a commit.
    pub(crate) fn has_journal(&self) -> bool {
        self.path.join("journal").try_exists().unwrap_or(true)
    }

    /// Returns `None` if the journal is missing or damaged.
    pub(super) fn read_journal(&self) -> Result<Option<CommitJournal>> {
        let file = read_file(&self.path.join("journal"), ReadSource::Cache)?;
        let journal = file.and_then(|file| decode_record::<CommitJournal>(&file.bytes));
        Ok(journal.filter(|journal| journal.info.is_usable()))
    }

    fn remove_journal(&self) -> Result<()> {
        fs::remove_file(self.path.join("journal"))
            .and_then(|()| File::open(&self.path)?.sync_all())
            .map_err(file_error("write", &self.path))
    }

    pub(super) fn pending_shard_path(&self, shard: u64) -> PathBuf {
        self.path.join(format!("pending/inodes-{shard}"))
    }

    /// Returns the checksum for the journal.
    pub(crate) fn write_pending_shard(&self, shard: u64, inodes: &BTreeMap<u64, Inode>) -> Result<u64> {
        let (path, bytes) = (self.pending_shard_path(shard), InodeShard::encode(inodes));
        create_private_directory(&self.path.join("pending"))
            .and_then(|()| fs::write(&path, &bytes))
            .map_err(file_error("write", &path))?;
        Ok(XxHash3_64::oneshot(&bytes))
    }

    /// Finishes a commit that was interrupted, and discards the changes of a transfer that was. New objects stay, so that
    /// the next transfer need not send them again. The store is also ready for a transfer if the info is damaged.
    pub(crate) fn recover(&self, source: ReadSource) -> Result<Option<CopyInfo>> {
        if let Some(journal) = self.read_journal()? {
            self.record_damage(self.apply_journal(&journal)?)?;
        } else if self.has_journal() {
            // The journal is damaged, and any of its patches may have been applied.
            self.record_damage(list_numbers(&self.path.join("pending"))?)?;
            self.remove_journal()?;
        }
        self.remove_directory("pending")?;
        let info = self.repair_info(source)?;
        if info.is_none() {
            self.remove_directory("inodes")?;
            self.update_health(|health| health.clear())?;
        }
        Ok(info)
    }

    /// Returns the inodes whose changes were lost to damage.
    pub(crate) fn commit(&self, journal: &CommitJournal) -> Result<Vec<u64>> {
        self.sync_file_system()?;
        let path = self.path.join("journal");
        sys::write_atomic(&path, &encode_record(journal)).map_err(file_error("write", &path))?;
        let damaged_ids = self.apply_journal(journal)?;
        self.remove_directory("pending")?;
        Ok(damaged_ids)
    }

    /// Can be repeated after a power cut at any step. Returns the inodes whose changes were lost to damage.
    fn apply_journal(&self, journal: &CommitJournal) -> Result<Vec<u64>> {
        let mut damaged_ids = Vec::new();
        for patch in &journal.patches {
            let is_applied = ignore_media_error(self.apply_patch(patch));
            if is_applied.map_err(file_error("write", &self.object_path(patch.id)))? != Some(true) {
                damaged_ids.push(patch.id);
            }
        }
        let replace_files = || -> io::Result<()> {
            create_private_directory(&self.path.join("inodes"))?;
            for shard in &journal.shards {
                ignore_missing(fs::rename(self.pending_shard_path(*shard), self.shard_path(*shard)))?;
            }
            let ([info, backup], bytes) = (INFO_FILES, encode_record(&journal.info));
            sys::write_atomic(&self.path.join(info), &bytes)?;
            // The journal stays until the sync of the file system has written the backup.
            sys::write_atomic_unsynced(&self.path.join(backup), &bytes)
        };
        replace_files().map_err(file_error("write", &self.path))?;
        for (shard, checksum) in journal.shards.iter().zip(&journal.shard_checksums) {
            damaged_ids.extend(self.remove_outdated_inodes(*shard, *checksum, &journal.patches)?);
        }
        self.sync_file_system()?;
        self.remove_journal()?;
        Ok(damaged_ids)
    }

    /// Returns false if the file with the changed blocks is missing.
    fn apply_patch(&self, patch: &ObjectPatch) -> io::Result<bool> {
        let object = open_for_writing(&self.object_path(patch.id))?;
        if !patch.blocks.is_empty() {
            let Some(changes) = ignore_missing(File::open(self.patch_path(patch.id)))? else {
                return Ok(false);
            };
            let (mut write_back, mut block) =
                (sys::FileWriteBack::open(&self.object_path(patch.id))?, ZERO_BLOCK);
            for index in &patch.blocks {
                let length = read_block(&changes, *index, &mut block)?;
                // To write a part of a page, the kernel would read the page, which fails on a bad sector.
                write_block(&object, *index, if block == ZERO_BLOCK { &[] } else { &block })?;
                write_back.add_bytes(length as u64);
            }
        }
        object.set_len(patch.size).map(|()| true)
    }

    /// If a pending shard was lost, the previous shard is still in place, and its changed inodes would look intact.
    /// Returns the removed inodes.
    fn remove_outdated_inodes(
        &self,
        number: u64,
        checksum: u64,
        patches: &[ObjectPatch],
    ) -> Result<Vec<u64>> {
        let path = self.shard_path(number);
        let file = read_file(&path, ReadSource::Cache)?.unwrap_or_default();
        if XxHash3_64::oneshot(&file.bytes) == checksum {
            return Ok(Vec::new());
        }
        let mut shard = InodeShard::decode(number, &file);
        // A damaged file is the pending shard, whose remaining inodes are current.
        if shard.is_damaged {
            return Ok(Vec::new());
        }
        let ids =
            patches.iter().filter_map(|patch| shard.inodes.remove(&patch.id)).map(|inode| inode.id).collect();
        sys::write_atomic(&path, &InodeShard::encode(&shard.inodes)).map_err(file_error("write", &path))?;
        Ok(ids)
    }
}
