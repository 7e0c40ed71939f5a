//! Names the files that count as ephemeral storage of a pod.

use std::path::PathBuf;

use k8s_openapi::api::core::v1::PodSpec;
use runtime::RuntimeContainer;

use crate::node::local_node::LocalNode;

/// Returns the files that a container writes outside volumes: its writable layer and its logs.
pub(crate) fn container_files(node: &LocalNode, container: &RuntimeContainer) -> Vec<PathBuf> {
    let mut files = log_files(container);
    files.push(container_dir(node, container));
    files
}

pub(crate) fn log_files(container: &RuntimeContainer) -> Vec<PathBuf> {
    let mut files = runtime::rotated_logs(&container.log_path);
    files.push(container.log_path.clone());
    files
}

/// Returns the directory with a container's writable layer.
pub(crate) fn container_dir(node: &LocalNode, container: &RuntimeContainer) -> PathBuf {
    node.config.state_dir.join("containers").join(&container.id)
}

/// Returns the names of the emptyDir volumes that are not in memory.
pub fn disk_backed_empty_dirs(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let volumes = spec.volumes.iter().flatten();
    let on_disk = volumes.filter(|volume| {
        volume
            .empty_dir
            .as_ref()
            .is_some_and(|source| source.medium.as_deref().unwrap_or_default().is_empty())
    });
    on_disk.map(|volume| volume.name.as_str())
}
