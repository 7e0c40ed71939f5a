//! Checks objects against their inodes. Without a checksum, an object is intact if it has its size and can be read.

use std::fs::{self, File, Metadata};
use std::io;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use sys::ignore_missing;

use super::CopyStore;
use super::record::{ReadSource, read_file};
use crate::block::block_count;
use crate::checksum::{PartialChecksum, checksum_bytes};
use crate::error::{Result, file_error, ignore_media_error};
use crate::protocol::{Inode, Listing};

/// A directory with several million files.
pub(crate) const MAX_LISTING_BYTES: u64 = 128 << 20;
/// An object without an inode may be a large regular file, which must not be read into memory.
const MAX_UNVERIFIED_LISTING_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ObjectState {
    Intact,
    Damaged,
    PartlyRead,
}

/// Does not update the atime, which would be a write to the card for each object.
pub(crate) fn open_for_reading(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::RDONLY | OFlags::NOATIME | OFlags::CLOEXEC, Mode::empty())?.into())
}

impl CopyStore {
    /// Returns `None` if the object is lost.
    pub(crate) fn read_object_metadata(&self, id: u64) -> Result<Option<Metadata>> {
        let path = self.object_path(id);
        Ok(ignore_media_error(ignore_missing(fs::metadata(&path)))
            .map_err(file_error("read", &path))?
            .flatten())
    }

    /// A lost object counts as empty, so the loss of an empty object is no damage.
    pub(crate) fn read_object_size(&self, id: u64) -> Result<u64> {
        Ok(self.read_object_metadata(id)?.map_or(0, |metadata| metadata.len()))
    }

    /// Reads the next part of an object from the disk.
    pub(super) fn check_object_part(
        &self,
        inode: &Inode,
        checksum: &mut PartialChecksum,
    ) -> Result<ObjectState> {
        if self.read_object_size(inode.id)? != inode.size {
            return Ok(ObjectState::Damaged);
        }
        let (path, end_block) = (self.object_path(inode.id), block_count(inode.size));
        let mut read =
            || if end_block == 0 { Ok(()) } else { checksum.read_part(&open_for_reading(&path)?, end_block) };
        Ok(match ignore_media_error(read()).map_err(file_error("read", &path))? {
            Some(()) if checksum.next_block < end_block => ObjectState::PartlyRead,
            Some(()) if inode.content_checksum.is_none_or(|sum| sum == checksum.sum) => ObjectState::Intact,
            _ => ObjectState::Damaged,
        })
    }

    /// Reads the whole object from the disk.
    pub(crate) fn is_object_intact(&self, inode: &Inode) -> Result<bool> {
        let mut checksum = PartialChecksum::default();
        loop {
            match self.check_object_part(inode, &mut checksum)? {
                ObjectState::PartlyRead => {}
                state => return Ok(state == ObjectState::Intact),
            }
        }
    }

    /// Returns a listing's bytes or the target of a symbolic link, or `None` if the object is damaged.
    pub(crate) fn read_small_object(&self, inode: &Inode, source: ReadSource) -> Result<Option<Vec<u8>>> {
        if inode.size > MAX_LISTING_BYTES || self.read_object_size(inode.id)? != inode.size {
            return Ok(None);
        }
        let file = read_file(&self.object_path(inode.id), source)?.unwrap_or_default();
        let is_intact = !file.has_read_errors
            && inode.content_checksum.is_none_or(|sum| sum == checksum_bytes(&file.bytes));
        Ok(is_intact.then_some(file.bytes))
    }

    /// Returns `None` if the listing is damaged.
    pub(crate) fn read_listing(&self, inode: &Inode, source: ReadSource) -> Result<Option<Listing>> {
        Ok(self.read_small_object(inode, source)?.and_then(|bytes| Listing::decode_valid(&bytes)))
    }

    /// Returns the content of an object if it has the form of a listing with entries. Its names may be wrong.
    pub(crate) fn read_unverified_listing(&self, id: u64) -> Result<Option<Listing>> {
        if !(1..=MAX_UNVERIFIED_LISTING_BYTES).contains(&self.read_object_size(id)?) {
            return Ok(None);
        }
        let file = read_file(&self.object_path(id), ReadSource::Cache)?;
        Ok(file.and_then(|file| Listing::decode_valid(&file.bytes)))
    }
}
