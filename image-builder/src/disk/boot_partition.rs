//! Reads and writes the FAT boot partition in a card or an image file.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use anyhow::{Context, Result};
use boot_slots::{ByteRange, PartitionTable};
use fatfs::{Dir, FileSystem, FsOptions};

pub(crate) fn read_partition_table(card: &File) -> Result<PartitionTable> {
    let mut sector = [0; 512];
    card.read_exact_at(&mut sector, 0)?;
    PartitionTable::parse(&sector).context("it has no partition table of a Bramble card")
}

/// The file system of a card's boot partition.
pub(crate) struct BootPartition<'a>(FileSystem<FileWindow<'a>>);

impl<'a> BootPartition<'a> {
    /// Opens the file system. Changes are written when it is dropped.
    pub(crate) fn open(card: &'a File) -> Result<Self> {
        let fat = FileSystem::new(Self::open_window(card)?, FsOptions::new());
        fat.map(Self).context("the boot partition has no FAT file system")
    }

    /// Returns the bytes of the partition as a separate file, for example to format it.
    pub(crate) fn open_window(card: &'a File) -> Result<FileWindow<'a>> {
        Ok(FileWindow { card, range: read_partition_table(card)?.boot, position: 0 })
    }

    pub(crate) fn root_directory(&self) -> Dir<'_, FileWindow<'a>> {
        self.0.root_dir()
    }
}

/// A range of a file that can be read and written like a separate file.
pub(crate) struct FileWindow<'a> {
    card: &'a File,
    range: ByteRange,
    position: u64,
}

impl FileWindow<'_> {
    fn limit_to_remaining(&self, count: usize) -> usize {
        usize::try_from(self.range.len.saturating_sub(self.position)).unwrap_or(usize::MAX).min(count)
    }
}

impl Read for FileWindow<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.limit_to_remaining(buffer.len());
        let read_count = self.card.read_at(&mut buffer[..count], self.range.start + self.position)?;
        self.position += read_count as u64;
        Ok(read_count)
    }
}

impl Write for FileWindow<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let count = self.limit_to_remaining(buffer.len());
        let written_count = self.card.write_at(&buffer[..count], self.range.start + self.position)?;
        self.position += written_count as u64;
        Ok(written_count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for FileWindow<'_> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::End(offset) => self.range.len.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?;
        Ok(self.position)
    }
}
