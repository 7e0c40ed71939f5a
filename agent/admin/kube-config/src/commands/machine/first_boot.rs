//! `kube-config first-boot`: configures a node from a file on its card, so that it needs no keyboard.
//!
//! `bramble.toml` on the FAT partition is parsed ([`card_settings`]), translated to configuration files
//! ([`plan`]) and applied ([`apply`]). This happens once: the applied text is stored in a marker file without
//! its secrets, and then the secrets are removed from the card's file as well.
//!
//! Every later boot looks for [`edits`]. Those of the [`access`] settings also apply in a cluster. Other edits
//! repeat the first boot until the node is in a cluster, and are reported afterwards.
//!
//! Of a file with [`mistakes`], only the settings apply with which the owner reaches the node.
//!
//! The order of the writes makes a power cut harmless: configuration files, pending setup, marker, card.
//! Without the marker, the next boot repeats everything. With it, the next boot removes secrets that are
//! still on the card. Secrets also leave a file that is not applied ([`card_secrets`]).
//!
//! The role needs the agent, so a second systemd unit runs `first-boot --finish` later. It loads the
//! container images of the card and enables the role, and retries until that works. An update brings its own
//! images, so the checksums of the loaded images are stored and compared at each boot. An image that cannot
//! be loaded is reported, and the node gets its role anyway.
//!
//! Settings of Raspberry Pi Imager and cloud-init on the card ([`imager`]) apply where `bramble.toml` has none.

mod access;
mod apply;
mod card_secrets;
mod console_password;
mod edits;
mod imager;
mod mistakes;
mod node_data;
mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use agent_socket::{AgentRequestError, EnableMasterRequest, EnableWorkerRequest, LoadImagesRequest};
use anyhow::{Context, Result, bail};
use card_settings::{
    CardNodeSettings, HardwareSettings, ImagerSettings, NodeRole, ParsedSettings, SettingsProblem,
    blank_secrets,
};
use clap::Args;

use crate::agent_request::{AgentCommandError, post_to_agent, request_agent_info};
use crate::commands::cluster::addresses::set_missing_cluster_address;
use crate::host::files::{STATE_DIRECTORY, read_if_exists, remove_file, replace_file};
use crate::host::loaded_images;
use crate::output::confirmation::{Confirmation, confirm_destruction};
pub(crate) use apply::{ERRORS_FILE, SETTINGS_FILE, read_settings_file};
use plan::PendingSetup;

const APPLIED_SETTINGS_FILE: &str = "applied.toml";
const PENDING_SETUP_FILE: &str = "setup.json";
/// The secrets that were removed from the card's file, for `--again`.
const SECRETS_FILE: &str = "secrets.json";
/// The fields of stored secrets that have changed, and that wait for `--again`.
const UNAPPLIED_SECRETS_FILE: &str = "unapplied-secrets.json";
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
    #[arg(long, hide = true, conflicts_with = "again")]
    finish: bool,
    /// The boot partition.
    #[arg(long, default_value = "/boot", hide = true)]
    boot: PathBuf,
    /// The root directory of the system.
    #[arg(long, default_value = "/", hide = true)]
    root: PathBuf,
}

pub(crate) async fn run(args: &FirstBootArgs, socket: &Path, confirmation: Confirmation) -> Result<()> {
    if let Some(file) = &args.check {
        return check_settings_file(file, &args.boot, &args.root);
    }
    if args.finish {
        return finish_setup(args, socket).await;
    }
    if args.again {
        let loss = "The settings in bramble.toml replace those of this node. config.toml loses its comments, and your \
                    changes of address, cluster_secret, labels and registries.";
        confirm_destruction(confirmation, loss)?;
    }
    let result = apply_card_settings(&args.boot, &args.root, args.again);
    let hostname = match &result {
        Ok(hostname) => hostname.clone(),
        Err(_) => mistakes::ensure_hostname(&args.root)
            .inspect_err(|error| eprintln!("warning: {error:#}"))
            .unwrap_or_default(),
    };
    if let Some(hostname) = hostname {
        if args.root == Path::new("/") {
            rustix::system::sethostname(hostname.as_bytes()).context("setting the hostname")?;
        }
        println!("This node is {hostname}.");
    }
    result.map(drop)
}

fn check_settings_file(file: &Path, boot: &Path, root: &Path) -> Result<()> {
    let name = || file.display().to_string();
    let bytes = std::fs::read(file).with_context(name)?;
    let text = card_settings::decode_settings_file(bytes).with_context(name)?;
    // The node has moved the secrets out of its own file. A file for another card has to contain its secrets.
    let is_own_file = file.canonicalize().is_ok_and(|file| file == boot.join(SETTINGS_FILE));
    let secrets = read_state_file(&root.join(STATE_DIRECTORY).join(SECRETS_FILE));
    let mut parsed_settings = match is_own_file {
        true => card_secrets::parse_with_stored_secrets(&text, root, &secrets.unwrap_or_default()),
        false => parse_settings(&text, root),
    };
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
    let public_text = format!("wifi: {message}");
    parsed_settings.problems.push(SettingsProblem {
        line,
        field: "wifi".to_owned(),
        what: message,
        public_text,
    });
}

