//! Commits a small transfer by overwriting the files of the previous commit.
//!
//! Creating or deleting a file changes about five blocks of metadata, which ext4 writes twice for each `syncfs`. So a small
//! commit keeps `pending` and the journal's file for the next commit, and syncs single files. The journal and `pending` have
//! the same meaning as in a large commit, so an agent of any version finishes the commit after a power cut.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::ignore_missing;
use twox_hash::XxHash3_64;

use super::journal::{CommitJournal, ObjectPatch};
use super::record::{encode_record, overwrite_file};
use super::{CopyStore, INFO_FILES, open_existing, open_for_reading, open_for_writing};
use crate::block::{BLOCK_BYTES, ZERO_BLOCK, block_offset, read_block, write_block, write_changed_pages};
use crate::error::{Result, file_error};

/// Each sync flushes the card, so one `syncfs` is faster for more files.
pub(crate) const MAX_IN_PLACE_FILES: usize = 16;
/// The disk space that `pending` may keep between transfers.
const MAX_KEPT_BYTES: u64 = 512 << 10;
const SPARE_JOURNAL: &str = "journal-spare";

/// The files in `pending` whose names are on the disk.
pub(crate) struct ReusableFiles(BTreeSet<PathBuf>);

/// Does not wait for the times of a regular file, which would cost a transaction of ext4.
fn sync_path(path: &Path) -> io::Result<()> {
    #[cfg(test)]
    crate::tests::power_cuts::observe_sync(path);
    let file = File::open(path)?;
    if file.metadata()?.is_dir() { file.sync_all() } else { file.sync_data() }
}

impl CopyStore {
    /// Returns `None` if `pending` is missing, unreadable, or too large to keep.
    pub(crate) fn list_small_pending(&self) -> Option<BTreeSet<PathBuf>> {
        let (mut paths, mut bytes) = (BTreeSet::new(), 0);
        for entry in fs::read_dir(self.path.join("pending")).ok()?.take(MAX_IN_PLACE_FILES + 1) {
            let entry = entry.ok()?;
            bytes += entry.metadata().ok()?.blocks() * 512;
            paths.insert(entry.path());
        }
        (paths.len() <= MAX_IN_PLACE_FILES && bytes <= MAX_KEPT_BYTES).then_some(paths)
    }

    /// Call this before a transfer writes to `pending`. If an agent was killed before the last sync of its commit, a power
    /// cut could otherwise bring back that commit's journal, which would apply the blocks of the new transfer.
    pub(crate) fn prepare_reuse(&self) -> Result<ReusableFiles> {
        sync_path(&self.path)
            .and_then(|()| ignore_missing(sync_path(&self.path.join("pending"))))
            .map_err(file_error("write", &self.path))?;
        Ok(ReusableFiles(self.list_small_pending().unwrap_or_default()))
    }

    /// Like [`Self::commit`]. `new_ids` are the objects that the previous copy lacks.
    pub(crate) fn commit_in_place(
        &self,
        journal: &CommitJournal,
        new_ids: &[u64],
        reusable: &ReusableFiles,
    ) -> Result<Vec<u64>> {
        let (path, spare_path) = (self.path.join("journal"), self.path.join(SPARE_JOURNAL));
        let rename = |source: &Path, target: &Path| {
            fs::rename(source, target)
                .and_then(|()| sync_path(&self.path))
                .map_err(file_error("write", &path))
        };
        if let Err(error) = self.sync_transfer(journal, new_ids, reusable) {
            // The file may be on a bad sector, which would make each later commit fail too.
            let _ = fs::remove_file(&spare_path);
            return Err(file_error("write", &self.path)(error));
        }
        rename(&spare_path, &path)?;
        if let Err(error) = self.apply_in_place(journal) {
            tracing::debug!(path = %self.path.display(), %error, "cannot overwrite files of copy, replacing them");
            return self.finish_commit(journal);
        }
        rename(&path, &spare_path).map(|()| Vec::new())
    }

    /// Writes the spare journal and everything that it refers to to the disk.
    fn sync_transfer(
        &self,
        journal: &CommitJournal,
        new_ids: &[u64],
        reusable: &ReusableFiles,
    ) -> io::Result<()> {
        let spare_path = self.path.join(SPARE_JOURNAL);
        overwrite_file(&open_for_writing(&spare_path)?, &encode_record(journal))?;
        let patches = journal.list_patches().filter(|patch| !patch.blocks.is_empty());
        let mut paths: Vec<PathBuf> = patches.map(|patch| self.patch_path(patch.id)).collect();
        paths.extend(journal.shards.iter().map(|shard| self.pending_shard_path(*shard)));
        paths.extend(new_ids.iter().map(|id| self.object_path(*id)));
        let new_paths = paths.iter().filter(|path| !reusable.0.contains(*path));
        let directories: BTreeSet<&Path> = new_paths
            .flat_map(|path| path.ancestors().skip(1).take_while(|parent| parent.starts_with(&self.path)))
            .collect();
        let files = paths.iter().chain([&spare_path]).map(PathBuf::as_path);
        // This allocates the blocks of all files, so that one transaction of ext4 serves all syncs.
        files.clone().try_for_each(|path| sys::write_dirty_pages(&File::open(path)?))?;
        files.chain(directories).try_for_each(sync_path)
    }

    /// Fails if a file is missing or damaged.
    fn apply_in_place(&self, journal: &CommitJournal) -> io::Result<()> {
        let mut paths = Vec::new();
        for patch in journal.list_patches() {
            self.overwrite_object(&patch)?;
            paths.push(self.object_path(patch.id));
        }
        for (shard, checksum) in journal.shards.iter().zip(&journal.shard_checksums) {
            let mut bytes = Vec::new();
            io::copy(&mut open_for_reading(&self.pending_shard_path(*shard))?, &mut bytes)?;
            if XxHash3_64::oneshot(&bytes) != *checksum {
                return Err(io::ErrorKind::InvalidData.into());
            }
            overwrite_file(&open_existing(&self.shard_path(*shard))?, &bytes)?;
            paths.push(self.shard_path(*shard));
        }
        // The two files are synced one after the other, so that a power cut tears at most one.
        for path in INFO_FILES.map(|name| self.path.join(name)) {
            overwrite_file(&open_existing(&path)?, &encode_record(&journal.info))?;
            sync_path(&path)?;
        }
        paths.iter().try_for_each(|path| sync_path(path))
    }

    fn overwrite_object(&self, patch: &ObjectPatch) -> io::Result<()> {
        let (object, mut block) = (open_existing(&self.object_path(patch.id))?, ZERO_BLOCK);
        for &index in &patch.blocks {
            read_block(&open_for_reading(&self.patch_path(patch.id))?, index, &mut block)?;
            let length = patch.size.saturating_sub(block_offset(index)).min(BLOCK_BYTES as u64);
            if block == ZERO_BLOCK {
                write_block(&object, index, &[])?;
            } else {
                write_changed_pages(&object, index, &block[..length as usize])?;
            }
        }
        if object.metadata()?.len() != patch.size {
            object.set_len(patch.size)?;
        }
        sys::write_dirty_pages(&object)
    }
}
