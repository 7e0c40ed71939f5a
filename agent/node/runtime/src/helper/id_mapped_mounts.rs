//! Prepares the mounts of a container that has a user namespace. All of them are in the shim's mount namespace.
//!
//! The image and the volumes are ID-mapped mounts, so their files have the same owners on disk as for other pods. The
//! container's first process mounts them as the pod's root user, who cannot enter the agent's data directory. So they
//! are attached below a directory that all users can enter.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use libcontainer::syscall::linux::{AT_EMPTY_PATH, AT_RECURSIVE, MOUNT_ATTR_RDONLY, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use rustix::mount::MountFlags;

use crate::api::{ContainerSpec, Mount, UserNamespace};
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::helper::bind_mounts::{attach_mount_tree, clone_mount_tree, create_mount_point};

/// Has the mount points that all users can reach. They stay empty on the host, because only the shim sees the mounts.
const PUBLIC_DIRECTORY: &str = "/run/bramble-user-namespaces";
/// From linux/mount.h.
const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;

fn set_mount_attributes(tree: &OwnedFd, attributes: &MountAttr, flags: u32) -> io::Result<()> {
    let size = size_of::<MountAttr>();
    create_syscall()
        .mount_setattr(tree.as_fd(), Path::new(""), AT_EMPTY_PATH | flags, attributes, size)
        .map_err(io::Error::other)
}

pub(crate) fn make_mount_read_only(tree: &OwnedFd, flags: u32) -> io::Result<()> {
    let attributes = MountAttr { attr_set: MOUNT_ATTR_RDONLY, attr_clr: 0, propagation: 0, userns_fd: 0 };
    set_mount_attributes(tree, &attributes, flags)
}

fn map_ids(tree: &OwnedFd, namespace: &UserNamespace, flags: u32) -> io::Result<()> {
    let file = File::open(&namespace.path)?;
    let userns_fd = file.as_raw_fd().cast_unsigned().into();
    let attributes = MountAttr { attr_set: MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd };
    set_mount_attributes(tree, &attributes, flags).map_err(|error| {
        io::Error::other(format!(
            "hostUsers: false needs Linux 6.3, and a file system with ID-mapped mounts, unlike NFS: {error}"
        ))
    })
}

/// Mounts the directory of the layers again, with the pod's IDs.
pub(crate) fn map_layers(layers_dir: &Path, mount_point: &Path, namespace: &UserNamespace) -> io::Result<()> {
    let tree = clone_mount_tree(layers_dir)?;
    map_ids(&tree, namespace, 0)?;
    create_mount_point(true, mount_point)?;
    attach_mount_tree(&tree, mount_point)
}

/// Gives a file that the shim has created to the pod's root user. No other file of a container belongs to the host's.
pub(crate) fn give_to_pod(path: &Path, namespace: &UserNamespace) -> io::Result<()> {
    match fs::symlink_metadata(path)?.uid() {
        0 => lchown(path, Some(namespace.first_id), Some(namespace.first_id)),
        _ => Ok(()),
    }
}

fn create_public_directory(name: &str) -> io::Result<PathBuf> {
    let path = Path::new(PUBLIC_DIRECTORY).join(name);
    fs::create_dir_all(&path)?;
    fs::set_permissions(PUBLIC_DIRECTORY, Permissions::from_mode(0o755))?;
    Ok(path)
}

/// Attaches the root file system, the namespaces and all sources of mounts where the pod's root user finds them, and
/// changes the paths in `spec`. `mapped_sources` already have the pod's IDs. Returns the path of the root file system.
pub(crate) fn expose_mounts(
    spec: &mut ContainerSpec,
    rootfs: &Path,
    mapped_sources: &[PathBuf],
    namespace: &UserNamespace,
) -> Result<PathBuf, ProcessStartError> {
    let (public_rootfs, directory) =
        (create_public_directory("rootfs")?, create_public_directory("volumes")?);
    attach_mount_tree(&clone_mount_tree(rootfs)?, &public_rootfs)?;
    rustix::mount::mount("volumes", &directory, "tmpfs", MountFlags::empty(), c"mode=755")
        .map_err(io::Error::from)?;
    for (index, mount) in spec.mounts.iter_mut().enumerate() {
        let (path, namespace) = (
            directory.join(index.to_string()),
            (!mapped_sources.contains(&mount.host_path)).then_some(namespace),
        );
        expose_mount(mount, &path, namespace)
            .map_err(failed_step(format!("mount {}", mount.container_path.display())))?;
        mount.host_path = path;
    }
    if let Some(shm) = &mut spec.sandbox.shm {
        let path = directory.join("shm");
        expose_mount(&Mount { host_path: shm.clone(), ..Mount::default() }, &path, Some(namespace))?;
        *shm = path;
    }
    let sandbox = &mut spec.sandbox;
    for file in [&mut sandbox.net, &mut sandbox.ipc, &mut sandbox.uts].into_iter().flatten() {
        let path = directory.join(file.file_name().unwrap_or_default());
        expose_mount(&Mount { host_path: file.clone(), ..Mount::default() }, &path, None)?;
        *file = path;
    }
    Ok(public_rootfs)
}

fn expose_mount(mount: &Mount, path: &Path, namespace: Option<&UserNamespace>) -> io::Result<()> {
    let (tree, metadata) = (clone_mount_tree(&mount.host_path)?, fs::metadata(&mount.host_path)?);
    // The file system of devices cannot be mapped.
    let is_device = metadata.rdev() != 0 || mount.host_path.starts_with("/dev");
    if let Some(namespace) = namespace.filter(|_| !is_device) {
        map_ids(&tree, namespace, AT_RECURSIVE)?;
    }
    // The mount becomes read-only here. If the pod's own process set the flag, the pod's root user could clear it.
    if mount.read_only {
        make_mount_read_only(&tree, if mount.recursive_read_only { AT_RECURSIVE } else { 0 })?;
    }
    create_mount_point(metadata.is_dir(), path)?;
    attach_mount_tree(&tree, path)
}
