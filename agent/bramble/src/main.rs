//! The single binary of a Bramble node. The name under which it is called selects the program: the agent
//! (`bramble agent`), `kube-config`, or `kubectl`.
//!
//! [`agent::runner`] starts and stops the [`agent`], which runs whether the node is in a cluster or not.
//! [`node::running_node`] starts everything that a member of a cluster runs, with the API in
//! [`bramble_control_plane`]. [`bramble_control_plane::leader::tasks`] runs only on the Raft leader.
//!
//! A node is a member of a cluster if the file `node.json` exists. Without it, files of an unfinished join
//! are deleted at the next attempt.

mod agent;
mod config;
#[cfg(test)]
mod in_process_tests;
mod maintenance;
mod manifest_checker;
mod networking;
mod node;
mod ports;
mod process;
mod standalone_control_plane;

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bramble_control_plane::recovery::backup_verification::find_unreadable_records;
use clap::{Parser, Subcommand};

const CONTROL_PLANE_FUNCTIONS: kube_config::ControlPlaneFunctions = kube_config::ControlPlaneFunctions {
    verify_backup: find_unreadable_records,
    check_manifests: |files| Box::pin(manifest_checker::check_with_node_settings(files)),
};

/// Bramble: a Kubernetes cluster of Raspberry Pis.
#[derive(Debug, Parser)]
#[command(name = "bramble", version)]
struct BrambleCli {
    #[command(subcommand)]
    command: BrambleCommand,
}

#[derive(Debug, Subcommand)]
enum BrambleCommand {
    /// Run this node, or with --roles control-plane only the Kubernetes API.
    Agent {
        /// The node's configuration file.
        #[arg(long, default_value = agent_socket::AGENT_CONFIG_PATH, conflicts_with = "roles")]
        config: PathBuf,
        #[command(flatten)]
        alone: standalone_control_plane::ControlPlaneArgs,
    },
    /// Run kube-config, the command line of a node.
    #[command(disable_help_flag = true)]
    KubeConfig {
        /// Arguments of kube-config.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Run the installed kubectl with this node's kubeconfig.
    #[command(disable_help_flag = true)]
    Kubectl {
        /// Arguments of kubectl.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
}

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().collect();
    let name = args.first().map(Path::new).and_then(Path::file_name).unwrap_or(OsStr::new("bramble"));
    match name.to_str() {
        Some("kube-config") => kube_config::main(args, CONTROL_PLANE_FUNCTIONS),
        Some("kubectl") => kube_config::kubectl::main(args),
        _ => run_bramble_command(args),
    }
}

fn run_bramble_command(args: Vec<OsString>) -> ExitCode {
    // The runtime's helpers come first: they must not have a second thread.
    if let Some(code) = runtime::run_helper_subcommand(&args) {
        return ExitCode::from(u8::try_from(code).unwrap_or(1));
    }
    if let Some(code) = networking::forwarder_process::run_forwarder_subcommand(&args) {
        return code;
    }
    if let Some(result) = networking::sites::ingress_process::run_ingress_subcommand(&args) {
        return log_error_and_exit_code(result);
    }
    match BrambleCli::parse_from(args).command {
        BrambleCommand::KubeConfig { args } => kube_config::main(
            std::iter::once(OsString::from("kube-config")).chain(args),
            CONTROL_PLANE_FUNCTIONS,
        ),
        BrambleCommand::Kubectl { args } => {
            kube_config::kubectl::main(std::iter::once(OsString::from("kubectl")).chain(args))
        }
        BrambleCommand::Agent { alone, .. } if alone.is_requested() => log_error_and_exit_code(
            process::run_main_task(standalone_control_plane::run_control_plane(alone)),
        ),
        BrambleCommand::Agent { config, .. } => {
            log_error_and_exit_code(process::run_main_task(agent::runner::run_agent(&config)))
        }
    }
}

fn log_error_and_exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use compatibility::{configuration_docs, manual_page, recorded_interfaces};

    use super::*;

    const MANUAL_SECTIONS: &[(&str, &str)] = &[
        (
            "FILES",
            "systemd runs the agent as bramble.service. /etc/bramble/config.toml has its settings, and /var/lib/bramble \
             the state of the node.",
        ),
        ("SEE ALSO", "kube-config(1), kubectl(1), journalctl(1)"),
    ];

    #[test]
    fn command_line_is_documented_and_accepts_earlier_commands() {
        configuration_docs::assert_documented(
            "`bramble`",
            &configuration_docs::settings_of_program(&BrambleCli::command()),
        );
        recorded_interfaces::assert_command_lines_are_accepted(&BrambleCli::command());
        manual_page::assert_current(&BrambleCli::command(), 8, MANUAL_SECTIONS);
    }
}
