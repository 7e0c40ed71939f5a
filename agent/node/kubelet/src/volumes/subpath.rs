//! Prepares mounts with a `subPath`. Other containers of the pod can change links and directories in the
//! volume at any time.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use crate::volumes::atomic_writer::{RelativePathError, parse_relative_path};

/// Mode bits that new directories for a subPath inherit from the volume, so that containers can also write to
/// them.
const INHERITED_MODE_BITS: u32 = 0o3777;

/// Why a subPath cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub enum SubpathError {
    #[error(transparent)]
    InvalidPath(#[from] RelativePathError),
    #[error("failed to prepare subPath {subpath:?}")]
    Prepare { subpath: String, source: io::Error },
}

/// Returns the path to mount for a subPath of a volume.
///
/// The subPath is resolved without leaving the volume. Its target is then bind-mounted at `mount_point`, so
/// that another container of the pod cannot replace a directory by a link afterwards.
pub fn prepare_safe_subpath(
    volume: &Path,
    subpath: &str,
    mount_point: &Path,
    can_mount: bool,
) -> Result<PathBuf, SubpathError> {
    let prepare_error = |source: io::Error| SubpathError::Prepare { subpath: subpath.to_owned(), source };
    let relative_path = parse_relative_path(subpath)?;
    let target = open_subpath(volume, &relative_path).map_err(prepare_error)?;
    if !can_mount {
        return Ok(volume.join(relative_path));
    }
    bind_mount_subpath(&target, mount_point).map_err(prepare_error)?;
    Ok(mount_point.to_owned())
}

fn bind_mount_subpath(target: &OwnedFd, mount_point: &Path) -> io::Result<()> {
    remove_subpath_mount(mount_point)?;
    if FileType::from_raw_mode(rustix::fs::fstat(target)?.st_mode).is_dir() {
        fs::create_dir_all(mount_point)?;
    } else {
        fs::create_dir_all(mount_point.parent().unwrap_or(mount_point))?;
        fs::File::create_new(mount_point)?;
    }
    Ok(rustix::mount::mount_bind(format!("/proc/self/fd/{}", target.as_raw_fd()), mount_point)?)
}

/// Unmounts a subPath and removes its mount point. Fails if the mount point is not empty afterwards, because
/// its files do not belong to the kubelet.
pub fn remove_subpath_mount(mount_point: &Path) -> io::Result<()> {
    sys::isolate_from_host_mounts(mount_point)?;
    unmount_all_at(mount_point)?;
    sys::ignore_disk_failure(match fs::remove_file(mount_point) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir(mount_point),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    })
}

/// Opens the target of a subPath and creates missing directories. Links must not lead out of the volume.
fn open_subpath(volume: &Path, subpath: &Path) -> io::Result<OwnedFd> {
    let (flags, resolve_flags) =
        (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS);
    let open_volume = || rustix::fs::open(volume, flags | OFlags::DIRECTORY, Mode::empty());
    let (root, mut directory, mut path) = (open_volume()?, open_volume()?, PathBuf::new());
    for part in subpath {
        path.push(part);
        directory = match rustix::fs::openat2(&root, &path, flags, Mode::empty(), resolve_flags) {
            Err(Errno::NOENT) => {
                rustix::fs::mkdirat(&directory, part, Mode::RWXU)?;
                let open_flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let new_directory = rustix::fs::openat(&directory, part, open_flags, Mode::empty())?;
                let mode = rustix::fs::fstat(&root)?.st_mode & INHERITED_MODE_BITS;
                rustix::fs::fchmod(&new_directory, Mode::from_raw_mode(mode))?;
                new_directory
            }
            result => result?,
        };
    }
    Ok(directory)
}

/// Unmounts everything that is mounted at a path. A mount that remains is an error: it may show files of the
/// host, which must not be removed with the pod's directory.
fn unmount_all_at(path: &Path) -> io::Result<()> {
    loop {
        match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            // Usually, the path is not a mount point. Without permission to unmount, the kubelet has not
            // mounted anything either.
            Err(Errno::INVAL | Errno::NOENT | Errno::PERM) => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn subpath_stays_in_its_volume() {
        let state = tempfile::tempdir().unwrap();
        let volume = state.path().join("v");
        fs::create_dir(&volume).unwrap();
        symlink("/etc", volume.join("link")).unwrap();
        let mount_point = state.path().join("pin");
        assert!(prepare_safe_subpath(&volume, "link", &mount_point, false).is_err());
        assert!(prepare_safe_subpath(&volume, "link/passwd", &mount_point, false).is_err());
        assert!(prepare_safe_subpath(&volume, "../v", &mount_point, false).is_err());
        assert_eq!(prepare_safe_subpath(&volume, "./a/b", &mount_point, false).unwrap(), volume.join("a/b"));
        assert!(volume.join("a/b").is_dir());
        // Links may lead upwards within the volume.
        symlink("../a/b", volume.join("a/up")).unwrap();
        assert!(prepare_safe_subpath(&volume, "a/up/c", &mount_point, false).is_ok());
        assert!(volume.join("a/b/c").is_dir());
    }

    #[test]
    fn subpath_directories_inherit_the_mode_of_the_volume() {
        let volume = tempfile::tempdir().unwrap();
        fs::set_permissions(volume.path(), fs::Permissions::from_mode(0o3777)).unwrap();
        prepare_safe_subpath(volume.path(), "a/b", Path::new("/"), false).unwrap();
        for path in ["a", "a/b"] {
            let mode = fs::metadata(volume.path().join(path)).unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, 0o3777, "{path}");
        }
    }

    #[test]
    fn files_below_a_subpath_mount_are_not_removed() {
        let state = tempfile::tempdir().unwrap();
        let mount_point = state.path().join("pin");
        fs::create_dir(&mount_point).unwrap();
        remove_subpath_mount(&mount_point).unwrap();
        remove_subpath_mount(&mount_point).unwrap();
        fs::create_dir(&mount_point).unwrap();
        fs::write(mount_point.join("other"), "").unwrap();
        assert!(remove_subpath_mount(&mount_point).is_err());
        assert!(mount_point.join("other").exists());
    }
}
