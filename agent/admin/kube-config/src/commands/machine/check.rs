//! `kube-config check`: looks for common problems of a machine and its network, and says how to solve them.
//!
//! Without `--hardware` it changes no setting, and needs neither an agent nor root, although root can check more. The modules below have one
//! function for each group of problems. What they find is separate from how they describe it, so that tests can
//! describe machines that do not exist here.

mod card;
mod clock;
mod hardware;
mod kernel;
mod machine;
mod manifests;
mod network;
mod other_node;
mod pod_connection;
mod pod_paths;
mod ports;
mod power;
mod wifi;

use std::fmt;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use agent_socket::{AgentInfo, command_as_root};
use anyhow::Result;
use clap::Args;
use machine_monitor::MachineReport;
use problem_kinds::NodeFault;
use serde::Serialize;

use crate::agent_request::{AgentCommandError, request_agent_info};
use crate::host::agent_settings::{AgentSettings, AgentSettingsError};
use crate::host::swap::advise_on_compression;
use crate::host::systemd_service::is_service_installed;
use crate::output::json::print_json;
pub use manifests::ManifestChecker;

const AGENT_CHECK: &str = "agent";

#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// Also check the connection to the node at this address, before this one joins its cluster.
    address: Option<IpAddr>,
    /// Also exercise the hardware, a pod and a service, and print a report to share.
    #[arg(long)]
    hardware: bool,
    /// Instead of this machine, check the manifests in a directory or file, or with - on the standard input.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["address", "hardware", "pod_role"])]
    manifests: Option<PathBuf>,
    /// Run as the program of a pod of --hardware.
    #[arg(long, hide = true, value_name = "ROLE", conflicts_with_all = ["address", "hardware"])]
    pod_role: Option<hardware::TestPodRole>,
}

