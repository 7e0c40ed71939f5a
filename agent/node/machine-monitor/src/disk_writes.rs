//! Reads how much is written to the card, because writes wear it out.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sys::list_directory;

use crate::sensors::read_text;

/// The kernel counts in this unit, whatever the sectors of the disk are.
const SECTOR_BYTES: u64 = 512;

/// The writes to a whole disk since the boot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskWrites {
    /// Such as `mmcblk0`.
    pub disk: String,
    pub bytes: u64,
}

/// Reads the counter of the SD card or eMMC chip. Without one, reads that of the disk with `data_dir`.
pub(crate) fn read_disk_writes(system_root: &Path, data_dir: &Path) -> Option<DiskWrites> {
    let disk_name = |disk: &Path| Some(disk.file_name()?.to_str()?.to_owned());
    let is_card = |disk: &PathBuf| disk_name(disk).is_some_and(|name| name.starts_with("mmcblk"));
    let card = list_directory(&system_root.join("sys/block")).into_iter().find(is_card);
    let disk = card.or_else(|| find_disk(system_root, data_dir))?;
    let sectors: u64 = read_text(&disk.join("stat"))?.split_whitespace().nth(6)?.parse().ok()?;
    Some(DiskWrites { disk: disk_name(&disk)?, bytes: sectors.saturating_mul(SECTOR_BYTES) })
}

/// Returns the directory in `/sys` of the disk with a file.
fn find_disk(system_root: &Path, file: &Path) -> Option<PathBuf> {
    let device = fs::metadata(file).ok()?.dev();
    let link = format!("sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let directory = fs::canonicalize(system_root.join(link)).ok()?;
    if directory.join("partition").exists() {
        directory.parent().map(Path::to_owned)
    } else {
        Some(directory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn card_is_preferred_to_the_disk_with_the_state() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let add_disk = |name: &str, sectors: u64| {
            let disk = root.join("sys/block").join(name);
            fs::create_dir_all(disk.join("p1")).unwrap();
            fs::write(disk.join("p1/partition"), "1").unwrap();
            fs::write(disk.join("stat"), format!("  1 2 3 4 5 6 {sectors} 8 9 10 11\n")).unwrap();
        };
        add_disk("sda", 10);
        assert_eq!(read_disk_writes(root, root), None);
        let device = fs::metadata(root).unwrap().dev();
        let link = format!("sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        fs::create_dir_all(root.join("sys/dev/block")).unwrap();
        std::os::unix::fs::symlink(root.join("sys/block/sda/p1"), root.join(link)).unwrap();
        assert_eq!(read_disk_writes(root, root), Some(DiskWrites { disk: "sda".into(), bytes: 5120 }));
        add_disk("mmcblk0", 2);
        add_disk("mmcblk0boot0", 0);
        assert_eq!(read_disk_writes(root, root), Some(DiskWrites { disk: "mmcblk0".into(), bytes: 1024 }));
    }
}
