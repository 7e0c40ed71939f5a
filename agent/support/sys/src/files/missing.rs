//! Treats a file or directory that does not exist as a normal case.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Returns `None` instead of the error that a file does not exist.
///
/// # Errors
/// Any other error of `result`.
pub fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the paths in a directory, sorted by name. A directory that is missing or cannot be read has no paths.
pub fn list_directory(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_error_of_a_missing_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        assert_eq!(ignore_missing(fs::read(&file)).unwrap(), None);
        fs::write(&file, "a").unwrap();
        assert_eq!(ignore_missing(fs::read(&file)).unwrap(), Some(b"a".to_vec()));
        assert!(ignore_missing(fs::read(dir.path())).is_err());
    }

    #[test]
    fn paths_are_sorted_and_a_missing_directory_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        for name in ["b", "c", "a"] {
            fs::write(path(name), "").unwrap();
        }
        assert_eq!(list_directory(dir.path()), ["a", "b", "c"].map(path));
        assert!(list_directory(&path("missing")).is_empty());
    }
}
