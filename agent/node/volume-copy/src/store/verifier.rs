//! Reads a whole copy back from the disk, in parts, and records the damage.

use rustix::fs::FileType;

use super::CopyStore;
use super::health::now_seconds;
use super::objects::ObjectState;
use super::record::ReadSource;
use crate::block::{BLOCK_BYTES, block_count};
use crate::checksum::{PART_BLOCKS, PartialChecksum};
use crate::error::Result;
use crate::inode_map::InodeSet;
use crate::protocol::Inode;

/// Opening an object takes about as long as reading this many blocks.
const BLOCKS_PER_OPEN: u64 = 4;

/// The position of one verification. Transfers may change the copy between its parts.
#[derive(Default)]
pub struct CopyVerifier {
    /// In seconds since 1970. Set when the structure has been verified.
    started_at: Option<u64>,
    has_checksums: bool,
    next_shard: u64,
    next_id: u64,
    partly_read: Option<(Inode, PartialChecksum)>,
    /// The sum of the lengths of the files. It is known after the first part.
    pub total_bytes: u64,
    finished_bytes: u64,
}

impl CopyVerifier {
    pub fn verified_bytes(&self) -> u64 {
        let blocks = self.partly_read.as_ref().map_or(0, |(_, checksum)| checksum.next_block);
        self.finished_bytes + blocks * BLOCK_BYTES as u64
    }

    /// Returns true when the verification is finished, or if there is no copy. The caller locks the store during the
    /// call. The first part is the structure of the whole copy, and each later part is about 8 MiB of content.
    pub fn verify_next_part(&mut self, store: &CopyStore) -> Result<bool> {
        let source = if self.started_at.is_none() { ReadSource::Disk } else { ReadSource::Cache };
        if let Some(info) = store.recover(source)? {
            if self.started_at.is_none() {
                let started_at = now_seconds();
                let (damaged_ids, total_bytes) = verify_structure(store, info.root)?;
                store.record_damage(damaged_ids)?;
                self.total_bytes = total_bytes;
                (self.started_at, self.has_checksums) = (Some(started_at), info.has_checksums);
                return Ok(false);
            }
            if let Some(shard) =
                store.list_shards()?.into_iter().filter(|shard| *shard >= self.next_shard).min()
            {
                return self.verify_objects(store, shard).map(|()| false);
            }
            if self.has_checksums {
                store.update_health(|health| {
                    (health.verification_started_at, health.verified_at) =
                        (self.started_at, Some(now_seconds()));
                })?;
            }
        }
        *self = Self::default();
        Ok(true)
    }

    fn verify_objects(&mut self, store: &CopyStore, number: u64) -> Result<()> {
        let (shard, mut read_blocks) = (store.read_shard(number, ReadSource::Disk)?, 0);
        let mut damaged_ids = Vec::new();
        let inodes = shard.inodes.range(self.next_id..).map(|(_, inode)| inode);
        for inode in inodes.filter(|inode| inode.file_type() != FileType::Directory) {
            self.next_id = inode.id;
            if read_blocks >= PART_BLOCKS {
                return store.record_damage(damaged_ids);
            }
            match self.check_object(store, inode)? {
                ObjectState::Intact => {}
                ObjectState::Damaged => damaged_ids.push(inode.id),
                ObjectState::PartlyRead => return store.record_damage(damaged_ids),
            }
            self.finished_bytes += inode.size;
            read_blocks += BLOCKS_PER_OPEN + block_count(inode.size);
        }
        store.record_damage(damaged_ids)?;
        self.next_shard = number + 1;
        Ok(())
    }

    fn check_object(&mut self, store: &CopyStore, inode: &Inode) -> Result<ObjectState> {
        let mut checksum = match self.partly_read.take().filter(|(previous, _)| previous.id == inode.id) {
            Some((previous, checksum)) if previous == *inode => checksum,
            // A file that changes all the time would never be verified in parts.
            Some(_) if store.is_object_intact(inode)? => return Ok(ObjectState::Intact),
            Some(_) => return Ok(ObjectState::Damaged),
            None => PartialChecksum::default(),
        };
        let state = store.check_object_part(inode, &mut checksum)?;
        self.partly_read = (state == ObjectState::PartlyRead).then(|| (inode.clone(), checksum));
        Ok(state)
    }
}

/// Returns the directories whose listing is damaged, and the inodes that are listed but lost. Also returns the sum of
/// the lengths of the files.
fn verify_structure(store: &CopyStore, root: u64) -> Result<(Vec<u64>, u64)> {
    let mut total_bytes = 0;
    let (mut ids, mut listed_ids, mut damaged_ids) = (InodeSet::default(), InodeSet::default(), Vec::new());
    listed_ids.add(root);
    for shard in store.list_shards()? {
        for inode in store.read_shard(shard, ReadSource::Disk)?.inodes.into_values() {
            ids.add(inode.id);
            if inode.file_type() == FileType::Directory {
                match store.read_listing(&inode, ReadSource::Disk)? {
                    Some(listing) => listed_ids.extend(listing.ids),
                    None => damaged_ids.push(inode.id),
                }
            } else {
                total_bytes += inode.size;
            }
        }
    }
    damaged_ids.extend(listed_ids.ids().filter(|id| !ids.contains(*id)));
    Ok((damaged_ids, total_bytes))
}
