//! Replaces files atomically: writes a temporary file, syncs it, renames it and syncs the directory. After a power
//! cut, a file has either the old or the new content.
//!
//! The crate `tempfile` is not used, because its names are random: each power cut would leave another file behind,
//! and some data directories have fixed names for their temporary files.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::files::missing::ignore_missing;

/// Replaces a file through one with the extension `tmp`.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    Ok(FileReplacement::new(path, &path.with_extension("tmp")).write(bytes)?)
}

/// Like [`write_atomic`], but does not sync, to save writes to the SD card. For data that is not needed after a
/// reboot.
pub fn write_atomic_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary_path = path.with_extension("tmp");
    Ok(FileReplacement { is_synced: false, ..FileReplacement::new(path, &temporary_path) }.write(bytes)?)
}

/// Makes the creation, deletion or renaming of `path` survive a power cut.
pub fn sync_parent_directory(path: &Path) -> io::Result<()> {
    File::open(parent_directory(path))?.sync_all()
}

fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// The step of a replacement that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}", path.display())]
pub struct ReplaceFileError {
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl From<ReplaceFileError> for io::Error {
    fn from(error: ReplaceFileError) -> Self {
        error.source
    }
}

fn step_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ReplaceFileError {
    move |source| ReplaceFileError { action, path: path.to_owned(), source }
}

/// Describes how a file is replaced.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct FileReplacement<'a> {
    path: &'a Path,
    temporary_path: &'a Path,
    mode: u32,
    ignores_umask: bool,
    is_exclusive: bool,
    is_synced: bool,
}

impl<'a> FileReplacement<'a> {
    /// Both paths must be in the same existing directory. Concurrent writers need different temporary paths.
    pub fn new(path: &'a Path, temporary_path: &'a Path) -> Self {
        Self { path, temporary_path, mode: 0o666, ignores_umask: false, is_exclusive: false, is_synced: true }
    }

    /// Sets the permissions with which the temporary file is created. The umask applies.
    pub fn with_mode(self, mode: u32) -> Self {
        Self { mode, ignores_umask: false, ..self }
    }

    /// Sets the permissions regardless of the umask.
    pub fn with_exact_mode(self, mode: u32) -> Self {
        Self { mode, ignores_umask: true, ..self }
    }

    /// Deletes what is at the temporary path instead of overwriting it. The content then cannot get into the target
    /// of a link, or into a file that another user has opened.
    pub fn exclusive(self) -> Self {
        Self { is_exclusive: true, ..self }
    }

    /// Replaces the file with this content.
    pub fn write(self, content: &[u8]) -> Result<(), ReplaceFileError> {
        let mut file = self.create()?;
        file.write_all(content).map_err(step_error("write", self.temporary_path))?;
        file.commit()
    }

    /// Creates the temporary file, for content that is written in parts.
    pub fn create(self) -> Result<UncommittedFile<'a>, ReplaceFileError> {
        let file = self.open_temporary_file().map_err(step_error("create", self.temporary_path))?;
        Ok(UncommittedFile { replacement: self, file, is_renamed: false })
    }

    fn open_temporary_file(&self) -> io::Result<File> {
        let mut options = OpenOptions::new();
        options.write(true).mode(self.mode);
        if !self.is_exclusive {
            return options.create(true).truncate(true).open(self.temporary_path);
        }
        ignore_missing(fs::remove_file(self.temporary_path))?;
        options.create_new(true).open(self.temporary_path)
    }
}

/// The temporary file of a [`FileReplacement`]. It is deleted when it is dropped, because on a full disk it would
/// use the last free bytes.
#[derive(Debug)]
pub struct UncommittedFile<'a> {
    replacement: FileReplacement<'a>,
    file: File,
    is_renamed: bool,
}

impl UncommittedFile<'_> {
    /// Puts the written content in place of the old file.
    pub fn commit(mut self) -> Result<(), ReplaceFileError> {
        let FileReplacement { path, temporary_path, mode, ignores_umask, is_synced, .. } = self.replacement;
        if ignores_umask {
            let permissions = Permissions::from_mode(mode);
            self.file.set_permissions(permissions).map_err(step_error("write", temporary_path))?;
        }
        if is_synced {
            self.file.sync_all().map_err(step_error("write", temporary_path))?;
        }
        fs::rename(temporary_path, path).map_err(step_error("replace", path))?;
        self.is_renamed = true;
        if !is_synced {
            return Ok(());
        }
        sync_parent_directory(path).map_err(step_error("sync directory", parent_directory(path)))
    }
}

impl Write for UncommittedFile<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for UncommittedFile<'_> {
    fn drop(&mut self) {
        if !self.is_renamed {
            let _ = fs::remove_file(self.replacement.temporary_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn write_atomic_replaces_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        write_atomic(&path, b"one").unwrap();
        write_atomic(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn incomplete_write_leaves_the_old_content_and_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary_path) = (dir.path().join("a"), dir.path().join("a.new"));
        fs::write(&path, "old").unwrap();
        let mut file = FileReplacement::new(&path, &temporary_path).create().unwrap();
        file.write_all(b"ne").unwrap();
        assert!(temporary_path.exists());
        drop(file);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_rename_names_the_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, temporary_path) = (dir.path().join("a"), dir.path().join("a.new"));
        fs::create_dir(&path).unwrap();
        let error = FileReplacement::new(&path, &temporary_path).write(b"new").unwrap_err();
        assert_eq!(error.to_string(), format!("cannot replace {}", path.display()));
        assert!(!temporary_path.exists());
    }

    #[test]
    fn exclusive_replacement_follows_no_link_and_has_the_exact_mode() {
        let dir = tempfile::tempdir().unwrap();
        let [path, temporary_path, other] = ["a", "a.new", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "other").unwrap();
        symlink(&other, &temporary_path).unwrap();
        FileReplacement::new(&path, &temporary_path)
            .exclusive()
            .with_exact_mode(0o666)
            .write(b"new")
            .unwrap();
        assert_eq!(fs::read(&other).unwrap(), b"other");
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o666);
    }
}
