//! A directory that is built from a copy before the last changes of a move arrive, and then gets only those changes.
//!
//! Regular files are hard links to the objects, so a commit changes their content. The names that have changed are the
//! differences between the old and the new listings. Nothing of this outlasts the process, and after any failure the
//! caller restores the copy as usual.
//!
//! ```text
//! tree/          the directory
//! listings/ID    the listing of a directory before the commit
//! detached/ID    a directory that has lost its name. It stays here unless it gets another name
//! ```

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use prost::Message;
use rustix::fs::FileType;

use crate::error::{Result, file_error};
use crate::inode_map::{InodeMap, InodeSet};
use crate::protocol::{Inode, Listing};
use crate::restore::{RestoreCheck, create_special_file, restore_tree, set_metadata};
use crate::store::{CopyInfo, CopyStore, InodeReader, ReadSource, open_for_reading};
use crate::tree::join_name;

enum DirectoryLocation {
    Root,
    Entry { parent: u64, name: Box<[u8]> },
    Detached,
}

pub struct PrebuiltDirectory {
    path: PathBuf,
    /// The copy that the tree shows together with `changes`. `None` after a commit that could not be recorded.
    info: Option<CopyInfo>,
    /// The inodes in the tree.
    ids: InodeSet,
    directories: HashMap<u64, DirectoryLocation>,
    /// Pairs of a symbolic link or special file, and a directory that has it.
    special_files: BTreeSet<(u64, u64)>,
    /// The inodes in the tree that a commit has changed, with their previous types.
    changes: Option<InodeMap<FileType>>,
}

impl PrebuiltDirectory {
    /// Builds below the empty directory `path`, like [`crate::restore_copy`] with [`RestoreCheck::ChangedContent`].
    /// `before_special_files` gets the path of the tree. Fails if the copy has damaged files.
    pub fn build(
        store: &CopyStore,
        path: &Path,
        before_special_files: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Self> {
        let (target, check) = (path.join("tree"), RestoreCheck::ChangedContent);
        let tree =
            restore_tree(store, &target, &path.join("damaged"), check, || before_special_files(&target))?;
        if !tree.damaged_paths.is_empty() {
            return Err(store.damaged());
        }
        for path in ["listings", "detached"].map(|name| path.join(name)) {
            sys::create_private_directory(&path).map_err(file_error("create", &path))?;
        }
        let directories = tree.directories.into_iter().map(|entry| match entry.path.file_name() {
            Some(name) => {
                (entry.id, DirectoryLocation::Entry { parent: entry.parent, name: name.as_bytes().into() })
            }
            None => (entry.id, DirectoryLocation::Root),
        });
        Ok(Self {
            path: path.to_owned(),
            info: store.read_info()?,
            ids: tree.visited_ids,
            directories: directories.collect(),
            special_files: tree
                .special_files
                .into_iter()
                .map(|(entry, _)| (entry.id, entry.parent))
                .collect(),
            changes: None,
        })
    }

    /// Returns the inodes of the copy with this info, if that copy is the `base` of the sender.
    pub(crate) fn list_inodes_of_base(&self, info: &CopyInfo, base: &[u8]) -> Option<InodeSet> {
        let is_base =
            self.changes.is_none() && self.info.as_ref() == Some(info) && info.origin.history == base;
        (is_base && info.has_checksums).then(|| self.ids.clone())
    }

    /// Must be called before a commit changes these inodes. Only one commit can be applied to the tree.
    pub(crate) fn record_commit(
        &mut self,
        store: &CopyStore,
        ids: impl Iterator<Item = u64>,
        info: &CopyInfo,
    ) {
        let old_info = self.info.take().filter(|old| old.root == info.root && self.changes.is_none());
        if old_info.is_some() && store.read_info().is_ok_and(|current| current == old_info) {
            match self.save_old_inodes(store, ids) {
                Ok(changes) => (self.changes, self.info) = (Some(changes), Some(info.clone())),
                Err(error) => {
                    tracing::warn!(error = sys::format_error_chain(&error), "cannot record changes of copy")
                }
            }
        }
    }

    fn save_old_inodes(
        &self,
        store: &CopyStore,
        ids: impl Iterator<Item = u64>,
    ) -> Result<InodeMap<FileType>> {
        let (mut inodes, mut types) = (InodeReader::new(store, ReadSource::Cache), InodeMap::default());
        for id in ids.filter(|id| self.ids.contains(*id)) {
            let inode = inodes.read(id)?;
            types.insert(id, inode.file_type());
            if inode.file_type() == FileType::Directory {
                let bytes =
                    store.read_small_object(&inode, ReadSource::Cache)?.ok_or_else(|| store.damaged())?;
                let path = self.old_listing_path(id);
                fs::write(&path, bytes).map_err(file_error("write", &path))?;
            }
        }
        Ok(types)
    }

    fn old_listing_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("listings/{id}"))
    }

    /// Returns the path of a directory, and whether that path is in the tree.
    fn locate(&self, mut id: u64) -> (PathBuf, bool) {
        let mut names = Vec::new();
        while let Some(DirectoryLocation::Entry { parent, name }) = self.directories.get(&id) {
            names.push(name);
            id = *parent;
        }
        let is_in_tree = matches!(self.directories.get(&id), Some(DirectoryLocation::Root));
        let top = self.path.join(if is_in_tree { "tree".to_owned() } else { format!("detached/{id}") });
        (names.into_iter().rev().fold(top, |path, name| join_name(&path, name)), is_in_tree)
    }

    /// Applies the changes, reads the changed files back, writes the directory to the disk, and renames it to `target`.
    /// `before_link` gets the path of the tree and each new regular file.
    pub fn finish(
        mut self,
        store: &CopyStore,
        target: &Path,
        before_link: &dyn Fn(&Path, &File) -> io::Result<()>,
    ) -> Result<()> {
        let (info, tree) = (store.recover(ReadSource::Cache)?, self.path.join("tree"));
        if info.is_none() || info != self.info || store.read_health()?.damaged_files > 0 {
            return Err(store.damaged());
        }
        let changes = self.changes.take().unwrap_or_default();
        let (inodes, (replaced_ids, new_file_ids)) =
            (InodeReader::new(store, ReadSource::Cache), Default::default());
        let before_link = &|file: &File| before_link(&tree, file);
        TreeUpdater { tree: self, store, inodes, changes, replaced_ids, new_file_ids, before_link }.run()?;
        store.sync_file_system()?;
        fs::rename(&tree, target).map_err(file_error("create", target))
    }
}

