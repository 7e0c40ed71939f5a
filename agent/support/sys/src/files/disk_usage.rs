//! Measures how much disk space files use, also in directories that containers change meanwhile.
//!
//! A container can replace a directory with a symbolic link, and can nest directories without a limit. So the walk
//! opens each directory relative to its parent, and keeps only the top and the current directory open.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Dir, FileType, ResolveFlags, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;

use crate::files::remove_tree::open_dir;

/// The unit of `stx_blocks`, whatever the blocks of the file system are.
const BLOCK_BYTES: u64 = 512;

/// Size on disk, and number of files and directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

impl std::ops::AddAssign for DiskUsage {
    fn add_assign(&mut self, other: DiskUsage) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

/// Measures files and directory trees. A file with several hard links counts once, no symbolic link is followed, and
/// mounts below the paths are left out. Files that are missing or cannot be read count nothing.
pub fn measure_disk_usage(paths: &[impl AsRef<Path>]) -> DiskUsage {
    let mut counter = UsageCounter::default();
    for path in paths {
        let _ = counter.count_tree(path.as_ref());
    }
    counter.usage
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct FileId {
    device: (u32, u32),
    inode: u64,
}

impl FileId {
    fn of(status: &Statx) -> Self {
        Self { device: (status.stx_dev_major, status.stx_dev_minor), inode: status.stx_ino }
    }
}

/// A directory on the path from the top of a tree to the current directory.
struct EnteredDirectory {
    name: CString,
    id: FileId,
    unvisited_subdirectories: Vec<CString>,
}

#[derive(Default)]
struct UsageCounter {
    usage: DiskUsage,
    counted_hard_links: HashSet<FileId>,
}

impl UsageCounter {
    fn count_file(&mut self, status: &Statx) {
        if status.stx_nlink <= 1 || is_directory(status) || self.counted_hard_links.insert(FileId::of(status))
        {
            self.usage += DiskUsage { bytes: status.stx_blocks * BLOCK_BYTES, inodes: 1 };
        }
    }

    /// Counts the entries of a directory, without the content of its subdirectories.
    fn count_entries(&mut self, directory: &OwnedFd, name: &CStr) -> Result<EnteredDirectory, Errno> {
        let id = FileId::of(&read_status(directory, c"")?);
        let mut unvisited_subdirectories = Vec::new();
        for entry in Dir::read_from(directory)?.map_while(Result::ok) {
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            let Ok(status) = read_status(directory, name) else { continue };
            // A subvolume of Btrfs has its own device without being a mount.
            let is_subvolume = is_directory(&status) && FileId::of(&status).device != id.device;
            if is_subvolume || status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
                continue;
            }
            self.count_file(&status);
            if is_directory(&status) {
                unvisited_subdirectories.push(name.to_owned());
            }
        }
        Ok(EnteredDirectory { name: name.to_owned(), id, unvisited_subdirectories })
    }

    fn count_tree(&mut self, path: &Path) -> Result<(), Errno> {
        let status = read_status(CWD, path)?;
        self.count_file(&status);
        if !is_directory(&status) {
            return Ok(());
        }
        let top = open_dir(CWD, path, ResolveFlags::empty())?;
        let mut current = open_subdirectory(&top, c".")?;
        let mut entered = vec![self.count_entries(&current, c".")?];
        while let Some(directory) = entered.last_mut() {
            let Some(name) = directory.unvisited_subdirectories.pop() else {
                entered.pop();
                current = open_parent(&top, &current, &mut entered)?;
                continue;
            };
            if let Ok(child) = open_subdirectory(&current, &name)
                && let Ok(directory) = self.count_entries(&child, &name)
            {
                entered.push(directory);
                current = child;
            }
        }
        Ok(())
    }
}

/// Opens the last directory of `entered`, in which `child` was found. If `child` was moved, its `..` can be outside of
/// the tree. Then the path is followed from `top`, and `entered` is shortened to the part that still exists.
fn open_parent(
    top: &OwnedFd,
    child: &OwnedFd,
    entered: &mut Vec<EnteredDirectory>,
) -> Result<OwnedFd, Errno> {
    if let Some(expected) = entered.last()
        && let Ok(parent) = open_subdirectory(child, c"..")
        && read_status(&parent, c"").is_ok_and(|status| FileId::of(&status) == expected.id)
    {
        return Ok(parent);
    }
    let mut current = open_subdirectory(top, c".")?;
    let mut depth = 0;
    while let Some(Ok(next)) =
        entered.get(depth).map(|directory| open_subdirectory(&current, &directory.name))
    {
        (current, depth) = (next, depth + 1);
    }
    entered.truncate(depth);
    Ok(current)
}

fn open_subdirectory(directory: &OwnedFd, name: &CStr) -> Result<OwnedFd, Errno> {
    open_dir(directory.as_fd(), name, ResolveFlags::NO_XDEV)
}

fn read_status(directory: impl AsFd, name: impl rustix::path::Arg) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
    rustix::fs::statx(directory, name, flags, StatxFlags::BASIC_STATS)
}

