//! `kube-config info`: prints facts about the machine and the node. Without an agent it only prints the
//! machine's.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use agent_socket::{AgentInfo, AgentRole, NodeOverview, ProblemList, ProblemQuery, call_agent, describe_age};
use anstyle::AnsiColor;
use anyhow::Result;
use auto_backup::format_local_time;
use problem_kinds::NodeFault;
use procfs::Current;
use serde::Serialize;
use tokio::time::timeout;
use upgrade::CardSystem;

use crate::agent_request::request_agent_info;
use crate::commands::machine::first_boot::ERRORS_FILE;
use crate::host::agent_settings::AgentSettings;
use crate::output::json::print_json;
use crate::output::paint;
use crate::output::problems::{format_history, format_problem_count, format_problem_list};
use crate::output::table::align_columns;

/// The agent needs at most three seconds for the list, unless the machine is overloaded.
const PROBLEM_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// The output of `info --json`. Without an agent it has only the fields of the machine, and the reason.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct InfoDocument {
    #[serde(flatten)]
    machine: MachineInfo,
    version: &'static str,
    card: Option<CardSystem>,
    #[serde(flatten)]
    node: Option<NodeInfo>,
    cluster_problems: Option<ProblemList>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) agent_error: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct MachineInfo {
    architecture: String,
    kernel: String,
    cpu_cores: usize,
    cpu_mhz: Option<u64>,
    memory_bytes: u64,
    used_memory_bytes: u64,
    used_disk_bytes: u64,
    free_disk_bytes: u64,
}

/// The agent's answer with names that stay the same, also if the protocol of the socket changes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeInfo {
    agent_version: String,
    kubernetes_version: String,
    node: String,
    addresses: Vec<IpAddr>,
    role: AgentRole,
    master: Option<String>,
    leader: Option<String>,
    voters: Vec<String>,
    problem: Option<String>,
    faults: Vec<NodeFault>,
    recovery: Option<String>,
    keys: Vec<String>,
    network_policy_problem: Option<String>,
    services: Option<String>,
    state_copy_age_seconds: Option<u64>,
    raft: Option<serde_json::Value>,
}

impl From<AgentInfo> for NodeInfo {
    fn from(info: AgentInfo) -> Self {
        Self {
            faults: info.faults.clone(),
            agent_version: info.version,
            kubernetes_version: info.kubernetes,
            node: info.node,
            addresses: info.addresses,
            role: info.role,
            master: info.master,
            leader: info.leader,
            voters: info.voters,
            problem: info.problem,
            recovery: info.recovery,
            keys: info.keys,
            network_policy_problem: info.network_policy_problem,
            services: info.services,
            state_copy_age_seconds: info.state_copy_age,
            raft: info.raft,
        }
    }
}

impl InfoDocument {
    pub(crate) async fn read(socket: &Path) -> Result<Self> {
        let (info, cluster_problems) = tokio::join!(request_agent_info(socket), request_problems(socket));
        let (node, agent_error) = match info {
            Ok(info) => (Some(info.into()), None),
            Err(error) => (None, Some(error.to_string())),
        };
        Ok(Self {
            machine: MachineInfo::read()?,
            version: env!("CARGO_PKG_VERSION"),
            card: CardSystem::read(),
            node,
            cluster_problems,
            agent_error,
        })
    }
}

/// Prints the same lines as kubernetes-on-arm, in the same order.
pub(crate) async fn print_info(socket: &Path, json: bool) -> Result<()> {
    if json {
        return Ok(print_json(&InfoDocument::read(socket).await?)?);
    }
    MachineInfo::read()?.print();
    println!();
    println!("Bramble: ");
    println!("Version: {}", env!("CARGO_PKG_VERSION"));
    if let Some(CardSystem { version, board }) = CardSystem::read() {
        println!("Card: {version} ({board})");
    }
    println!();
    match tokio::join!(request_agent_info(socket), request_problems(socket)) {
        (Ok(info), problems) => {
            print_node_info(&info);
            print_setup_errors();
            if info.role.is_in_cluster() {
                print_cluster_state(problems.as_ref());
            }
        }
        (Err(error), _) => println!("agent: {error}"),
    }
    Ok(())
}

