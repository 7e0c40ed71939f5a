//! Mounts volumes on `/dev` itself, and on the device nodes and links that libcontainer creates there.
//!
//! libcontainer expects an empty `/dev`. It fails if a device node exists, and it would replace the host's
//! `/dev/ptmx`. These volumes are therefore mounted after libcontainer has created the container, and before
//! the container's program starts.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use libcontainer::syscall::linux::{AT_RECURSIVE, MOUNT_ATTR_RDONLY, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use rustix::fs::{Mode, OFlags};
use rustix::mount::MountPropagationFlags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::api::{Mount, MountPropagation};
use crate::helper::bind_mounts::{attach_mount_tree, clone_mount_tree, create_mount_point};

const DEV_DIR: &str = "/dev";
/// Device nodes and links that libcontainer creates after it has mounted all volumes.
const LIBCONTAINER_DEV_NODES: &[&str] = &[
    "console", "core", "fd", "full", "kcore", "null", "ptmx", "random", "stderr", "stdin", "stdout", "tty",
    "urandom", "zero",
];
/// Each container has its own terminals, shared memory and message queues. They stay on top of the host's
/// `/dev`.
const CONTAINER_DEV_MOUNTS: &[&str] = &["/dev/pts", "/dev/shm", "/dev/mqueue"];
/// Each container with a terminal has its own console.
const CONSOLE_DEVICE: &str = "/dev/console";

/// Splits mounts into those that libcontainer can create, and those for [`attach_dev_mounts`].
pub(crate) fn split_dev_mounts(mounts: Vec<Mount>) -> (Vec<Mount>, Vec<Mount>) {
    let is_dev_mounted = mounts.iter().any(|mount| mount.container_path == Path::new(DEV_DIR));
    mounts.into_iter().partition(|mount| match mount.container_path.strip_prefix(DEV_DIR) {
        Ok(relative_path) => {
            !is_dev_mounted && !LIBCONTAINER_DEV_NODES.iter().any(|name| relative_path == Path::new(name))
        }
        Err(_) => true,
    })
}

/// A mount on `/dev`, or on a device node in it, that is not yet attached in the container.
struct DevMount<'a> {
    mount: &'a Mount,
    detached_mount: OwnedFd,
    is_dir: bool,
}

/// Mounts volumes in a container that is created but not started. If one mount point is inside another, it
/// must come later in `mounts`.
pub(crate) fn attach_dev_mounts(pid: u32, mounts: &[Mount], has_terminal: bool) -> io::Result<()> {
    if mounts.is_empty() {
        return Ok(());
    }
    let dev_mounts = mounts.iter().map(|mount| {
        let is_dir = std::fs::metadata(&mount.host_path)?.is_dir();
        Ok(DevMount { mount, detached_mount: clone_mount_tree(&mount.host_path)?, is_dir })
    });
    let dev_mounts = dev_mounts.collect::<io::Result<Vec<_>>>()?;
    let directory = rustix::fs::open(".", OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let (shim_namespace, container_namespace) =
        (File::open("/proc/self/ns/mnt")?, File::open(format!("/proc/{pid}/ns/mnt"))?);
    move_into_link_name_space(container_namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
    let result = dev_mounts.iter().try_for_each(|dev_mount| dev_mount.attach(has_terminal));
    // Mounts are made read-only last, because mount points may have to be created in them.
    let result =
        result.and_then(|()| mounts.iter().filter(|m| m.read_only).try_for_each(set_mount_read_only));
    move_into_link_name_space(shim_namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
    rustix::process::fchdir(directory)?;
    result
}

impl DevMount<'_> {
    /// Attaches the mount. Must be called in the container's mount namespace.
    fn attach(&self, has_terminal: bool) -> io::Result<()> {
        let mount_point = &self.mount.container_path;
        let container_mounts = if mount_point == Path::new(DEV_DIR) {
            copy_container_dev_mounts(has_terminal)?
        } else {
            Vec::new()
        };
        create_mount_point(self.is_dir, mount_point)?;
        attach_mount_tree(&self.detached_mount, mount_point)?;
        if self.mount.propagation == MountPropagation::None {
            let flags = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            rustix::mount::mount_change(mount_point, flags)?;
        }
        container_mounts.iter().try_for_each(|(mount_point, is_dir, tree)| {
            create_mount_point(*is_dir, mount_point)?;
            attach_mount_tree(tree, mount_point)
        })
    }
}

/// Copies the container's own mounts in `/dev`, which the host's `/dev` would hide.
fn copy_container_dev_mounts(has_terminal: bool) -> io::Result<Vec<(&'static Path, bool, OwnedFd)>> {
    let paths = CONTAINER_DEV_MOUNTS.iter().chain(has_terminal.then_some(&CONSOLE_DEVICE)).map(Path::new);
    paths
        .filter(|path| path.exists())
        .map(|path| Ok((path, path.is_dir(), clone_mount_tree(path)?)))
        .collect()
}

fn set_mount_read_only(mount: &Mount) -> io::Result<()> {
    let attributes = MountAttr { attr_set: MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    let flags = if mount.recursive_read_only { AT_RECURSIVE } else { 0 };
    let size = size_of::<MountAttr>();
    let root = File::open("/")?;
    let result =
        create_syscall().mount_setattr(root.as_fd(), &mount.container_path, flags, &attributes, size);
    result.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mounts_that_libcontainer_cannot_do_are_delayed() {
        let delayed_mount_points = |paths: &[&str]| -> Vec<String> {
            let mount = |path: &&str| Mount { container_path: path.into(), ..Mount::default() };
            let (_, dev_mounts) = split_dev_mounts(paths.iter().map(mount).collect());
            dev_mounts.iter().map(|mount| mount.container_path.display().to_string()).collect()
        };
        let ordinary_paths = ["/data", "/dev/ttyUSB0", "/dev/shm", "/dev/termination-log", "/device"];
        assert_eq!(delayed_mount_points(&ordinary_paths), [""; 0]);
        assert_eq!(delayed_mount_points(&["/data", "/dev/random", "/dev/dri"]), ["/dev/random"]);
        assert_eq!(
            delayed_mount_points(&["/data", "/dev", "/dev/termination-log"]),
            ["/dev", "/dev/termination-log"]
        );
    }
}
