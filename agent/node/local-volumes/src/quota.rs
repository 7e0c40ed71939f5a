//! Limits the size of a directory with a project quota of ext4 or XFS. The ID of the project is derived from the
//! directory's inode number, so it is unique without a list of projects.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::libc;
use rustix::ioctl::{Getter, Opcode, Setter, opcode};
use volume_copy::SourceTree;

use crate::error::{LocalVolumeError, file_error};

const PROJECT_QUOTA_TYPE: libc::c_int = 2;
const QUOTA_BLOCK_BYTES: u64 = 1024;
/// Empty files use inodes, of which a card has one for each 16 KiB. Small files are not limited before their size is.
const BYTES_PER_INODE: u64 = 4096;
const MIN_INODES: u64 = 1024;
/// Keeps the IDs away from the small ones that administrators choose.
const PROJECT_ID_FLAG: u32 = 1 << 30;
const INHERIT_PROJECT_FLAG: u32 = 0x200;
const GET_ATTRIBUTES: Opcode = opcode::read::<FileAttributes>(b'X', 31);
const SET_ATTRIBUTES: Opcode = opcode::write::<FileAttributes>(b'X', 32);

/// `struct fsxattr` of linux/fs.h.
#[repr(C)]
#[derive(Clone, Copy)]
struct FileAttributes {
    flags: u32,
    extent_size: u32,
    extent_count: u32,
    project: u32,
    reserved: [u32; 3],
}

/// `struct if_dqblk` of linux/quota.h.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProjectQuota {
    block_limit: u64,
    soft_block_limit: u64,
    pub used_bytes: u64,
    pub inode_limit: u64,
    soft_inode_limit: u64,
    pub used_inodes: u64,
    grace_times: [u64; 2],
    valid_fields: u32,
}

impl ProjectQuota {
    pub(crate) fn limit_bytes(&self) -> u64 {
        self.block_limit.saturating_mul(QUOTA_BLOCK_BYTES)
    }
}

#[allow(unsafe_code)]
fn read_attributes(file: &File) -> io::Result<FileAttributes> {
    // SAFETY: FS_IOC_FSGETXATTR writes a `struct fsxattr`.
    Ok(unsafe { rustix::ioctl::ioctl(file, Getter::<GET_ATTRIBUTES, FileAttributes>::new()) }?)
}

#[allow(unsafe_code)]
fn assign_project(file: &File, project: u32) -> io::Result<()> {
    let mut attributes = FileAttributes { project, ..read_attributes(file)? };
    if file.metadata()?.is_dir() {
        attributes.flags |= INHERIT_PROJECT_FLAG;
    }
    // SAFETY: FS_IOC_FSSETXATTR reads a `struct fsxattr`.
    Ok(unsafe { rustix::ioctl::ioctl(file, Setter::<SET_ATTRIBUTES, FileAttributes>::new(attributes)) }?)
}

#[allow(unsafe_code)]
fn control_quota(
    directory: &File,
    command: libc::c_int,
    id: u32,
    quota: &mut ProjectQuota,
) -> io::Result<()> {
    let command = libc::QCMD(command, PROJECT_QUOTA_TYPE);
    // SAFETY: the commands in this file read or write at most a `struct if_dqblk`.
    let result =
        unsafe { libc::syscall(libc::SYS_quotactl_fd, directory.as_raw_fd(), command, id, &raw mut *quota) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

fn project_of_directory(directory: &File) -> io::Result<u32> {
    Ok(directory.metadata()?.ino() as u32 | PROJECT_ID_FLAG)
}

/// Returns the directory's project if all its files are in it.
fn assigned_project(directory: &File) -> Option<u32> {
    project_of_directory(directory)
        .ok()
        .filter(|id| read_attributes(directory).is_ok_and(|file| file.project == *id))
}

/// Turns on the enforcement of project quotas. After each mount, ext4 only counts the usage.
fn enable_limits(directory: &File) -> io::Result<()> {
    match control_quota(directory, libc::Q_QUOTAON, 0, &mut ProjectQuota::default()) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::EBUSY)) => Ok(()),
        result => result,
    }
}

