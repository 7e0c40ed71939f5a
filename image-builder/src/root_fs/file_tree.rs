//! A file system in memory. Paths are relative, such as `usr/bin/bash`. Symbolic links in the middle of a
//! path are followed, so that `bin/bash` is stored as `usr/bin/bash`.

use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of symbolic links that are followed in a path, as in Linux.
const MAX_SYMLINKS: usize = 40;

/// The nodes by their paths. A directory comes before its content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileTree {
    nodes: BTreeMap<String, FileNode>,
}

/// A file, directory or symbolic link with its owner and permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileNode {
    pub kind: FileKind,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

/// The type and content of a node. Devices, sockets and pipes are created by the running system, so an image
/// has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// Hard links share their bytes.
    File(Arc<[u8]>),
    Directory,
    /// The target of the link.
    Symlink(String),
}

impl FileNode {
    /// Creates a file that root owns.
    pub fn file(bytes: impl Into<Arc<[u8]>>, mode: u16) -> Self {
        Self { kind: FileKind::File(bytes.into()), mode, uid: 0, gid: 0 }
    }

    /// Creates a directory that root owns.
    pub fn directory(mode: u16) -> Self {
        Self { kind: FileKind::Directory, mode, uid: 0, gid: 0 }
    }

    pub fn symlink(target: impl Into<String>) -> Self {
        Self { kind: FileKind::Symlink(target.into()), mode: 0o777, uid: 0, gid: 0 }
    }

    /// Changes the owner and group.
    pub fn with_owner(mut self, uid: u32, gid: u32) -> Self {
        (self.uid, self.gid) = (uid, gid);
        self
    }
}

/// Why a path cannot be added to a `FileTree`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum TreeError {
    #[error("{path}: {part} is not a directory")]
    NotADirectory {
        path: String,
        /// The part of the path that is not a directory.
        part: String,
    },
    #[error("{0}: too many symbolic links")]
    TooManySymlinks(String),
    /// Only a directory can replace a directory with content.
    #[error("{0}: is a directory that is not empty")]
    DirectoryNotEmpty(String),
    #[error("{0:?}: does not end with a file name")]
    InvalidName(String),
    #[error("{path}: is a hard link to {target}, which is not a file")]
    InvalidHardLink { path: String, target: String },
}

impl FileTree {
    /// Adds a node. Creates missing parent directories with the owner root and the mode 0755. An existing
    /// directory keeps its content and gets the new owner and mode. A symbolic link to a directory is not
    /// replaced by a directory.
    pub fn insert(&mut self, path: &str, node: FileNode) -> Result<(), TreeError> {
        let path = self.create_parents(path)?;
        if node.kind == FileKind::Directory {
            if let Some(FileNode { kind: FileKind::Symlink(_), .. }) = self.nodes.get(&path)
                && self.resolve_symlinks(&path).is_ok_and(|target| self.is_directory(&target))
            {
                return Ok(());
            }
        } else if self.has_children(&path) {
            return Err(TreeError::DirectoryNotEmpty(path));
        }
        self.nodes.insert(path, node);
        Ok(())
    }

    /// Returns the node for a hard link from `path` to `target`.
    pub fn hard_link(&self, path: &str, target: &str) -> Result<FileNode, TreeError> {
        match self.get(target) {
            Some(node @ FileNode { kind: FileKind::File(_), .. }) => Ok(node.clone()),
            _ => Err(TreeError::InvalidHardLink { path: path.to_owned(), target: target.to_owned() }),
        }
    }

    /// Returns the node at a path. Symbolic links in the middle of the path are followed, one at the end is
    /// returned.
    pub fn get(&self, path: &str) -> Option<&FileNode> {
        self.nodes.get(&self.resolve_parents(path).ok()?)
    }

    /// Like `get`, but mutable.
    pub fn get_mut(&mut self, path: &str) -> Option<&mut FileNode> {
        let path = self.resolve_parents(path).ok()?;
        self.nodes.get_mut(&path)
    }

