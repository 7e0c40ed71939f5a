//! Stores the hash and the checksum of each block of a large object, so that a transfer need not read the object.
//!
//! A table is a cache, and is never synced. A transfer uses it only if its checksums add up to the checksum in the object's
//! inode. That check fails after a lost write, an interrupted transfer, or a commit of an agent that has no tables. A
//! damaged hash only causes its block to be sent again. Verifications and restores read the objects, never the tables.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use crate::block::{Block, SEGMENT_BLOCKS, UNKNOWN_HASH, block_count, hash_block};
use crate::checksum::checksum_block;
use crate::error::{Result, file_error};
use crate::protocol::Inode;
use crate::store::{CopyStore, open_for_writing};

/// 4 MiB, which a card reads in a fifth of a second. Tests have tables for small files too.
pub(super) const MIN_TABLE_BLOCKS: u64 = if cfg!(test) { 16 } else { 512 };
const DIGEST_BYTES: u64 = 16;

/// The default describes a block of zeros.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BlockDigest {
    pub hash: u64,
    pub checksum: u64,
}

impl BlockDigest {
    /// `block` is `None` if it cannot be read.
    pub(super) fn new(seed: u64, index: u64, block: Option<&Block>) -> Self {
        block.map_or(Self { hash: UNKNOWN_HASH, checksum: 0 }, |block| Self {
            hash: hash_block(seed, block),
            checksum: checksum_block(index, block),
        })
    }

    /// Mixes the fields, so that a hash is valid only with its own checksum, and a table only with its own seed.
    fn encode(self, seed: u64) -> [[u8; 8]; 2] {
        let words =
            if self == Self::default() { [0; 2] } else { [self.hash ^ self.checksum, self.checksum ^ seed] };
        words.map(u64::to_le_bytes)
    }

    fn decode(bytes: [[u8; 8]; 2], seed: u64) -> Self {
        match bytes.map(u64::from_le_bytes) {
            [0, 0] => Self::default(),
            [first, second] => Self { hash: first ^ second ^ seed, checksum: second ^ seed },
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TableState {
    /// The table describes the object with the changes of this transfer.
    Valid,
    /// This transfer reads the object, and writes the table for the next transfer.
    Rebuilding,
}

#[derive(Clone, Copy)]
struct CommittedContent {
    size: u64,
    checksum: u64,
}

pub(super) struct DigestTables<'a> {
    store: &'a CopyStore,
    /// Set if the sender uses the same seed in each transfer.
    pub seed: Option<u64>,
    committed: HashMap<u64, CommittedContent>,
    states: HashMap<u64, TableState>,
    open_table: Option<(u64, File)>,
}

impl<'a> DigestTables<'a> {
    pub(super) fn new(store: &'a CopyStore) -> Self {
        Self { store, seed: None, committed: HashMap::new(), states: HashMap::new(), open_table: None }
    }

    /// Allows the table of an inode of the previous copy, which must have no known damage.
    pub(super) fn allow(&mut self, inode: &Inode) {
        if let Some(checksum) = inode.content_checksum.filter(|_| block_count(inode.size) >= MIN_TABLE_BLOCKS)
        {
            self.committed.insert(inode.id, CommittedContent { size: inode.size, checksum });
        }
    }

    pub(super) fn is_valid(&self, id: u64) -> bool {
        self.states.get(&id) == Some(&TableState::Valid)
    }

    /// Returns the seed if this transfer writes the object's table.
    pub(super) fn seed_of(&self, id: u64) -> Option<u64> {
        self.seed.filter(|_| self.states.contains_key(&id))
    }

    /// Checks the table of an object that this transfer has not changed yet.
    pub(super) fn validate(&mut self, id: u64) -> Result<()> {
        let size = self.store.read_object_size(id)?;
        let committed = self.committed.remove(&id).filter(|content| content.size == size);
        if committed.is_some_and(|content| self.sum_whole_table(id, size).ok() == Some(content.checksum)) {
            self.states.insert(id, TableState::Valid);
        } else if block_count(size) >= MIN_TABLE_BLOCKS {
            self.begin_rebuild(id);
        }
        Ok(())
    }

    /// Also removes the digests of the blocks that an earlier commit has cut off.
    fn sum_whole_table(&mut self, id: u64, size: u64) -> Result<u64> {
        let length = block_count(size) * DIGEST_BYTES;
        self.change_table(
            id,
            |file| if file.metadata()?.len() > length { file.set_len(length) } else { Ok(()) },
        )?;
        (0..block_count(size)).step_by(SEGMENT_BLOCKS as usize).try_fold(0u64, |sum, start| {
            Ok(sum.wrapping_add(self.sum_checksums(id, start..start + SEGMENT_BLOCKS)?))
        })
    }

    pub(super) fn begin_rebuild(&mut self, id: u64) {
        self.open_table = None;
        // If outdated digests remain, the table fails its next check.
        let _ = fs::remove_file(self.store.digests_path(id));
        self.states.insert(id, TableState::Rebuilding);
    }

    /// Reads at most one segment. The digests of zeros at the end may be missing.
    pub(super) fn read(&self, id: u64, indexes: Range<u64>) -> Result<Vec<BlockDigest>> {
        let (path, seed) = (self.store.digests_path(id), self.seed.unwrap_or_default());
        let read = || -> io::Result<Vec<BlockDigest>> {
            let file = File::open(&path)?;
            let count = indexes.end.min(file.metadata()?.len() / DIGEST_BYTES).saturating_sub(indexes.start);
            let mut entries = vec![[[0; 8]; 2]; count as usize];
            let offset = indexes.start.saturating_mul(DIGEST_BYTES);
            file.read_exact_at(entries.as_flattened_mut().as_flattened_mut(), offset)?;
            Ok(entries.into_iter().map(|bytes| BlockDigest::decode(bytes, seed)).collect())
        };
        read().map_err(file_error("read", &path))
    }

    pub(super) fn sum_checksums(&self, id: u64, indexes: Range<u64>) -> Result<u64> {
        Ok(self.read(id, indexes)?.iter().map(|digest| digest.checksum).fold(0, u64::wrapping_add))
    }

    /// Does nothing for an object without a table.
    pub(super) fn write(&mut self, id: u64, first_index: u64, digests: &[BlockDigest]) -> Result<()> {
        let Some(seed) = self.seed_of(id) else { return Ok(()) };
        let bytes: Vec<u8> = digests.iter().flat_map(|digest| digest.encode(seed)).flatten().collect();
        let offset = first_index.saturating_mul(DIGEST_BYTES);
        let result = self.change_table(id, |file| file.write_all_at(&bytes, offset));
        // An incomplete table fails its next check, so only a table that is in use has to stop the transfer.
        if self.is_valid(id) { result } else { Ok(()) }
    }

    /// Deletes the table after an error, which could otherwise recur in each transfer.
    fn change_table(&mut self, id: u64, change: impl FnOnce(&File) -> io::Result<()>) -> Result<()> {
        let path = self.store.digests_path(id);
        let open_table = self.open_table.take().filter(|(open_id, _)| *open_id == id);
        open_table
            .map_or_else(|| open_for_writing(&path), |(_, file)| Ok(file))
            .and_then(|file| change(&self.open_table.insert((id, file)).1))
            .inspect_err(|_| drop(fs::remove_file(&path)))
            .map_err(file_error("write", &path))
    }
}
