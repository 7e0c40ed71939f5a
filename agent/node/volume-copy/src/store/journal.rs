//! Applies the pending changes of a transfer together, also after a power cut.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use prost::bytes::{Buf, BufMut};
use prost::encoding::{DecodeContext, WireType, fixed64, message, skip_field, uint64};
use prost::{DecodeError, Message};
use sys::ignore_missing;
use twox_hash::XxHash3_64;

use super::record::{InodeShard, ReadSource, decode_record, encode_record, overwrite_file, read_file};
use super::{CopyInfo, CopyStore, INFO_FILES, list_numbers, open_for_writing};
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

#[derive(Debug, Default)]
pub(crate) struct CommitJournal {
    /// Field 1.
    pub info: CopyInfo,
    /// Each repetition of field 2 with its key. A decoded patch would need six times the memory.
    patches: Vec<u8>,
    /// Field 3.
    pub shards: Vec<u64>,
    /// Field 4: the checksum of the new file of each of `shards`. Empty in the journal of an older agent.
    pub shard_checksums: Vec<u64>,
}

impl CommitJournal {
    pub(crate) fn new(info: CopyInfo) -> Self {
        Self { info, ..Self::default() }
    }

    pub(crate) fn add_patch(&mut self, patch: &ObjectPatch) {
        message::encode(2, patch, &mut self.patches);
    }

    pub(super) fn list_patches(&self) -> impl Iterator<Item = ObjectPatch> {
        let mut bytes = &*self.patches;
        std::iter::from_fn(move || {
            let _key = bytes.split_off_first()?;
            ObjectPatch::decode_length_delimited(&mut bytes).ok()
        })
    }
}

impl Message for CommitJournal {
    fn encode_raw<B: BufMut>(&self, buffer: &mut B) {
        message::encode(1, &self.info, buffer);
        buffer.put_slice(&self.patches);
        uint64::encode_packed(3, &self.shards, buffer);
        fixed64::encode_packed(4, &self.shard_checksums, buffer);
    }

    fn merge_field<B: Buf>(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut B,
        context: DecodeContext,
    ) -> std::result::Result<(), DecodeError> {
        match tag {
            1 => message::merge(wire_type, &mut self.info, buffer, context),
            2 => {
                let mut patch = ObjectPatch::default();
                message::merge(wire_type, &mut patch, buffer, context).map(|()| self.add_patch(&patch))
            }
            3 => uint64::merge_repeated(wire_type, &mut self.shards, buffer, context),
            4 => fixed64::merge_repeated(wire_type, &mut self.shard_checksums, buffer, context),
            _ => skip_field(wire_type, tag, buffer, context),
        }
    }

    fn encoded_len(&self) -> usize {
        message::encoded_len(1, &self.info)
            + self.patches.len()
            + uint64::encoded_len_packed(3, &self.shards)
            + fixed64::encoded_len_packed(4, &self.shard_checksums)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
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
        open_for_writing(&path)
            .and_then(|file| overwrite_file(&file, &bytes))
            .map_err(file_error("write", &path))?;
        Ok(XxHash3_64::oneshot(&bytes))
    }

    /// Finishes a commit that was interrupted, and discards the changes of a transfer that was. New objects stay, so that
    /// the next transfer need not send them again. The store is also ready for a transfer if the info is damaged.
    pub(crate) fn recover(&self, source: ReadSource) -> Result<Option<CopyInfo>> {
        let has_journal = self.has_journal();
        if let Some(journal) = self.read_journal()? {
            self.record_damage(self.apply_journal(&journal)?)?;
        } else if has_journal {
            // The journal is damaged, and any of its patches may have been applied.
            self.record_damage(list_numbers(&self.path.join("pending"))?)?;
            self.remove_journal()?;
        }
        if has_journal || self.list_small_pending().is_none() {
            self.remove_directory("pending")?;
        }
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
        self.finish_commit(journal)
    }

    pub(super) fn finish_commit(&self, journal: &CommitJournal) -> Result<Vec<u64>> {
        let damaged_ids = self.apply_journal(journal)?;
        self.remove_directory("pending")?;
        Ok(damaged_ids)
    }

    /// Can be repeated after a power cut at any step. Returns the inodes whose changes were lost to damage.
    fn apply_journal(&self, journal: &CommitJournal) -> Result<Vec<u64>> {
        let mut damaged_ids = Vec::new();
        for patch in journal.list_patches() {
            let is_applied = ignore_media_error(self.apply_patch(&patch));
            if is_applied.map_err(file_error("write", &self.object_path(patch.id)))? != Some(true) {
                damaged_ids.push(patch.id);
            }
        }
        let replace_files = || -> io::Result<()> {
            sys::create_private_directory(&self.path.join("inodes"))?;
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
            damaged_ids.extend(self.remove_outdated_inodes(*shard, *checksum, journal)?);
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
        journal: &CommitJournal,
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
        let ids = journal
            .list_patches()
            .filter_map(|patch| shard.inodes.remove(&patch.id))
            .map(|inode| inode.id)
            .collect();
        sys::write_atomic(&path, &InodeShard::encode(&shard.inodes)).map_err(file_error("write", &path))?;
        Ok(ids)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The journal as older agents declare it.
    #[derive(Clone, PartialEq, Message)]
    struct OldJournal {
        #[prost(message, required, tag = "1")]
        info: CopyInfo,
        #[prost(message, repeated, tag = "2")]
        patches: Vec<ObjectPatch>,
        #[prost(uint64, repeated, tag = "3")]
        shards: Vec<u64>,
    }

    #[test]
    fn journal_has_the_encoding_of_older_agents() {
        let patches =
            vec![ObjectPatch::default(), ObjectPatch { id: 7, size: 9, blocks: (0..200).collect() }];
        let old = OldJournal { info: CopyInfo::default(), patches, shards: vec![0, 300] };
        let journal: CommitJournal = decode_record(&old.encode_to_vec()).unwrap();
        assert!(journal.list_patches().eq(old.patches.clone()));
        assert_eq!(OldJournal::decode(&*encode_record(&journal)).unwrap(), old);
    }
}
