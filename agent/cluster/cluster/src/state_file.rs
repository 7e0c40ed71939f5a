//! State files that are replaced atomically: after a power cut they have either the old or the new content.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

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

/// Replaces the content of a file: writes a temporary file, syncs it, renames it and syncs the directory.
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
    let io_error = |action, path: &Path| {
        let path = path.to_owned();
        move |source| StateFileError::Io { action, path, source }
    };
    fs::create_dir_all(directory).map_err(io_error("create directory", directory))?;
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(temporary_path)
        .map_err(io_error("create", temporary_path))?;
    let result = file.write_all(content).and_then(|()| file.sync_all());
    if let Err(source) = result {
        // On a full disk, the temporary file would use the last free bytes.
        let _ = fs::remove_file(temporary_path);
        return Err(StateFileError::Io { action: "write", path: temporary_path.to_owned(), source });
    }
    fs::rename(temporary_path, path).map_err(io_error("replace", path))?;
    File::open(directory).and_then(|f| f.sync_all()).map_err(io_error("sync directory", directory))
}

/// Stores a value as JSON with [`write_atomically`].
pub fn save_json<T: Serialize>(path: &Path, value: &T, mode: u32) -> Result<(), StateFileError> {
    let content = serde_json::to_vec_pretty(value)
        .map_err(|source| StateFileError::InvalidContent { path: path.to_owned(), source })?;
    write_atomically(path, &content, mode)
}

/// Reads a value that [`save_json`] stored. Returns `None` if the file does not exist.
pub fn load_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, StateFileError> {
    let content = match fs::read(path) {
        Ok(content) => content,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StateFileError::Io { action: "read", path: path.to_owned(), source }),
    };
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
