//! The `kube-config` command.

mod help;
mod synonyms;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use agent_socket::{
    AGENT_SOCKET, CommandErrorCode, DisableNodeRequest, EnableMasterRequest, EnableWorkerRequest,
    JoinTokenRequest, KeyCommand, command_as_root, is_in_sudo_path,
};
use anyhow::{Result, bail};
use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use cluster::address_ranges::DualStackCidr;
use serde_json::json;

use crate::agent_request::{AgentCommandError, post_to_agent, with_majority_notice};
use crate::commands::cluster::{
    access, addons, addresses, certificates, disable_node, healthy, image, info, notify, power, services,
    upgrade, volume,
};
use crate::commands::machine::{check, data_disk, first_boot, hardware, support_bundle};
use crate::commands::{backup, completion, install, uninstall};
use crate::node_host::NodeHost;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::{self, CollectedOutput, print_json};

/// Set up this machine as a node of a Bramble cluster, and administer the cluster.
#[derive(Debug, Parser)]
#[command(name = "kube-config", version, arg_required_else_help = true)]
struct Cli {
    /// The agent's socket.
    #[arg(long, global = true, default_value = AGENT_SOCKET, hide = true)]
    socket: PathBuf,
    /// Print the result as one JSON document.
    #[arg(long, global = true, help_heading = "Global options")]
    json: bool,
    /// Do not ask before something is deleted or replaced. Without a terminal, such a command needs this flag.
    #[arg(long, global = true, help_heading = "Global options")]
    yes: bool,
    #[command(subcommand)]
    command: KubeConfigCommand,
}

