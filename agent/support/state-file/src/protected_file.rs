//! State files with a checksum and a second copy, from which they are repaired.
//!
//! The checksum is stored at the path of the temporary file through which the file is replaced. Each replacement
//! therefore removes the checksum before the new content appears, also one by an earlier version that knows no
//! copies. A copy is only used if it matches a checksum, so neither a power cut nor a downgrade can bring back
//! outdated content. Without a checksum, the file counts as intact if its content is valid.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::{StateFileError, replace_through};

const COPIES_DIRECTORY: &str = "second-copies";
/// The directory with the content that files had before their last repair.
pub const DAMAGED_DIRECTORY: &str = "damaged";

/// Why the content of a file is invalid.
pub type InvalidContent = Box<dyn std::error::Error + Send + Sync>;
/// Checks content that has no checksum.
pub type Validator<'a> = &'a dyn Fn(&[u8]) -> Result<(), InvalidContent>;

#[derive(Debug, thiserror::Error)]
pub enum ProtectedFileError {
    #[error("{} cannot be read and has no intact second copy", path.display())]
    Unreadable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} is damaged and has no intact second copy", path.display())]
    Damaged {
        path: PathBuf,
        #[source]
        source: InvalidContent,
    },
    /// The file can still be read, but not all its copies are intact.
    #[error(transparent)]
    RepairFailed(#[from] StateFileError),
}

/// A file with a checksum and a second copy. Only one process may write it.
pub struct ProtectedFile {
    path: PathBuf,
    checksum_path: PathBuf,
    copy_path: PathBuf,
    damaged_path: PathBuf,
    mode: u32,
    is_editable: bool,
    /// What this process has last written or verified. It serves as a third copy.
    known_content: Mutex<Option<Vec<u8>>>,
    write_lock: Mutex<()>,
}

impl std::fmt::Debug for ProtectedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ProtectedFile({})", self.path.display())
    }
}

impl ProtectedFile {
    /// `temporary_name` must be the name through which earlier versions replace the file. The second copy and
    /// damaged content are stored below `copies_root`. `mode` contains the permission bits.
    pub fn new(path: PathBuf, temporary_name: &str, copies_root: &Path, mode: u32) -> Self {
        let name = path.file_name().unwrap_or_default();
        Self {
            checksum_path: path.with_file_name(temporary_name),
            copy_path: copies_root.join(COPIES_DIRECTORY).join(name),
            damaged_path: copies_root.join(DAMAGED_DIRECTORY).join(name),
            path,
            mode,
            is_editable: false,
            known_content: Mutex::default(),
            write_lock: Mutex::default(),
        }
    }

