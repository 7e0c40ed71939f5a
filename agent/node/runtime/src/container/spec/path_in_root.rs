//! Accesses files in a container's root file system without following symbolic links out of it.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// Reads a file below `root`, and resolves symbolic links inside `root`. Returns an empty string if the file
/// does not exist.
pub(crate) fn read_file_in_root(root: &Path, path: &str, limit: u64) -> io::Result<String> {
    let dir = rustix::fs::open(root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    // With `NONBLOCK`, opening does not block if the image has a FIFO at this path.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let file = match rustix::fs::openat2(&dir, path, flags, Mode::empty(), resolve) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(String::new()),
        Err(e) => return Err(e.into()),
    };
    if !file.metadata()?.is_file() {
        return Ok(String::new());
    }
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the real path of a file below `root`, and resolves symbolic links inside `root`. The files must
/// not change in the meantime.
pub(crate) fn resolve_path_in_root(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())?;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let file = rustix::fs::openat2(&root, path, flags, Mode::empty(), resolve)?;
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Creates a directory and its parents below `root`, and resolves symbolic links inside `root`.
pub(crate) fn create_dir_in_root(root: &Path, path: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let root = rustix::fs::open(root, flags, Mode::empty())?;
    let mut current_path = PathBuf::new();
    let mut parent = rustix::io::dup(&root)?;
    for part in path.components() {
        let Component::Normal(name) = part else { continue };
        current_path.push(name);
        parent = match rustix::fs::openat2(&root, &current_path, flags, Mode::empty(), resolve) {
            Ok(dir) => dir,
            Err(Errno::NOENT) => {
                rustix::fs::mkdirat(&parent, name, Mode::from_raw_mode(0o755))?;
                rustix::fs::openat2(&root, &current_path, flags, Mode::empty(), resolve)?
            }
            Err(e) => return Err(e.into()),
        };
    }
    Ok(())
}

/// Creates a directory or an empty file below `root` as a mount point, unless it exists. Resolves symbolic
/// links inside `root`.
pub(crate) fn create_mount_point_in_root(root: &Path, path: &Path, is_dir: bool) -> io::Result<()> {
    if is_dir {
        return create_dir_in_root(root, path);
    }
    create_dir_in_root(root, path.parent().unwrap_or(path))?;
    let root = rustix::fs::open(root, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    match rustix::fs::openat2(&root, path, flags, Mode::from_raw_mode(0o644), resolve) {
        Ok(_) | Err(Errno::EXIST) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbolic_links_cannot_lead_out_of_the_root() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        fs::create_dir(&root).unwrap();
        fs::write(dir.path().join("secret"), "no").unwrap();
        fs::write(root.join("inside"), "yes").unwrap();
        std::os::unix::fs::symlink("../secret", root.join("a")).unwrap();
        std::os::unix::fs::symlink("/inside", root.join("b")).unwrap();
        std::os::unix::fs::symlink("/", root.join("up")).unwrap();
        assert_eq!(read_file_in_root(&root, "a", 10).unwrap(), "");
        assert_eq!(read_file_in_root(&root, "b", 10).unwrap(), "yes");
        create_dir_in_root(&root, Path::new("/up/x/../y/z")).unwrap();
        assert!(root.join("x").is_dir() || root.join("y/z").is_dir());
        assert!(!dir.path().join("y").exists());
        let find = |path: &str| resolve_path_in_root(&root, Path::new(path)).ok();
        let real_root = fs::canonicalize(&root).unwrap();
        assert_eq!((find("/"), find("up/b")), (Some(real_root.clone()), Some(real_root.join("inside"))));
        assert_eq!((find("a"), find("missing")), (None, None));
    }
}
