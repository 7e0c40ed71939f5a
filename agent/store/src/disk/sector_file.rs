//! A file that grows at its end and is written in sectors, past the page cache.
//!
//! A crate such as `raft-log` is not used, because the log has to continue on a full disk and to write little to
//! the card.
//!
//! The page cache writes pages of 4 KiB, so a commit of 500 bytes would write eight times as much to the SD
//! card. Each write is on disk when it returns.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::disk::reserve::{allocate, allocated_length, is_out_of_space};

/// The size of a sector of almost all disks. Disks with larger ones get whole pages from the page cache.
pub(crate) const SECTOR_BYTES: u64 = 512;
/// The alignment in memory that every disk accepts.
const BUFFER_ALIGNMENT: usize = 4096;
/// Makes each write wait until it is on disk, but not for the file's time stamp: `O_DSYNC` of Linux on all
/// supported architectures. `OFlags::DSYNC` is `O_SYNC`, which also writes the time stamp.
const O_DSYNC: i32 = 0o10000;
/// The size of a block of the usual file systems.
const BLOCK_BYTES: u64 = 4096;
/// Space that is filled with zeros when the file grows. Later writes into it change no metadata of the file
/// system, which takes several more blocks and much more time. The file doubles its length within these limits.
const MIN_RESERVED_BYTES: u64 = 128 << 10;
const MAX_RESERVED_BYTES: u64 = 1 << 20;

pub(crate) struct SectorFile {
    file: File,
    /// Set while the file could be opened only for reading. Each write then tries to open the file again.
    read_only_path: Option<PathBuf>,
    /// The last bytes of the data, from the beginning of their sector. The next write contains them again. Only
    /// logs of earlier versions end within a sector.
    partial_sector: Vec<u8>,
    /// Where the data ends.
    end: u64,
    /// Length of the file with its reserved space.
    length: u64,
    /// The file can grow to this length on a full disk.
    allocated_length: u64,
}

impl SectorFile {
    /// Opens or creates a file whose data ends at `end`. What follows in the file is overwritten.
    pub(crate) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        Self::from_file(options.custom_flags(O_DSYNC).open(path)?, end)
    }

    /// Opens an existing file also on a read-only disk, because the node has to start to hand over its pods and volumes.
    pub(crate) fn open_existing(path: &Path, end: u64) -> io::Result<Self> {
        Self::open(path, end).or_else(|_| {
            Ok(Self { read_only_path: Some(path.to_owned()), ..Self::from_file(File::open(path)?, end)? })
        })
    }

    fn from_file(file: File, end: u64) -> io::Result<Self> {
        let sector_start = end - end % SECTOR_BYTES;
        let mut partial_sector = vec![0; (end - sector_start) as usize];
        file.read_exact_at(&mut partial_sector, sector_start)?;
        // Some file systems cannot do this. They use the page cache.
        let _ = rustix::fs::fcntl_setfl(&file, OFlags::DIRECT);
        let length = file.metadata()?.len();
        Ok(Self {
            allocated_length: allocated_length(&file)?,
            file,
            read_only_path: None,
            partial_sector,
            end,
            length,
        })
    }

    /// How much can be written without further disk space.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.allocated_length.max(self.length).saturating_sub(self.end)
    }

    /// Allocates disk space for at least this many further bytes.
    pub(crate) fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        if self.remaining_bytes() >= bytes {
            return Ok(());
        }
        // The file grows in large steps, because each allocation writes metadata of the file system.
        let length = (self.end + bytes).next_multiple_of(MAX_RESERVED_BYTES);
        let result = allocate(&self.file, length);
        // A failed allocation can have succeeded in part.
        self.allocated_length = if result.is_ok() { length } else { allocated_length(&self.file)? };
        result
    }

    /// Writes these bytes after the data. They belong to the data after a call of [`Self::advance`]. Until
    /// then, the next write replaces them.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(path) = &self.read_only_path {
            *self = Self::open(path, self.end)?;
        }
        let data_end = (self.end + bytes.len() as u64).next_multiple_of(SECTOR_BYTES);
        if data_end <= self.length {
            return self.write_up_to(bytes, data_end);
        }
        let reserved_bytes = self.length.clamp(MIN_RESERVED_BYTES, MAX_RESERVED_BYTES);
        match self.write_up_to(bytes, (data_end + reserved_bytes).next_multiple_of(BLOCK_BYTES)) {
            Err(error) if is_out_of_space(&error) => self.write_up_to(bytes, data_end),
            result => result,
        }
    }

    /// Writes these bytes after the data, and then zeros up to the offset `write_end`.
    fn write_up_to(&mut self, bytes: &[u8], write_end: u64) -> io::Result<()> {
        let start = self.end - self.partial_sector.len() as u64;
        let data_length = self.partial_sector.len() + bytes.len();
        let write_length = (write_end - start) as usize;
        let mut buffer = vec![0; write_length + BUFFER_ALIGNMENT];
        let offset = buffer.as_ptr().align_offset(BUFFER_ALIGNMENT);
        let sectors = &mut buffer[offset..offset + write_length];
        sectors[..self.partial_sector.len()].copy_from_slice(&self.partial_sector);
        sectors[self.partial_sector.len()..data_length].copy_from_slice(bytes);
        match self.file.write_all_at(sectors, start) {
            // The disk has larger sectors.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                rustix::fs::fcntl_setfl(&self.file, OFlags::empty())?;
                self.file.write_all_at(sectors, start)?;
            }
            result => result?,
        }
        self.length = self.length.max(write_end);
        Ok(())
    }

    /// Adds the bytes of the last write to the data.
    pub(crate) fn advance(&mut self, bytes: &[u8]) {
        self.end += bytes.len() as u64;
        let partial_length = (self.end % SECTOR_BYTES) as usize;
        self.partial_sector.extend_from_slice(&bytes[bytes.len().saturating_sub(SECTOR_BYTES as usize)..]);
        self.partial_sector.drain(..self.partial_sector.len() - partial_length);
    }

    /// Syncs the metadata, which a new file needs once.
    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_data_continues_where_it_ended() {
        let dir = tempfile::TempDir::new().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, [9; 700]).unwrap();
        let mut expected = Vec::new();
        let mut file = SectorFile::open(&path, 0).unwrap();
        for (number, length) in [3, 509, 1, 511, 512, 100, 5000, 412, 1].into_iter().enumerate() {
            let bytes = vec![number as u8 + 1; length];
            // This write is not confirmed, so the next one replaces it.
            file.write(&[77; 2000]).unwrap();
            file.write(&bytes).unwrap();
            file.advance(&bytes);
            expected.extend(bytes);
            assert!(std::fs::read(&path).unwrap().starts_with(&expected));
            if number % 2 == 0 {
                file = SectorFile::open(&path, expected.len() as u64).unwrap();
            }
        }
        assert_eq!(std::fs::metadata(&path).unwrap().len() % BLOCK_BYTES, 0);
    }
}
