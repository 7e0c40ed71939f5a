//! The checksum of content is the wrapping sum of the checksums of its blocks. So a changed block updates the checksum
//! without the other blocks, and holes need not be read.

use std::fs::File;
use std::io;

use rustix::fs::Advice;
use twox_hash::XxHash3_64;

use crate::block::{BLOCK_BYTES, ZERO_BLOCK, find_data_block, pad_block, read_block};

/// The number of blocks that are read at a time: 8 MiB, which an SD card reads in less than a second.
pub(crate) const PART_BLOCKS: u64 = 1024;

/// `data` is at most one block long, and continues with zeros.
pub(crate) fn checksum_block(index: u64, data: &[u8]) -> u64 {
    if *data == ZERO_BLOCK[..data.len()] {
        return 0;
    }
    if data.len() == BLOCK_BYTES {
        return XxHash3_64::oneshot_with_seed(index, data);
    }
    XxHash3_64::oneshot_with_seed(index, &pad_block(data))
}

pub(crate) fn checksum_bytes(bytes: &[u8]) -> u64 {
    let blocks = (0..).zip(bytes.chunks(BLOCK_BYTES));
    blocks.map(|(index, data)| checksum_block(index, data)).fold(0, u64::wrapping_add)
}

/// Makes the next read of a file come from the disk. The kernel does not evict dirty pages, so they are written first.
pub(crate) fn evict_from_page_cache(file: &File) -> io::Result<()> {
    sys::write_dirty_pages(file)?;
    Ok(rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?)
}

/// The checksum of a file up to a block.
#[derive(Clone, Copy, Default)]
pub(crate) struct PartialChecksum {
    pub next_block: u64,
    pub sum: u64,
}

impl PartialChecksum {
    /// Adds up to [`PART_BLOCKS`] blocks before `end_block` from the disk, and skips holes.
    pub(crate) fn read_part(&mut self, file: &File, end_block: u64) -> io::Result<()> {
        evict_from_page_cache(file)?;
        let result = self.add_blocks(file, end_block);
        evict_from_page_cache(file).and(result)
    }

    fn add_blocks(&mut self, file: &File, end_block: u64) -> io::Result<()> {
        let mut block = ZERO_BLOCK;
        for _ in 0..PART_BLOCKS {
            if self.next_block >= end_block {
                break;
            }
            read_block(file, self.next_block, &mut block)?;
            self.sum = self.sum.wrapping_add(checksum_block(self.next_block, &block));
            self.next_block += 1;
            if block == ZERO_BLOCK {
                self.next_block = find_data_block(file, self.next_block)?.min(end_block);
            }
        }
        Ok(())
    }
}
