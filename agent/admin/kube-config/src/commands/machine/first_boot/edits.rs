//! Handles the card's files at the boots after the first one: applies the access settings, and reports the
//! changes that a node in a cluster does not apply. Writes nothing if nothing has changed.
//!
//! The card loses its secrets and Imager's files last, so the boot after a power cut finds the same changes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use card_settings::{CardNodeSettings, ImagerSettings, ParsedSettings, blank_secrets};

use super::access::{self, ACCESS_KEYS};
use super::apply::apply_file;
use super::card_secrets::{PENDING_SECRETS_FILE, read_pending_secrets};
use super::mistakes::{handle_mistakes, top_level_key};
use super::plan::plan_wifi_file;
use super::{
    APPLIED_SETTINGS_FILE, CombinedSettings, PENDING_SETUP_FILE, SECRETS_FILE, SETTINGS_FILE,
    UNAPPLIED_SECRETS_FILE, apply, imager, node_data, parse_settings, read_state_file, report_problem,
};
use crate::host::files::{STATE_DIRECTORY, remove_file, replace_file};

const WIFI_PASSWORD_FIELD: &str = "wifi.password";
const AGAIN_COMMAND: &str = "type kube-config first-boot --again, and reboot";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EditOutcome {
    Handled,
    /// The node is in no cluster, and settings such as its name or role may have changed.
    RepeatFirstBoot,
}

/// The `bramble.toml` of a node that has had its first boot.
pub struct EditedFile<'a> {
    pub boot: &'a Path,
    pub root: &'a Path,
    /// Empty if the file is missing.
    pub text: &'a str,
    pub applied_text: &'a str,
    pub parsed: &'a ParsedSettings,
    pub known_secrets: &'a BTreeMap<String, String>,
}

