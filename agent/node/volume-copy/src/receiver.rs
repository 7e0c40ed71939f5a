//! Receives the changes since the previous copy, and commits them together.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::time::SystemTime;

use prost::Message;
use rustix::fs::FileType;
use sys::ignore_missing;

use crate::block::{
    BLOCK_BYTES, SEGMENT_BLOCKS, ZERO_BLOCK, ZERO_BLOCK_HASH, block_count, find_data_block, hash_block,
    read_block, write_block,
};
use crate::error::{CopyError, Result, file_error};
use crate::protocol::{BlockData, CopyChannel, CopyOrigin, Inode, SegmentQuery, SenderRequest};
use crate::store::{
    CommitJournal, CopyInfo, CopyStore, ObjectPatch, create_private_directory, open_for_writing, shard_of,
};

/// A copy leaves free a tenth of the disk, or this much, so that it does not cause the eviction of pods.
const MAX_RESERVED_BYTES: u64 = 10 << 30;
/// A directory with several million files.
const MAX_LISTING_BYTES: u64 = 128 << 20;

struct PendingCopy<'a> {
    store: &'a CopyStore,
    previous_info: Option<CopyInfo>,
    previous_ids: HashSet<u64>,
    /// The size of the listing of each directory.
    directory_sizes: HashMap<u64, u64>,
    /// Encoded, which takes a third of the memory.
    new_inodes: BTreeMap<u64, Box<[u8]>>,
    patched_blocks: HashMap<u64, BTreeSet<u64>>,
    /// The file to which the last block was written, and the number of bytes since it was opened.
    open_file: Option<(u64, File, u64)>,
    write_back: sys::WriteBack,
}

/// Continues after [`CopyChannel::read_origin`]. The sender is told about errors.
pub fn receive_copy(store: &CopyStore, origin: CopyOrigin, channel: &mut CopyChannel) -> Result<()> {
    let result = PendingCopy::begin(store, channel).and_then(|mut copy| {
        let result = copy.serve_requests(origin, channel);
        if result.as_ref().is_err_and(CopyError::is_lack_of_space) && !store.has_journal() {
            copy.discard()?;
        }
        result
    });
    match &result {
        Ok(()) => channel.reply(Vec::new())?,
        Err(CopyError::Connection(_)) => {}
        Err(error) => channel.refuse(sys::format_error_chain(error))?,
    }
    result
}

impl<'a> PendingCopy<'a> {
    /// Tells the sender the versions in the previous copy.
    fn begin(store: &'a CopyStore, channel: &mut CopyChannel) -> Result<Self> {
        create_private_directory(&store.path).map_err(file_error("create", &store.path))?;
        let mut copy = Self {
            store,
            previous_info: store.recover()?,
            previous_ids: HashSet::new(),
            directory_sizes: HashMap::new(),
            new_inodes: BTreeMap::new(),
            patched_blocks: HashMap::new(),
            open_file: None,
            write_back: sys::WriteBack::default(),
        };
        for shard in store.list_shards()? {
            let inodes = store.read_shard(shard)?;
            copy.previous_ids.extend(inodes.keys());
            inodes.values().for_each(|inode| copy.record_type(inode));
            if !inodes.is_empty() {
                channel.reply(inodes.values().flat_map(|inode| [inode.id, inode.version]).collect())?;
            }
        }
        channel.reply(Vec::new())?;
        Ok(copy)
    }

