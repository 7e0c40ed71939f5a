//! `kube-config first-boot`: configures a node from a file on its card, so that it needs no keyboard.
//!
//! `bramble.toml` on the FAT partition is parsed ([`card_settings`]), translated to configuration files
//! ([`plan`]) and applied ([`apply`]). This happens once: the applied text is stored in a marker file without
//! its secrets, and then the secrets are removed from the card's file as well. Until the node is in a
//! cluster, a changed file is applied again.
//!
//! The order of the writes makes a power cut harmless: configuration files, pending setup, marker, card.
//! Without the marker, the next boot repeats everything. With it, the next boot only removes secrets that are
//! still on the card.
//!
//! The role needs the agent, so a second systemd unit runs `first-boot --finish` later. It loads the
//! container images of the card and enables the role, and retries until that works. An update brings its own
//! images, so the checksums of the loaded images are stored and compared at each boot. An image that cannot
//! be loaded is reported, and the node gets its role anyway.
//!
//! Settings of Raspberry Pi Imager and cloud-init on the card ([`imager`]) apply where `bramble.toml` has none.

mod apply;
mod imager;
mod node_data;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use agent_socket::{AgentRequestError, EnableMasterRequest, EnableWorkerRequest, LoadImagesRequest};
use anyhow::{Context, Result, bail};
use card_settings::{
    HardwareSettings, NodeRole, NodeSettings, ParsedSettings, SettingsProblem, blank_secrets,
};
use clap::Args;

use crate::agent_request::{AgentCommandError, post_to_agent, request_agent_info};
use crate::commands::addresses::set_missing_cluster_address;
use crate::host::files::{STATE_DIRECTORY, read_if_exists, remove_file, replace_file};
use crate::host::loaded_images;
pub(crate) use apply::{SETTINGS_FILE, read_settings_file};
use plan::PendingSetup;

const APPLIED_SETTINGS_FILE: &str = "applied.toml";
const PENDING_SETUP_FILE: &str = "setup.json";
/// The secrets that were removed from the card's file, for `--again`.
const SECRETS_FILE: &str = "secrets.json";
const DEFAULT_SETTINGS_FILE: &str = "usr/share/bramble/defaults.toml";
const IMAGES_DIRECTORY: &str = "usr/share/bramble/images";
/// The checksums of the image archives, in the format of `sha256sum`. `image-builder` writes the file.
const IMAGE_CHECKSUMS_FILE: &str = "usr/share/bramble/images.sha256";
const TIME_ZONE_DIRECTORY: &str = "usr/share/zoneinfo";
/// Every card has this unit. Cards for boards with Wi-Fi also have the next one.
const FIRST_BOOT_UNIT: &str = "usr/lib/systemd/system/bramble-first-boot.service";
const WIFI_UNIT: &str = "usr/lib/systemd/system/bramble-wifi@.service";

#[derive(Debug, Args)]
pub(crate) struct FirstBootArgs {
    /// Only check this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["again", "finish"])]
    pub(crate) check: Option<PathBuf>,
    /// Read bramble.toml again, even if this node is in a cluster.
    #[arg(long)]
    again: bool,
    /// Load the card's images and enable the role. systemd runs this once the agent runs.
    #[arg(long, conflicts_with = "again")]
    finish: bool,
    /// The boot partition.
    #[arg(long, default_value = "/boot", hide = true)]
    boot: PathBuf,
    /// The root directory of the system.
    #[arg(long, default_value = "/", hide = true)]
    root: PathBuf,
}

pub(crate) async fn run(args: &FirstBootArgs, socket: &Path) -> Result<()> {
    if let Some(file) = &args.check {
        return check_settings_file(file, &args.root);
    }
    if args.finish {
        return finish_setup(args, socket).await;
    }
    let hostname = match apply_settings_once(&args.boot, &args.root, args.again)? {
        Some(hostname) => hostname,
        None => return Ok(()),
    };
    if args.root == Path::new("/") {
        rustix::system::sethostname(hostname.as_bytes()).context("setting the hostname")?;
    }
    println!("This node is {hostname}.");
    Ok(())
}

fn check_settings_file(file: &Path, root: &Path) -> Result<()> {
    let name = || file.display().to_string();
    let bytes = std::fs::read(file).with_context(name)?;
    let text = card_settings::decode_settings_file(bytes).with_context(name)?;
    let mut parsed_settings = parse_settings(&text, root);
    reject_wifi_without_hardware(&text, root, &mut parsed_settings);
    if parsed_settings.problems.is_empty() {
        println!("{}: no mistakes found", file.display());
        return Ok(());
    }
    bail!("{}", format_problems(&file.display().to_string(), &parsed_settings))
}

fn parse_settings(text: &str, root: &Path) -> ParsedSettings {
    parse_settings_with_secrets(text, root, &BTreeMap::new())
}

