//! Finds out which device has errors, so that the owner does not replace a card because of a USB disk.

use std::path::Path;
use std::{fmt, fs};

use serde::{Deserialize, Serialize};
use sys::MountEntry;

use problem_kinds::{PhysicalTask, Remedy};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DiskKind {
    Card,
    Usb,
    #[default]
    #[serde(other)]
    Other,
}

/// A mounted file system. Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MountedDisk {
    /// The kernel's name, such as `mmcblk0p4`. It is empty for a file system without a block device.
    pub device: String,
    pub kind: DiskKind,
    /// Whether the disk has `/var`, so that the node has to be installed again without this disk.
    pub has_system: bool,
    pub has_data_directory: bool,
    /// The number of errors that ext4 has found since the last check of the file system.
    pub errors: u64,
    /// Whether the file system refuses writes. A disk that the owner has mounted read-only on purpose does not count.
    pub is_read_only: bool,
}

impl MountedDisk {
    /// Returns the file system of the agent's data directory. Does not access that file system's device.
    pub fn of_data_directory(data_dir: &Path) -> Self {
        let disks = list_mounted_disks(Path::new("/"), data_dir);
        disks.into_iter().flatten().find(|disk| disk.has_data_directory).unwrap_or_default()
    }

    /// The step for errors that a check of the file system does not end.
    pub fn replacement_remedy(&self) -> Remedy {
        let task = if self.has_system { PhysicalTask::ReplaceCard } else { PhysicalTask::ReplaceDisk };
        let cable = if self.kind == DiskKind::Usb { " with another cable and power supply" } else { "" };
        Remedy::new().physical(format!("If the errors return{cable}, replace the {self}"), task)
    }
}

/// Writes a name such as `USB disk /dev/sda1`.
impl fmt::Display for MountedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            DiskKind::Card => "card",
            DiskKind::Usb => "USB disk",
            DiskKind::Other => "disk",
        })?;
        // The name can come from another node.
        let is_plain = (1..=32).contains(&self.device.len())
            && self.device.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if is_plain { write!(f, " /dev/{}", self.device) } else { Ok(()) }
    }
}

/// Lists the file system of the data directory and each ext4 file system once.
pub(crate) fn list_mounted_disks(system_root: &Path, data_dir: &Path) -> Option<Vec<MountedDisk>> {
    let table = fs::read(system_root.join("proc/self/mountinfo")).ok()?;
    let table = String::from_utf8_lossy(&table);
    let find_mount = |path: &Path| {
        let mounts = sys::parse_mountinfo(&table).filter(|mount| path.starts_with(&mount.mount_point));
        mounts.max_by_key(|mount| mount.mount_point.as_os_str().len())
    };
    let data_mount = find_mount(&data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned()))?;
    let (data_device, system_device) =
        (data_mount.device_number, find_mount(Path::new("/var"))?.device_number);
    let mut mounts = vec![data_mount];
    for mount in sys::parse_mountinfo(&table).filter(|mount| mount.file_system_type == "ext4") {
        if mounts.iter().all(|known| known.device_number != mount.device_number) {
            mounts.push(mount);
        }
    }
    let describe = |mount: &MountEntry<'_>| {
        let link =
            fs::read_link(system_root.join("sys/dev/block").join(mount.device_number)).unwrap_or_default();
        let device = link.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let errors = fs::read_to_string(system_root.join("sys/fs/ext4").join(&device).join("errors_count"));
        let errors = errors.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let has_data_directory = mount.device_number == data_device;
        let kind = if device.starts_with("mmcblk") {
            DiskKind::Card
        } else if link.to_string_lossy().contains("/usb") {
            DiskKind::Usb
        } else {
            DiskKind::Other
        };
        let is_read_only =
            mount.has_stopped_after_error() || (mount.is_read_only() && (has_data_directory || errors > 0));
        let has_system = mount.device_number == system_device;
        MountedDisk { device, kind, has_system, has_data_directory, errors, is_read_only }
    };
    Some(mounts.iter().map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_belongs_to_its_own_device() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            path
        };
        let table = "1 0 179:4 / /var rw - ext4 /dev/mmcblk0p4 rw\n\
                     2 0 8:1 / /mnt/a rw - ext4 /dev/sda1 rw,emergency_ro\n\
                     3 0 8:1 /b /mnt/b rw - ext4 /dev/sda1 rw,emergency_ro\n\
                     4 0 8:17 / /mnt/archive ro - ext4 /dev/sdb1 ro\n";
        fs::write(path("proc/self/mountinfo"), table).unwrap();
        fs::write(path("sys/fs/ext4/sda1/errors_count"), "2\n").unwrap();
        for (number, target) in [("179:4", "mmc0/mmcblk0p4"), ("8:1", "pci/usb2/sda1"), ("8:17", "ata/sdb1")]
        {
            std::os::unix::fs::symlink(target, path(&format!("sys/dev/block/{number}"))).unwrap();
        }
        let disks = list_mounted_disks(root.path(), Path::new("/var/missing")).unwrap();
        let describe = |disk: &MountedDisk| format!("{disk} {} {}", disk.errors, disk.is_read_only);
        assert_eq!(
            disks.iter().map(describe).collect::<Vec<_>>(),
            ["card /dev/mmcblk0p4 0 false", "USB disk /dev/sda1 2 true", "disk /dev/sdb1 0 false"]
        );
        assert!(disks[0].has_data_directory && !disks[1].replacement_remedy().to_string().contains("card"));
    }
}