/// Machines that do not run from a Bramble card are assumed to have Wi-Fi.
fn has_wifi(root: &Path) -> bool {
    root.join(WIFI_UNIT).exists() || !root.join(FIRST_BOOT_UNIT).exists()
}

fn format_problems(name: &str, parsed_settings: &ParsedSettings) -> String {
    let lines: Vec<String> = parsed_settings.problems.iter().map(|problem| format!("  {problem}")).collect();
    format!("{name} has mistakes:\n{}", lines.join("\n"))
}

/// Applies the settings of the card, or their changes. Returns the hostname if all settings were applied.
fn apply_card_settings(boot: &Path, root: &Path, reapply: bool) -> Result<Option<String>> {
    let state_directory = root.join(STATE_DIRECTORY);
    let marker = state_directory.join(APPLIED_SETTINGS_FILE);
    let applied_text = read_if_exists(&marker)?;
    let secrets_path = state_directory.join(SECRETS_FILE);
    // If the stored secrets are lost, the file has to have its secrets again. Missing ones are reported.
    let known_secrets: BTreeMap<String, String> = read_state_file(&secrets_path).unwrap_or_default();
    // These two steps do not depend on `bramble.toml`, and their failure must not leave the node without its network.
    let password_hash = imager::import_from_card(boot, root).and_then(|import| import.password_hash);
    if let Err(error) = console_password::apply_console_password(root, password_hash.as_deref()) {
        eprintln!("warning: cannot set the password of the console: {error:#}");
    }
    if let Err(error) = card_secrets::clean_editor_backups(boot, root, &known_secrets) {
        eprintln!("warning: cannot remove the secrets from the backups of {SETTINGS_FILE}: {error:#}");
    }
    mistakes::publish(root, []);
    let text = read_settings_file(boot).map_err(|error| {
        let problem = sys::format_error_chain(&error);
        mistakes::publish(root, [problem.clone()]);
        card_secrets::report_unreadable_file(boot, root, &problem)
    })?;
    let text = text.unwrap_or_default();
    let mut parsed_settings = card_secrets::parse_with_stored_secrets(&text, root, &known_secrets);
    reject_wifi_without_hardware(&text, root, &mut parsed_settings);
    if let Some(applied_text) = applied_text.as_deref().filter(|_| !reapply) {
        let file = edits::EditedFile {
            boot,
            root,
            text: &text,
            applied_text,
            parsed: &parsed_settings,
            known_secrets: &known_secrets,
        };
        if file.apply()? == edits::EditOutcome::Handled {
            return Ok(None);
        }
    }
    if !parsed_settings.problems.is_empty() {
        return Err(mistakes::handle_mistakes(boot, root, &text, &parsed_settings));
    }
    let blank_text = blank_secrets(&text, &parsed_settings.secret_spans);
    let new_import = imager::import_from_card(boot, root);
    let CombinedSettings { card, imported: imported_settings, defaults } =
        CombinedSettings::load(parsed_settings.settings, new_import, root)
            .map_err(|error| report_problem(boot, &format!("{error:#}")))?;
    imager::save_imported_settings(&state_directory, &imported_settings)?;
    access::apply_changes(root, &card, &defaults)?;
    let settings = card.with_defaults(defaults);
    // A file that cannot be read is replaced: without a keyboard, this is the only way to repair it.
    let agent_config = text_file::read_text(&root.join(agent_socket::AGENT_CONFIG_FILE)).unwrap_or_default();
    let kept_settings = plan::find_added_agent_settings(&agent_config, &applied_text.unwrap_or_default());
    let plan = plan::plan_first_boot(&settings, &unique_suffix(root), kept_settings)
        .context("the agent's settings")?;
    apply::apply_plan(root, &plan)?;
    access::add_missing_keys(root, &settings.ssh_keys)?;
    let setup = serde_json::to_vec(&plan.setup)?;
    replace_file(&state_directory.join(PENDING_SETUP_FILE), &setup, 0o600)?;
    replace_file(&secrets_path, &serde_json::to_vec(&parsed_settings.secret_values)?, 0o600)?;
    replace_file(&marker, blank_text.as_bytes(), 0o600)?;
    remove_file(&state_directory.join(UNAPPLIED_SECRETS_FILE))?;
    remove_file(&state_directory.join(card_secrets::PENDING_SECRETS_FILE))?;
    imager::remove_imager_files(boot, root)?;
    blank_secrets_and_report(
        boot,
        &text,
        &blank_text,
        imager::format_skipped_settings(&imported_settings).as_deref(),
    )?;
    Ok(Some(plan.hostname))
}

/// Reads a JSON file of the state directory. Returns `None` if the file is missing or damaged.
fn read_state_file<T: serde::de::DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// The settings of a node from all their sources.
struct CombinedSettings {
    /// `bramble.toml`, completed from the imported settings.
    card: CardNodeSettings,
    /// The imported settings to store, with the reasons for skipped ones.
    imported: ImagerSettings,
    /// The defaults of the image.
    defaults: CardNodeSettings,
}

