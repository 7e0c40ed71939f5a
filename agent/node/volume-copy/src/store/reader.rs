//! Reads a copy without writing to it. A commit that was interrupted after its journal counts as finished.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;

use sys::ignore_missing;

use super::record::{InodeShard, ReadSource, read_file, shard_of};
use super::{CopyInfo, CopyStore, MAX_LISTING_BYTES, list_numbers, open_for_reading};
use crate::block::{BLOCK_BYTES, Block, ZERO_BLOCK, block_count, block_offset, find_data_block, read_block};
use crate::checksum::checksum_block;
use crate::error::{Result, file_error, ignore_media_error};
use crate::protocol::{Inode, Listing};

const MAX_CACHED_SHARDS: usize = 16;

pub(crate) struct CopyReader<'a> {
    store: &'a CopyStore,
    pub info: CopyInfo,
    /// The shards that the journal replaces.
    pending_shards: Vec<u64>,
    /// The blocks that the journal replaces in each object.
    patches: HashMap<u64, BTreeSet<u64>>,
    recorded_damage: BTreeSet<u64>,
    cached_shards: HashMap<u64, BTreeMap<u64, Inode>>,
}

impl<'a> CopyReader<'a> {
    pub(crate) fn open(store: &'a CopyStore) -> Result<Self> {
        let info = store.read_info()?.ok_or_else(|| store.damaged())?;
        let mut recorded_damage = BTreeSet::from_iter(store.read_health_record()?.damaged_ids);
        let journal = store.read_journal()?;
        if journal.is_none() && store.has_journal() {
            // The journal is damaged, and any of its patches may have been applied.
            recorded_damage.extend(list_numbers(&store.path.join("pending"))?);
        }
        let journal = journal.unwrap_or_default();
        let patches =
            journal.list_patches().map(|patch| (patch.id, BTreeSet::from_iter(patch.blocks))).collect();
        let pending_shards = journal.shards;
        Ok(Self { store, info, pending_shards, patches, recorded_damage, cached_shards: HashMap::new() })
    }

    pub(crate) fn list_shards(&self) -> Result<BTreeSet<u64>> {
        Ok(self.store.list_shards()?.into_iter().chain(self.pending_shards.iter().copied()).collect())
    }

    pub(crate) fn read_shard(&self, number: u64) -> Result<BTreeMap<u64, Inode>> {
        // A pending file is missing after it has been applied, which the agent may do at any time.
        if self.pending_shards.contains(&number)
            && let Some(file) = read_file(&self.store.pending_shard_path(number), ReadSource::Cache)?
        {
            return Ok(InodeShard::decode(number, &file).inodes);
        }
        Ok(self.store.read_shard(number, ReadSource::Cache)?.inodes)
    }

    /// Returns `None` if the inode is lost.
    pub(crate) fn find_inode(&mut self, id: u64) -> Result<Option<Inode>> {
        let number = shard_of(id);
        if !self.cached_shards.contains_key(&number) {
            if self.cached_shards.len() >= MAX_CACHED_SHARDS {
                self.cached_shards.clear();
            }
            self.cached_shards.insert(number, self.read_shard(number)?);
        }
        Ok(self.cached_shards.get(&number).and_then(|inodes| inodes.get(&id)).cloned())
    }

    /// Calls `visit` with the offset and the data of each block that has more than zeros, in ascending order. Returns
    /// whether that content was intact.
    pub(crate) fn read_content(
        &self,
        inode: &Inode,
        mut visit: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<bool> {
        let (path, patched_blocks) = (self.store.object_path(inode.id), self.patches.get(&inode.id));
        let lacks_proof = inode.content_checksum.is_none() && self.recorded_damage.contains(&inode.id);
        if lacks_proof || (patched_blocks.is_none() && self.store.read_object_size(inode.id)? != inode.size) {
            return Ok(false);
        }
        let open = || -> io::Result<ObjectBlocks<'_>> {
            let patch = patched_blocks.map(|_| File::open(self.store.patch_path(inode.id))).transpose();
            Ok(ObjectBlocks {
                patch: ignore_missing(patch)?.flatten().zip(patched_blocks),
                object: ignore_missing(open_for_reading(&path))?,
                remaining: 0..block_count(inode.size),
            })
        };
        let Some(mut blocks) = ignore_media_error(open()).map_err(file_error("read", &path))? else {
            return Ok(false);
        };
        let (mut block, mut sum) = (ZERO_BLOCK, 0u64);
        loop {
            let index =
                match ignore_media_error(blocks.read_next(&mut block)).map_err(file_error("read", &path))? {
                    Some(Some(index)) => index,
                    Some(None) => return Ok(inode.content_checksum.is_none_or(|expected| expected == sum)),
                    None => return Ok(false),
                };
            let offset = block_offset(index);
            let data = &block[..(inode.size - offset).min(BLOCK_BYTES as u64) as usize];
            sum = sum.wrapping_add(checksum_block(index, data));
            visit(offset, data)?;
        }
    }

    /// Returns a listing's bytes or the target of a symbolic link, or `None` if the object is damaged.
    pub(crate) fn read_small_content(&self, inode: &Inode) -> Result<Option<Vec<u8>>> {
        if inode.size > MAX_LISTING_BYTES {
            return Ok(None);
        }
        let mut bytes = vec![0; inode.size as usize];
        let is_intact = self.read_content(inode, |offset, data| {
            bytes[offset as usize..][..data.len()].copy_from_slice(data);
            Ok(())
        })?;
        Ok(is_intact.then_some(bytes))
    }

    /// Returns `None` if the listing is damaged.
    pub(crate) fn read_listing(&self, inode: &Inode) -> Result<Option<Listing>> {
        Ok(self.read_small_content(inode)?.and_then(|bytes| Listing::decode_valid(&bytes)))
    }
}

struct ObjectBlocks<'a> {
    object: Option<File>,
    patch: Option<(File, &'a BTreeSet<u64>)>,
    remaining: Range<u64>,
}

impl ObjectBlocks<'_> {
    /// Reads the next block that has more than zeros, and returns its index.
    fn read_next(&mut self, block: &mut Block) -> io::Result<Option<u64>> {
        while let Some(index) = self.remaining.next() {
            let patch = self.patch.as_ref().filter(|(_, blocks)| blocks.contains(&index));
            if let Some(file) = patch.map(|(file, _)| file).or(self.object.as_ref()) {
                read_block(file, index, block)?;
                if *block != ZERO_BLOCK {
                    return Ok(Some(index));
                }
            }
            let next_data = self.object.as_ref().map(|file| find_data_block(file, index + 1)).transpose()?;
            let next_patch = self.patch.as_ref().and_then(|(_, blocks)| blocks.range(index + 1..).next());
            self.remaining.start = next_data.into_iter().chain(next_patch.copied()).min().unwrap_or(u64::MAX);
        }
        Ok(None)
    }
}
