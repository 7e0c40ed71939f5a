//! Determines which disk the firmware has booted.
//!
//! Disks that were flashed from one image have the same labels and IDs, so their content cannot tell. The
//! bootloader of a Pi 4 or 5 names the kind of disk in the device tree. Older boards always boot from the SD
//! card if they can.

use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

/// How long a boot of unknown source waits for the SD card before it accepts another disk.
const CARD_DETECTION_TIME: Duration = Duration::from_secs(3);
/// Chips without a bootloader in an EEPROM. Their boot mode is not used, because their first boot stage can
/// be on an SD card while the system is on a USB disk.
const CHIPS_WITHOUT_EEPROM: [&[u8]; 2] = [b"brcm,bcm2836", b"brcm,bcm2837"];

/// How a disk is connected. The order is that of the search if the boot source is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskKind {
    /// An SD card, or the eMMC of a Compute Module.
    SdCard,
    Nvme,
    Usb,
    Other,
}

impl fmt::Display for DiskKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SdCard => "SD card",
            Self::Nvme => "NVMe disk",
            Self::Usb => "USB disk",
            Self::Other => "disk",
        })
    }
}

/// A whole disk that the kernel has detected.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DetectedDisk {
    pub kind: DiskKind,
    /// The name in `/dev`.
    pub name: String,
}

/// What is known about the disk that was booted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootSource {
    /// `bramble.card=` of the kernel's command line.
    Named(String),
    /// The kind of disk that the bootloader reports.
    Reported(DiskKind),
    Unknown {
        has_card_slot: bool,
    },
}

impl BootSource {
    /// `sysfs` is the mount point of sysfs, and `disk_name` the value of `bramble.card=`.
    pub fn detect(sysfs: &Path, disk_name: Option<&str>) -> Self {
        if let Some(name) = disk_name {
            return Self::Named(name.to_owned());
        }
        match read_boot_mode(&sysfs.join("firmware/devicetree/base")) {
            // The values are those of the bootloader's setting BOOT_ORDER.
            Some(1) => Self::Reported(DiskKind::SdCard),
            Some(4 | 5) => Self::Reported(DiskKind::Usb),
            Some(6) => Self::Reported(DiskKind::Nvme),
            _ => {
                let hosts = fs::read_dir(sysfs.join("class/mmc_host"));
                Self::Unknown { has_card_slot: hosts.is_ok_and(|mut hosts| hosts.next().is_some()) }
            }
        }
    }

    /// Returns true if `disk` can be the booted one, after the search has lasted for `elapsed`.
    pub fn accepts(&self, disk: &DetectedDisk, elapsed: Duration) -> bool {
        match self {
            Self::Named(name) => disk.name == *name,
            Self::Reported(kind) => disk.kind == *kind,
            Self::Unknown { has_card_slot } => {
                disk.kind == DiskKind::SdCard || !has_card_slot || elapsed >= CARD_DETECTION_TIME
            }
        }
    }

    /// Returns the error message for a search in which none of `disks` was the booted one.
    pub fn describe_missing_disk(&self, disks: &[DetectedDisk]) -> String {
        let problem = match self {
            Self::Named(name) => format!("bramble.card= names {name}, which is not a Bramble card"),
            Self::Reported(kind) => format!("found no {kind} with Bramble, although the firmware booted one"),
            Self::Unknown { .. } => "found no Bramble card".to_owned(),
        };
        let names: Vec<&str> = disks.iter().map(|disk| disk.name.as_str()).collect();
        format!(
            "{problem}; available disks: {}",
            if names.is_empty() { "none".to_owned() } else { names.join(" ") }
        )
    }
}

fn read_boot_mode(device_tree: &Path) -> Option<u32> {
    let compatible = fs::read(device_tree.join("compatible")).ok()?;
    if compatible.split(|byte| *byte == 0).any(|name| CHIPS_WITHOUT_EEPROM.contains(&name)) {
        return None;
    }
    let cell = fs::read(device_tree.join("chosen/bootloader/boot-mode")).ok()?;
    Some(u32::from_be_bytes(cell.try_into().ok()?))
}

/// Lists the disks in the order of the search, without partitions and virtual devices.
pub fn list_disks(sysfs: &Path) -> Vec<DetectedDisk> {
    let Ok(entries) = fs::read_dir(sysfs.join("class/block")) else { return Vec::new() };
    let mut disks: Vec<DetectedDisk> = entries
        .flatten()
        .filter(|entry| !entry.path().join("partition").exists())
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some(DetectedDisk { kind: disk_kind(&name, &fs::read_link(entry.path()).ok()?), name })
        })
        .filter(|disk| !["loop", "ram", "zram", "dm-"].iter().any(|prefix| disk.name.starts_with(prefix)))
        .collect();
    disks.sort();
    disks
}

