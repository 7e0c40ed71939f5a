//! Reads and writes the store's messages so that damage is noticed and loses little.
//!
//! A record is a message that begins with field 15, the checksum of the remaining bytes. An older agent skips the
//! field, and writes records without it. The field comes first, so a truncated record does not look like an older one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use prost::Message;
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use rustix::fs::FileType;
use sys::ignore_missing;
use twox_hash::XxHash3_64;

use crate::block::{BLOCK_BYTES, ZERO_BLOCK, read_block, write_changed_pages};
use crate::checksum::evict_from_page_cache;
use crate::error::{Result, file_error, ignore_media_error};
use crate::protocol::Inode;

/// The protobuf key of field 15 with the type `fixed64`.
const CHECKSUM_KEY: u8 = 15 << 3 | 1;
/// The protobuf key of field 1 with a length. A shard repeats this field for each inode.
const INODE_KEY: u8 = 1 << 3 | 2;
/// The protobuf key of field 14 with a length. Readers of an inode skip this field.
const PADDING_KEY: u8 = 14 << 3 | 2;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadSource {
    /// The page cache, if it has the file.
    Cache,
    /// Leaves nothing in the page cache.
    Disk,
}

#[derive(Default)]
pub(super) struct FileContent {
    /// Has zeros in place of the blocks that cannot be read.
    pub bytes: Vec<u8>,
    pub has_read_errors: bool,
}

/// Returns `None` if the file does not exist.
pub(super) fn read_file(path: &Path, source: ReadSource) -> Result<Option<FileContent>> {
    let read = || -> io::Result<FileContent> {
        let (file, mut block, mut has_read_errors) = (File::open(path)?, ZERO_BLOCK, false);
        let evict = || if source == ReadSource::Disk { evict_from_page_cache(&file) } else { Ok(()) };
        evict()?;
        let mut bytes = vec![0; file.metadata()?.len() as usize];
        for (index, chunk) in (0..).zip(bytes.chunks_mut(BLOCK_BYTES)) {
            match ignore_media_error(read_block(&file, index, &mut block))? {
                Some(_) => chunk.copy_from_slice(&block[..chunk.len()]),
                None => has_read_errors = true,
            }
        }
        evict().map(|()| FileContent { bytes, has_read_errors })
    };
    let content = ignore_media_error(ignore_missing(read())).map_err(file_error("read", path))?;
    Ok(content.unwrap_or(Some(FileContent { bytes: Vec::new(), has_read_errors: true })))
}

/// Writes the pages that differ from the disk. A power cut can leave any mixture of old and new pages.
pub(super) fn overwrite_file(file: &File, bytes: &[u8]) -> io::Result<()> {
    evict_from_page_cache(file)?;
    for (index, data) in (0..).zip(bytes.chunks(BLOCK_BYTES)) {
        write_changed_pages(file, index, data)?;
    }
    if file.metadata()?.len() == bytes.len() as u64 { Ok(()) } else { file.set_len(bytes.len() as u64) }
}

pub(crate) fn encode_record(message: &impl Message) -> Vec<u8> {
    encode_padded_record(message, &[])
}

/// The length of the record does not depend on the nanoseconds, so a new mtime does not move the rest of the shard.
fn encode_inode(inode: &Inode) -> Vec<u8> {
    let length = match inode.mtime_nanoseconds {
        0 => 6,
        nanoseconds => 5 - encoded_len_varint(nanoseconds.into()),
    };
    encode_padded_record(inode, &[PADDING_KEY, length as u8, 0, 0, 0, 0, 0, 0][..2 + length])
}

fn encode_padded_record(message: &impl Message, padding: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(9 + message.encoded_len() + padding.len());
    record.resize(9, CHECKSUM_KEY);
    message.encode_raw(&mut record);
    record.extend_from_slice(padding);
    let checksum = XxHash3_64::oneshot(&record[9..]);
    record[1..9].copy_from_slice(&checksum.to_le_bytes());
    record
}

/// Returns `None` if the record is damaged.
pub(crate) fn decode_record<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    if let Some(rest) = bytes.strip_prefix(&[CHECKSUM_KEY]) {
        let (checksum, body) = rest.split_first_chunk()?;
        return M::decode(body).ok().filter(|_| XxHash3_64::oneshot(body) == u64::from_le_bytes(*checksum));
    }
    // The record of an older agent encodes to the same bytes again. A record with a damaged first byte does not.
    M::decode(bytes).ok().filter(|message| message.encode_to_vec() == bytes)
}

/// Files of one directory usually have neighbouring numbers.
pub(crate) fn shard_of(id: u64) -> u64 {
    id >> 10
}

pub(crate) struct InodeShard {
    /// Only the intact inodes.
    pub inodes: BTreeMap<u64, Inode>,
    pub is_damaged: bool,
}

impl InodeShard {
    /// Each inode is a record of its own, so that a flipped bit loses only one inode.
    pub(super) fn encode(inodes: &BTreeMap<u64, Inode>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for record in inodes.values().map(encode_inode) {
            bytes.push(INODE_KEY);
            encode_varint(record.len() as u64, &mut bytes);
            bytes.extend(record);
        }
        bytes
    }

    pub(super) fn decode(number: u64, file: &FileContent) -> Self {
        let mut inodes = BTreeMap::new();
        let is_intact = visit_inodes(number, &file.bytes, |inode, _| drop(inodes.insert(inode.id, inode)));
        Self { inodes, is_damaged: file.has_read_errors || !is_intact }
    }
}

/// Passes each intact inode of a shard to `visit`, with its position. After damage, this searches byte by byte for the
/// next intact inode, and returns false.
pub(super) fn visit_inodes(shard: u64, bytes: &[u8], mut visit: impl FnMut(Inode, Range<usize>)) -> bool {
    let (mut offset, mut is_intact) = (0, true);
    while offset < bytes.len() {
        if let Some((inode, rest)) =
            split_inode(&bytes[offset..]).filter(|(inode, _)| shard_of(inode.id) == shard)
        {
            let end = bytes.len() - rest.len();
            visit(inode, offset..end);
            offset = end;
        } else {
            (offset, is_intact) = (offset + 1, false);
        }
    }
    is_intact
}

/// Returns the inode at the start of `bytes`, and the bytes after the inode.
pub(super) fn split_inode(bytes: &[u8]) -> Option<(Inode, &[u8])> {
    let mut bytes = bytes.strip_prefix(&[INODE_KEY])?;
    let length = decode_varint(&mut bytes).ok()?.try_into().ok()?;
    let (record, rest) = bytes.split_at_checked(length)?;
    let inode = decode_record::<Inode>(record).filter(|inode| inode.file_type() != FileType::Unknown)?;
    // An older agent writes neither checksum. An inode with only one is the remainder of a damaged record.
    let is_remainder = inode.content_checksum.is_some() && !record.starts_with(&[CHECKSUM_KEY]);
    (!is_remainder).then_some((inode, rest))
}
