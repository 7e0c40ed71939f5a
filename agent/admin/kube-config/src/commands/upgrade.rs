//! `kube-config upgrade`: changes the slots of this node's card, or upgrades all nodes of the cluster. The
//! crate [`upgrade`] does the work.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use boot_slots::{BootState, Slot, SpareSlot};
use clap::{Args, ValueHint};
use serde::Serialize;
use upgrade::{ClusterUpgrade, NodeCard, UpdateOptions};

use crate::agent_request::request_agent_info;
use crate::kubectl::NODE_KUBECONFIG;
use crate::output::json::print_json;
use crate::output::progress_printer::ProgressPrinter;

/// The directory of the public keys that verify update bundles.
const UPDATE_KEYS_DIRECTORY: &str = "/etc/bramble/update-keys";

#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    /// The update bundle: a file, or an http(s) address. `{board}` in it stands for this node's board.
    #[arg(required_unless_present_any = ["status", "commit", "fall_back"], value_hint = ValueHint::FilePath)]
    bundle: Option<String>,
    /// Upgrade all nodes of the cluster, one after the other, this one last; stop at the first that fails.
    #[arg(long, requires = "bundle", conflicts_with = "no_reboot")]
    cluster: bool,
    /// Install the new system, but do not reboot.
    #[arg(long)]
    no_reboot: bool,
    /// Accept an update that is older than the running system.
    #[arg(long)]
    allow_older: bool,
    /// End when the parent process ends. The agent uses this, so that no upgrade continues without it.
    #[arg(long, hide = true)]
    die_with_parent: bool,
    /// Show the two slots.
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

pub(crate) async fn run(args: &UpgradeArgs, socket: &Path, json: bool) -> Result<()> {
    if args.die_with_parent {
        rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM))?;
    }
    let card = NodeCard::find()?;
    let running = card.running_slot();
    if args.status {
        let slots = describe_slots(&card.read_boot_state()?, running);
        if json {
            return Ok(print_json(&SlotsDocument { slots })?);
        }
        slots.iter().for_each(|slot| println!("{slot}"));
        return Ok(());
    }
    if args.commit {
        if card.commit_running_slot()? {
            println!("Slot {running} is healthy and stays.");
        }
        return Ok(());
    }
    if args.fall_back {
        println!("Slot {} boots next.", card.select_other_slot()?);
    } else {
        let update = UpdateOptions {
            location: args.bundle.clone().context("no bundle was given")?,
            keys_directory: args.keys.clone(),
            allow_older: args.allow_older,
        };
        if args.cluster {
            return upgrade_cluster(&card, update, socket).await;
        }
        let mut progress = ProgressPrinter::start();
        let manifest = card.install_update(&update, move |done, total| progress.print(done, total)).await?;
        println!("Version {} is in slot {}, checked, and boots next.", manifest.version, running.other());
        println!("It stays once its agent is healthy; otherwise this system boots again.");
    }
    if args.no_reboot {
        println!("Reboot to use it.");
        return Ok(());
    }
    Ok(upgrade::reboot_machine()?)
}

/// Checks that this node accepts the update, and then upgrades all nodes of its cluster.
async fn upgrade_cluster(card: &NodeCard, update: UpdateOptions, socket: &Path) -> Result<()> {
    let manifest = card.read_manifest(&update).await?;
    let info = request_agent_info(socket).await?;
    if info.role == "none" {
        bail!("this node is in no cluster");
    }
    let cluster_upgrade = ClusterUpgrade {
        local_node: info.node,
        voters: info.voters,
        from: update.location,
        bundle_id: upgrade::bundle_id(&manifest),
        allow_older: update.allow_older,
    };
    let client = upgrade::client_from_kubeconfig(Path::new(NODE_KUBECONFIG))?;
    Ok(cluster_upgrade.run(client, &|line| println!("{line}")).await?)
}

/// The output of `upgrade --status --json`.
#[derive(Debug, Serialize)]
struct SlotsDocument {
    slots: Vec<SlotDescription>,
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
            serde_json::to_value(SlotsDocument { slots }).unwrap(),
            serde_json::json!({"slots": [
                {"slot": "a", "running": false, "state": "empty", "description": "holds no complete system"},
                {"slot": "b", "running": true, "state": "good", "description": "good"},
            ]})
        );
    }
}