/// Prints the lines for a login.
pub(crate) async fn print_brief_info(socket: &Path) {
    let (Ok(info), problems) = tokio::join!(request_agent_info(socket), request_problems(socket)) else {
        return println!("The agent does not run yet. If that lasts, type: systemctl status bramble");
    };
    let port = AgentSettings::load(Path::new("/")).unwrap_or_default().status_port;
    println!("node: {}\naddress: {}\nrole: {}", info.node, format_addresses(&info), info.role);
    if let Some(address) = info.addresses.first() {
        println!("status page: http://{}/", SocketAddr::new(*address, port));
    }
    print_setup_errors();
    if info.role.is_in_cluster() {
        println!("{}", problems.as_ref().map_or("Needs attention: unknown".to_owned(), format_problem_count));
    } else {
        println!("\n  kube-config enable-master        makes this node the first of a cluster");
        println!("  kube-config enable-worker <ip>   joins the cluster of the node with this address");
    }
}

fn print_setup_errors() {
    if let Ok(text) = std::fs::read_to_string(Path::new("/boot").join(ERRORS_FILE)) {
        println!("\n{}", paint(text.trim_end(), AnsiColor::Yellow));
    }
}

fn format_addresses(info: &AgentInfo) -> String {
    let addresses: Vec<String> = info.addresses.iter().map(ToString::to_string).collect();
    if addresses.is_empty() { "unknown".into() } else { addresses.join(" ") }
}

fn print_nodes(nodes: &[NodeOverview]) {
    let percent = |value: Option<u8>| value.map_or("unknown".to_owned(), |value| format!("{value} %"));
    let header = ["NODE", "STATUS", "ADDRESS", "PODS", "CPU", "MEMORY", "DISK"].map(str::to_owned);
    let rows = nodes.iter().map(|node| {
        let [cpu, memory, disk] = [node.cpu_percent, node.memory_percent, node.disk_percent].map(percent);
        let address = node.addresses.first().cloned().unwrap_or_default();
        [node.name.clone(), node.status.clone(), address, node.pods.to_string(), cpu, memory, disk]
    });
    let lines = align_columns(std::iter::once(header).chain(rows));
    println!("\n{}", lines[0]);
    for (line, node) in lines[1..].iter().zip(nodes) {
        println!("{}", paint(line, if node.is_ready { AnsiColor::Green } else { AnsiColor::Red }));
    }
}

/// Returns `None` if the node does not run in a cluster, or if its agent is too old or too slow.
pub(super) async fn request_problems(socket: &Path) -> Option<ProblemList> {
    let response = timeout(PROBLEM_LIST_TIMEOUT, call_agent(socket, &ProblemQuery, |_| {})).await;
    response.ok()?.ok()
}

/// The problems come last, so that they are still on the screen.
fn print_cluster_state(list: Option<&ProblemList>) {
    let Some(list) = list else {
        return println!("\nNeeds attention: unknown, because the agent sent no list");
    };
    if let Some(time) = list.restore_proved_at {
        println!("last test restore: {}", format_local_time(time));
    }
    // Without a leader, the rows would show the last known state as the present one.
    if list.is_complete && !list.nodes.is_empty() {
        print_nodes(&list.nodes);
    }
    if let Some(history) = format_history(list) {
        println!("\n{history}");
    }
    println!("\n{}", format_problem_list(list));
}

impl MachineInfo {
    fn read() -> Result<Self> {
        let system = rustix::system::uname();
        let cpu = procfs::CpuInfo::current()?;
        let memory = procfs::Meminfo::current()?;
        let available_memory = memory.mem_available.unwrap_or(memory.mem_free);
        let disk = rustix::fs::statvfs("/var/lib")?;
        Ok(Self {
            architecture: system.machine().to_string_lossy().into_owned(),
            kernel: format!("Linux {}", system.release().to_string_lossy()),
            cpu_cores: cpu.num_cores(),
            cpu_mhz: max_cpu_mhz(&cpu),
            memory_bytes: memory.mem_total,
            used_memory_bytes: memory.mem_total.saturating_sub(available_memory),
            used_disk_bytes: (disk.f_blocks - disk.f_bfree).saturating_mul(disk.f_frsize),
            free_disk_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        })
    }

