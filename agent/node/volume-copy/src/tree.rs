//! Reads a directory that containers can change meanwhile. No symbolic link is followed and no device is opened.

use std::ffi::{CStr, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, Statx, StatxAttributes, StatxFlags};
use rustix::io::Errno;

use crate::protocol::ExtendedAttribute;

/// The kernel's limit for the value of an extended attribute, and for the list of names.
pub(crate) const MAX_XATTR_BYTES: usize = 1 << 16;

pub struct SourceTree {
    pub(crate) path: PathBuf,
    root: File,
}

/// A file with its status when it was opened.
pub struct TreeEntry {
    handle: OwnedFd,
    pub status: Statx,
}

/// The names in a directory. They share one buffer, because a directory can have a million.
#[derive(Default)]
pub(crate) struct DirectoryNames {
    /// Each name is followed by a zero byte.
    bytes: Vec<u8>,
    /// The inode number and the offset of each name.
    entries: Vec<(u64, usize)>,
}

fn name_at(bytes: &[u8], offset: usize) -> &CStr {
    CStr::from_bytes_until_nul(&bytes[offset..]).unwrap_or_default()
}

impl DirectoryNames {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&CStr, u64)> {
        self.entries.iter().map(|(id, offset)| (name_at(&self.bytes, *offset), *id))
    }
}

fn read_status(directory: &OwnedFd, name: &CStr) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | AtFlags::EMPTY_PATH;
    rustix::fs::statx(directory, name, flags, StatxFlags::BASIC_STATS)
}

pub(crate) fn file_type(status: &Statx) -> FileType {
    FileType::from_raw_mode(status.stx_mode.into())
}

pub(crate) fn join_name(directory: &Path, name: &[u8]) -> PathBuf {
    directory.join(OsStr::from_bytes(name))
}

impl SourceTree {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), root: File::open(path)? })
    }

    pub(crate) fn root_status(&self) -> io::Result<Statx> {
        Ok(rustix::fs::statx(&self.root, c"", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?)
    }

    /// Returns `None` if the path no longer leads to this inode.
    pub(crate) fn open_entry(&self, path: &Path, inode: u64) -> io::Result<Option<TreeEntry>> {
        Ok(self.open_path(path)?.filter(|entry| entry.status.stx_ino == inode))
    }

    /// Returns `None` if the path does not exist, leaves the tree, or leads through a symbolic link.
    pub(crate) fn open_path(&self, path: &Path) -> io::Result<Option<TreeEntry>> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let handle = match rustix::fs::openat2(&self.root, path, flags, Mode::empty(), resolve) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => return Ok(None),
            handle => handle?,
        };
        let status = read_status(&handle, c"")?;
        Ok(Some(TreeEntry { handle, status }))
    }

    /// Visits each name in the tree, and each directory before its content.
    pub fn walk(&self, mut visit: impl FnMut(&TreeEntry) -> io::Result<()>) -> io::Result<()> {
        let mut directories = vec![(PathBuf::from("."), self.root_status()?.stx_ino)];
        while let Some((path, inode)) = directories.pop() {
            let Some(directory) = self.open_entry(&path, inode)? else { continue };
            visit(&directory)?;
            for (name, _) in directory.list_names()?.iter() {
                let Some(status) = directory.child_status(name)? else { continue };
                let path = join_name(&path, name.to_bytes());
                if file_type(&status) == FileType::Directory {
                    directories.push((path, status.stx_ino));
                } else if let Some(entry) = self.open_entry(&path, status.stx_ino)? {
                    visit(&entry)?;
                }
            }
        }
        Ok(())
    }
}

impl TreeEntry {
    pub(crate) fn handle_path(&self) -> String {
        format!("/proc/self/fd/{}", self.handle.as_raw_fd())
    }

    pub(crate) fn read_current_status(&self) -> io::Result<Statx> {
        Ok(read_status(&self.handle, c"")?)
    }

    /// Opens a regular file or a directory. Returns `None` for other types.
    pub fn open_for_reading(&self) -> io::Result<Option<File>> {
        if !matches!(file_type(&self.status), FileType::RegularFile | FileType::Directory) {
            return Ok(None);
        }
        // Without NONBLOCK, this would wait for a program that has a lease on the file.
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(Some(rustix::fs::open(self.handle_path(), flags, Mode::empty())?.into()))
    }

    /// Returns the names and inode numbers in a directory, sorted by the latter, which is the order on the disk.
    pub(crate) fn list_names(&self) -> io::Result<DirectoryNames> {
        let Some(directory) = self.open_for_reading()? else { return Ok(DirectoryNames::default()) };
        let (mut bytes, mut entries) = (Vec::new(), Vec::new());
        for entry in Dir::new(directory)? {
            let entry = entry?;
            if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                entries.push((entry.ino(), bytes.len()));
                bytes.extend_from_slice(entry.file_name().to_bytes_with_nul());
            }
        }
        let name = |offset| name_at(&bytes, offset).to_bytes();
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| name(a.1).cmp(name(b.1))));
        Ok(DirectoryNames { bytes, entries })
    }

    /// Returns `None` for a mount point, and for a name that no longer exists.
    pub(crate) fn child_status(&self, name: &CStr) -> io::Result<Option<Statx>> {
        let status = match read_status(&self.handle, name) {
            Err(Errno::NOENT) => return Ok(None),
            status => status?,
        };
        if status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(None);
        }
        let device = |status: &Statx| (status.stx_dev_major, status.stx_dev_minor);
        // The inode numbers of a subvolume would collide with the numbers of other files.
        if file_type(&status) == FileType::Directory && device(&status) != device(&self.status) {
            return Err(io::Error::other(format!("{name:?} is a subvolume, which is not supported")));
        }
        Ok(Some(status))
    }

    pub(crate) fn read_link(&self) -> io::Result<Vec<u8>> {
        Ok(rustix::fs::readlinkat(&self.handle, c"", Vec::new())?.into_bytes())
    }

    pub(crate) fn read_xattrs(&self) -> io::Result<Vec<ExtendedAttribute>> {
        let path = self.handle_path();
        // Most files have no extended attributes, and need no buffer.
        if matches!(rustix::fs::listxattr(&path, &mut [0u8; 1][..]), Ok(0) | Err(Errno::NOTSUP)) {
            return Ok(Vec::new());
        }
        let mut buffer = vec![0u8; MAX_XATTR_BYTES];
        let length = rustix::fs::listxattr(&path, &mut buffer[..])?;
        let (names, mut xattrs) = (buffer[..length].to_vec(), Vec::new());
        // SELinux labels are not copied, because the policy of the receiving node sets them.
        for name in
            names.split(|byte| *byte == 0).filter(|name| !name.is_empty() && *name != b"security.selinux")
        {
            let length = match rustix::fs::getxattr(&path, name, &mut buffer[..]) {
                Err(Errno::NODATA) => continue,
                length => length?,
            };
            xattrs.push(ExtendedAttribute { name: name.to_vec(), value: buffer[..length].to_vec() });
        }
        Ok(xattrs)
    }
}
