//! Writes the blocks of a transfer, and keeps the checksums of the content that a commit would give the objects.
//!
//! The sender compares or sends each block of an inode that it sends. So a checksum starts from the blocks as they were
//! read for the comparison, or from their stored digests, and then follows the received data. Data that the disk changes
//! later does not match it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::Path;

use sys::ignore_missing;

use super::digest_tables::{BlockDigest, DigestTables, MIN_TABLE_BLOCKS};
use crate::block::{
    BLOCK_BYTES, Block, SEGMENT_BLOCKS, ZERO_BLOCK, block_count, block_offset, find_data_block, pad_block,
    read_block, write_block, write_changed_pages,
};
use crate::checksum::checksum_block;
use crate::error::{CopyError, Result, file_error, ignore_media_error, is_media_error};
use crate::inode_map::InodeMap;
use crate::protocol::{BlockData, SegmentQuery};
use crate::store::{CopyStore, open_for_reading, open_for_writing};

/// The file to which the last block was written.
struct OpenFile {
    id: u64,
    file: File,
    written_bytes: u64,
    /// The content has no data from this block on, so appending to a new object reads nothing.
    end_block: u64,
}

/// A number for each part of a file. Most files have only the part 0, which needs less memory.
#[derive(Default)]
struct PartTable {
    first_parts: InodeMap<u64>,
    other_parts: BTreeMap<(u64, u64), u64>,
}

impl PartTable {
    fn get(&self, id: u64, part: u64) -> Option<u64> {
        if part == 0 { self.first_parts.get(id) } else { self.other_parts.get(&(id, part)).copied() }
    }

    fn insert(&mut self, id: u64, part: u64, value: u64) {
        if part == 0 {
            self.first_parts.insert(id, value);
        } else {
            self.other_parts.insert((id, part), value);
        }
    }

    /// Returns the parts of a file with their numbers, in ascending order.
    fn list_parts(&self, id: u64) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        let other_parts = self.other_parts.range((id, 1)..=(id, u64::MAX));
        let first_part = self.first_parts.get(id).map(|value| (0, value));
        first_part.into_iter().chain(other_parts.map(|((_, part), value)| (*part, *value)))
    }
}

pub(super) struct PendingContent<'a> {
    store: &'a CopyStore,
    /// A part has a bit for each of 64 blocks.
    patched_blocks: PartTable,
    /// By inode and segment. A block that cannot be read counts as zeros.
    segment_checksums: PartTable,
    open_file: Option<OpenFile>,
    write_back: sys::WriteBack,
    pub written_blocks: u64,
    pub tables: DigestTables<'a>,
}

fn blocks_of_segment(segment: u64) -> Range<u64> {
    let start = segment.saturating_mul(SEGMENT_BLOCKS);
    start..start.saturating_add(SEGMENT_BLOCKS)
}

/// Deletes a file on a bad sector, which would make each later transfer fail too. The file is not part of the copy.
fn discard_after_error(path: &Path, error: io::Error) -> CopyError {
    if is_media_error(&error) {
        let _ = fs::remove_file(path);
    }
    file_error("write", path)(error)
}

impl<'a> PendingContent<'a> {
    pub(super) fn new(store: &'a CopyStore) -> Self {
        let (patched_blocks, segment_checksums, open_file, write_back) = Default::default();
        Self {
            store,
            patched_blocks,
            segment_checksums,
            open_file,
            write_back,
            written_blocks: 0,
            tables: DigestTables::new(store),
        }
    }

    pub(super) fn is_patched(&self, id: u64) -> bool {
        self.patched_blocks.list_parts(id).next().is_some()
    }

    fn is_block_patched(&self, id: u64, index: u64) -> bool {
        self.patched_blocks.get(id, index / 64).is_some_and(|bits| bits >> (index % 64) & 1 == 1)
    }

    pub(super) fn list_patched_blocks(&self, id: u64, size: u64) -> Vec<u64> {
        let indexes = self.patched_blocks.list_parts(id).flat_map(|(part, bits)| {
            (0..=bits.ilog2())
                .filter(move |bit| bits >> bit & 1 == 1)
                .map(move |bit| part * 64 + u64::from(bit))
        });
        indexes.take_while(|index| *index < block_count(size)).collect()
    }

    pub(super) fn finish_new_object(&self, id: u64, size: u64) -> Result<()> {
        let path = self.store.object_path(id);
        open_for_writing(&path)
            .and_then(|file| file.set_len(size))
            .map_err(|error| discard_after_error(&path, error))
    }

