//! Arithmetic on bytes and inodes together.

use sys::DiskUsage;

pub const fn one_file(bytes: u64) -> DiskUsage {
    DiskUsage { bytes, inodes: 1 }
}

/// Returns by how much `usage` exceeds `limit`.
pub fn usage_beyond(usage: DiskUsage, limit: DiskUsage) -> DiskUsage {
    DiskUsage {
        bytes: usage.bytes.saturating_sub(limit.bytes),
        inodes: usage.inodes.saturating_sub(limit.inodes),
    }
}

pub(crate) fn divide(usage: DiskUsage, divisor: u64) -> DiskUsage {
    DiskUsage { bytes: usage.bytes / divisor, inodes: usage.inodes / divisor }
}
