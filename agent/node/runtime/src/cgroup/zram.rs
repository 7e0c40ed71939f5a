//! The machine's swap, if all of it is compressed memory.

use std::fs;
use std::path::{Path, PathBuf};

/// Why a machine cannot compress the memory of pods.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompressionObstacle {
    #[error("the machine has no swap in zram")]
    NoSwap,
    #[error("the machine swaps to {0}")]
    DiskSwap(String),
    #[error("zram writes pages to a backing device")]
    BackingDevice,
    #[error("the kernel lacks memory.reclaim of cgroup v2, pressure information or the statistics of zram")]
    Kernel,
    #[error("the node runs in a cgroup with a memory limit")]
    LimitedCgroup,
}

/// The content of all zram devices that are used for swap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ZramUsage {
    pub original_bytes: u64,
    pub compressed_bytes: u64,
    /// Includes the gaps that freed pages have left. The kernel charges this memory to no cgroup.
    pub memory_bytes: u64,
}

impl ZramUsage {
    /// True if pages were added, and shrank by less than a fifth.
    pub(super) fn has_stored_incompressible_pages_since(self, before: Self) -> bool {
        let original_bytes = self.original_bytes.saturating_sub(before.original_bytes);
        self.compressed_bytes.saturating_sub(before.compressed_bytes) > original_bytes / 5 * 4
    }
}

#[derive(Debug)]
pub(super) struct ZramSwap {
    sysfs_dirs: Vec<PathBuf>,
    pub size_bytes: u64,
    /// The unused swap space at the time of the detection.
    pub free_bytes: u64,
}

impl ZramSwap {
    /// Fails if the machine has no swap, or if a swapped page could reach a disk. `root` contains `proc` and `sys`.
    pub(super) fn detect(root: &Path) -> Result<Self, CompressionObstacle> {
        let mut swap = Self { sysfs_dirs: Vec::new(), size_bytes: 0, free_bytes: 0 };
        for line in fs::read_to_string(root.join("proc/swaps")).unwrap_or_default().lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let [path, _, size_kib, used_kib, ..] = fields[..] else {
                return Err(CompressionObstacle::Kernel);
            };
            let number =
                path.strip_prefix("/dev/zram").ok_or_else(|| CompressionObstacle::DiskSwap(path.into()))?;
            let dir = root.join(format!("sys/block/zram{number}"));
            // A kernel that cannot write zram's pages to a disk lacks this file.
            let backing_device = sys::ignore_missing(fs::read_to_string(dir.join("backing_dev")));
            if !backing_device.is_ok_and(|device| device.is_none_or(|device| device.trim() == "none")) {
                return Err(CompressionObstacle::BackingDevice);
            }
            let [size_kib, used_kib] = [size_kib, used_kib].map(|kib| kib.parse::<u64>().unwrap_or_default());
            swap.size_bytes += size_kib << 10;
            swap.free_bytes += size_kib.saturating_sub(used_kib) << 10;
            swap.sysfs_dirs.push(dir);
        }
        if swap.sysfs_dirs.is_empty() {
            return Err(CompressionObstacle::NoSwap);
        }
        swap.read_usage().map(|_| swap).ok_or(CompressionObstacle::Kernel)
    }

    pub(super) fn read_usage(&self) -> Option<ZramUsage> {
        let mut usage = ZramUsage::default();
        for dir in &self.sysfs_dirs {
            let text = fs::read_to_string(dir.join("mm_stat")).ok()?;
            let mut numbers = text.split_whitespace().map_while(|field| field.parse::<u64>().ok());
            usage.original_bytes += numbers.next()?;
            usage.compressed_bytes += numbers.next()?;
            usage.memory_bytes += numbers.next()?;
        }
        Some(usage)
    }

    /// Frees the gaps that an ended pod has left, because the kernel does not report them as available memory.
    pub(super) fn compact_if_fragmented(&self) {
        if self.read_usage().is_some_and(|usage| usage.compressed_bytes < usage.memory_bytes / 10 * 9) {
            for dir in &self.sysfs_dirs {
                // If sysfs is read-only, the kernel still compacts when it runs out of memory.
                let _ = fs::write(dir.join("compact"), "1");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_added_pages_decide_whether_data_is_incompressible() {
        let usage = |original_bytes, compressed_bytes| ZramUsage {
            original_bytes,
            compressed_bytes,
            memory_bytes: 0,
        };
        let before = usage(9000, 1000);
        assert!(usage(10_000, 1801).has_stored_incompressible_pages_since(before));
        for after in [usage(10_000, 1800), before, usage(8000, 900)] {
            assert!(!after.has_stored_incompressible_pages_since(before), "{after:?}");
        }
    }
}
