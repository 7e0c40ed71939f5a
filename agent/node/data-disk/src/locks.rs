//! Keeps the agent away from the data directory during a move. The kernel releases a lock when its process ends, so
//! the agent continues after a move that was killed.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use crate::error::{Result, file_error};

/// The lock files in the agent's run directory.
#[derive(Clone, Debug)]
pub struct DataLocks {
    run_dir: PathBuf,
}

impl DataLocks {
    pub fn new(run_dir: &Path) -> Self {
        Self { run_dir: run_dir.to_owned() }
    }

    /// Takes the lock for moving, mounting or unmounting the data, unless another process has it.
    pub fn try_lock_for_change(&self) -> Result<Option<File>> {
        self.try_lock("data-change.lock")
    }

    /// Takes the lock that the agent holds while it uses the data, unless another process has it.
    pub fn try_lock_for_use(&self) -> Result<Option<File>> {
        self.try_lock("data-use.lock")
    }

    /// The file in which the agent says why it waits for its data.
    pub fn wait_reason_file(&self) -> PathBuf {
        self.run_dir.join("data-wait-reason")
    }

    /// Returns why the agent waits for its data, if it does.
    pub fn read_wait_reason(&self) -> Option<String> {
        fs::read_to_string(self.wait_reason_file()).ok().filter(|reason| !reason.is_empty())
    }

    fn try_lock(&self, name: &str) -> Result<Option<File>> {
        let path = self.run_dir.join(name);
        let result = sys::create_private_directory(&self.run_dir);
        let file = result.and_then(|()| File::create(&path)).map_err(file_error("create", &path))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(file_error("lock", &path)(error)),
        }
    }
}
