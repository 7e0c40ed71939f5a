//! One pass over the tree: finds the inodes that the receiver lacks or has in another version, and sends them.

use std::cell::OnceCell;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use prost::Message;
use rustix::fs::{FileType, Statx};

use super::content::{ContentSender, FileHistory};
use super::direct_io::{MAX_DIRECT_WRITE_TIME, list_directly_opened_inodes};
use super::known_inodes::KnownInodes;
use super::versions::version_of;
use crate::error::{Result, file_error};
use crate::inode_map::InodeSet;
use crate::protocol::{CopyChannel, Inode, Listing, SenderRequest, UNSETTLED_VERSION};
use crate::tree::{SourceTree, TreeEntry, file_type, join_name};

/// Changes within one tick of the kernel's clock have the same ctime.
pub(crate) const CLOCK_TICK: Duration = Duration::from_millis(30);
/// The resolution of the ctime on a file system without fractions of seconds.
const COARSE_CLOCK_TICK: Duration = Duration::from_secs(2);
/// A file that has changed within this time is likely to change again.
const RECENT_CHANGE: Duration = Duration::from_secs(60);
/// A change counts as recent one second longer for each this many bytes. A large file is more likely to change while it is
/// read, and would then be read a second time unless its writes are tracked.
const BYTES_PER_RECENT_SECOND: u64 = 2 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PassKind {
    All,
    /// Visits only new inodes, and those that are likely to change.
    Active,
    /// Visits all inodes, and sends nothing.
    CheckOnly,
}

#[derive(Default)]
pub(super) struct PassResult {
    pub visited: InodeSet,
    pub changed: InodeSet,
    /// True if a file was renamed or removed before it could be read.
    pub has_missed_files: bool,
}

impl PassResult {
    pub(super) fn is_unchanged(&self) -> bool {
        self.changed.is_empty() && !self.has_missed_files
    }
}

pub(super) struct TreeSender {
    tree: SourceTree,
    pub root: u64,
    pub content: ContentSender,
    pub inodes: KnownInodes,
    /// The inodes in each directory that the receiver has.
    children: HashMap<u64, Box<[u64]>>,
    pub left_out: HashSet<PathBuf>,
    /// Read at most once in each pass.
    direct_inodes: OnceCell<HashSet<u64>>,
    is_first_pass: bool,
    pub visited_files: u64,
    /// The disk space of the inodes that the first pass has visited.
    visited_bytes: u64,
    pub has_previous_copy: bool,
}

/// The distance between a file's last change and `time`. It is also positive after the clock was set back.
fn time_since_change(status: &Statx, time: SystemTime) -> Duration {
    let ctime = Duration::new(status.stx_ctime.tv_sec.unsigned_abs(), status.stx_ctime.tv_nsec);
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().abs_diff(ctime)
}

impl TreeSender {
    pub(super) fn open(directory: &Path, channel: CopyChannel, inodes: KnownInodes) -> Result<Self> {
        let tree = SourceTree::open(directory).map_err(file_error("open", directory))?;
        let status = tree.root_status().map_err(file_error("read", directory))?;
        let (root, content, children) =
            (status.stx_ino, ContentSender::new(channel, &status), HashMap::new());
        Ok(Self {
            tree,
            root,
            content,
            inodes,
            children,
            left_out: HashSet::new(),
            direct_inodes: OnceCell::new(),
            is_first_pass: true,
            visited_files: 0,
            visited_bytes: 0,
            has_previous_copy: false,
        })
    }

    /// Reads the replies to `Begin`, which list the receiver's inodes. Returns true if the receiver has the base instead,
    /// so that the known versions remain valid.
    pub(super) fn read_versions(&mut self) -> Result<bool> {
        let Some(mut numbers) = self.content.channel.read_first_versions()? else { return Ok(true) };
        self.inodes.versions = Default::default();
        while !numbers.is_empty() {
            for &[inode, version] in numbers.as_chunks::<2>().0 {
                self.inodes.versions.insert(inode, version);
                self.has_previous_copy |= version != UNSETTLED_VERSION;
            }
            numbers = self.content.channel.read_reply()?;
        }
        Ok(false)
    }