impl CombinedSettings {
    /// `new_import` is from Imager's files that are on the card now.
    fn load(
        file_settings: CardNodeSettings,
        new_import: Option<ImagerSettings>,
        root: &Path,
    ) -> Result<Self> {
        let mut defaults = read_default_settings(root)?;
        // The defaults of an image can configure Wi-Fi although this board has none.
        defaults.wifi = defaults.wifi.filter(|_| has_wifi(root));
        let mut imported = imager::load_imported_settings(&root.join(STATE_DIRECTORY))?.unwrap_or_default();
        if let Some(mut new_import) = new_import {
            imager::report_overridden_access(&mut new_import, &file_settings);
            new_import.complete_from(&imported);
            imported = new_import;
        }
        if !file_settings.ssh_keys.is_empty() {
            // A lost key that was replaced must not return when the user removes `[ssh]`.
            imported.remove_ssh_keys();
        }
        let has_other_wifi = file_settings.wifi.is_some() || defaults.wifi.is_some();
        let usable_settings = imager::usable_settings(&mut imported, has_wifi(root), has_other_wifi);
        Ok(Self { card: file_settings.with_defaults(usable_settings), imported, defaults })
    }
}

/// Returns `[hardware]` of the text of a `bramble.toml`, completed from the imported settings and the defaults
/// of the image. Mistakes in other tables do not matter.
pub(crate) fn read_hardware_settings(text: &str, root: &Path) -> Result<HardwareSettings> {
    let mut parsed_settings = parse_settings(text, root);
    // A problem without a field is a syntax error, which can hide any line.
    let is_relevant = |field: &str| ["", "hardware"].contains(&mistakes::top_level_key(field));
    parsed_settings.problems.retain(|problem| is_relevant(&problem.field));
    if !parsed_settings.problems.is_empty() {
        bail!("{}\nNothing was changed.", format_problems(SETTINGS_FILE, &parsed_settings));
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

/// Removes the secrets from the card's file, and writes `message` to the card or deletes the earlier message.
fn blank_secrets_and_report(boot: &Path, text: &str, blank_text: &str, message: Option<&str>) -> Result<()> {
    apply::overwrite_boot_file(boot, SETTINGS_FILE, text, blank_text)?;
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
fn read_default_settings(root: &Path) -> Result<CardNodeSettings> {
    let path = root.join(DEFAULT_SETTINGS_FILE);
    let Some(text) = read_if_exists(&path)? else { return Ok(CardNodeSettings::default()) };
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
        let public_text = "data_disk: the node cannot move its data to this disk";
        return Err(report_setup_failure(args, public_text, &format!("data_disk: {error:#}")));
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
        let public_text =
            "role: the node cannot create or join the cluster yet, and tries again every ten seconds";
        return Err(report_setup_failure(
            args,
            public_text,
            &format!("{error:#}\n(This is tried again until it works.)"),
        ));
    }
    remove_file(&path)?;
    mistakes::publish_setup_failure(&args.root, "");
    refusal_message.iter().for_each(|problem| eprint!("{problem}"));
    if mistakes::has_mistakes(&args.root) {
        return Ok(());
    }
    let skipped_settings = imager::load_imported_settings(&args.root.join(STATE_DIRECTORY))?
        .as_ref()
        .and_then(imager::format_skipped_settings);
    let message: String = skipped_settings.into_iter().chain(refusal_message).collect();
    apply::write_errors_file(&args.boot, Some(message.as_str()).filter(|message| !message.is_empty()))
}

/// The setup is that of an earlier file. Mistakes of the present file stay on the card, because the owner has to correct them first.
fn report_setup_failure(args: &FirstBootArgs, public_text: &'static str, problem: &str) -> anyhow::Error {
    mistakes::publish_setup_failure(&args.root, public_text);
    if mistakes::has_mistakes(&args.root) {
        anyhow::anyhow!("{problem}")
    } else {
        report_problem(&args.boot, problem)
    }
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
        post_to_agent(socket, &LoadImagesRequest { path })
            .await
            .with_context(|| format!("loading {name}"))?;
    }
    loaded_images::write_checksums(root, &checksums)
}

async fn enable_role(setup: &PendingSetup, socket: &Path) -> Result<()> {
    let Some(role) = setup.role else { return Ok(()) };
    // After a power cut, the node may have its role although the setup is still pending.
    let has_role = request_agent_info(socket).await?.role.is_in_cluster();
    match role {
        _ if has_role => {}
        NodeRole::Master => {
            let request = EnableMasterRequest::default();
            post_to_agent(socket, &request).await.context("role")?;
        }
        NodeRole::Worker(master) => {
            let request =
                EnableWorkerRequest { master, token: setup.token.clone(), no_vote: false, address: None };
            post_to_agent(socket, &request).await.with_context(|| format!("role = \"worker {master}\""))?;
        }
    }
    if let Some(address) = setup.cluster_address {
        set_missing_cluster_address(address, socket).await.context("cluster_address")?;
    }
    Ok(())
}
