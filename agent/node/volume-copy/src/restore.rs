//! Turns a copy into a directory. Its files are hard links to the copy's objects, so no data is written.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use crate::error::{Result, file_error};
use crate::inode_map::InodeSet;
use crate::protocol::{Inode, Listing};
use crate::store::{CopyStore, InodeReader, ReadSource, open_for_writing};
use crate::tree::{MAX_XATTR_BYTES, join_name};

const LOST_AND_FOUND: &str = "lost+found";
/// Leaves room for the inode number within the 255 bytes of a name.
const MAX_NAME_HINT_BYTES: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreCheck {
    /// Reads everything from the disk.
    AllContent,
    /// Checks the structure and all sizes, but reads only the files that are known to be damaged, and the files that
    /// have changed since the start of the last complete verification.
    ChangedContent,
}

/// Creates `target` with the intact files, and writes it to the disk. Returns the relative paths of the files that are
/// damaged or missing, with `.` for the root. What remains of those files is linked below `damaged_target`. Intact
/// files whose directory is lost are in `lost+found`, or in `lost+found.1` if the volume uses that name.
///
/// Both targets are deleted first, and must be on the copy's file system. The copy stays usable until a file in a
/// target is changed. `before_special_files` is called when all directories and regular files exist, and no other files.
pub fn restore_copy(
    store: &CopyStore,
    target: &Path,
    damaged_target: &Path,
    check: RestoreCheck,
    before_special_files: impl FnOnce() -> io::Result<()>,
) -> Result<Vec<PathBuf>> {
    restore_tree(store, target, damaged_target, check, before_special_files).map(|tree| tree.damaged_paths)
}

/// Like [`restore_copy`], and also returns what was created.
pub(crate) fn restore_tree(
    store: &CopyStore,
    target: &Path,
    damaged_target: &Path,
    check: RestoreCheck,
    before_special_files: impl FnOnce() -> io::Result<()>,
) -> Result<RestoredTree> {
    let source = if check == RestoreCheck::AllContent { ReadSource::Disk } else { ReadSource::Cache };
    let root = store.recover(source)?.ok_or_else(|| store.damaged())?.root;
    let health = store.read_health_record()?;
    sys::remove_tree(damaged_target).map_err(file_error("delete", damaged_target))?;
    sys::remove_tree(target)
        .and_then(|()| sys::create_private_directory(target))
        .map_err(file_error("create", target))?;
    let mut restorer = TreeRestorer {
        store,
        target,
        damaged_target,
        source,
        inodes: InodeReader::new(store, source),
        verified_before: health.verification_started_at.filter(|_| check == RestoreCheck::ChangedContent),
        recorded_damage: health.damaged_ids,
        tree: RestoredTree::default(),
    };
    restorer.restore_subtree(root, PathBuf::new())?;
    if restorer.tree.has_lost_listing {
        restorer.restore_orphans()?;
    }
    let TreeRestorer { mut tree, mut inodes, .. } = restorer;
    store.record_damage(tree.damaged_ids.drain().collect())?;
    before_special_files().map_err(file_error("prepare", target))?;
    for (entry, link_target) in &tree.special_files {
        create_special_file(&target.join(&entry.path), &inodes.read(entry.id)?, link_target)?;
    }
    // New files would change the times of a directory, and inherit its default ACL.
    for entry in tree.directories.iter().rev() {
        let path = target.join(&entry.path);
        set_metadata(&path, &inodes.read(entry.id)?).map_err(file_error("set the attributes of", &path))?;
    }
    store.sync_file_system()?;
    tree.damaged_paths.sort();
    Ok(tree)
}

pub(crate) fn create_special_file(path: &Path, inode: &Inode, link_target: &[u8]) -> Result<()> {
    let result = match inode.file_type() {
        FileType::Symlink => std::os::unix::fs::symlink(OsStr::from_bytes(link_target), path),
        file_type => {
            rustix::fs::mknodat(CWD, path, file_type, Mode::empty(), inode.device).map_err(Into::into)
        }
    };
    result.and_then(|()| set_metadata(path, inode)).map_err(file_error("create", path))
}

#[derive(Clone)]
pub(crate) struct RestoredEntry {
    pub id: u64,
    /// The directory that lists the entry. The root and orphans have their own ID.
    pub parent: u64,
    /// Relative to the target, and empty for the root.
    pub path: PathBuf,
}

#[derive(Default)]
pub(crate) struct RestoredTree {
    pub visited_ids: InodeSet,
    /// Each directory comes before the directories in it.
    pub directories: Vec<RestoredEntry>,
    /// With the targets of symbolic links.
    pub special_files: Vec<(RestoredEntry, Vec<u8>)>,
    damaged_ids: HashSet<u64>,
    pub damaged_paths: Vec<PathBuf>,
    has_lost_listing: bool,
    /// The names that damaged listings give to their inodes.
    name_hints: HashMap<u64, Vec<u8>>,
}

