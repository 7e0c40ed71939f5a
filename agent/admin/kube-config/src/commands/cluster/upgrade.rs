//! `kube-config upgrade`: changes the slots of this node's card, or upgrades all nodes of the cluster. The
//! crate [`upgrade`] does the work.

mod cluster;
mod window;

use std::path::{Path, PathBuf};

use agent_socket::AGENT_CONFIG_FILE;
use anyhow::{Context, Result};
use boot_slots::{BootState, Slot, SpareSlot};
use clap::{Args, ValueHint};
use serde::Serialize;
use update_bundle::{ReleaseNotice, TrustedKeys};
use upgrade::manual::{ClusterUpgradeStatus, ManualUpgradeOptions};
use upgrade::{ClusterUpdateSource, NodeCard, RollbackReport, UPDATE_KEYS_DIRECTORY, UpdateOptions};

use crate::agent_request::{OPTIONAL_REQUEST_TIMEOUT, connect_as_administrator, request_agent_info};
use crate::host::agent_settings::AgentSettings;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::progress_printer::create_update_printer;

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The update bundle: a file, or an http(s) address. `{board}` in it stands for the node's board. Without
    /// it, the newest release in the update index.
    #[arg(value_hint = ValueHint::FilePath)]
    bundle: Option<String>,
    /// The update index: a file, or an http(s) address. The default is `update_index` in config.toml, or else
    /// the index of the card's release.
    #[arg(long, value_hint = ValueHint::FilePath, conflicts_with_all = ["bundle", "allow_older", "status", "commit", "fall_back"])]
    index: Option<String>,
    /// Only show whether the update index has a newer release for this node.
    #[arg(long, conflicts_with_all = ["bundle", "cluster", "no_reboot", "allow_older", "status", "commit", "fall_back"])]
    check: bool,
    /// Make a backup, and upgrade all nodes, one after the other, this one last; stop at the first that fails.
    #[arg(long, conflicts_with_all = ["no_reboot", "fall_back"])]
    cluster: bool,
    /// Install new releases on all cards every week at this time, such as 'sun 03:00', or `off`. Without a value, show the
    /// window and the last result.
    #[arg(long, value_name = "WHEN", conflicts_with_all = ["bundle", "check", "cluster", "no_reboot", "allow_older", "status", "commit", "fall_back"])]
    window: Option<Option<String>>,
    /// Accept the notice of this version, so that the window installs the update.
    #[arg(long, value_name = "VERSION", conflicts_with_all = ["bundle", "index", "check", "cluster", "window", "no_reboot", "allow_older", "status", "commit", "fall_back"])]
    agree: Option<String>,
    /// Install the new system, but do not reboot.
    #[arg(long)]
    no_reboot: bool,
    /// Accept an update that is older than the running system.
    #[arg(long, requires = "bundle")]
    allow_older: bool,
    /// End when the parent process ends. The agent uses this, so that no upgrade continues without it.
    #[arg(long, hide = true)]
    die_with_parent: bool,
    /// Show the two slots, the reason for a rollback, and the result of the last `--cluster` on this node.
    #[arg(long, conflicts_with_all = ["bundle", "cluster", "no_reboot", "allow_older", "commit", "fall_back"])]
    status: bool,
    /// Keep the running system. This happens automatically once the agent is healthy.
    #[arg(long, conflicts_with_all = ["bundle", "cluster", "no_reboot", "allow_older", "fall_back"])]
    commit: bool,
    /// Reboot into the other system.
    #[arg(long, conflicts_with_all = ["bundle", "allow_older"])]
    fall_back: bool,
    /// The directory of the public keys that verify updates.
    #[arg(long, default_value = UPDATE_KEYS_DIRECTORY, hide = true)]
    keys: PathBuf,
}

impl UpgradeArgs {
    fn update_options(&self, location: String) -> UpdateOptions {
        UpdateOptions { location, keys_directory: self.keys.clone(), allow_older: self.allow_older }
    }

    /// Returns `--index`, or else the update index of the system below `root`.
    fn index_location(&self, root: &Path) -> Result<String> {
        if let Some(location) = &self.index {
            return Ok(location.clone());
        }
        upgrade::select_update_index(AgentSettings::load(root)?.update_index, root)?.with_context(|| {
            format!(
                "no update index is configured: name a bundle, add --index ADDRESS, or set update_index in \
                 /{AGENT_CONFIG_FILE}"
            )
        })
    }
}