#[derive(Debug, Subcommand)]
enum KubeConfigCommand {
    /// Prepare an existing Debian or Raspberry Pi OS, and start the agent.
    Install {
        /// Undo the changes of install. The Debian package does this when it is removed.
        #[arg(long, hide = true)]
        undo: bool,
        /// Only change the settings of Wi-Fi and the kernel. The Debian package does this when it is installed.
        #[arg(long, hide = true, conflicts_with = "undo")]
        configure: bool,
    },
    /// Take this node out of its cluster, and remove from this system what install and the agent wrote.
    Uninstall {
        /// Also delete /etc/bramble and what pods have stored.
        #[arg(long)]
        purge: bool,
    },
    /// Make this node the first of a new cluster.
    EnableMaster {
        /// This node's address, if it has several.
        #[arg(long)]
        address: Option<IpAddr>,
        /// Continue this node's cluster, whose voters are lost, with the newest copy of its state on this node.
        #[arg(long, conflicts_with = "address")]
        from_copy: bool,
        /// Addresses of pods: an IPv4 network, and after a comma an IPv6 network for dual stack.
        #[arg(long, value_name = "CIDR", conflicts_with = "from_copy")]
        cluster_cidr: Option<DualStackCidr>,
        /// Addresses of services, like --cluster-cidr.
        #[arg(long, value_name = "CIDR", conflicts_with = "from_copy")]
        service_cidr: Option<DualStackCidr>,
        /// A free address in the network of the nodes, at which the cluster answers whichever node is off.
        #[arg(long, value_name = "IP", conflicts_with = "from_copy")]
        cluster_address: Option<IpAddr>,
    },
    /// Join the cluster that the node at this address belongs to.
    EnableWorker {
        /// Address or host name of any node of the cluster.
        master: NodeHost,
        /// The token that enable-master printed (not needed on cards of one batch).
        #[arg(long)]
        token: Option<String>,
        /// Never let this node vote on the cluster's state.
        #[arg(long)]
        no_vote: bool,
        /// This node's address, if it has several.
        #[arg(long)]
        address: Option<IpAddr>,
    },
    /// Move this node's volumes and pods to other nodes, take it out of its cluster and delete its state.
    #[command(alias = "disable")]
    DisableNode {
        /// Delete this node's state even if the cluster refuses or does not answer. Volumes stay on its disk.
        #[arg(long)]
        force: bool,
        /// Stop the pods at once, even against their disruption budgets.
        #[arg(long)]
        skip_drain: bool,
        /// Longest wait for pods to leave, in seconds (600; with --force 60).
        #[arg(long, value_name = "SECONDS", conflicts_with = "skip_drain")]
        drain_timeout: Option<u64>,
        /// Has no effect, because the volumes move by default.
        #[arg(long, hide = true, conflicts_with = "force")]
        move_volumes: bool,
    },
    /// Reboot a node, or all nodes in turn, without an alarm. The pods stay on their nodes.
    Reboot(power::RebootArgs),
    /// Stop all pods, update the copies of the volumes, and switch all nodes off.
    Shutdown,
    /// Load container images from a docker-save or OCI archive, for a cluster without internet.
    Load {
        /// The archives (.tar, .tar.gz, .tar.zst), or - for standard input.
        #[arg(required = true)]
        archives: Vec<PathBuf>,
    },
    /// List, remove or pin the container images of this node.
    #[command(subcommand)]
    Image(image::ImageSubcommand),
    /// Print a new token for enable-worker.
    Token,
    /// Write the administrator's kubeconfig on this node, or print, list and revoke kubeconfigs for other computers.
    Kubeconfig(access::KubeconfigArgs),
    /// Print a link and a QR code that sign you in at the status page.
    SignIn,
    /// Show or set the address at which the cluster answers whichever node is off.
    ClusterAddress(addresses::ClusterAddressArgs),
    /// Show or set the addresses from which each service of type LoadBalancer gets its own.
    AddressPool(addresses::AddressPoolArgs),
    /// Give pods and services other addresses, if the local network overlaps them. All pods restart.
    ChangeRanges(addresses::ChangeRangesArgs),
    /// Install software in the cluster, such as monitoring.
    EnableAddon {
        /// The names that `kube-config addons` prints.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Delete what enable-addon has installed, with its data.
    DisableAddon {
        /// The names that `kube-config addons` prints.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Show the add-ons and whether they run.
    Addons,
    /// List the addresses of services on this node, with their endpoints and connections.
    Services,
    /// List the certificates of sites, or get them automatically from Let's Encrypt or the cluster's own CA.
    Certificates(certificates::CertificatesArgs),
    /// List the cluster's local volumes, move one to another node, or bring it back from a copy or a backup.
    #[command(subcommand)]
    Volume(volume::VolumeSubcommand),
    /// Show or set where the cluster reports its problems: to ntfy or a webhook.
    Notify(notify::NotifyArgs),
    /// Stop sending one problem and list it apart, or show the muted problems.
    Mute {
        /// The id of the problem, as info shows it.
        id: Option<String>,
    },
    /// Send a muted problem again.
    Unmute {
        /// The id of the problem, as mute shows it.
        id: String,
    },
    /// Show or set up nightly, encrypted backups of the cluster and its volumes, or restore them.
    AutoBackup(backup::automatic::AutoBackupArgs),
    /// Save the cluster's state to a file, once. For nightly backups, use auto-backup.
    Backup(backup::BackupArgs),
    /// Make this node the first of a cluster that was saved with backup.
    Restore(backup::RestoreArgs),
    /// Remove a stolen node from the cluster, and replace the keys that it had.
    RevokeNode {
        /// The name of the node.
        name: String,
        /// Replace the keys that the node had although it is no longer a member.
        #[arg(long)]
        force: bool,
    },
    /// Encrypt Secrets with a new key.
    RotateKeys,
    /// Replace the cluster's CA and all certificates.
    RotateCa {
        /// Drop the old CA now, without waiting for nodes that are off.
        #[arg(long)]
        finish: bool,
    },
    /// Install a new version on this card or on the whole cluster, now or in a weekly window.
    Upgrade(upgrade::UpgradeArgs),
    /// Move this node's images, volumes and state to a USB disk, or back.
    DataDisk(data_disk::DataDiskArgs),
    /// Set this node up from bramble.toml on the boot partition.
    FirstBoot(first_boot::FirstBootArgs),
    /// Show or change the devices on the pin header, and the arguments of the kernel.
    Hardware(hardware::HardwareArgs),
    /// Fail if the agent is not healthy.
    #[command(hide = true)]
    Healthy {
        /// Wait up to this many seconds until it is healthy.
        #[arg(long, default_value_t = 0)]
        wait: u64,
        /// Ignore the faults with these names, separated by commas.
        #[arg(long, value_delimiter = ',')]
        exclude: Vec<String>,
    },
    /// Show this node's role, leader and problems.
    Info {
        /// Print only the address, the role, the number of problems and the link to the status page.
        #[arg(long, conflicts_with = "json")]
        brief: bool,
    },
    /// Look for common problems of this machine and its network, and say how to solve them.
    Check(check::CheckArgs),
    /// Save logs and the state of this node for a report of a problem, without Secrets, tokens, keys and passwords.
    SupportBundle(support_bundle::SupportBundleArgs),
    /// Print a script that completes kube-config's commands, flags and names with the tab key.
    Completion {
        /// The shell that runs the script.
        shell: completion::Shell,
    },
    /// Print what can follow these words.
    #[command(hide = true)]
    Complete {
        /// The words after kube-config. The last one may be incomplete or empty.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
}

impl KubeConfigCommand {
    fn needs_root(&self) -> bool {
        match self {
            Self::Check(args) => args.needs_root(),
            Self::Info { .. } | Self::Completion { .. } | Self::Complete { .. } => false,
            _ => true,
        }
    }

    /// The other commands concern only this machine, or report a missing leader themselves.
    fn may_wait_for_majority(&self) -> bool {
        !matches!(
            self,
            Self::Check(_)
                | Self::Complete { .. }
                | Self::Completion { .. }
                | Self::DataDisk(_)
                | Self::EnableMaster { .. }
                | Self::EnableWorker { .. }
                | Self::FirstBoot(_)
                | Self::Hardware(_)
                | Self::Image(_)
                | Self::Info { .. }
                | Self::Install { .. }
                | Self::Load { .. }
        )
    }
}

/// What commands need from the store and the API server, on which this crate does not depend.
#[derive(Clone, Copy, Debug)]
pub struct ControlPlaneFunctions {
    pub verify_backup: backup::BackupVerifier,
    pub check_manifests: check::ManifestChecker,
}

/// Runs `kube-config`; `args` begins with the program's name.
pub fn main(args: impl IntoIterator<Item = OsString>, functions: ControlPlaneFunctions) -> ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    let cli = match parse_command_line(&args) {
        Ok(cli) => cli,
        Err(error) => return report_usage_error(&args, &error),
    };
    let collected_output = match cli.json.then(CollectedOutput::start).transpose() {
        Ok(output) => output,
        Err(error) => return print_error(&error.to_string()),
    };
    let result = require_root(&cli, &args).and_then(|()| run(&cli, functions));
    let error = result.as_ref().err().map(|error| format!("{error:#}"));
    match (collected_output, error) {
        (Some(output), error) => {
            if let Err(error) = output.print_document(error.as_deref()) {
                return print_error(&error.to_string());
            }
        }
        (None, Some(error)) => return print_error(&error),
        (None, None) => {}
    }
    result.unwrap_or(ExitCode::FAILURE)
}

fn define_program() -> Command {
    help::add_help(synonyms::add_aliases(Cli::command()))
}

fn parse_command_line(args: &[OsString]) -> Result<Cli, clap::Error> {
    let program = define_program();
    let args = synonyms::replace_synonyms(&program, args);
    let matches = program.try_get_matches_from(&args).map_err(|error| suggest_auto_backup(error, &args))?;
    Cli::from_arg_matches(&matches)
}

/// Adds a hint to the error of a line such as `kube-config backup enable /dev/sda1`.
fn suggest_auto_backup(mut error: clap::Error, args: &[OsString]) -> clap::Error {
    let word = args.iter().skip_while(|arg| *arg != "backup").nth(1).and_then(|arg| arg.to_str());
    if let Some(hint) = word.and_then(backup::automatic::suggest_for_verb) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    }
    error
}

fn print_error(error: &str) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

/// Reports an invalid command line like clap, or as a document if it has `--json`.
fn report_usage_error(args: &[OsString], error: &clap::Error) -> ExitCode {
    if !error.use_stderr() || !args.iter().any(|arg| arg == "--json") {
        error.exit();
    }
    let text = error.to_string();
    println!("{}", json::to_document("", Some(text.trim().trim_start_matches("error: "))));
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(1))
}

