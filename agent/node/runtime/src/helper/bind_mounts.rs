//! Prepares a container's bind mounts for libcontainer: resolves their mount points and sets their mount
//! propagation.
//!
//! libcontainer does not follow symbolic links to missing files, and does not set the propagation of volumes.
//! A copy of a mount has the propagation of the original. It is therefore set here on the source of each
//! volume, in the shim's mount namespace, before libcontainer copies the source.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Component, Path, PathBuf};

use rustix::fs::CWD;
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::api::{Mount, MountPropagation};
use crate::container::bundle::ContainerBundle;
use crate::container::process_start_error::{ProcessStartError, failed_step};
use crate::container::spec::path_in_root;

/// The kernel follows at most this many symbolic links in a path.
const MAX_SYMLINKS: usize = 40;
/// File systems that each container has of its own. They hide the image's files at these paths.
const PSEUDO_FILE_SYSTEMS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The files that a container will see: its root file system and the volumes on top of it.
#[derive(Debug)]
pub(crate) struct ContainerFileSystem<'a> {
    root: &'a Path,
    /// Mount points in the container with their sources on the host. The source of a pseudo file system is
    /// `None`.
    mount_points: Vec<(PathBuf, Option<PathBuf>)>,
}

impl<'a> ContainerFileSystem<'a> {
    pub(crate) fn new(root: &'a Path) -> Self {
        let pseudo_mounts = PSEUDO_FILE_SYSTEMS.map(|path| (PathBuf::from(path), None));
        Self { root, mount_points: pseudo_mounts.into() }
    }

    /// Finds the file on the host for a path in the container. Returns the source of the mount that contains
    /// the path, and the rest of the path. Returns `None` in pseudo file systems, which are not mounted yet.
    pub(crate) fn locate_on_host(&self, path: &Path) -> Option<(&Path, PathBuf)> {
        let containing_mounts = self.mount_points.iter().filter_map(|(mount_point, source)| {
            Some((mount_point, source, path.strip_prefix(mount_point).ok()?))
        });
        match containing_mounts.max_by_key(|(mount_point, ..)| mount_point.components().count()) {
            Some((_, source, rest)) => Some((source.as_deref()?, rest.to_owned())),
            None => Some((self.root, path.strip_prefix("/").unwrap_or(path).to_owned())),
        }
    }

    /// Resolves symbolic links in a path, as the container will see them. Missing parts of the path are kept,
    /// because they will be created.
    pub(crate) fn resolve_symlinks(&self, path: &Path) -> io::Result<PathBuf> {
        let mut remaining_parts: VecDeque<PathBuf> =
            path.components().map(|part| PathBuf::from(part.as_os_str())).collect();
        let (mut resolved_path, mut link_count) = (PathBuf::from("/"), 0);
        while let Some(part) = remaining_parts.pop_front() {
            match part.components().next() {
                Some(Component::RootDir) => resolved_path = PathBuf::from("/"),
                Some(Component::ParentDir) => drop(resolved_path.pop()),
                Some(Component::Normal(name)) => {
                    let next_path = resolved_path.join(name);
                    match self.read_symlink(&next_path) {
                        Some(_) if link_count == MAX_SYMLINKS => {
                            return Err(rustix::io::Errno::LOOP.into());
                        }
                        Some(target) => {
                            link_count += 1;
                            let parts = target.components().rev();
                            parts
                                .for_each(|part| remaining_parts.push_front(PathBuf::from(part.as_os_str())));
                        }
                        None => resolved_path = next_path,
                    }
                }
                _ => {}
            }
        }
        Ok(resolved_path)
    }

    fn read_symlink(&self, path: &Path) -> Option<PathBuf> {
        let (base, rest) = self.locate_on_host(path)?;
        // The path of a mount point leads to the mount, even if the mount's source is a symbolic link.
        if rest.as_os_str().is_empty() { None } else { fs::read_link(base.join(rest)).ok() }
    }

