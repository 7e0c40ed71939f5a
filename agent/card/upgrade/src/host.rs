//! Finds the card that this machine runs from, and mounts its boot partition for writing.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use boot_slots::{DATA_PARTITION_LABEL, Slot};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_change, mount_remount, unmount,
};

use crate::card::{CardError, LockedCard, MountedCard, card_io_error};
use crate::install::RunningSystem;

const BOOT_PARTITION_NUMBER: &str = "1";
const DATA_PARTITION_NUMBER: &str = "4";
/// Offset of the label in an ext4 filesystem: `s_volume_name` in the superblock.
const EXT4_LABEL_OFFSET: u64 = 1024 + 120;
/// How long to wait for the lock on the card. udev holds it while it probes the card.
const CARD_LOCK_TIMEOUT: Duration = Duration::from_secs(120);
/// The mount options of the boot partition. A remount drops all options that it does not repeat.
const BOOT_MOUNT_FLAGS: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);
const MOUNTINFO_FILE: &str = "/proc/self/mountinfo";
/// The mount point of the boot partition if the system has not mounted it.
const TEMPORARY_BOOT_MOUNT: &str = "/run/bramble/boot";

/// The block devices of a card.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CardDevice {
    pub(crate) disk: PathBuf,
    boot_partition: PathBuf,
}

pub(crate) fn running_slot() -> Result<Slot, CardError> {
    let cmdline = fs::read_to_string("/proc/cmdline").map_err(card_io_error("read /proc/cmdline"))?;
    Slot::from_cmdline(&cmdline).ok_or(CardError::NotBootedFromCard)
}

/// Describes the running system from `os-release`, where `VARIANT_ID` is the board and `IMAGE_VERSION` the
/// version.
pub(crate) fn running_system(running: Slot, allow_older: bool) -> Result<RunningSystem, CardError> {
    let text = fs::read_to_string("/etc/os-release").or_else(|_| fs::read_to_string("/usr/lib/os-release"));
    let text = text.map_err(card_io_error("read os-release"))?;
    let field = |name| os_release_field(&text, name).ok_or(CardError::MissingSystemInfo(name));
    Ok(RunningSystem {
        slot: running,
        board: field("VARIANT_ID")?,
        version: field("IMAGE_VERSION")?,
        arch: debian_architecture(std::env::consts::ARCH).to_owned(),
        allow_older,
    })
}

fn os_release_field(text: &str, name: &str) -> Option<String> {
    let value = text.lines().filter_map(|line| line.split_once('=')).find(|(key, _)| *key == name)?.1;
    Some(value.trim().trim_matches(['"', '\'']).to_owned())
}

fn debian_architecture(rust: &str) -> &str {
    match rust {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "arm" => "armhf",
        other => other,
    }
}

/// Finds the card that this system runs from: the disk whose root or data partition is mounted. Another
/// Bramble card in a card reader is ignored.
pub(crate) fn find_card_device(sys: &Path, running: Slot) -> Result<CardDevice, CardError> {
    let mounts = fs::read_to_string(MOUNTINFO_FILE).map_err(card_io_error("find the mounted partitions"))?;
    let root = running.root_partition_number().to_string();
    let mut disks: Vec<OsString> = mounted_devices(&mounts)
        .filter_map(|device| disk_and_partition_number(sys, device))
        .filter(|(_, number)| *number == root || number == DATA_PARTITION_NUMBER)
        .map(|(disk, _)| disk)
        .collect();
    disks.sort();
    disks.dedup();
    let mut cards = Vec::new();
    for disk in disks {
        let device = |number| Some(Path::new("/dev").join(partition_name(sys, &disk, number)?));
        let (Some(boot), Some(data)) = (device(BOOT_PARTITION_NUMBER), device(DATA_PARTITION_NUMBER)) else {
            continue;
        };
        if has_data_label(&data) {
            cards.push(CardDevice { disk: Path::new("/dev").join(&disk), boot_partition: boot });
        }
    }
    match cards.len() {
        1 => Ok(cards.remove(0)),
        0 => Err(CardError::NotFound),
        _ => Err(CardError::TwoCards),
    }
}

/// Returns `major:minor` of each mounted device.
fn mounted_devices(mountinfo: &str) -> impl Iterator<Item = &str> {
    sys::parse_mountinfo(mountinfo).map(|mount| mount.device_number)
}

/// Returns the name of the disk and the number of the partition, if `device` is a partition.
fn disk_and_partition_number(sys: &Path, device: &str) -> Option<(OsString, String)> {
    let directory = fs::canonicalize(sys.join("dev/block").join(device)).ok()?;
    let number = fs::read_to_string(directory.join("partition")).ok()?;
    Some((directory.parent()?.file_name()?.to_owned(), number.trim().to_owned()))
}

