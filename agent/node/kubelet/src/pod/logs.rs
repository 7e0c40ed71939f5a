//! The files of container logs, in the directories that log collectors read and with the names that
//! upstream's kubelet uses.
//!
//! The runtime writes `pods/NAMESPACE_NAME_UID/CONTAINER/RESTARTS.log`, and
//! `containers/NAME_NAMESPACE_CONTAINER-ID.log` is a link to that file.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::RuntimeContainer;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use sys::{ignore_missing, list_directory};

use crate::container::spec::label;

const MAX_FILE_NAME_LENGTH: usize = 255;

/// The directories of the container logs on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogDirectories {
    /// Holds the log files, in a directory for each pod.
    pub pod_logs_dir: PathBuf,
    /// Holds a symbolic link to each log file.
    pub container_links_dir: PathBuf,
}

impl Default for LogDirectories {
    fn default() -> LogDirectories {
        LogDirectories {
            pod_logs_dir: "/var/log/pods".into(),
            container_links_dir: "/var/log/containers".into(),
        }
    }
}

impl LogDirectories {
    /// Creates the directories. If `/var/log` is a separate file system, it may be small or in memory. The
    /// logs are then stored in the kubelet's state directory, which is bind-mounted where log collectors look
    /// for them.
    pub fn create_directories(&self, state_dir: &Path) -> io::Result<()> {
        create_in_own_block_group(&self.pod_logs_dir)?;
        fs::create_dir_all(&self.container_links_dir)?;
        if fs::metadata(&self.pod_logs_dir)?.dev() != fs::metadata(state_dir)?.dev() {
            let stored_logs = state_dir.join("logs");
            create_in_own_block_group(&stored_logs)?;
            rustix::mount::mount_bind(&stored_logs, &self.pod_logs_dir)?;
        }
        Ok(())
    }

    /// Removes all logs and links, when a node leaves its cluster.
    pub fn remove_all_logs(&self, state_dir: &Path) -> io::Result<()> {
        for link in list_directory(&self.container_links_dir) {
            fs::remove_file(link)?;
        }
        for directory in list_directory(&self.pod_logs_dir) {
            sys::remove_tree(&directory)?;
        }
        let stored_logs = state_dir.join("logs");
        if stored_logs.exists() {
            // Unmounting fails if the agent stopped before it had mounted the directory.
            let _ = rustix::mount::unmount(&self.pod_logs_dir, rustix::mount::UnmountFlags::DETACH);
            sys::remove_tree(&stored_logs)?;
        }
        Ok(())
    }

    fn pod_log_dir(&self, pod: &Pod) -> PathBuf {
        let uid = pod.uid().unwrap_or_default();
        let mut name = format!("{}_{}", pod.namespace().unwrap_or_default(), pod.name_any());
        // The UID identifies the pod, so only the part before it is shortened.
        name.truncate(MAX_FILE_NAME_LENGTH.saturating_sub(uid.len() + 1));
        self.pod_logs_dir.join(sanitize_file_name(&format!("{name}_{uid}")))
    }

    /// Returns the log file of one container run. `attempt` is the container's restart count.
    pub fn container_log_path(&self, pod: &Pod, container: &str, attempt: u32) -> PathBuf {
        self.pod_log_dir(pod).join(sanitize_file_name(container)).join(format!("{attempt}.log"))
    }

    fn container_log_link(&self, container: &RuntimeContainer) -> PathBuf {
        let label = |name: &str| container.labels.get(name).map(String::as_str).unwrap_or_default();
        let (pod, namespace, name) = (
            label(label::POD_NAME_LABEL),
            label(label::POD_NAMESPACE_LABEL),
            label(label::CONTAINER_NAME_LABEL),
        );
        let mut link = sanitize_file_name(&format!("{pod}_{namespace}_{name}-{}", container.id));
        link.truncate(MAX_FILE_NAME_LENGTH - ".log".len());
        self.container_links_dir.join(link + ".log")
    }

