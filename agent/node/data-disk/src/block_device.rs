//! Examines the disk that the user has named, and refuses one that is in use.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::MountFlags;
use serde::Deserialize;

use crate::directory::{DiskMarker, INCOMPLETE_MARKER_FILE, MOVING_FLAG_FILE, OUTDATED_MARKER_FILE};
use crate::error::{DataDiskError, Result, file_error};
use crate::mount::{mount_disk, read_device_number, unmount_if_mounted};
use crate::plan::DiskContent;
use crate::program::{LSBLK, MKFS, WIPEFS, find_devices, run_blkid};

const FILE_SYSTEM_LABEL: &str = "bramble-disk";
/// `/init` boots a disk whose fourth partition has this label, so a data disk needs another one.
const CARD_DATA_LABEL: &str = "bramble-data";
/// A disk with one of these is the system's own. Its other partitions may be unmounted, like the second slot of a card.
const SYSTEM_MOUNT_POINTS: [&str; 7] = ["/", "/boot", "/boot/efi", "/boot/firmware", "/data", "/usr", "/var"];
/// Encrypted disks can lack a signature, so a disk is only blank if it begins with this many zeros.
const BLANK_BYTES: u64 = 1 << 20;

/// A device in the output of lsblk.
#[derive(Debug, Deserialize)]
pub(crate) struct ListedDevice {
    pub path: PathBuf,
    #[serde(rename = "maj:min")]
    number: String,
    pub size: u64,
    pub model: Option<String>,
    #[serde(rename = "ro")]
    pub is_read_only: bool,
    mountpoints: Vec<Option<String>>,
    #[serde(default)]
    children: Vec<ListedDevice>,
}

#[derive(Deserialize)]
pub(crate) struct DeviceList {
    blockdevices: Vec<ListedDevice>,
}

impl DeviceList {
    pub(crate) fn parse(lsblk_output: &str) -> Result<Vec<ListedDevice>> {
        Ok(serde_json::from_str::<Self>(lsblk_output).map_err(DataDiskError::DeviceList)?.blockdevices)
    }
}

pub(crate) fn run_lsblk() -> Result<String> {
    LSBLK.run(|lsblk| lsblk.args(["--json", "--bytes", "-o", "NAME,PATH,MAJ:MIN,SIZE,MODEL,RO,MOUNTPOINTS"]))
}

impl ListedDevice {
    /// Returns this device, its partitions, and what is built on them.
    pub(crate) fn with_descendants(&self) -> Vec<&ListedDevice> {
        [self].into_iter().chain(self.children.iter().flat_map(Self::with_descendants)).collect()
    }

    pub(crate) fn find(&self, number: &str) -> Option<&ListedDevice> {
        self.with_descendants().into_iter().find(|device| device.number == number)
    }

    pub(crate) fn is_system_disk(&self) -> bool {
        self.mount_points().any(|mount_point| SYSTEM_MOUNT_POINTS.contains(&mount_point))
    }

    fn mount_points(&self) -> impl Iterator<Item = &str> {
        self.with_descendants()
            .into_iter()
            .flat_map(|device| device.mountpoints.iter().flatten())
            .map(String::as_str)
    }
}

/// A disk or a partition that nothing uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockDevice {
    pub path: PathBuf,
    pub size_bytes: u64,
    pub model: Option<String>,
    partitions: Vec<PathBuf>,
}

impl BlockDevice {
    pub(crate) fn find_unused(path: &Path) -> Result<Self> {
        let number = read_device_number(path)?;
        let device = Self::select(&run_lsblk()?, &number, path)?;
        // An exclusive open also detects use by RAID, LVM and the mounts of other namespaces.
        match rustix::fs::open(path, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
            Ok(_) => Ok(device),
            Err(Errno::BUSY) => {
                let reason = "RAID, LVM, encryption or a container holds it".to_owned();
                Err(DataDiskError::InUse { device: path.to_owned(), reason })
            }
            Err(error) => Err(file_error("open", path)(error)),
        }
    }

    fn select(lsblk_output: &str, number: &str, path: &Path) -> Result<Self> {
        let disks = DeviceList::parse(lsblk_output)?;
        let found = disks.iter().find_map(|disk| Some((disk, disk.find(number)?)));
        let (disk, device) = found.ok_or_else(|| DataDiskError::NotADisk(path.to_owned()))?;
        if disk.is_system_disk() {
            return Err(DataDiskError::SystemDisk(path.to_owned()));
        }
        if let Some(mount_point) = device.mount_points().next() {
            let reason = format!("it is mounted at {mount_point}");
            return Err(DataDiskError::InUse { device: path.to_owned(), reason });
        }
        if device.is_read_only {
            return Err(DataDiskError::WriteProtected(path.to_owned()));
        }
        Ok(Self {
            path: device.path.clone(),
            size_bytes: device.size,
            model: disk.model.as_deref().map(|model| model.trim().to_owned()),
            partitions: device.children.iter().map(|partition| partition.path.clone()).collect(),
        })
    }