impl EditedFile<'_> {
    pub fn apply(&self) -> Result<EditOutcome> {
        let (boot, state_directory) = (self.boot, self.root.join(STATE_DIRECTORY));
        let imager_file = imager::find_imager_file(boot, self.root);
        // The boot partition may not be mounted, or the card was removed while an editor saved the file.
        if self.text.trim().is_empty() {
            let Some(name) = imager_file else { return Ok(EditOutcome::Handled) };
            if !self.applied_text.trim().is_empty() {
                let problem =
                    format!("{name} was not imported: {SETTINGS_FILE} is missing or empty; restore it");
                return Err(report_problem(boot, &problem));
            }
        }
        // `kube-config hardware` reports the mistakes in its table.
        if self.parsed.problems.iter().any(|problem| top_level_key(&problem.field) != "hardware") {
            return Err(handle_mistakes(boot, self.root, self.text, self.parsed));
        }
        let blank_text = blank_secrets(self.text, &self.parsed.secret_spans);
        let unapplied_path = state_directory.join(UNAPPLIED_SECRETS_FILE);
        let earlier_unapplied: BTreeSet<String> = read_state_file(&unapplied_path).unwrap_or_default();
        let unapplied_secrets = &earlier_unapplied | &self.find_changed_secrets();
        let unapplied = &unapplied_secrets | &find_changed_keys(&blank_text, self.applied_text);
        if (!unapplied.is_empty() || imager_file.is_some()) && !node_data::is_cluster_member(self.root) {
            return Ok(EditOutcome::RepeatFirstBoot);
        }

        let access_report = self.apply_access_settings()?;
        if unapplied_secrets != earlier_unapplied {
            replace_file(&unapplied_path, &serde_json::to_vec(&unapplied_secrets)?, 0o600)?;
        }
        let mut secrets = self.known_secrets.clone();
        secrets.extend(self.parsed.secret_values.clone());
        if secrets != *self.known_secrets {
            replace_file(&state_directory.join(SECRETS_FILE), &serde_json::to_vec(&secrets)?, 0o600)?;
        }
        if unapplied.is_empty() && blank_text != self.applied_text {
            // After a rollback, an older version must not take the applied edit for a new one.
            replace_file(&state_directory.join(APPLIED_SETTINGS_FILE), blank_text.as_bytes(), 0o600)?;
        }
        let report: String = format_unapplied(&unapplied).into_iter().chain([access_report]).collect();
        // While the setup is pending, `--finish` writes and removes its own problems.
        if !report.is_empty() || !state_directory.join(PENDING_SETUP_FILE).exists() {
            apply::write_errors_file(boot, Some(report.as_str()).filter(|report| !report.is_empty()))?;
        }
        remove_file(&state_directory.join(PENDING_SECRETS_FILE))?;
        imager::remove_imager_files(boot, self.root)?;
        apply::overwrite_boot_file(boot, SETTINGS_FILE, self.text, &blank_text)?;
        Ok(EditOutcome::Handled)
    }

    /// Returns the fields of new secrets, except the Wi-Fi password. The text without secrets does not show them.
    fn find_changed_secrets(&self) -> BTreeSet<String> {
        let secrets = self.parsed.secret_values.iter();
        secrets
            .filter(|(field, secret)| self.known_secrets.get(*field) != Some(*secret))
            .map(|(field, _)| field.clone())
            .filter(|field| field != WIFI_PASSWORD_FIELD)
            .collect()
    }

    /// Imports Imager's files and applies the access settings. Returns the report about what was not applied.
    fn apply_access_settings(&self) -> Result<String> {
        let (boot, root, state_directory) = (self.boot, self.root, self.root.join(STATE_DIRECTORY));
        let new_import = imager::import_from_card(boot, root);
        let to_settings = |imported: &ImagerSettings| parse_settings(&imported.settings, root).settings;
        let new_settings = new_import.as_ref().map(to_settings);
        let CombinedSettings { card, mut imported, defaults } =
            CombinedSettings::load(self.parsed.settings.clone(), new_import, root)
                .map_err(|error| report_problem(boot, &format!("{error:#}")))?;
        let mut typed_secrets = read_pending_secrets(root);
        typed_secrets.extend(parse_settings(self.text, root).secret_values);
        let has_typed_password = typed_secrets
            .get(WIFI_PASSWORD_FIELD)
            .is_some_and(|typed| self.parsed.secret_values.get(WIFI_PASSWORD_FIELD) == Some(typed));
        let has_imported_wifi =
            new_settings.as_ref().is_some_and(|new| new.wifi.is_some() && new.wifi == card.wifi);
        // Every version removes the password from the card at boot, so a file that has one was just edited.
        if has_typed_password || !access::has_ignored_edits(root, &card) {
            if access::apply_changes(root, &card, &defaults)? {
                println!("Applied the changed settings for SSH, the network and the console.");
            }
            // A password that was just typed also replaces a configuration that was changed on the node.
            if has_typed_password || has_imported_wifi {
                apply_file(root, &plan_wifi_file(&card))?;
            }
        }
        let earlier = imager::load_imported_settings(&state_directory)?.unwrap_or_default();
        if imported != earlier {
            imager::save_imported_settings(&state_directory, &imported)?;
        }
        let imager_report = match new_settings {
            Some(new) => {
                imported.skipped.extend(describe_unapplied_import(&new, &to_settings(&earlier)));
                imager::format_skipped_settings(&imported)
            }
            None if imported.skipped == earlier.skipped => imager::read_earlier_report(boot),
            None => imager::format_skipped_settings(&imported),
        };
        Ok(imager_report.unwrap_or_default())
    }
}

/// Returns the top-level keys that differ, except those that every boot applies.
fn find_changed_keys(text: &str, applied_text: &str) -> BTreeSet<String> {
    let [new, old] = [text, applied_text].map(|text| text.parse::<toml::Table>().unwrap_or_default());
    new.keys()
        .chain(old.keys())
        .filter(|key| *key != "hardware" && !ACCESS_KEYS.contains(&key.as_str()))
        .filter(|key| new.get(*key) != old.get(*key))
        .cloned()
        .collect()
}

fn format_unapplied(keys: &BTreeSet<String>) -> Option<String> {
    let names = keys.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    (!keys.is_empty()).then(|| {
        format!(
            "These changes of {SETTINGS_FILE} were not applied, because this node is in a cluster: {names}\nTo \
             apply them: {AGAIN_COMMAND}\n"
        )
    })
}

fn describe_unapplied_import(new: &CardNodeSettings, earlier: &CardNodeSettings) -> Vec<String> {
    [("hostname", &new.hostname, &earlier.hostname), ("time zone", &new.timezone, &earlier.timezone)]
        .into_iter()
        .filter(|(_, new, earlier)| new.is_some() && new != earlier)
        .map(|(name, ..)| format!("{name}: this node is in a cluster; to apply it, {AGAIN_COMMAND}"))
        .collect()
}
