//! Isolates a helper process from the agent before it calls libcontainer.

use std::path::Path;
use std::{fs, io};

use rustix::fs::StatVfsMountFlags;
use rustix::mount::MountPropagationFlags;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::UnshareFlags;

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

pub(crate) fn is_on_read_only_mount(path: &Path) -> io::Result<bool> {
    Ok(rustix::fs::statvfs(path)?.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Fails if a container could write to the agent's binary through `/proc/<pid>/exe`.
pub(crate) fn check_program_is_read_only() -> io::Result<()> {
    if is_on_read_only_mount(Path::new("/proc/self/exe"))? {
        return Ok(());
    }
    Err(io::Error::other(
        "the program is on a writable mount, where a container could change it: restart the agent",
    ))
}

/// Creates a mount namespace. Mounts that are made in it do not affect the host, but mounts and unmounts on
/// the host still take effect in it.
#[allow(unsafe_code)]
pub(crate) fn unshare_mount_namespace() -> io::Result<()> {
    // SAFETY: `NEWNS` does not affect file descriptors, and this process has only one thread.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}
