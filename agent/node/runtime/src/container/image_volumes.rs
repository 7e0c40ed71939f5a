//! Volumes that an image declares with `VOLUME`. Each container gets its own directories for them, with the
//! image's files as initial content. They are removed with the container.

use std::collections::{BTreeSet, HashMap};
use std::ffi::CStr;
use std::fs::{self, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::api::{ContainerSpec, Mount};
use crate::container::bundle::{ContainerBundle, ShimJob};
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::container::spec::path_in_root;

/// Maximum size in bytes of the list of a file's attribute names, and also of one value. Both are limits of
/// the kernel.
const MAX_XATTR_SIZE: usize = 64 << 10;

/// Creates the volumes that the image declares and adds them to the container's mounts. The root file system
/// must be mounted, and no process may run in it yet.
pub(crate) fn add_image_volumes(
    bundle: &ContainerBundle,
    job: &ShimJob,
    spec: &mut ContainerSpec,
) -> Result<(), ProcessStartError> {
    for (index, path) in paths_without_pod_mount(&job.volumes, &spec.mounts).into_iter().enumerate() {
        let volume_dir = bundle.join("volumes").join(index.to_string());
        let result = create_volume_dir(&volume_dir, &bundle.rootfs_dir(), &path);
        if result.map_err(failed_step(format!("create volume {} of the image", path.display())))? {
            spec.mounts.push(Mount { host_path: volume_dir, container_path: path, ..Mount::default() });
        }
    }
    Ok(())
}

/// Creates the directory of a volume with the image's files. Returns false if the image has a file at the
/// volume's path.
fn create_volume_dir(volume_dir: &Path, rootfs: &Path, path: &Path) -> io::Result<bool> {
    fs::create_dir_all(volume_dir)?;
    match path_in_root::resolve_path_in_root(rootfs, path) {
        Ok(source) if source.is_dir() => copy_dir(&source, volume_dir, &mut HashMap::new())?,
        Ok(_) => return Ok(false),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            fs::set_permissions(volume_dir, Permissions::from_mode(0o755))?;
        }
        Err(e) => return Err(e),
    }
    Ok(true)
}

/// Returns the declared paths that are neither mount points of the pod nor below one. A volume below a mount
/// point would hide files of the pod's own volume.
fn paths_without_pod_mount(declared_paths: &[String], mounts: &[Mount]) -> BTreeSet<PathBuf> {
    let mount_points: Vec<PathBuf> =
        mounts.iter().map(|mount| normalize_path(&mount.container_path)).collect();
    let paths = declared_paths.iter().map(|path| normalize_path(Path::new(path)));
    paths.filter(|path| path != Path::new("/") && !mount_points.iter().any(|m| path.starts_with(m))).collect()
}

fn normalize_path(path: &Path) -> PathBuf {
    let mut normalized_path = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normalized_path.push(name),
            Component::ParentDir => {
                normalized_path.pop();
            }
            _ => {}
        }
    }
    normalized_path
}

/// Copies the content of a directory with owners, modes, times and extended attributes. `hard_links` has the
/// copies of files with several hard links, by inode. Device nodes are not copied, because the container
/// could open them on the volume's file system.
fn copy_dir(source: &Path, target: &Path, hard_links: &mut HashMap<u64, PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let (source_path, target_path) = (entry.path(), target.join(entry.file_name()));
        let meta = fs::symlink_metadata(&source_path)?;
        let kind = meta.file_type();
        if kind.is_dir() {
            fs::create_dir(&target_path)?;
            copy_dir(&source_path, &target_path, hard_links)?;
            continue;
        }
        if meta.nlink() > 1 {
            if let Some(existing_copy) = hard_links.get(&meta.ino()) {
                fs::hard_link(existing_copy, &target_path)?;
                continue;
            }
            hard_links.insert(meta.ino(), target_path.clone());
        }
        if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(&source_path)?, &target_path)?;
        } else if kind.is_file() {
            fs::copy(&source_path, &target_path)?;
        } else if kind.is_fifo() {
            rustix::fs::mknodat(CWD, &target_path, FileType::Fifo, Mode::empty(), 0)?;
        } else {
            hard_links.remove(&meta.ino());
            continue;
        }
        copy_metadata(&source_path, &meta, &target_path)?;
    }
    // The directory's own metadata is copied last, because new entries change its modification time.
    copy_metadata(source, &fs::symlink_metadata(source)?, target)
}