fn parse_settings_with_secrets(
    text: &str,
    root: &Path,
    secrets: &BTreeMap<String, String>,
) -> ParsedSettings {
    card_settings::parse_settings_with_secrets(text, &|zone| is_time_zone(root, zone), secrets)
}

/// A system without the time zone database accepts every name.
fn is_time_zone(root: &Path, zone: &str) -> bool {
    let zones = root.join(TIME_ZONE_DIRECTORY);
    !zones.is_dir() || zones.join(zone).is_file()
}

/// Reports Wi-Fi settings for a board without Wi-Fi. They would also move a static address from the cable to
/// the Wi-Fi.
fn reject_wifi_without_hardware(text: &str, root: &Path, parsed_settings: &mut ParsedSettings) {
    if parsed_settings.settings.wifi.is_none() || has_wifi(root) {
        return;
    }
    let is_wifi_key = |line: &str| line.trim_start_matches([' ', '\t', '[']).starts_with("wifi");
    let line = text.lines().position(is_wifi_key).map_or(0, |index| index + 1);
    let message = "this card's system is for a board without Wi-Fi: remove the section".to_owned();
    parsed_settings.problems.push(SettingsProblem { line, field: "wifi".to_owned(), what: message });
}

/// Machines that do not run from a Bramble card are assumed to have Wi-Fi.
fn has_wifi(root: &Path) -> bool {
    root.join(WIFI_UNIT).exists() || !root.join(FIRST_BOOT_UNIT).exists()
}

fn format_problems(name: &str, parsed_settings: &ParsedSettings) -> String {
    let lines: Vec<String> = parsed_settings.problems.iter().map(|problem| format!("  {problem}")).collect();
    format!("{name} has mistakes; nothing was changed:\n{}", lines.join("\n"))
}

/// Applies the settings of the card, unless that was done before. Returns the hostname if settings were
/// applied.
fn apply_settings_once(boot: &Path, root: &Path, reapply: bool) -> Result<Option<String>> {
    let marker = root.join(STATE_DIRECTORY).join(APPLIED_SETTINGS_FILE);
    let applied_text = read_if_exists(&marker)?;
    let is_due = applied_text.is_none() || reapply;
    let text = match read_settings_file(boot) {
        // A missing file changes nothing. Perhaps the boot partition could not be mounted.
        Ok(None) if !is_due => return Ok(None),
        Ok(text) => text.unwrap_or_default(),
        Err(error) if is_due || !node_data::is_cluster_member(root) => {
            return Err(report_problem(boot, &format!("{:#}", anyhow::Error::from(error))));
        }
        // The node is in a cluster and does not apply changes, so problems of the file do not matter.
        Err(_) => return Ok(None),
    };
    let secrets_path = root.join(STATE_DIRECTORY).join(SECRETS_FILE);
    // If the stored secrets are lost, the file has to have its secrets again. Missing ones are reported.
    let stored_secrets =
        std::fs::read(&secrets_path).ok().and_then(|text| serde_json::from_slice(&text).ok());
    let mut known_secrets: BTreeMap<String, String> = stored_secrets.unwrap_or_default();
    let mut parsed_settings = parse_settings_with_secrets(&text, root, &known_secrets);
    reject_wifi_without_hardware(&text, root, &mut parsed_settings);
    let blank_text = blank_secrets(&text, &parsed_settings.secret_spans);
    let state_directory = root.join(STATE_DIRECTORY);
    if let Some(applied_text) = applied_text.as_ref().filter(|_| !reapply) {
        // A new password may have the same length as the old one. The text without secrets does not show that
        // change.
        let has_new_secrets = parsed_settings
            .secret_values
            .iter()
            .any(|(field, secret)| known_secrets.get(field) != Some(secret));
        let is_changed = has_new_secrets || differs_outside_of_hardware(&blank_text, applied_text);
        let changed_file = if is_changed { Some(SETTINGS_FILE) } else { imager::find_imager_file(boot) };
        // A node without a cluster may have wrong settings, such as the Wi-Fi password. Then this file is the
        // only way to correct them.
        if changed_file.is_none() || node_data::is_cluster_member(root) {
            if has_new_secrets {
                // The card loses its secrets now, and `--again` needs them later.
                known_secrets.extend(parsed_settings.secret_values);
                replace_file(&secrets_path, &serde_json::to_vec(&known_secrets)?, 0o600)?;
            }
            return report_ignored_changes(boot, &text, &blank_text, changed_file).map(|()| None);
        }
    }
    if !parsed_settings.problems.is_empty() {
        return Err(report_problem(boot, &format_problems(SETTINGS_FILE, &parsed_settings)));
    }
    let defaults =
        read_default_settings(root).map_err(|error| report_problem(boot, &format!("{error:#}")))?;
    let mut imported_settings = imager::load_imported_settings(&state_directory)?.unwrap_or_default();
    if let Some(mut new_settings) = imager::import_from_card(boot, &|zone| is_time_zone(root, zone)) {
        new_settings.complete_from(&imported_settings);
        imported_settings = new_settings;
    }
    let has_other_wifi = parsed_settings.settings.wifi.is_some() || defaults.wifi.is_some();
    let usable_settings = imager::usable_settings(&mut imported_settings, has_wifi(root), has_other_wifi);
    imager::save_imported_settings(&state_directory, &imported_settings)?;
    let mut settings = parsed_settings.settings.with_defaults(usable_settings).with_defaults(defaults);
    // The defaults of an image do not know the board.
    settings.wifi = settings.wifi.filter(|_| has_wifi(root));
    // A file that cannot be read is replaced: without a keyboard, this is the only way to repair it.
    let agent_config = text_file::read_text(&root.join(agent_socket::AGENT_CONFIG_FILE)).unwrap_or_default();
    let kept_settings = plan::find_added_agent_settings(&agent_config, &applied_text.unwrap_or_default());
    let plan = plan::plan_first_boot(&settings, &unique_suffix(root), kept_settings)
        .context("the agent's settings")?;
    apply::apply_plan(root, &plan)?;
    let setup = serde_json::to_vec(&plan.setup)?;
    replace_file(&state_directory.join(PENDING_SETUP_FILE), &setup, 0o600)?;
    replace_file(&secrets_path, &serde_json::to_vec(&parsed_settings.secret_values)?, 0o600)?;
    replace_file(&marker, blank_text.as_bytes(), 0o600)?;
    imager::remove_imager_files(boot)?;
    blank_secrets_and_report(
        boot,
        &text,
        &blank_text,
        imager::format_skipped_settings(&imported_settings).as_deref(),
    )?;
    Ok(Some(plan.hostname))
}

