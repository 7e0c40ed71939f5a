//! The free bytes and inodes of a file system, the levels at which the node acts, and the volume that is to blame.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use sys::DiskUsage;

use crate::forecast::{LOW_INODES_DIVISOR, SpaceLevel};
use crate::registration::registered_storage;
use crate::usage::{divide, usage_beyond};

/// The agent's own writes stay away from the eviction threshold by the disk's size divided by this number.
const MARGIN_DIVISOR: u64 = 32;
const MAX_MARGIN_BYTES: u64 = 256 << 20;
/// Pods are evicted when a twentieth of the inodes is free.
const RESERVED_INODES_DIVISOR: u64 = 16;
/// Volumes are measured again when the disk has lost its reserve divided by this number, which is 32 MiB on a card.
const GROWTH_STEP_DIVISOR: u64 = 48;
/// A volume is to blame if it has taken at least the lost space divided by this number.
const BLAMED_SHARE_DIVISOR: u64 = 4;
/// A claim allows one file for each of this many bytes, as its project quota does.
const BYTES_PER_CLAIMED_INODE: u64 = 4096;

/// Identifies the file system of a path. Blocks.
pub fn device_of(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.dev())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FreeSpace {
    pub capacity_bytes: u64,
    pub free: DiskUsage,
    /// What the agent's own writes leave free.
    pub reserved: DiskUsage,
    /// Below this level, the disk runs short. It is at least `reserved`.
    pub low: DiskUsage,
    pub has_eviction_threshold: bool,
}

impl FreeSpace {
    /// Blocks. The path must not be in a volume with a size limit.
    pub fn read(path: &Path) -> io::Result<Self> {
        let level = SpaceLevel::read(path)?;
        let threshold =
            registered_storage().map(|(storage, _)| storage.eviction_threshold(path, level.capacity_bytes));
        Ok(Self::new(SpaceLevel { eviction_bytes: threshold.unwrap_or(0), ..level }))
    }

    fn new(level: SpaceLevel) -> Self {
        let margin = (level.capacity_bytes / MARGIN_DIVISOR).min(MAX_MARGIN_BYTES);
        let reserved_bytes = level.eviction_bytes.saturating_add(margin);
        // Btrfs has no limit, and reports zero inodes.
        let free_inodes = if level.inodes == 0 { u64::MAX } else { level.free_inodes };
        Self {
            capacity_bytes: level.capacity_bytes,
            free: DiskUsage { bytes: level.free_bytes, inodes: free_inodes },
            reserved: DiskUsage { bytes: reserved_bytes, inodes: level.inodes / RESERVED_INODES_DIVISOR },
            low: DiskUsage {
                bytes: level.low_bytes().max(reserved_bytes),
                inodes: level.inodes / LOW_INODES_DIVISOR,
            },
            has_eviction_threshold: level.eviction_bytes > 0,
        }
    }

    /// Returns what has to be freed, so that `kept` is still free after `needed` was written.
    pub fn shortage(&self, needed: DiskUsage, kept: DiskUsage) -> DiskUsage {
        let (bytes, inodes) =
            (needed.bytes.saturating_add(kept.bytes), needed.inodes.saturating_add(kept.inodes));
        usage_beyond(DiskUsage { bytes, inodes }, self.free)
    }

    /// Whether `needed` can be written while `kept` stays free.
    pub fn has_room(&self, needed: DiskUsage, kept: DiskUsage) -> bool {
        self.shortage(needed, kept) == DiskUsage::default()
    }

    pub fn is_low(&self) -> bool {
        !self.has_room(DiskUsage::default(), self.low)
    }

    /// Whether the disk is so far above its low level that a stopped writer would not be stopped again at once.
    pub fn has_recovered(&self) -> bool {
        self.has_room(divide(self.low, 4), self.low)
    }

    /// Whether the node itself is about to run out of space.
    pub fn is_critical(&self) -> bool {
        !self.has_room(DiskUsage::default(), divide(self.reserved, 4))
    }
}

/// The size of a volume, and the state of its disk at that time.
#[derive(Clone, Copy, Debug)]
pub struct GrowthSample {
    pub space: FreeSpace,
    pub used: DiskUsage,
}

