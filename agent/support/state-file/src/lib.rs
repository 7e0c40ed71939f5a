//! State files that are replaced atomically: after a power cut they have either the old or the new content.
//!
//! [`protected_file`] adds a checksum, and a second copy from which a damaged file is repaired.

pub mod protected_file;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use sys::{FileReplacement, ReplaceFileError};

#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is not a valid state file", path.display())]
    InvalidContent {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

/// Replaces the content of a file through one with the extension `new`, and creates its directory.
/// `mode` contains the permission bits of the file.
pub fn write_atomically(path: &Path, content: &[u8], mode: u32) -> Result<(), StateFileError> {
    replace_through(path, &path.with_extension("new"), content, mode)
}

/// Like [`write_atomically`], with another temporary file in the same directory.
pub(crate) fn replace_through(
    path: &Path,
    temporary_path: &Path,
    content: &[u8],
    mode: u32,
) -> Result<(), StateFileError> {
    let directory = path.parent().unwrap_or(Path::new("."));
    fs::create_dir_all(directory).map_err(|source| StateFileError::Io {
        action: "create directory",
        path: directory.to_owned(),
        source,
    })?;
    let result = FileReplacement::new(path, temporary_path).with_mode(mode).write(content);
    result.map_err(|ReplaceFileError { action, path, source }| StateFileError::Io { action, path, source })
}

/// Stores a value as JSON with [`write_atomically`].
pub fn save_json<T: Serialize>(path: &Path, value: &T, mode: u32) -> Result<(), StateFileError> {
    let content = serde_json::to_vec_pretty(value)
        .map_err(|source| StateFileError::InvalidContent { path: path.to_owned(), source })?;
    write_atomically(path, &content, mode)
}

/// Reads a value that [`save_json`] stored. Returns `None` if the file does not exist.
pub fn load_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateFileError> {
    let read_error = |source| StateFileError::Io { action: "read", path: path.to_owned(), source };
    let Some(content) = sys::ignore_missing(fs::read(path)).map_err(read_error)? else { return Ok(None) };
    serde_json::from_slice(&content)
        .map(Some)
        .map_err(|source| StateFileError::InvalidContent { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn saved_value_is_loaded_and_file_has_the_requested_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sub/node.json");
        assert_eq!(load_json::<String>(&path).unwrap(), None);
        save_json(&path, &"one", 0o600).unwrap();
        save_json(&path, &"two", 0o600).unwrap();
        assert_eq!(load_json::<String>(&path).unwrap().as_deref(), Some("two"));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!path.with_extension("new").exists());
    }

    #[test]
    fn failed_write_keeps_the_old_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.json");
        save_json(&path, &"old", 0o600).unwrap();
        // A directory at the path of the temporary file makes the write fail.
        fs::create_dir(path.with_extension("new")).unwrap();
        assert!(save_json(&path, &"new", 0o600).is_err());
        assert_eq!(load_json::<String>(&path).unwrap().as_deref(), Some("old"));
    }

    #[test]
    fn error_for_truncated_json_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.json");
        fs::write(&path, b"{\"name\": ").unwrap();
        assert!(load_json::<serde_json::Value>(&path).unwrap_err().to_string().contains("node.json"));
    }
}