    /// Returns the inodes that a commit would keep.
    pub(super) fn list_sent_tree(&self) -> InodeSet {
        let (mut ids, mut pending_ids) = (InodeSet::default(), vec![self.root]);
        while let Some(id) = pending_ids.pop() {
            if ids.add(id) {
                pending_ids.extend(self.children.get(&id).into_iter().flatten());
            }
        }
        ids
    }

    pub(super) fn run_pass(&mut self, kind: PassKind) -> Result<PassResult> {
        let is_complete = kind == PassKind::All && !self.content.is_paused();
        if is_complete {
            self.inodes.begin_complete_pass();
        } else if kind == PassKind::Active {
            self.inodes.activate_logged_changes();
        }
        self.direct_inodes.take();
        let mut result = PassResult::default();
        let mut directories = vec![(PathBuf::from("."), self.root)];
        while let Some((path, id)) = directories.pop() {
            self.visit_directory(&path, id, kind, &mut result, &mut directories)?;
        }
        if is_complete {
            // The numbers of deleted files are used again, and such a file has to count as new.
            self.inodes.versions.retain(|id| result.visited.contains(id));
        }
        if std::mem::take(&mut self.is_first_pass) {
            self.content.channel.progress.set(self.visited_bytes);
        }
        Ok(result)
    }

    fn visit_directory(
        &mut self,
        path: &Path,
        id: u64,
        kind: PassKind,
        result: &mut PassResult,
        directories: &mut Vec<(PathBuf, u64)>,
    ) -> Result<()> {
        let full_path = self.tree.path.join(path);
        let read_error = file_error("read", &full_path);
        let opened_at = SystemTime::now();
        let directory = self.tree.open_entry(path, id).map_err(&read_error)?;
        let Some(directory) = directory.filter(|entry| file_type(&entry.status) == FileType::Directory)
        else {
            result.has_missed_files = true;
            return Ok(());
        };
        let mut listing = Listing::default();
        for (name, listed_id) in directory.list_names().map_err(&read_error)?.iter() {
            self.content.check_pause_limits()?;
            if !self.left_out.is_empty() && self.left_out.contains(&join_name(path, name.to_bytes())) {
                continue;
            }
            let child = if kind == PassKind::Active && self.inodes.is_at_rest(listed_id) {
                self.inodes.add_parent(listed_id, id);
                listed_id
            } else {
                let Some(status) = directory.child_status(name).map_err(&read_error)? else { continue };
                let child_path = join_name(path, name.to_bytes());
                self.inodes.add_parent(status.stx_ino, id);
                if file_type(&status) == FileType::Directory {
                    directories.push((child_path, status.stx_ino));
                } else if self.record_visit(&status, result) && kind != PassKind::CheckOnly {
                    result.has_missed_files |= !self.send_file(&child_path, &status)?;
                }
                status.stx_ino
            };
            listing.push(child, name.to_bytes());
        }
        let has_changed = self.record_visit(&directory.status, result);
        if kind == PassKind::CheckOnly {
            return Ok(());
        }
        if has_changed {
            let bytes = listing.encode_to_vec();
            let history = self.begin_change(id);
            self.content.send_bytes(id, &bytes, history)?;
            self.send_inode(&directory, bytes.len() as u64, opened_at, &full_path)?;
        }
        self.children.insert(id, listing.ids.into());
        Ok(())
    }

