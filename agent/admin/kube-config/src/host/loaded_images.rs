//! Records which of the card's container images are in the data directory.

use std::path::Path;

use anyhow::Result;

use super::files::{STATE_DIRECTORY, remove_file, replace_file};

const RECORD_FILE: &str = "loaded-images";

/// Returns the checksums of the archives that were loaded, or an empty text.
pub(crate) fn read_checksums(root: &Path) -> String {
    std::fs::read_to_string(root.join(STATE_DIRECTORY).join(RECORD_FILE)).unwrap_or_default()
}

pub(crate) fn write_checksums(root: &Path, checksums: &str) -> Result<()> {
    replace_file(&root.join(STATE_DIRECTORY).join(RECORD_FILE), checksums.as_bytes(), 0o600)
}

/// Makes the next boot load the archives again.
pub(crate) fn forget(root: &Path) -> Result<()> {
    remove_file(&root.join(STATE_DIRECTORY).join(RECORD_FILE))
}