    fn print(&self) {
        let mib = |bytes: u64| bytes / (1024 * 1024);
        println!("Architecture: {}", self.architecture);
        println!("Kernel: {}", self.kernel);
        match self.cpu_mhz {
            Some(mhz) => println!("CPU: {} cores x {mhz} MHz", self.cpu_cores),
            None => println!("CPU: {} cores", self.cpu_cores),
        }
        println!();
        println!("Used RAM Memory: {} MiB", mib(self.used_memory_bytes));
        println!("RAM Memory: {} MiB", mib(self.memory_bytes));
        println!();
        let (used, free) = (self.used_disk_bytes / 1024, self.free_disk_bytes / 1024);
        println!("Used disk space: {} ({used} KB)", format_gigabytes(used));
        println!("Free disk space: {} ({free} KB)", format_gigabytes(free));
    }
}

/// Returns the highest clock rate. A Raspberry Pi has it in cpufreq, a PC in /proc/cpuinfo.
fn max_cpu_mhz(cpu: &procfs::CpuInfo) -> Option<u64> {
    let cpufreq = std::fs::read_to_string("/sys/devices/system/cpu/cpu0/cpufreq/cpuinfo_max_freq");
    let khz = cpufreq.ok().and_then(|text| text.trim().parse::<u64>().ok());
    khz.map(|khz| khz / 1000).or_else(|| cpu.get_field(0, "cpu MHz")?.split('.').next()?.parse().ok())
}

fn format_gigabytes(kib: u64) -> String {
    let tenths = kib * 10 / (1024 * 1024);
    if tenths >= 100 { format!("{}GB", tenths / 10) } else { format!("{}.{}GB", tenths / 10, tenths % 10) }
}

fn print_node_info(info: &AgentInfo) {
    println!("kubernetes server version: {}", info.kubernetes);
    println!("node: {}", info.node);
    println!("address: {}", format_addresses(info));
    println!("role: {}", info.role);
    if info.role.is_in_cluster() {
        println!("master: {}", info.master.as_deref().unwrap_or("unknown"));
        println!(
            "leader: {}",
            info.leader.as_deref().unwrap_or("none: a majority of the voters is unreachable")
        );
        println!("voters: {}", if info.voters.is_empty() { "unknown".into() } else { info.voters.join(" ") });
        let learners = info.learners();
        if !learners.is_empty() {
            println!("learners: {}", learners.join(" "));
        }
    }
    if let Some(age) = info.state_copy_age {
        println!("copy of the cluster's state: {} old", describe_age(Duration::from_secs(age)));
    }
    for line in &info.keys {
        println!("keys: {line}");
    }
    if let Some(problem) = &info.network_policy_problem {
        println!("network policies: {problem}");
    }
    if let Some(services) = &info.services {
        println!("services: {services}");
    }
    for fault in &info.faults {
        println!("{}: {fault}", if fault.is_warning() { "warning" } else { "problem" });
    }
    if let Some(recovery) = &info.recovery {
        println!("recovered: {recovery}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_formatted_as_in_kubernetes_on_arm() {
        assert_eq!(format_gigabytes(2_424_044), "2.3GB");
        assert_eq!(format_gigabytes(11_382_472), "10GB");
    }

    #[test]
    fn document_describes_machine_and_node() {
        let info: AgentInfo = serde_json::from_value(serde_json::json!({
            "version": "0.1.0", "kubernetes": "v1.36.0", "role": "master", "node": "node1", "leader": "node1",
            "voters": ["node1"], "problem": null, "state_copy_age": 60, "addresses": ["192.168.1.102"],
        }))
        .unwrap();
        let document = InfoDocument {
            machine: MachineInfo::read().unwrap(),
            version: "0.1.0",
            card: Some(CardSystem { version: "0.1.0-storage".into(), board: "rpi-4".into() }),
            node: Some(info.into()),
            cluster_problems: None,
            agent_error: None,
        };
        let document = serde_json::to_value(document).unwrap();
        assert_eq!(document["kubernetesVersion"], "v1.36.0");
        assert_eq!(document["addresses"][0], "192.168.1.102");
        assert_eq!(document["card"]["version"], "0.1.0-storage");
        assert_eq!(document["stateCopyAgeSeconds"], 60);
        assert!(document["memoryBytes"].as_u64().is_some_and(|bytes| bytes > 0), "{document}");
        assert!(document.get("agentError").is_none(), "{document}");
    }
}
