//! Sends the blocks of a file that differ from the receiver's. During a pause, they are collected in memory.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;
use std::time::Instant;

use rustix::fs::Statx;

use super::write_tracker::WriteTracker;
use crate::block::{
    BLOCK_BYTES, Block, SEGMENT_BLOCKS, UNKNOWN_HASH, ZERO_BLOCK, ZERO_BLOCK_HASH, block_count,
    find_data_block, hash_block, read_block,
};
use crate::error::{CopyError, Result, file_error};
use crate::protocol::{BlockData, CopyChannel, SegmentQuery, SenderRequest};

/// Just below a power of two, to which the buffer's capacity is rounded.
const MAX_PAUSE_BYTES: usize = 15 << 20;
const FLUSH_BYTES: usize = 200 << 10;
/// The receiver can report a failure after this many bytes.
const CHECK_INTERVAL_BYTES: u64 = 16 << 20;
/// A new file up to this size is sent without asking whether an interrupted transfer has left it at the receiver.
const SMALL_FILE_BYTES: u64 = 64 << 10;
/// A file above this size is too slow to read completely during a pause.
const LARGE_FILE_BYTES: u64 = 2 << 20;
/// The hashes of 4 GiB.
const MAX_CACHED_HASHES: usize = 1 << 19;
/// A cached segment needs as much memory as this many hashes, in addition to its own.
const SEGMENT_OVERHEAD_HASHES: usize = 16;

#[derive(Clone, Copy)]
pub(super) struct FileHistory {
    /// Whether the receiver has an earlier version.
    pub was_sent: bool,
    /// Whether the file is likely to be read again.
    pub is_active: bool,
}

/// The hashes of the blocks that the receiver has in a segment of a file.
struct SegmentHashes {
    hashes: Vec<u64>,
    /// The hash of the blocks after the end of `hashes`.
    remainder: u64,
}

pub(super) struct ContentSender {
    pub channel: CopyChannel,
    /// Set while the writers are paused.
    pub pause_deadline: Option<Instant>,
    pub seed: u64,
    pub changed_bytes: u64,
    /// By inode and segment.
    cached_segments: HashMap<(u64, u64), SegmentHashes>,
    cached_hash_count: usize,
    tracker: WriteTracker,
    checked_bytes: u64,
}

/// Reads the block with an index, and returns its length.
type BlockReader<'a> = &'a mut dyn FnMut(u64, &mut Block) -> Result<usize>;

impl ContentSender {
    pub(super) fn new(channel: CopyChannel, root: &Statx) -> Self {
        Self {
            channel,
            pause_deadline: None,
            seed: rand::random(),
            changed_bytes: 0,
            cached_segments: HashMap::new(),
            cached_hash_count: 0,
            tracker: WriteTracker::new(root),
            checked_bytes: 0,
        }
    }

    pub(super) fn is_large_file(size: u64) -> bool {
        size > LARGE_FILE_BYTES
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause_deadline.is_some()
    }

    pub(super) fn check_pause_limits(&self) -> Result<()> {
        let is_exceeded =
            |deadline| Instant::now() > deadline || self.channel.unsent_bytes() > MAX_PAUSE_BYTES;
        if self.pause_deadline.is_some_and(is_exceeded) { Err(CopyError::TooManyChanges) } else { Ok(()) }
    }

    pub(super) fn send_request(&mut self, request: SenderRequest) -> Result<()> {
        self.channel.queue_request(request);
        if self.is_paused() || self.channel.unsent_bytes() < FLUSH_BYTES {
            return Ok(());
        }
        self.tracker.read_events();
        if self.channel.transferred_bytes - self.checked_bytes < CHECK_INTERVAL_BYTES {
            return self.channel.flush();
        }
        self.checked_bytes = self.channel.transferred_bytes;
        self.channel.call(SenderRequest::CheckWrites(true)).map(drop)
    }

    pub(super) fn send_bytes(&mut self, id: u64, bytes: &[u8], history: FileHistory) -> Result<()> {
        let mut chunks = bytes.chunks(BLOCK_BYTES);
        let mut read = |_, block: &mut Block| {
            let chunk = chunks.next().unwrap_or_default();
            *block = ZERO_BLOCK;
            block[..chunk.len()].copy_from_slice(chunk);
            Ok(chunk.len())
        };
        let size = bytes.len() as u64;
        self.send_blocks(id, size, history, &mut (0..block_count(size)), &mut read)
    }