/// Files are created exclusively, with valid names, in directories that were created here. So no link is followed.
struct TreeRestorer<'a> {
    store: &'a CopyStore,
    target: &'a Path,
    damaged_target: &'a Path,
    source: ReadSource,
    inodes: InodeReader<'a>,
    /// An object with an older ctime is not read again.
    verified_before: Option<u64>,
    /// In ascending order.
    recorded_damage: Vec<u64>,
    tree: RestoredTree,
}

impl TreeRestorer<'_> {
    /// `path` is relative to the target, and empty for the root.
    fn restore_subtree(&mut self, id: u64, path: PathBuf) -> Result<()> {
        let mut pending_entries = vec![RestoredEntry { id, parent: id, path }];
        while let Some(directory) = pending_entries.pop() {
            let inode = self.inodes.find(directory.id)?;
            for (id, name) in self.restore_entry(&directory, inode.as_ref())?.unwrap_or_default().entries() {
                let entry =
                    RestoredEntry { id, parent: directory.id, path: join_name(&directory.path, name) };
                // An entry that may have a listing waits, so that only one listing is in memory.
                match self.inodes.find(id)?.filter(|inode| inode.file_type() != FileType::Directory) {
                    Some(inode) => drop(self.restore_entry(&entry, Some(&inode))?),
                    None => pending_entries.push(entry),
                }
            }
        }
        Ok(())
    }

    /// Returns the entries to restore below the entry.
    fn restore_entry(&mut self, entry: &RestoredEntry, inode: Option<&Inode>) -> Result<Option<Listing>> {
        let (id, path) = (entry.id, &entry.path);
        let (is_first_name, full_path) = (self.tree.visited_ids.add(id), self.target.join(path));
        let Some(inode) = inode else {
            self.report_damage(id, path);
            let children = if is_first_name { self.salvage_listing(id)? } else { None };
            if children.is_none() {
                self.link_remains(id, path)?;
            }
            return Ok(children);
        };
        let is_intact = match inode.file_type() {
            FileType::Directory if is_first_name => return self.restore_directory(inode, entry),
            // A second name of a directory could form a cycle.
            FileType::Directory => false,
            FileType::RegularFile => self.restore_file(inode, &full_path, is_first_name)?,
            _ => {
                match self.store.read_small_object(inode, self.source)?.filter(|_| self.may_be_intact(inode))
                {
                    Some(link_target) => {
                        self.tree.special_files.push((entry.clone(), link_target));
                        true
                    }
                    None => false,
                }
            }
        };
        if !is_intact {
            self.report_damage(id, path);
            self.link_remains(id, path)?;
        }
        Ok(None)
    }

    fn has_recorded_damage(&self, inode: &Inode) -> bool {
        self.recorded_damage.binary_search(&inode.id).is_ok()
    }

    /// Recorded damage may have been a temporary read error, but only a checksum can prove that.
    fn may_be_intact(&self, inode: &Inode) -> bool {
        inode.content_checksum.is_some() || !self.has_recorded_damage(inode)
    }

    fn restore_directory(&mut self, inode: &Inode, entry: &RestoredEntry) -> Result<Option<Listing>> {
        let (path, full_path) = (&entry.path, self.target.join(&entry.path));
        if !path.as_os_str().is_empty() {
            fs::create_dir(&full_path).map_err(file_error("create", &full_path))?;
        }
        self.tree.directories.push(entry.clone());
        let listing = self.store.read_listing(inode, self.source)?.filter(|_| self.may_be_intact(inode));
        if listing.is_some() {
            return Ok(listing);
        }
        self.report_damage(inode.id, path);
        self.salvage_listing(inode.id)
    }

    /// Returns false if the file is damaged.
    fn restore_file(&self, inode: &Inode, path: &Path, is_first_name: bool) -> Result<bool> {
        let (object, metadata) =
            (self.store.object_path(inode.id), self.store.read_object_metadata(inode.id)?);
        let is_verified = |metadata: &fs::Metadata| {
            self.verified_before.is_some_and(|time| metadata.ctime() < time.cast_signed())
                && metadata.len() == inode.size
                && inode.content_checksum.is_some()
                && !self.has_recorded_damage(inode)
        };
        let is_intact = if is_first_name {
            metadata.as_ref().is_some_and(is_verified)
                || (self.may_be_intact(inode) && self.store.is_object_intact(inode)?)
        } else {
            !self.tree.damaged_ids.contains(&inode.id)
        };
        // An intact file without an object is empty.
        if !is_intact || (metadata.is_none() && open_for_writing(&object).is_err()) {
            return Ok(false);
        }
        fs::hard_link(&object, path).map_err(file_error("create", path))?;
        if is_first_name {
            set_metadata(path, inode).map_err(file_error("set the attributes of", path))?;
        }
        Ok(true)
    }

    fn report_damage(&mut self, id: u64, path: &Path) {
        self.tree.damaged_ids.insert(id);
        self.tree.damaged_paths.push(if path.as_os_str().is_empty() { ".".into() } else { path.to_owned() });
    }

    /// Returns those entries of an unverified listing whose inodes are lost too, so that their remains get names. The
    /// other entries are restored as orphans, because a wrong name must not look like an intact file.
    fn salvage_listing(&mut self, id: u64) -> Result<Option<Listing>> {
        self.tree.has_lost_listing = true;
        let Some(listing) = self.store.read_unverified_listing(id)? else { return Ok(None) };
        let mut lost_entries = Listing::default();
        for (id, name) in listing.entries() {
            if self.inodes.find(id)?.is_some() {
                self.tree.name_hints.insert(id, name[..name.len().min(MAX_NAME_HINT_BYTES)].to_vec());
            } else {
                lost_entries.push(id, name);
            }
        }
        Ok(Some(lost_entries))
    }

    fn link_remains(&self, id: u64, relative_path: &Path) -> Result<()> {
        if relative_path.as_os_str().is_empty() || self.store.read_object_size(id)? == 0 {
            return Ok(());
        }
        let path = self.damaged_target.join(relative_path);
        let result = sys::create_private_directory(path.parent().unwrap_or(&path))
            .and_then(|()| fs::hard_link(self.store.object_path(id), &path));
        match result {
            // An unverified name can be too long. That must not prevent the restore of the intact files.
            Err(error) if error.kind() == ErrorKind::InvalidFilename => Ok(()),
            result => result.map_err(file_error("create", &path)),
        }
    }

    /// Restores the inodes that no intact listing leads to, as `lost+found/#ID` or `lost+found/#ID-NAME`.
    fn restore_orphans(&mut self) -> Result<()> {
        let directory = self.choose_lost_and_found();
        let (mut orphans, mut listed_ids) = (InodeSet::default(), InodeSet::default());
        for shard in self.store.list_shards()? {
            let inodes = self.store.read_shard(shard, self.source)?.inodes.into_values();
            for inode in inodes.filter(|inode| !self.tree.visited_ids.contains(inode.id)) {
                orphans.add(inode.id);
                if inode.file_type() == FileType::Directory {
                    listed_ids.extend(self.store.read_listing(&inode, self.source)?.unwrap_or_default().ids);
                }
            }
        }
        // An orphan in an orphaned directory is restored with that directory, and keeps its name.
        for id in orphans.ids().filter(|id| !listed_ids.contains(*id)).chain(orphans.ids()) {
            if !self.tree.visited_ids.contains(id) {
                let full_path = self.target.join(&directory);
                sys::create_private_directory(&full_path).map_err(file_error("create", &full_path))?;
                let hint = self.tree.name_hints.remove(&id).map(|name| [b"-", &*name].concat());
                let name = [format!("#{id}").into_bytes(), hint.unwrap_or_default()].concat();
                self.restore_subtree(id, join_name(&directory, &name))?;
            }
        }
        // These objects have lost their inode and their name, or are left from an interrupted transfer.
        for shard in self.store.list_object_shards()? {
            for id in
                self.store.list_objects(shard)?.into_iter().filter(|id| !self.tree.visited_ids.contains(*id))
            {
                self.link_remains(id, &directory.join(format!("#{id}")))?;
            }
        }
        Ok(())
    }

    /// Returns a name that the root of the volume does not use.
    fn choose_lost_and_found(&self) -> PathBuf {
        let is_used = |name: &PathBuf| {
            self.target.join(name).exists()
                || self.tree.damaged_paths.contains(name)
                || self.tree.special_files.iter().any(|(entry, _)| entry.path == *name)
        };
        let numbered_names = (1u64..).map(|number| format!("{LOST_AND_FOUND}.{number}"));
        let mut names = std::iter::once(LOST_AND_FOUND.to_owned()).chain(numbered_names).map(PathBuf::from);
        names.find(|name| !is_used(name)).unwrap_or_default()
    }
}

