//! The data of `hostPath` volumes and of PersistentVolumes that were created by hand. A restore names each such path in
//! an annotation of the namespace `kube-system`, and no pod gets a named path while that path is empty.

use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use sys::ignore_missing;

pub const AWAITED_DATA_PREFIX: &str = resources::rules::failure_texts::AWAITED_DATA_PREFIX;
/// A restore downloads the files into this directory within the volume.
pub const UNFINISHED_RESTORE_DIR: &str = ".bramble-restore";
/// Has the ID of the snapshot while the downloaded files are moved into the volume.
pub const INSTALLATION_MARKER: &str = ".bramble-restore/installing";
/// A larger tree counts as data, so that the search does not delay a pod.
const MAX_SEARCHED_ENTRIES: usize = 2000;
/// These directories belong to the system, but an application can have its data below them.
const SYSTEM_DIRECTORIES: &str = "/ /etc /usr /var /var/lib /var/lib/bramble";
const SYSTEM_TREES: &str = "/bin /boot /dev /lib /proc /run /sbin /sys /tmp /opt/cni /usr/bin /usr/lib /usr/libexec \
    /usr/sbin /usr/src /usr/share/ca-certificates /usr/share/zoneinfo /var/cache /var/lock /var/log /var/run /var/tmp \
    /var/lib/cni /var/lib/containerd /var/lib/dbus /var/lib/docker /var/lib/kubelet /var/lib/bramble/logs \
    /var/lib/bramble/manifests /var/lib/bramble/pki /var/lib/bramble/pods /var/lib/bramble/raft /var/lib/bramble/volumes \
    /etc/bramble /etc/cni /etc/group /etc/hostname /etc/hosts /etc/localtime /etc/machine-id /etc/os-release /etc/passwd \
    /etc/resolv.conf /etc/ssl /etc/timezone";

/// Returns false for the system's own files, and for its devices, sockets and logs.
pub fn is_application_path(path: &Path) -> bool {
    path.is_absolute()
        && !SYSTEM_DIRECTORIES.split(' ').any(|directory| path == Path::new(directory))
        && !SYSTEM_TREES.split(' ').any(|tree| path.starts_with(tree))
}

pub fn awaited_data_annotation(path: &Path) -> String {
    let digest = runtime::sha256_digest(PathBuf::from_iter(path.components()).as_os_str().as_bytes());
    format!("{AWAITED_DATA_PREFIX}{:.8}", digest.trim_start_matches("sha256:"))
}

pub fn format_start_empty_command(path: &Path) -> String {
    format!("kubectl annotate namespace kube-system {}-", awaited_data_annotation(path))
}

/// Whether a path is a file with content, or a directory with a file or a link at any depth. Blocks.
pub fn has_host_data(path: &Path) -> io::Result<bool> {
    let Some(metadata) = ignore_missing(fs::metadata(path))? else { return Ok(false) };
    if !metadata.is_dir() || path.join(INSTALLATION_MARKER).exists() {
        return Ok(metadata.is_file() && metadata.len() > 0);
    }
    let (mut directories, mut searched_entries) = (vec![path.to_owned()], 0);
    while let Some(directory) = directories.pop() {
        for entry in ignore_missing(fs::read_dir(directory))?.into_iter().flatten() {
            let entry = entry?;
            let kind = entry.file_type()?;
            searched_entries += 1;
            if kind.is_file() || kind.is_symlink() || searched_entries > MAX_SEARCHED_ENTRIES {
                return Ok(true);
            }
            directories
                .extend((kind.is_dir() && entry.file_name() != UNFINISHED_RESTORE_DIR).then(|| entry.path()));
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_empty_directories_and_an_unfinished_restore_are_no_data() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app");
        assert!(!has_host_data(&path).unwrap());
        fs::create_dir_all(path.join("a/b")).unwrap();
        fs::create_dir(path.join(UNFINISHED_RESTORE_DIR)).unwrap();
        fs::write(path.join(UNFINISHED_RESTORE_DIR).join("half"), "2").unwrap();
        std::os::unix::net::UnixListener::bind(path.join("socket")).unwrap();
        assert!(!has_host_data(&path).unwrap());
        fs::write(path.join("a/b/plan"), "21").unwrap();
        assert!(has_host_data(&path).unwrap() && has_host_data(&path.join("a/b/plan")).unwrap());
        fs::write(path.join(INSTALLATION_MARKER), "").unwrap();
        assert!(!has_host_data(&path).unwrap());
    }
}