fn require_root(cli: &Cli, args: &[OsString]) -> Result<()> {
    if cli.command.needs_root() && !rustix::process::geteuid().is_root() {
        let arguments: Vec<_> = args.iter().skip(1).map(|arg| arg.to_string_lossy()).collect();
        bail!("please run as root: {} {}", command_as_root("kube-config"), arguments.join(" "));
    }
    Ok(())
}

fn run(cli: &Cli, functions: ControlPlaneFunctions) -> Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let command = Box::pin(run_command(cli, functions));
    if cli.command.may_wait_for_majority() {
        return runtime.block_on(with_majority_notice(&cli.socket, command));
    }
    runtime.block_on(command)
}

async fn run_command(cli: &Cli, functions: ControlPlaneFunctions) -> Result<ExitCode> {
    let (socket, json) = (&cli.socket, cli.json);
    let confirmation = Confirmation::detect(cli.yes);
    match &cli.command {
        KubeConfigCommand::Install { undo: true, .. } => install::undo_install()?,
        KubeConfigCommand::Install { configure: true, .. } => {
            // A question would stop the installation of the package.
            install::configure_system(Confirmation::NoTerminal).await
        }
        KubeConfigCommand::Install { .. } => install::run(confirmation).await?,
        KubeConfigCommand::Uninstall { purge } => uninstall::run(*purge, socket, confirmation).await?,
        KubeConfigCommand::EnableMaster {
            address,
            from_copy,
            cluster_cidr,
            service_cidr,
            cluster_address,
        } => {
            install::require_memory_controller()?;
            if *from_copy {
                let loss = "The cluster continues with this node's copy of its state, and with this node as the only voter. \
                            Changes that the copy lacks are lost.";
                confirm_destruction(confirmation, loss)?;
            }
            let request = EnableMasterRequest {
                address: *address,
                from_copy: *from_copy,
                cluster_cidr: cluster_cidr.map(String::from),
                service_cidr: service_cidr.map(String::from),
                cluster_address: *cluster_address,
            };
            let result = post_to_agent(socket, &request).await;
            print_line(result.map_err(|error| suggest_check(error, None))?);
            if !is_in_sudo_path("kubectl") {
                println!("On this node: {} kubectl get nodes", command_as_root("bramble"));
            }
        }
        KubeConfigCommand::EnableWorker { master, token, no_vote, address } => {
            let (master, token) = (master.resolve()?, token.clone());
            install::require_memory_controller()?;
            println!("Using master ip: {master}");
            let request = EnableWorkerRequest { master, token, no_vote: *no_vote, address: *address };
            let result = post_to_agent(socket, &request).await;
            print_line(result.map_err(|error| suggest_check(error, Some(master)))?);
        }
        KubeConfigCommand::DisableNode { force, skip_drain, drain_timeout, move_volumes: _ } => {
            let (force, skip_drain, drain_timeout) = (*force, *skip_drain, *drain_timeout);
            let request = DisableNodeRequest { force, skip_drain, drain_timeout };
            print_line(disable_node::run(&request, socket, confirmation).await?);
        }
        KubeConfigCommand::Reboot(args) => power::reboot(args, socket).await?,
        KubeConfigCommand::Shutdown => power::shut_down(socket, confirmation).await?,
        KubeConfigCommand::Load { archives } => {
            for archive in archives {
                image::load_archive(archive, socket).await?.into_iter().for_each(print_line);
            }
        }
        KubeConfigCommand::Image(command) => image::run(command, socket, json, confirmation).await?,
        KubeConfigCommand::Token => {
            let token = post_to_agent(socket, &JoinTokenRequest).await?;
            if json { print_json(&json!({"token": token}))? } else { print_line(token) }
        }
        KubeConfigCommand::Kubeconfig(args) => {
            access::run_kubeconfig(args, socket, json, confirmation).await?
        }
        KubeConfigCommand::SignIn => access::sign_in(socket, json).await?,
        KubeConfigCommand::ClusterAddress(args) => addresses::run_cluster_address(args, socket, json).await?,
        KubeConfigCommand::AddressPool(args) => addresses::run_address_pool(args, socket, json).await?,
        KubeConfigCommand::ChangeRanges(args) => addresses::change_ranges(args, socket, confirmation).await?,
        KubeConfigCommand::EnableAddon { names } => addons::enable(names, socket).await?,
        KubeConfigCommand::DisableAddon { names } => addons::disable(names, socket, confirmation).await?,
        KubeConfigCommand::Addons => addons::list(json, socket).await?,
        KubeConfigCommand::Services => services::list_services(socket, json).await?,
        KubeConfigCommand::Certificates(args) => certificates::run(args, socket, json).await?,
        KubeConfigCommand::Volume(command) => volume::run(command, socket, json, confirmation).await?,
        KubeConfigCommand::Notify(args) => notify::run(args, socket, json).await?,
        KubeConfigCommand::Mute { id } => notify::mute(id.clone(), socket, json).await?,
        KubeConfigCommand::Unmute { id } => notify::unmute(id.clone(), socket, json).await?,
        KubeConfigCommand::AutoBackup(args) => {
            backup::automatic::run(args, socket, json, confirmation).await?
        }
        KubeConfigCommand::Backup(args) => {
            backup::run_backup(args, socket, json, confirmation, functions.verify_backup).await?
        }
        KubeConfigCommand::Restore(args) => {
            backup::run_restore(args, socket, json, confirmation, functions.verify_backup).await?
        }
        KubeConfigCommand::RevokeNode { name, force } => {
            let loss = format!(
                "This removes {name} from the cluster, which loses the volumes on that node. All join tokens and the cards' \
                 cluster_secret become invalid. If {name} had the cluster's keys, all kubeconfigs become invalid too."
            );
            confirm_destruction(confirmation, &loss)?;
            let command = KeyCommand::RevokeNode { name: name.clone(), force: *force };
            run_key_command(socket, command).await?;
        }
        KubeConfigCommand::RotateKeys => run_key_command(socket, KeyCommand::RotateKeys).await?,
        KubeConfigCommand::RotateCa { finish } => {
            let loss = format!(
                "Kubeconfigs of the old CA become invalid {}. A node that has been off since the CA was replaced then has \
                 to join again.",
                if *finish { "now" } else { "in seven days" }
            );
            confirm_destruction(confirmation, &loss)?;
            run_key_command(socket, KeyCommand::RotateCa { finish: *finish }).await?;
        }
        KubeConfigCommand::Upgrade(args) => upgrade::run(args, socket, json, confirmation).await?,
        KubeConfigCommand::DataDisk(args) => data_disk::run(args, socket, json, confirmation).await?,
        KubeConfigCommand::FirstBoot(args) => first_boot::run(args, socket, confirmation).await?,
        KubeConfigCommand::Hardware(args) => hardware::run(args, json)?,
        KubeConfigCommand::Healthy { wait, exclude } => {
            healthy::wait_until_healthy(socket, *wait, exclude).await?
        }
        KubeConfigCommand::Info { brief: true } => info::print_brief_info(socket).await,
        KubeConfigCommand::Info { brief: false } => info::print_info(socket, json).await?,
        KubeConfigCommand::Check(args) => {
            return check::run(args, socket, json, functions.check_manifests).await;
        }
        KubeConfigCommand::SupportBundle(args) => {
            support_bundle::run(args, socket, json, confirmation).await?
        }
        KubeConfigCommand::Completion { shell } => print!("{}", shell.script()),
        KubeConfigCommand::Complete { words } => {
            completion::suggest(define_program(), words, socket).await.into_iter().for_each(print_line);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds `kube-config check` to the error of a node that could not get its role.
fn suggest_check(error: AgentCommandError, master: Option<IpAddr>) -> anyhow::Error {
    // If the other node refuses, its answer is the cause.
    if error.code() != Some(CommandErrorCode::Other) {
        return error.into();
    }
    let address = master.map(|master| format!(" {master}")).unwrap_or_default();
    anyhow::anyhow!("{error} (`{} check{address}` looks for the cause)", command_as_root("kube-config"))
}

async fn run_key_command(socket: &Path, command: KeyCommand) -> Result<()> {
    post_to_agent(socket, &command).await?.into_iter().for_each(print_line);
    Ok(())
}

fn print_line(text: String) {
    println!("{text}");
}

#[cfg(test)]
mod tests {
    use compatibility::{configuration_docs, manual_page, recorded_interfaces};

    use super::*;

    pub(super) fn parse(line: &str) -> Result<Cli, clap::Error> {
        parse_command_line(&shlex::split(line).unwrap().into_iter().map(OsString::from).collect::<Vec<_>>())
    }

    const MANUAL_SECTIONS: &[(&str, &str)] = &[
        ("COMMON WORDS", help::COMMON_WORDS),
        (
            "EXIT STATUS",
            "0 if the command succeeded. 1 if it failed, or if check found a problem. 2 if the command line is invalid.",
        ),
        (
            "FILES",
            "/etc/bramble/config.toml has the settings of the agent, and /var/lib/bramble the state of the node.",
        ),
        ("SEE ALSO", "bramble(8), kubectl(1), journalctl(1)"),
    ];

    #[test]
    fn command_line_is_documented_and_compatible() {
        configuration_docs::assert_documented(
            "`kube-config`",
            &configuration_docs::settings_of_program(&define_program()),
        );
        recorded_interfaces::assert_command_lines_are_accepted(&define_program());
        manual_page::assert_current(&define_program(), 1, MANUAL_SECTIONS);
    }

    #[test]
    fn json_flag_is_accepted_before_and_after_the_command() {
        for line in
            ["kube-config --json info", "kube-config info --json", "kube-config upgrade --status --json"]
        {
            assert!(parse(line).unwrap().json, "{line}");
        }
    }

    #[test]
    fn commands_of_kubernetes_on_arm_are_accepted() {
        assert!(matches!(
            parse("kube-config enable-master").unwrap().command,
            KubeConfigCommand::EnableMaster { .. }
        ));
        let worker = parse("kube-config enable-worker 192.168.1.102").unwrap().command;
        assert!(
            matches!(worker, KubeConfigCommand::EnableWorker { master, .. } if master == NodeHost::Address([192, 168, 1, 102].into()))
        );
        assert!(parse("kube-config enable-worker").is_err());
        assert!(parse("kube-config enable-worker no/where").is_err());
        assert!(matches!(
            parse("kube-config enable-addon dns sleep").unwrap().command,
            KubeConfigCommand::EnableAddon { names } if names == ["dns", "sleep"]
        ));
        assert!(parse("kube-config disable-addon").is_err());
        assert!(parse("kube-config dance").is_err());
        assert!(matches!(
            parse("kube-config disable").unwrap().command,
            KubeConfigCommand::DisableNode {
                force: false,
                skip_drain: false,
                drain_timeout: None,
                move_volumes: false
            }
        ));
    }
}