/// `kube-config hardware` applies `[hardware]` at every boot, so a change of that table does not count.
fn differs_outside_of_hardware(text: &str, other_text: &str) -> bool {
    let other_settings = |text: &str| {
        let mut table: toml::Table = text.parse().ok()?;
        table.remove("hardware");
        Some(table)
    };
    text != other_text && other_settings(text).is_none_or(|table| Some(table) != other_settings(other_text))
}

/// Returns `[hardware]` of the text of a `bramble.toml`, completed from the imported settings and the defaults
/// of the image. Mistakes in other tables do not matter.
pub(crate) fn read_hardware_settings(text: &str, root: &Path) -> Result<HardwareSettings> {
    let mut parsed_settings = parse_settings(text, root);
    // A problem without a field is a syntax error, which can hide any line.
    let is_relevant = |field: &str| ["", "hardware"].contains(&field.split('.').next().unwrap_or_default());
    parsed_settings.problems.retain(|problem| is_relevant(&problem.field));
    if !parsed_settings.problems.is_empty() {
        bail!("{}", format_problems(SETTINGS_FILE, &parsed_settings));
    }
    let imported_settings = imager::load_imported_settings(&root.join(STATE_DIRECTORY))?.unwrap_or_default();
    let settings = parsed_settings
        .settings
        .hardware
        .with_defaults(parse_settings(&imported_settings.settings, root).settings.hardware)
        .with_defaults(read_default_settings(root)?.hardware);
    match settings.find_pin_conflict() {
        Some(conflict) => bail!("{conflict}; nothing was changed"),
        None => Ok(settings),
    }
}

/// Removes secrets from the card's file, and reports changes that are not applied.
fn report_ignored_changes(
    boot: &Path,
    text: &str,
    blank_text: &str,
    changed_file: Option<&str>,
) -> Result<()> {
    let message = changed_file.map(|name| {
        format!(
            "{name} was changed after this node had joined its cluster, and was not applied again.\nTo apply \
             it: type kube-config first-boot --again, and reboot\n"
        )
    });
    if text == blank_text && message.is_none() {
        return Ok(());
    }
    blank_secrets_and_report(boot, text, blank_text, message.as_deref())
}

/// Removes the secrets from the card's file, and writes `message` to the card or deletes the earlier message.
fn blank_secrets_and_report(boot: &Path, text: &str, blank_text: &str, message: Option<&str>) -> Result<()> {
    apply::overwrite_settings_file(boot, text, blank_text)?;
    apply::write_errors_file(boot, message)
}

/// Writes a problem to the card, and returns it as an error.
fn report_problem(boot: &Path, problem: &str) -> anyhow::Error {
    let error = anyhow::anyhow!("{problem}");
    match apply::write_errors_file(boot, Some(&format!("{problem}\n"))) {
        Ok(()) => error,
        Err(write_error) => error.context(format!("{}: {write_error:#}", apply::ERRORS_FILE)),
    }
}

