//! Measures how much of the disk a volume uses.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use volume_copy::SourceTree;

use crate::guards::lock;
use crate::quota::read_quota;

const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// A volume is measured for at most the time divided by this number.
const REFRESH_TIME_DIVISOR: u32 = 100;
/// The usage of a volume is dropped if it was not measured for this long.
const MAX_IDLE_TIME: Duration = Duration::from_secs(24 * 3600);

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
    let mut linked_inodes = HashSet::new();
    SourceTree::open(path)?.walk(|entry| {
        if entry.status.stx_nlink <= 1 || linked_inodes.insert(entry.status.stx_ino) {
            bytes.used += entry.status.stx_blocks * 512;
            inodes.used += 1;
        }
        Ok(())
    })?;
    Ok(DirectoryUsage { bytes, inodes })
}

#[derive(Debug)]
struct CachedUsage {
    usage: Option<DirectoryUsage>,
    /// `None` during a measurement.
    due_at: Option<Instant>,
}

/// A node whose metrics are not read measures nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct UsageCache(Arc<Mutex<HashMap<PathBuf, CachedUsage>>>);

impl UsageCache {
    pub(crate) fn get_and_refresh(&self, path: &Path) -> Option<DirectoryUsage> {
        let (mut entries, now) = (lock(&self.0), Instant::now());
        entries.retain(|_, entry| entry.due_at.is_none_or(|time| now < time + MAX_IDLE_TIME));
        let entry = entries.entry(path.to_owned()).or_insert(CachedUsage { usage: None, due_at: Some(now) });
        if entry.due_at.is_some_and(|time| time <= now) {
            let (cache, path) = (self.clone(), path.to_owned());
            let measure = move || {
                let usage = measure_directory(&path).ok();
                let due_at =
                    Some(Instant::now() + MIN_REFRESH_INTERVAL.max(now.elapsed() * REFRESH_TIME_DIVISOR));
                lock(&cache.0).insert(path, CachedUsage { usage, due_at });
            };
            if sys::spawn_at_low_priority("volume-usage", measure).is_ok() {
                entry.due_at = None;
            }
        }
        entry.usage
    }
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