impl CheckArgs {
    pub(crate) fn needs_root(&self) -> bool {
        self.hardware
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct CheckResult {
    /// What was checked, such as `clock`.
    name: &'static str,
    status: CheckStatus,
    /// What was found.
    message: String,
    /// What the user can do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum CheckStatus {
    Ok,
    /// The check could not measure its value.
    Unknown,
    /// The node works, but not as well as it could, or not for long.
    Warning,
    /// The node cannot work.
    Problem,
}

impl CheckResult {
    fn ok(name: &'static str, message: impl Into<String>) -> Self {
        Self { name, status: CheckStatus::Ok, message: message.into(), remedy: None }
    }

    /// `reason` says why nothing was measured.
    fn unknown(name: &'static str, reason: impl Into<String>) -> Self {
        Self { name, status: CheckStatus::Unknown, message: reason.into(), remedy: None }
    }

    fn warning(name: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { name, status: CheckStatus::Warning, message: message.into(), remedy: Some(remedy.into()) }
    }

    fn problem(name: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { name, status: CheckStatus::Problem, message: message.into(), remedy: Some(remedy.into()) }
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = match self.status {
            CheckStatus::Ok => "ok",
            CheckStatus::Unknown => "unknown",
            CheckStatus::Warning => "warning",
            CheckStatus::Problem => "problem",
        };
        write!(f, "{status:<8} {:<13} {}", self.name, self.message)?;
        self.remedy.iter().try_for_each(|remedy| write!(f, ": {remedy}"))
    }
}

/// The output of `check --json`.
#[derive(Debug, Serialize)]
pub(crate) struct CheckReport {
    checks: Vec<CheckResult>,
    unknown: usize,
    warnings: usize,
    problems: usize,
}

impl CheckReport {
    fn new(checks: Vec<CheckResult>) -> Self {
        let count = |status| checks.iter().filter(|check| check.status == status).count();
        let (warnings, problems) = (count(CheckStatus::Warning), count(CheckStatus::Problem));
        Self { unknown: count(CheckStatus::Unknown), checks, warnings, problems }
    }

    fn exit_code(&self) -> ExitCode {
        if self.problems == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Executes `kube-config check`. Fails if there is a problem.
pub(crate) async fn run(
    args: &CheckArgs,
    socket: &Path,
    json: bool,
    check_manifests: ManifestChecker,
) -> Result<ExitCode> {
    if let Some(path) = &args.manifests {
        return manifests::run(path, json, check_manifests).await;
    }
    if let Some(role) = args.pod_role {
        return role.run().map(|()| ExitCode::SUCCESS);
    }
    let report = check_node(args.address, socket).await;
    if args.hardware {
        return hardware::run(report.checks, socket, json).await;
    }
    if json {
        print_json(&report)?;
    } else {
        report.checks.iter().for_each(|check| println!("{check}"));
    }
    Ok(report.exit_code())
}

/// Runs all checks, and those of the connection to another node if its address is given.
pub(crate) async fn check_node(other_node: Option<IpAddr>, socket: &Path) -> CheckReport {
    let root = Path::new("/");
    let (settings, settings_error) = match AgentSettings::load(root) {
        Ok(settings) => (settings, None),
        // Other users get the advice to become root with the result for the agent.
        Err(AgentSettingsError::Read(error)) if error.kind() == ErrorKind::PermissionDenied => {
            (AgentSettings::default(), None)
        }
        Err(error) => (AgentSettings::default(), Some(error.to_string())),
    };
    let agent = request_agent_info(socket).await;
    let is_member = settings.is_node_in_cluster();
    let kernel_log = kernel::read_log().await;
    let state_directory = machine::existing_directory(&settings.data_dir);
    let sensors = MachineReport::read(root, state_directory);
    let mut checks = vec![
        machine::check_architecture(),
        kernel::check_cgroups(root),
        kernel::check_modules(root),
        machine::check_memory(),
        machine::check_disk(state_directory),
        card::check_card(root, state_directory, &sensors.storage, kernel_log.as_deref()),
        power::check_power(&sensors, kernel_log.as_deref().unwrap_or_default()),
        clock::check_clock(sensors.is_clock_synchronized),
    ];
    checks.extend(
        advise_on_compression(root)
            .map(|advice| CheckResult::warning("compression", advice.message, advice.remedy)),
    );
    if let Some(error) = settings_error {
        let remedy = "correct it, then restart the agent with `systemctl restart bramble`";
        checks.push(CheckResult::problem("settings", error, remedy));
    }
    checks.push(network::check_name(&settings.node_name_or_hostname(), is_member));
    checks.push(network::check_networks(&settings));
    checks.extend(wifi::check_power_saving(root).await);
    checks.extend(ports::check_ports(&settings));
    checks.extend(ports::check_firewall(root, settings.api_port));
    checks.extend(pod_connection::check_pod_connection(settings.api_port));
    if is_member && agent.is_ok() {
        checks.extend(pod_paths::check_pod_paths(socket).await);
    }
    checks.extend(check_agent(&agent, is_service_installed()));
    if let Some(address) = other_node {
        let own_name = (!is_member).then(|| settings.node_name_or_hostname());
        checks.extend(other_node::check_other_node(address, &settings, own_name.as_deref()).await);
    }
    CheckReport::new(checks)
}

/// Returns one result for each fault that the agent reports.
fn check_agent(agent: &Result<AgentInfo, AgentCommandError>, is_installed: bool) -> Vec<CheckResult> {
    let faults = agent.as_ref().map(|info| info.faults.clone()).unwrap_or_default();
    if faults.is_empty() {
        return vec![check_agent_without_faults(agent, is_installed)];
    }
    let to_result = |fault: NodeFault| match fault.is_warning() {
        true => CheckResult::warning(AGENT_CHECK, &fault.message, fault.remedy().to_string()),
        false => CheckResult::problem(AGENT_CHECK, &fault.message, fault.remedy().to_string()),
    };
    faults.into_iter().map(to_result).collect()
}

fn check_agent_without_faults(
    agent: &Result<AgentInfo, AgentCommandError>,
    is_installed: bool,
) -> CheckResult {
    let info = match agent {
        Ok(info) => info,
        Err(AgentCommandError::Unreachable { source, .. })
            if source.kind() == ErrorKind::PermissionDenied =>
        {
            let remedy = format!("type {} check", command_as_root("kube-config"));
            return CheckResult::warning(AGENT_CHECK, "only root can check the agent", remedy);
        }
        Err(AgentCommandError::WaitsForData(reason)) => {
            return CheckResult::problem(AGENT_CHECK, "it waits for its data", reason.clone());
        }
        Err(_) if !is_installed => {
            return CheckResult::ok(
                AGENT_CHECK,
                "it is not installed as a service, and does not run in a terminal",
            );
        }
        Err(AgentCommandError::Unreachable { .. }) => {
            let remedy = "`systemctl status bramble` and `journalctl -u bramble` say why";
            return CheckResult::problem(AGENT_CHECK, "it does not run", remedy);
        }
        Err(error) => {
            return CheckResult::problem(
                AGENT_CHECK,
                error.to_string(),
                "restart it: `systemctl restart bramble`",
            );
        }
    };
    let message = match &info.leader {
        Some(leader) => format!("{} is a {}, and {leader} leads the cluster", info.node, info.role),
        None => "it runs, and this node is in no cluster".to_owned(),
    };
    CheckResult::ok(AGENT_CHECK, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_check_is_one_line() {
        let check = CheckResult::ok("clock", "a time server sets it");
        assert_eq!(check.to_string(), "ok       clock         a time server sets it");
        let check = CheckResult::problem("cgroups", "the memory controller is missing", "reboot");
        assert_eq!(check.to_string(), "problem  cgroups       the memory controller is missing: reboot");
    }

    #[test]
    fn report_counts_problems() {
        let checks = vec![
            CheckResult::ok("a", "b"),
            CheckResult::warning("c", "d", "e"),
            CheckResult::unknown("f", "g"),
        ];
        assert_eq!(
            serde_json::to_value(CheckReport::new(checks)).unwrap(),
            json!({"unknown": 1, "warnings": 1, "problems": 0, "checks": [
                {"name": "a", "status": "ok", "message": "b"},
                {"name": "c", "status": "warning", "message": "d", "remedy": "e"},
                {"name": "f", "status": "unknown", "message": "g"},
            ]})
        );
    }

    #[test]
    fn agent_without_leader_is_a_problem() {
        let agent = |role: &str, leader: Option<&str>, faults: &[NodeFault]| {
            let info = json!({
                "version": "", "kubernetes": "", "node": "node1", "role": role, "leader": leader,
                "voters": ["node1", "node2"], "faults": faults,
            });
            check_agent(&Ok(serde_json::from_value(info).unwrap()), true)[0].status
        };
        assert_eq!(agent("none", None, &[]), CheckStatus::Ok);
        assert_eq!(agent("worker", Some("node2"), &[]), CheckStatus::Ok);
        let fault = agent_socket::no_leader_fault("node1", &["node1".into(), "node2".into()]);
        assert_eq!(agent("worker", None, &[fault]), CheckStatus::Problem);
    }

    #[test]
    fn agent_is_only_missing_if_it_is_installed() {
        let unreachable = || {
            let source = ErrorKind::NotFound.into();
            Err(AgentCommandError::Unreachable { socket: "/run/bramble/agent.sock".into(), source })
        };
        assert_eq!(check_agent(&unreachable(), false)[0].status, CheckStatus::Ok);
        assert_eq!(check_agent(&unreachable(), true)[0].status, CheckStatus::Problem);
    }
}
