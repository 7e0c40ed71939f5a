//! The units in which files are compared. A file continues with zeros after its end.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom};
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use crate::error::ignore_media_error;

pub(crate) const BLOCK_BYTES: usize = 8 << 10;
/// The unit in which ext4 writes.
const PAGE_BYTES: usize = 4 << 10;
/// Hashes are exchanged for one segment of a file at a time.
pub(crate) const SEGMENT_BLOCKS: u64 = 4096;
pub(crate) const ZERO_BLOCK_HASH: u64 = 0;
/// Differs from the hash of each block.
pub(crate) const UNKNOWN_HASH: u64 = u64::MAX;
/// In tests, a block that contains only this byte is a bad sector: reads fail until the block is overwritten.
#[cfg(test)]
pub(crate) const BAD_SECTOR_BYTE: u8 = 0xBD;

pub(crate) type Block = [u8; BLOCK_BYTES];
pub(crate) static ZERO_BLOCK: Block = [0; BLOCK_BYTES];

pub(crate) fn block_offset(index: u64) -> u64 {
    index.saturating_mul(BLOCK_BYTES as u64)
}

pub(crate) fn block_count(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES as u64)
}

/// A hash is compared with one other hash only, and pods do not know the seed. So 64 bits are enough.
pub(crate) fn hash_block(seed: u64, block: &Block) -> u64 {
    if *block == ZERO_BLOCK { ZERO_BLOCK_HASH } else { XxHash3_64::oneshot_with_seed(seed, block).max(1) }
}

/// Returns the number of bytes that the file has in this block.
pub(crate) fn read_block(file: &File, index: u64, block: &mut Block) -> io::Result<usize> {
    let mut length = 0;
    while length < BLOCK_BYTES {
        match file.read_at(&mut block[length..], block_offset(index) + length as u64)? {
            0 => break,
            count => length += count,
        }
    }
    #[cfg(test)]
    if length > 0 && block[..length].iter().all(|byte| *byte == BAD_SECTOR_BYTE) {
        return Err(Errno::IO.into());
    }
    block[length..].copy_from_slice(&ZERO_BLOCK[length..]);
    Ok(length)
}

/// Replaces a block by `data` and zeros. A block without data becomes a hole.
pub(crate) fn write_block(file: &File, index: u64, data: &[u8]) -> io::Result<()> {
    let zeros = &ZERO_BLOCK[data.len()..];
    let zeros_offset = block_offset(index).saturating_add(data.len() as u64);
    if !zeros.is_empty() && file.metadata()?.len() > zeros_offset {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(file, flags, zeros_offset, zeros.len() as u64) {
            Err(Errno::OPNOTSUPP) => file.write_all_at(zeros, zeros_offset)?,
            result => result?,
        }
    }
    file.write_all_at(data, block_offset(index))
}

/// Fills up `data`, which is at most one block long, with zeros.
pub(crate) fn pad_block(data: &[u8]) -> Block {
    let mut block = ZERO_BLOCK;
    block[..data.len()].copy_from_slice(data);
    block
}

/// Makes a block begin with `data`, and writes only the pages that differ. The caller sets the size of the file.
pub(crate) fn write_changed_pages(file: &File, index: u64, data: &[u8]) -> io::Result<()> {
    let mut old_block = ZERO_BLOCK;
    if ignore_media_error(read_block(file, index, &mut old_block))?.is_none() {
        // To write a part of a page, the kernel would read the bad sector again.
        return file.write_all_at(&pad_block(data), block_offset(index));
    }
    for (start, page) in (0..).step_by(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)) {
        if !old_block[start..].starts_with(page) {
            file.write_all_at(page, block_offset(index) + start as u64)?;
        }
    }
    Ok(())
}

/// Returns the first block from `index` on that is not a hole. On ext4, this also waits for writes that have begun.
pub(crate) fn find_data_block(file: &File, index: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(block_offset(index))) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        offset => Ok(offset? / BLOCK_BYTES as u64),
    }
}
