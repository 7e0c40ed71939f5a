//! Mounts the data disk when the agent starts, and releases a disk that has failed.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};

use crate::containers::kill_containers;
use crate::directory::{DataDirectory, DataLocation, DiskMarker, DiskState, read_mount_table};
use crate::error::{DataDiskError, Result, file_error};
use crate::locks::DataLocks;
use crate::program::{E2FSCK, find_devices, summarize_output};

/// Exit codes of e2fsck below this one mean that the file system has no errors left.
const E2FSCK_ERRORS_LEFT: i32 = 4;
/// The shim of a container has files open for a moment after the container has ended.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(5);
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Makes the node's data available in the data directory, and deletes what an interrupted move has left. Kills the
/// containers if the disk has failed. The caller holds the lock for changes.
pub fn mount_data_disk(directory: &DataDirectory) -> Result<()> {
    let DataLocation::Disk { uuid, state } = directory.location()? else { return Ok(()) };
    if !matches!(state, DiskState::Mounted { .. }) {
        release_disk(directory)?;
        check_and_mount(&find_disk(&uuid)?, &uuid, directory.path())?;
    }
    // A failure only prevents an adoption or wastes space, and the next start tries again.
    let _ = directory.remove_moving_flag();
    let _ = directory.remove_spare();
    Ok(())
}

/// Like [`mount_data_disk`], but takes the lock for changes first, and returns it.
pub fn lock_and_mount_data_disk(directory: &DataDirectory, locks: &DataLocks) -> Result<fs::File> {
    let change_lock = locks.try_lock_for_change()?.ok_or(DataDiskError::Busy)?;
    mount_data_disk(directory)?;
    Ok(change_lock)
}

/// Kills the containers, whose files are gone, and detaches all mounts of the disk.
pub(crate) fn release_disk(directory: &DataDirectory) -> Result<()> {
    kill_containers(directory.path());
    let table = read_mount_table()?;
    let mounts: Vec<_> = sys::parse_mountinfo(&table).collect();
    let Some(disk) = mounts.iter().rfind(|mount| mount.mount_point == directory.path()) else {
        return Ok(());
    };
    let bind_mounts = mounts.iter().filter(|mount| {
        mount.device_number == disk.device_number && !mount.mount_point.starts_with(directory.path())
    });
    for mount in bind_mounts {
        // The unmount fails if the mount was already detached together with an earlier mount of the list.
        let _ = rustix::mount::unmount(&mount.mount_point, UnmountFlags::DETACH);
    }
    sys::unmount_below(directory.path()).map_err(file_error("unmount", directory.path()))
}

pub(crate) fn find_disk(uuid: &str) -> Result<PathBuf> {
    match &find_devices(&format!("UUID={uuid}"))?[..] {
        [] => Err(DataDiskError::DiskMissing(uuid.to_owned())),
        [device] => Ok(device.into()),
        devices => Err(DataDiskError::DuplicateUuid(devices.join(", "))),
    }
}

/// Returns `MAJOR:MINOR` of a block device, as the mount table and lsblk print it.
pub(crate) fn read_device_number(device: &Path) -> Result<String> {
    let metadata = fs::metadata(device).ok().filter(|metadata| metadata.file_type().is_block_device());
    let number = metadata.ok_or_else(|| DataDiskError::NotADisk(device.to_owned()))?.rdev();
    Ok(format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}

fn check_file_system(device: &Path) -> Result<()> {
    let output = E2FSCK.output(|e2fsck| e2fsck.arg("-p").arg(device))?;
    match output.status.code() {
        Some(code) if code < E2FSCK_ERRORS_LEFT => Ok(()),
        Some(code) if code & E2FSCK_ERRORS_LEFT != 0 => {
            Err(DataDiskError::NeedsRepair(device.display().to_string(), summarize_output(&output)))
        }
        _ => Err(E2FSCK.failure(&output)),
    }
}

pub(crate) fn check_and_mount(device: &Path, uuid: &str, mount_point: &Path) -> Result<()> {
    // e2fsck refuses a disk that a desktop has mounted, or that a killed move has left mounted.
    let number = read_device_number(device)?;
    if !sys::parse_mountinfo(&read_mount_table()?).any(|mount| mount.device_number == number) {
        check_file_system(device)?;
    }
    mount_disk(device, mount_point, MountFlags::empty())?;
    let error = match DiskMarker::read(mount_point) {
        Ok(Some(marker)) if marker.uuid == uuid => return Ok(()),
        Ok(_) => DataDiskError::DataGone(uuid.to_owned()),
        Err(error) => error,
    };
    unmount_if_mounted(mount_point)?;
    Err(error)
}

pub(crate) fn mount_disk(device: &Path, mount_point: &Path, flags: MountFlags) -> Result<()> {
    let flags = flags | MountFlags::NOATIME | MountFlags::NODEV;
    rustix::mount::mount(device, mount_point, "ext4", flags, c"errors=remount-ro")
        .map_err(file_error("mount", device))
}

/// Fails while a process has files open there.
pub(crate) fn unmount_if_mounted(mount_point: &Path) -> Result<()> {
    let deadline = Instant::now() + UNMOUNT_TIMEOUT;
    loop {
        match rustix::mount::unmount(mount_point, UnmountFlags::NOFOLLOW) {
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            Err(Errno::BUSY) if Instant::now() < deadline => std::thread::sleep(UNMOUNT_RETRY_DELAY),
            Err(Errno::BUSY) => {
                let reason = "a program has files open there, or a shell is in that directory".to_owned();
                return Err(DataDiskError::InUse { device: mount_point.to_owned(), reason });
            }
            Err(error) => return Err(file_error("unmount", mount_point)(error)),
        }
    }
}
