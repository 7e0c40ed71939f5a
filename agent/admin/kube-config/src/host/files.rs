//! Writes system files so that a power failure never leaves a partial one, and removes them.

use std::fs;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use sys::FileReplacement;

/// What `kube-config` remembers about the card, relative to the root directory.
pub(crate) const STATE_DIRECTORY: &str = "var/lib/bramble-first-boot";

pub(crate) fn read_if_exists(path: &Path) -> Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).with_context(|| path.display().to_string()),
    }
}

/// Replaces a file atomically and syncs it to the disk. Creates its directory. The old file may be a running
/// program. This also works on FAT, where Linux ignores permissions.
pub(crate) fn replace_file(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let directory = path.parent().context("a file needs a directory")?;
    let name = path.file_name().context("a file needs a name")?.to_string_lossy();
    let new_path = directory.join(format!(".{name}.new"));
    let write = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        Ok(FileReplacement::new(path, &new_path).exclusive().with_exact_mode(mode).write(content)?)
    };
    write().with_context(|| format!("writing {}", path.display()))
}

/// Returns whether `file` is `-`, the standard output. Fails if that cannot take binary data. `content` is a noun.
pub(crate) fn check_archive_output(file: &Path, content: &str, as_json: bool) -> Result<bool> {
    let is_stdout = file == Path::new("-");
    ensure!(!as_json || !is_stdout, "--json needs the standard output: write the {content} to a file");
    ensure!(
        !is_stdout || !io::stdout().is_terminal(),
        "a {content} cannot be written to a terminal: redirect the output to a file"
    );
    Ok(is_stdout)
}

/// Writes a file of the user, such as a backup, in an existing directory. Replaces an older one when the new content is
/// complete and on disk, and refuses to replace anything but a regular file. Follows links. Only root can read the file.
pub(crate) fn write_new_file(path: &Path, write: impl FnOnce(&mut dyn Write) -> Result<()>) -> Result<()> {
    write_new_or_incomplete_file(path, |output| write(output).map(|()| true)).map(drop)
}

/// Like [`write_new_file`]. If `write` returns false, the older file stays, and the content gets a name that ends with
/// `.incomplete`. Returns the path of the content.
pub(crate) fn write_new_or_incomplete_file(
    path: &Path,
    write: impl FnOnce(&mut dyn Write) -> Result<bool>,
) -> Result<PathBuf> {
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let name = path.file_name().context("this is not the name of a file")?.to_string_lossy();
    // The new file would replace a device such as /dev/null, or a link that leads to no file, such as /dev/stdout.
    if fs::symlink_metadata(path).is_ok_and(|old_file| !old_file.is_file()) {
        bail!("it exists and is not a regular file; - is the standard output");
    }
    let new_path = path.with_file_name(format!(".{name}.{}.new", std::process::id()));
    let replacement = FileReplacement::new(path, &new_path).exclusive().with_mode(0o600);
    let mut output = BufWriter::new(replacement.create().map_err(io::Error::from)?);
    let is_complete = write(&mut output)?;
    let file = output.into_inner().map_err(io::Error::from)?;
    if is_complete {
        file.commit().map_err(io::Error::from)?;
        return Ok(path.clone());
    }
    let incomplete_path = path.with_file_name(format!("{name}.incomplete"));
    fs::File::open(&new_path)?.sync_all()?;
    fs::rename(&new_path, &incomplete_path)?;
    Ok(incomplete_path)
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    sys::ignore_missing(fs::remove_file(path))
        .map(drop)
        .with_context(|| format!("removing {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn failed_write_leaves_the_old_file_and_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.backup");
        write_new_file(&path, |output| Ok(output.write_all(b"old")?)).unwrap();
        let fail = |output: &mut dyn Write| {
            output.write_all(b"new")?;
            bail!("the leader is gone")
        };
        assert!(write_new_file(&path, fail).is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn only_regular_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("stdout");
        std::os::unix::fs::symlink("/dev/null", &link).unwrap();
        assert!(write_new_file(&link, |output| Ok(output.write_all(b"new")?)).is_err());
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());

        let (file, latest) = (dir.path().join("monday.backup"), dir.path().join("latest.backup"));
        fs::write(&file, "old").unwrap();
        std::os::unix::fs::symlink("monday.backup", &latest).unwrap();
        write_new_file(&latest, |output| Ok(output.write_all(b"new")?)).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert!(fs::symlink_metadata(&latest).unwrap().is_symlink());
    }
}
