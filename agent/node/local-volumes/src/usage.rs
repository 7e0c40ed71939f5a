//! Measures how much of the disk a volume uses.

use std::fs::File;
use std::io;
use std::path::Path;

use crate::quota::read_quota;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageAmounts {
    pub capacity: u64,
    pub used: u64,
    pub available: u64,
}

/// Without a size limit, the capacity is that of the file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectoryUsage {
    pub bytes: UsageAmounts,
    pub inodes: UsageAmounts,
}

impl DirectoryUsage {
    pub(crate) fn used(self) -> sys::DiskUsage {
        sys::DiskUsage { bytes: self.bytes.used, inodes: self.inodes.used }
    }
}

pub(crate) fn measure_directory(path: &Path) -> io::Result<DirectoryUsage> {
    let directory = File::open(path)?;
    let disk = rustix::fs::fstatvfs(&directory)?;
    let mut bytes = UsageAmounts {
        capacity: disk.f_blocks * disk.f_frsize,
        used: 0,
        available: disk.f_bavail * disk.f_frsize,
    };
    let mut inodes = UsageAmounts { capacity: disk.f_files, used: 0, available: disk.f_favail };
    if let Some(quota) = read_quota(&directory) {
        let limit = |amounts: UsageAmounts, capacity: u64, used| UsageAmounts {
            capacity,
            used,
            available: amounts.available.min(capacity.saturating_sub(used)),
        };
        let bytes = limit(bytes, quota.limit_bytes(), quota.used_bytes);
        return Ok(DirectoryUsage { bytes, inodes: limit(inodes, quota.inode_limit, quota.used_inodes) });
    }
    // The path of a volume can be a symbolic link to a directory on another disk.
    let usage = sys::measure_disk_usage(&[path.canonicalize()?]);
    (bytes.used, inodes.used) = (usage.bytes, usage.inodes);
    Ok(DirectoryUsage { bytes, inodes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_links_count_once_and_symbolic_links_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("file"), vec![1; 1 << 20]).unwrap();
        std::fs::hard_link(directory.path().join("file"), directory.path().join("link")).unwrap();
        std::os::unix::fs::symlink("/usr", directory.path().join("usr")).unwrap();
        let usage = measure_directory(directory.path()).unwrap();
        assert!((1 << 20..3 << 19).contains(&usage.bytes.used) && usage.inodes.used == 3, "{usage:?}");
    }
}