/// Returns the name of a partition of a disk, such as `mmcblk0p1`.
fn partition_name(sys: &Path, disk: &OsString, partition_number: &str) -> Option<OsString> {
    let entries = fs::read_dir(sys.join("class/block").join(disk)).ok()?;
    entries.flatten().find_map(|entry| {
        let number = fs::read_to_string(entry.path().join("partition")).ok()?;
        (number.trim() == partition_number).then(|| entry.file_name())
    })
}

/// Whether a device is an ext4 filesystem with the label of Bramble's data partition.
fn has_data_label(device: &Path) -> bool {
    let mut label = [0; DATA_PARTITION_LABEL.len()];
    File::open(device).and_then(|file| file.read_exact_at(&mut label, EXT4_LABEL_OFFSET)).is_ok()
        && label == *DATA_PARTITION_LABEL
}

/// Prints a warning. If the standard error is closed, the upgrade continues; `eprintln` would end it.
pub(crate) fn print_warning(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "warning: {text}");
}

/// Deletes the files that `/init`'s check of the boot partition made of lost clusters. They are parts of an
/// update that a power cut interrupted.
fn remove_fsck_files(boot: &Path) {
    for entry in fs::read_dir(boot).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().to_ascii_uppercase();
        if name.starts_with("FSCK")
            && name.ends_with(".REC")
            && let Err(error) = fs::remove_file(entry.path())
        {
            print_warning(format_args!("{name} stays on the boot partition: {error}"));
        }
    }
}

/// A locked card whose boot partition is mounted for writing.
#[derive(Debug)]
pub(crate) struct WritableCard {
    pub(crate) card: MountedCard,
    boot_mount: BootMount,
    _boot_lock: Option<File>,
}

/// The writable mount of the boot partition.
#[derive(Clone, Debug)]
struct BootMount {
    path: PathBuf,
    cleanup: BootMountCleanup,
}

#[derive(Clone, Copy, Debug)]
enum BootMountCleanup {
    Nothing,
    Unmount,
    RemountReadOnly,
}

impl WritableCard {
    pub(crate) fn new(device: &CardDevice) -> Result<Self, CardError> {
        let CardDevice { disk, boot_partition } = device;
        // The lock comes first. While another update holds it, the mount belongs to that update.
        let locked_card = LockedCard::new(disk, CARD_LOCK_TIMEOUT)
            .map_err(card_io_error(format!("use the card {}", disk.display())))?;
        let boot_lock = lock_boot_mount(boot_partition).map_err(card_io_error("lock the boot partition"))?;
        let boot_mount = mount_boot_writable(boot_partition)
            .map_err(card_io_error(format!("mount {} for writing", boot_partition.display())))?;
        remove_fsck_files(&boot_mount.path);
        Ok(Self {
            card: locked_card.with_boot_mount(boot_mount.path.clone()),
            boot_mount,
            _boot_lock: boot_lock,
        })
    }

    /// Restores the mount, then unlocks the card.
    pub(crate) fn close(self) {
        self.boot_mount.clean_up();
    }
}

impl BootMount {
    /// A failure is only a warning: the partition stays writable until the next boot, and the update works
    /// anyway.
    fn clean_up(&self) {
        let result = match self.cleanup {
            BootMountCleanup::Nothing => Ok(()),
            BootMountCleanup::Unmount => unmount(&self.path, UnmountFlags::empty()),
            BootMountCleanup::RemountReadOnly => {
                mount_remount(&self.path, BOOT_MOUNT_FLAGS | MountFlags::RDONLY, "")
            }
        };
        if let Err(error) = result {
            print_warning(format_args!("the boot partition stays mounted for writing: {error}"));
        }
    }
}

/// Returns where a device is mounted, and whether the mount is read-only.
fn find_mount_of_device(device: &Path) -> io::Result<Option<(PathBuf, bool)>> {
    use std::os::unix::fs::MetadataExt;
    let number = fs::metadata(device)?.rdev();
    let number = format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
    Ok(find_mount_in_table(&fs::read_to_string(MOUNTINFO_FILE)?, &number))
}

fn find_mount_in_table(mountinfo: &str, device: &str) -> Option<(PathBuf, bool)> {
    let mount = sys::parse_mountinfo(mountinfo).find(|mount| mount.device_number == device)?;
    let is_read_only = mount.is_read_only();
    Some((mount.mount_point, is_read_only))
}

/// Takes the lock that other commands hold while they write to the mounted boot partition. Without the lock, one program
/// could make the partition read-only while the other program writes.
fn lock_boot_mount(device: &Path) -> io::Result<Option<File>> {
    let Some((path, _)) = find_mount_of_device(device)? else { return Ok(None) };
    let directory = File::open(path)?;
    directory.lock()?;
    Ok(Some(directory))
}