    /// Accepts valid content that a user has written. A single flipped bit or a truncation still counts as
    /// damage.
    pub fn editable(self) -> Self {
        Self { is_editable: true, ..self }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns everything that is stored of this file, also if it is damaged or outdated.
    pub fn read_unverified_versions(&self) -> Vec<Vec<u8>> {
        let paths = [&self.copy_path, &self.path, &self.damaged_path];
        paths.into_iter().filter_map(|path| fs::read(path).ok()).collect()
    }

    /// Returns the intact content, if necessary from a copy, or `None` if the file was never written or was removed.
    /// Writes nothing.
    pub fn read(&self, validate: Validator<'_>) -> Result<Option<Vec<u8>>, ProtectedFileError> {
        let first_checksum = self.read_checksum();
        let (content, copy) = (fs::read(&self.path), fs::read(&self.copy_path).ok());
        // The checksum changes if the file is written meanwhile.
        let stored_checksum =
            self.read_checksum().filter(|checksum| Some(checksum) == first_checksum.as_ref());
        let known_content = self.known_content.lock().clone();
        // An earlier version deletes the directory of the copies together with the file, but not the checksum.
        let has_existed =
            copy.is_some() || stored_checksum.is_some() && self.copy_path.parent().is_some_and(Path::exists);
        let checksum = stored_checksum.or_else(|| known_content.as_deref().map(sha256_hex));
        let is_intact = |content: &Vec<u8>| checksum.as_ref() == Some(&sha256_hex(content));
        let intact_copy = copy.into_iter().chain(known_content).find(is_intact);
        let is_edited = |content: &[u8]| {
            self.is_editable && intact_copy.as_ref().is_none_or(|copy| !looks_damaged(content, copy))
        };
        let path = self.path.clone();
        let error = match content {
            Ok(content) if is_intact(&content) => return Ok(Some(content)),
            Ok(content) if checksum.is_none() || is_edited(&content) => match validate(&content) {
                Ok(()) => return Ok(Some(content)),
                Err(source) => ProtectedFileError::Damaged { path, source },
            },
            Ok(_) => ProtectedFileError::Damaged { path, source: "its checksum does not match".into() },
            Err(source) if source.kind() == io::ErrorKind::NotFound && !has_existed => {
                return Ok(intact_copy);
            }
            Err(source) => ProtectedFileError::Unreadable { path, source },
        };
        intact_copy.map(Some).ok_or(error)
    }

    /// Replaces the content. After a power cut, the file has the old or the new one.
    pub fn write(&self, content: &[u8]) -> Result<(), StateFileError> {
        let _write_guard = self.write_lock.lock();
        replace_through(&self.path, &self.checksum_path, content, self.mode)?;
        *self.known_content.lock() = Some(content.to_vec());
        // The new content is in effect. `repair` writes the copy again, and reports if that fails.
        let _ = self.update_copy_and_checksum(content);
        Ok(())
    }

    /// Rewrites whichever of the file, its copy and its checksum is damaged or missing. Returns whether this was the
    /// file itself.
    pub fn repair(&self, validate: Validator<'_>) -> Result<bool, ProtectedFileError> {
        let _write_guard = self.write_lock.lock();
        let Some(content) = self.read(validate)? else { return Ok(false) };
        *self.known_content.lock() = Some(content.clone());
        let is_damaged = !has_content(&self.path, &content);
        if is_damaged {
            self.keep_damaged_content();
            // The checksum has to outlast a power cut during the repair.
            let temporary_path = self.path.with_extension("repaired");
            replace_through(&self.path, &temporary_path, &content, self.mode)?;
        }
        self.update_copy_and_checksum(&content)?;
        Ok(is_damaged)
    }

    /// Keeps the current content in [`DAMAGED_DIRECTORY`] if there is space. A missing file counts as empty.
    pub fn keep_damaged_content(&self) {
        let _ = write_if_different(&self.damaged_path, &fs::read(&self.path).unwrap_or_default(), 0o600);
    }

    /// Deletes the file last, so that it does not count as lost after a power cut.
    pub fn remove(&self) -> Result<(), StateFileError> {
        let _write_guard = self.write_lock.lock();
        *self.known_content.lock() = None;
        for path in [&self.checksum_path, &self.copy_path, &self.path] {
            match fs::remove_file(path).and_then(|()| sys::sync_parent_directory(path)) {
                Err(source) if source.kind() != io::ErrorKind::NotFound => {
                    return Err(StateFileError::Io { action: "delete", path: path.clone(), source });
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Neither is synced: if a power cut damages them, `repair` writes them again from the file.
    fn update_copy_and_checksum(&self, content: &[u8]) -> Result<(), StateFileError> {
        write_if_different(&self.copy_path, content, 0o600)?;
        // The checksum is stored twice, so that its own damage is not taken for damage of the content. Its file has
        // the mode of the protected one, which it becomes at the next replacement.
        let lines = format!("{}\n", sha256_hex(content)).repeat(2);
        write_if_different(&self.checksum_path, lines.as_bytes(), self.mode)
    }

    fn read_checksum(&self) -> Option<String> {
        let text = fs::read_to_string(&self.checksum_path).ok()?;
        let (first, second) = text.strip_suffix('\n')?.split_once('\n')?;
        (first == second && !first.is_empty()).then(|| first.to_owned())
    }
}

fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

/// Whether content is the original with one flipped bit, or its beginning.
fn looks_damaged(content: &[u8], original: &[u8]) -> bool {
    let flipped_bits: u32 = content.iter().zip(original).map(|(a, b)| (a ^ b).count_ones()).sum();
    original.starts_with(content) || content.len() == original.len() && flipped_bits == 1
}

fn has_content(path: &Path, content: &[u8]) -> bool {
    fs::read(path).is_ok_and(|stored_content| stored_content == content)
}

fn write_if_different(path: &Path, content: &[u8], mode: u32) -> Result<(), StateFileError> {
    if has_content(path, content) {
        return Ok(());
    }
    let write = || {
        fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
        OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(path)?.write_all(content)
    };
    write().map_err(|source| StateFileError::Io { action: "write", path: path.to_owned(), source })
}

#[cfg(test)]
mod tests;
