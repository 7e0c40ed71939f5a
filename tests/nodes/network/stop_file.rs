//! Ends clients that run in the background of a test.

use std::path::{Path, PathBuf};

/// Creates the file `stop` when it is dropped, so that clients that poll the file also end after a failed assertion.
pub struct StopFile(PathBuf);

impl StopFile {
    pub fn in_directory(directory: &Path) -> Self {
        Self(directory.join("stop"))
    }
}

impl Drop for StopFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::write(&self.0, "") {
            eprintln!("cannot create {}: {error}", self.0.display());
        }
    }
}