/// Returns the entries that only `old` has, and those that only `new` has. An entry of `replaced_ids` is in both results,
/// and so are some others if the listings are not sorted as the sender sorts them.
fn compare_listings(old: &Listing, new: &Listing, replaced_ids: &InodeSet) -> (Listing, Listing) {
    let (mut removed, mut added, mut old_entries) =
        (Listing::default(), Listing::default(), old.entries().peekable());
    for entry in new.entries() {
        while let Some((id, name)) = old_entries.next_if(|old_entry| *old_entry < entry) {
            removed.push(id, name);
        }
        if replaced_ids.contains(entry.0) || old_entries.next_if_eq(&entry).is_none() {
            added.push(entry.0, entry.1);
        }
    }
    old_entries.for_each(|(id, name)| removed.push(id, name));
    (removed, added)
}

/// A directory with the entries that it lacks. Those are `None` if the copy no longer has the directory.
type IncompleteDirectory = (u64, Option<Listing>);

/// Files are created exclusively, with valid names, in directories that were created here. So no link is followed.
struct TreeUpdater<'a> {
    tree: PrebuiltDirectory,
    store: &'a CopyStore,
    inodes: InodeReader<'a>,
    changes: InodeMap<FileType>,
    /// The inodes that are created again: those with another type, and changed symbolic links and special files.
    replaced_ids: InodeSet,
    new_file_ids: InodeSet,
    before_link: &'a dyn Fn(&File) -> io::Result<()>,
}