fn is_directory(status: &Statx) -> bool {
    FileType::from_raw_mode(status.stx_mode.into()) == FileType::Directory
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns whole mebibytes, because the size of a directory depends on the file system.
    fn measure_mib_and_inodes(paths: &[&Path]) -> (u64, u64) {
        let usage = measure_disk_usage(paths);
        (usage.bytes >> 20, usage.inodes)
    }

    #[test]
    fn files_and_directory_trees_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, file) = (dir.path().join("tree"), dir.path().join("file"));
        for directory in ["a/b", "a/c", "d"] {
            fs::create_dir_all(tree.join(directory)).unwrap();
            fs::write(tree.join(directory).join("data"), vec![1; MIB]).unwrap();
        }
        fs::write(&file, vec![1; MIB]).unwrap();
        assert_eq!(measure_mib_and_inodes(&[&dir.path().join("missing"), &tree]), (3, 8));
        assert_eq!(measure_mib_and_inodes(&[&tree, &file]), (4, 9));
    }

    #[test]
    fn file_with_several_hard_links_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, file) = (dir.path().join("tree"), dir.path().join("file"));
        fs::create_dir_all(tree.join("a")).unwrap();
        fs::write(&file, vec![1; MIB]).unwrap();
        for link in ["1", "2", "a/3"] {
            fs::hard_link(&file, tree.join(link)).unwrap();
        }
        assert_eq!(measure_mib_and_inodes(&[&tree]), (1, 3));
        assert_eq!(measure_mib_and_inodes(&[&tree, &file]), (1, 3));
    }

    #[test]
    fn symbolic_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, other) = (dir.path().join("tree"), dir.path().join("other"));
        fs::create_dir(&tree).unwrap();
        fs::create_dir(&other).unwrap();
        fs::write(other.join("file"), vec![1; MIB]).unwrap();
        symlink(&other, tree.join("to-directory")).unwrap();
        symlink(other.join("file"), tree.join("to-file")).unwrap();
        assert_eq!(measure_mib_and_inodes(&[&tree]), (0, 3));
        assert_eq!(measure_mib_and_inodes(&[&tree.join("to-directory")]), (0, 1));
    }

    #[test]
    fn directories_beyond_the_longest_path_are_measured() {
        // On tmpfs, because a disk is slow with so many directories.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut current = open_dir(CWD, dir.path(), ResolveFlags::empty()).unwrap();
        for _ in 0..5000 {
            rustix::fs::mkdirat(&current, "d", rustix::fs::Mode::RWXU).unwrap();
            current = open_subdirectory(&current, c"d").unwrap();
        }
        let usage = measure_disk_usage(&[dir.path()]);
        crate::files::remove_tree::remove_tree(dir.path()).unwrap();
        assert_eq!(usage.inodes, 5001);
    }

    #[test]
    fn walk_stays_in_the_tree_if_the_current_directory_is_moved_out() {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        fs::create_dir_all(tree.join("a/b")).unwrap();
        let open = |path| open_dir(CWD, tree.join(path), ResolveFlags::empty()).unwrap();
        let id_of = |directory: &OwnedFd| FileId::of(&read_status(directory, c"").unwrap());
        let (top, parent, child) = (open("."), open("a"), open("a/b"));
        let mut counter = UsageCounter::default();
        let mut entered =
            vec![counter.count_entries(&top, c".").unwrap(), counter.count_entries(&parent, c"a").unwrap()];

        fs::rename(tree.join("a/b"), dir.path().join("moved")).unwrap();
        assert!(id_of(&open_parent(&top, &child, &mut entered).unwrap()) == id_of(&parent));
        assert_eq!(entered.len(), 2);

        fs::remove_dir(tree.join("a")).unwrap();
        symlink(dir.path(), tree.join("a")).unwrap();
        assert!(id_of(&open_parent(&top, &child, &mut entered).unwrap()) == id_of(&top));
        assert_eq!(entered.len(), 1);
    }
}