    /// Creates the link to a container's log, if the log is in the directory that log collectors can read.
    pub fn link_container_log(&self, container: &RuntimeContainer) -> io::Result<()> {
        let link = self.container_log_link(container);
        if !container.log_path.starts_with(&self.pod_logs_dir) || link.is_symlink() {
            return Ok(());
        }
        symlink(&container.log_path, link)
    }

    /// Removes the log files of a container and the link to them.
    pub fn remove_container_log(&self, container: &RuntimeContainer) {
        self.remove_rotated_logs(container);
        for path in [container.log_path.clone(), self.container_log_link(container)] {
            // Some of these files may not exist.
            let _ = fs::remove_file(path);
        }
    }

    /// Removes the old log files of a container, but not the one to which it writes.
    pub fn remove_rotated_logs(&self, container: &RuntimeContainer) {
        for path in runtime::rotated_logs(&container.log_path) {
            // The container may have replaced the file in the meantime.
            let _ = fs::remove_file(path);
        }
    }

    /// Moves logs that an older version of the agent stored with the pod's volumes. Running containers
    /// continue to write to the old path, which becomes a link.
    pub fn migrate_pod_logs(&self, pod: &Pod, old_dir: &Path) -> io::Result<()> {
        let new_dir = self.pod_log_dir(pod);
        let is_directory = fs::symlink_metadata(old_dir).is_ok_and(|metadata| metadata.is_dir());
        if !is_directory || new_dir.exists() {
            return Ok(());
        }
        for log in list_directory(old_dir).iter().flat_map(|container| list_directory(container)) {
            // The container's log may be rotated in the meantime.
            ignore_missing(fs::set_permissions(log, Permissions::from_mode(runtime::LOG_FILE_MODE)))?;
        }
        match fs::rename(old_dir, &new_dir) {
            // The new directory is on a different file system. The logs stay where they are until the
            // containers restart.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Ok(()),
            Err(error) => Err(error),
            Ok(()) => symlink(new_dir, old_dir),
        }
    }

    /// Returns the UIDs of the pods that have logs.
    pub fn pod_uids(&self) -> Vec<String> {
        let names = list_directory(&self.pod_logs_dir)
            .into_iter()
            .filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
        names.filter_map(|name| name.rsplit_once('_').map(|(_, uid)| uid.to_owned())).collect()
    }

    /// Removes the logs of a pod and the links to them.
    pub fn remove_pod_logs(&self, uid: &str) -> io::Result<()> {
        let suffix = format!("_{uid}");
        let belongs_to_pod =
            |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().ends_with(&suffix));
        for directory in list_directory(&self.pod_logs_dir).into_iter().filter(belongs_to_pod) {
            for link in list_directory(&self.container_links_dir) {
                if fs::read_link(&link).is_ok_and(|target| target.starts_with(&directory)) {
                    fs::remove_file(link)?;
                }
            }
            sys::remove_tree(&directory)?;
        }
        Ok(())
    }
}

/// Creates a missing directory apart from other files on ext4, as `chattr +T` on its parent does. Each line of a log makes ext4
/// write the block with the log's inode. Five logs share such a block, unless the other files of their pods lie between them.
fn create_in_own_block_group(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    fs::create_dir_all(parent)?;
    let parent = fs::File::open(parent)?;
    // Other file systems refuse the flag.
    let old_flags = ioctl_getflags(&parent)
        .and_then(|flags| ioctl_setflags(&parent, flags | IFlags::TOPDIR).map(|()| flags));
    let result = fs::create_dir_all(directory);
    if let Ok(flags) = old_flags {
        ioctl_setflags(&parent, flags)?;
    }
    result
}

