//! Compares the old directory of a moved volume with the new directory, which a pod is already using. Both nodes read
//! from their disks at the same time. A difference counts only if the mtimes show that the pod has not caused it.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FileType, Statx};

use crate::block::{BLOCK_BYTES, block_count};
use crate::checksum::{PART_BLOCKS, PartialChecksum, checksum_bytes};
use crate::error::{CopyError, Result, file_error, ignore_media_error, is_media_error};
use crate::protocol::{ComparedBatch, ComparedEntry, CopyChannel, CopyOrigin, FileTime, SenderRequest};
use crate::sender::SentVersions;
use crate::tree::{SourceTree, TreeEntry, file_type, join_name};

const MAX_DIFFERENCES: usize = 1000;
/// With the longest paths, a batch has 1 MiB.
const MAX_BATCH_ENTRIES: usize = 256;
/// The replies to this many batches have at most 8 KiB. They fit into the buffer of a socket, so the new node never
/// waits for the old node to read while the old node waits to write.
const MAX_UNANSWERED_BATCHES: usize = 4;

fn mtime_of(status: &Statx) -> FileTime {
    FileTime { seconds: status.stx_mtime.tv_sec, nanoseconds: status.stx_mtime.tv_nsec }
}

fn path_of(entry: &ComparedEntry) -> &Path {
    Path::new(OsStr::from_bytes(&entry.path))
}

fn open_directory(tree: &SourceTree, path: &Path) -> io::Result<Option<TreeEntry>> {
    let entry = tree.open_path(if path.as_os_str().is_empty() { Path::new(".") } else { path })?;
    Ok(entry.filter(|entry| file_type(&entry.status) == FileType::Directory))
}

/// Returns up to 1000 relative paths that differ on the other node, or that cannot be read in `directory`. If
/// [`crate::send_last_changes`] has left a file at `versions_path`, a file that has another version differs too. Its mtime
/// would otherwise look like a change by the pod.
pub fn send_comparison(
    directory: &Path,
    origin: CopyOrigin,
    mut channel: CopyChannel,
    versions_path: &Path,
) -> Result<Vec<PathBuf>> {
    let sent_versions = SentVersions::read(versions_path)?;
    let tree = SourceTree::open(directory).map_err(file_error("open", directory))?;
    channel.progress.total_bytes = origin.measured_bytes();
    channel.call(SenderRequest::Compare(origin))?;
    let (batch, batch_blocks, unanswered_batches, differences) = Default::default();
    let mut sender = ComparisonSender {
        tree,
        channel,
        sent_versions,
        batch,
        batch_blocks,
        unanswered_batches,
        differences,
    };
    let mut directories = vec![PathBuf::new()];
    while let Some(path) = directories.pop().filter(|_| sender.differences.len() < MAX_DIFFERENCES) {
        sender.send_directory(&path, &mut directories)?;
    }
    sender.send_batch(0)?;
    sender.channel.queue_request(SenderRequest::CompareBatch(ComparedBatch::default()));
    sender.channel.flush()?;
    Ok(sender.differences.into_iter().take(MAX_DIFFERENCES).collect())
}

struct ComparisonSender {
    tree: SourceTree,
    channel: CopyChannel,
    sent_versions: Option<SentVersions>,
    batch: Vec<ComparedEntry>,
    /// Limits the time between two messages, so that neither node runs into its read timeout.
    batch_blocks: u64,
    unanswered_batches: VecDeque<Vec<PathBuf>>,
    differences: BTreeSet<PathBuf>,
}

impl ComparisonSender {
    fn check_version(&mut self, file: &TreeEntry, path: &Path) {
        if self.sent_versions.as_ref().is_some_and(|versions| !versions.has_file(&file.status)) {
            self.differences.insert(path.to_owned());
        }
    }

    fn send_directory(&mut self, path: &Path, directories: &mut Vec<PathBuf>) -> Result<()> {
        let full_path = self.tree.path.join(path);
        let read_error = file_error("read", &full_path);
        let directory =
            open_directory(&self.tree, path).and_then(|entry| Ok(entry.ok_or(io::ErrorKind::NotFound)?));
        let directory = directory.map_err(&read_error)?;
        if path.as_os_str().is_empty() {
            self.check_version(&directory, Path::new("."));
        }
        for (name, _) in directory.list_names().map_err(&read_error)?.iter() {
            let path = join_name(path, name.to_bytes());
            // A mount point is not part of a copy.
            let Some(file) = self.tree.open_path(&path).map_err(&read_error)? else { continue };
            self.check_version(&file, &path);
            self.send_file(&file, &path, mtime_of(&directory.status))?;
            if self.differences.len() >= MAX_DIFFERENCES {
                break;
            }
            if file_type(&file.status) == FileType::Directory {
                directories.push(path);
            }
        }
        Ok(())
    }

