//! Finds the disk of the booted system and grows its data partition to the size of the disk.

use std::fs::{File, OpenOptions};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::boot_source::{BootSource, list_disks};
use crate::disk_layout::{
    BOOT_PARTITION, DATA_PARTITION, Ext4Superblock, MasterBootRecord, SECTOR_SIZE, SUPERBLOCK_OFFSET,
    has_boot_label, is_bramble_card, partition_device_name,
};
use crate::{ioctl, kernel_log, problem_report};

/// A USB disk can take several seconds to appear.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SYSFS: &str = "/sys";

/// The card or other disk with the booted system.
#[derive(Debug)]
pub struct BootDisk {
    name: String,
    /// The whole disk, open for reading and writing.
    pub file: File,
    mbr: MasterBootRecord,
}

impl BootDisk {
    /// Waits for the disk that was booted, or for `disk_name`. Its boot partition gets the problem report.
    pub fn find(disk_name: Option<&str>) -> Result<Self> {
        let start = Instant::now();
        loop {
            // The driver of the card slot can finish its probe during the search.
            let source = BootSource::detect(Path::new(SYSFS), disk_name);
            let (disks, elapsed) = (list_disks(Path::new(SYSFS)), start.elapsed());
            let candidates = disks.iter().filter(|disk| source.accepts(disk, elapsed));
            let mut cards = candidates.filter_map(|disk| Self::open(&disk.name));
            if let Some(card) = cards.next() {
                if let Some(other) = cards.next() {
                    kernel_log::log_error(&format!(
                        "{} and {} are both Bramble cards, and the firmware does not report which one it \
                         booted: remove one",
                        card.name, other.name
                    ));
                }
                problem_report::set_partition(card.partition_device(BOOT_PARTITION));
                return Ok(card);
            }
            if elapsed > DISK_TIMEOUT {
                // A card whose other partitions were changed still has its boot partition. If `disk_name` is
                // wrong, the user looks for the report on the disk that the firmware booted.
                let firmware_source = BootSource::detect(Path::new(SYSFS), None);
                let booted_disks = disks.iter().filter(|disk| firmware_source.accepts(disk, elapsed));
                let mut partitions = booted_disks.map(|disk| partition_device(&disk.name, BOOT_PARTITION));
                if let Some(device) = partitions.find(|device| is_boot_partition(device)) {
                    problem_report::set_partition(device);
                }
                bail!(source.describe_missing_disk(&disks));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The disk's name in `/dev`.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn open(name: &str) -> Option<Self> {
        let file = OpenOptions::new().read(true).write(true).open(Path::new("/dev").join(name)).ok()?;
        let table = read_bramble_mbr(&file)?;
        let card = Self { name: name.to_owned(), file, mbr: table };
        // The device nodes of the partitions appear shortly after that of the disk.
        (BOOT_PARTITION..=DATA_PARTITION).all(|number| card.partition_device(number).exists()).then_some(card)
    }

    pub fn partition_device(&self, number: u8) -> PathBuf {
        partition_device(&self.name, number)
    }

    /// Extends the data partition to the end of the disk. No partition of the disk may be mounted.
    pub fn grow_data_partition(&mut self) -> Result<()> {
        let sectors = self.file.seek(SeekFrom::End(0)).context("the card's size")? / SECTOR_SIZE;
        let Some(grown_mbr) = self.mbr.with_grown_data_partition(sectors) else { return Ok(()) };
        let data = grown_mbr.partition(DATA_PARTITION);
        kernel_log::log_notice(&format!(
            "growing the data partition to {} MiB",
            u64::from(data.sectors) * SECTOR_SIZE / (1 << 20)
        ));
        self.file.write_all_at(grown_mbr.as_bytes(), 0).context("writing the partition table")?;
        self.file.sync_all().context("writing the partition table")?;
        ioctl::resize_partition(
            &self.file,
            DATA_PARTITION,
            u64::from(data.start) * SECTOR_SIZE,
            u64::from(data.sectors) * SECTOR_SIZE,
        )
        .context("telling the kernel the new size of the data partition")?;
        self.mbr = grown_mbr;
        Ok(())
    }

    /// Returns the number of blocks to which the data file system can grow, or `None` if it fills its
    /// partition.
    pub fn grown_data_block_count(&self) -> Option<u64> {
        let data = self.mbr.partition(DATA_PARTITION);
        read_ext4_superblock(&self.file, u64::from(data.start) * SECTOR_SIZE)?
            .grown_block_count(u64::from(data.sectors) * SECTOR_SIZE)
    }
}

fn partition_device(disk: &str, number: u8) -> PathBuf {
    Path::new("/dev").join(partition_device_name(disk, number))
}

fn is_boot_partition(device: &Path) -> bool {
    let mut sector = [0; 512];
    File::open(device).and_then(|file| file.read_exact_at(&mut sector, 0)).is_ok() && has_boot_label(&sector)
}

fn read_bramble_mbr(disk: &File) -> Option<MasterBootRecord> {
    let mut sector = [0; 512];
    disk.read_exact_at(&mut sector, 0).ok()?;
    let table = MasterBootRecord::parse(&sector)?;
    disk.read_exact_at(&mut sector, u64::from(table.partition(BOOT_PARTITION).start) * SECTOR_SIZE).ok()?;
    let data = read_ext4_superblock(disk, u64::from(table.partition(DATA_PARTITION).start) * SECTOR_SIZE);
    is_bramble_card(&sector, data.as_ref()).then_some(table)
}

fn read_ext4_superblock(disk: &File, partition_start: u64) -> Option<Ext4Superblock> {
    let mut raw = [0; 1024];
    disk.read_exact_at(&mut raw, partition_start + SUPERBLOCK_OFFSET).ok()?;
    Ext4Superblock::parse(&raw)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_of_zeros_is_not_a_bramble_card() {
        let file = tempfile::tempfile().unwrap();
        assert_eq!(read_bramble_mbr(&file), None);
        file.set_len(1 << 20).unwrap();
        assert_eq!(read_bramble_mbr(&file), None);
    }
}