    /// Adds volumes to the container. Returns them with real mount points, and sorted so that a mount inside
    /// another one comes later.
    ///
    /// Mount points inside volumes are created here, because the container may see the volume read-only, for
    /// example a ConfigMap.
    pub(crate) fn add_mounts(&mut self, mut mounts: Vec<Mount>) -> Result<Vec<Mount>, ProcessStartError> {
        let depth = |mount: &Mount| mount.container_path.components().count();
        mounts.sort_by_key(depth);
        for mount in &mut mounts {
            let step = format!("mount {} at {}", mount.host_path.display(), mount.container_path.display());
            let result = self.resolve_symlinks(&mount.container_path).and_then(|path| {
                mount.container_path = path;
                self.check_mount_types(mount)
            });
            result.map_err(failed_step(step))?;
            if let Some((base, rest)) =
                self.locate_on_host(&mount.container_path).filter(|(base, _)| *base != self.root)
            {
                // An error is ignored, because libcontainer tries the same and reports why it fails.
                let _ = path_in_root::create_mount_point_in_root(base, &rest, mount.host_path.is_dir());
            }
            self.mount_points.push((mount.container_path.clone(), Some(mount.host_path.clone())));
        }
        mounts.sort_by_key(depth);
        Ok(mounts)
    }

    fn check_mount_types(&self, mount: &Mount) -> io::Result<()> {
        let Some((base, rest)) = self.locate_on_host(&mount.container_path) else { return Ok(()) };
        let Ok(target) = fs::metadata(base.join(rest)) else { return Ok(()) };
        let source = fs::metadata(&mount.host_path)?;
        let message = match (source.is_dir(), target.is_dir()) {
            (true, false) => "the source is a directory, but there is a file at the mount path",
            (false, true) => {
                "the source is a file, but there is a directory at the mount path; mount it at the path of a file"
            }
            _ => return Ok(()),
        };
        Err(io::Error::other(message))
    }
}

/// Copies a mount and those below it. The copy is not attached to a mount point yet.
pub(crate) fn clone_mount_tree(path: &Path) -> io::Result<OwnedFd> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    Ok(rustix::mount::open_tree(CWD, path, flags)?)
}

/// Attaches a copy that [`clone_mount_tree`] has made. The mount point must exist.
pub(crate) fn attach_mount_tree(tree: &OwnedFd, mount_point: &Path) -> io::Result<()> {
    Ok(rustix::mount::move_mount(
        tree.as_fd(),
        c"",
        CWD,
        mount_point,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    )?)
}

/// Creates a directory or an empty file as a mount point, unless the path exists.
pub(crate) fn create_mount_point(is_dir: bool, mount_point: &Path) -> io::Result<()> {
    if mount_point.exists() {
        return Ok(());
    }
    if is_dir {
        return fs::create_dir_all(mount_point);
    }
    fs::create_dir_all(mount_point.parent().unwrap_or(mount_point))?;
    File::create(mount_point).map(drop)
}

/// Returns the path where the shim mounts its own copy of a volume for libcontainer.
fn volume_copy_path(dir: &ContainerBundle, index: usize) -> PathBuf {
    dir.join(&format!("volume-{index}"))
}

/// Copies of the volumes with `Bidirectional` mount propagation. They are made in the host's mount namespace,
/// because mounts do not propagate from the shim's namespace to the host.
#[derive(Debug)]
pub(crate) struct BidirectionalVolumes(Vec<(PathBuf, bool, OwnedFd)>);

impl BidirectionalVolumes {
    /// Copies the volumes. Must be called in the host's mount namespace. Also makes the host's mounts shared
    /// if a volume needs mount propagation.
    pub(crate) fn copy_from_host(dir: &ContainerBundle) -> io::Result<Self> {
        let mut copies = Vec::new();
        for (index, mount) in dir.read_shim_job()?.spec.mounts.into_iter().enumerate() {
            if mount.propagation == MountPropagation::None || mount.image.is_some() {
                continue;
            }
            let propagation_error = |e: io::Error| {
                let path = mount.host_path.display();
                io::Error::new(e.kind(), format!("set the mount propagation of {path}: {e}"))
            };
            sys::make_mount_shared(&mount.host_path).map_err(propagation_error)?;
            if mount.propagation == MountPropagation::Bidirectional {
                let is_dir = fs::metadata(&mount.host_path).map_err(propagation_error)?.is_dir();
                copies.push((
                    volume_copy_path(dir, index),
                    is_dir,
                    clone_mount_tree(&mount.host_path).map_err(propagation_error)?,
                ));
            }
        }
        Ok(Self(copies))
    }

    /// Attaches the copies. Must be called in the shim's mount namespace.
    pub(crate) fn attach_copies(self) -> io::Result<()> {
        self.0.iter().try_for_each(|(mount_point, is_dir, tree)| {
            create_mount_point(*is_dir, mount_point)?;
            attach_mount_tree(tree, mount_point)
        })
    }
}

