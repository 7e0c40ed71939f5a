//! Receives the changes since the previous copy, and commits them together.

mod content;
mod digest_tables;
mod new_inodes;
mod prebuilt;

use std::collections::{BTreeSet, HashMap};

use disk_space::{DiskSpaceError, SpaceNeed, make_room_blocking, one_file};
use prost::Message;
use rustix::fs::FileType;

use self::content::PendingContent;
use self::new_inodes::NewInodes;
pub use self::prebuilt::PrebuiltDirectory;
use crate::block::block_count;
use crate::checksum::checksum_bytes;
use crate::error::{CopyError, Result, file_error};
use crate::inode_map::InodeSet;
use crate::protocol::{CopyChannel, CopyOrigin, Inode, Listing, SenderRequest, UNSETTLED_VERSION};
use crate::store::{
    CommitJournal, CopyInfo, CopyStore, CopyVerifier, MAX_IN_PLACE_FILES, MAX_LISTING_BYTES, ObjectPatch,
    ReadSource, ReusableFiles, now_seconds, shard_of,
};

/// Less than one batch of [`sys::WriteBack`]. Its waits consume write errors, which only `syncfs` reports again.
const MAX_IN_PLACE_BLOCKS: u64 = 64;

#[derive(Clone, Copy)]
struct ListingSummary {
    size: u64,
    checksum: Option<u64>,
}

struct PendingCopy<'a> {
    store: &'a CopyStore,
    previous_info: Option<CopyInfo>,
    previous_ids: InodeSet,
    /// True if only the changes since the sender's base are looked at. The commit then keeps the deleted inodes, which
    /// only the whole tree would show. The next commit removes them.
    has_base: bool,
    prebuilt: Option<&'a mut PrebuiltDirectory>,
    /// The inodes of the previous copy that an older agent has written.
    ids_without_checksum: InodeSet,
    damaged_ids: BTreeSet<u64>,
    damaged_shards: Vec<u64>,
    /// By the ID of each directory.
    listings: HashMap<u64, ListingSummary>,
    new_inodes: NewInodes<'a>,
    content: PendingContent<'a>,
    /// Set before the first write to `pending`.
    reusable_files: Option<ReusableFiles>,
}

/// Answers [`crate::PeerRequest::Copy`]. The sender is told about errors.
pub fn receive_copy(
    store: &CopyStore,
    origin: CopyOrigin,
    verifies_first: bool,
    channel: &mut CopyChannel,
) -> Result<()> {
    receive_transfer(store, origin, verifies_first, None, None, channel)
}

/// Like [`receive_copy`], and records the changes for [`PrebuiltDirectory::finish`].
pub fn receive_last_changes(
    store: &CopyStore,
    origin: CopyOrigin,
    base: Option<&[u8]>,
    prebuilt: &mut PrebuiltDirectory,
    channel: &mut CopyChannel,
) -> Result<()> {
    receive_transfer(store, origin, false, base, Some(prebuilt), channel)
}

fn receive_transfer(
    store: &CopyStore,
    origin: CopyOrigin,
    verifies_first: bool,
    base: Option<&[u8]>,
    prebuilt: Option<&mut PrebuiltDirectory>,
    channel: &mut CopyChannel,
) -> Result<()> {
    let receive = |origin| {
        sys::create_private_directory(&store.path).map_err(file_error("create", &store.path))?;
        let _lock = store.try_lock()?;
        if verifies_first {
            verify_with_keep_alives(store, channel)?;
        }
        let mut copy = PendingCopy::begin(store, base, prebuilt, channel)?;
        let result = copy.serve_requests(origin, channel);
        if let Err(error) = &result
            && !store.has_journal()
        {
            copy.discard(error)?;
        }
        result.and_then(|()| channel.reply(Vec::new()))
    };
    let result = receive(origin);
    channel.report_error(result)
}

