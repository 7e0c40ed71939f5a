//! Creates files atomically: they appear complete or not at all. Build outputs need no sync and can have concurrent
//! writers, so this uses `tempfile` instead of `sys::FileReplacement`.

use anyhow::{Context, Result};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tempfile::NamedTempFile;

/// Creates an empty temporary file in the directory of `path`. The method `persist` renames the written file
/// to `path`. Without that call, the file is deleted when the value is dropped.
pub(crate) fn create_temporary_file(path: &Path, mode: u32) -> Result<NamedTempFile> {
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let create = || {
        let file = NamedTempFile::new_in(directory)?;
        fs::set_permissions(file.path(), Permissions::from_mode(mode))?;
        Ok::<_, std::io::Error>(file)
    };
    create().with_context(|| path.display().to_string())
}