/// An object keeps the attributes from an earlier restore, and a new file inherits the default ACL of its directory.
fn remove_xattrs(path: &Path) -> io::Result<()> {
    if matches!(rustix::fs::llistxattr(path, &mut [0u8; 1][..]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(());
    }
    let mut names = vec![0u8; MAX_XATTR_BYTES];
    let length = rustix::fs::llistxattr(path, &mut names[..])?;
    // The labels of security modules belong to this node.
    let is_removed = |name: &&[u8]| !name.is_empty() && !name.starts_with(b"security.");
    for name in names[..length].split(|byte| *byte == 0).filter(is_removed) {
        match rustix::fs::lremovexattr(path, name) {
            // XFS lists an ACL under two names.
            Err(Errno::NODATA) => {}
            result => result?,
        }
    }
    Ok(())
}

pub(crate) fn set_metadata(path: &Path, inode: &Inode) -> io::Result<()> {
    // The owner is set first, because `lchown` clears the setuid bit and the capabilities.
    std::os::unix::fs::lchown(path, Some(inode.uid), Some(inode.gid))?;
    remove_xattrs(path)?;
    for xattr in &inode.xattrs {
        rustix::fs::lsetxattr(path, &*xattr.name, &xattr.value, XattrFlags::empty())?;
    }
    if inode.file_type() != FileType::Symlink {
        fs::set_permissions(path, Permissions::from_mode(inode.mode))?;
    }
    let time =
        Timespec { tv_sec: inode.mtime_seconds, tv_nsec: inode.mtime_nanoseconds.cast_signed().into() };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
