//! Applies changes of the settings with which the owner reaches a node: SSH keys, Wi-Fi, the static address and
//! the console.
//!
//! A record has the settings that were applied last. Only what differs from the record is written, so changes
//! that the owner made on the node stay. A change is recorded before and after it is written, and the boot
//! after a power cut completes it.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_socket::AGENT_CONFIG_FILE;
use anyhow::{Context, Result, ensure};
use card_settings::{CardNodeSettings, NetworkSettings, WifiSettings};
use serde::{Deserialize, Serialize};

use super::apply::apply_file;
use super::plan::{PlannedFile, agent_address, plan_access_files};
use super::read_state_file;
use crate::host::files::{STATE_DIRECTORY, replace_file};

/// The keys of `bramble.toml` that this module applies.
pub const ACCESS_KEYS: [&str; 4] = ["ssh", "wifi", "network", "console"];
const RECORD_FILE: &str = "access.json";
const AUTHORIZED_KEYS_FILE: &str = "etc/ssh/authorized_keys/root";

/// The settings of the card itself. They exclude the defaults of the image, because an update without the
/// owner's layer would otherwise remove the keys and the Wi-Fi.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AccessSettings {
    ssh_keys: Vec<String>,
    wifi: Option<WifiSettings>,
    network: Option<NetworkSettings>,
    console: Option<bool>,
}

impl AccessSettings {
    fn select_from(settings: &CardNodeSettings) -> Self {
        let CardNodeSettings { ssh_keys, wifi, network, console, .. } = settings.clone();
        Self { ssh_keys, wifi, network, console }
    }

