//! The files of a copy, in format 1.
//!
//! ```text
//! info                which copy this is
//! inodes/SHARD        the metadata of up to 1024 inodes
//! objects/SHARD/ID    the content of an inode. Those that are not in `inodes` belong to a transfer that has not ended
//! pending/            changed blocks of objects, and new versions of files in `inodes`
//! journal             says that `pending` is complete, and how to apply it
//! ```

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use prost::Message;
use sys::ignore_missing;

use crate::block::{ZERO_BLOCK, read_block, write_block};
use crate::error::{CopyError, Result, file_error};
use crate::protocol::{CopyOrigin, Inode, Listing};

const FORMAT: u32 = 1;

#[derive(Clone, PartialEq, Message)]
pub struct CopyInfo {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(message, required, tag = "2")]
    pub origin: CopyOrigin,
    #[prost(uint64, tag = "3")]
    pub(crate) root: u64,
    /// When the copy last changed, in seconds since 1970.
    #[prost(uint64, tag = "4")]
    pub changed_at: u64,
}

impl CopyInfo {
    pub(crate) fn new(origin: CopyOrigin, root: u64, changed_at: u64) -> Self {
        Self { format: FORMAT, origin, root, changed_at }
    }
}

/// The changes of an object that the previous copy has.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ObjectPatch {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    #[prost(uint64, repeated, tag = "3")]
    pub blocks: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CommitJournal {
    #[prost(message, required, tag = "1")]
    pub info: CopyInfo,
    #[prost(message, repeated, tag = "2")]
    pub patches: Vec<ObjectPatch>,
    #[prost(uint64, repeated, tag = "3")]
    pub shards: Vec<u64>,
}

#[derive(Clone, PartialEq, Message)]
struct InodeShard {
    #[prost(message, repeated, tag = "1")]
    inodes: Vec<Inode>,
}

/// Files of one directory usually have neighbouring numbers.
pub(crate) fn shard_of(id: u64) -> u64 {
    id >> 10
}

/// The directory of a copy. The caller ensures that only one thread changes it.
#[derive(Clone, Debug)]
pub struct CopyStore {
    pub(crate) path: PathBuf,
}

pub(crate) fn open_for_writing(path: &Path) -> io::Result<File> {
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(path);
    match ignore_missing(open())? {
        Some(file) => Ok(file),
        None => create_private_directory(path.parent().unwrap_or(path)).and_then(|()| open()),
    }
}

pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the numbers that are names in a directory.
fn list_numbers(directory: &Path) -> Result<Vec<u64>> {
    let list = || -> io::Result<Vec<u64>> {
        let mut numbers = Vec::new();
        for entry in ignore_missing(fs::read_dir(directory))?.into_iter().flatten() {
            numbers.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        Ok(numbers)
    };
    list().map_err(file_error("read", directory))
}

impl CopyStore {
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `None` if no transfer has been completed.
    pub fn read_info(&self) -> Result<Option<CopyInfo>> {
        let info = match self.read_message::<CommitJournal>(&self.path.join("journal"))? {
            Some(journal) => Some(journal.info),
            None => self.read_message::<CopyInfo>(&self.path.join("info"))?,
        };
        if info.as_ref().is_some_and(|info| info.format != FORMAT) { Err(self.damaged()) } else { Ok(info) }
    }

    /// Whether the pending changes may belong to a commit.
    pub(crate) fn has_journal(&self) -> bool {
        self.path.join("journal").try_exists().unwrap_or(true)
    }

    /// If this is interrupted, the rest does not count as a copy.
    pub fn delete(&self) -> Result<()> {
        let delete = || {
            for name in ["info", "journal"] {
                if ignore_missing(fs::remove_file(self.path.join(name)))?.is_some() {
                    File::open(&self.path)?.sync_all()?;
                }
            }
            sys::remove_tree(&self.path)
        };
        delete().map_err(file_error("delete", &self.path))
    }

    pub(crate) fn damaged(&self) -> CopyError {
        CopyError::Damaged(self.path.clone())
    }

    pub(crate) fn object_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("objects/{}/{id}", shard_of(id)))
    }

    pub(crate) fn patch_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("pending/{id}"))
    }

    fn shard_path(&self, shard: u64) -> PathBuf {
        self.path.join(format!("inodes/{shard}"))
    }

    fn pending_shard_path(&self, shard: u64) -> PathBuf {
        self.path.join(format!("pending/inodes-{shard}"))
    }

    fn read_message<M: Message + Default>(&self, path: &Path) -> Result<Option<M>> {
        let bytes = ignore_missing(fs::read(path)).map_err(file_error("read", path))?;
        bytes.map(|bytes| M::decode(&*bytes).map_err(|_| self.damaged())).transpose()
    }

    pub(crate) fn list_shards(&self) -> Result<Vec<u64>> {
        list_numbers(&self.path.join("inodes"))
    }

    pub(crate) fn read_shard(&self, shard: u64) -> Result<BTreeMap<u64, Inode>> {
        let inodes = self.read_message::<InodeShard>(&self.shard_path(shard))?.unwrap_or_default().inodes;
        Ok(inodes.into_iter().map(|inode| (inode.id, inode)).collect())
    }

    pub(crate) fn write_pending_shard(&self, shard: u64, inodes: Vec<Inode>) -> Result<()> {
        let path = self.pending_shard_path(shard);
        create_private_directory(&self.path.join("pending"))
            .and_then(|()| fs::write(&path, InodeShard { inodes }.encode_to_vec()))
            .map_err(file_error("write", &path))
    }

    pub(crate) fn decode_listing(&self, bytes: &[u8]) -> Result<Listing> {
        Listing::decode(bytes).map_err(|_| self.damaged())
    }

    /// Finishes a commit that was interrupted, and discards the changes of a transfer that was. New objects stay, so that
    /// the next transfer need not send them again.
    pub(crate) fn recover(&self) -> Result<Option<CopyInfo>> {
        let info = self.read_info()?;
        if let Some(journal) = self.read_message(&self.path.join("journal"))? {
            self.apply_journal(&journal)?;
        }
        self.remove_directory("pending")?;
        if info.is_none() {
            self.remove_directory("inodes")?;
        }
        Ok(info)
    }

    pub(crate) fn commit(&self, journal: &CommitJournal) -> Result<()> {
        self.write_journal(journal)?;
        self.apply_journal(journal)?;
        self.remove_directory("pending")
    }

    pub(crate) fn write_journal(&self, journal: &CommitJournal) -> Result<()> {
        self.sync_file_system()?;
        let path = self.path.join("journal");
        sys::write_atomic(&path, &journal.encode_to_vec()).map_err(file_error("write", &path))
    }

    /// Can be repeated after a power cut at any step.
    fn apply_journal(&self, journal: &CommitJournal) -> Result<()> {
        for patch in &journal.patches {
            self.apply_patch(patch).map_err(file_error("write", &self.object_path(patch.id)))?;
        }
        let replace_files = || {
            create_private_directory(&self.path.join("inodes"))?;
            for shard in &journal.shards {
                ignore_missing(fs::rename(self.pending_shard_path(*shard), self.shard_path(*shard)))?;
            }
            sys::write_atomic(&self.path.join("info"), &journal.info.encode_to_vec())
        };
        replace_files().map_err(file_error("write", &self.path))?;
        self.sync_file_system()?;
        fs::remove_file(self.path.join("journal"))
            .and_then(|()| File::open(&self.path)?.sync_all())
            .map_err(file_error("write", &self.path))
    }

    fn apply_patch(&self, patch: &ObjectPatch) -> io::Result<()> {
        let object = open_for_writing(&self.object_path(patch.id))?;
        if !patch.blocks.is_empty() {
            let (changes, mut block) = (File::open(self.patch_path(patch.id))?, ZERO_BLOCK);
            let mut write_back = sys::FileWriteBack::open(&self.object_path(patch.id))?;
            for index in &patch.blocks {
                let length = read_block(&changes, *index, &mut block)?;
                write_block(&object, *index, if block == ZERO_BLOCK { &[] } else { &block[..length] })?;
                write_back.add_bytes(length as u64);
            }
        }
        object.set_len(patch.size)
    }

    pub(crate) fn remove_other_objects(&self, kept_ids: &HashSet<u64>) -> Result<()> {
        let objects = self.path.join("objects");
        for shard in list_numbers(&objects)? {
            let directory = objects.join(shard.to_string());
            for id in list_numbers(&directory)?.into_iter().filter(|id| !kept_ids.contains(id)) {
                fs::remove_file(self.object_path(id)).map_err(file_error("delete", &self.object_path(id)))?;
            }
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(directory);
        }
        Ok(())
    }

    pub(crate) fn remove_directory(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        sys::remove_tree(&path).map_err(file_error("delete", &path))
    }

    /// One call is much faster than one for each file.
    pub(crate) fn sync_file_system(&self) -> Result<()> {
        let directory = File::open(&self.path).map_err(file_error("open", &self.path))?;
        rustix::fs::syncfs(directory).map_err(file_error("write", &self.path))
    }
}
