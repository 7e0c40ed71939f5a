//! Applies a pod's `fsGroup` to the files of its volumes, as upstream's kubelet does.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use rustix::fd::{AsFd, BorrowedFd, OwnedFd};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags};

const SETGID_BIT: u32 = 0o2000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupAccess {
    Read,
    Write,
}

impl GroupAccess {
    /// The permission bits to add to a file's mode. Bits are never removed.
    fn added_mode_bits(self, is_dir: bool) -> u32 {
        match (is_dir, self) {
            (true, GroupAccess::Read) => SETGID_BIT | 0o550,
            (true, GroupAccess::Write) => SETGID_BIT | 0o770,
            (false, GroupAccess::Read) => 0o440,
            (false, GroupAccess::Write) => 0o660,
        }
    }
}

pub fn pod_fs_group(pod: &Pod) -> Option<u32> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    context.fs_group.and_then(|group| u32::try_from(group).ok())
}

/// Whether `fsGroupChangePolicy` is `OnRootMismatch`: a volume stays unchanged if its root directory already
/// has the right group and mode.
pub fn has_on_root_mismatch_policy(pod: &Pod) -> bool {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.and_then(|context| context.fs_group_change_policy.as_deref()) == Some("OnRootMismatch")
}

/// Returns the user ID that all containers of a pod run as, if the pod's spec sets the same one for all of
/// them.
pub fn common_run_as_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let pod_user = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut users =
        containers.map(|c| c.security_context.as_ref().and_then(|context| context.run_as_user).or(pod_user));
    let first_user = users.next()??;
    users.all(|user| user == Some(first_user)).then(|| u32::try_from(first_user).ok())?
}

/// Whether the root directory of a volume belongs to the group and grants it `access`.
pub fn has_group_access(volume: &Path, group: u32, access: GroupAccess) -> bool {
    let required_mode = access.added_mode_bits(true);
    fs::metadata(volume).is_ok_and(|meta| {
        meta.is_dir() && meta.gid() == group && meta.mode() & required_mode == required_mode
    })
}

/// Gives a directory and everything below it to a group.
///
/// The directory itself is changed last, so that [`has_group_access`] returns false if the node lost power
/// before the end. Files whose group or mode cannot be changed are skipped, as upstream does, because file
/// systems like vfat have neither. Symbolic links are not followed, even if a container replaces a directory
/// with one at the same time.
pub fn grant_group_access(top: &Path, group: u32, access: GroupAccess) -> io::Result<()> {
    let root = rustix::fs::open(top, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut directories = vec![PathBuf::from(".")];
    let mut skipped = 0_u64;
    while let Some(directory) = directories.pop() {
        // The directory was deleted after it was listed, or its path is too long.
        let Ok(entries) = open_beneath(root.as_fd(), &directory, OFlags::RDONLY | OFlags::DIRECTORY) else {
            skipped += 1;
            continue;
        };
        for entry in rustix::fs::Dir::read_from(entries)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name == b"." || name == b".." {
                continue;
            }
            let path = directory.join(OsStr::from_bytes(name));
            let Ok(file) = open_beneath(root.as_fd(), &path, OFlags::PATH | OFlags::NOFOLLOW) else {
                skipped += 1;
                continue;
            };
            if let Err(error) = set_group_and_mode(&file, group, access) {
                skipped += 1;
                let path = top.join(&path);
                tracing::debug!(path = %path.display(), group, %error, "cannot change the group of a file");
            }
            if FileType::from_raw_mode(rustix::fs::fstat(&file)?.st_mode).is_dir() {
                directories.push(path);
            }
        }
    }
    if set_group_and_mode(&root, group, access).is_err() {
        skipped += 1;
    }
    if skipped > 0 {
        tracing::warn!(volume = %top.display(), group, skipped, "failed to apply fsGroup to some files");
    }
    Ok(())
}

fn open_beneath(root: BorrowedFd<'_>, path: &Path, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    rustix::fs::openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Sets the group and mode of one file, if necessary.
fn set_group_and_mode(file: &OwnedFd, group: u32, access: GroupAccess) -> io::Result<()> {
    let stat = rustix::fs::fstat(file)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let is_owned = stat.st_gid == group;
    let mode = stat.st_mode & 0o7777;
    let new_mode = mode | access.added_mode_bits(kind.is_dir());
    let mut result = Ok(());
    if !is_owned {
        let group = Some(Gid::from_raw(group));
        result = rustix::fs::chownat(file, c"", None, group, AtFlags::EMPTY_PATH).map_err(io::Error::from);
    }
    // A symbolic link has no mode of its own. A new group clears the set-user-ID and set-group-ID bits, so
    // the mode has to be set again.
    if !kind.is_symlink() && (new_mode != mode || (!is_owned && mode & 0o6000 != 0)) {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        result = result.and(fs::set_permissions(path, fs::Permissions::from_mode(new_mode)));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn common_user_requires_that_all_containers_agree() {
        let common_user =
            |spec: Value| common_run_as_user(&serde_json::from_value(json!({"spec": spec})).unwrap());
        let container_as_user = |user: i64| json!({"name": "c", "securityContext": {"runAsUser": user}});
        assert_eq!(common_user(json!({"containers": [{"name": "c"}]})), None);
        assert_eq!(common_user(json!({"containers": [container_as_user(5), container_as_user(5)]})), Some(5));
        assert_eq!(common_user(json!({"containers": [container_as_user(5), container_as_user(6)]})), None);
        assert_eq!(common_user(json!({"containers": [container_as_user(5), {"name": "d"}]})), None);
        let pod_context = json!({"runAsUser": 5});
        assert_eq!(
            common_user(
                json!({"containers": [container_as_user(5), {"name": "d"}], "securityContext": pod_context})
            ),
            Some(5)
        );
    }

    fn file_modes(root: &Path, paths: &[&str]) -> Vec<u32> {
        let mode = |path: &&str| fs::symlink_metadata(root.join(path)).unwrap().permissions().mode() & 0o7777;
        paths.iter().map(mode).collect()
    }

    #[test]
    fn mode_bits_are_added_and_symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, outside_dir) = (dir.path().join("volume"), dir.path().join("outside"));
        fs::create_dir_all(volume.join("data")).unwrap();
        fs::create_dir(&outside_dir).unwrap();
        let set_mode =
            |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        for (path, mode) in [("data/key", 0o600), ("data/tool", 0o4755), ("data/open", 0o666)] {
            fs::write(volume.join(path), "").unwrap();
            set_mode(&volume.join(path), mode);
        }
        fs::write(outside_dir.join("file"), "").unwrap();
        set_mode(&outside_dir.join("file"), 0o600);
        set_mode(&volume.join("data"), 0o700);
        set_mode(&outside_dir, 0o700);
        std::os::unix::fs::symlink(&outside_dir, volume.join("link")).unwrap();
        std::os::unix::fs::symlink(outside_dir.join("file"), volume.join("data/link")).unwrap();
        let group = rustix::process::getgid().as_raw();
        assert!(!has_group_access(&volume, group, GroupAccess::Write));
        grant_group_access(&volume, group, GroupAccess::Write).unwrap();
        assert!(
            has_group_access(&volume, group, GroupAccess::Write)
                && !has_group_access(&volume, group + 1, GroupAccess::Write)
        );
        let modes = file_modes(&volume, &["data", "data/key", "data/tool", "data/open"]);
        assert_eq!(modes, [0o2770, 0o660, 0o4775, 0o666]);
        assert_eq!(file_modes(&outside_dir, &["", "file"]), [0o700, 0o600]);
    }
}
