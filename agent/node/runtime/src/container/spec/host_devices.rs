//! Finds the host's devices that a container may use: all of them if it is privileged, otherwise those that
//! it mounts or was assigned.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::api::{ContainerSpec, DeviceAccess, Mount};
use crate::cgroup::device_filter::AllowedDevice;
use crate::container::spec::runtime_spec::DeviceNode;

/// Major number of the devices in /dev/bus/usb.
const USB_DEVICE_MAJOR: i64 = 189;

/// One device file that a container was assigned.
#[derive(Clone, Debug)]
pub(crate) struct AssignedDevice {
    /// The file on the host.
    pub(crate) node: DeviceNode,
    pub(crate) container_path: PathBuf,
    access: DeviceAccess,
}

/// Finds the files of the devices in a container's spec. Fails if one is missing.
pub(crate) fn find_assigned_devices(spec: &ContainerSpec) -> io::Result<Vec<AssignedDevice>> {
    let mut assigned_devices = Vec::new();
    for device in &spec.devices {
        let path = &device.host_path;
        let device_error =
            |reason: &dyn std::fmt::Display| io::Error::other(format!("{}: {reason}", path.display()));
        let metadata = fs::metadata(path).map_err(|error| device_error(&error))?;
        let nodes = match device_from_metadata(path, &metadata) {
            Some(node) => vec![node],
            None if metadata.is_dir() => list_host_devices(path),
            None => return Err(device_error(&"not a device")),
        };
        assigned_devices.extend(nodes.into_iter().map(|node| {
            let rest = node.path.strip_prefix(path).into_iter().flat_map(Path::components);
            AssignedDevice {
                container_path: device.container_path.components().chain(rest).collect(),
                node,
                access: device.access,
            }
        }));
    }
    Ok(assigned_devices)
}

/// Returns the devices that a container can open besides the default ones. Of those that it was assigned, it gets exactly
/// these, because others with the same major number may belong to other pods.
pub(crate) fn allowed_devices(mounts: &[Mount], assigned_devices: &[AssignedDevice]) -> Vec<AllowedDevice> {
    let assigned_devices = assigned_devices.iter().map(|AssignedDevice { node, access, .. }| AllowedDevice {
        is_block: node.is_block,
        major: node.major,
        minor: Some(node.minor),
        access: *access,
    });
    mounted_devices(mounts).into_iter().chain(assigned_devices).collect()
}

/// Returns the devices that a container mounts from the host, for example with a `hostPath` of
/// `/dev/ttyACM0`. A mounted directory below `/dev` includes all devices in it.
fn mounted_devices(mounts: &[Mount]) -> Vec<AllowedDevice> {
    let mut devices = Vec::new();
    // The path of an image volume refers to a file in the image, not on the host.
    for path in mounts.iter().filter(|mount| mount.image.is_none()).map(|mount| &mount.host_path) {
        // If the path does not exist, mounting it fails later with a better error message.
        let Ok(metadata) = fs::metadata(path) else { continue };
        if metadata.is_dir() {
            if let Ok(path) = path.canonicalize()
                && path.starts_with("/dev")
            {
                devices.extend(list_host_devices(&path).iter().map(to_allowed_device));
            }
        } else {
            devices.extend(device_from_metadata(path, &metadata).as_ref().map(to_allowed_device));
        }
    }
    devices.sort_unstable();
    devices.dedup();
    devices
}

/// Allows a device. A USB device gets a new minor number when it is plugged in or reset, so any minor number
/// is allowed.
fn to_allowed_device(device: &DeviceNode) -> AllowedDevice {
    let is_usb = !device.is_block && device.major == USB_DEVICE_MAJOR;
    AllowedDevice {
        is_block: device.is_block,
        major: device.major,
        minor: (!is_usb).then_some(device.minor),
        access: DeviceAccess::ReadWrite,
    }
}

fn device_from_metadata(path: &Path, metadata: &fs::Metadata) -> Option<DeviceNode> {
    let kind = metadata.file_type();
    (kind.is_char_device() || kind.is_block_device()).then(|| DeviceNode {
        path: path.to_owned(),
        is_block: kind.is_block_device(),
        major: rustix::fs::major(metadata.rdev()).into(),
        minor: rustix::fs::minor(metadata.rdev()).into(),
        mode: metadata.mode() & 0o777,
    })
}

/// Lists the device nodes below a directory of the host, except those that each container has of its own.
pub(crate) fn list_host_devices(dir: &Path) -> Vec<DeviceNode> {
    let mut devices = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let (path, Ok(meta)) = (entry.path(), entry.metadata()) else { continue };
        let container_devices = [
            "pts", "shm", "mqueue", "fd", "console", "ptmx", "null", "zero", "full", "random", "urandom",
            "tty",
        ];
        if container_devices.iter().any(|name| path == Path::new("/dev").join(name)) {
            continue;
        }
        if meta.is_dir() {
            devices.extend(list_host_devices(&path));
        } else {
            devices.extend(device_from_metadata(&path, &meta));
        }
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_device_nodes_are_found() {
        let devices_mounted_from = |path: &Path| {
            mounted_devices(&[Mount {
                host_path: path.into(),
                container_path: "/x".into(),
                ..Mount::default()
            }])
        };
        let directory = tempfile::tempdir().unwrap();
        // Names in /dev/serial/by-id are symbolic links.
        let link = directory.path().join("by-id");
        std::os::unix::fs::symlink("/dev/loop0", &link).unwrap();
        let disk =
            AllowedDevice { is_block: true, major: 7, minor: Some(0), access: DeviceAccess::ReadWrite };
        assert_eq!(devices_mounted_from(&link), [disk]);
        assert_eq!(
            devices_mounted_from(Path::new("/dev/null")),
            [AllowedDevice::character_device(1, Some(3))]
        );
        assert!(devices_mounted_from(Path::new("/dev")).contains(&disk));
        for path in [directory.path(), Path::new("/"), Path::new("/etc/passwd"), Path::new("/missing")] {
            assert_eq!(devices_mounted_from(path), []);
        }
    }

    #[test]
    fn all_minor_numbers_of_usb_devices_are_allowed() {
        let device =
            |major| DeviceNode { path: "/dev/x".into(), is_block: false, major, minor: 5, mode: 0o600 };
        assert_eq!(
            to_allowed_device(&device(USB_DEVICE_MAJOR)),
            AllowedDevice::character_device(USB_DEVICE_MAJOR, None)
        );
        assert_eq!(to_allowed_device(&device(166)), AllowedDevice::character_device(166, Some(5)));
    }
}