    fn with_defaults(&self, defaults: &CardNodeSettings) -> CardNodeSettings {
        let Self { ssh_keys, wifi, network, console } = self.clone();
        CardNodeSettings { ssh_keys, wifi, network, console, ..CardNodeSettings::default() }
            .with_defaults(defaults.clone())
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct AccessRecord {
    applied: AccessSettings,
    /// Settings whose files may be partly written.
    pending: Option<AccessSettings>,
    /// The settings of the card at its update from a version that ignored edits, if they differ from `applied`.
    ignored: Option<AccessSettings>,
}

fn record_path(root: &Path) -> PathBuf {
    root.join(STATE_DIRECTORY).join(RECORD_FILE)
}

fn save_record(root: &Path, applied: &AccessSettings, pending: Option<&AccessSettings>) -> Result<()> {
    let record = AccessRecord { applied: applied.clone(), pending: pending.cloned(), ignored: None };
    replace_file(&record_path(root), &serde_json::to_vec(&record)?, 0o600)
}

/// Whether the card still has the edits that its record lists as ignored. A boot must not apply these edits: they can make the
/// node unreachable, and a rollback does not restore `/etc`.
pub fn has_ignored_edits(root: &Path, card_settings: &CardNodeSettings) -> bool {
    let record: AccessRecord = read_state_file(&record_path(root)).unwrap_or_default();
    record.ignored == Some(AccessSettings::select_from(card_settings))
}

/// Applies what has changed in the settings of the card. Returns whether there was a change.
pub fn apply_changes(
    root: &Path,
    card_settings: &CardNodeSettings,
    defaults: &CardNodeSettings,
) -> Result<bool> {
    let record: Option<AccessRecord> = read_state_file(&record_path(root));
    let is_complete =
        record.as_ref().is_some_and(|record| record.pending.is_none() && record.ignored.is_none());
    let AccessRecord { mut applied, pending, .. } = record.unwrap_or_default();
    let wanted = AccessSettings::select_from(card_settings);
    if is_complete && applied == wanted {
        return Ok(false);
    }
    if let Some(pending) = pending {
        write_differences(root, &applied.with_defaults(defaults), &pending.with_defaults(defaults))?;
        applied = pending;
    }
    save_record(root, &applied, Some(&wanted))?;
    write_differences(root, &applied.with_defaults(defaults), &wanted.with_defaults(defaults))?;
    save_record(root, &wanted, None)?;
    Ok(true)
}

/// Applies the settings that `valid` has, and keeps the others as they were last applied. With `keeps_keys`, no key is removed.
pub fn apply_valid_settings(
    root: &Path,
    valid: CardNodeSettings,
    keeps_keys: bool,
    defaults: &CardNodeSettings,
) -> Result<()> {
    let AccessRecord { applied, pending, ignored } = read_state_file(&record_path(root)).unwrap_or_default();
    ensure!(
        ignored.is_none(),
        "the file also has edits from before an update, which wait for the correction"
    );
    let applied = pending.unwrap_or(applied).with_defaults(&CardNodeSettings::default());
    // A first Wi-Fi would take the static address away from the cable.
    let moves_address = valid.network.is_none() && applied.network.is_some() && applied.wifi.is_none();
    let wifi = valid.wifi.clone().filter(|_| !moves_address);
    let mut wanted = CardNodeSettings { console: None, wifi, ..valid }.with_defaults(applied.clone());
    if keeps_keys && !wanted.ssh_keys.is_empty() {
        let working_keys = applied.with_defaults(defaults.clone()).ssh_keys;
        wanted.ssh_keys.retain(|key| !working_keys.contains(key));
        wanted.ssh_keys.splice(..0, working_keys);
    }
    apply_changes(root, &wanted, defaults).map(drop)
}

/// Authorizes these keys too, even if the owner has removed them on the node.
pub fn add_missing_keys(root: &Path, keys: &[String]) -> Result<()> {
    update_authorized_keys(root, &[], keys)
}

fn write_differences(root: &Path, old: &CardNodeSettings, new: &CardNodeSettings) -> Result<()> {
    update_authorized_keys(root, &old.ssh_keys, &new.ssh_keys)?;
    for (old_file, new_file) in plan_access_files(old).iter().zip(&plan_access_files(new)) {
        if old_file != new_file {
            apply_file(root, new_file)?;
        }
    }
    // An agent with an unreadable file does not start and says why. The owner needs the network to repair it.
    let path = root.join(AGENT_CONFIG_FILE);
    let config = text_file::read_text(&path).ok();
    match config.and_then(|config| replace_agent_address(&config, agent_address(old), agent_address(new))) {
        Some(config) => replace_file(&path, config.as_bytes(), 0o600),
        None => Ok(()),
    }
}

fn update_authorized_keys(root: &Path, old_keys: &[String], new_keys: &[String]) -> Result<()> {
    let bytes = sys::ignore_missing(std::fs::read(root.join(AUTHORIZED_KEYS_FILE)))
        .with_context(|| format!("reading /{AUTHORIZED_KEYS_FILE}"))?
        .unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let new_text = merge_authorized_keys(&text, old_keys, new_keys);
    if new_text.lines().eq(text.lines()) {
        return Ok(());
    }
    // An empty file is removed, so that the SSH server does not start on a node without keys.
    let content = Some(new_text).filter(|text| !text.is_empty());
    apply_file(root, &PlannedFile { path: AUTHORIZED_KEYS_FILE, content, mode: 0o644 })
}

/// Removes the keys that the settings have lost from the text of an `authorized_keys`, and adds the keys that the
/// settings have gained. All other lines stay.
fn merge_authorized_keys(text: &str, old_keys: &[String], new_keys: &[String]) -> String {
    // Lines with the same key can have different options and comments.
    let has_key = |line: &str, key: &str| {
        let data = key.split(' ').nth(1);
        !line.trim_start().starts_with('#') && line.split_whitespace().any(|word| Some(word) == data)
    };
    let mut lines: Vec<&str> = text.lines().collect();
    for key in old_keys.iter().filter(|key| !new_keys.iter().any(|new_key| has_key(new_key, key))) {
        lines.retain(|line| !has_key(line, key));
    }
    for key in new_keys.iter().filter(|key| !old_keys.contains(key)) {
        if !lines.iter().any(|line| has_key(line, key)) {
            lines.push(key);
        }
    }
    lines.into_iter().flat_map(|line| [line, "\n"]).collect()
}

/// Returns the agent's `config.toml` with the new `address`, or `None` if the file stays as it is. An address that
/// the owner has chosen there stays.
fn replace_agent_address(config: &str, old: Option<IpAddr>, new: Option<IpAddr>) -> Option<String> {
    let mut document: toml_edit::DocumentMut = config.parse().ok()?;
    let current = document.get("address").and_then(|address| address.as_str()?.parse::<IpAddr>().ok());
    if old == new || current != old {
        return None;
    }
    match new {
        Some(address) => document["address"] = toml_edit::value(address.to_string()),
        None => drop(document.remove("address")),
    }
    Some(document.to_string())
}
