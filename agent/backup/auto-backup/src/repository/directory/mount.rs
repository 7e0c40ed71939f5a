//! Mounts a file system that no other process sees, and that is unmounted when its last file is closed.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::process::{Command, Output};

use nix::sched::CloneFlags;
use rustix::mount::{MountPropagationFlags, UnmountFlags};

use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;

/// Any directory will do, because only one thread sees the mount.
pub(super) const MOUNT_POINT: &str = "/tmp";
pub(super) const MOUNT_OPTIONS: &str = "noatime,nodev,nosuid,noexec";

/// Gives the calling thread mounts and a host name of its own, which end with the thread.
pub(crate) fn enter_private_namespaces() -> io::Result<()> {
    nix::sched::unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
    Ok(rustix::mount::mount_change("/", MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC)?)
}

pub(super) fn system_command(program: &str) -> Command {
    let mut command = Command::new(program);
    // mount.cifs would take a user from the environment.
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

pub(super) fn first_error_line(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr).replace(&format!("{MOUNT_POINT}: "), "");
    let line = text.lines().map(|line| line.trim().trim_end_matches('.')).find(|line| !line.is_empty());
    line.map_or_else(|| output.status.to_string(), str::to_owned)
}

/// Only this file keeps a disk mounted, so the disk can be unplugged between backups and after a crash of the agent.
/// Dropping it waits for the disk or the server.
pub(super) struct PrivateMount(File);

impl PrivateMount {
    /// `command` mounts on [`MOUNT_POINT`]. The caller needs a thread of its own, which stays in the new namespaces.
    pub(super) fn create(command: &mut Command, cause: FailureCause) -> Result<Self> {
        let mount_error = io_error("mount the target");
        enter_private_namespaces().map_err(&mount_error)?;
        let output = sys::ignore_missing(command.output()).map_err(&mount_error)?;
        let output = output.ok_or_else(|| {
            FailureCause::MountHelperMissing.with_detail(command.get_program().to_string_lossy())
        })?;
        if !output.status.success() {
            return Err(cause.with_detail(first_error_line(&output)).into());
        }
        let root = File::open(MOUNT_POINT);
        // The daemon of a FUSE file system would keep the namespace, and with it the mount.
        rustix::mount::unmount(MOUNT_POINT, UnmountFlags::DETACH)
            .map_err(|error| mount_error(error.into()))?;
        Ok(Self(root.map_err(|error| cause.with_detail(error.to_string()))?))
    }

    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}
