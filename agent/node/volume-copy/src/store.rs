//! The files of a copy, in format 1.
//!
//! ```text
//! info                which copy this is
//! info-backup         the same bytes as `info`
//! health              the time of the last verification, and the inodes that are damaged
//! inodes/SHARD        the metadata of up to 1024 inodes
//! objects/SHARD/ID    the content of an inode. Those that are not in `inodes` belong to a transfer that has not ended
//! pending/            changed blocks of objects, and new versions of files in `inodes`
//! journal             says that `pending` is complete, and how to apply it. Without a journal, `pending` means nothing
//! journal-spare       a file that the next small commit reuses for its journal
//! digests/ID          a cache of the hashes and checksums of the blocks of a large object
//! ```

mod health;
mod in_place;
mod inode_reader;
mod journal;
mod lock;
mod objects;
mod reader;
mod record;
mod verifier;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use prost::Message;
use sys::ignore_missing;

pub use self::health::{CopyHealth, now_seconds};
pub(crate) use self::in_place::{MAX_IN_PLACE_FILES, ReusableFiles};
pub(crate) use self::inode_reader::InodeReader;
pub(crate) use self::journal::{CommitJournal, ObjectPatch};
pub use self::lock::CopyLock;
pub(crate) use self::objects::{MAX_LISTING_BYTES, open_for_reading};
pub(crate) use self::reader::CopyReader;
use self::record::read_file;
pub(crate) use self::record::{InodeShard, ReadSource, decode_record, encode_record, shard_of};
pub use self::verifier::CopyVerifier;
use crate::error::{CopyError, Result, file_error};
use crate::inode_map::InodeSet;
use crate::protocol::CopyOrigin;

const FORMAT: u32 = 1;
/// `info` comes first, because an older agent does not update the backup.
const INFO_FILES: [&str; 2] = ["info", "info-backup"];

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
    /// True if each inode has a checksum of its content. An older agent drops the field when it changes the copy.
    #[prost(bool, tag = "5")]
    pub has_checksums: bool,
}

impl CopyInfo {
    pub(crate) fn new(origin: CopyOrigin, root: u64, changed_at: u64, has_checksums: bool) -> Self {
        Self { format: FORMAT, origin, root, changed_at, has_checksums }
    }

    /// A truncated record without a checksum can still be decoded, but lacks its last fields.
    fn is_usable(&self) -> bool {
        self.format == FORMAT && self.root != 0
    }
}

/// The directory of a copy. The caller ensures that only one thread changes it.
#[derive(Clone, Debug)]
pub struct CopyStore {
    pub(crate) path: PathBuf,
}

fn open_existing(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

pub(crate) fn open_for_writing(path: &Path) -> io::Result<File> {
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(path);
    match ignore_missing(open())? {
        Some(file) => Ok(file),
        None => sys::create_private_directory(path.parent().unwrap_or(path)).and_then(|()| open()),
    }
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

    /// Returns `None` if no transfer has been completed, and [`CopyError::Damaged`] if no copy of the info is usable.
    pub fn read_info(&self) -> Result<Option<CopyInfo>> {
        match self.read_journal()? {
            Some(journal) => Ok(Some(journal.info)),
            None => Ok(self.read_info_file(ReadSource::Cache)?.map(|(info, _)| info)),
        }
    }

    /// Returns the first usable copy of the info, also as the bytes of its file.
    fn read_info_file(&self, source: ReadSource) -> Result<Option<(CopyInfo, Vec<u8>)>> {
        let mut has_unusable_file = false;
        for name in INFO_FILES {
            let Some(file) = read_file(&self.path.join(name), source)? else { continue };
            match decode_record(&file.bytes).filter(CopyInfo::is_usable) {
                Some(info) => return Ok(Some((info, file.bytes))),
                None => has_unusable_file = true,
            }
        }
        if has_unusable_file { Err(self.damaged()) } else { Ok(None) }
    }

    /// Returns the info, and rewrites a copy of the info that is missing, damaged or outdated.
    fn repair_info(&self, source: ReadSource) -> Result<Option<CopyInfo>> {
        let Some((info, bytes)) = self.read_info_file(source)? else { return Ok(None) };
        for path in INFO_FILES.map(|name| self.path.join(name)) {
            if read_file(&path, source)?.is_none_or(|file| file.bytes != bytes) {
                // A full disk must not prevent a restore, which needs only one copy of the info.
                match sys::write_atomic(&path, &bytes) {
                    Ok(()) => tracing::info!(path = %path.display(), "rewrote info of copy"),
                    Err(error) => {
                        tracing::warn!(path = %path.display(), %error, "cannot rewrite info of copy")
                    }
                }
            }
        }
        Ok(Some(info))
    }

    /// If this is interrupted, the rest does not count as a copy.
    pub fn delete(&self) -> Result<()> {
        let delete = || {
            for name in ["info-backup", "info", "journal"] {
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

    pub(crate) fn digests_path(&self, id: u64) -> PathBuf {
        self.path.join(format!("digests/{id}"))
    }

    fn shard_path(&self, shard: u64) -> PathBuf {
        self.path.join(format!("inodes/{shard}"))
    }

    pub(crate) fn list_shards(&self) -> Result<Vec<u64>> {
        list_numbers(&self.path.join("inodes"))
    }

    /// A shard that does not exist is empty.
    pub(crate) fn read_shard(&self, shard: u64, source: ReadSource) -> Result<InodeShard> {
        Ok(InodeShard::decode(shard, &read_file(&self.shard_path(shard), source)?.unwrap_or_default()))
    }

    pub(crate) fn list_object_shards(&self) -> Result<Vec<u64>> {
        list_numbers(&self.path.join("objects"))
    }

    pub(crate) fn list_objects(&self, shard: u64) -> Result<Vec<u64>> {
        list_numbers(&self.path.join(format!("objects/{shard}")))
    }

    pub(crate) fn remove_other_objects(&self, kept_ids: &InodeSet) -> Result<()> {
        // The copy does not depend on these files, so their damage must not fail a transfer.
        for directory in ["digests", "pending"].map(|name| self.path.join(name)) {
            for id in list_numbers(&directory).into_iter().flatten().filter(|id| !kept_ids.contains(*id)) {
                let _ = fs::remove_file(directory.join(id.to_string()));
            }
        }
        for shard in self.list_object_shards()? {
            for id in self.list_objects(shard)?.into_iter().filter(|id| !kept_ids.contains(*id)) {
                let path = self.path.join(format!("objects/{shard}/{id}"));
                fs::remove_file(&path).map_err(file_error("delete", &path))?;
            }
            // This fails unless the directory is empty.
            let _ = fs::remove_dir(self.path.join(format!("objects/{shard}")));
        }
        Ok(())
    }

    pub(crate) fn remove_directory(&self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        sys::remove_tree(&path).map_err(file_error("delete", &path))
    }

    /// One `syncfs` is much faster than an `fsync` for each file.
    pub(crate) fn sync_file_system(&self) -> Result<()> {
        let directory = File::open(&self.path).map_err(file_error("open", &self.path))?;
        rustix::fs::syncfs(directory).map_err(file_error("write", &self.path))
    }
}