    /// Returns the content of a file. All symbolic links are followed.
    pub fn read_file(&self, path: &str) -> Option<&[u8]> {
        match &self.nodes.get(&self.resolve_symlinks(path).ok()?)?.kind {
            FileKind::File(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Iterates over everything in a directory and its subdirectories. The path must have no symbolic links.
    pub fn descendants<'a>(&'a self, directory: &str) -> impl Iterator<Item = (&'a str, &'a FileNode)> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let start = prefix.clone();
        self.nodes
            .range(start..)
            .take_while(move |(p, _)| p.starts_with(&prefix))
            .map(|(p, n)| (p.as_str(), n))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &FileNode)> {
        self.nodes.iter().map(|(p, n)| (p.as_str(), n))
    }

    pub fn total_file_size(&self) -> u64 {
        let bytes =
            |node: &FileNode| if let FileKind::File(bytes) = &node.kind { bytes.len() as u64 } else { 0 };
        self.nodes.values().map(bytes).sum()
    }

    /// Removes a node with everything below it.
    pub fn remove(&mut self, path: &str) {
        let prefix = format!("{path}/");
        self.nodes.retain(|p, _| p != path && !p.starts_with(&prefix));
    }

    /// Removes the nodes for which `predicate` returns false. Directories stay as long as they have content.
    pub fn retain(&mut self, mut predicate: impl FnMut(&str, &FileNode) -> bool) {
        let mut kept_nodes: BTreeMap<String, FileNode> = BTreeMap::new();
        // A directory sorts before its content. In reverse order, its content has been decided before it.
        for (path, node) in std::mem::take(&mut self.nodes).into_iter().rev() {
            let prefix = format!("{path}/");
            let has_children =
                kept_nodes.range(prefix.clone()..).next().is_some_and(|(p, _)| p.starts_with(&prefix));
            if has_children || predicate(&path, &node) {
                kept_nodes.insert(path, node);
            }
        }
        self.nodes = kept_nodes;
    }

    fn is_directory(&self, path: &str) -> bool {
        path.is_empty() || self.nodes.get(path).is_some_and(|n| n.kind == FileKind::Directory)
    }

    fn has_children(&self, path: &str) -> bool {
        self.descendants(path).next().is_some()
    }

    /// Follows symbolic links in a path to be written, and creates the missing parent directories.
    fn create_parents(&mut self, path: &str) -> Result<String, TreeError> {
        let name = path.rsplit('/').next().unwrap_or_default();
        if matches!(name, "" | "." | "..") || path.contains('\0') {
            return Err(TreeError::InvalidName(path.to_owned()));
        }
        let path = self.resolve_parents(path)?;
        let mut end = 0;
        while let Some(slash) = path[end..].find('/') {
            let part = &path[..end + slash];
            match self.nodes.get(part) {
                None => {
                    self.nodes.insert(part.to_owned(), FileNode::directory(0o755));
                }
                Some(FileNode { kind: FileKind::Directory, .. }) => {}
                Some(_) => {
                    return Err(TreeError::NotADirectory { path: path.clone(), part: part.to_owned() });
                }
            }
            end += slash + 1;
        }
        Ok(path)
    }

    fn resolve_parents(&self, path: &str) -> Result<String, TreeError> {
        match path.rsplit_once('/') {
            None => Ok(path.to_owned()),
            Some((parent, name)) => {
                let parent = self.resolve_symlinks(parent)?;
                Ok(if parent.is_empty() { name.to_owned() } else { format!("{parent}/{name}") })
            }
        }
    }

    /// Returns the path without symbolic links.
    fn resolve_symlinks(&self, path: &str) -> Result<String, TreeError> {
        let mut resolved: Vec<String> = Vec::new();
        let mut remaining: Vec<String> = path.split('/').rev().map(str::to_owned).collect();
        let mut links = 0;
        while let Some(part) = remaining.pop() {
            match part.as_str() {
                "" | "." => continue,
                ".." => {
                    resolved.pop();
                    continue;
                }
                _ => resolved.push(part),
            }
            if let Some(FileNode { kind: FileKind::Symlink(target), .. }) =
                self.nodes.get(&resolved.join("/"))
            {
                links += 1;
                if links > MAX_SYMLINKS {
                    return Err(TreeError::TooManySymlinks(path.to_owned()));
                }
                resolved.pop();
                if target.starts_with('/') {
                    resolved.clear();
                }
                remaining.extend(target.split('/').rev().map(str::to_owned));
            }
        }
        Ok(resolved.join("/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tree_with_merged_usr() -> FileTree {
        let mut tree = FileTree::default();
        tree.insert("usr/bin", FileNode::directory(0o755)).unwrap();
        tree.insert("bin", FileNode::symlink("usr/bin")).unwrap();
        tree
    }

    #[test]
    fn insert_follows_symlinks_to_directories() {
        let mut tree = tree_with_merged_usr();
        tree.insert("bin", FileNode::directory(0o755)).unwrap();
        tree.insert("bin/bash", FileNode::file(*b"#!", 0o755)).unwrap();
        let hard_link = tree.hard_link("bin/rbash", "usr/bin/bash").unwrap();
        tree.insert("bin/rbash", hard_link).unwrap();
        let paths: Vec<&str> = tree.iter().map(|(p, _)| p).collect();
        assert_eq!(paths, ["bin", "usr", "usr/bin", "usr/bin/bash", "usr/bin/rbash"]);
        assert_eq!(tree.read_file("bin/rbash"), Some(&b"#!"[..]));
    }

    #[test]
    fn insert_refuses_conflicts_and_symlink_loops() {
        let mut tree = tree_with_merged_usr();
        tree.insert("usr/bin/bash", FileNode::file(*b"", 0o755)).unwrap();
        assert!(matches!(
            tree.insert("bin/bash/x", FileNode::directory(0o755)),
            Err(TreeError::NotADirectory { .. })
        ));
        assert_eq!(
            tree.insert("usr", FileNode::symlink("x")),
            Err(TreeError::DirectoryNotEmpty("usr".into()))
        );
        tree.insert("a", FileNode::symlink("b")).unwrap();
        tree.insert("b", FileNode::symlink("/a")).unwrap();
        assert_eq!(
            tree.insert("a/x", FileNode::directory(0o755)),
            Err(TreeError::TooManySymlinks("a".into()))
        );
        assert!(tree.hard_link("y", "a/x").is_err() && tree.hard_link("y", "usr").is_err());
    }

    #[test]
    fn insert_refuses_paths_without_a_file_name() {
        for path in ["", ".", "..", "etc/systemd/system/..", "usr/", "a\0b"] {
            let result = tree_with_merged_usr().insert(path, FileNode::symlink("/dev/null"));
            assert_eq!(result, Err(TreeError::InvalidName(path.to_owned())));
        }
    }

    #[test]
    fn retain_keeps_parents_of_kept_files() {
        let mut tree = tree_with_merged_usr();
        tree.insert("usr/share/doc/x/README", FileNode::file(*b"", 0o644)).unwrap();
        tree.insert("usr/share/doc/x/copyright", FileNode::file(*b"", 0o644)).unwrap();
        tree.insert("usr/share/man/y", FileNode::file(*b"", 0o644)).unwrap();
        tree.retain(|path, _| !path.starts_with("usr/share/") || path.ends_with("copyright"));
        let paths: Vec<&str> = tree.descendants("usr/share").map(|(p, _)| p).collect();
        assert_eq!(paths, ["usr/share/doc", "usr/share/doc/x", "usr/share/doc/x/copyright"]);
    }

    proptest! {
        /// Whatever is inserted, the parent of every node is a directory.
        #[test]
        fn parents_are_always_directories(steps in proptest::collection::vec(("[ab](/[ab]){0,3}", 0u8..3, "(/|\\.\\./)?[ab](/[ab])?"), 0..24)) {
            let mut tree = FileTree::default();
            for (path, kind, target) in steps {
                let node = match kind {
                    0 => FileNode::directory(0o755),
                    1 => FileNode::file(*b"x", 0o644),
                    _ => FileNode::symlink(target),
                };
                let _ = tree.insert(&path, node);
            }
            for (path, _) in tree.iter() {
                if let Some((parent, _)) = path.rsplit_once('/') {
                    prop_assert_eq!(&tree.nodes[parent].kind, &FileKind::Directory, "{}", path);
                }
            }
        }
    }
}