/// `device_path` is the disk's path below `/sys/devices`, which contains its bus, such as `usb2`.
fn disk_kind(name: &str, device_path: &Path) -> DiskKind {
    let is_usb_bus = |part: &str| part.strip_prefix("usb").is_some_and(|number| number.parse::<u8>().is_ok());
    if device_path.iter().filter_map(|part| part.to_str()).any(is_usb_bus) {
        DiskKind::Usb
    } else if name.starts_with("mmcblk") {
        DiskKind::SdCard
    } else if name.starts_with("nvme") {
        DiskKind::Nvme
    } else {
        DiskKind::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tempfile::TempDir;

    const PI_3: &[u8] = b"raspberrypi,3-model-b-plus\0brcm,bcm2837\0";
    const PI_4: &[u8] = b"raspberrypi,4-model-b\0brcm,bcm2711\0";
    const PI_5: &[u8] = b"raspberrypi,5-model-b\0brcm,bcm2712\0";

    /// Creates the sysfs of a board with an SD card, a SATA disk, a USB disk and an NVMe disk.
    fn create_sysfs(compatible: &[u8], boot_mode: &[u8]) -> TempDir {
        let sysfs = tempfile::tempdir().unwrap();
        let tree = sysfs.path().join("firmware/devicetree/base");
        for directory in ["class/block", "class/mmc_host/mmc0", "firmware/devicetree/base/chosen/bootloader"]
        {
            fs::create_dir_all(sysfs.path().join(directory)).unwrap();
        }
        fs::write(tree.join("compatible"), compatible).unwrap();
        fs::write(tree.join("chosen/bootloader/boot-mode"), boot_mode).unwrap();
        for device in [
            "pci0000:00/0000:01:00.0/ata1/host0/target0:0:0/0:0:0:0/block/sda",
            "pci0000:00/0000:02:00.0/usb2/2-1/2-1:1.0/host1/target1:0:0/1:0:0:0/block/sdb",
            "pci0000:00/0000:03:00.0/nvme/nvme0/nvme0n1",
            "platform/fe340000.mmc/mmc_host/mmc0/mmc0:aaaa/block/mmcblk0",
            "platform/fe340000.mmc/mmc_host/mmc0/mmc0:aaaa/block/mmcblk0/mmcblk0p1",
            "virtual/block/loop0",
        ] {
            fs::create_dir_all(sysfs.path().join("devices").join(device)).unwrap();
            let link = sysfs.path().join("class/block").join(device.rsplit('/').next().unwrap());
            std::os::unix::fs::symlink(Path::new("../../devices").join(device), link).unwrap();
        }
        fs::write(sysfs.path().join("class/block/mmcblk0p1/partition"), "1\n").unwrap();
        sysfs
    }

    fn accepted_disks(sysfs: &TempDir, disk_name: Option<&str>, seconds: u64) -> Vec<String> {
        let source = BootSource::detect(sysfs.path(), disk_name);
        let disks = list_disks(sysfs.path()).into_iter();
        disks
            .filter(|disk| source.accepts(disk, Duration::from_secs(seconds)))
            .map(|disk| disk.name)
            .collect()
    }

    #[test]
    fn only_the_kind_of_disk_that_the_bootloader_reports_is_accepted() {
        for (board, mode, disk) in
            [(PI_4, 1, "mmcblk0"), (PI_4, 4, "sdb"), (PI_4, 5, "sdb"), (PI_5, 6, "nvme0n1")]
        {
            let sysfs = create_sysfs(board, &[0, 0, 0, mode]);
            for seconds in [0, 60] {
                assert_eq!(accepted_disks(&sysfs, None, seconds), [disk], "boot mode {mode}");
            }
        }
    }

    #[test]
    fn sd_card_is_preferred_and_awaited_if_the_source_is_unknown() {
        // A board without an EEPROM, a boot from the network, and a property that is not one cell.
        for (board, mode) in [(PI_3, &[0, 0, 0, 4][..]), (PI_4, &[0, 0, 0, 2]), (PI_4, &[4])] {
            let sysfs = create_sysfs(board, mode);
            assert_eq!(accepted_disks(&sysfs, None, 1), ["mmcblk0"]);
            assert_eq!(accepted_disks(&sysfs, None, 3), ["mmcblk0", "nvme0n1", "sdb", "sda"]);
        }
    }

    #[test]
    fn machine_without_a_card_slot_does_not_wait_for_a_card() {
        let sysfs = create_sysfs(b"", b"");
        fs::remove_dir_all(sysfs.path().join("firmware")).unwrap();
        fs::remove_dir(sysfs.path().join("class/mmc_host/mmc0")).unwrap();
        fs::remove_file(sysfs.path().join("class/block/mmcblk0")).unwrap();
        assert_eq!(accepted_disks(&sysfs, None, 0), ["nvme0n1", "sdb", "sda"]);
    }

    #[test]
    fn command_line_overrides_the_bootloader() {
        assert_eq!(accepted_disks(&create_sysfs(PI_4, &[0, 0, 0, 1]), Some("sda"), 0), ["sda"]);
    }

    #[test]
    fn error_names_the_missing_disk_and_the_available_ones() {
        let card = DetectedDisk { kind: DiskKind::SdCard, name: "mmcblk0".to_owned() };
        assert_eq!(
            BootSource::Reported(DiskKind::Usb).describe_missing_disk(&[card]),
            "found no USB disk with Bramble, although the firmware booted one; available disks: mmcblk0"
        );
    }
}
