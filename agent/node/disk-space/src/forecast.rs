//! Predicts whether a file system will soon be full.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use crate::registration::registered_storage;

/// A large disk gets a warning below this free space. A small disk gets it at a fifth of its size.
pub const LOW_FREE_BYTES: u64 = 2 << 30;
/// Pods are evicted when a twentieth of the inodes is free.
pub(crate) const LOW_INODES_DIVISOR: u64 = 10;
/// The space has to shrink in this many periods in a row, so that one large download is no trend.
const TREND_PERIODS: usize = 4;
/// The lengths of the periods, for a runaway log and for growing data.
const PERIOD_LENGTHS: [Duration; 3] =
    [Duration::from_secs(120), Duration::from_secs(3600), Duration::from_secs(12 * 3600)];
/// A trend counts if it fills the disk within this many periods.
const FORECAST_PERIODS: u64 = 24;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceLevel {
    pub capacity_bytes: u64,
    pub free_bytes: u64,
    /// The unused images, which are removed automatically when their space is needed.
    pub cache_bytes: u64,
    /// Pods are evicted below this free space.
    pub eviction_bytes: u64,
    /// It is 0 if the file system has no limit.
    pub inodes: u64,
    pub free_inodes: u64,
}

impl SpaceLevel {
    /// Blocks. In a directory with a project quota, the kernel reports the quota as the size.
    pub fn read(path: &Path) -> io::Result<Self> {
        let disk = rustix::fs::statvfs(path)?;
        Ok(Self {
            capacity_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
            inodes: disk.f_files,
            free_inodes: disk.f_ffree,
            ..Self::default()
        })
    }

    /// Returns the free space below which the disk is about to run full.
    pub(crate) fn low_bytes(&self) -> u64 {
        match self.eviction_bytes {
            0 => LOW_FREE_BYTES.min(self.capacity_bytes / 10),
            eviction_bytes => LOW_FREE_BYTES.min(self.capacity_bytes / 5).max(eviction_bytes / 4 * 5),
        }
    }

    /// Measures a disk of the kubelet. Returns `None` if that fails, or while it is unknown which images are in use.
    pub async fn measure_node_disk(path: &Path) -> Option<Self> {
        let ((storage, _), disk) = (registered_storage()?, path.to_owned());
        let cache_bytes = storage.measure_unused_images(path).await?;
        sys::run_blocking(move || {
            let level = Self::read(&disk).ok()?;
            Some(Self {
                cache_bytes,
                eviction_bytes: storage.eviction_threshold(&disk, level.capacity_bytes),
                ..level
            })
        })
        .await
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceShortage {
    FewBytes,
    FewInodes,
    FullIn(Duration),
}

/// The recent levels of one file system.
#[derive(Debug, Default)]
pub struct SpaceForecast {
    /// The times and the usable bytes for each of [`PERIOD_LENGTHS`], oldest first.
    samples: [VecDeque<(Duration, u64)>; 3],
    has_shortage: bool,
}

impl SpaceForecast {
    /// `now` is a monotonic time.
    pub fn add_level(&mut self, level: SpaceLevel, now: Duration) -> Option<SpaceShortage> {
        // Without the margin, a level near a limit would begin and end the shortage again and again.
        let margin = u64::from(self.has_shortage);
        let is_below = |value: u64, limit: u64| value < limit + margin * (limit / 8);
        let free_bytes = level.free_bytes.saturating_add(level.cache_bytes);
        let usable_bytes = free_bytes.saturating_sub(level.eviction_bytes);
        let trends = self.samples.iter_mut().zip(PERIOD_LENGTHS).filter_map(|(samples, period)| {
            if samples.back().is_none_or(|(time, _)| now >= *time + period) {
                samples.push_back((now, usable_bytes));
            }
            if samples.len() > TREND_PERIODS + 1 {
                samples.pop_front();
            }
            let losses = samples.iter().zip(samples.iter().skip(1)).map(|(a, b)| a.1.saturating_sub(b.1));
            let periods = usable_bytes.checked_div(losses.min()?)?;
            (samples.len() > TREND_PERIODS && is_below(periods, FORECAST_PERIODS))
                .then(|| period * (periods as u32 + 1))
        });
        let time_left = trends.min();
        let low_bytes = level.low_bytes();
        let shortage = if is_below(free_bytes, low_bytes) {
            Some(SpaceShortage::FewBytes)
        } else if is_below(level.free_inodes, level.inodes / LOW_INODES_DIVISOR) {
            Some(SpaceShortage::FewInodes)
        } else {
            time_left.map(SpaceShortage::FullIn)
        };
        self.has_shortage = shortage.is_some();
        shortage
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn card(free_mib: u64) -> SpaceLevel {
        SpaceLevel {
            capacity_bytes: 32 << 30,
            free_bytes: free_mib << 20,
            eviction_bytes: 1280 << 20,
            ..SpaceLevel::default()
        }
    }

    #[test]
    fn warning_comes_before_evictions_and_ends_with_a_margin() {
        let mut forecast = SpaceForecast::default();
        for (level, expected) in [
            (card(2100), None),
            (card(2000), Some(SpaceShortage::FewBytes)),
            (card(2100), Some(SpaceShortage::FewBytes)),
            (SpaceLevel { cache_bytes: 1 << 30, ..card(1500) }, None),
            (SpaceLevel { inodes: 1000, free_inodes: 90, ..card(9000) }, Some(SpaceShortage::FewInodes)),
        ] {
            assert_eq!(forecast.add_level(level, Duration::ZERO), expected, "{level:?}");
        }
    }

    #[test]
    fn only_steady_growth_is_a_trend() {
        let first_warning = |free_mib: fn(u64) -> u64| {
            let mut forecast = SpaceForecast::default();
            (0..5000).find(|minute| {
                forecast.add_level(card(free_mib(*minute)), Duration::from_secs(minute * 60)).is_some()
            })
        };
        assert_eq!(first_warning(|minute| 20_000 - minute * 500), Some(8));
        assert_eq!(first_warning(|minute| 20_000 - minute * 2), Some(48 * 60));
        assert_eq!(first_warning(|minute| 20_000 - minute / 10), None);
        assert_eq!(first_warning(|minute| 20_000 - minute.min(5) * 3000), None);
    }
}
