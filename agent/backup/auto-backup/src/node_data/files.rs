//! Lists and installs the files of the directories for manifests, charts and static pods.

use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use sys::{FileReplacement, ignore_missing};

/// A manifests directory with the former ID deletes the objects of the files that it lacks.
pub(crate) const DIRECTORY_ID_FILE: &str = ".bramble-id";
/// A backup mounts each file.
const MAX_FILES: usize = 10_000;

/// Returns the relative paths of the files and of the links without a target. Like the agent when it applies the files,
/// this follows links and leaves out hidden names.
pub(crate) fn list_files(root: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut files, mut directories) = (Vec::new(), vec![(PathBuf::new(), Vec::<PathBuf>::new())]);
    while let Some((directory, mut parents)) = directories.pop() {
        let Some(real_path) = ignore_missing(root.join(&directory).canonicalize())? else { continue };
        if parents.iter().any(|parent| parent.starts_with(&real_path)) {
            continue;
        }
        parents.push(real_path.clone());
        for entry in fs::read_dir(real_path)? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            match fs::metadata(entry.path()) {
                _ if entry.file_name().as_encoded_bytes().starts_with(b".") => {}
                Ok(metadata) if metadata.is_dir() => directories.push((path, parents.clone())),
                Ok(metadata) if !metadata.is_file() => {}
                _ => files.push(path),
            }
        }
        if files.len() > MAX_FILES {
            return Err(io::Error::other(format!("{} has more than {MAX_FILES} files", root.display())));
        }
    }
    files.sort();
    Ok(files)
}

/// Never replaces a file.
pub(crate) fn install_file(source: &Path, target: &Path) -> io::Result<()> {
    if ignore_missing(target.symlink_metadata())?.is_some() {
        return Ok(());
    }
    sys::create_private_directory(target.parent().unwrap_or(target))?;
    if source.is_symlink() {
        return symlink(source.read_link()?, target).and_then(|()| sys::sync_parent_directory(target));
    }
    let temporary_path = target.with_file_name(".bramble-restore");
    FileReplacement::new(target, &temporary_path)
        .with_mode(0o600)
        .write(&fs::read(source)?)
        .map_err(|error| error.source)
}

pub(crate) fn install_files(source: &Path, target: &Path) -> io::Result<()> {
    list_files(source)?.iter().try_for_each(|file| install_file(&source.join(file), &target.join(file)))
}

/// Returns the files of `source` that `target` lacks or has with other content.
pub(crate) fn list_differing_files(source: &Path, target: &Path) -> io::Result<Vec<String>> {
    let is_equal = |file: &PathBuf| matches!([source, target].map(|root| fs::read(root.join(file))), [Ok(saved), Ok(present)] if saved == present);
    Ok(list_files(source)?
        .iter()
        .filter(|file| !is_equal(file))
        .map(|file| file.display().to_string())
        .collect())
}
