//! Removes directories that containers could write to.
//!
//! A container can nest directories without a limit. `std::fs::remove_dir_all` needs a file descriptor and
//! stack space for each level, so 20 000 levels would crash the agent, and again after each restart.

use std::ffi::CStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use rustix::fd::AsFd;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

/// To limit the recursion, deeper directories are first moved to the top of the tree.
const MAX_RECURSION_DEPTH: usize = 32;

/// Removes a directory and everything in it, however deep. It is not an error if the directory does not
/// exist. If a file system is mounted below the directory, the removal fails and the mounted files are kept.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let top_dir = match open_dir(CWD, path, ResolveFlags::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        top => top?,
    };
    let mut moved_dirs = 0;
    loop {
        remove_dir_entries(top_dir.as_fd(), top_dir.as_fd(), MAX_RECURSION_DEPTH, &mut moved_dirs).map_err(
            |error| match error {
                Errno::XDEV => io::Error::other("a file system is mounted below it; unmount that first"),
                other => other.into(),
            },
        )?;
        match rustix::fs::unlinkat(CWD, path, AtFlags::REMOVEDIR) {
            Err(Errno::NOTEMPTY) => {}
            result => return Ok(ignore_missing(result)?),
        }
    }
}

/// Ignores missing entries. Another process may rename or remove them at the same time, such as the shim of a
/// container that has just ended.
fn ignore_missing(result: Result<(), Errno>) -> Result<(), Errno> {
    if result == Err(Errno::NOENT) { Ok(()) } else { result }
}

pub(crate) fn open_dir(
    dir: BorrowedFd<'_>,
    name: impl rustix::path::Arg,
    resolve: ResolveFlags,
) -> Result<rustix::fd::OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat2(dir, name, flags, Mode::empty(), resolve)
}

/// Empties a directory. Subdirectories that are more than `max_depth` levels deep are moved to `top`.
fn remove_dir_entries(
    dir: BorrowedFd<'_>,
    top: BorrowedFd<'_>,
    max_depth: usize,
    moved_dirs: &mut u64,
) -> Result<(), Errno> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match rustix::fs::unlinkat(dir, name, AtFlags::empty()) {
            Err(Errno::ISDIR) if max_depth == 0 => {
                ignore_missing(move_dir_to_top(dir, name, top, moved_dirs))?
            }
            Err(Errno::ISDIR) => match open_dir(dir, name, ResolveFlags::NO_XDEV) {
                Err(Errno::NOENT) => {}
                directory => {
                    remove_dir_entries(directory?.as_fd(), top, max_depth - 1, moved_dirs)?;
                    ignore_missing(rustix::fs::unlinkat(dir, name, AtFlags::REMOVEDIR))?;
                }
            },
            result => ignore_missing(result)?,
        }
    }
    Ok(())
}

/// Moves a subdirectory to the top of the tree, under an unused name.
fn move_dir_to_top(
    dir: BorrowedFd<'_>,
    name: &CStr,
    top: BorrowedFd<'_>,
    moved_dirs: &mut u64,
) -> Result<(), Errno> {
    loop {
        *moved_dirs += 1;
        let new_name = format!(".{moved_dirs}");
        match rustix::fs::renameat_with(dir, name, top, new_name, RenameFlags::NOREPLACE) {
            Err(Errno::EXIST) => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn remove_tree_removes_very_deep_directories() {
        // On tmpfs, because a disk needs a minute for so many directories.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let (tree, other_dir) = (dir.path().join("tree"), dir.path().join("kept"));
        fs::create_dir_all(tree.join("a/b")).unwrap();
        // Names that `move_dir_to_top` would otherwise choose.
        fs::create_dir_all(tree.join(".1/x")).unwrap();
        fs::write(tree.join(".2"), "").unwrap();
        fs::create_dir(&other_dir).unwrap();
        fs::write(other_dir.join("file"), "").unwrap();
        std::os::unix::fs::symlink(&other_dir, tree.join("a/link")).unwrap();
        let mut current_dir = open_dir(CWD, &tree, ResolveFlags::empty()).unwrap();
        for _ in 0..20_000 {
            rustix::fs::mkdirat(&current_dir, "d", Mode::RWXU).unwrap();
            current_dir = open_dir(current_dir.as_fd(), "d", ResolveFlags::empty()).unwrap();
        }
        remove_tree(&tree).unwrap();
        remove_tree(&tree).unwrap();
        assert!(!tree.exists() && other_dir.join("file").exists());
    }

    #[test]
    fn remove_tree_ignores_concurrently_removed_entries() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let tree = dir.path().join("tree");
        for _ in 0..20 {
            fs::create_dir(&tree).unwrap();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for _ in 0..500 {
                        let _ = fs::write(tree.join("exit.json.new"), "");
                        let _ = fs::rename(tree.join("exit.json.new"), tree.join("exit.json"));
                    }
                });
                remove_tree(&tree).unwrap();
            });
            assert!(!tree.exists());
        }
    }
}
