//! Isolates a helper process from the agent before it calls libcontainer.

use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::UnshareFlags;

use crate::helper::bind_mounts::BidirectionalVolumes;

const SELF_EXE_PATH: &str = "/proc/self/exe";
const DEFAULT_OPEN_FILES_LIMIT: u64 = 1024;

/// Closes all file descriptors except the standard streams. Otherwise a container's first process would hold
/// them until it executes its program.
pub(crate) fn close_inherited_fds() -> io::Result<()> {
    let open_fds: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd > 2)
        .collect();
    for fd in open_fds {
        // Fails for the descriptor with which the directory was read, because it is closed by now.
        let _ = nix::unistd::close(fd);
    }
    Ok(())
}

/// Sets the soft limit of open files that a container inherits. The hard limit is raised if that is needed and allowed,
/// and otherwise caps it.
pub(crate) fn set_open_files_limit(limit: Option<u64>) -> io::Result<()> {
    let (limit, maximum) = (limit.unwrap_or(DEFAULT_OPEN_FILES_LIMIT), getrlimit(Resource::Nofile).maximum);
    let result = setrlimit(
        Resource::Nofile,
        Rlimit { current: Some(limit), maximum: maximum.map(|maximum| maximum.max(limit)) },
    );
    Ok(result.or_else(|_| setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }))?)
}

/// Enters a new mount namespace, and attaches the volumes there that `copy_volumes` has copied from the
/// host's namespace.
///
/// The agent's binary must be on a read-only mount, because a container could write to it through
/// `/proc/<pid>/exe`. If it is not, this function mounts it read-only at `read_only_program` and executes it
/// again from there with the same arguments. Then the function does not return, and its second call does
/// nothing.
pub(crate) fn enter_mount_namespace(
    read_only_program: &Path,
    args: &[OsString],
    copy_volumes: impl FnOnce() -> io::Result<BidirectionalVolumes>,
) -> io::Result<()> {
    if fs::canonicalize(read_only_program)
        .is_ok_and(|path| fs::read_link(SELF_EXE_PATH).is_ok_and(|own_path| own_path == path))
    {
        return Ok(());
    }
    let volumes = copy_volumes()?;
    let is_read_only = rustix::fs::statvfs(SELF_EXE_PATH)?.f_flag.contains(StatVfsMountFlags::RDONLY);
    if is_read_only {
        unshare_mount_namespace()?;
        return volumes.attach_copies();
    }
    let cwd = rustix::fs::CWD;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let program = rustix::mount::open_tree(cwd, SELF_EXE_PATH, flags)?;
    unshare_mount_namespace()?;
    volumes.attach_copies()?;
    if !read_only_program.exists() {
        File::create(read_only_program)?;
    }
    rustix::mount::move_mount(
        program.as_fd(),
        c"",
        cwd,
        read_only_program,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?;
    rustix::mount::mount_remount(read_only_program, MountFlags::BIND | MountFlags::RDONLY, c"")?;
    drop(program);
    let path = CString::new(read_only_program.as_os_str().as_bytes())?;
    let args = args.iter().map(|a| CString::new(a.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let Err(errno) = nix::unistd::execv(&path, &args);
    Err(errno.into())
}

/// Creates a mount namespace. Mounts that are made in it do not affect the host, but mounts and unmounts on
/// the host still take effect in it.
#[allow(unsafe_code)]
fn unshare_mount_namespace() -> io::Result<()> {
    // SAFETY: `NEWNS` does not affect file descriptors, and this process has only one thread.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}
