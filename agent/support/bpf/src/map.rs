//! Tables that a program and the process that loaded it share.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::thread::sleep;
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;

use crate::syscall::{call_bpf, open_with_bpf};

// From linux/bpf.h.
const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_int = 2;
const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_MAP_TYPE_HASH: u32 = 1;
const BPF_MAP_TYPE_LRU_HASH: u32 = 9;
const BPF_F_NO_PREALLOC: u32 = 1;

/// Since Linux 6.1, new entries come from a small cache that an interrupt fills again. Until then, an update fails with
/// `ENOMEM` although memory is free. This is the longest time between two timer interrupts.
const REFILL_DELAY: Duration = Duration::from_millis(10);
const MAX_REFILL_WAITS: usize = 3;

/// What happens when a map is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MapKind {
    /// It accepts no more entries. Only the entries that it has need memory.
    Limited,
    /// New entries replace those that were not used for the longest time.
    LeastRecentlyUsed,
}

/// The first fields of `union bpf_attr` for `BPF_MAP_CREATE`.
#[repr(C)]
struct CreateAttributes {
    map_type: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    flags: u32,
}

/// The fields of `union bpf_attr` for access to an entry.
#[repr(C)]
struct EntryAttributes {
    map: RawFd,
    padding: u32,
    key: u64,
    value: u64,
    flags: u64,
}

/// A hash table whose keys and values consist of this number of 32-bit words.
#[derive(Debug)]
pub struct Map<const KEY_WORDS: usize, const VALUE_WORDS: usize>(OwnedFd);

impl<const KEY_WORDS: usize, const VALUE_WORDS: usize> Map<KEY_WORDS, VALUE_WORDS> {
    pub fn create(kind: MapKind, max_entries: u32) -> io::Result<Self> {
        let (map_type, flags) = match kind {
            MapKind::Limited => (BPF_MAP_TYPE_HASH, BPF_F_NO_PREALLOC),
            MapKind::LeastRecentlyUsed => (BPF_MAP_TYPE_LRU_HASH, 0),
        };
        let size = |words: usize| u32::try_from(words * size_of::<u32>()).map_err(io::Error::other);
        let attributes = CreateAttributes {
            map_type,
            key_size: size(KEY_WORDS)?,
            value_size: size(VALUE_WORDS)?,
            max_entries,
            flags,
        };
        Ok(Self(open_with_bpf(BPF_MAP_CREATE, &attributes)?))
    }

    /// Adds an entry or replaces it as a whole. A program that runs meanwhile finds the old or the new one.
    pub fn insert(&self, key: &[u32; KEY_WORDS], value: &[u32; VALUE_WORDS]) -> io::Result<()> {
        let update = || call_bpf(BPF_MAP_UPDATE_ELEM, &self.entry_attributes(key, value.as_ptr() as u64));
        for _ in 0..MAX_REFILL_WAITS {
            match update() {
                Err(error) if error.raw_os_error() == Some(Errno::ENOMEM as i32) => sleep(REFILL_DELAY),
                result => return result.map(drop),
            }
        }
        update().map(drop)
    }

    /// Removes an entry. It is not an error if it does not exist.
    pub fn remove(&self, key: &[u32; KEY_WORDS]) -> io::Result<()> {
        match call_bpf(BPF_MAP_DELETE_ELEM, &self.entry_attributes(key, 0)) {
            Err(error) if error.raw_os_error() != Some(Errno::ENOENT as i32) => Err(error),
            _ => Ok(()),
        }
    }

    fn entry_attributes(&self, key: &[u32; KEY_WORDS], value: u64) -> EntryAttributes {
        EntryAttributes { map: self.0.as_raw_fd(), padding: 0, key: key.as_ptr() as u64, value, flags: 0 }
    }
}

impl<const KEY_WORDS: usize, const VALUE_WORDS: usize> AsFd for Map<KEY_WORDS, VALUE_WORDS> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