    /// Tells what is on the device. One that Bramble has formatted is mounted at `mount_point` meanwhile.
    pub(crate) fn read_content(&self, mount_point: &Path) -> Result<DiskContent> {
        let signature = Signature::probe(&self.path)?;
        if signature.has_label(FILE_SYSTEM_LABEL) {
            if let Err(error) = mount_disk(&self.path, mount_point, MountFlags::RDONLY) {
                let reason = sys::format_error_chain(&error);
                return Ok(DiskContent::Protected(format!("a damaged data disk of Bramble ({reason})")));
            }
            let content = read_data_disk(mount_point, signature.value("UUID").unwrap_or_default());
            unmount_if_mounted(mount_point)?;
            return Ok(content);
        }
        if signature.has_label(CARD_DATA_LABEL) {
            return Ok(DiskContent::Protected("the data of a Bramble card".to_owned()));
        }
        let mut descriptions: Vec<String> = signature.describe().into_iter().collect();
        for partition in &self.partitions {
            let signature = Signature::probe(partition)?;
            if signature.has_label(FILE_SYSTEM_LABEL) || signature.has_label(CARD_DATA_LABEL) {
                return Ok(DiskContent::Protected(format!(
                    "the data of a Bramble node in {}",
                    partition.display()
                )));
            }
            let description = signature.describe().unwrap_or_else(|| "unknown data".to_owned());
            descriptions.push(format!("{} with {description}", partition.display()));
        }
        Ok(if !descriptions.is_empty() {
            DiskContent::Other(descriptions.join(", "))
        } else if begins_with_zeros(&self.path)? {
            DiskContent::Nothing
        } else {
            DiskContent::Other("data of an unknown format".to_owned())
        })
    }

    /// Replaces everything on the device with one file system.
    pub(crate) fn format(&self, uuid: &str, enables_quotas: bool) -> Result<()> {
        // Nothing is erased if mkfs is not installed.
        MKFS.run(|mkfs| mkfs.arg("-V"))?;
        for path in self.partitions.iter().chain([&self.path]) {
            WIPEFS.run(|wipefs| wipefs.args(["--all", "--quiet"]).arg(path))?;
        }
        let options = ["-q", "-F", "-m", "1", "-L", FILE_SYSTEM_LABEL, "-U", uuid];
        let quota_options = enables_quotas.then_some(["-O", "quota,project", "-E", "quotatype=prjquota"]);
        MKFS.run(|mkfs| mkfs.args(options).args(quota_options.into_iter().flatten()).arg(&self.path))
            .map(drop)
    }
}

/// Returns the devices that Bramble has formatted as data disks.
pub(crate) fn list_data_disks() -> Result<Vec<PathBuf>> {
    Ok(find_devices(&format!("LABEL={FILE_SYSTEM_LABEL}"))?.into_iter().map(PathBuf::from).collect())
}

fn read_data_disk(root: &Path, uuid: &str) -> DiskContent {
    let unreadable = || DiskContent::Protected("a data disk of Bramble that cannot be read".to_owned());
    let Ok(mut entries) = fs::read_dir(root) else { return unreadable() };
    match DiskMarker::read(root) {
        Ok(Some(_)) if root.join(MOVING_FLAG_FILE).exists() => DiskContent::Protected(format!(
            "a node's data from an interrupted move, which may be outdated. To use that data anyway, delete the file \
             {MOVING_FLAG_FILE} on the disk"
        )),
        Ok(Some(marker)) if marker.uuid == uuid => {
            DiskContent::NodeData { node: read_member_name(root).unwrap_or(marker.node), uuid: marker.uuid }
        }
        Ok(None) if root.join(INCOMPLETE_MARKER_FILE).exists() => DiskContent::Nothing,
        Ok(None) if root.join(OUTDATED_MARKER_FILE).exists() => {
            DiskContent::Other("an outdated copy of a node's data, which --undo has left".to_owned())
        }
        Ok(None) if entries.all(|entry| entry.is_ok_and(|entry| is_formatting_leftover(&entry))) => {
            DiskContent::Nothing
        }
        _ => unreadable(),
    }
}