impl GrowthSample {
    /// Returns the space that the disk has lost since this sample. A loss that is too small to judge counts as zero.
    fn measure_loss(&self, space: &FreeSpace) -> DiskUsage {
        let (loss, step) =
            (usage_beyond(self.space.free, space.free), divide(space.reserved, GROWTH_STEP_DIVISOR));
        let count = |lost, step| if lost > step { lost } else { 0 };
        DiskUsage { bytes: count(loss.bytes, step.bytes), inodes: count(loss.inodes, step.inodes) }
    }

    /// Follows the free space, and returns whether the volume has to be measured again.
    pub fn is_outdated(&mut self, space: &FreeSpace) -> bool {
        self.space.free += usage_beyond(space.free, self.space.free);
        self.measure_loss(space) != DiskUsage::default()
    }

    /// Returns the smallest claim that the volume does not exceed.
    pub fn counted_bytes(&self) -> u64 {
        self.used.bytes.max(self.used.inodes * BYTES_PER_CLAIMED_INODE)
    }

    /// Whether the volume exceeds its claim, and has taken much of the space that the disk has lost since `earlier`.
    pub fn is_growing_beyond(&self, claimed_bytes: u64, earlier: &Self) -> bool {
        let (loss, growth) = (earlier.measure_loss(&self.space), usage_beyond(self.used, earlier.used));
        let is_to_blame = |grown, lost| lost > 0 && grown > lost / BLAMED_SHARE_DIVISOR;
        self.counted_bytes() > claimed_bytes
            && (is_to_blame(growth.bytes, loss.bytes) || is_to_blame(growth.inodes, loss.inodes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::one_file;

    fn card(free_mib: u64, free_inodes: u64) -> FreeSpace {
        let (capacity_bytes, eviction_bytes, free_bytes) = (32 << 30, 1280 << 20, free_mib << 20);
        FreeSpace::new(SpaceLevel {
            capacity_bytes,
            free_bytes,
            eviction_bytes,
            inodes: 2_000_000,
            free_inodes,
            cache_bytes: 0,
        })
    }

    fn sample(space: FreeSpace, used_mib: u64, inodes: u64) -> GrowthSample {
        GrowthSample { space, used: DiskUsage { bytes: used_mib << 20, inodes } }
    }

    #[test]
    fn room_needs_bytes_and_inodes() {
        let space = card(2536, 135_000);
        assert!(space.has_room(DiskUsage { bytes: 1000 << 20, inodes: 10_000 }, space.reserved));
        assert!(!space.has_room(one_file(1001 << 20), space.reserved));
        assert!(!space.has_room(DiskUsage { bytes: 0, inodes: 10_001 }, space.reserved));
        let btrfs =
            FreeSpace::new(SpaceLevel { capacity_bytes: 64, free_bytes: 64, ..SpaceLevel::default() });
        assert!(btrfs.has_room(DiskUsage { bytes: 1, inodes: 1 << 40 }, btrfs.reserved));
    }

    #[test]
    fn only_a_volume_that_takes_the_lost_space_beyond_its_claim_is_blamed() {
        let (earlier, claim) = (sample(card(2000, 500_000), 800, 10), 10 << 20);
        let after_writes = card(1900, 500_000);
        assert!(sample(after_writes, 900, 10).is_growing_beyond(claim, &earlier));
        assert!(!sample(after_writes, 900, 10).is_growing_beyond(1 << 30, &earlier), "within its claim");
        assert!(!sample(after_writes, 800, 10).is_growing_beyond(claim, &earlier), "idle");
        assert!(!sample(after_writes, 801, 11).is_growing_beyond(claim, &earlier), "another writer");
        assert!(
            sample(card(2000, 150_000), 800, 350_010).is_growing_beyond(1 << 30, &earlier),
            "empty files"
        );
    }

    #[test]
    fn volume_is_measured_again_only_after_the_disk_has_lost_space() {
        let mut earlier = sample(card(1800, 500_000), 0, 0);
        let results = [1790, 1760, 2000, 1960].map(|free| earlier.is_outdated(&card(free, 500_000)));
        assert_eq!(results, [false, true, false, true]);
    }
}
