//! The process `bramble ingress`, which serves Ingresses and Gateways on this node.
//!
//! It starts as root with one thread, loads the routes through the agent, and takes over the ports of an earlier process.
//! Then it confines itself, and only then starts the threads that serve visitors.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use confinement::Confinement;
use ingress::{IngressPorts, IngressProxyConfig};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Runtime};

use super::ingress_api;
use crate::process;

/// The hidden subcommand of `bramble`. Its arguments are the settings and the home network, in JSON.
pub const INGRESS_SUBCOMMAND: &str = "ingress";
/// The process writes this line to standard output when it serves all ports.
pub const READY_LINE: &str = "ready\n";
/// How long a thread for blocking work outlives its task before the process is confined.
const EARLY_THREAD_LIFETIME: Duration = Duration::from_millis(1);
/// If memory runs out, this process ends before the agent, but after all pods. The agent starts it again.
const OOM_SCORE_ADJ: &str = "-998";

/// The table `[ingress]` of the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IngressSettings {
    pub http_port: u16,
    pub https_port: u16,
    /// Networks of proxies in front of the nodes, whose headers about the client are believed.
    pub trusted_proxies: Vec<ipnet::IpNet>,
}

impl Default for IngressSettings {
    fn default() -> Self {
        Self { http_port: 80, https_port: 443, trusted_proxies: Vec::new() }
    }
}

impl IngressSettings {
    pub fn ports(&self) -> IngressPorts {
        IngressPorts { http: self.http_port, https: self.https_port }
    }
}

/// What the process needs to know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IngressProcessSettings {
    pub node_name: String,
    pub data_dir: PathBuf,
    pub control_socket: PathBuf,
    pub cluster_cidr: ipnet::Ipv4Net,
    pub reserved_ports: Vec<u16>,
    pub ingress: IngressSettings,
}

/// Identifies this program and the settings of the process. If either changes, a new process has to take over.
pub fn describe_process(settings: &str) -> io::Result<String> {
    let program = std::fs::metadata("/proc/self/exe")?;
    Ok(format!("{}:{}:{}.{} {settings}", program.dev(), program.ino(), program.mtime(), program.mtime_nsec()))
}

/// Runs the process if the command line is for it.
pub fn run_ingress_subcommand(args: &[OsString]) -> Option<Result<()>> {
    (args.get(1)? == INGRESS_SUBCOMMAND).then(|| {
        let [_, _, settings, home_network] = args else { bail!("bramble ingress is started by the agent") };
        process::prepare_helper_process();
        let runtime =
            Builder::new_current_thread().thread_keep_alive(EARLY_THREAD_LIFETIME).enable_all().build()?;
        let (config, mut servers) =
            (read_config(&settings.to_string_lossy(), &home_network.to_string_lossy())?, None);
        let result = runtime.block_on(serve_ingresses(config, &mut servers));
        servers.into_iter().for_each(Runtime::shutdown_background);
        result
    })
}

fn read_config(text: &str, home_network: &str) -> Result<IngressProxyConfig> {
    let settings: IngressProcessSettings = serde_json::from_str(text).context("invalid settings")?;
    Ok(IngressProxyConfig {
        node_name: settings.node_name,
        ports: settings.ingress.ports(),
        cluster_cidr: settings.cluster_cidr,
        socket_mark: Some(network::INGRESS_MARK),
        reserved_ports: settings.reserved_ports,
        trusted_proxies: settings.ingress.trusted_proxies,
        home_network: serde_json::from_str(home_network).context("invalid home network")?,
        control_socket: settings.control_socket,
        failing_sites_file: settings.data_dir.join("failing-sites.json"),
        description: describe_process(text).context("cannot read /proc/self/exe")?,
    })
}

/// `servers` gets the runtime that serves visitors.
async fn serve_ingresses(config: IngressProxyConfig, servers: &mut Option<Runtime>) -> Result<()> {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ) {
        tracing::debug!(%error, "cannot set the OOM score");
    }
    let confine = async || {
        // Another thread would keep the rights of root.
        while std::fs::read_dir("/proc/self/task")?.count() > 1 {
            tokio::time::sleep(EARLY_THREAD_LIFETIME).await;
        }
        Confinement::INGRESS.apply_to_thread().map_err(io::Error::other)?;
        Ok(servers.insert(process::start_runtime(None)?).handle().clone())
    };
    let stop = async { drop(process::wait_for_stop_signal().await) };
    Ok(ingress::run_ingress_proxy(config, ingress_api::connect_through_agent(), stop, confine, report_ready)
        .await?)
}

/// Tells the agent that the process serves all ports. The agent may have ended, so errors do not matter.
fn report_ready() {
    let _ = io::stdout().write_all(READY_LINE.as_bytes()).and_then(|()| io::stdout().flush());
    // The confined process cannot open /dev/null, which is its standard input.
    let _ = rustix::stdio::dup2_stdout(io::stdin());
}