/// Reads the settings that the layers of this image have as defaults.
fn read_default_settings(root: &Path) -> Result<NodeSettings> {
    let path = root.join(DEFAULT_SETTINGS_FILE);
    let Some(text) = read_if_exists(&path)? else { return Ok(NodeSettings::default()) };
    let parsed_settings = parse_settings(&text, root);
    if !parsed_settings.problems.is_empty() {
        bail!("{}", format_problems(&path.display().to_string(), &parsed_settings));
    }
    Ok(parsed_settings.settings)
}

/// Returns six digits of the machine ID, which distinguish this node's default hostname from others.
fn unique_suffix(root: &Path) -> String {
    let id = std::fs::read_to_string(root.join("etc/machine-id")).unwrap_or_default();
    let digits: String = id.chars().filter(char::is_ascii_hexdigit).take(6).collect();
    if digits.len() == 6 { digits } else { "node".to_owned() }
}

async fn finish_setup(args: &FirstBootArgs, socket: &Path) -> Result<()> {
    let path = args.root.join(STATE_DIRECTORY).join(PENDING_SETUP_FILE);
    let setup = read_if_exists(&path)?.map(|text| serde_json::from_str::<PendingSetup>(&text));
    let setup = setup.transpose().with_context(|| path.display().to_string())?;
    if let Some(disk) = setup.as_ref().and_then(|setup| setup.data_disk.as_ref())
        && let Err(error) = node_data::set_up_data_disk(disk, &args.root, socket).await
    {
        return Err(report_problem(&args.boot, &format!("data_disk: {error:#}")));
    }
    let is_refusal = |error: &anyhow::Error| {
        matches!(error.downcast_ref(), Some(AgentCommandError::Request(AgentRequestError::Failed(_))))
    };
    let refusal = match load_images(&args.root, socket).await {
        Err(error) if is_refusal(&error) => Some(error),
        result => result.map(|()| None)?,
    };
    // A refused archive is not an error of this command. systemd would repeat it every ten seconds, with the
    // same result and another write to the card.
    let refusal_message = refusal.map(|error| format!("{error:#}\n(The next boot tries it again.)\n"));
    let Some(setup) = setup else {
        // Problems with the images of an update only go to the journal. The file on the card is for the
        // person who sets it up.
        refusal_message.iter().for_each(|problem| eprint!("{problem}"));
        return Ok(());
    };
    if let Err(error) = enable_role(&setup, socket).await {
        return Err(report_problem(&args.boot, &format!("{error:#}\n(This is tried again until it works.)")));
    }
    remove_file(&path)?;
    refusal_message.iter().for_each(|problem| eprint!("{problem}"));
    let skipped_settings = imager::load_imported_settings(&args.root.join(STATE_DIRECTORY))?
        .as_ref()
        .and_then(imager::format_skipped_settings);
    let message: String = skipped_settings.into_iter().chain(refusal_message).collect();
    apply::write_errors_file(&args.boot, Some(message.as_str()).filter(|message| !message.is_empty()))
}

/// Loads the image archives of this system, unless they were loaded before.
async fn load_images(root: &Path, socket: &Path) -> Result<()> {
    // A system without container images has no checksums.
    let checksums = read_if_exists(&root.join(IMAGE_CHECKSUMS_FILE))?.unwrap_or_default();
    if loaded_images::read_checksums(root) == checksums {
        return Ok(());
    }
    for (_, name) in checksums.lines().filter_map(|line| line.split_once("  ")) {
        let path = root.join(IMAGES_DIRECTORY).join(name);
        post_to_agent(socket, "/load", &LoadImagesRequest { path })
            .await
            .with_context(|| format!("loading {name}"))?;
    }
    loaded_images::write_checksums(root, &checksums)
}

async fn enable_role(setup: &PendingSetup, socket: &Path) -> Result<()> {
    let Some(role) = setup.role else { return Ok(()) };
    // After a power cut, the node may have its role although the setup is still pending.
    let has_role = request_agent_info(socket).await?.role != "none";
    match role {
        _ if has_role => {}
        NodeRole::Master => {
            let request = EnableMasterRequest::default();
            post_to_agent(socket, "/enable-master", &request).await.context("role")?;
        }
        NodeRole::Worker(master) => {
            let request =
                EnableWorkerRequest { master, token: setup.token.clone(), no_vote: false, address: None };
            post_to_agent(socket, "/enable-worker", &request)
                .await
                .with_context(|| format!("role = \"worker {master}\""))?;
        }
    }
    if let Some(address) = setup.cluster_address {
        set_missing_cluster_address(address, socket).await.context("cluster_address")?;
    }
    Ok(())
}
