//! Lists the disks of this machine, and determines which of them must not be overwritten.
//!
//! The information is from sysfs and the tables of mounts and swap areas. Tests simulate a machine with
//! different files.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use indicatif::HumanBytes;

/// Disks with more bytes need `--force`: few cards are that large, but many backup disks are.
const MAX_CARD_SIZE: u64 = 256_000_000_000;
/// A disk with one of these mount points belongs to the running system.
const SYSTEM_MOUNT_POINTS: &[&str] =
    &["/", "/boot", "/boot/efi", "/boot/firmware", "/efi", "/home", "/usr", "/var", "/nix", "/data"];
/// Name prefixes of block devices that are not disks: memory, loop devices, CD drives, and volumes on disks
/// that are listed themselves.
const IGNORED_DEVICE_PREFIXES: &[&str] = &["loop", "ram", "zram", "dm-", "md", "sr", "fd", "nbd", "mtdblock"];

/// The kernel's information about the disks and their use.
#[derive(Clone, Debug)]
pub(crate) struct HostDisks {
    pub(crate) sysfs: PathBuf,
    pub(crate) mountinfo: String,
    pub(crate) swaps: String,
}

/// A disk, and everything that can be a reason not to overwrite it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskInfo {
    pub(crate) name: String,
    pub(crate) model: String,
    pub(crate) size: u64,
    /// The kernel's number of the inserted medium. It changes when another card is put in the same reader.
    pub(crate) diskseq: String,
    pub(crate) removable: bool,
    pub(crate) read_only: bool,
    pub(crate) is_system_disk: bool,
    /// Mount points of the disk and its partitions.
    pub(crate) mounts: Vec<String>,
    /// True if an encrypted disk, a volume or an array on it is open.
    pub(crate) has_open_volumes: bool,
}

impl DiskInfo {
    /// Returns why the disk must not be overwritten, or `None` if it can be.
    pub(crate) fn refusal_reason(&self, force: bool) -> Option<String> {
        if self.is_system_disk {
            return Some("the running system is on it".to_owned());
        }
        if !self.mounts.is_empty() {
            return Some(format!("it is mounted at {}; unmount it first", self.mounts.join(", ")));
        }
        if self.has_open_volumes {
            return Some("an encrypted disk, volume or array on it is open; close it first".to_owned());
        }
        if self.size == 0 {
            return Some("no card is in it".to_owned());
        }
        if self.read_only {
            return Some("it is write-protected (check the slider at the side of the card)".to_owned());
        }
        if force {
            return None;
        }
        if !self.removable {
            return Some("it is not removable; if it is a card anyway, use --force".to_owned());
        }
        (self.size > MAX_CARD_SIZE)
            .then(|| "it is larger than 256 GB; if it is a card anyway, use --force".to_owned())
    }
}

impl fmt::Display for DiskInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}, {}", self.name, self.model, HumanBytes(self.size))
    }
}

/// A mount or a swap area, with the disks that it is on.
struct DiskUse {
    /// Names of the disks, such as `sda`.
    disks: BTreeSet<String>,
    mount_point: String,
    is_on_volume: bool,
}

impl HostDisks {
    /// Reads the tables of mounts and swap areas of this machine.
    pub(crate) fn read(sys: &Path) -> Result<Self> {
        let mountinfo = fs::read_to_string("/proc/self/mountinfo").context("reading /proc/self/mountinfo")?;
        // A kernel without swap has no such file.
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        Ok(Self { sysfs: sys.to_owned(), mountinfo, swaps })
    }

