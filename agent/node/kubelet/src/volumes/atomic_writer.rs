//! Writes the files of ConfigMap, Secret and similar volumes so that all of them change at once, like
//! upstream's `AtomicWriter`.
//!
//! Each version of the files has its own directory. The link `..data` leads to the current version, and the
//! visible names in the volume are links into `..data`. Programs that watch for changes rely on this layout.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Component, Path, PathBuf};

use crate::volumes::ownership::{self, GroupAccess};

pub(super) const DATA_LINK_NAME: &str = "..data";
const DEFAULT_FILE_MODE: i32 = 0o644;

/// A file to write to a volume.
#[derive(Debug)]
pub struct FileProjection {
    path: PathBuf,
    content: Vec<u8>,
    mode: u32,
    user: Option<u32>,
}

impl FileProjection {
    /// Fails if the path is empty or leads out of the volume.
    pub fn new(path: &str, content: Vec<u8>, mode: Option<i32>) -> Result<FileProjection, RelativePathError> {
        let mode = u32::try_from(mode.unwrap_or(DEFAULT_FILE_MODE)).unwrap_or(0o644) & 0o777;
        let path = Some(parse_relative_path(path)?).filter(|path| !path.as_os_str().is_empty());
        Ok(FileProjection { path: path.ok_or(RelativePathError::Empty)?, content, mode, user: None })
    }

    /// Sets the user who will own the file.
    pub fn with_owner(self, user: Option<u32>) -> FileProjection {
        FileProjection { user, ..self }
    }

    /// Whether the volume already has a file with this path and content.
    pub fn is_written_to(&self, volume: &Path) -> bool {
        fs::read(volume.join(&self.path)).is_ok_and(|content| content == self.content)
    }
}

/// Why a path in a volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RelativePathError {
    #[error("invalid path {0:?}")]
    Invalid(String),
    #[error("the path of a file is empty")]
    Empty,
}

/// Parses a path that must not lead out of its directory: it is relative and has no `..`. Removes `.`
/// components, so the result may be empty.
pub fn parse_relative_path(path: &str) -> Result<PathBuf, RelativePathError> {
    let parts = || Path::new(path).components().filter(|part| *part != Component::CurDir);
    let is_valid = path.len() <= 4096 && parts().all(|part| matches!(part, Component::Normal(_)));
    if is_valid { Ok(parts().collect()) } else { Err(RelativePathError::Invalid(path.to_owned())) }
}

/// Whether files were published in the volume before.
pub fn has_published_files(volume: &Path) -> bool {
    volume.join(DATA_LINK_NAME).is_symlink()
}

/// Replaces all files of a volume. Of two files with the same path, the last one counts. The members of
/// `group` can read the files as well.
pub fn publish_files(volume: &Path, files: Vec<FileProjection>, group: Option<u32>) -> io::Result<()> {
    let files: BTreeMap<PathBuf, FileProjection> =
        files.into_iter().map(|file| (file.path.clone(), file)).collect();
    let previous_dir =
        fs::read_link(volume.join(DATA_LINK_NAME)).ok().map(|version_name| volume.join(version_name));
    if let Some(previous_dir) = &previous_dir
        && files.values().all(|file| file.is_written_to(previous_dir))
        && count_files(previous_dir)? == files.len()
    {
        return Ok(());
    }
    let version_name = format!("..{}", jiff::Timestamp::now().as_nanosecond());
    let version_dir = volume.join(&version_name);
    let write_result = write_version_dir(&version_dir, files.values(), group);
    if let Err(error) =
        write_result.and_then(|()| replace_symlink(volume, DATA_LINK_NAME.as_ref(), version_name.as_ref()))
    {
        // Remove the incomplete directory: the caller retries, and the directories of failed attempts would
        // accumulate.
        remove_file_or_dir(&version_dir)?;
        return Err(error);
    }
    let names: BTreeSet<&OsStr> = files.keys().filter_map(|path| path.iter().next()).collect();
    for name in &names {
        if !volume.join(name).is_symlink() {
            remove_file_or_dir(&volume.join(name))?;
            replace_symlink(volume, name, &Path::new(DATA_LINK_NAME).join(name))?;
        }
    }
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let name = entry.file_name();
        let is_published = entry.file_type()?.is_symlink() && !name.as_encoded_bytes().starts_with(b"..");
        // Any other entry is the mount point of a different volume. Removing it would remove that mount from
        // running containers.
        if is_published && !names.contains(name.as_os_str()) {
            remove_file_or_dir(&volume.join(name))?;
        }
    }
    previous_dir.map_or(Ok(()), |previous_dir| remove_file_or_dir(&previous_dir))
}

/// Writes one version of the files, with their modes and owners, before any link leads to it.
fn write_version_dir<'f>(
    directory: &Path,
    files: impl Iterator<Item = &'f FileProjection>,
    group: Option<u32>,
) -> io::Result<()> {
    fs::create_dir(directory)?;
    for file in files {
        let path = directory.join(&file.path);
        fs::create_dir_all(path.parent().unwrap_or(directory))?;
        fs::write(&path, &file.content)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(file.mode))?;
        chown(&path, file.user, None)?;
    }
    group.map_or(Ok(()), |group| ownership::grant_group_access(directory, group, GroupAccess::Read))
}

/// Creates a link, or replaces an existing one atomically.
fn replace_symlink(volume: &Path, name: &OsStr, target: &Path) -> io::Result<()> {
    let new_link = volume.join("..new");
    remove_file_or_dir(&new_link)?;
    symlink(target, &new_link)?;
    fs::rename(new_link, volume.join(name))
}

fn remove_file_or_dir(path: &Path) -> io::Result<()> {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    sys::ignore_missing(if is_dir { fs::remove_dir_all(path) } else { fs::remove_file(path) }).map(drop)
}

/// Counts the files in a directory and its subdirectories.
fn count_files(directory: &Path) -> io::Result<usize> {
    let mut files = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files += if entry.file_type()?.is_dir() { count_files(&entry.path())? } else { 1 };
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_change_all_at_once() {
        let volume = tempfile::tempdir().unwrap();
        let publish = |files: &[(&str, &str)]| {
            let files = files
                .iter()
                .map(|(path, text)| FileProjection::new(path, text.as_bytes().to_vec(), None).unwrap());
            publish_files(volume.path(), files.collect(), None).unwrap();
            fs::read_link(volume.path().join(DATA_LINK_NAME)).unwrap()
        };
        let read = |path: &str| fs::read_to_string(volume.path().join(path)).ok();
        // An older version of the agent left this file.
        fs::write(volume.path().join("a"), "old").unwrap();
        let first_version = publish(&[("a", "1"), ("d/e", "2")]);
        assert_eq!((read("a"), read("d/e")), (Some("1".into()), Some("2".into())));
        assert_eq!(publish(&[("a", "1"), ("d/e", "2")]), first_version, "nothing changed");
        assert_ne!(publish(&[("d/e", "3"), ("f", "4")]), first_version);
        assert_eq!((read("a"), read("d/e"), read("f")), (None, Some("3".into()), Some("4".into())));
        assert_eq!(fs::read_dir(volume.path()).unwrap().count(), 4, "..data, its directory, d and f");
        // A failed attempt leaves nothing behind, even if it is repeated.
        let conflicting_files = ["f", "f/g"].map(|path| FileProjection::new(path, Vec::new(), None).unwrap());
        assert!(publish_files(volume.path(), conflicting_files.into(), None).is_err());
        assert_eq!((read("f"), fs::read_dir(volume.path()).unwrap().count()), (Some("4".into()), 4));
    }
}
