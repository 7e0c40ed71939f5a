//! Allocates disk space in advance, so that the log continues after other programs have filled the disk. The
//! space belongs to the log's file, behind its end. Unlike the space of a file that is deleted when the disk is
//! full, no other program can take it. Allocating writes no data to the card.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, StatVfs};
use rustix::io::Errno;

use crate::disk::space::DiskSpace;

/// A file system with less free space is full.
const MIN_FREE_BYTES: u64 = 4 << 20;
/// A full file system needs this much more free space to count as available again, so that its state does not
/// change with each small file.
const RECOVERY_MARGIN_BYTES: u64 = 4 << 20;
/// ext4 counts up to this much as free that not even root can use.
const UNUSABLE_FREE_BYTES: u64 = 16 << 20;
/// The end of the reserve is enough for about 60 elections. Without a leader, reads would fail, too.
const ELECTION_RESERVE_BYTES: u64 = 64 << 10;
/// A transaction may use the rest of the reserve divided by this number, so that large ones leave room for deletions.
const TXN_SHARE_DIVISOR: u64 = 4;
/// The reserve is at most the size of the file system divided by this number. Up to three log files have one.
const RESERVE_DIVISOR: u64 = 8;

/// The last measurement of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskMeasurement {
    pub space: DiskSpace,
    /// On a full disk, the size of the largest transaction that may use the reserve.
    pub max_txn_bytes: Option<u64>,
}

impl DiskMeasurement {
    /// Describes a full disk whose log has `remaining_bytes` of its `reserve_bytes` left.
    pub(crate) fn of_full_disk(remaining_bytes: u64, reserve_bytes: u64) -> Self {
        let space = match remaining_bytes {
            0..ELECTION_RESERVE_BYTES => DiskSpace::Unwritable,
            bytes if bytes < reserve_bytes / 2 => DiskSpace::ReserveLow,
            _ => DiskSpace::Full,
        };
        let usable_bytes = remaining_bytes.saturating_sub(ELECTION_RESERVE_BYTES);
        Self { space, max_txn_bytes: Some(usable_bytes / TXN_SHARE_DIVISOR) }
    }
}

/// Passes measurements to threads that must not wait for the disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskGauge(Arc<Mutex<DiskMeasurement>>);

impl DiskGauge {
    pub(crate) fn get(&self) -> DiskMeasurement {
        *self.0.lock()
    }

    pub(crate) fn set(&self, measurement: DiskMeasurement) {
        *self.0.lock() = measurement;
    }
}

/// Some file systems have no size. On them, only a failed allocation shows that they are full.
fn read_file_system_size(dir: &Path) -> Option<StatVfs> {
    rustix::fs::statvfs(dir).ok().filter(|stats| stats.f_blocks > 0)
}

/// The largest reserve that does not itself fill the file system of `dir`.
pub(crate) fn max_reserve_bytes(dir: &Path) -> u64 {
    let size = read_file_system_size(dir).map(|stats| stats.f_blocks.saturating_mul(stats.f_frsize));
    size.unwrap_or(u64::MAX) / RESERVE_DIVISOR
}

/// Whether the file system of `dir` reports that it is full.
pub(crate) fn is_file_system_full(dir: &Path, was_full: bool) -> bool {
    let Some(stats) = read_file_system_size(dir) else { return false };
    let free_for_root = stats.f_bfree.saturating_mul(stats.f_frsize).saturating_sub(UNUSABLE_FREE_BYTES);
    let free_bytes = stats.f_bavail.saturating_mul(stats.f_frsize).max(free_for_root);
    free_bytes < MIN_FREE_BYTES + if was_full { RECOVERY_MARGIN_BYTES } else { 0 }
}

/// Allocates the first `length` bytes of a file without changing its size. Does nothing on file systems that
/// cannot allocate in advance.
pub(crate) fn allocate(file: &File, length: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, length) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns how long a file without holes can become before it needs further space.
pub(crate) fn allocated_length(file: &File) -> io::Result<u64> {
    const STAT_BLOCK_BYTES: u64 = 512;
    let metadata = file.metadata()?;
    Ok(metadata.len().max(metadata.blocks() * STAT_BLOCK_BYTES))
}

pub(crate) fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_transactions_leave_room_for_deletions() {
        for txn_bytes in [100_000, 1_000_000, (1 << 20) - 5000] {
            let mut remaining_bytes = 16 << 20;
            let limit = |bytes| DiskMeasurement::of_full_disk(bytes, 16 << 20).max_txn_bytes.unwrap();
            while txn_bytes <= limit(remaining_bytes) {
                remaining_bytes -= txn_bytes;
            }
            assert!(
                remaining_bytes > ELECTION_RESERVE_BYTES + 2 * txn_bytes,
                "{txn_bytes}: {remaining_bytes}"
            );
        }
    }

    #[test]
    fn the_reserve_is_used_in_three_stages() {
        let space = |remaining_bytes| DiskMeasurement::of_full_disk(remaining_bytes, 16 << 20).space;
        assert_eq!(
            [16 << 20, 8 << 20, 7 << 20, 64 << 10, 63 << 10].map(space),
            [
                DiskSpace::Full,
                DiskSpace::Full,
                DiskSpace::ReserveLow,
                DiskSpace::ReserveLow,
                DiskSpace::Unwritable
            ]
        );
    }
}