/// `data-disk.tmp` is the marker's temporary file. `lost+found` has to be empty, because e2fsck puts rescued files there.
fn is_formatting_leftover(entry: &fs::DirEntry) -> bool {
    let is_empty = || fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_none());
    (entry.file_name() == "lost+found" && is_empty()) || entry.file_name() == "data-disk.tmp"
}

fn read_member_name(root: &Path) -> Option<String> {
    let state: serde_json::Value = serde_json::from_slice(&fs::read(root.join("node.json")).ok()?).ok()?;
    Some(state["member"]["name"].as_str()?.to_owned())
}

pub(crate) fn begins_with_zeros(device: &Path) -> Result<bool> {
    let mut bytes = Vec::new();
    let result = File::open(device).and_then(|file| file.take(BLANK_BYTES).read_to_end(&mut bytes));
    result.map_err(file_error("read", device))?;
    Ok(!bytes.is_empty() && bytes.iter().all(|byte| *byte == 0))
}

/// What blkid finds on a device, as lines of `KEY=value`.
pub(crate) struct Signature(String);

impl Signature {
    pub(crate) fn probe(device: &Path) -> Result<Self> {
        run_blkid(|blkid| blkid.args(["-p", "--no-encoding", "-o", "export"]).arg(device)).map(Self)
    }

    pub(crate) fn value(&self, key: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
    }

    fn has_label(&self, label: &str) -> bool {
        self.value("TYPE") == Some("ext4") && self.value("LABEL") == Some(label)
    }

    pub(crate) fn describe(&self) -> Option<String> {
        match (self.value("TYPE"), self.value("LABEL")) {
            (Some(kind), Some(label)) => Some(format!("{kind} \"{}\"", label.replace("\\ ", " "))),
            (Some(kind), None) => Some(kind.to_owned()),
            (None, _) => self.value("PTTYPE").map(|kind| format!("a partition table ({kind})")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn device(name: &str, mount_point: Option<&str>, children: &[Value]) -> Value {
        json!({"path": name, "maj:min": name, "size": 1, "model": null, "ro": name == "sr0",
            "mountpoints": [mount_point], "children": children})
    }

    #[test]
    fn system_disk_and_used_disks_are_refused() {
        let list = json!({"blockdevices": [
            device("sda", None, &[device("sda2", Some("/"), &[]), device("sda3", None, &[])]),
            device("sdb", None, &[device("sdb1", None, &[device("lv", Some("[SWAP]"), &[])]), device("sdb2", None, &[])]),
            device("sr0", None, &[]),
        ]});
        let select = |name: &str| BlockDevice::select(&list.to_string(), name, Path::new(name));
        for name in ["sda", "sda2", "sda3"] {
            assert!(matches!(select(name), Err(DataDiskError::SystemDisk(_))), "{name}");
        }
        for name in ["sdb", "sdb1"] {
            assert!(matches!(select(name), Err(DataDiskError::InUse { .. })), "{name}");
        }
        assert!(matches!(select("sr0"), Err(DataDiskError::WriteProtected(_))));
        assert!(matches!(select("sdc"), Err(DataDiskError::NotADisk(_))));
        assert_eq!(select("sdb2").unwrap().path, Path::new("sdb2"));
    }

    #[test]
    fn data_disk_with_files_and_without_a_valid_marker_is_protected() {
        let read = |files: &[(&str, &str)]| {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir(root.path().join("lost+found")).unwrap();
            for (name, text) in files {
                fs::write(root.path().join(name), text).unwrap();
            }
            read_data_disk(root.path(), "1")
        };
        assert_eq!(read(&[]), DiskContent::Nothing);
        assert_eq!(read(&[("data-disk.tmp", "")]), DiskContent::Nothing);
        assert_eq!(read(&[("data-disk.incomplete", ""), ("node.json", "")]), DiskContent::Nothing);
        let marker = ("data-disk.json", r#"{"uuid": "1", "node": "a"}"#);
        assert!(matches!(read(&[marker]), DiskContent::NodeData { .. }));
        assert!(matches!(read(&[marker, ("data-disk.moving", "")]), DiskContent::Protected(_)));
        for file in [
            ("node.json", ""),
            ("lost+found/#12", "rows"),
            ("data-disk.json", "{"),
            ("data-disk.json", r#"{"uuid": "2", "node": "a"}"#),
        ] {
            assert!(matches!(read(&[file]), DiskContent::Protected(_)), "{file:?}");
        }
    }
}
