//! Removes secrets from the boot partition when their file is not applied: from a `bramble.toml` with mistakes, and
//! from the backup files of editors. The node stores each secret before it changes the card.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::Result;
use card_settings::{
    ParsedSettings, blank_invalid_lines, blank_secrets, decode_settings_file, erase_secret_values,
};

use super::{
    SETTINGS_FILE, apply, format_problems, imager, parse_settings, parse_settings_with_secrets,
    read_state_file, report_problem,
};
use crate::host::files::{STATE_DIRECTORY, replace_file};

/// The secrets from a file with mistakes, until the corrected file is applied.
pub const PENDING_SECRETS_FILE: &str = "pending-secrets.json";
const EDITOR_BACKUPS_DIRECTORY: &str = "editor-backups";
const BACKUP_EXTENSIONS: [&str; 9] =
    ["bak", "backup", "old", "orig", "save", "tmp", "swp", "swo", "kate-swp"];

type SecretsByField = BTreeMap<String, String>;

pub fn read_pending_secrets(root: &Path) -> SecretsByField {
    read_state_file(&root.join(STATE_DIRECTORY).join(PENDING_SECRETS_FILE)).unwrap_or_default()
}

/// Parses the node's own file. An empty secret gets its pending value, or else the value that was applied last.
pub fn parse_with_stored_secrets(
    text: &str,
    root: &Path,
    applied_secrets: &SecretsByField,
) -> ParsedSettings {
    let mut secrets = applied_secrets.clone();
    secrets.extend(read_pending_secrets(root));
    let parsed = parse_settings_with_secrets(text, root, &secrets);
    if parsed.problems.is_empty() {
        return parsed;
    }
    // If a pending secret is the only mistake, it must not block an owner who has returned to the earlier file.
    Some(parse_settings_with_secrets(text, root, applied_secrets))
        .filter(|earlier| earlier.problems.is_empty())
        .unwrap_or(parsed)
}

/// Moves the secrets of a file that parses from the card to the node, writes `problems` to the card, and returns them as an error.
pub fn report_mistakes(boot: &Path, root: &Path, text: &str, problems: &str) -> anyhow::Error {
    let note = match move_secrets(boot, root, text) {
        Ok(()) => {
            "The node has removed the passwords and secrets from the file, and keeps them for the corrected \
                   file. A secret with an unknown key or without quotes is still in the file."
                .to_owned()
        }
        Err(error) => format!("The card still holds passwords and secrets: {error:#}"),
    };
    report_problem(boot, &format!("{problems}\n{note}"))
}

/// Like [`report_mistakes`], for a file that is not valid TOML.
pub fn report_syntax_errors(boot: &Path, root: &Path, text: &str, parsed: &ParsedSettings) -> anyhow::Error {
    let problems = format_problems(SETTINGS_FILE, parsed);
    let note = match move_secrets_of_invalid_file(boot, root, text, parsed) {
        Ok(()) => "The node has removed the passwords and secrets from the file. It keeps each secret that is now \"\" \
                   for the corrected file. Type a secret again if its key has no value."
            .to_owned(),
        Err(error) => format!("The card still holds passwords and secrets: {error:#}"),
    };
    report_problem(boot, &format!("{problems}\nNothing was applied. {note}"))
}

/// Like [`report_mistakes`], for a file that cannot be read as text.
pub fn report_unreadable_file(boot: &Path, root: &Path, problem: &str) -> anyhow::Error {
    if let Err(error) = imager::move_imager_files(boot, root) {
        eprintln!("warning: {error:#}");
    }
    report_problem(
        boot,
        &format!(
            "{problem}\nNothing was applied. The file is untouched, so it still holds its passwords and secrets."
        ),
    )
}

fn move_secrets(boot: &Path, root: &Path, text: &str) -> Result<()> {
    let typed = parse_settings(text, root);
    if !typed.secret_values.is_empty() {
        add_pending_secrets(root, typed.secret_values)?;
        apply::overwrite_boot_file(boot, SETTINGS_FILE, text, &blank_secrets(text, &typed.secret_spans))?;
    }
    imager::move_imager_files(boot, root)
}

