//! Writes the planned configuration files, and reads and changes the files on the boot partition.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, bail};
use card_settings::{MAX_SETTINGS_FILE_SIZE, decode_settings_file};

use super::plan::{FirstBootPlan, PlannedFile};
use crate::host::boot_partition::{with_writable_boot, write_report};
use crate::host::files::{remove_file, replace_file};

/// The settings file on the boot partition, which users edit.
pub const SETTINGS_FILE: &str = "bramble.toml";
/// The file on the boot partition that lists problems with [`SETTINGS_FILE`].
pub const ERRORS_FILE: &str = "bramble-errors.txt";
/// Names that the settings file gets from editors that hide file extensions.
const MISNAMED_SETTINGS_FILES: [&str; 3] = ["bramble.toml.txt", "bramble.txt", "bramble.toml.toml"];

/// Why a file with settings on the boot partition cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsFileError {
    #[error("{name} cannot be read")]
    Read {
        name: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("{name} is longer than {} KiB", MAX_SETTINGS_FILE_SIZE / 1024)]
    TooLong { name: &'static str },
    #[error("{name} is not plain text")]
    InvalidEncoding {
        name: &'static str,
        #[source]
        source: text_file::TextDecodeError,
    },
    #[error("there is a {0} but no {SETTINGS_FILE}: rename it")]
    Misnamed(&'static str),
}

/// Writes and removes the planned files. The next boot can repeat all of it after a power cut.
pub fn apply_plan(root: &Path, plan: &FirstBootPlan) -> Result<()> {
    plan.files.iter().try_for_each(|file| apply_file(root, file))?;
    let localtime = root.join("etc/localtime");
    let new_link = root.join("etc/.localtime.new");
    remove_file(&new_link)?;
    symlink(&plan.localtime, &new_link)
        .and_then(|()| fs::rename(&new_link, &localtime))
        .context("/etc/localtime")
}

/// Writes or removes a file. A removal is synced too, because a record of it follows.
pub fn apply_file(root: &Path, file: &PlannedFile) -> Result<()> {
    let path = root.join(file.path);
    match &file.content {
        Some(content) => replace_file(&path, content.as_bytes(), file.mode),
        None if path.symlink_metadata().is_err() => Ok(()),
        None => {
            remove_file(&path)?;
            File::open(path.parent().unwrap_or(root))
                .and_then(|directory| directory.sync_all())
                .with_context(|| format!("removing {}", path.display()))
        }
    }
}

/// Reads the text of the settings file. Returns `None` if it does not exist.
pub fn read_settings_file(boot: &Path) -> Result<Option<String>, SettingsFileError> {
    if let Some(text) = read_boot_text_file(boot, SETTINGS_FILE)? {
        return Ok(Some(text));
    }
    match MISNAMED_SETTINGS_FILES.into_iter().find(|name| boot.join(name).exists()) {
        Some(name) => Err(SettingsFileError::Misnamed(name)),
        None => Ok(None),
    }
}

/// Reads and decodes a file of the boot partition. Returns `None` if it does not exist.
pub fn read_boot_text_file(boot: &Path, name: &'static str) -> Result<Option<String>, SettingsFileError> {
    let read = || -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        File::open(boot.join(name))?.take(MAX_SETTINGS_FILE_SIZE + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = match read() {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(SettingsFileError::Read { name, source }),
    };
    if bytes.len() as u64 > MAX_SETTINGS_FILE_SIZE {
        return Err(SettingsFileError::TooLong { name });
    }
    decode_settings_file(bytes)
        .map(Some)
        .map_err(|source| SettingsFileError::InvalidEncoding { name, source })
}

/// Overwrites a settings file in place. The new text has to have the same length, so that all blocks with
/// the old text are overwritten.
pub fn overwrite_boot_file(boot: &Path, name: &str, old_text: &str, new_text: &str) -> Result<()> {
    if old_text == new_text {
        return Ok(());
    }
    if old_text.len() != new_text.len() {
        bail!("cannot remove the secrets from {name}, because its length would change");
    }
    let path = boot.join(name);
    with_writable_boot(boot, || {
        let file = OpenOptions::new().write(true).open(&path)?;
        file.write_all_at(new_text.as_bytes(), 0)?;
        file.sync_all()
    })
    .with_context(|| format!("removing the secrets from {}", path.display()))
}

/// Removes a file if it exists. It is overwritten first, because otherwise its passwords would stay in free blocks.
pub fn erase_boot_file(boot: &Path, name: &str) -> Result<()> {
    let path = boot.join(name);
    let Ok(metadata) = fs::metadata(&path) else { return Ok(()) };
    with_writable_boot(boot, || {
        let mut file = OpenOptions::new().write(true).open(&path)?;
        io::copy(&mut io::repeat(b' ').take(metadata.len()), &mut file)?;
        file.sync_all()?;
        fs::remove_file(&path)
    })
    .with_context(|| format!("removing {}", path.display()))
}

/// Writes `text` to the errors file on the card, or removes that file if there is no text.
pub fn write_errors_file(boot: &Path, text: Option<&str>) -> Result<()> {
    write_report(boot, ERRORS_FILE, text)
}
