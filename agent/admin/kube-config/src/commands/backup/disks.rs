//! Chooses the partition of a disk for automatic backups, and lists the connected disks.

use std::path::Path;

use anyhow::{Context, Result, bail};
use data_disk::{ConnectedDisk, DeviceContent, FileSystemIdentity, ProbedDevice};
use sys::format_size;

use crate::output::table::align_columns;

/// EFI, Microsoft's reserved partition and Windows' recovery partition, in a GPT and in an MBR.
const FIRMWARE_PARTITION_TYPES: [&str; 5] = [
    "c12a7328-f81f-11d2-ba4b-00a0c93ec93b",
    "e3c9e316-0b5c-4db8-817d-f92df00215ae",
    "de94bba4-06d1-4d40-a16a-bfd50179d6ac",
    "0xef",
    "0x27",
];
/// blkid reports a UUID for these, but Linux cannot mount them for writing.
const UNUSABLE_FORMATS: [&str; 8] =
    ["apfs", "BitLocker", "crypto_LUKS", "iso9660", "linux_raid_member", "LVM2_member", "swap", "zfs_member"];

/// Returns the UUID of the file system, because the name of a disk can change at each boot.
pub(super) async fn identify_disk(path: &Path) -> Result<String> {
    let (disk, device) = ConnectedDisk::find(path).inspect_err(|_| print_connected_disks())?;
    let (device, file_system) = choose_file_system(&disk, &device)?;
    let name = format!("{} ({})", device.path.display(), describe_content(device));
    let free_bytes = auto_backup::measure_free_space(file_system.uuid.clone()).await;
    let free_bytes = free_bytes.with_context(|| format!("cannot use {name}"))?;
    eprintln!("{name} has {} free of {}", format_size(free_bytes), format_size(device.size_bytes));
    Ok(file_system.uuid.clone())
}

/// Prints nothing without a disk. The list is only a hint, so a failure is not fatal.
pub(super) fn print_connected_disks() {
    let disks = match ConnectedDisk::list() {
        Ok(disks) if disks.is_empty() => return,
        Ok(disks) => disks,
        Err(error) => return eprintln!("Cannot list the disks: {}", sys::format_error_chain(&error)),
    };
    let rows = disks.iter().map(|disk| {
        let data = find_data_partition(disk);
        let model = disk.model.clone().unwrap_or_default();
        [disk.device.path.display().to_string(), model, format_size(data.size_bytes), describe_content(data)]
    });
    let header = ["TARGET", "MODEL", "SIZE", "CONTENT"].map(str::to_owned);
    eprintln!(
        "These disks are connected to this node:\n{}",
        align_columns([header].into_iter().chain(rows)).join("\n")
    );
}

fn describe_content(device: &ProbedDevice) -> String {
    match &device.content {
        DeviceContent::FileSystem(FileSystemIdentity { kind, label: Some(label), .. }) => {
            format!("{kind} \"{label}\"")
        }
        DeviceContent::FileSystem(file_system) => file_system.kind.clone(),
        DeviceContent::Blank => "blank".to_owned(),
        DeviceContent::Unknown => "unknown".to_owned(),
        DeviceContent::Unreadable(_) => "unreadable".to_owned(),
    }
}

/// Returns the largest partition even if it is unusable, because a small one next to it would soon be full.
fn find_data_partition(disk: &ConnectedDisk) -> &ProbedDevice {
    match disk.device.content {
        DeviceContent::FileSystem(_) => &disk.device,
        _ => disk.partitions.iter().max_by_key(|partition| partition.size_bytes).unwrap_or(&disk.device),
    }
}

fn choose_file_system<'a>(
    disk: &'a ConnectedDisk,
    named: &'a ProbedDevice,
) -> Result<(&'a ProbedDevice, &'a FileSystemIdentity)> {
    let data = find_data_partition(disk);
    let device = if named.path == disk.device.path { data } else { named };
    let path = device.path.display();
    let is_for_firmware =
        device.partition_type.as_deref().is_some_and(|kind| FIRMWARE_PARTITION_TYPES.contains(&kind));
    match &device.content {
        _ if is_for_firmware && device.path != data.path => bail!(
            "{path} is a boot or recovery partition of {}. Type `kube-config auto-backup enable {}` for the disk's data partition ({}, {})",
            format_size(device.size_bytes),
            data.path.display(),
            describe_content(data),
            format_size(data.size_bytes),
        ),
        DeviceContent::FileSystem(FileSystemIdentity { kind, .. })
            if UNUSABLE_FORMATS.contains(&kind.as_str()) =>
        {
            bail!(
                "{path} has the format {kind}, on which a node cannot store files: choose a partition with ext4, exFAT, FAT or NTFS"
            )
        }
        DeviceContent::FileSystem(file_system) => Ok((device, file_system)),
        DeviceContent::Blank => {
            bail!("{path} is blank: format it with `mkfs.ext4 {path}`, and repeat this command")
        }
        DeviceContent::Unknown => bail!(
            "{path} has no file system that this node recognizes, but may have data: look at the disk on your computer, or choose another disk"
        ),
        DeviceContent::Unreadable(error) => {
            bail!("cannot examine {path} ({error}): check the disk's cable and power supply")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_system(kind: &str) -> DeviceContent {
        DeviceContent::FileSystem(FileSystemIdentity { kind: kind.into(), uuid: "1".into(), label: None })
    }

    /// The disk has an EFI partition, a large partition with `content`, and a small partition.
    fn choose(name: &str, content: DeviceContent) -> String {
        let devices = [
            ("sda", 1000, None, DeviceContent::Unknown),
            ("sda1", 2, Some("0xef"), file_system("vfat")),
            ("sda2", 900, Some("0x7"), content),
            ("sda3", 98, Some("0x83"), file_system("ext4")),
        ]
        .map(|(path, size_bytes, kind, content)| ProbedDevice {
            path: path.into(),
            size_bytes,
            partition_type: kind.map(str::to_owned),
            content,
        });
        let disk =
            ConnectedDisk { model: None, device: devices[0].clone(), partitions: devices[1..].to_vec() };
        let named = devices.iter().find(|device| device.path == Path::new(name)).unwrap();
        choose_file_system(&disk, named)
            .map_or_else(|error| error.to_string(), |(device, _)| device.path.display().to_string())
    }

    #[test]
    fn whole_disk_means_its_largest_partition() {
        assert_eq!(choose("sda", file_system("ntfs")), "sda2");
        assert_eq!(choose("sda3", file_system("ntfs")), "sda3");
        assert!(choose("sda1", file_system("exfat")).contains("auto-backup enable sda2`"));
    }

    #[test]
    fn formatting_is_advised_only_for_a_blank_device() {
        assert!(choose("sda", DeviceContent::Blank).contains("`mkfs.ext4 sda2`"));
        for content in
            [DeviceContent::Unknown, DeviceContent::Unreadable("I/O error".into()), file_system("apfs")]
        {
            let message = choose("sda", content);
            assert!(message.contains("sda2 ") && !message.contains("mkfs"), "{message}");
        }
    }
}