    fn send_file(&mut self, file: &TreeEntry, path: &Path, parent_mtime: FileTime) -> Result<()> {
        let mut entry = ComparedEntry {
            path: path.as_os_str().as_bytes().to_vec(),
            mode: file.status.stx_mode.into(),
            mtime: mtime_of(&file.status),
            parent_mtime,
            size: file.status.stx_size,
            ..Default::default()
        };
        let (earlier_bytes, disk_bytes) = (self.channel.progress.done_bytes, file.status.stx_blocks * 512);
        loop {
            let is_last_part = ignore_media_error(read_next_part(file, &mut entry));
            let Some(is_last_part) = is_last_part.map_err(file_error("read", &self.tree.path.join(path)))?
            else {
                self.differences.insert(path.to_owned());
                return Ok(());
            };
            let read_bytes =
                if is_last_part { disk_bytes } else { disk_bytes.min(entry.end_block * BLOCK_BYTES as u64) };
            self.channel.progress.set(earlier_bytes + read_bytes);
            self.batch_blocks += entry.end_block - entry.first_block;
            self.batch.push(entry.clone());
            if self.batch.len() >= MAX_BATCH_ENTRIES || self.batch_blocks >= PART_BLOCKS {
                self.send_batch(MAX_UNANSWERED_BATCHES - 1)?;
            }
            if is_last_part {
                return Ok(());
            }
        }
    }

    /// Sends the collected entries, and reads replies until at most `max_unanswered` are due.
    fn send_batch(&mut self, max_unanswered: usize) -> Result<()> {
        let entries = std::mem::take(&mut self.batch);
        self.batch_blocks = 0;
        if !entries.is_empty() {
            self.unanswered_batches
                .push_back(entries.iter().map(|entry| path_of(entry).to_owned()).collect());
            self.channel.queue_request(SenderRequest::CompareBatch(ComparedBatch { entries }));
            self.channel.flush()?;
        }
        while self.unanswered_batches.len() > max_unanswered {
            let paths = self.unanswered_batches.pop_front().unwrap_or_default();
            for position in self.channel.read_reply()? {
                let path = paths.get(position as usize).ok_or(CopyError::Protocol("an unknown file"))?;
                self.differences.insert(path.clone());
            }
        }
        Ok(())
    }
}

/// Moves `entry` to the next part of the file's content. Returns true for the last part.
fn read_next_part(file: &TreeEntry, entry: &mut ComparedEntry) -> io::Result<bool> {
    if file_type(&file.status) == FileType::Symlink {
        entry.checksum = checksum_bytes(&file.read_link()?);
    } else if file_type(&file.status) == FileType::RegularFile
        && let Some(content) = file.open_for_reading()?
    {
        let mut checksum = PartialChecksum { next_block: entry.end_block, sum: 0 };
        checksum.read_part(&content, block_count(entry.size))?;
        (entry.first_block, entry.end_block, entry.checksum) =
            (entry.end_block, checksum.next_block, checksum.sum);
        return Ok(entry.end_block == block_count(entry.size));
    }
    Ok(true)
}

/// Answers [`crate::PeerRequest::Compare`]. The other node is told about errors.
pub fn answer_comparison(directory: &Path, channel: &mut CopyChannel) -> Result<()> {
    let result = answer_batches(directory, channel);
    channel.report_error(result)
}

fn answer_batches(directory: &Path, channel: &mut CopyChannel) -> Result<()> {
    let tree = SourceTree::open(directory).map_err(file_error("open", directory))?;
    channel.reply(Vec::new())?;
    loop {
        let SenderRequest::CompareBatch(batch) = channel.read_request()? else {
            return Err(CopyError::Protocol("a request that is not part of a comparison"));
        };
        if batch.entries.is_empty() {
            return Ok(());
        }
        let mut positions = Vec::new();
        for (position, entry) in (0..).zip(&batch.entries) {
            let path = path_of(entry);
            if !path.components().all(|component| matches!(component, Component::Normal(_))) {
                return Err(CopyError::Protocol("a path outside of the volume"));
            }
            let is_different = match is_entry_different(&tree, entry, channel) {
                // The pod has a lease on the file, for writing.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
                Err(error) if is_media_error(&error) => true,
                result => result.map_err(file_error("compare", &directory.join(path)))?,
            };
            positions.extend(is_different.then_some(position));
        }
        channel.reply(positions)?;
    }
}

fn is_entry_different(
    tree: &SourceTree,
    entry: &ComparedEntry,
    channel: &mut CopyChannel,
) -> io::Result<bool> {
    let (path, expected_type) = (path_of(entry), FileType::from_raw_mode(entry.mode));
    let Some(file) = tree.open_path(path)?.filter(|file| file_type(&file.status) == expected_type) else {
        // The parent is read after the lookup, so its mtime shows each removal that the lookup has seen.
        let parent = open_directory(tree, path.parent().unwrap_or(path))?;
        return Ok(parent.is_some_and(|parent| mtime_of(&parent.status) == entry.parent_mtime));
    };
    if mtime_of(&file.status) != entry.mtime {
        return Ok(false);
    }
    let is_same = match expected_type {
        FileType::Symlink => checksum_bytes(&file.read_link()?) == entry.checksum,
        FileType::RegularFile => {
            file.status.stx_size == entry.size
                && ignore_media_error(read_checksum(&file, entry, channel))? == Some(entry.checksum)
        }
        _ => true,
    };
    Ok(!is_same && mtime_of(&file.read_current_status()?) == entry.mtime)
}

fn read_checksum(file: &TreeEntry, entry: &ComparedEntry, channel: &mut CopyChannel) -> io::Result<u64> {
    let content = file.open_for_reading()?.ok_or(io::ErrorKind::InvalidInput)?;
    let mut checksum = PartialChecksum { next_block: entry.first_block, sum: 0 };
    loop {
        checksum.read_part(&content, entry.end_block)?;
        if checksum.next_block >= entry.end_block {
            return Ok(checksum.sum);
        }
        // This file has data where the old file has a hole, which can have any size.
        channel.send_keep_alive().map_err(io::Error::other)?;
    }
}
