//! Checks and mounts a disk.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::mount::{MOUNT_OPTIONS, MOUNT_POINT, PrivateMount, first_error_line, system_command};
use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::recovery_key::DIRECTORY_ON_DISK;

/// fsck.vfat needs 12 bytes for each cluster, which for a large disk is more than a Pi has.
const FSCK_MEMORY_LIMIT: &str = "--as=268435456";
/// A bit of the exit code of fsck.
const FSCK_ERRORS_LEFT: i32 = 4;

pub(super) struct MountedDisk {
    pub mount: PrivateMount,
    /// The check has found errors that it cannot repair without the risk of losing files.
    pub is_damaged: bool,
    /// The file system is still marked as possibly inconsistent.
    is_dirty: bool,
}

pub(super) fn mount_disk(uuid: &str) -> Result<MountedDisk> {
    let found =
        data_disk::find_file_system(uuid).map_err(io::Error::other).map_err(io_error("look for the disk"))?;
    let (device, file_system) = found
        .ok_or_else(|| FailureCause::TargetUnreachable.with_detail(format!("no disk has the UUID {uuid}")))?;
    let is_damaged =
        needs_check(&device, &file_system.kind) && has_errors_after_repair(&device, &file_system.kind);
    let mut is_dirty = needs_check(&device, &file_system.kind);
    let mount_with = |arguments: &[&str]| {
        let mut command = system_command("mount");
        command.args(["--no-mtab", "-o", MOUNT_OPTIONS]).args(arguments).arg(&device).arg(MOUNT_POINT);
        PrivateMount::create(&mut command, FailureCause::DiskUnusable)
    };
    let mount = if file_system.kind == "ntfs" && !Path::new("/sbin/mount.ntfs").exists() {
        // Without `force`, the driver refuses the disk after a power cut, and Linux has no check for NTFS. The driver
        // still replays the journal of Windows, and leaves the mark that makes Windows check the disk.
        let result = mount_with(&["-t", "ntfs3"]).or_else(|_| {
            mount_with(&["-t", "ntfs3", "-o", "force"]).inspect(|_| {
                is_dirty = true;
                tracing::warn!(device = %device.display(), "mounted NTFS that needs a check by Windows");
            })
        });
        // The kernel of a Pi 5 has the driver `ntfs` instead.
        result.or_else(|error| mount_with(&[]).map_err(|_| error))
    } else {
        mount_with(&[])
    };
    Ok(MountedDisk { mount: mount?, is_damaged, is_dirty })
}

/// The exclusive open fails for a disk that is mounted in any namespace. A check would damage such a disk.
fn needs_check(device: &Path, kind: &str) -> bool {
    let mut boot_sector = [0; 512];
    let disk = rustix::fs::open(device, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
    disk.is_ok_and(|disk| File::from(disk).read_exact(&mut boot_sector).is_ok())
        && has_dirty_flag(kind, &boot_sector)
}

/// FAT and exFAT have no journal. Their drivers set a flag while the disk may be inconsistent.
fn has_dirty_flag(kind: &str, boot_sector: &[u8; 512]) -> bool {
    // FAT32 leaves the 16-bit size of the table at zero.
    let is_fat32 = boot_sector[22..24] == [0, 0];
    match kind {
        "exfat" => boot_sector[106] & 2 != 0,
        "vfat" => boot_sector[if is_fat32 { 65 } else { 37 }] & 1 != 0,
        _ => false,
    }
}

/// A check that cannot run is no evidence of damage, and does not stop the backups.
fn has_errors_after_repair(device: &Path, kind: &str) -> bool {
    let output = system_command("prlimit")
        .args([FSCK_MEMORY_LIMIT, &format!("fsck.{kind}"), "-p"])
        .arg(device)
        .output();
    let code = output.as_ref().ok().and_then(|output| output.status.code());
    // Higher codes are those of prlimit.
    let has_errors = code.is_some_and(|code| code < 126 && code & FSCK_ERRORS_LEFT != 0);
    if has_errors || needs_check(device, kind) {
        let error = output.map_or_else(|error| error.to_string(), |output| first_error_line(&output));
        tracing::warn!(device = %device.display(), %error, "cannot repair file system of backups");
    } else {
        tracing::info!(device = %device.display(), "checked file system of backups");
    }
    has_errors
}

/// Mounts a disk for a moment, and returns its free bytes. Refuses to begin backups on a dirty disk, because writing there
/// could overwrite the owner's files.
pub async fn measure_free_space(disk_uuid: String) -> Result<u64> {
    let measure = sys::run_at_low_priority("backup-mount", move || {
        let _priority = sys::NormalPriority::acquire();
        let disk = mount_disk(&disk_uuid)?;
        if disk.is_dirty && !disk.mount.path().join(DIRECTORY_ON_DISK).exists() {
            return Err(FailureCause::DiskDamaged.into());
        }
        let space = rustix::fs::statvfs(disk.mount.path()).map_err(io_error("measure the free space"))?;
        Ok(space.f_bavail * space.f_frsize)
    });
    measure.await.map_err(io_error("mount the disk"))?
}
