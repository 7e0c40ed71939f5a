//! Writes unpacked, downloaded and uploaded files to disk while more data follows.
//!
//! The kernel would otherwise collect hundreds of megabytes in memory and then write all of them. A sync of the
//! cluster's state can have to wait for that, and an SD card writes about 10 MB per second.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::libc;

/// One batch is written to disk while the next one is unpacked, so at most twice as much waits for the disk.
pub const BATCH_BYTES: u64 = 4 << 20;
/// Files stay open until they are written. Two batches have to fit into the usual limit of 1024 open files.
const MAX_BATCH_FILES: usize = 200;

/// Files that are not on disk yet.
#[derive(Default)]
pub struct WriteBack {
    /// The current batch. A large file can be in several batches.
    unpacked_files: Vec<File>,
    unpacked_bytes: u64,
    /// The previous batch, which the kernel writes to disk.
    writing_files: Vec<File>,
}

impl WriteBack {
    /// Adds a file to which `new_bytes` were written. Waits if the disk is slower than the caller.
    pub fn add_file(&mut self, file: File, new_bytes: u64) {
        if new_bytes == 0 {
            return;
        }
        self.unpacked_files.push(file);
        self.unpacked_bytes += new_bytes;
        if self.unpacked_bytes < BATCH_BYTES && self.unpacked_files.len() < MAX_BATCH_FILES {
            return;
        }
        for file in self.writing_files.drain(..) {
            sync_file_range(&file, libc::SYNC_FILE_RANGE_WAIT_BEFORE);
        }
        for file in &self.unpacked_files {
            sync_file_range(file, libc::SYNC_FILE_RANGE_WRITE);
        }
        std::mem::swap(&mut self.unpacked_files, &mut self.writing_files);
        self.unpacked_bytes = 0;
    }
}

/// Writes one large file to disk in batches while data is appended to it.
#[derive(Debug)]
pub struct FileWriteBack {
    /// Opened only for this: the kernel reports a disk error once per opened file, and the writer's own sync has to
    /// get it.
    file: File,
    /// The number of bytes since the last batch.
    new_bytes: u64,
}

impl FileWriteBack {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, new_bytes: 0 })
    }

    /// Call this after `new_bytes` were appended to the file. Waits if the disk is slower than the caller.
    pub fn add_bytes(&mut self, new_bytes: u64) {
        self.new_bytes += new_bytes;
        if self.new_bytes >= BATCH_BYTES {
            // This waits for the previous batch first.
            sync_file_range(&self.file, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE);
            self.new_bytes = 0;
        }
    }
}

/// Writes the dirty pages of a file, without flushing the disk's cache. The next change of a page makes it dirty again,
/// and updates the times of the file even if it is made through a memory mapping.
pub fn write_dirty_pages(file: &File) -> io::Result<()> {
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    if sync_file_range(file, flags) { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Starts to write a file to disk, or waits until what was started is written. Returns whether that has succeeded.
/// Writers can ignore errors, because the sync of the whole file or layer reports them.
#[allow(unsafe_code)]
fn sync_file_range(file: &File, flags: libc::c_uint) -> bool {
    // SAFETY: the file is open, and the call gets no pointers. A length of 0 means the whole file.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) == 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_open_files_is_limited() {
        let file = tempfile::tempfile().unwrap();
        let mut write_back = WriteBack::default();
        for _ in 0..MAX_BATCH_FILES * 5 {
            write_back.add_file(file.try_clone().unwrap(), 1);
            let open_files = write_back.unpacked_files.len() + write_back.writing_files.len();
            assert!(open_files <= 2 * MAX_BATCH_FILES, "{open_files}");
        }
        write_back.add_file(file.try_clone().unwrap(), BATCH_BYTES);
        assert_eq!((write_back.unpacked_files.len(), write_back.writing_files.len()), (0, 1));
    }
}