    /// `is_patch` is true for an object of the previous copy, which stays unchanged until the commit.
    pub(super) fn write_block(&mut self, block: &BlockData, is_patch: bool) -> Result<()> {
        let &BlockData { id, index, ref data } = block;
        if data.len() > BLOCK_BYTES {
            return Err(CopyError::Protocol("a block that is too long"));
        }
        let path = if is_patch { self.store.patch_path(id) } else { self.store.object_path(id) };
        let write_error = |error| discard_after_error(&path, error);
        let is_finished = |open: &mut OpenFile| open.id != id || open.written_bytes >= sys::BATCH_BYTES;
        if let Some(open) = self.open_file.take_if(is_finished) {
            self.write_back.add_file(open.file, open.written_bytes);
        }
        let mut open = match self.open_file.take() {
            Some(open) => open,
            None => {
                let file = open_for_writing(&path).map_err(write_error)?;
                let end_block = if is_patch {
                    u64::MAX
                } else {
                    block_count(file.metadata().map_err(write_error)?.len())
                };
                OpenFile { id, file, written_bytes: 0, end_block }
            }
        };
        self.replace_block_checksum(block, open.end_block)?;
        if is_patch && (1..BLOCK_BYTES).contains(&data.len()) {
            // With whole pages, a reused file keeps its size when a line is appended, so its sync writes no metadata.
            write_changed_pages(&open.file, index, &pad_block(data)).map_err(write_error)?;
        } else {
            write_block(&open.file, index, data).map_err(write_error)?;
        }
        if is_patch {
            let bits = self.patched_blocks.get(id, index / 64).unwrap_or(0);
            self.patched_blocks.insert(id, index / 64, bits | 1 << (index % 64));
        }
        self.written_blocks += 1;
        open.written_bytes += data.len() as u64;
        open.end_block = open.end_block.max(index.saturating_add(1));
        self.open_file = Some(open);
        self.update_table(block, is_patch)
    }

    fn update_table(&mut self, &BlockData { id, index, ref data }: &BlockData, is_patch: bool) -> Result<()> {
        if let Some(seed) = self.tables.seed_of(id) {
            return self.tables.write(id, index, &[BlockDigest::new(seed, index, Some(&pad_block(data)))]);
        }
        // The size of a new object is not known in advance. Its first blocks are still in the page cache.
        if let Some(seed) = self.tables.seed.filter(|_| !is_patch && index >= MIN_TABLE_BLOCKS) {
            self.tables.begin_rebuild(id);
            for segment in BTreeSet::from([0, index / SEGMENT_BLOCKS]) {
                self.compute_digests(id, segment, seed)?;
            }
        }
        Ok(())
    }

    /// `indexes` are within one segment.
    fn sum_checksums(&self, id: u64, indexes: Range<u64>) -> Result<u64> {
        if self.tables.is_valid(id) {
            return self.tables.sum_checksums(id, indexes);
        }
        let mut sum = 0u64;
        self.visit_blocks(id, indexes, |index, block| {
            sum = sum.wrapping_add(block.map_or(0, |block| checksum_block(index, block)));
        })?;
        Ok(sum)
    }

    fn replace_block_checksum(
        &mut self,
        &BlockData { id, index, ref data }: &BlockData,
        end_block: u64,
    ) -> Result<()> {
        let read_checksum =
            |indexes: Range<u64>| self.sum_checksums(id, indexes.start..indexes.end.min(end_block));
        let segment = index / SEGMENT_BLOCKS;
        let sum = match self.segment_checksums.get(id, segment) {
            Some(sum) => sum,
            None => read_checksum(blocks_of_segment(segment))?,
        };
        let sum = sum.wrapping_sub(read_checksum(index..index.saturating_add(1))?);
        self.segment_checksums.insert(id, segment, sum.wrapping_add(checksum_block(index, data)));
        Ok(())
    }