    /// Returns when a reply is due that ends the transfer.
    fn serve_requests(&mut self, origin: CopyOrigin, channel: &mut CopyChannel) -> Result<()> {
        // The sender reads nothing until its next request with a reply.
        let mut write_result = Ok(());
        loop {
            let request = channel.read_request()?;
            if !matches!(request, SenderRequest::WriteBlock(_) | SenderRequest::WriteInode(_)) {
                std::mem::replace(&mut write_result, Ok(()))?;
            }
            match request {
                SenderRequest::WriteBlock(block) => {
                    write_result = write_result.and_then(|()| self.write_block(&block))
                }
                SenderRequest::WriteInode(inode) => {
                    self.record_type(&inode);
                    self.new_inodes.insert(inode.id, inode.encode_to_vec().into());
                }
                SenderRequest::ReadHashes(query) => channel.reply(self.read_hashes(&query)?)?,
                SenderRequest::CheckWrites(_) => {
                    self.check_free_space().and_then(|()| channel.reply(Vec::new()))?
                }
                SenderRequest::Commit(root) => return self.commit(origin, root),
                SenderRequest::Begin(_) => return Err(CopyError::Protocol("a second volume")),
            }
        }
    }

    fn record_type(&mut self, inode: &Inode) {
        if inode.file_type() == FileType::Directory {
            self.directory_sizes.insert(inode.id, inode.size);
        } else {
            self.directory_sizes.remove(&inode.id);
        }
    }

    fn check_free_space(&self) -> Result<()> {
        let path = &self.store.path;
        let disk = rustix::fs::statvfs(path).map_err(file_error("read", path))?;
        let reserved_bytes = (disk.f_blocks * disk.f_frsize / 10).min(MAX_RESERVED_BYTES);
        if disk.f_bavail * disk.f_frsize < reserved_bytes {
            Err(CopyError::DiskFull(path.clone()))
        } else {
            Ok(())
        }
    }

    fn discard(&self) -> Result<()> {
        self.store.remove_directory("pending")?;
        self.store.remove_other_objects(&self.previous_ids)
    }

    fn write_block(&mut self, BlockData { id, index, data }: &BlockData) -> Result<()> {
        if data.len() > BLOCK_BYTES {
            return Err(CopyError::Protocol("a block that is too long"));
        }
        let path = if self.previous_ids.contains(id) {
            self.patched_blocks.entry(*id).or_default().insert(*index);
            self.store.patch_path(*id)
        } else {
            self.store.object_path(*id)
        };
        let is_finished =
            |(open_id, _, bytes): &mut (u64, File, u64)| open_id != id || *bytes >= sys::BATCH_BYTES;
        if let Some((_, file, bytes)) = self.open_file.take_if(is_finished) {
            self.write_back.add_file(file, bytes);
        }
        let (_, file, bytes) = match &mut self.open_file {
            Some(open_file) => open_file,
            none => none.insert((*id, open_for_writing(&path).map_err(file_error("create", &path))?, 0)),
        };
        *bytes += data.len() as u64;
        write_block(file, *index, data).map_err(file_error("write", &path))
    }

    /// Reads blocks of an object as they would be after a commit. `visit` gets `None` for a hole.
    fn read_blocks(
        &self,
        id: u64,
        indexes: std::ops::Range<u64>,
        mut visit: impl FnMut(Option<&[u8; BLOCK_BYTES]>),
    ) -> Result<()> {
        let (path, patched_blocks) = (self.store.object_path(id), self.patched_blocks.get(&id));
        let read = || -> io::Result<()> {
            let object = ignore_missing(File::open(&path))?;
            let patch = patched_blocks.map(|_| File::open(self.store.patch_path(id))).transpose()?;
            let data_blocks = match &object {
                Some(object) => {
                    find_data_block(object, indexes.start)?..block_count(object.metadata()?.len())
                }
                None => 0..0,
            };
            let mut block = ZERO_BLOCK;
            for index in indexes {
                let is_patched = patched_blocks.is_some_and(|blocks| blocks.contains(&index));
                let file = if is_patched {
                    patch.as_ref()
                } else {
                    object.as_ref().filter(|_| data_blocks.contains(&index))
                };
                let length = file.map(|file| read_block(file, index, &mut block)).transpose()?;
                visit(length.map(|_| &block));
            }
            Ok(())
        };
        read().map_err(file_error("read", &path))
    }