/// Sets the mount propagation of a container's volumes, and returns the propagation for the container's root.
/// If no volume needs propagation, the function does nothing, because libcontainer makes all mounts private.
pub(crate) fn prepare_mount_propagation(
    dir: &ContainerBundle,
    mounts: &mut [Mount],
) -> io::Result<&'static str> {
    let has_propagation = |mounts: &[Mount], kind| mounts.iter().any(|mount| mount.propagation == kind);
    let root_propagation = match () {
        () if has_propagation(mounts, MountPropagation::Bidirectional) => "shared",
        () if has_propagation(mounts, MountPropagation::HostToContainer) => "slave",
        () => return Ok("private"),
    };
    for (index, mount) in mounts.iter_mut().enumerate() {
        let volume_copy = volume_copy_path(dir, index);
        match mount.propagation {
            // Mounts in the shim's namespace receive the mounts of the host, and so do copies of them.
            MountPropagation::HostToContainer => continue,
            MountPropagation::Bidirectional => {}
            MountPropagation::None => {
                create_mount_point(fs::metadata(&mount.host_path)?.is_dir(), &volume_copy)?;
                attach_mount_tree(&clone_mount_tree(&mount.host_path)?, &volume_copy)?;
                rustix::mount::mount_change(
                    &volume_copy,
                    MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
                )?;
            }
        }
        mount.host_path = volume_copy;
    }
    Ok(root_propagation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn mount(source: &Path, container_path: &str) -> Mount {
        Mount { host_path: source.into(), container_path: container_path.into(), ..Mount::default() }
    }

    #[test]
    fn symbolic_links_are_resolved_inside_the_container() {
        let dir = tempfile::tempdir().unwrap();
        let (root, volume) = (dir.path().join("root"), dir.path().join("volume"));
        fs::create_dir_all(root.join("etc")).unwrap();
        fs::create_dir_all(root.join("run")).unwrap();
        fs::create_dir_all(root.join("var")).unwrap();
        fs::create_dir_all(root.join("dev")).unwrap();
        fs::create_dir(&volume).unwrap();
        symlink("/usr/share/zoneinfo/Etc/UTC", root.join("etc/localtime")).unwrap();
        symlink("../run", root.join("var/run")).unwrap();
        symlink("../../../../etc/new", root.join("etc/up")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        symlink("/elsewhere", root.join("dev/shm")).unwrap();
        symlink("/etc/inner", volume.join("link")).unwrap();
        let mut file_system = ContainerFileSystem::new(&root);
        let resolve = |file_system: &ContainerFileSystem<'_>, path: &str| {
            file_system.resolve_symlinks(Path::new(path)).ok().map(|path| path.display().to_string())
        };
        for (path, expected) in [
            ("/etc/localtime", "/usr/share/zoneinfo/Etc/UTC"),
            ("/var/run/docker.sock", "/run/docker.sock"),
            ("/etc/up/x/", "/etc/new/x"),
            ("//a/./b", "/a/b"),
            ("/dev/shm", "/dev/shm"),
        ] {
            assert_eq!(resolve(&file_system, path).as_deref(), Some(expected));
        }
        assert_eq!(resolve(&file_system, "/loop/x"), None);
        // A symbolic link in a volume refers to the container's files, too.
        let mounts =
            file_system.add_mounts(vec![mount(&volume, "/data/link/deep"), mount(&volume, "/data")]).unwrap();
        let targets: Vec<_> = mounts.iter().map(|m| m.container_path.to_str().unwrap()).collect();
        assert_eq!(targets, ["/data", "/etc/inner/deep"]);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        file_system.add_mounts(vec![mount(&volume, "/data/a/dir"), mount(&file, "/data/a/file")]).unwrap();
        assert!(volume.join("a/dir").is_dir() && volume.join("a/file").is_file());
    }

    #[test]
    fn mounting_a_directory_on_a_file_fails() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        let mount_error = |source: &Path, container_path: &str| {
            let error = ContainerFileSystem::new(dir.path())
                .add_mounts(vec![mount(source, container_path)])
                .unwrap_err();
            sys::format_error_chain(&error)
        };
        assert!(mount_error(dir.path(), "/file").contains("at /file: the source is a directory"));
        assert!(mount_error(&file, "/").contains("the source is a file"));
    }
}
