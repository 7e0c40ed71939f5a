//! Imports the settings that Raspberry Pi Imager wrote onto the card. They are stored with the node's state.
//! Imager's files are removed from the card, because they contain the Wi-Fi password.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use card_settings::{CardNodeSettings, IMAGER_FILES, ImagerSettings, import_imager_settings};

use super::{apply, is_time_zone};
use crate::host::files::{STATE_DIRECTORY, read_if_exists, remove_file, replace_file};

const IMPORTED_SETTINGS_FILE: &str = "imager.json";
const REPORT_HEADER: &str = "The settings of Raspberry Pi Imager or cloud-init were used, except:";

/// The directory for the files of [`move_imager_files`].
fn pending_directory(root: &Path) -> PathBuf {
    root.join(STATE_DIRECTORY).join("pending-imager-files")
}

/// Returns the name of a file that waits to be imported.
pub fn find_imager_file(boot: &Path, root: &Path) -> Option<&'static str> {
    IMAGER_FILES
        .into_iter()
        .find(|name| boot.join(name).exists() || pending_directory(root).join(name).exists())
}

/// Reads the files that Imager left on the card. Returns `None` if there are none.
pub fn import_from_card(boot: &Path, root: &Path) -> Option<ImagerSettings> {
    let mut errors = Vec::new();
    let mut files = Vec::new();
    for name in IMAGER_FILES {
        let directory = if boot.join(name).exists() { boot.to_owned() } else { pending_directory(root) };
        match apply::read_boot_text_file(&directory, name) {
            Ok(Some(text)) => files.push((name, text)),
            Ok(None) => {}
            Err(error) => errors.push(format!("{:#}", anyhow::Error::from(error))),
        }
    }
    if files.is_empty() && errors.is_empty() {
        return None;
    }
    let mut imager_settings = import_imager_settings(&files, &|zone| is_time_zone(root, zone));
    imager_settings.skipped.append(&mut errors);
    Some(imager_settings)
}

/// Returns the settings that an earlier boot imported.
pub fn load_imported_settings(state: &Path) -> Result<Option<ImagerSettings>> {
    let path = state.join(IMPORTED_SETTINGS_FILE);
    let Some(text) = read_if_exists(&path)? else { return Ok(None) };
    serde_json::from_str(&text).map(Some).with_context(|| path.display().to_string())
}

pub fn save_imported_settings(state: &Path, imager_settings: &ImagerSettings) -> Result<()> {
    replace_file(&state.join(IMPORTED_SETTINGS_FILE), &serde_json::to_vec(imager_settings)?, 0o600)
}

/// Moves Imager's files from the card to the node, where they wait until `bramble.toml` is correct.
pub fn move_imager_files(boot: &Path, root: &Path) -> Result<()> {
    for name in IMAGER_FILES {
        if let Some(bytes) = sys::ignore_missing(fs::read(boot.join(name))).context(name)? {
            replace_file(&pending_directory(root).join(name), &bytes, 0o600)?;
            apply::erase_boot_file(boot, name)?;
        }
    }
    Ok(())
}

/// Removes Imager's files from the node and from the card.
pub fn remove_imager_files(boot: &Path, root: &Path) -> Result<()> {
    IMAGER_FILES.into_iter().try_for_each(|name| {
        remove_file(&pending_directory(root).join(name))?;
        apply::erase_boot_file(boot, name)
    })
}

/// Returns the imported settings without those that do not fit the board or `bramble.toml`, and adds these to
/// the skipped ones. `has_other_wifi` is true if another source sets Wi-Fi.
pub fn usable_settings(
    imported: &mut ImagerSettings,
    has_wifi_chip: bool,
    has_other_wifi: bool,
) -> CardNodeSettings {
    let mut settings = card_settings::parse_settings(&imported.settings, &|_| true).settings;
    let mut skip = |reason: &str| {
        if !imported.skipped.iter().any(|line| line == reason) {
            imported.skipped.push(reason.to_owned());
        }
    };
    let is_for_wifi = settings.wifi.is_some();
    if settings.wifi.take_if(|_| !has_wifi_chip).is_some() {
        skip("Wi-Fi: this card's system is for a board without Wi-Fi");
    }
    let uses_wifi = has_wifi_chip && (is_for_wifi || has_other_wifi);
    if settings.network.take_if(|_| uses_wifi != is_for_wifi).is_some() {
        skip("static address: it would move between the wired network and Wi-Fi; set it in bramble.toml");
    }
    settings
}

/// Returns the report about settings that could not be used, or `None` if all were used.
pub fn format_skipped_settings(imager_settings: &ImagerSettings) -> Option<String> {
    let lines: String = imager_settings.skipped.iter().map(|line| format!("  {line}\n")).collect();
    (!lines.is_empty()).then(|| format!("{REPORT_HEADER}\n{lines}"))
}

/// Returns the report of an earlier import from the errors file. It stays there until the user deletes the file.
pub fn read_earlier_report(boot: &Path) -> Option<String> {
    let text = fs::read_to_string(boot.join(apply::ERRORS_FILE)).ok()?;
    Some(text[text.find(REPORT_HEADER)?..].replace("\r\n", "\n"))
}

/// Reports new keys and networks that have no effect, because `bramble.toml` has other ones.
pub fn report_overridden_access(new_import: &mut ImagerSettings, file_settings: &CardNodeSettings) {
    let new = card_settings::parse_settings(&new_import.settings, &|_| true).settings;
    let (file_keys, file_wifi, file_network) =
        (&file_settings.ssh_keys, &file_settings.wifi, &file_settings.network);
    for (name, is_overridden) in [
        ("SSH keys", !file_keys.is_empty() && new.ssh_keys.iter().any(|key| !file_keys.contains(key))),
        ("Wi-Fi", file_wifi.is_some() && new.wifi.is_some() && *file_wifi != new.wifi),
        ("static address", file_network.is_some() && new.network.is_some() && *file_network != new.network),
    ] {
        if is_overridden {
            new_import.skipped.push(format!("{name}: bramble.toml takes precedence; make the change there"));
        }
    }
}
