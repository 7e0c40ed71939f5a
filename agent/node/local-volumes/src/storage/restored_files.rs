//! Moves files between a volume and a download. Pods choose the content of both, so no symbolic link is followed.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, ResolveFlags};
use rustix::io::Errno;

use crate::error::{LocalVolumeError, file_error};

/// A directory that no relative path can leave.
pub struct ConfinedDirectory(File);

impl ConfinedDirectory {
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    fn open_below(&self, path: &Path, flags: OFlags) -> Result<File, Errno> {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let (path, flags) = (Path::new(".").join(path), flags | OFlags::NOFOLLOW | OFlags::CLOEXEC);
        rustix::fs::openat2(&self.0, path, flags, Mode::empty(), resolve).map(File::from)
    }

    fn open_parent<'a>(&self, path: &'a Path) -> Result<(File, &'a OsStr), Errno> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((self.open_below(parent, OFlags::DIRECTORY)?, name))
    }

    pub fn read_metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.open_below(path, OFlags::PATH)?.metadata()
    }

    pub(crate) fn has_file(&self, path: &Path) -> bool {
        self.read_metadata(path).is_ok_and(|metadata| metadata.is_file())
    }

    /// Gives a file a second name, at the same path in `target`.
    pub(crate) fn link_to(&self, path: &Path, target: &Self) -> io::Result<()> {
        let ((source, name), (target, _)) = (self.open_parent(path)?, target.open_parent(path)?);
        Ok(rustix::fs::linkat(source, name, target, name, AtFlags::empty())?)
    }

    pub(crate) fn remove_file_durably(&self, path: &Path) -> io::Result<()> {
        let (parent, name) = self.open_parent(path)?;
        rustix::fs::unlinkat(&parent, name, AtFlags::empty())?;
        parent.sync_all()
    }

    /// Moves a file to the same path in `target`, and creates the directories on the way.
    pub fn move_to(&self, path: &Path, target: &Self) -> io::Result<()> {
        for directory in path.parent().into_iter().flat_map(list_prefixes) {
            let (parent, name) = target.open_parent(&directory)?;
            match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
                Ok(()) | Err(Errno::EXIST) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let (parent, name) = self.open_parent(path)?;
        Ok(rustix::fs::renameat(parent, name, target.open_parent(path)?.0, name)?)
    }

    /// Returns the shortest beginning of `path` that does not exist.
    pub(crate) fn find_missing_prefix(&self, path: &Path) -> Result<Option<PathBuf>, LocalVolumeError> {
        for prefix in list_prefixes(path) {
            match sys::ignore_missing(self.read_metadata(&prefix)).map_err(file_error(&prefix))? {
                None => return Ok(Some(prefix)),
                Some(metadata) if metadata.is_dir() || prefix == path => {}
                Some(_) => return Err(LocalVolumeError::NotADirectory(prefix)),
            }
        }
        Ok(None)
    }

    /// Takes `path` from `source` in one durable step.
    pub(crate) fn take_from(&self, source: &Self, path: &Path, flags: RenameFlags) -> io::Result<()> {
        let ((source, name), (target, _)) = (source.open_parent(path)?, self.open_parent(path)?);
        rustix::fs::renameat_with(&source, name, &target, name, flags)?;
        target.sync_all().and_then(|()| source.sync_all())
    }
}

/// Returns `a` and `a/b` for `a/b`.
fn list_prefixes(path: &Path) -> impl Iterator<Item = PathBuf> {
    (1..=path.components().count()).map(|count| path.components().take(count).collect())
}

/// Visits everything below a directory that no pod can change. `visit` gets relative paths, and may remove them.
pub fn walk_private_tree(
    root: &Path,
    mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let mut directories = vec![PathBuf::new()];
    while let Some(directory) = directories.pop() {
        for entry in sys::ignore_missing(fs::read_dir(root.join(&directory)))?.into_iter().flatten() {
            let entry = entry?;
            let (path, metadata) = (directory.join(entry.file_name()), entry.metadata()?);
            visit(&path, &metadata)?;
            directories.extend(metadata.is_dir().then_some(path));
        }
    }
    Ok(())
}

/// Moves each regular file of `source` whose path is free in `target`.
pub(crate) fn move_absent_files(source: &Path, target: &Path) -> io::Result<()> {
    let target = ConfinedDirectory::open(target)?;
    walk_private_tree(source, |path, metadata| match target.read_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && metadata.is_file() => {
            ConfinedDirectory::open(source)?.move_to(path, &target)
        }
        _ => Ok(()),
    })
}

/// Prepares an interrupted download for the next attempt. restic would wait forever on a FIFO, and loses the matching
/// blocks of a file with several names.
pub(crate) fn keep_only_plain_files(root: &Path) -> io::Result<()> {
    walk_private_tree(root, |path, metadata| {
        let is_plain = metadata.is_dir() || (metadata.is_file() && metadata.nlink() == 1);
        if is_plain { Ok(()) } else { fs::remove_file(root.join(path)) }
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symbolic_links_of_a_pod_are_replaced_and_never_followed() {
        let [volume, download, outside] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("file"), "outside").unwrap();
        symlink(outside.path(), volume.path().join("album")).unwrap();
        fs::create_dir(download.path().join("album")).unwrap();
        fs::write(download.path().join("album/file"), "saved").unwrap();
        let [files, saved] = [&volume, &download].map(|root| ConfinedDirectory::open(root.path()).unwrap());
        let path = Path::new("album/file");
        assert!(matches!(files.find_missing_prefix(path), Err(LocalVolumeError::NotADirectory(_))));
        assert!(files.read_metadata(path).is_err() && files.read_metadata(Path::new("..")).is_err());
        assert!(files.take_from(&saved, path, RenameFlags::EXCHANGE).is_err());
        assert!(files.move_to(path, &saved).is_err() && saved.move_to(path, &files).is_err());

        files.take_from(&saved, Path::new("album"), RenameFlags::EXCHANGE).unwrap();
        assert_eq!(fs::read(volume.path().join(path)).unwrap(), b"saved");
        assert_eq!(files.find_missing_prefix(path).unwrap(), None);
        assert_eq!(files.find_missing_prefix(Path::new("album/a/b")).unwrap(), Some("album/a".into()));
        keep_only_plain_files(download.path()).unwrap();
        assert_eq!(fs::read_dir(download.path()).unwrap().count(), 0);
        assert_eq!(fs::read(outside.path().join("file")).unwrap(), b"outside");
    }
}
