//! Keeps transfers away from a copy that another process exports.

use std::fs::{File, TryLockError};

use super::CopyStore;
use crate::error::{CopyError, Result, file_error};

/// The lock is released when this value is dropped, or when its process ends.
pub struct CopyLock(File);

impl Drop for CopyLock {
    /// Closing the file may not release the lock: a child process has the same file open until it has started its program.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

impl CopyStore {
    /// Fails with [`CopyError::Locked`] while the copy is being received or exported. Works on a read-only disk.
    pub fn try_lock(&self) -> Result<CopyLock> {
        let directory = File::open(&self.path).map_err(file_error("open", &self.path))?;
        match directory.try_lock() {
            Ok(()) => Ok(CopyLock(directory)),
            Err(TryLockError::WouldBlock) => Err(CopyError::Locked(self.path.clone())),
            Err(TryLockError::Error(error)) => Err(file_error("lock", &self.path)(error)),
        }
    }
}