/// Removes all characters that could lead to a different directory. The API should already have rejected
/// names that contain them.
fn sanitize_file_name(text: &str) -> String {
    text.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn pod_with_name(name: &str) -> Pod {
        let meta = serde_json::json!({"name": name, "namespace": "ns", "uid": "u-1"});
        serde_json::from_value(serde_json::json!({"metadata": meta})).unwrap()
    }

    fn container_with_log(log_path: PathBuf) -> RuntimeContainer {
        let labels = [
            (label::POD_NAME_LABEL, "web"),
            (label::POD_NAMESPACE_LABEL, "ns"),
            (label::CONTAINER_NAME_LABEL, "c"),
        ];
        RuntimeContainer {
            id: "abc".into(),
            image_id: String::new(),
            mounted_image_ids: Vec::new(),
            labels: labels
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into_iter()
                .collect::<BTreeMap<_, _>>(),
            pid: None,
            started_at: None,
            user: None,
            exit: None,
            log_path,
        }
    }

    fn create_log_directories() -> (tempfile::TempDir, LogDirectories) {
        let root = tempfile::tempdir().unwrap();
        let logs = LogDirectories {
            pod_logs_dir: root.path().join("log/pods"),
            container_links_dir: root.path().join("log/containers"),
        };
        logs.create_directories(root.path()).unwrap();
        (root, logs)
    }

    #[test]
    fn log_files_have_the_names_that_collectors_expect() {
        let (root, logs) = create_log_directories();
        let log = logs.container_log_path(&pod_with_name("web"), "c", 2);
        assert_eq!(log, logs.pod_logs_dir.join("ns_web_u-1/c/2.log"));
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        fs::write(&log, "text").unwrap();
        let container = container_with_log(log.clone());
        logs.link_container_log(&container).unwrap();
        logs.link_container_log(&container).unwrap();
        let link = logs.container_links_dir.join("web_ns_c-abc.log");
        assert_eq!(fs::read_link(&link).unwrap(), log);
        assert_eq!(fs::read_to_string(link).unwrap(), "text");
        assert_eq!(logs.pod_uids(), ["u-1"]);
        logs.remove_pod_logs("1").unwrap();
        assert!(log.exists(), "another pod's uid");
        logs.remove_pod_logs("u-1").unwrap();
        assert!(
            list_directory(&logs.pod_logs_dir).is_empty()
                && list_directory(&logs.container_links_dir).is_empty()
        );
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        logs.link_container_log(&container).unwrap();
        logs.remove_all_logs(root.path()).unwrap();
        assert!(
            list_directory(&logs.pod_logs_dir).is_empty()
                && list_directory(&logs.container_links_dir).is_empty()
        );
    }

    #[test]
    fn long_pod_names_are_shortened() {
        let (_root, logs) = create_log_directories();
        let log = logs.container_log_path(&pod_with_name(&"x".repeat(253)), "c", 0);
        fs::create_dir_all(log.parent().unwrap()).unwrap();
        assert_eq!(logs.pod_uids(), ["u-1"]);
        let path_with_dots = logs.container_log_path(&pod_with_name("../../x"), "../../../y", 0);
        assert!(
            path_with_dots.starts_with(&logs.pod_logs_dir)
                && !path_with_dots.to_string_lossy().contains("/../"),
            "{path_with_dots:?}"
        );
    }

    #[test]
    fn logs_of_older_versions_are_moved() {
        let (root, logs) = create_log_directories();
        let old_dir = root.path().join("pods/u-1/logs");
        fs::create_dir_all(old_dir.join("c")).unwrap();
        fs::write(old_dir.join("c/0.log"), "before").unwrap();
        logs.migrate_pod_logs(&pod_with_name("web"), &old_dir).unwrap();
        logs.migrate_pod_logs(&pod_with_name("web"), &old_dir).unwrap();
        // A running container still writes to the old path.
        fs::write(old_dir.join("c/0.log"), "after").unwrap();
        let new_log = logs.pod_logs_dir.join("ns_web_u-1/c/0.log");
        assert_eq!(fs::read_to_string(&new_log).unwrap(), "after");
        assert_eq!(fs::metadata(new_log).unwrap().permissions().mode() & 0o777, 0o640);
    }

    #[test]
    fn parent_of_the_log_directory_keeps_its_flags() {
        let root = tempfile::tempdir().unwrap();
        let read_flags = || ioctl_getflags(fs::File::open(root.path()).unwrap());
        let (flags, directory) = (read_flags(), root.path().join("pods"));
        create_in_own_block_group(&directory).unwrap();
        assert!(directory.is_dir());
        assert_eq!(read_flags(), flags);
    }
}