    /// Reads blocks as they would be after a commit, and may skip holes. `visit` gets `None` for an unreadable block.
    fn visit_blocks(
        &self,
        id: u64,
        indexes: Range<u64>,
        mut visit: impl FnMut(u64, Option<&Block>),
    ) -> Result<()> {
        if indexes.is_empty() {
            return Ok(());
        }
        let (path, last_part) = (self.store.object_path(id), self.patched_blocks.list_parts(id).next_back());
        let object_end = block_count(self.store.read_object_size(id)?);
        let patch_end =
            last_part.map_or(0, |(part, bits)| (part * 64).saturating_add((bits.ilog2() + 1).into()));
        let mut read = || -> io::Result<()> {
            let object = ignore_media_error(ignore_missing(open_for_reading(&path)))?.flatten();
            let patch = last_part.map(|_| File::open(self.store.patch_path(id))).transpose()?;
            let data_start = object.as_ref().and_then(|object| find_data_block(object, indexes.start).ok());
            let mut block = ZERO_BLOCK;
            for index in indexes.start..indexes.end.min(object_end.max(patch_end)) {
                let file = if patch.is_some() && self.is_block_patched(id, index) {
                    patch.as_ref()
                } else {
                    object.as_ref().filter(|_| (data_start.unwrap_or(0)..object_end).contains(&index))
                };
                if let Some(file) = file {
                    let length = ignore_media_error(read_block(file, index, &mut block))?;
                    visit(index, length.map(|_| &block));
                }
            }
            Ok(())
        };
        read().map_err(file_error("read", &path))
    }

    /// Reads a segment of an object, and updates the object's table. The digests of zeros at the end are missing.
    fn compute_digests(&mut self, id: u64, segment: u64, seed: u64) -> Result<Vec<BlockDigest>> {
        let mut digests = Vec::new();
        self.visit_blocks(id, blocks_of_segment(segment), |index, block| {
            let digest = BlockDigest::new(seed, index, block);
            if digest != BlockDigest::default() {
                digests.resize((index % SEGMENT_BLOCKS) as usize, BlockDigest::default());
                digests.push(digest);
            }
        })?;
        self.tables.write(id, blocks_of_segment(segment).start, &digests).map(|()| digests)
    }

    pub(super) fn read_hashes(
        &mut self,
        &SegmentQuery { id, segment, seed }: &SegmentQuery,
        stable_seed: u64,
    ) -> Result<Vec<u64>> {
        if seed == stable_seed && self.segment_checksums.list_parts(id).next().is_none() {
            self.tables.seed = Some(seed);
            self.tables.validate(id)?;
        }
        let digests = if self.tables.is_valid(id) {
            self.tables.read(id, blocks_of_segment(segment))?
        } else {
            self.compute_digests(id, segment, seed)?
        };
        let sum = digests.iter().map(|digest| digest.checksum).fold(0, u64::wrapping_add);
        // After a second query, the sender may compare only the blocks that it has changed.
        if self.segment_checksums.get(id, segment).is_none() {
            self.segment_checksums.insert(id, segment, sum);
        }
        Ok(digests.iter().map(|digest| digest.hash).collect())
    }

    /// Blocks that cannot be read are zeros.
    pub(super) fn read_bytes(&self, id: u64, size: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; block_offset(block_count(size)) as usize];
        self.visit_blocks(id, 0..block_count(size), |index, block| {
            bytes[block_offset(index) as usize..][..BLOCK_BYTES]
                .copy_from_slice(block.unwrap_or(&ZERO_BLOCK));
        })?;
        bytes.truncate(size as usize);
        Ok(bytes)
    }

    /// Returns the checksum that an object has after the commit has set its size.
    pub(super) fn checksum(&self, id: u64, size: u64) -> Result<u64> {
        let segments = block_count(size).div_ceil(SEGMENT_BLOCKS);
        let sums = self.segment_checksums.list_parts(id).take_while(|(segment, _)| *segment < segments);
        let mut sum = sums.map(|(_, sum)| sum).fold(0, u64::wrapping_add);
        let has_longer_patch = self.is_patched(id)
            && !fs::metadata(self.store.patch_path(id)).is_ok_and(|patch| patch.len() <= size);
        if has_longer_patch || self.store.read_object_size(id)? > size {
            sum = sum.wrapping_sub(self.sum_checksums(id, block_count(size)..segments * SEGMENT_BLOCKS)?);
            self.visit_blocks(id, size / BLOCK_BYTES as u64..block_count(size), |index, block| {
                let block = block.unwrap_or(&ZERO_BLOCK);
                let kept = &block[..size.saturating_sub(block_offset(index)) as usize];
                sum =
                    sum.wrapping_sub(checksum_block(index, block)).wrapping_add(checksum_block(index, kept));
            })?;
        }
        Ok(sum)
    }
}