    /// Returns whether the inode has to be sent.
    fn record_visit(&mut self, status: &Statx, result: &mut PassResult) -> bool {
        let id = status.stx_ino;
        let (is_first_visit, sent_version) = (result.visited.add(id), self.inodes.versions.get(id));
        self.visited_files += 1;
        if self.is_first_pass && is_first_visit {
            // The earlier inodes are done. They count with their disk space, as they do in the total.
            self.content.channel.progress.set(self.visited_bytes);
            self.visited_bytes += status.stx_blocks * 512;
        }
        if sent_version == Some(version_of(status)) {
            return false;
        }
        result.changed.add(id);
        let is_new = sent_version.is_none();
        let extension =
            Duration::from_secs(if is_new { 0 } else { status.stx_size / BYTES_PER_RECENT_SECOND });
        // All files of a first copy are new, and a recent change says little about a small one.
        let is_recent = time_since_change(status, SystemTime::now()) < RECENT_CHANGE + extension;
        if !self.is_first_pass || (is_recent && (!is_new || ContentSender::is_large_file(status.stx_size))) {
            self.inodes.activate([id]);
        }
        is_first_visit
    }

    /// If sending is interrupted, the receiver has no version of the inode.
    fn begin_change(&mut self, id: u64) -> FileHistory {
        self.children.remove(&id);
        let was_sent = self.inodes.versions.insert(id, UNSETTLED_VERSION).is_some();
        FileHistory { was_sent, is_active: self.inodes.is_active(id) }
    }

    /// Sends anything but a directory. Returns false if the path now leads to another file.
    fn send_file(&mut self, path: &Path, status: &Statx) -> Result<bool> {
        let (id, full_path, opened_at) = (status.stx_ino, self.tree.path.join(path), SystemTime::now());
        let read_error = file_error("read", &full_path);
        let entry = self.tree.open_entry(path, id).map_err(&read_error)?;
        let Some(entry) = entry.filter(|entry| file_type(&entry.status) == file_type(status)) else {
            return Ok(false);
        };
        let history = self.begin_change(id);
        let size = if let Some(file) = entry.open_for_reading().map_err(&read_error)? {
            self.content.send_file(id, &file, entry.status.stx_size, history, &full_path)?;
            entry.status.stx_size
        } else if file_type(status) == FileType::Symlink {
            let target = entry.read_link().map_err(&read_error)?;
            self.content.send_bytes(id, &target, history)?;
            target.len() as u64
        } else {
            0
        };
        self.send_inode(&entry, size, opened_at, &full_path)?;
        Ok(true)
    }

    /// Direct I/O writes whole sectors, which rules out most files without a look at the processes.
    fn may_have_pending_write(&self, status: &Statx, age: Duration) -> bool {
        age < MAX_DIRECT_WRITE_TIME
            && file_type(status) == FileType::RegularFile
            && status.stx_size.is_multiple_of(512)
            && self.direct_inodes.get_or_init(list_directly_opened_inodes).contains(&status.stx_ino)
    }

    fn send_inode(&mut self, entry: &TreeEntry, size: u64, opened_at: SystemTime, path: &Path) -> Result<()> {
        let status = &entry.status;
        let tick = if status.stx_ctime.tv_nsec == 0 { COARSE_CLOCK_TICK } else { CLOCK_TICK };
        // During a pause, pages stay dirty, and a program that has mapped them can change them without a new ctime.
        let age = time_since_change(status, opened_at);
        let is_settled = !self.content.is_paused() && age > tick && !self.may_have_pending_write(status, age);
        let inode = Inode {
            id: status.stx_ino,
            version: if is_settled { version_of(status) } else { UNSETTLED_VERSION },
            mode: status.stx_mode.into(),
            uid: status.stx_uid,
            gid: status.stx_gid,
            size,
            mtime_seconds: status.stx_mtime.tv_sec,
            mtime_nanoseconds: status.stx_mtime.tv_nsec,
            device: rustix::fs::makedev(status.stx_rdev_major, status.stx_rdev_minor),
            xattrs: entry.read_xattrs().map_err(file_error("read", path))?,
            content_checksum: None,
        };
        self.inodes.versions.insert(inode.id, inode.version);
        self.content.send_request(SenderRequest::WriteInode(inode))
    }
}
