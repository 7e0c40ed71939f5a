//! Keeps the inodes of a transfer until its commit. A large transfer has them in a file without a name.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use crate::error::{Result, file_error};
use crate::inode_map::InodeMap;
use crate::protocol::Inode;
use crate::store::{CopyStore, decode_record, encode_record, open_for_writing};

/// About 20,000 inodes, so that a usual transfer writes nothing more to the card.
const MAX_BUFFER_BYTES: usize = if cfg!(test) { 1000 } else { 1000 << 10 };
/// Enough for the longest message.
const LENGTH_BITS: u32 = 23;

pub(super) struct NewInodes<'a> {
    store: &'a CopyStore,
    /// The offset of each record, followed by the bits of its length.
    pub positions: InodeMap<u64>,
    file: Option<File>,
    file_bytes: u64,
    /// The records after those in the file.
    buffer: Vec<u8>,
}

impl<'a> NewInodes<'a> {
    pub(super) fn new(store: &'a CopyStore) -> Self {
        Self { store, positions: InodeMap::default(), file: None, file_bytes: 0, buffer: Vec::new() }
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.positions.contains(id)
    }

    pub(super) fn insert(&mut self, inode: &Inode) -> Result<()> {
        let (record, offset) = (encode_record(inode), self.file_bytes + self.buffer.len() as u64);
        self.positions.insert(inode.id, offset << LENGTH_BITS | record.len() as u64);
        self.buffer.extend(record);
        if self.buffer.len() > MAX_BUFFER_BYTES {
            let path = self.store.path.join("pending/new-inodes");
            let create = || open_for_writing(&path).and_then(|file| fs::remove_file(&path).map(|()| file));
            let file = self.file.take().map_or_else(create, Ok);
            file.and_then(|file| self.file.insert(file).write_all_at(&self.buffer, self.file_bytes))
                .map_err(file_error("write", &path))?;
            self.file_bytes += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }

    pub(super) fn read(&self, position: u64) -> Result<Inode> {
        let (offset, length) = (position >> LENGTH_BITS, (position % (1 << LENGTH_BITS)) as usize);
        let mut record = vec![0; length];
        match self.file.as_ref().filter(|_| offset < self.file_bytes) {
            Some(file) => {
                file.read_exact_at(&mut record, offset).map_err(file_error("read", &self.store.path))?
            }
            None => record.copy_from_slice(&self.buffer[(offset - self.file_bytes) as usize..][..length]),
        }
        decode_record(&record).ok_or_else(|| self.store.damaged())
    }
}