    pub(super) fn send_file(
        &mut self,
        id: u64,
        file: &File,
        size: u64,
        history: FileHistory,
        path: &Path,
    ) -> Result<()> {
        let read_error = file_error("read", path);
        let is_tracked = history.is_active && Self::is_large_file(size);
        let changed_blocks = if self.is_paused() {
            self.tracker.peek_changed_blocks(id, size)
        } else {
            let changed_blocks = if is_tracked { self.tracker.take_changed_blocks(id, size) } else { None };
            // From here on, each write changes the ctime and is seen by the tracker.
            sys::ignore_disk_failure(sys::write_dirty_pages(file)).map_err(&read_error)?;
            changed_blocks
        };
        let mut data_block = find_data_block(file, 0).map_err(&read_error)?;
        let mut read = |index, block: &mut Block| {
            let length =
                if index < data_block { 0 } else { read_block(file, index, block).map_err(&read_error)? };
            if length == 0 {
                *block = ZERO_BLOCK;
            } else if *block == ZERO_BLOCK {
                data_block = find_data_block(file, index + 1).map_err(&read_error)?;
            }
            Ok(length)
        };
        match changed_blocks {
            Some(blocks) => self.send_blocks(id, size, history, &mut blocks.into_iter(), &mut read),
            None => self.send_blocks(id, size, history, &mut (0..block_count(size)), &mut read),
        }
    }

    /// `indexes` are in ascending order.
    fn send_blocks(
        &mut self,
        id: u64,
        size: u64,
        history: FileHistory,
        indexes: &mut dyn Iterator<Item = u64>,
        read: BlockReader<'_>,
    ) -> Result<()> {
        let mut indexes = indexes.peekable();
        while let Some(segment) = indexes.peek().map(|index| index / SEGMENT_BLOCKS) {
            let may_exist = history.was_sent || size > SMALL_FILE_BYTES;
            let mut hashes = self.take_hashes(id, segment, may_exist)?;
            let mut in_segment =
                std::iter::from_fn(|| indexes.next_if(|index| index / SEGMENT_BLOCKS == segment));
            let result = self.send_segment(id, &mut hashes, &mut in_segment, read);
            if history.is_active && self.cached_hash_count < MAX_CACHED_HASHES {
                self.cached_hash_count += hashes.hashes.len() + SEGMENT_OVERHEAD_HASHES;
                self.cached_segments.insert((id, segment), hashes);
            }
            result?;
            self.tracker.read_events();
        }
        Ok(())
    }

    fn take_hashes(&mut self, id: u64, segment: u64, may_exist: bool) -> Result<SegmentHashes> {
        if let Some(cached) = self.cached_segments.remove(&(id, segment)) {
            self.cached_hash_count -= cached.hashes.len() + SEGMENT_OVERHEAD_HASHES;
            return Ok(cached);
        }
        if self.is_paused() || !may_exist {
            return Ok(SegmentHashes { hashes: Vec::new(), remainder: UNKNOWN_HASH });
        }
        let hashes =
            self.channel.call(SenderRequest::ReadHashes(SegmentQuery { id, segment, seed: self.seed }))?;
        Ok(SegmentHashes { hashes, remainder: ZERO_BLOCK_HASH })
    }

    fn send_segment(
        &mut self,
        id: u64,
        segment: &mut SegmentHashes,
        indexes: &mut dyn Iterator<Item = u64>,
        read: BlockReader<'_>,
    ) -> Result<()> {
        let mut block = ZERO_BLOCK;
        for index in indexes {
            self.check_pause_limits()?;
            let length = read(index, &mut block)?;
            // A short listing or link needs no disk space, so counting it would exceed the total.
            if length == BLOCK_BYTES {
                self.channel.progress.set(self.channel.progress.done_bytes + length as u64);
            }
            let (hash, position) = (hash_block(self.seed, &block), (index % SEGMENT_BLOCKS) as usize);
            if hash == *segment.hashes.get(position).unwrap_or(&segment.remainder) {
                continue;
            }
            if position >= segment.hashes.len() {
                segment.hashes.resize(position + 1, segment.remainder);
            }
            segment.hashes[position] = hash;
            self.changed_bytes += BLOCK_BYTES as u64;
            let data = if hash == ZERO_BLOCK_HASH { Vec::new() } else { block[..length].to_vec() };
            self.send_request(SenderRequest::WriteBlock(BlockData { id, index, data }))?;
        }
        Ok(())
    }
}
