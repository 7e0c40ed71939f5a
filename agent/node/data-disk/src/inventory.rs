//! Lists the connected disks with their file systems, without changing or mounting them.

use std::path::{Path, PathBuf};

use crate::block_device::{DeviceList, ListedDevice, Signature, begins_with_zeros, run_lsblk};
use crate::error::{DataDiskError, Result};
use crate::mount::read_device_number;
use crate::program::run_blkid;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSystemIdentity {
    /// As blkid names it, such as `vfat` or `crypto_LUKS`.
    pub kind: String,
    pub uuid: String,
    pub label: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceContent {
    FileSystem(FileSystemIdentity),
    /// The device was read, and begins with zeros.
    Blank,
    /// blkid answers in the same way for an unknown format and for some of its own failures.
    Unknown,
    Unreadable(String),
}

/// A disk or a partition.
#[derive(Clone, Debug)]
pub struct ProbedDevice {
    pub path: PathBuf,
    pub size_bytes: u64,
    /// A GUID, or a number such as `0xef` on a disk with an MBR.
    pub partition_type: Option<String>,
    pub content: DeviceContent,
}

#[derive(Clone, Debug)]
pub struct ConnectedDisk {
    pub model: Option<String>,
    pub device: ProbedDevice,
    /// Includes the volumes that are built on the partitions.
    pub partitions: Vec<ProbedDevice>,
}

impl ProbedDevice {
    fn probe(device: &ListedDevice) -> Self {
        let signature = Signature::probe(&device.path);
        let partition_type = signature
            .as_ref()
            .ok()
            .and_then(|signature| signature.value("PART_ENTRY_TYPE"))
            .map(str::to_owned);
        let content = signature.and_then(|signature| {
            Ok(match identify_file_system(&signature) {
                Some(file_system) => DeviceContent::FileSystem(file_system),
                None if signature.describe().is_none() && begins_with_zeros(&device.path)? => {
                    DeviceContent::Blank
                }
                None => DeviceContent::Unknown,
            })
        });
        Self {
            path: device.path.clone(),
            size_bytes: device.size,
            partition_type,
            content: content
                .unwrap_or_else(|error| DeviceContent::Unreadable(sys::format_error_chain(&error))),
        }
    }
}

impl ConnectedDisk {
    fn probe(disk: &ListedDevice) -> Self {
        Self {
            model: disk.model.as_deref().map(|model| model.trim().to_owned()),
            device: ProbedDevice::probe(disk),
            partitions: disk.with_descendants().into_iter().skip(1).map(ProbedDevice::probe).collect(),
        }
    }

    /// Leaves out the disk that the system runs from, and devices that cannot store files.
    pub fn list() -> Result<Vec<Self>> {
        let disks = DeviceList::parse(&run_lsblk()?)?;
        let can_store_files = |disk: &&ListedDevice| {
            disk.size > 0 && !disk.is_read_only && !disk.path.to_string_lossy().starts_with("/dev/zram")
        };
        Ok(disks
            .iter()
            .filter(can_store_files)
            .filter(|disk| !disk.is_system_disk())
            .map(Self::probe)
            .collect())
    }

    /// Returns the disk that is or contains `path`, and the device at `path`.
    pub fn find(path: &Path) -> Result<(Self, ProbedDevice)> {
        let (number, disks) = (read_device_number(path)?, DeviceList::parse(&run_lsblk()?)?);
        let found = disks.iter().find_map(|disk| Some((disk, disk.find(&number)?)));
        let (disk, device) = found.ok_or_else(|| DataDiskError::NotADisk(path.to_owned()))?;
        Ok((Self::probe(disk), ProbedDevice::probe(device)))
    }
}

fn identify_file_system(signature: &Signature) -> Option<FileSystemIdentity> {
    Some(FileSystemIdentity {
        kind: signature.value("TYPE")?.to_owned(),
        uuid: signature.value("UUID")?.to_owned(),
        label: signature.value("LABEL").map(|label| label.replace('\\', "").replace(char::is_control, "")),
    })
}

/// Returns the device that has the file system with this UUID, or `None` if no such device is connected.
pub fn find_file_system(uuid: &str) -> Result<Option<(PathBuf, FileSystemIdentity)>> {
    let output = run_blkid(|blkid| blkid.args(["--uuid", uuid]))?;
    let Some(device) = output.lines().next().map(PathBuf::from) else { return Ok(None) };
    let file_system = identify_file_system(&Signature::probe(&device)?);
    Ok(file_system.filter(|file_system| file_system.uuid == uuid).map(|file_system| (device, file_system)))
}
