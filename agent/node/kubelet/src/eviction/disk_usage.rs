//! Measures how much disk space files use, and names the files that count as ephemeral storage of a pod.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::PodSpec;
use runtime::RuntimeContainer;

use crate::node::local_node::LocalNode;

/// Size on disk, and number of files and directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUsage {
    pub bytes: u64,
    pub inodes: u64,
}

impl std::ops::AddAssign for DiskUsage {
    fn add_assign(&mut self, other: DiskUsage) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
    }
}

/// Measures files and directory trees. Paths that do not exist count nothing, because containers can remove
/// files in the meantime. Mounted file systems are not included.
pub fn measure_disk_usage(paths: &[PathBuf]) -> DiskUsage {
    let mut usage = DiskUsage::default();
    for path in paths {
        let Ok(metadata) = fs::symlink_metadata(path) else { continue };
        let device = metadata.dev();
        let mut directories = vec![];
        usage += count_file(path, &metadata, &mut directories);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                if let Ok(metadata) = entry.metadata()
                    && metadata.dev() == device
                {
                    usage += count_file(&entry.path(), &metadata, &mut directories);
                }
            }
        }
    }
    usage
}

fn count_file(path: &Path, metadata: &fs::Metadata, directories: &mut Vec<PathBuf>) -> DiskUsage {
    if metadata.is_dir() {
        directories.push(path.to_owned());
    }
    DiskUsage { bytes: metadata.blocks() * 512, inodes: 1 }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_directory_trees_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        let (tree, file) = (dir.path().join("tree"), dir.path().join("file"));
        fs::create_dir_all(tree.join("a/b")).unwrap();
        for path in [&tree.join("a/b/data"), &file] {
            fs::write(path, vec![1; 1 << 20]).unwrap();
        }
        // The target of a link is not part of the tree.
        std::os::unix::fs::symlink(&file, tree.join("link")).unwrap();
        let usage = measure_disk_usage(&[tree.clone(), dir.path().join("missing")]);
        assert_eq!(usage.inodes, 5);
        assert!((1 << 20..3 << 19).contains(&usage.bytes), "{usage:?}");
        assert_eq!(measure_disk_usage(&[tree, file]).inodes, 6);
    }
}