fn copy_metadata(source: &Path, meta: &Metadata, target: &Path) -> io::Result<()> {
    // The owner is set first, because a change of the owner removes setuid bits and file capabilities.
    std::os::unix::fs::lchown(target, Some(meta.uid()), Some(meta.gid()))?;
    if !meta.is_symlink() {
        fs::set_permissions(target, Permissions::from_mode(meta.mode() & 0o7777))?;
    }
    copy_xattrs(source, target)?;
    let timespec = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: timespec(meta.atime(), meta.atime_nsec()),
        last_modification: timespec(meta.mtime(), meta.mtime_nsec()),
    };
    Ok(rustix::fs::utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_xattrs(source: &Path, target: &Path) -> io::Result<()> {
    let mut names = vec![0; MAX_XATTR_SIZE];
    let length = match rustix::fs::llistxattr(source, &mut names) {
        Err(Errno::NOTSUP) => return Ok(()),
        length => length?,
    };
    let mut value = vec![0; if length == 0 { 0 } else { MAX_XATTR_SIZE }];
    let names = names[..length].split_inclusive(|byte| *byte == 0);
    for name in names.filter_map(|name| CStr::from_bytes_with_nul(name).ok()) {
        if name.to_bytes().starts_with(b"trusted.") || name == c"security.selinux" {
            continue;
        }
        let length = rustix::fs::lgetxattr(source, name, &mut value)?;
        match rustix::fs::lsetxattr(target, name, &value[..length], XattrFlags::empty()) {
            Err(Errno::NOTSUP) => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_volumes_below_pod_mounts_are_skipped() {
        let mount =
            |path: &str| Mount { host_path: "/h".into(), container_path: path.into(), ..Mount::default() };
        let mounts = [mount("/data/"), mount("/var/lib"), mount("/srv/www/logs")];
        let declared_paths = ["/data", "/var/lib/postgresql/data", "srv/www", "/srv/www/", "/", "/database"];
        let paths = paths_without_pod_mount(&declared_paths.map(String::from), &mounts);
        assert_eq!(paths.iter().map(|p| p.to_str().unwrap()).collect::<Vec<_>>(), ["/database", "/srv/www"]);
    }

    #[test]
    fn copy_dir_keeps_links_modes_and_times() {
        let dir = tempfile::tempdir().unwrap();
        let (source, target) = (dir.path().join("source"), dir.path().join("target"));
        fs::create_dir_all(source.join("sub")).unwrap();
        fs::create_dir(&target).unwrap();
        fs::write(source.join("sub/file"), "text").unwrap();
        fs::hard_link(source.join("sub/file"), source.join("same")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", source.join("link")).unwrap();
        for (path, mode) in [("sub/file", 0o640), ("sub", 0o2750), ("", 0o1777)] {
            fs::set_permissions(source.join(path), Permissions::from_mode(mode)).unwrap();
        }
        copy_dir(&source, &target, &mut HashMap::new()).unwrap();
        let meta = |path: &str| fs::symlink_metadata(target.join(path)).unwrap();
        assert_eq!(fs::read(target.join("sub/file")).unwrap(), b"text");
        assert_eq!(meta("same").ino(), meta("sub/file").ino());
        assert_eq!(fs::read_link(target.join("link")).unwrap(), Path::new("/etc/passwd"));
        for (path, mode) in [("same", 0o640), ("sub", 0o2750), ("", 0o1777)] {
            assert_eq!(meta(path).mode() & 0o7777, mode, "{path}");
            assert_eq!(meta(path).mtime(), fs::symlink_metadata(source.join(path)).unwrap().mtime());
        }
    }
}