impl TreeUpdater<'_> {
    fn run(mut self) -> Result<()> {
        let mut changed_directories = BTreeSet::new();
        for (id, old_type) in self.changes.iter() {
            let inode = self.inodes.read(id)?;
            match (old_type, inode.file_type()) {
                (FileType::Directory, FileType::Directory) => drop(changed_directories.insert(id)),
                (FileType::RegularFile, FileType::RegularFile) => {
                    // An object that the card has lost was created again, and is not the file in the tree.
                    if self.store.read_object_metadata(id)?.is_none_or(|object| object.nlink() < 2) {
                        return Err(self.store.damaged());
                    }
                    self.finish_file(&inode)?;
                }
                _ => {
                    self.replaced_ids.add(id);
                    let names = self.tree.special_files.range((id, 0)..=(id, u64::MAX));
                    changed_directories.extend(names.map(|(_, parent)| *parent));
                }
            }
        }
        let mut pending: Vec<IncompleteDirectory> = Vec::new();
        for id in changed_directories {
            pending.push((id, self.remove_old_entries(id)?));
        }
        // Only a directory in the tree gets entries, because a deleted one can list inodes that are now elsewhere.
        loop {
            let (mut ready, waiting): (Vec<_>, _) =
                pending.into_iter().partition(|(id, _)| self.tree.locate(*id).1);
            if ready.is_empty() {
                return Ok(());
            }
            while let Some((id, entries)) = ready.pop() {
                self.add_entries(id, &entries.ok_or_else(|| self.store.damaged())?, &mut ready)?;
            }
            pending = waiting;
        }
    }

    fn finish_file(&self, inode: &Inode) -> Result<()> {
        if !self.store.is_object_intact(inode)? {
            return Err(self.store.damaged());
        }
        let object = self.store.object_path(inode.id);
        set_metadata(&object, inode).map_err(file_error("set the attributes of", &object))
    }

    fn read_listing(&self, inode: &Inode) -> Result<Listing> {
        self.store.read_listing(inode, ReadSource::Cache)?.ok_or_else(|| self.store.damaged())
    }

    /// Returns the entries that the directory lacks afterwards.
    fn remove_old_entries(&mut self, directory: u64) -> Result<Option<Listing>> {
        let inode = self.inodes.find(directory)?.filter(|inode| inode.file_type() == FileType::Directory);
        let Some(new) = inode.map(|inode| self.read_listing(&inode)).transpose()? else { return Ok(None) };
        let (removed, added) = if self.changes.contains(directory) {
            let path = self.tree.old_listing_path(directory);
            let old = Listing::decode(&*fs::read(&path).map_err(file_error("read", &path))?);
            compare_listings(&old.map_err(|_| self.store.damaged())?, &new, &self.replaced_ids)
        } else {
            compare_listings(&new, &new, &self.replaced_ids)
        };
        let (directory_path, _) = self.tree.locate(directory);
        for (id, name) in removed.entries() {
            let path = join_name(&directory_path, name);
            let result = match self.tree.directories.get_mut(&id) {
                Some(location) => {
                    *location = DirectoryLocation::Detached;
                    fs::rename(&path, self.tree.locate(id).0)
                }
                None => fs::remove_file(&path),
            };
            result.map_err(file_error("delete", &path))?;
        }
        Ok(Some(added))
    }

    fn add_entries(
        &mut self,
        parent: u64,
        entries: &Listing,
        ready: &mut Vec<IncompleteDirectory>,
    ) -> Result<()> {
        let (parent_path, _) = self.tree.locate(parent);
        for (id, name) in entries.entries() {
            let (inode, path) = (self.inodes.read(id)?, join_name(&parent_path, name));
            match inode.file_type() {
                FileType::Directory => {
                    ready.push((id, Some(self.add_directory(&inode, &path)?)));
                    self.tree.directories.insert(id, DirectoryLocation::Entry { parent, name: name.into() });
                }
                FileType::RegularFile => self.add_file(&inode, &path)?,
                _ => {
                    let link_target = self.store.read_small_object(&inode, ReadSource::Cache)?;
                    create_special_file(&path, &inode, &link_target.ok_or_else(|| self.store.damaged())?)?;
                }
            }
        }
        set_metadata(&parent_path, &self.inodes.read(parent)?)
            .map_err(file_error("set the attributes of", &parent_path))
    }

    /// Returns the entries of a new directory. A directory that is moved keeps its entries.
    fn add_directory(&self, inode: &Inode, path: &Path) -> Result<Listing> {
        if !self.tree.directories.contains_key(&inode.id) {
            fs::create_dir(path).map_err(file_error("create", path))?;
            return self.read_listing(inode);
        }
        match self.tree.locate(inode.id) {
            // A second name of a directory could form a cycle.
            (_, true) => Err(self.store.damaged()),
            (old_path, false) => {
                fs::rename(old_path, path).map(|()| Listing::default()).map_err(file_error("create", path))
            }
        }
    }

    fn add_file(&mut self, inode: &Inode, path: &Path) -> Result<()> {
        let object = self.store.object_path(inode.id);
        let is_new = !self.tree.ids.contains(inode.id) || self.replaced_ids.contains(inode.id);
        if is_new && self.new_file_ids.add(inode.id) {
            self.finish_file(inode)?;
            open_for_reading(&object)
                .and_then(|file| (self.before_link)(&file))
                .map_err(file_error("prepare", path))?;
        }
        fs::hard_link(&object, path).map_err(file_error("create", path))
    }
}
