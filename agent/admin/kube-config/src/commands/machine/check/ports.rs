//! Checks that other programs and the firewall leave the agent's ports to it.

use std::collections::HashSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::path::Path;

use agent_socket::{AGENT_CONFIG_FILE, command_as_root};
use procfs::net::TcpState;
use procfs::process::FDTarget;

use super::{CheckResult, network};
use crate::host::agent_settings::AgentSettings;

/// The name of the agent's process.
const AGENT_PROCESS: &str = "bramble";

/// Who uses a port.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PortUse {
    Free,
    Agent,
    /// Another program, if its name is known.
    Other(Option<String>),
    /// The agent or another program. Only root can see which one.
    Hidden,
    /// The port cannot be opened for another reason.
    Unknown(ErrorKind),
}

/// A port of the agent, and the key in `config.toml` that changes it.
struct AgentPort {
    port: u16,
    key: &'static str,
}

pub(super) fn check_ports(settings: &AgentSettings) -> Vec<CheckResult> {
    let ports = [
        AgentPort { port: settings.api_port, key: "api_port" },
        AgentPort { port: settings.kubelet_port, key: "kubelet_port" },
        AgentPort { port: settings.status_port, key: "status_port" },
    ];
    describe_ports(&ports.map(|port| (find_port_use(port.port), port)))
}

fn find_port_use(port: u16) -> PortUse {
    let result = match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)) {
        Err(error) if error.kind() != ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        }
        result => result,
    };
    match result {
        Err(error) if error.kind() == ErrorKind::AddrInUse => match find_listening_process(port) {
            Some(name) if name == AGENT_PROCESS => PortUse::Agent,
            None if !rustix::process::geteuid().is_root() => PortUse::Hidden,
            name => PortUse::Other(name),
        },
        Err(error) => PortUse::Unknown(error.kind()),
        Ok(_) => PortUse::Free,
    }
}

/// Returns the name of the process that listens on a port.
fn find_listening_process(port: u16) -> Option<String> {
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()].into_iter().flatten().flatten();
    let is_listener = |socket: &procfs::net::TcpNetEntry| {
        socket.state == TcpState::Listen && socket.local_address.port() == port
    };
    let inodes: HashSet<u64> = sockets.filter(is_listener).map(|socket| socket.inode).collect();
    let has_socket = |process: &procfs::process::Process| {
        let Ok(files) = process.fd() else { return false };
        files.flatten().any(|file| matches!(file.target, FDTarget::Socket(inode) if inodes.contains(&inode)))
    };
    let process = procfs::process::all_processes().ok()?.flatten().find(has_socket)?;
    Some(process.stat().ok()?.comm)
}

fn describe_ports(ports: &[(PortUse, AgentPort)]) -> Vec<CheckResult> {
    const NAME: &str = "ports";
    let mut results: Vec<CheckResult> = ports
        .iter()
        .filter_map(|(port_use, AgentPort { port, key })| {
            if let PortUse::Unknown(reason) = port_use {
                return Some(CheckResult::unknown(NAME, format!("port {port} cannot be tried: {reason}")));
            }
            let PortUse::Other(program) = port_use else { return None };
            let found = match program {
                Some(program) => format!("{program} uses port {port}"),
                None => format!("another program uses port {port}"),
            };
            let remedy = format!("stop that program, or set {key} in /{AGENT_CONFIG_FILE} on all nodes");
            Some(CheckResult::problem(NAME, found, remedy))
        })
        .collect();
    let list_numbers = |is_listed: fn(&PortUse) -> bool| {
        let ports = ports.iter().filter(|(port_use, _)| is_listed(port_use));
        ports.map(|(_, port)| port.port.to_string()).collect::<Vec<_>>().join(", ")
    };
    let hidden_ports = list_numbers(|port_use| *port_use == PortUse::Hidden);
    if !hidden_ports.is_empty() {
        let found = format!("only root can see which program uses {hidden_ports}");
        results.push(CheckResult::warning(
            NAME,
            found,
            format!("type {} check", command_as_root("kube-config")),
        ));
    }
    if !results.is_empty() {
        return results;
    }
    let state = match ports.iter().filter(|(port_use, _)| *port_use == PortUse::Agent).count() {
        0 => "free",
        count if count == ports.len() => "used by the agent",
        _ => "free or used by the agent",
    };
    vec![CheckResult::ok(NAME, format!("{} are {state}", list_numbers(|_| true)))]
}

