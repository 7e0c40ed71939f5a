//! Opens a repository on a disk or in a directory of this node.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use local_volumes::VolumeDirectories;
use nix::sched::CloneFlags;
use rustix::mount::MountPropagationFlags;

use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::recovery_key::RepositoryPath;

/// A disk has to spin up, and a share whose server is off never answers.
const OPEN_TIMEOUT: Duration = Duration::from_secs(90);

/// Gives the calling thread mounts and a host name of its own, which end with the thread.
pub(super) fn enter_private_namespaces() -> io::Result<()> {
    nix::sched::unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

pub(crate) struct RepositoryDirectory {
    pub path: PathBuf,
    /// Only this file keeps a disk mounted, so the disk can be unplugged between backups and after a crash of the agent.
    disk: Option<File>,
}

impl RepositoryDirectory {
    /// The directory need not exist.
    pub(crate) async fn open(location: RepositoryPath, data_dir: &Path) -> Result<Self> {
        let data_dir = data_dir.to_owned();
        let open = sys::run_at_low_priority("backup-mount", move || {
            let own_devices = list_own_devices(&data_dir);
            let directory = match &location.disk_uuid {
                Some(uuid) => Self::mount_disk(uuid, &location.path)?,
                None => Self { path: location.path, disk: None },
            };
            let is_restore_source = !location.is_for_new_backups && directory.path.join("config").exists();
            if !is_restore_source
                && find_device(&directory.path).is_none_or(|device| own_devices.contains(&device))
            {
                let name = location.disk_uuid.unwrap_or_else(|| directory.path.display().to_string());
                return Err(FailureCause::OwnStorage.with_detail(name).into());
            }
            Ok(directory)
        });
        let result = tokio::time::timeout(OPEN_TIMEOUT, open).await;
        result.map_err(|_| FailureCause::TargetUnreachable)?.map_err(io_error("open the repository"))?
    }

    fn mount_disk(uuid: &str, path: &Path) -> Result<Self> {
        // Any directory will do, because only this thread sees the mount.
        const MOUNT_POINT: &str = "/tmp";
        let mount_error = io_error("mount the disk");
        enter_private_namespaces().map_err(&mount_error)?;
        let arguments = ["--no-mtab", "-o", "noatime,nodev,nosuid,noexec", "--uuid", uuid, MOUNT_POINT];
        let output = Command::new("mount").args(arguments).output().map_err(&mount_error)?;
        if !output.status.success() {
            let message = String::from_utf8_lossy(&output.stderr).replace(&format!("{MOUNT_POINT}: "), "");
            return Err(FailureCause::TargetUnreachable
                .with_detail(message.lines().next().unwrap_or_default())
                .into());
        }
        let disk = File::open(MOUNT_POINT).map_err(&mount_error)?;
        Ok(Self {
            path: Path::new(&format!("/proc/self/fd/{}", disk.as_raw_fd())).join(path),
            disk: Some(disk),
        })
    }
}

/// Returns the file system on which `path` is, or would be created.
fn find_device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| fs::metadata(path).ok()).map(|file| file.dev())
}

fn list_own_devices(data_dir: &Path) -> Vec<u64> {
    let volume_directories = VolumeDirectories::new(data_dir).list_parent_directories();
    let system_directories = ["/", "/var", "/etc", "/run", "/tmp", "/boot", "/boot/firmware"].map(Path::new);
    let directories = volume_directories.iter().map(PathBuf::as_path).chain(system_directories);
    directories.chain([data_dir]).filter_map(find_device).collect()
}

impl Drop for RepositoryDirectory {
    fn drop(&mut self) {
        if let Some(disk) = self.disk.take() {
            // Unmounting waits for the disk. If the thread cannot be created, this thread unmounts.
            let _ = sys::spawn_at_low_priority("backup-mount", move || drop(disk));
        }
    }
}