/// Returns `None` if the directory has no limit.
pub(crate) fn read_quota(directory: &File) -> Option<ProjectQuota> {
    let mut quota = ProjectQuota::default();
    control_quota(directory, libc::Q_GETQUOTA, assigned_project(directory)?, &mut quota).ok()?;
    (quota.block_limit > 0).then_some(quota)
}

/// Whether the file system of a directory has project quotas. The directory need not exist yet.
pub fn has_project_quotas(path: &Path) -> bool {
    let directory = path.ancestors().find_map(|path| File::open(path).ok());
    directory.is_some_and(|directory| {
        control_quota(&directory, libc::Q_GETQUOTA, 0, &mut ProjectQuota::default()).is_ok()
    })
}

pub(crate) fn limit_directory(path: &Path, bytes: u64) -> Result<(), LocalVolumeError> {
    let directory = File::open(path).map_err(file_error(path))?;
    let project = project_of_directory(&directory).map_err(file_error(path))?;
    let mut old_quota = ProjectQuota::default();
    control_quota(&directory, libc::Q_GETQUOTA, project, &mut old_quota)
        .map_err(|_| LocalVolumeError::NoProjectQuotas(path.to_owned()))?;
    let limit = || {
        let mut quota = ProjectQuota {
            block_limit: bytes.div_ceil(QUOTA_BLOCK_BYTES),
            inode_limit: (bytes / BYTES_PER_INODE).max(MIN_INODES),
            valid_fields: libc::QIF_LIMITS,
            ..ProjectQuota::default()
        };
        if assigned_project(&directory).is_none() {
            assign_tree(path)?;
        }
        if quota.block_limit != old_quota.block_limit {
            control_quota(&directory, libc::Q_SETQUOTA, project, &mut quota)?;
        }
        enable_limits(&directory)
    };
    limit().map_err(file_error(path))
}

/// A directory has files outside of its project after a move or a restore. It is assigned last, which marks the end.
///
/// Symbolic links and special files cannot be assigned, and then cannot be renamed. They inherit the project if they are
/// created afterwards.
pub(crate) fn assign_tree(path: &Path) -> io::Result<()> {
    let directory = &File::open(path)?;
    let (root_inode, project) = (directory.metadata()?.ino(), project_of_directory(directory)?);
    SourceTree::open(path)?.walk(|entry| match entry.open_for_reading()? {
        Some(file) if entry.status.stx_ino != root_inode => assign_project(&file, project),
        _ => Ok(()),
    })?;
    assign_project(directory, project)
}

/// A file can be linked into a tree only after it has the tree's project.
pub(crate) fn assign_file(tree: &Path, file: &File) -> io::Result<()> {
    assign_project(file, project_of_directory(&File::open(tree)?)?)
}

/// New files in `directory` then have the project of `tree`, if that tree has one.
pub(crate) fn share_project(tree: &Path, directory: &Path) -> io::Result<()> {
    assigned_project(&File::open(tree)?)
        .map_or(Ok(()), |project| assign_project(&File::open(directory)?, project))
}

/// Changes the limit of a directory that has one.
pub(crate) fn update_limit(path: &Path, bytes: u64) -> Result<(), LocalVolumeError> {
    let has_limit = File::open(path).is_ok_and(|directory| assigned_project(&directory).is_some());
    if has_limit { limit_directory(path, bytes) } else { Ok(()) }
}

/// The files stay in their project, so that a later limit needs no walk over the tree.
pub(crate) fn remove_limit(path: &Path) -> io::Result<()> {
    let directory = File::open(path)?;
    if read_quota(&directory).is_none() {
        return Ok(());
    }
    let mut quota = ProjectQuota { valid_fields: libc::QIF_LIMITS, ..ProjectQuota::default() };
    control_quota(&directory, libc::Q_SETQUOTA, project_of_directory(&directory)?, &mut quota)
}

/// Enforces the limit that a directory had before a reboot, if it had one.
pub(crate) fn resume_limit(path: &Path) -> Result<(), LocalVolumeError> {
    // A `local` volume can also be a device, which is not opened.
    match path.is_dir().then(|| File::open(path)) {
        Some(Ok(directory)) if assigned_project(&directory).is_some() => {
            enable_limits(&directory).map_err(file_error(path))
        }
        _ => Ok(()),
    }
}
