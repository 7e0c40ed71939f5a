//! `kube-config uninstall`: reverts `kube-config install` and removes everything that the node left on this
//! system.
//!
//! It runs the removal scripts of the Debian package, so that both kinds of installation are removed the same
//! way.

use std::path::{Path, PathBuf};
use std::process::Command;

use agent_socket::command_as_root;
use anyhow::{Context, Result, bail};

use crate::agent_request::request_agent_info;
use crate::commands::cluster::disable_node;
use crate::host::agent_settings::AgentSettings;
use crate::host::systemd_service;
use crate::output::confirmation::{Confirmation, confirm_destruction};

const PRERM_SCRIPT: &str = include_str!("../../../../../image-builder/deb/prerm");
const POSTRM_SCRIPT: &str = include_str!("../../../../../image-builder/deb/postrm");

/// Removes the node. `purge` also deletes the configuration and the volumes of pods.
pub(crate) async fn run(purge: bool, socket: &Path, confirmation: Confirmation) -> Result<()> {
    systemd_service::require_no_packaged_agent(Path::new("/"))?;
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let kube_config = command_as_root("kube-config");
    systemd_service::require_no_agent_in_terminal(&format!(
        "type `{kube_config} disable-node`, end it with Ctrl+C"
    ))?;
    // A mistake in the configuration must not prevent the removal.
    let settings = AgentSettings::load(Path::new("/")).unwrap_or_default();
    if !systemd_service::is_service_installed() && settings.is_node_in_cluster() {
        bail!(
            "this node is in a cluster: start the agent with `{} agent`, type `{kube_config} disable-node`, \
             end the agent with Ctrl+C, then type this again",
            command_as_root("bramble")
        );
    }
    if confirmation != Confirmation::Given {
        let info = request_agent_info(socket).await.ok();
        let membership = disable_node::describe_loss(info.as_ref()).filter(|_| settings.is_node_in_cluster());
        let files = if purge {
            "The removal erases /etc/bramble and /var/lib/bramble, with all volumes and each saved state of a cluster. \
             Only a backup on another disk can bring them back."
        } else {
            "The removal deletes the images of this node, also those that you have loaded. Volumes stay on its \
             disk, and do not move to another node."
        };
        confirm_destruction(confirmation, &Vec::from_iter(membership.into_iter().chain([files])).join("\n"))?;
    }
    run_script(PRERM_SCRIPT, "remove", &program)?;
    systemd_service::remove_service()?;
    run_script(POSTRM_SCRIPT, if purge { "purge" } else { "remove" }, &program)?;
    println!("Bramble is removed from this system.");
    println!("`cargo uninstall bramble` removes the programs that cargo installed.");
    Ok(())
}

/// Runs a removal script of the Debian package. As with `dpkg`, its argument is the action.
fn run_script(script: &str, action: &str, program: &Path) -> Result<()> {
    // The script runs `kube-config`: the installed one, or the one that `cargo install` put into the same
    // directory as this program.
    let own_directory = program.parent().map(Path::to_owned);
    let inherited_path = std::env::var_os("PATH").unwrap_or_default();
    let directories: Vec<PathBuf> = std::env::split_paths(&inherited_path).chain(own_directory).collect();
    let path = std::env::join_paths(directories).context("PATH")?;
    let status = Command::new("sh").args(["-c", script, "bramble", action]).env("PATH", path).status();
    if !status.context("cannot run sh")?.success() {
        bail!("the removal did not finish; type this again");
    }
    Ok(())
}
