//! Measures, copies and compares directory trees.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, SeekFrom};
use rustix::io::Errno;

use crate::directory::{MARKER_FILE, MOVING_FLAG_FILE, sync_file_system};
use crate::error::{DataDiskError, Result, file_error};
use crate::program::CP;

/// Entries at the top of a data disk that belong to the disk and not to the node.
const DISK_ENTRIES: [&str; 3] = ["lost+found", MARKER_FILE, MOVING_FLAG_FILE];
const COMPARE_BUFFER_BYTES: usize = 1 << 18;
/// The kernel's limit for the value of an extended attribute, and for the list of names.
const MAX_XATTR_BYTES: usize = 1 << 16;

/// Returns the space that a tree occupies, with hard links counted once.
pub(crate) fn used_bytes(path: &Path) -> Result<u64> {
    // A missing tree would otherwise count as empty.
    fs::symlink_metadata(path).map_err(file_error("examine", path))?;
    Ok(sys::measure_disk_usage(&[path]).bytes)
}

pub(crate) fn list_data_entries(directory: &Path) -> Result<Vec<OsString>> {
    let mut names = list_entries(directory).map_err(file_error("read", directory))?;
    names.retain(|name| !DISK_ENTRIES.iter().any(|entry| name == entry));
    Ok(names)
}

fn list_entries(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Copies the content of a directory with everything that a file system knows about files, and writes it to the disk.
/// cp inherits `lock`, so that the lock lasts until cp ends, even if this process is killed.
pub(crate) fn copy_content(source: &Path, target: &Path, lock: &File) -> Result<()> {
    let paths: Vec<PathBuf> = list_data_entries(source)?.iter().map(|name| source.join(name)).collect();
    if !paths.is_empty() {
        let lock = lock.try_clone().map_err(file_error("lock", source))?;
        // With `--archive` alone, cp ignores errors of extended attributes.
        let options = ["--archive", "--preserve=xattr", "--one-file-system", "--target-directory"];
        CP.run(|cp| cp.args(options).arg(target).args(&paths).stdin(lock))?;
    }
    sync_file_system(target)
}

/// Reads the copy back from its disk and compares it. Counterfeit USB sticks report more space than they have.
pub(crate) fn verify_copy(source: &Path, target: &Path) -> Result<()> {
    let mut pending_paths: Vec<PathBuf> = list_data_entries(source)?.into_iter().map(PathBuf::from).collect();
    let mut buffers = [vec![0; COMPARE_BUFFER_BYTES], vec![0; COMPARE_BUFFER_BYTES]];
    while let Some(path) = pending_paths.pop() {
        let (original, copy) = (source.join(&path), target.join(&path));
        let metadata = fs::symlink_metadata(&original).map_err(file_error("read", &original))?;
        let difference = find_difference(&original, &metadata, &copy, &mut buffers);
        if let Some(property) = difference.map_err(file_error("verify", &copy))? {
            return Err(DataDiskError::CopyDiffers { path: copy, property });
        }
        if metadata.is_dir() {
            let names = list_entries(&original).map_err(file_error("read", &original))?;
            pending_paths.extend(names.iter().map(|name| path.join(name)));
        }
    }
    Ok(())
}

fn find_difference(
    original: &Path,
    metadata: &Metadata,
    copy: &Path,
    buffers: &mut [Vec<u8>; 2],
) -> io::Result<Option<&'static str>> {
    let copy_metadata = fs::symlink_metadata(copy)?;
    let attributes = |metadata: &Metadata| (metadata.mode(), metadata.uid(), metadata.gid(), metadata.rdev());
    Ok(if attributes(metadata) != attributes(&copy_metadata) {
        Some("type, mode or owner")
    } else if read_xattrs(original, &mut buffers[0])? != read_xattrs(copy, &mut buffers[0])? {
        Some("extended attributes")
    } else if metadata.is_symlink() && fs::read_link(original)? != fs::read_link(copy)? {
        Some("its target")
    } else if metadata.is_file()
        && (metadata.len() != copy_metadata.len() || !has_same_content(original, copy, buffers)?)
    {
        Some("content")
    } else {
        None
    })
}

fn read_xattrs(path: &Path, buffer: &mut [u8]) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let buffer = &mut buffer[..MAX_XATTR_BYTES];
    let length = match rustix::fs::llistxattr(path, &mut *buffer) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    let names = buffer[..length].to_vec();
    let mut attributes = BTreeMap::new();
    // SELinux labels are not compared, because the policy can give the copy other labels.
    for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != b"security.selinux")
    {
        let length = rustix::fs::lgetxattr(path, name, &mut *buffer)?;
        attributes.insert(name.to_vec(), buffer[..length].to_vec());
    }
    Ok(attributes)
}

/// Compares two files of the same size, apart from the holes of the original.
fn has_same_content(original: &Path, copy: &Path, [expected, actual]: &mut [Vec<u8>; 2]) -> io::Result<bool> {
    let (original, copy) = (File::open(original)?, File::open(copy)?);
    rustix::fs::fadvise(&copy, 0, None, Advice::DontNeed)?;
    let mut offset = 0;
    loop {
        offset = match rustix::fs::seek(&original, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => return Ok(true),
            offset => offset?,
        };
        let length = original.read_at(expected, offset)?;
        copy.read_exact_at(&mut actual[..length], offset)?;
        if length == 0 || expected[..length] != actual[..length] {
            return Ok(length == 0);
        }
        offset += length as u64;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn differences_of_a_copy_are_found() {
        let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir(source.path().join("a")).unwrap();
        File::create(source.path().join("a/file")).unwrap().write_all_at(b"end", 1 << 30).unwrap();
        let verify = || verify_copy(source.path(), target.path()).map_err(|error| error.to_string());
        assert!(verify().is_err());
        copy_content(source.path(), target.path(), &tempfile::tempfile().unwrap()).unwrap();
        assert_eq!(verify(), Ok(()));
        let copy = File::options().write(true).open(target.path().join("a/file")).unwrap();
        copy.write_all_at(b"E", 1 << 30).unwrap();
        assert!(verify().unwrap_err().contains("in content"));
        copy.set_permissions(fs::Permissions::from_mode(0o400)).unwrap();
        assert!(verify().unwrap_err().contains("mode"));
    }

    #[test]
    fn copy_with_another_length_or_link_target_differs() {
        let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let verify = || verify_copy(source.path(), target.path()).map_err(|error| error.to_string());
        fs::write(source.path().join("file"), "rows").unwrap();
        fs::write(target.path().join("file"), "rows and more").unwrap();
        assert!(verify().unwrap_err().contains("in content"));
        fs::write(target.path().join("file"), "rows").unwrap();
        std::os::unix::fs::symlink("file", source.path().join("link")).unwrap();
        std::os::unix::fs::symlink("./other", target.path().join("link")).unwrap();
        assert!(verify().unwrap_err().contains("in its target"));
    }
}
