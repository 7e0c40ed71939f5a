//! Reads inodes by their number, and keeps only their positions in memory.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::record::{ReadSource, read_file, split_inode, visit_inodes};
use super::{CopyStore, shard_of};
use crate::error::{Result, file_error, ignore_media_error};
use crate::inode_map::InodeMap;
use crate::protocol::Inode;

/// The copy must not change while a reader exists.
pub(crate) struct InodeReader<'a> {
    store: &'a CopyStore,
    source: ReadSource,
    indexed_shards: HashSet<u64>,
    /// The offset and the length of each intact inode in its shard.
    positions: InodeMap<(u32, u32)>,
    open_shard: Option<(u64, File)>,
}

impl<'a> InodeReader<'a> {
    pub(crate) fn new(store: &'a CopyStore, source: ReadSource) -> Self {
        let (indexed_shards, positions, open_shard) = Default::default();
        Self { store, source, indexed_shards, positions, open_shard }
    }

    /// Returns `None` if the inode is missing or damaged.
    pub(crate) fn find(&mut self, id: u64) -> Result<Option<Inode>> {
        let (shard, path) = (shard_of(id), self.store.shard_path(shard_of(id)));
        if self.indexed_shards.insert(shard) {
            visit_inodes(shard, &read_file(&path, self.source)?.unwrap_or_default().bytes, |inode, range| {
                self.positions.insert(inode.id, (range.start as u32, range.len() as u32));
            });
        }
        let Some((offset, length)) = self.positions.get(id) else { return Ok(None) };
        let mut read = || -> io::Result<Vec<u8>> {
            let file = match self.open_shard.take().filter(|(number, _)| *number == shard) {
                Some((_, file)) => file,
                None => File::open(&path)?,
            };
            let mut bytes = vec![0; length as usize];
            self.open_shard.insert((shard, file)).1.read_exact_at(&mut bytes, offset.into())?;
            Ok(bytes)
        };
        let bytes = ignore_media_error(read()).map_err(file_error("read", &path))?;
        Ok(bytes.and_then(|bytes| Some(split_inode(&bytes)?.0)).filter(|inode| inode.id == id))
    }

    /// Fails if the inode is missing or damaged.
    pub(crate) fn read(&mut self, id: u64) -> Result<Inode> {
        self.find(id)?.ok_or_else(|| self.store.damaged())
    }
}