/// Keeps the secrets of the valid lines for the corrected file, and erases the other secrets.
fn move_secrets_of_invalid_file(boot: &Path, root: &Path, text: &str, parsed: &ParsedSettings) -> Result<()> {
    let valid_text = blank_invalid_lines(text, &parsed.problems).unwrap_or_default();
    let typed = parse_settings(&valid_text, root);
    if !typed.secret_values.is_empty() {
        add_pending_secrets(root, typed.secret_values)?;
    }
    let blank_text = blank_secrets(text, &typed.secret_spans);
    let erased_text = erase_secret_values(&blank_text);
    if erased_text != blank_text {
        let original_path = root.join(STATE_DIRECTORY).join(EDITOR_BACKUPS_DIRECTORY).join(SETTINGS_FILE);
        replace_file(&original_path, text.as_bytes(), 0o600)?;
    }
    apply::overwrite_boot_file(boot, SETTINGS_FILE, text, &erased_text)?;
    imager::move_imager_files(boot, root)
}

fn add_pending_secrets(root: &Path, typed_secrets: SecretsByField) -> Result<()> {
    let mut secrets = read_pending_secrets(root);
    secrets.extend(typed_secrets);
    let path = root.join(STATE_DIRECTORY).join(PENDING_SECRETS_FILE);
    replace_file(&path, &serde_json::to_vec(&secrets)?, 0o600)
}

/// Blanks the secrets in each backup of the settings file. A backup with mistakes or in an editor's own format can have
/// secrets anywhere, so it is erased. The state directory gets the original files.
pub fn clean_editor_backups(boot: &Path, root: &Path, applied_secrets: &SecretsByField) -> Result<()> {
    for entry in fs::read_dir(boot)? {
        let (name, path) = entry.map(|entry| (entry.file_name(), entry.path()))?;
        let Some(name) = name.to_str().filter(|name| is_editor_backup(name) && path.is_file()) else {
            continue;
        };
        let bytes = fs::read(&path)?;
        // A backup that an earlier boot has blanked is only valid with the secrets of its original.
        let original_path = root.join(STATE_DIRECTORY).join(EDITOR_BACKUPS_DIRECTORY).join(name);
        let original = fs::read(&original_path).ok().and_then(|bytes| decode_settings_file(bytes).ok());
        let mut secrets = applied_secrets.clone();
        secrets.extend(parse_settings(&original.unwrap_or_default(), root).secret_values);
        let texts = decode_settings_file(bytes.clone()).ok().and_then(|text| {
            let parsed = parse_with_stored_secrets(&text, root, &secrets);
            parsed.problems.is_empty().then(|| (blank_secrets(&text, &parsed.secret_spans), text))
        });
        if texts.as_ref().is_some_and(|(blank_text, text)| blank_text == text) {
            continue;
        }
        replace_file(&original_path, &bytes, 0o600)?;
        match texts {
            Some((blank_text, text)) => apply::overwrite_boot_file(boot, name, &text, &blank_text)?,
            None => apply::erase_boot_file(boot, name)?,
        }
        println!(
            "Removed the secrets of {name}. The original is in /{STATE_DIRECTORY}/{EDITOR_BACKUPS_DIRECTORY}."
        );
    }
    Ok(())
}

/// Recognizes names such as `bramble.toml~`, `#bramble.toml#`, `.bramble.toml.swp` and `bramble.toml.save.1`.
fn is_editor_backup(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let name = name.trim_start_matches(['.', '#']);
    let Some(suffix) = name.strip_prefix(SETTINGS_FILE) else { return name == "bramble.bak" };
    suffix.ends_with(['~', '#']) || suffix.split('.').any(|extension| BACKUP_EXTENSIONS.contains(&extension))
}
