//! Keeps a node reachable although its `bramble.toml` has mistakes. The valid hostname, SSH keys, Wi-Fi and network apply.
//! Nothing else does, so the node takes no role with settings that its owner has not meant.

use std::path::{Path, PathBuf};

use agent_socket::{PUBLIC_FAILURE_FILE, PUBLIC_MISTAKES_FILE};
use anyhow::Result;
use card_settings::{CardNodeSettings, ParsedSettings};

use super::apply::apply_file;
use super::plan::{HOSTNAME_FILE, PlannedFile, hostname_or_default, plan_access_files, plan_hostname_files};
use super::{
    APPLIED_SETTINGS_FILE, CombinedSettings, SETTINGS_FILE, access, card_secrets, format_problems, imager,
    node_data, unique_suffix,
};
use crate::host::files::{STATE_DIRECTORY, read_if_exists, replace_file};

const IMAGE_HOSTNAME: &str = "bramble";

/// Applies what is valid, reports the mistakes on the card and on the node's page, and returns them as an error.
pub fn handle_mistakes(boot: &Path, root: &Path, text: &str, parsed: &ParsedSettings) -> anyhow::Error {
    let lines = parsed.problems.iter();
    publish(
        root,
        lines.map(|problem| format!("Line {} of {SETTINGS_FILE}: {}", problem.line, problem.public_text)),
    );
    // A problem without a field is a syntax error, after which the meaning of other lines is uncertain.
    if parsed.problems.iter().any(|problem| problem.field.is_empty()) {
        return card_secrets::report_syntax_errors(boot, root, text, parsed);
    }
    let problems = format_problems(SETTINGS_FILE, parsed);
    let outcome = match apply_valid_settings(boot, root, text, parsed) {
        Ok(()) => "Only the valid hostname, SSH keys, Wi-Fi and network settings were applied.".to_owned(),
        Err(error) => format!("The valid settings cannot be applied: {error:#}"),
    };
    card_secrets::report_mistakes(boot, root, text, &format!("{problems}\n{outcome}"))
}

/// Replaces the mistakes on the page of a node without a cluster. They must not contain values of the file.
pub fn publish(root: &Path, mistakes: impl IntoIterator<Item = String>) {
    write_public_file(root, PUBLIC_MISTAKES_FILE, &Vec::from_iter(mistakes).join("\n"));
}

/// Says on that page why the pending setup fails. An empty text ends the failure.
pub fn publish_setup_failure(root: &Path, text: &'static str) {
    write_public_file(root, PUBLIC_FAILURE_FILE, text);
}

/// Whether this boot has found mistakes.
pub fn has_mistakes(root: &Path) -> bool {
    root.join(PUBLIC_MISTAKES_FILE).exists()
}

fn write_public_file(root: &Path, path: &'static str, text: &str) {
    let content = (!text.is_empty()).then(|| format!("{text}\n"));
    if let Err(error) = apply_file(root, &PlannedFile { path, content, mode: 0o644 }) {
        eprintln!("warning: cannot show the mistakes on the node's page: {error:#}");
    }
}

/// Returns the node's name. A new node gets the default name in place of the image's, which every new card shares.
pub fn ensure_hostname(root: &Path) -> Result<Option<String>> {
    let is_new = !applied_settings_path(root).exists() && !node_data::is_cluster_member(root);
    if is_new && read_hostname(root)?.is_none_or(|name| name == IMAGE_HOSTNAME) {
        write_hostname(root, &hostname_or_default(None, &unique_suffix(root)))?;
    }
    read_hostname(root)
}

pub fn top_level_key(field: &str) -> &str {
    field.split('.').next().unwrap_or_default()
}

fn applied_settings_path(root: &Path) -> PathBuf {
    root.join(STATE_DIRECTORY).join(APPLIED_SETTINGS_FILE)
}

fn read_hostname(root: &Path) -> Result<Option<String>> {
    Ok(read_if_exists(&root.join(HOSTNAME_FILE))?.map(|name| name.trim().to_owned()))
}

fn write_hostname(root: &Path, name: &str) -> Result<()> {
    plan_hostname_files(name).iter().try_for_each(|file| apply_file(root, file))
}

fn apply_valid_settings(boot: &Path, root: &Path, text: &str, parsed: &ParsedSettings) -> Result<()> {
    let has_mistake = |key: &str| parsed.problems.iter().any(|problem| top_level_key(&problem.field) == key);
    let marker = applied_settings_path(root);
    let applied_text = read_if_exists(&marker)?;
    let CombinedSettings { card, defaults, .. } =
        CombinedSettings::load(parsed.settings.clone(), imager::import_from_card(boot, root), root)?;
    // After the first boot, a misspelt table must not bring back the settings of Imager that the table has replaced.
    let mut valid = if applied_text.is_some() { parsed.settings.clone() } else { card };
    let has_misnamed_wifi = text
        .parse::<toml::Table>()?
        .iter()
        .any(|(name, table)| name != "wifi" && table.get("ssid").is_some());
    if has_mistake("wifi") || has_misnamed_wifi {
        // Without the Wi-Fi, its static address would move to the cable.
        (valid.wifi, valid.network) = (None, None);
    }
    valid.network.take_if(|_| has_mistake("network"));
    access::apply_valid_settings(root, valid.clone(), has_mistake("ssh"), &defaults)?;
    let current_name = read_hostname(root)?;
    if let Some(name) = &valid.hostname
        && current_name.as_ref() != Some(name)
        && !node_data::is_cluster_member(root)
    {
        if let Some(applied_text) = &applied_text {
            // The corrected file has to count as a change, also if it returns to the earlier name.
            let mut applied: toml_edit::DocumentMut = applied_text.parse()?;
            applied["hostname"] = toml_edit::value(name);
            replace_file(&marker, applied.to_string().as_bytes(), 0o600)?;
        }
        write_hostname(root, name)?;
    }
    if applied_text.is_none() {
        apply_image_defaults(root, valid.with_defaults(defaults))?;
    }
    Ok(())
}

/// At the first boot, the keys and networks that an image has as defaults are not written yet.
fn apply_image_defaults(root: &Path, settings: CardNodeSettings) -> Result<()> {
    let [wifi, network, _console] = plan_access_files(&settings);
    [wifi, network]
        .iter()
        .filter(|file| file.content.is_some())
        .try_for_each(|file| apply_file(root, file))?;
    access::add_missing_keys(root, &settings.ssh_keys)
}