/// Checks the rules of ufw, if it is installed.
pub(super) fn check_firewall(root: &Path, api_port: u16) -> Option<CheckResult> {
    const NAME: &str = "firewall";
    let settings = fs::read_to_string(root.join("etc/ufw/ufw.conf")).ok()?;
    if !settings.lines().any(|line| line.trim().eq_ignore_ascii_case("ENABLED=yes")) {
        return Some(CheckResult::ok(NAME, "ufw is off"));
    }
    let network = network::local_network();
    let remedy = format!("`sudo ufw allow from {network}`");
    Some(match fs::read_to_string(root.join("etc/ufw/user.rules")) {
        Ok(rules) if accepts_port(&rules, api_port) => CheckResult::ok(NAME, "ufw accepts other nodes"),
        Ok(_) => CheckResult::warning(NAME, "ufw drops the packets of other nodes", remedy),
        Err(_) => CheckResult::warning(NAME, "ufw is on, and only root can read its rules", remedy),
    })
}

/// Whether a rule of ufw accepts a TCP port, from some address. ufw writes each rule also as a comment:
/// `### tuple ### allow tcp 6443 0.0.0.0/0 any 192.168.1.0/24 in`.
fn accepts_port(rules: &str, port: u16) -> bool {
    let matches_port = |text: &str| match text.split_once(':') {
        Some((first, last)) => {
            let (first, last) = (first.parse().unwrap_or(u16::MAX), last.parse().unwrap_or(0));
            (first..=last).contains(&port)
        }
        None => text == "any" || text.parse() == Ok(port),
    };
    let mut rules = rules.lines().filter_map(|line| line.strip_prefix("### tuple ### "));
    rules.any(|rule| {
        let fields: Vec<&str> = rule.split(' ').collect();
        let [action, protocol, ports, ..] = fields[..] else { return false };
        (action.starts_with("allow") || action.starts_with("limit"))
            && ["any", "tcp"].contains(&protocol)
            && ports.split(',').any(matches_port)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn used_port_is_found_with_its_program() {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let own_name = procfs::process::Process::myself().unwrap().stat().unwrap().comm;
        assert_eq!(find_port_use(port), PortUse::Other(Some(own_name)));
        // Only port 0 is certain to be free: another program, or the child process of another test, can hold a closed port.
        assert_eq!(find_port_use(0), PortUse::Free);
    }

    #[test]
    fn ports_of_the_agent_are_no_problem() {
        let check = |port_use: PortUse| {
            let api = (PortUse::Free, AgentPort { port: 6443, key: "api_port" });
            describe_ports(&[api, (port_use, AgentPort { port: 8080, key: "status_port" })])
        };
        assert_eq!(check(PortUse::Free), [CheckResult::ok("ports", "6443, 8080 are free")]);
        assert_eq!(
            check(PortUse::Agent),
            [CheckResult::ok("ports", "6443, 8080 are free or used by the agent")]
        );
        let checks = check(PortUse::Other(Some("nginx".into())));
        assert_eq!(checks.len(), 1);
        assert_eq!(checks[0].status, CheckStatus::Problem);
        assert!(
            checks[0].to_string().contains("nginx uses port 8080: ")
                && checks[0].to_string().contains("status_port")
        );
        let checks = check(PortUse::Hidden);
        assert_eq!(checks.len(), 1);
        assert_eq!(checks[0].status, CheckStatus::Warning);
        assert!(
            checks[0].to_string().contains("only root can see which program uses 8080: "),
            "{}",
            checks[0]
        );
    }

    #[test]
    fn rules_of_ufw_are_read() {
        let accepts =
            |rule: &str| accepts_port(&format!("*filter\n### tuple ### {rule}\n-A ufw-user-input\n"), 6443);
        assert!(accepts("allow any any 0.0.0.0/0 any 192.168.1.0/24 in"));
        assert!(accepts("allow tcp 6443,10250 0.0.0.0/0 any 0.0.0.0/0 in"));
        assert!(accepts("limit tcp 6000:7000 0.0.0.0/0 any 0.0.0.0/0 in"));
        assert!(!accepts("allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in"));
        assert!(!accepts("allow udp any 0.0.0.0/0 any 0.0.0.0/0 in"));
        assert!(!accepts("deny tcp 6443 0.0.0.0/0 any 0.0.0.0/0 in"));
    }

    #[test]
    fn only_an_enabled_firewall_matters() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(check_firewall(root.path(), 6443), None);
        fs::create_dir_all(root.path().join("etc/ufw")).unwrap();
        fs::write(root.path().join("etc/ufw/ufw.conf"), "# ufw\nENABLED=no\n").unwrap();
        assert_eq!(check_firewall(root.path(), 6443).unwrap().status, CheckStatus::Ok);
        fs::write(root.path().join("etc/ufw/ufw.conf"), "ENABLED=yes\n").unwrap();
        fs::write(root.path().join("etc/ufw/user.rules"), "*filter\n").unwrap();
        assert_eq!(check_firewall(root.path(), 6443).unwrap().status, CheckStatus::Warning);
    }
}
