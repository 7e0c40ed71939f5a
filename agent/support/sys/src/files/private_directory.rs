//! Creates directories for keys and users' data.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{fs, io};

/// Creates a directory and its missing parents with mode 0700. Existing directories keep their mode.
///
/// # Errors
/// The error of `mkdir`.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}