pub(crate) async fn run(
    args: &UpgradeArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    if args.die_with_parent {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    }
    if let Some(when) = &args.window {
        return window::run(args, when.as_deref(), socket, json).await;
    }
    if let Some(version) = &args.agree {
        return window::agree_to_notices(version, socket).await;
    }
    if args.cluster {
        return upgrade_cluster(args, socket, confirmation).await;
    }
    if args.status {
        return print_status(socket, json).await;
    }
    let card = NodeCard::find()?;
    let running = card.running_slot();
    if args.commit {
        if card.commit_running_slot()? {
            println!("Slot {running} is healthy and stays.");
        }
        return Ok(());
    }
    if args.fall_back {
        println!("Slot {} boots next.", card.select_other_slot()?);
        // The agent reports its own fallbacks.
        if !args.die_with_parent
            && let Err(error) = report_fall_back(&card, socket).await
        {
            eprintln!(
                "warning: cannot report the fallback to the cluster: {error:#}. If this node was upgraded without --cluster, \
                 automatic updates install the release again: `kube-config upgrade --window off` stops them"
            );
        }
    } else {
        let location = match &args.bundle {
            Some(location) => location.clone(),
            None => match find_newer_bundle(&card, args, confirmation).await? {
                Some(location) if !args.check => location,
                _ => return Ok(()),
            },
        };
        let update = args.update_options(location);
        let manifest = card.install_update(&update, create_update_printer()).await?;
        println!("Version {} is in slot {}, checked, and boots next.", manifest.version, running.other());
        println!("It stays once its agent is healthy; otherwise this system boots again.");
    }
    if let Err(error) = RollbackReport::reset(Path::new("/")) {
        eprintln!("warning: cannot empty the log of the previous update: {error}");
    }
    if args.no_reboot {
        println!("Reboot to use it.");
        return Ok(());
    }
    Ok(upgrade::reboot_machine()?)
}

async fn report_fall_back(card: &NodeCard, socket: &Path) -> Result<()> {
    let report = async {
        let info = request_agent_info(socket).await?;
        if info.role.is_in_cluster() {
            let client = connect_as_administrator(socket).await?;
            upgrade::record_fall_back(&client, &info.node, &card.read_running_version()?).await?;
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(OPTIONAL_REQUEST_TIMEOUT, report).await.context("the cluster does not answer")?
}

/// Looks for a newer release in the update index, prints the result, and returns the location of its bundle.
async fn find_newer_bundle(
    card: &NodeCard,
    args: &UpgradeArgs,
    confirmation: Confirmation,
) -> Result<Option<String>> {
    let Some(update) = card.find_update(&args.index_location(Path::new("/"))?, &args.keys).await? else {
        println!("This node is up to date.");
        return Ok(None);
    };
    println!(
        "Version {} is available: {}",
        update.manifest.version,
        url_credentials::hide_credentials(&update.location)
    );
    if let Some(note) = update.describe_skipped_version() {
        println!("{note}");
    }
    confirm_notices(&update.notices, if args.check { Confirmation::Given } else { confirmation })?;
    Ok(Some(update.location))
}

fn confirm_notices<'a>(
    notices: impl IntoIterator<Item = &'a ReleaseNotice>,
    confirmation: Confirmation,
) -> Result<()> {
    match notices.into_iter().map(ToString::to_string).collect::<Vec<_>>().join("\n").as_str() {
        "" => {}
        text if confirmation != Confirmation::Given => confirm_destruction(confirmation, text)?,
        text => println!("{text}"),
    }
    Ok(())
}

/// Upgrades all nodes of the cluster. This node has to accept a bundle that the user names. With an index it
/// needs no card, because the master of cards may run the Debian package.
async fn upgrade_cluster(args: &UpgradeArgs, socket: &Path, confirmation: Confirmation) -> Result<()> {
    let source = match &args.bundle {
        Some(location) => {
            let manifest = NodeCard::find()?.read_manifest(&args.update_options(location.clone())).await?;
            ClusterUpdateSource::Bundle { location: location.clone(), id: upgrade::bundle_id(&manifest) }
        }
        None => ClusterUpdateSource::Index(args.index_location(Path::new("/"))?),
    };
    let keys = TrustedKeys::load_directory(&args.keys)
        .context("to upgrade cards, this node needs the public key of their updates")?;
    let info = request_agent_info(socket).await?;
    let options = ManualUpgradeOptions {
        local_node: info.node,
        voters: info.voters,
        source,
        keys,
        keys_directory: std::path::absolute(&args.keys)?,
        accepts_new_risks: confirmation == Confirmation::Given,
        allow_older: args.allow_older,
    };
    cluster::run(options, socket, confirmation).await
}

async fn print_status(socket: &Path, json: bool) -> Result<()> {
    let client = async { connect_as_administrator(socket).await.map_err(Into::into) };
    let cluster_upgrade = ClusterUpgradeStatus::read(Path::new("/"), client).await;
    // A master without a card has no slots, but can upgrade the cards of its cluster.
    let slots = if cluster_upgrade.is_some() && !upgrade::runs_from_card() {
        Vec::new()
    } else {
        let card = NodeCard::find()?;
        describe_slots(&card.read_boot_state()?, card.running_slot())
    };
    let is_rolled_back = slots.iter().any(|slot| slot.state == SlotState::Failed);
    let rollback = is_rolled_back.then(|| RollbackReport::read(Path::new("/")));
    if json {
        return Ok(print_json(&StatusDocument { slots, rollback, cluster_upgrade })?);
    }
    slots.iter().for_each(|slot| println!("{slot}"));
    if let Some(report) = rollback {
        println!("rollback: {report}");
    }
    if let Some(status) = cluster_upgrade {
        println!("cluster upgrade: {}", status.description);
    }
    Ok(())
}

/// The output of `upgrade --status --json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct StatusDocument {
    slots: Vec<SlotDescription>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rollback: Option<RollbackReport>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_upgrade: Option<ClusterUpgradeStatus>,
}

