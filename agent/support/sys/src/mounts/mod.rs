//! Examines the mounts of this mount namespace, changes their propagation, and unmounts them.

pub(crate) mod table;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, UnmountFlags};

use table::{MountEntry, parse_mountinfo};

/// Contains the mounts that the calling thread sees.
const MOUNTINFO_PATH: &str = "/proc/thread-self/mountinfo";

/// Returns the mount that contains a path.
fn find_containing_mount<'t>(table: &'t str, path: &Path) -> Option<MountEntry<'t>> {
    let containing_mounts = parse_mountinfo(table).filter(|entry| path.starts_with(&entry.mount_point));
    containing_mounts.max_by_key(|entry| entry.mount_point.components().count())
}

/// Whether mounts that are made at or below a path propagate to other mount namespaces.
pub fn is_mount_shared(path: &Path) -> io::Result<bool> {
    let (table, path) = (fs::read_to_string(MOUNTINFO_PATH)?, fs::canonicalize(path)?);
    Ok(find_containing_mount(&table, &path).is_some_and(|entry| entry.peer_group.is_some()))
}

/// Lets mounts that are made at or below a path propagate to other mount namespaces. systemd configures this
/// at boot for all mounts, but other init systems do not.
pub fn make_mount_shared(path: &Path) -> io::Result<()> {
    let (table, path) = (fs::read_to_string(MOUNTINFO_PATH)?, fs::canonicalize(path)?);
    match find_containing_mount(&table, &path) {
        Some(entry) if entry.peer_group.is_none() => {
            Ok(rustix::mount::mount_change(&entry.mount_point, MountPropagationFlags::SHARED)?)
        }
        _ => Ok(()),
    }
}

/// Whether something is mounted at a path. Does not access the path itself, because that could block while an
/// NFS server is down.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    let Some(path) = resolve_parent_dir(path)? else { return Ok(false) };
    Ok(parse_mountinfo(&fs::read_to_string(MOUNTINFO_PATH)?).any(|entry| entry.mount_point == path))
}

/// Resolves symbolic links in the parent directory of a path, because mountinfo contains real paths. Returns
/// `None` if that directory does not exist.
fn resolve_parent_dir(path: &Path) -> io::Result<Option<PathBuf>> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return fs::canonicalize(path).map(Some);
    };
    match fs::canonicalize(parent) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        parent => Ok(Some(parent?.join(name))),
    }
}

/// Changes the mounts at and below a path so that unmounting them does not unmount file systems of the host.
///
/// A bind mount of a host directory is in the same peer group as the mount that it was made from. Without
/// this change, unmounting something below the bind mount also unmounts it on the host.
pub fn isolate_from_host_mounts(path: &Path) -> io::Result<()> {
    let Some(path) = resolve_parent_dir(path)? else { return Ok(()) };
    let table = fs::read_to_string(MOUNTINFO_PATH)?;
    let entries: Vec<MountEntry<'_>> = parse_mountinfo(&table).collect();
    for mount_point in find_host_peers(&entries, &path) {
        match rustix::mount::mount_change(
            mount_point,
            MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC,
        ) {
            // The mount was removed in the meantime.
            Err(Errno::INVAL | Errno::NOENT) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns the mounts at and below `path` that have other mounts below them and a peer outside `path`.
fn find_host_peers<'e>(entries: &'e [MountEntry<'_>], path: &Path) -> Vec<&'e Path> {
    let (entries_below, other_entries): (Vec<_>, Vec<_>) =
        entries.iter().partition(|entry| entry.mount_point.starts_with(path));
    let has_peer = |entry: &MountEntry<'_>| {
        entry.peer_group.is_some() && other_entries.iter().any(|other| other.peer_group == entry.peer_group)
    };
    let is_parent = |entry: &MountEntry<'_>| {
        let mut points = entries_below.iter().map(|other| &other.mount_point);
        points.any(|point| *point != entry.mount_point && point.starts_with(&entry.mount_point))
    };
    let peers = entries_below.iter().filter(|entry| has_peer(entry) && is_parent(entry));
    peers.map(|entry| entry.mount_point.as_path()).collect()
}

/// Unmounts everything at and below a directory, including what containers have mounted there. Must be called
/// before the directory is deleted, because otherwise the files in these mounts are deleted too.
pub fn unmount_below(dir: &Path) -> io::Result<()> {
    let Ok(dir) = fs::canonicalize(dir) else { return Ok(()) };
    isolate_from_host_mounts(&dir)?;
    loop {
        let table = fs::read_to_string(MOUNTINFO_PATH)?;
        let Some(mount) = parse_mountinfo(&table).rfind(|entry| entry.mount_point.starts_with(&dir)) else {
            return Ok(());
        };
        // Unmounts one mount and then reads the list again, because unmounting can also remove other mounts.
        match rustix::mount::unmount(&mount.mount_point, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            Ok(()) => {}
            Err(Errno::INVAL | Errno::NOENT) if fs::read_to_string(MOUNTINFO_PATH)? != table => {}
            Err(error) => {
                let path = mount.mount_point.display();
                return Err(io::Error::new(
                    io::Error::from(error).kind(),
                    format!("unmount {path}: {error}"),
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_found_through_symbolic_links() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/", &link).unwrap();
        assert!(is_mount_point(Path::new("/proc")).unwrap());
        assert!(is_mount_point(&link.join("proc")).unwrap());
        assert!(!is_mount_point(&link.join("proc/self")).unwrap());
        assert!(!is_mount_point(&link).unwrap());
        assert!(!is_mount_point(&dir.path().join("none/dir")).unwrap());
    }

    #[test]
    fn bind_mounts_with_host_peers_are_found() {
        let table = "21 1 8:1 / / rw shared:1 - ext4 /dev/sda rw\n\
                     30 21 0:5 / /media/usb/stick rw shared:2 - vfat t rw\n\
                     31 21 8:1 /media/usb /pods/u/pin rw shared:1 - ext4 /dev/sda rw\n\
                     32 31 0:5 / /pods/u/pin/stick rw shared:2 - vfat t rw\n\
                     33 21 0:6 / /pods/u/own rw shared:3 - tmpfs t rw\n\
                     34 33 0:7 / /pods/u/own/a rw shared:4 - tmpfs t rw\n";
        let entries: Vec<MountEntry<'_>> = parse_mountinfo(table).collect();
        assert_eq!(find_host_peers(&entries, Path::new("/pods/u")), [Path::new("/pods/u/pin")]);
        assert!(find_host_peers(&entries, Path::new("/pods/u/own")).is_empty());
    }

    #[test]
    fn propagation_depends_on_the_closest_mount() {
        let table = "21 1 8:1 / / rw shared:1 - ext4 /dev/sda rw\n\
                     30 21 0:5 / /run rw master:3 - tmpfs t rw\n\
                     31 21 0:6 / /a\\040b rw shared:4 master:3 - tmpfs t rw\n";
        let is_shared = |path: &str| {
            find_containing_mount(table, Path::new(path)).map(|entry| entry.peer_group.is_some())
        };
        assert_eq!(is_shared("/var/x"), Some(true));
        assert_eq!(is_shared("/run/x"), Some(false));
        assert_eq!(is_shared("/a b/x"), Some(true));
        assert_eq!(find_containing_mount("", Path::new("/")), None);
    }
}
