//! Checks that a file system can hold the data directory: it has to keep files at a reboot, and overlayfs has to
//! accept it for the writable layers of containers.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsopen};

// The values of `f_type` in statfs(2).
const OVERLAYFS_MAGIC: u32 = 0x794c_7630;
const TMPFS_MAGIC: u32 = 0x0102_1994;
const RAMFS_MAGIC: u32 = 0x8584_58f6;

/// Why a directory cannot hold a node's data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnsuitableFileSystem {
    #[error(
        "{0} is on an overlay file system, on which no container can start, and which may lose the node's data at \
         a reboot"
    )]
    Overlay(PathBuf),
    #[error("{0} is in memory, so a reboot deletes the node's state and volumes")]
    InMemory(PathBuf),
    #[error("the file system of {0} cannot hold the files of containers, because overlayfs rejects it")]
    RejectedByOverlayfs(PathBuf),
}

impl UnsuitableFileSystem {
    /// False for a file system in memory, on which a node works until its next boot.
    pub fn prevents_containers(&self) -> bool {
        !matches!(self, Self::InMemory(_))
    }

    pub fn remedy(&self) -> &'static str {
        match self {
            // A data disk alone is no remedy, because the overlay would lose the disk's placeholder at the next boot.
            Self::Overlay(_) => {
                "turn the overlay off (on Raspberry Pi OS with `raspi-config nonint do_overlayfs 1`) and reboot. To \
                 use the overlay again, first move the data to a USB disk with `kube-config data-disk`"
            }
            Self::InMemory(_) | Self::RejectedByOverlayfs(_) => {
                "set data_dir in /etc/bramble/config.toml to a directory on a card or disk with ext4, and restart \
                 the agent"
            }
        }
    }

    /// Returns the reason and the remedy as one message.
    pub fn with_remedy(&self) -> String {
        format!("{self}: {}", self.remedy())
    }
}

/// Checks the type of the file system that has `directory`, or will have it once it is created. This writes nothing
/// and does not need root.
pub fn check_file_system_type(directory: &Path) -> Result<(), UnsuitableFileSystem> {
    let file_system = directory.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    // `f_type` is signed, and has 32 or 64 bits.
    match file_system.map(|file_system| file_system.f_type as u32) {
        Some(OVERLAYFS_MAGIC) => Err(UnsuitableFileSystem::Overlay(directory.to_owned())),
        Some(TMPFS_MAGIC | RAMFS_MAGIC) => Err(UnsuitableFileSystem::InMemory(directory.to_owned())),
        _ => Ok(()),
    }
}

/// Like [`check_file_system_type`], and also creates an overlay in the existing `directory`, which fails on FAT and
/// NFS, for example. Without root or on a full disk, only the type is checked.
pub fn probe_file_system(directory: &Path) -> Result<(), UnsuitableFileSystem> {
    check_file_system_type(directory)?;
    let probe_directory = directory.join(format!(".overlay-probe-{}", std::process::id()));
    let is_rejected = is_rejected_by_overlayfs(&probe_directory);
    let _ = fs::remove_dir_all(&probe_directory);
    match is_rejected {
        Ok(true) => Err(UnsuitableFileSystem::RejectedByOverlayfs(directory.to_owned())),
        Ok(false) | Err(_) => Ok(()),
    }
}

/// The overlay is never attached to a mount point, so it disappears even if this process is killed.
fn is_rejected_by_overlayfs(probe_directory: &Path) -> io::Result<bool> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    // The kernel would sync the whole disk when it removes a writable overlay.
    fsconfig_set_flag(&context, "ro")?;
    let mut open_directories = Vec::new();
    let mut result = Ok(());
    for option in ["lowerdir", "upperdir", "workdir"] {
        let path = probe_directory.join(option);
        fs::create_dir_all(&path)?;
        // The path itself may have commas or colons, which separate the options of overlayfs.
        let directory = File::open(&path)?;
        let link = format!("/proc/self/fd/{}", directory.as_raw_fd());
        // Since Linux 6.5, overlayfs checks each directory here. Earlier versions check them at the end.
        result = result.and_then(|()| fsconfig_set_string(&context, option, link));
        open_directories.push(directory);
    }
    Ok(result.and_then(|()| fsconfig_create(&context)) == Err(Errno::INVAL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_directory_is_on_the_file_system_of_its_parent() {
        let directory = Path::new("/dev/shm/does/not/exist");
        assert_eq!(check_file_system_type(directory), Err(UnsuitableFileSystem::InMemory(directory.into())));
        assert_eq!(check_file_system_type(Path::new("/proc/does/not/exist")), Ok(()));
    }
}