    pub(crate) fn list_disks(&self) -> Result<Vec<DiskInfo>> {
        let directory = self.sysfs.join("block");
        let mut names: Vec<String> = fs::read_dir(&directory)
            .with_context(|| directory.display().to_string())?
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| !IGNORED_DEVICE_PREFIXES.iter().any(|kind| name.starts_with(kind)))
            // Hidden boot areas of eMMC chips.
            .filter(|name| !(name.starts_with("mmcblk") && name.contains("boot")))
            .collect();
        names.sort();
        let uses = self.list_disk_uses();
        Ok(names.into_iter().map(|name| self.read_disk(name, &uses)).collect())
    }

    fn read_disk(&self, name: String, uses: &[DiskUse]) -> DiskInfo {
        let directory = self.sysfs.join("block").join(&name);
        let text = |file: &str| {
            fs::read_to_string(directory.join(file)).map(|t| t.trim().to_owned()).unwrap_or_default()
        };
        // Cards in a built-in reader have the type SD, but are not marked as removable.
        let removable = text("removable") == "1" || text("device/type") == "SD";
        let parts = [text("device/vendor"), text("device/model"), text("device/name")];
        let model =
            parts.iter().filter(|part| !part.is_empty()).map(String::as_str).collect::<Vec<_>>().join(" ");
        let disk_uses: Vec<&DiskUse> = uses.iter().filter(|u| u.disks.contains(&name)).collect();
        DiskInfo {
            model: if model.is_empty() { "no model name".to_owned() } else { model },
            size: text("size").parse::<u64>().unwrap_or(0).saturating_mul(512),
            diskseq: text("diskseq"),
            removable,
            read_only: text("ro") == "1",
            is_system_disk: disk_uses
                .iter()
                .any(|u| SYSTEM_MOUNT_POINTS.contains(&u.mount_point.as_str()) || u.mount_point == "swap"),
            mounts: disk_uses.iter().filter(|u| !u.is_on_volume).map(|u| u.mount_point.clone()).collect(),
            has_open_volumes: disk_uses.iter().any(|u| u.is_on_volume) || self.has_holders(&directory),
            name,
        }
    }

    /// Lists all mounts and swap areas with the disks below them.
    fn list_disk_uses(&self) -> Vec<DiskUse> {
        let mounts = sys::parse_mountinfo(&self.mountinfo).filter_map(|mount| {
            // A file system on several disks, such as btrfs, has a device number of its own. Then the source
            // is used.
            let directory = self
                .sysfs_path_of_device_number(mount.device_number)
                .or_else(|| self.sysfs_path_of_device_file(mount.source))?;
            Some((directory, mount.mount_point.to_string_lossy().into_owned()))
        });
        let swaps = self.swaps.lines().skip(1).filter_map(|line| {
            Some((self.sysfs_path_of_device_file(line.split_ascii_whitespace().next()?)?, "swap".to_owned()))
        });
        mounts
            .chain(swaps)
            .map(|(directory, mount_point)| {
                let mut disks = BTreeSet::new();
                let is_on_volume = collect_disks_below(&directory, &mut disks, 0);
                DiskUse { disks, mount_point, is_on_volume }
            })
            .collect()
    }

    fn sysfs_path_of_device_number(&self, number: &str) -> Option<PathBuf> {
        fs::canonicalize(self.sysfs.join("dev/block").join(number)).ok()
    }

    fn sysfs_path_of_device_file(&self, path: &str) -> Option<PathBuf> {
        let path = Path::new(path);
        path.starts_with("/dev").then_some(())?;
        // `/dev/mapper/x` and `/dev/disk/by-...` are links to the device file.
        let device_file = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        fs::canonicalize(self.sysfs.join("class/block").join(device_file.file_name()?)).ok()
    }

    /// Checks whether a volume or array uses the disk or one of its partitions.
    fn has_holders(&self, disk: &Path) -> bool {
        let has_holder =
            |directory: &Path| fs::read_dir(directory.join("holders")).is_ok_and(|mut e| e.next().is_some());
        has_holder(disk)
            || fs::read_dir(disk)
                .is_ok_and(|entries| entries.flatten().any(|entry| has_holder(&entry.path())))
    }
}

/// Adds the disks below a block device to `disks`. Returns true if the device is a volume, for example an
/// encrypted one.
fn collect_disks_below(directory: &Path, disks: &mut BTreeSet<String>, depth: usize) -> bool {
    let name = |path: &Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
    if directory.join("partition").exists() {
        disks.extend(directory.parent().and_then(name));
        return false;
    }
    let lower_devices: Vec<PathBuf> = fs::read_dir(directory.join("slaves"))
        .map(|entries| entries.flatten().filter_map(|entry| fs::canonicalize(entry.path()).ok()).collect())
        .unwrap_or_default();
    if lower_devices.is_empty() || depth > 8 {
        disks.extend(name(directory));
        return false;
    }
    for directory in lower_devices {
        collect_disks_below(&directory, disks, depth + 1);
    }
    true
}