fn mount_boot_writable(device: &Path) -> io::Result<BootMount> {
    let (path, cleanup) = match find_mount_of_device(device)? {
        // An interrupted update left `/boot` writable. It becomes read-only after this one.
        Some((path, false)) if path == Path::new("/boot") => (path, BootMountCleanup::RemountReadOnly),
        Some((path, false)) => (path, BootMountCleanup::Nothing),
        Some((path, true)) => {
            mount_remount(&path, BOOT_MOUNT_FLAGS, "")?;
            (path, BootMountCleanup::RemountReadOnly)
        }
        None => {
            let path = PathBuf::from(TEMPORARY_BOOT_MOUNT);
            fs::create_dir_all(&path)?;
            mount(device, &path, "vfat", BOOT_MOUNT_FLAGS, None)?;
            // Otherwise the mount namespaces of containers would get a copy of the mount.
            mount_change(&path, MountPropagationFlags::PRIVATE)?;
            (path, BootMountCleanup::Unmount)
        }
    };
    Ok(BootMount { path, cleanup })
}

/// The machine was not rebooted, although the next system is ready.
#[derive(Debug, thiserror::Error)]
#[error("`systemctl reboot` failed; the update is in place, reboot by hand")]
pub struct RebootError(#[source] Option<io::Error>);

/// Reboots through systemd, so that the agent and the containers stop in order.
///
/// # Errors
/// If `systemctl` fails.
pub fn reboot_machine() -> Result<(), RebootError> {
    let status =
        Command::new("systemctl").arg("reboot").status().map_err(|error| RebootError(Some(error)))?;
    if status.success() { Ok(()) } else { Err(RebootError(None)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_release_fields_are_parsed() {
        let text = "NAME=\"Bramble\"\nIMAGE_VERSION='0.2.0'\nVARIANT_ID=rpi-3\n";
        assert_eq!(os_release_field(text, "VARIANT_ID").as_deref(), Some("rpi-3"));
        assert_eq!(os_release_field(text, "IMAGE_VERSION").as_deref(), Some("0.2.0"));
        assert_eq!(os_release_field(text, "ID"), None);
    }

    #[test]
    fn mounts_are_found_by_device() {
        let text = "24 1 179:2 / / ro,relatime - squashfs /dev/root ro\n\
                    31 24 179:1 / /boot\\040x rw,relatime shared:1 - vfat /dev/mmcblk0p1 ro,fmask=0022\n\
                    32 24 179:4 / /data rw - ext4 /dev/mmcblk0p4 rw\n";
        assert_eq!(mounted_devices(text).collect::<Vec<_>>(), ["179:2", "179:1", "179:4"]);
        assert_eq!(find_mount_in_table(text, "179:1"), Some((PathBuf::from("/boot x"), true)));
        assert_eq!(find_mount_in_table(text, "179:4"), Some((PathBuf::from("/data"), false)));
        assert_eq!(find_mount_in_table(text, "8:1"), None);
    }

    #[test]
    fn fsck_files_are_removed() {
        let boot = tempfile::tempdir().unwrap();
        for name in ["FSCK0000.REC", "fsck0001.rec", "config.txt"] {
            fs::write(boot.path().join(name), "").unwrap();
        }
        remove_fsck_files(boot.path());
        let remaining_files: Vec<_> =
            fs::read_dir(boot.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(remaining_files, ["config.txt"]);
    }

    #[test]
    fn partitions_are_found_in_sysfs() {
        let root = tempfile::tempdir().unwrap();
        let sys = root.path();
        let disk = sys.join("devices/mmc/block/mmcblk0");
        for (name, number) in [("mmcblk0p1", "1\n"), ("mmcblk0p2", "2\n")] {
            fs::create_dir_all(disk.join(name)).unwrap();
            fs::write(disk.join(name).join("partition"), number).unwrap();
        }
        fs::create_dir_all(sys.join("dev/block")).unwrap();
        fs::create_dir_all(sys.join("class/block")).unwrap();
        std::os::unix::fs::symlink(disk.join("mmcblk0p2"), sys.join("dev/block/179:2")).unwrap();
        std::os::unix::fs::symlink(&disk, sys.join("class/block/mmcblk0")).unwrap();
        let (disk, number) = disk_and_partition_number(sys, "179:2").unwrap();
        assert_eq!((disk.to_str().unwrap(), number.as_str()), ("mmcblk0", "2"));
        assert_eq!(partition_name(sys, &disk, "1").unwrap(), "mmcblk0p1");
        assert_eq!(partition_name(sys, &disk, "4"), None);
        assert_eq!(disk_and_partition_number(sys, "179:9"), None);
    }
}
