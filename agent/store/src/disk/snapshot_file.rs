//! The format of a snapshot file: a header with the length and the checksum of the payload, and a Raft snapshot
//! as the payload. The file is written and read record by record, so that the state is in memory only once.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek as _, SeekFrom, Write};
use std::os::unix::fs::FileExt as _;

use rustix::fs::Advice;

use crate::disk::log_format::{read_u32, read_u64};
use crate::disk::open_error::FileDamage;
use crate::wire::{self, StoreSnapshot};

pub(crate) const SNAPSHOT_MAGIC: &[u8; 8] = b"BRAMSNP1";
const HEADER_BYTES: usize = 20;
const BUFFER_BYTES: usize = 256 << 10;
/// Written data is synced and removed from the page cache in portions of this size. The kernel cannot reclaim
/// pages that are not written yet, and they count against the memory limit of a cgroup.
const SYNC_BYTES: usize = 16 << 20;

pub(crate) fn snapshot_file_length(snapshot: &StoreSnapshot) -> u64 {
    HEADER_BYTES as u64 + wire::encoded_snapshot_length(snapshot)
}

/// Replaces the content of a file that has just been opened. The caller has to sync it.
pub(crate) fn write_snapshot_file(mut file: &File, snapshot: &StoreSnapshot) -> io::Result<()> {
    file.write_all(&[0; HEADER_BYTES])?;
    let payload = PayloadWriter { file, checksum: crc32fast::Hasher::new(), length: 0, unsynced_bytes: 0 };
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, payload);
    wire::write_snapshot(&mut writer, snapshot)?;
    let payload = writer.into_inner().map_err(io::IntoInnerError::into_error)?;
    let (length, checksum) = (payload.length, payload.checksum.finalize());
    file.write_all_at(&[&SNAPSHOT_MAGIC[..], &length.to_le_bytes(), &checksum.to_le_bytes()].concat(), 0)?;
    file.set_len(HEADER_BYTES as u64 + length)
}

struct PayloadWriter<'a> {
    file: &'a File,
    checksum: crc32fast::Hasher,
    length: u64,
    unsynced_bytes: usize,
}

impl Write for PayloadWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced_bytes >= SYNC_BYTES {
            self.flush()?;
        }
        let count = self.file.write(bytes)?;
        self.checksum.update(&bytes[..count]);
        self.length += count as u64;
        self.unsynced_bytes += count;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.sync_data()?;
        let _ = rustix::fs::fadvise(self.file, 0, None, Advice::DontNeed);
        self.unsynced_bytes = 0;
        Ok(())
    }
}

/// Reads a file that has just been opened from the disk, and returns its damage if there is any.
pub(crate) fn find_snapshot_damage(mut file: &File) -> io::Result<Option<FileDamage>> {
    // The cache would hide damage on the disk.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::DontNeed);
    let mut header = Vec::new();
    file.take(HEADER_BYTES as u64).read_to_end(&mut header)?;
    if header.len() < HEADER_BYTES || !header.starts_with(SNAPSHOT_MAGIC) {
        return Ok(Some(FileDamage::NotASnapshot));
    }
    if read_u64(&header, 8) != file.metadata()?.len().saturating_sub(HEADER_BYTES as u64) {
        return Ok(Some(FileDamage::WrongLength));
    }
    let (mut checksum, mut buffer) = (crc32fast::Hasher::new(), vec![0; BUFFER_BYTES]);
    loop {
        match file.read(&mut buffer)? {
            0 => {
                return Ok(
                    (checksum.finalize() != read_u32(&header, 16)).then_some(FileDamage::WrongChecksum)
                );
            }
            count => checksum.update(&buffer[..count]),
        }
    }
}

/// Decodes a file in which [`find_snapshot_damage`] has found no damage.
pub(crate) fn read_snapshot_file(mut file: &File) -> io::Result<StoreSnapshot> {
    file.seek(SeekFrom::Start(HEADER_BYTES as u64))?;
    wire::read_snapshot(&mut BufReader::with_capacity(BUFFER_BYTES, file))
}