    fn read_hashes(&self, &SegmentQuery { id, segment, seed }: &SegmentQuery) -> Result<Vec<u64>> {
        let (start, mut hashes) = (segment.saturating_mul(SEGMENT_BLOCKS), Vec::new());
        self.read_blocks(id, start..start.saturating_add(SEGMENT_BLOCKS), |block| {
            hashes.push(block.map_or(ZERO_BLOCK_HASH, |block| hash_block(seed, block)));
        })?;
        hashes.truncate(hashes.iter().rposition(|hash| *hash != ZERO_BLOCK_HASH).map_or(0, |last| last + 1));
        Ok(hashes)
    }

    /// Returns the inodes below `root`. Fails if one is missing.
    fn list_tree(&self, root: u64) -> Result<HashSet<u64>> {
        let (mut ids, mut pending_ids) = (HashSet::new(), vec![root]);
        while let Some(id) = pending_ids.pop() {
            let is_complete = self.new_inodes.contains_key(&id)
                || (self.previous_ids.contains(&id) && !self.patched_blocks.contains_key(&id));
            let size = self.directory_sizes.get(&id).copied();
            if !is_complete || size.map_or(id == root, |size| size > MAX_LISTING_BYTES) {
                return Err(CopyError::Protocol("an incomplete tree"));
            }
            if let (true, Some(size)) = (ids.insert(id), size) {
                let mut bytes = Vec::new();
                self.read_blocks(id, 0..block_count(size), |block| {
                    bytes.extend_from_slice(block.unwrap_or(&ZERO_BLOCK))
                })?;
                pending_ids.extend(self.store.decode_listing(&bytes[..size as usize])?.ids);
            }
        }
        Ok(ids)
    }

    fn commit(&mut self, origin: CopyOrigin, root: u64) -> Result<()> {
        let is_same_tree =
            self.previous_info.as_ref().is_some_and(|info| info.origin == origin && info.root == root);
        if is_same_tree && self.new_inodes.is_empty() {
            return Ok(());
        }
        // Many small copies would fill the disk too.
        if self.open_file.is_some() {
            self.check_free_space()?;
        }
        let kept_ids = self.list_tree(root)?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let journal = self.prepare_journal(CopyInfo::new(origin, root, now), &kept_ids)?;
        self.store.commit(&journal)?;
        self.store.remove_other_objects(&kept_ids)
    }

    fn prepare_journal(&mut self, info: CopyInfo, kept_ids: &HashSet<u64>) -> Result<CommitJournal> {
        self.new_inodes.retain(|id, _| kept_ids.contains(id));
        let changed_ids = self.previous_ids.difference(kept_ids).chain(self.new_inodes.keys());
        let shards: BTreeSet<u64> = changed_ids.map(|id| shard_of(*id)).collect();
        let mut patches = Vec::new();
        for shard in &shards {
            let mut inodes = self.store.read_shard(*shard)?;
            inodes.retain(|id, _| kept_ids.contains(id));
            while let Some(entry) =
                self.new_inodes.first_entry().filter(|entry| shard_of(*entry.key()) == *shard)
            {
                let inode = Inode::decode(&*entry.remove()).map_err(|_| self.store.damaged())?;
                let (id, size) = (inode.id, inode.size);
                if self.previous_ids.contains(&id) {
                    let blocks = self.patched_blocks.remove(&id).unwrap_or_default();
                    patches.push(ObjectPatch {
                        id,
                        size,
                        blocks: blocks.range(..block_count(size)).copied().collect(),
                    });
                } else {
                    let path = self.store.object_path(id);
                    open_for_writing(&path)
                        .and_then(|file| file.set_len(size))
                        .map_err(file_error("write", &path))?;
                }
                inodes.insert(id, inode);
            }
            self.store.write_pending_shard(*shard, inodes.into_values().collect())?;
        }
        Ok(CommitJournal { info, patches, shards: shards.into_iter().collect() })
    }
}
