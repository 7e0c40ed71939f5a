//! Turns a copy into a directory. Its files are hard links to the copy's objects, so no data is written.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use crate::error::{Result, file_error};
use crate::protocol::Inode;
use crate::store::{CopyStore, create_private_directory};
use crate::tree::join_name;

/// Creates `target`, which must be on the copy's file system, and writes it to the disk. The copy stays usable until
/// a file in `target` is changed.
///
/// `before_special_files` is called when all directories and regular files exist, and no other files.
pub fn restore_copy(
    store: &CopyStore,
    target: &Path,
    before_special_files: impl FnOnce() -> io::Result<()>,
) -> Result<()> {
    let root = store.recover()?.ok_or_else(|| store.damaged())?.root;
    let mut inodes = HashMap::new();
    for shard in store.list_shards()? {
        inodes.extend(store.read_shard(shard)?);
    }
    let find_inode = |id| inodes.get(&id).ok_or_else(|| store.damaged());
    sys::remove_tree(target)
        .and_then(|()| create_private_directory(target))
        .map_err(file_error("create", target))?;
    let mut directories: Vec<(PathBuf, &Inode)> = vec![(target.to_owned(), find_inode(root)?)];
    let (mut restored_ids, mut next_directory) = (HashSet::from([root]), 0);
    let mut special_files = Vec::new();
    while let Some((directory, inode)) = directories.get(next_directory).cloned() {
        next_directory += 1;
        let object = store.object_path(inode.id);
        let listing = store.decode_listing(&fs::read(&object).map_err(file_error("read", &object))?)?;
        for (id, name) in listing.ids.iter().zip(listing.names.split(|byte| *byte == 0)) {
            let (inode, path) = (find_inode(*id)?, join_name(&directory, name));
            let (is_first_name, is_directory) =
                (restored_ids.insert(*id), inode.file_type() == FileType::Directory);
            // Files are created exclusively, in directories that were created here. So no link is followed.
            if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || (is_directory && !is_first_name)
            {
                return Err(store.damaged());
            }
            if !is_directory && inode.file_type() != FileType::RegularFile {
                special_files.push((path, inode));
                continue;
            }
            create_file(&path, inode, &store.object_path(*id)).map_err(file_error("create", &path))?;
            if is_directory {
                directories.push((path, inode));
            } else if is_first_name {
                set_metadata(&path, inode).map_err(file_error("set the attributes of", &path))?;
            }
        }
    }
    before_special_files().map_err(file_error("prepare", target))?;
    for (path, inode) in special_files {
        create_file(&path, inode, &store.object_path(inode.id))
            .and_then(|()| set_metadata(&path, inode))
            .map_err(file_error("create", &path))?;
    }
    // New files would change the times of a directory, and inherit its default ACL.
    for (path, inode) in directories.iter().rev() {
        set_metadata(path, inode).map_err(file_error("set the attributes of", path))?;
    }
    store.sync_file_system()
}

fn create_file(path: &Path, inode: &Inode, object: &Path) -> io::Result<()> {
    match inode.file_type() {
        FileType::Directory => fs::create_dir(path),
        FileType::RegularFile => fs::hard_link(object, path),
        FileType::Symlink => std::os::unix::fs::symlink(OsStr::from_bytes(&fs::read(object)?), path),
        file_type => Ok(rustix::fs::mknodat(CWD, path, file_type, Mode::empty(), inode.device)?),
    }
}

fn set_metadata(path: &Path, inode: &Inode) -> io::Result<()> {
    // This clears the setuid bit and the capabilities, so it comes first.
    std::os::unix::fs::lchown(path, Some(inode.uid), Some(inode.gid))?;
    for xattr in &inode.xattrs {
        rustix::fs::lsetxattr(path, &*xattr.name, &xattr.value, XattrFlags::empty())?;
    }
    if inode.file_type() != FileType::Symlink {
        fs::set_permissions(path, Permissions::from_mode(inode.mode))?;
    }
    let time =
        Timespec { tv_sec: inode.mtime_seconds, tv_nsec: inode.mtime_nanoseconds.cast_signed().into() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