#[derive(Debug, Serialize)]
struct SlotDescription {
    slot: char,
    running: bool,
    state: SlotState,
    /// What the state means for the user.
    description: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum SlotState {
    /// The system that became healthy last.
    Good,
    Empty,
    Complete,
    Trial,
    Failed,
}

impl std::fmt::Display for SlotDescription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mark = if self.running { " (running)" } else { "" };
        write!(f, "slot {}{mark}: {}", self.slot, self.description)
    }
}

/// Describes the two slots, sorted by their letters.
fn describe_slots(boot_state: &BootState, running: Slot) -> Vec<SlotDescription> {
    let spare = boot_state.good.other();
    let (spare_state, spare_description) = match boot_state.spare {
        SpareSlot::Empty => (SlotState::Empty, "holds no complete system".to_owned()),
        SpareSlot::Complete if running == spare => {
            let description = "chosen in config.txt; `kube-config upgrade --commit` keeps it";
            (SlotState::Complete, description.to_owned())
        }
        SpareSlot::Complete => {
            (SlotState::Complete, "complete; `kube-config upgrade --fall-back` boots it".to_owned())
        }
        SpareSlot::Trial { .. } if running == spare => {
            (SlotState::Trial, "on trial, kept once its agent is healthy".to_owned())
        }
        SpareSlot::Trial { tries_left: 0 } => {
            (SlotState::Failed, "failed: it never became healthy".to_owned())
        }
        SpareSlot::Trial { tries_left } => (SlotState::Trial, format!("boots next, {tries_left} tries left")),
    };
    let describe = |slot: Slot, state, description| SlotDescription {
        slot: slot.letter(),
        running: slot == running,
        state,
        description,
    };
    let mut slots = vec![
        describe(boot_state.good, SlotState::Good, "good".to_owned()),
        describe(spare, spare_state, spare_description),
    ];
    slots.sort_by_key(|slot| slot.slot);
    slots
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_args(line: &str) -> Result<UpgradeArgs, clap::Error> {
        let command = UpgradeArgs::augment_args(clap::Command::new("upgrade"));
        clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(line.split(' '))?)
    }

    #[test]
    fn flags_that_would_have_no_effect_are_refused() {
        for flags in [
            "--cluster --fall-back",
            "--allow-older",
            "--index a b",
            "--check a",
            "--check --cluster",
            "--window off --cluster",
            "--window sun 03:00",
        ] {
            assert!(parse_args(&format!("upgrade {flags}")).is_err(), "{flags}");
        }
    }

    #[test]
    fn index_comes_from_the_flag_the_configuration_or_the_image() {
        let root = tempfile::tempdir().unwrap();
        let location = |line| parse_args(line).unwrap().index_location(root.path());
        assert!(location("upgrade --cluster").unwrap_err().to_string().contains("set update_index"));
        std::fs::create_dir_all(root.path().join("usr/share/bramble")).unwrap();
        std::fs::write(root.path().join(update_bundle::PUBLISHER_INDEX_FILE), "https://a.example/i.json\n")
            .unwrap();
        assert_eq!(location("upgrade").unwrap(), "https://a.example/i.json");
        std::fs::create_dir_all(root.path().join("etc/bramble")).unwrap();
        std::fs::write(root.path().join(AGENT_CONFIG_FILE), "update_index = \"/srv/a.json\"").unwrap();
        assert_eq!(location("upgrade").unwrap(), "/srv/a.json");
        assert_eq!(location("upgrade --check --index b.json").unwrap(), "b.json");
    }

    #[test]
    fn slots_are_described_for_users() {
        let new_state = BootState::new(Slot::A);
        let lines = |boot_state: &BootState, running| {
            describe_slots(boot_state, running).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(
            lines(&new_state, Slot::A),
            ["slot a (running): good", "slot b: holds no complete system"]
        );
        let staged_state = new_state.stage_update();
        assert!(lines(&staged_state, Slot::A)[1].contains("3 tries left"));
        assert!(lines(&staged_state, Slot::B)[1].contains("(running): on trial"));
    }

    #[test]
    fn slots_are_described_for_scripts() {
        let slots = describe_slots(&BootState::new(Slot::B), Slot::B);
        assert_eq!(
            serde_json::to_value(StatusDocument { slots, rollback: None, cluster_upgrade: None }).unwrap(),
            serde_json::json!({"slots": [
                {"slot": "a", "running": false, "state": "empty", "description": "holds no complete system"},
                {"slot": "b", "running": true, "state": "good", "description": "good"},
            ]})
        );
    }
}
