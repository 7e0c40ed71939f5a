//! Reads the size and the write counters of the SD card.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The kernel counts in this unit, whatever the sectors of the card are.
const SECTOR_BYTES: u64 = 512;
/// How often a card's size can be written. SD cards do not report their wear, so this is an assumption: flash for 1,000
/// erase cycles, and a write amplification of 10 for the small writes of databases and logs.
const ASSUMED_FULL_WRITES: u64 = 100;
const MIN_LIFETIME_DAYS: u64 = 2 * 365;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SdCard {
    /// Such as `/dev/mmcblk0`.
    pub device_path: String,
    pub has_data_directory: bool,
    /// `MAJOR:MINOR`.
    pub(crate) device_number: String,
    pub(crate) capacity_bytes: u64,
    /// Since the boot.
    pub(crate) written_bytes: u64,
}

impl SdCard {
    /// Returns `None` for a machine without an SD card. An eMMC chip does not count, because it reports its real wear.
    pub fn find(sysfs: &Path, data_dir: &Path) -> Option<Self> {
        sys::list_directory(&sysfs.join("block")).iter().find_map(|disk| Self::read(sysfs, disk, data_dir))
    }

    fn read(sysfs: &Path, disk: &Path, data_dir: &Path) -> Option<Self> {
        let read_word = |file: &str, index: usize| {
            Some(fs::read_to_string(disk.join(file)).ok()?.split_whitespace().nth(index)?.to_owned())
        };
        let read_sectors =
            |file, index| read_word(file, index)?.parse::<u64>().ok()?.checked_mul(SECTOR_BYTES);
        let find_device = |number: &str| fs::canonicalize(sysfs.join("dev/block").join(number)).ok();
        if read_word("device/type", 0)? != "SD" {
            return None;
        }
        let device_number = read_word("dev", 0)?;
        let directory = find_device(&device_number)?;
        let data_partition = find_device(&read_device_number(data_dir)?);
        Some(Self {
            device_path: format!("/dev/{}", directory.file_name()?.to_str()?),
            has_data_directory: data_partition.is_some_and(|partition| partition.starts_with(&directory)),
            device_number,
            capacity_bytes: read_sectors("size", 0)?,
            written_bytes: read_sectors("stat", 6)?,
        })
    }

    pub(crate) fn endurance_bytes(&self) -> u64 {
        self.capacity_bytes * ASSUMED_FULL_WRITES
    }

    pub(crate) fn daily_limit_bytes(&self) -> u64 {
        self.endurance_bytes() / MIN_LIFETIME_DAYS
    }

    /// Returns the bytes that a cgroup of version 2 has written to this card.
    pub(crate) fn read_cgroup_writes(&self, cgroup: &Path) -> Option<u64> {
        let text = fs::read_to_string(cgroup.join("io.stat")).ok()?;
        let line = text.lines().find(|line| line.split(' ').next() == Some(&self.device_number))?;
        line.split(' ').find_map(|field| field.strip_prefix("wbytes="))?.parse().ok()
    }
}

fn read_device_number(file: &Path) -> Option<String> {
    let device = fs::metadata(file).ok()?.dev();
    Some(format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_sd_cards_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let (sysfs, disk) = (directory.path(), directory.path().join("block/mmcblk0"));
        for path in [disk.join("device"), disk.join("mmcblk0p4"), sysfs.join("dev/block")] {
            fs::create_dir_all(path).unwrap();
        }
        for (file, text) in [("dev", "179:0\n"), ("size", "62500000\n"), ("stat", "  1 2 3 4 5 6 10 8\n")] {
            fs::write(disk.join(file), text).unwrap();
        }
        symlink(&disk, sysfs.join("dev/block/179:0")).unwrap();
        let find_with_type = |text| {
            fs::write(disk.join("device/type"), text).unwrap();
            SdCard::find(sysfs, sysfs)
        };
        // An SSD has the SCSI type 0.
        assert_eq!([find_with_type("0\n"), find_with_type("MMC\n")], [None, None]);
        let card = find_with_type("SD\n").unwrap();
        assert_eq!((card.written_bytes, card.daily_limit_bytes() / 1_000_000), (5120, 4383));
        assert!(!card.has_data_directory);
        let data_device = sysfs.join("dev/block").join(read_device_number(sysfs).unwrap());
        symlink(disk.join("mmcblk0p4"), data_device).unwrap();
        assert!(find_with_type("SD\n").unwrap().has_data_directory);
    }
}