fn verify_with_keep_alives(store: &CopyStore, channel: &mut CopyChannel) -> Result<()> {
    let mut verifier = CopyVerifier::default();
    loop {
        match verifier.verify_next_part(store) {
            Ok(false) => {
                channel.progress.total_bytes = Some(verifier.total_bytes);
                channel.progress.set(verifier.verified_bytes());
                channel.send_keep_alive()?;
            }
            // Without a usable info, the transfer compares all blocks anyway.
            Ok(true) | Err(CopyError::Damaged(_)) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}

impl<'a> PendingCopy<'a> {
    /// Tells the sender the versions in the previous copy, unless the sender knows them.
    fn begin(
        store: &'a CopyStore,
        base: Option<&[u8]>,
        prebuilt: Option<&'a mut PrebuiltDirectory>,
        channel: &mut CopyChannel,
    ) -> Result<Self> {
        let previous_info = match store.recover(ReadSource::Cache) {
            Err(CopyError::Damaged(_)) => None,
            info => info?,
        };
        let damaged_ids: BTreeSet<u64> = store.read_health_record()?.damaged_ids.into_iter().collect();
        let base_ids = match (&prebuilt, &previous_info, base) {
            (Some(prebuilt), Some(info), Some(base)) if damaged_ids.is_empty() => {
                prebuilt.list_inodes_of_base(info, base)
            }
            _ => None,
        };
        let mut copy = Self {
            store,
            previous_info,
            has_base: base_ids.is_some(),
            previous_ids: base_ids.unwrap_or_default(),
            prebuilt,
            ids_without_checksum: InodeSet::default(),
            damaged_ids,
            damaged_shards: Vec::new(),
            listings: HashMap::new(),
            new_inodes: NewInodes::new(store),
            content: PendingContent::new(store),
            reusable_files: None,
        };
        if copy.has_base {
            return channel.confirm_base().map(|()| copy);
        }
        for shard in BTreeSet::from_iter([store.list_shards()?, store.list_object_shards()?].concat()) {
            let versions = copy.load_shard(shard)?;
            if !versions.is_empty() {
                channel.reply(versions)?;
            }
        }
        channel.reply(Vec::new())?;
        Ok(copy)
    }

    /// Returns pairs of an ID and a version. The sender compares all blocks of an inode with an unsettled version.
    fn load_shard(&mut self, number: u64) -> Result<Vec<u64>> {
        let (shard, mut versions) = (self.store.read_shard(number, ReadSource::Cache)?, Vec::new());
        for inode in shard.inodes.values() {
            self.previous_ids.add(inode.id);
            self.record_type(inode);
            if inode.content_checksum.is_none() {
                self.ids_without_checksum.add(inode.id);
            }
            let is_trusted = self.previous_info.is_some()
                && inode.content_checksum.is_some()
                && !self.damaged_ids.contains(&inode.id);
            if is_trusted {
                self.content.tables.allow(inode);
            }
            versions.extend([inode.id, if is_trusted { inode.version } else { UNSETTLED_VERSION }]);
        }
        if shard.is_damaged {
            self.damaged_shards.push(number);
        }
        // The objects of lost inodes are probably intact, and need not be sent again.
        if shard.is_damaged || shard.inodes.is_empty() {
            let ids =
                self.store.list_objects(number)?.into_iter().filter(|id| !shard.inodes.contains_key(id));
            versions.extend(ids.flat_map(|id| [id, UNSETTLED_VERSION]));
        }
        Ok(versions)
    }

    /// Returns when a reply is due that ends the transfer.
    fn serve_requests(&mut self, origin: CopyOrigin, channel: &mut CopyChannel) -> Result<()> {
        // A write error is kept until the next request that has a reply, because the sender reads nothing before then.
        let mut write_result = Ok(());
        loop {
            let request = channel.read_request()?;
            if !matches!(request, SenderRequest::WriteBlock(_) | SenderRequest::WriteInode(_)) {
                std::mem::replace(&mut write_result, Ok(()))?;
            }
            match request {
                SenderRequest::WriteBlock(block) => {
                    let is_patch = self.previous_ids.contains(block.id);
                    write_result = write_result
                        .and_then(|()| self.prepare_writes())
                        .and_then(|()| self.content.write_block(&block, is_patch))
                }
                SenderRequest::WriteInode(inode) => {
                    self.record_type(&inode);
                    write_result = write_result.and_then(|()| self.new_inodes.insert(&inode));
                }
                SenderRequest::ReadHashes(query) => {
                    channel.reply(self.content.read_hashes(&query, origin.stable_seed())?)?
                }
                SenderRequest::CheckWrites(_) => {
                    self.check_free_space(&origin).and_then(|()| channel.reply(Vec::new()))?
                }
                SenderRequest::Commit(root) => return self.commit(origin, root),
                _ => return Err(CopyError::Protocol("a request that is not part of a transfer")),
            }
        }
    }

    fn record_type(&mut self, inode: &Inode) {
        if inode.file_type() == FileType::Directory {
            self.listings
                .insert(inode.id, ListingSummary { size: inode.size, checksum: inode.content_checksum });
        } else {
            self.listings.remove(&inode.id);
        }
    }

    fn check_free_space(&self, origin: &CopyOrigin) -> Result<()> {
        let path = &self.store.path;
        // The rest of the copy may never fit, so no deleted volume is erased for it here.
        let need = if origin.is_optional { SpaceNeed::Optional } else { SpaceNeed::Estimated };
        make_room_blocking(path, need(one_file(1))).map_err(|error| match error {
            DiskSpaceError::Full { path, .. } | DiskSpaceError::FewInodes { path, .. } => {
                CopyError::DiskFull(path)
            }
            DiskSpaceError::Measure { source, .. } => file_error("read", path)(source),
        })
    }

    fn prepare_writes(&mut self) -> Result<()> {
        if self.reusable_files.is_none() {
            self.reusable_files = Some(self.store.prepare_reuse()?);
        }
        Ok(())
    }

    /// After a failed write, the page cache may differ from the disk, so the next transfer must not reuse `pending`.
    fn discard(&self, error: &CopyError) -> Result<()> {
        self.store.remove_directory("pending")?;
        if error.is_lack_of_space() { self.store.remove_other_objects(&self.previous_ids) } else { Ok(()) }
    }

    /// Returns the inodes to keep, and the directories whose listing is damaged. Fails if an inode is missing. With a
    /// base, this reads only the new listings, and returns `None` because all inodes are kept.
    fn list_tree(&self, root: u64) -> Result<(Option<InodeSet>, Vec<u64>)> {
        let (mut ids, mut damaged_listings) = (InodeSet::default(), Vec::new());
        let mut pending_ids =
            if self.has_base { self.listings.keys().copied().collect() } else { vec![root] };
        while let Some(id) = pending_ids.pop() {
            let is_new = self.new_inodes.contains(id);
            let is_complete = is_new || (self.previous_ids.contains(id) && !self.content.is_patched(id));
            let summary = self.listings.get(&id).copied();
            if !is_complete || summary.map_or(id == root, |summary| summary.size > MAX_LISTING_BYTES) {
                return Err(CopyError::Protocol("an incomplete tree"));
            }
            if let (true, Some(ListingSummary { size, checksum })) = (ids.add(id), summary) {
                let checksum = if is_new { Some(self.content.checksum(id, size)?) } else { checksum };
                let bytes = self.content.read_bytes(id, size)?;
                match Listing::decode(&*bytes) {
                    Ok(listing) if checksum == Some(checksum_bytes(&bytes)) => {
                        pending_ids.extend(listing.ids)
                    }
                    _ => damaged_listings.push(id),
                }
            }
        }
        if self.has_base {
            return Ok((None, damaged_listings));
        }
        // Any inode may be below a damaged listing. The transfer that repairs the listing removes the unused inodes.
        if !damaged_listings.is_empty() {
            ids.extend(self.previous_ids.ids().chain(self.new_inodes.positions.ids()));
        }
        Ok((Some(ids), damaged_listings))
    }

    fn needs_commit(&self, origin: &CopyOrigin, root: u64) -> bool {
        let is_current = |info: &CopyInfo| {
            let CopyOrigin { volume, epoch, directory_id, .. } = &info.origin;
            (volume, *epoch, *directory_id, info.root)
                == (&origin.volume, origin.epoch, origin.directory_id, root)
                && info.has_checksums
                && info.origin.claim == origin.claim
        };
        let is_intact = self.damaged_ids.is_empty() && self.damaged_shards.is_empty();
        let is_unchanged = is_intact && self.new_inodes.positions.is_empty();
        origin.is_final || !is_unchanged || !self.previous_info.as_ref().is_some_and(is_current)
    }

    fn commit(&mut self, origin: CopyOrigin, root: u64) -> Result<()> {
        if !self.needs_commit(&origin, root) {
            return Ok(());
        }
        // Even a small transfer checks the free space, because many small transfers would fill the disk too.
        let written_blocks = self.content.written_blocks;
        if written_blocks > 0 {
            self.check_free_space(&origin)?;
        }
        let (kept_ids, mut damaged_ids) = self.list_tree(root)?;
        let is_kept = |id| kept_ids.as_ref().is_none_or(|ids| ids.contains(id));
        self.new_inodes.positions.retain(is_kept);
        let is_unchanged = |id| is_kept(id) && !self.new_inodes.contains(id);
        damaged_ids.extend(self.damaged_ids.iter().copied().filter(|id| is_unchanged(*id)));
        let has_checksums = !self.ids_without_checksum.ids().any(is_unchanged);
        let now = now_seconds();
        self.prepare_writes()?;
        let journal =
            self.prepare_journal(CopyInfo::new(origin, root, now, has_checksums), kept_ids.as_ref())?;
        // The journal has replaced these tables, and needs their memory.
        self.content = PendingContent::new(self.store);
        if let Some(prebuilt) = &mut self.prebuilt {
            prebuilt.record_commit(self.store, self.new_inodes.positions.ids(), &journal.info);
        }
        damaged_ids.extend(self.commit_journal(&journal, written_blocks)?);
        self.store.update_health(|health| {
            health.damaged_ids = damaged_ids;
            // After the clock was set back, the ctime of a changed object would look as if the object was verified.
            health.verification_started_at.take_if(|started_at| *started_at > now);
        })?;
        kept_ids.map_or(Ok(()), |ids| self.store.remove_other_objects(&ids))
    }

    /// Returns the inodes whose changes were lost to damage.
    fn commit_journal(&self, journal: &CommitJournal, written_blocks: u64) -> Result<Vec<u64>> {
        // A move finds the objects to check by their ctime, and a repair must not skip pages that look intact.
        let is_regular = self.previous_info.is_some()
            && !journal.info.origin.is_final
            && self.damaged_ids.is_empty()
            && self.damaged_shards.is_empty();
        let is_small = written_blocks <= MAX_IN_PLACE_BLOCKS
            && self.new_inodes.positions.len() <= MAX_IN_PLACE_FILES
            && self.store.list_small_pending().is_some();
        let Some(reusable) = self.reusable_files.as_ref().filter(|_| is_regular && is_small) else {
            return self.store.commit(journal);
        };
        let new_ids: Vec<u64> =
            self.new_inodes.positions.ids().filter(|id| !self.previous_ids.contains(*id)).collect();
        // An interrupted transfer may have written most blocks of a new object.
        for id in &new_ids {
            if block_count(self.store.read_object_size(*id)?) > MAX_IN_PLACE_BLOCKS {
                return self.store.commit(journal);
            }
        }
        self.store.commit_in_place(journal, &new_ids, reusable)
    }

    fn prepare_journal(&self, info: CopyInfo, kept_ids: Option<&InodeSet>) -> Result<CommitJournal> {
        let mut shards = BTreeSet::from_iter(self.damaged_shards.iter().copied());
        shards.extend(self.new_inodes.positions.ids().map(shard_of));
        if let Some(kept_ids) = kept_ids {
            shards.extend(self.previous_ids.ids().filter(|id| !kept_ids.contains(*id)).map(shard_of));
        }
        let mut journal = CommitJournal::new(info);
        let mut positions = self.new_inodes.positions.iter().peekable();
        for shard in shards {
            let mut inodes = self.store.read_shard(shard, ReadSource::Cache)?.inodes;
            inodes.retain(|id, _| kept_ids.is_none_or(|ids| ids.contains(*id)));
            while let Some((_, position)) = positions.next_if(|(id, _)| shard_of(*id) == shard) {
                let mut inode = self.new_inodes.read(position)?;
                let (id, size) = (inode.id, inode.size);
                inode.content_checksum = Some(self.content.checksum(id, size)?);
                if self.previous_ids.contains(id) {
                    journal.add_patch(&ObjectPatch {
                        id,
                        size,
                        blocks: self.content.list_patched_blocks(id, size),
                    });
                } else {
                    self.content.finish_new_object(id, size)?;
                }
                inodes.insert(id, inode);
            }
            journal.shards.push(shard);
            journal.shard_checksums.push(self.store.write_pending_shard(shard, &inodes)?);
        }
        Ok(journal)
    }
}
