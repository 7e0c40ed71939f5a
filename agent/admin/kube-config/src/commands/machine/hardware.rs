//! `kube-config hardware`: shows and changes `[hardware]` of `bramble.toml`.
//!
//! The firmware loads overlays and passes kernel arguments, so a change takes effect at the next boot. At each
//! boot, `hardware --at-boot` compares `bramble.toml` with the files that the firmware reads ([`boot_files`]).
//! If they differ, it writes them and reboots.
//!
//! New settings are on trial, like an update ([`trial`]): `hardware --commit` keeps them when the agent is
//! healthy. After three boots without that, the previous settings return. A kernel that fails before systemd
//! runs cannot be counted, so a file on the boot partition explains how to undo the settings by hand.

mod boot_files;
mod edit;
mod node;
mod status;
#[cfg(test)]
mod tests;
mod trial;

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::output::json::print_json;
use node::NodeHardware;
use status::HardwareStatus;

/// `/init` creates this file when it boots an update on trial.
const UPDATE_TRIAL_MARKER: &str = "/run/bramble-trial";

#[derive(Debug, Args)]
pub(crate) struct HardwareArgs {
    /// Hardware settings to change, as in spi=true or uarts=3,5. An empty value removes a key.
    #[arg(value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Try settings again that were turned off because the node did not become healthy.
    #[arg(long)]
    retry: bool,
    /// Keep the settings of this boot. This happens automatically once the agent is healthy.
    #[arg(long, hide = true, conflicts_with_all = ["settings", "retry"])]
    commit: bool,
    /// Count this boot, apply bramble.toml, and reboot if that changes something.
    #[arg(long, hide = true, conflicts_with_all = ["settings", "retry", "commit"])]
    at_boot: bool,
}

pub(crate) fn run(args: &HardwareArgs, json: bool) -> Result<()> {
    let mut hardware = open_hardware()?;
    if args.at_boot {
        return finish_boot(&hardware.apply_at_boot()?);
    }
    if args.commit {
        hardware.commit()?;
    }
    let has_changes = args.retry || !args.settings.is_empty();
    let status = if has_changes { hardware.change_settings(&args.settings)? } else { hardware.status()? };
    if json {
        return Ok(print_json(&status)?);
    }
    status.lines().iter().for_each(|line| println!("{line}"));
    if status.lines().is_empty() {
        println!("No hardware settings. To add one: kube-config hardware spi=true");
    }
    if status.reboot_required {
        println!("Reboot to apply the change.");
    } else if status.on_trial {
        println!("The settings are on trial until the agent is healthy.");
    }
    Ok(())
}

fn open_hardware() -> Result<NodeHardware> {
    NodeHardware::open(Path::new("/boot"), Path::new("/"))
}

fn finish_boot(status: &HardwareStatus) -> Result<()> {
    if status.has_problem() {
        status.lines().iter().for_each(|line| eprintln!("hardware: {line}"));
    }
    // A reboot would use up one of the attempts of an update.
    if status.reboot_required && !Path::new(UPDATE_TRIAL_MARKER).exists() {
        println!("Rebooting to apply the hardware settings.");
        upgrade::reboot_machine()?;
    }
    Ok(())
}
