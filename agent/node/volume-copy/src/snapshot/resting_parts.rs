//! Finds the large files and subdirectories of a tree that have not changed for some time.

use std::cmp::Reverse;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Statx};
use sys::DiskUsage;

use crate::sender::version_of;
use crate::tree::{SourceTree, file_type, join_name};

/// A smaller part is copied, because each resting part that changes makes the reader begin again.
const MIN_PART_BYTES: u64 = 1 << 20;
/// Each part is a mount, which needs about 1 KiB in the kernel.
const MAX_PARTS: usize = 10_000;
/// What the copy of a file writes in addition to its content.
const BYTES_PER_FILE: u64 = 4096;
/// Limits the stack. Deeper directories are copied.
const MAX_DEPTH: usize = 100;

pub(super) struct RestingPart {
    /// Relative to the tree, and begins with `.`.
    pub path: PathBuf,
    pub inode: u64,
    pub is_directory: bool,
    summary: SubtreeSummary,
}

#[derive(Clone, Copy)]
struct SubtreeSummary {
    bytes: u64,
    inodes: u64,
    content_bytes: u64,
    /// The sum of the versions of all files. `None` if a file has changed recently.
    version: Option<u64>,
}

impl RestingPart {
    pub(super) fn is_unchanged(&self, tree: &SourceTree) -> io::Result<bool> {
        let Some(entry) = tree.open_entry(&self.path, self.inode)? else { return Ok(false) };
        let summary = survey_subtree(tree, &self.path, &entry.status, i64::MAX, &mut Vec::new())?;
        Ok(summary.version == self.summary.version)
    }
}

pub(super) struct TreeSurvey {
    pub resting_parts: Vec<RestingPart>,
    pub other_files: DiskUsage,
    pub content_bytes: u64,
}

pub(super) fn find_resting_parts(tree: &SourceTree, changed_since: i64) -> io::Result<TreeSurvey> {
    let mut parts = Vec::new();
    let summary = survey_subtree(tree, Path::new("."), &tree.root_status()?, changed_since, &mut parts)?;
    parts.sort_by_key(|part| Reverse(part.summary.bytes));
    parts.truncate(MAX_PARTS);
    let resting_bytes: u64 = parts.iter().map(|part| part.summary.bytes).sum();
    let resting_inodes: u64 = parts.iter().map(|part| part.summary.inodes).sum();
    let other_files =
        DiskUsage { bytes: summary.bytes - resting_bytes, inodes: summary.inodes - resting_inodes };
    Ok(TreeSurvey { resting_parts: parts, other_files, content_bytes: summary.content_bytes })
}

fn survey_subtree(
    tree: &SourceTree,
    path: &Path,
    status: &Statx,
    changed_since: i64,
    parts: &mut Vec<RestingPart>,
) -> io::Result<SubtreeSummary> {
    let mut summary = SubtreeSummary {
        bytes: status.stx_blocks * 512 + BYTES_PER_FILE,
        inodes: 1,
        content_bytes: if file_type(status) == FileType::RegularFile { status.stx_size } else { 0 },
        version: (status.stx_ctime.tv_sec < changed_since).then(|| version_of(status)),
    };
    let (is_directory, earlier_parts) = (file_type(status) == FileType::Directory, parts.len());
    if is_directory {
        let directory = tree.open_entry(path, status.stx_ino)?.filter(|_| path.iter().count() < MAX_DEPTH);
        let Some(directory) = directory else { return Ok(SubtreeSummary { version: None, ..summary }) };
        for (name, _) in directory.list_names()?.iter() {
            let Some(status) = directory.child_status(name)? else { continue };
            let child =
                survey_subtree(tree, &join_name(path, name.to_bytes()), &status, changed_since, parts)?;
            summary.bytes += child.bytes;
            summary.inodes += child.inodes;
            summary.content_bytes = summary.content_bytes.saturating_add(child.content_bytes);
            summary.version =
                summary.version.zip(child.version).map(|(sum, version)| sum.wrapping_add(version));
        }
    }
    // A copy of a hard link would lose the connection to the file's other names in resting parts.
    let is_hard_link = file_type(status) == FileType::RegularFile && status.stx_nlink > 1;
    if summary.version.is_some()
        && (summary.bytes >= MIN_PART_BYTES || is_hard_link || parts.len() > earlier_parts)
    {
        parts.truncate(earlier_parts);
        parts.push(RestingPart { path: path.to_owned(), inode: status.stx_ino, is_directory, summary });
    }
    Ok(summary)
}
