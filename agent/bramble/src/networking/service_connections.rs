//! Lets pods and clients outside the cluster connect to the endpoints of services directly, if the kernel and the
//! configuration allow it. The service proxy forwards all other connections.

use std::collections::BTreeMap;
use std::net::{SocketAddr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use ipnet::Ipv4Net;
use network::ConnectProgram;
use parking_lot::Mutex;
use pod_network::NodePodNetwork;
use proxy::{
    ConnectMap, ConnectMapError, DirectServices, DnatError, DnatRuleCounters, DnatRules, DnatStatistics,
};

use crate::config::AgentConfig;

/// How the pods of this node connect to services.
#[derive(Clone)]
pub enum ServiceConnections {
    Direct(Arc<PodConnectProgram>),
    /// All connections are forwarded, for this reason.
    Forwarded(String),
}

/// The program that replaces the addresses of services in this node's pods.
#[derive(Debug)]
pub struct PodConnectProgram {
    program: ConnectProgram,
    /// Whether the cgroup of the pods had processes when the agent started.
    had_running_pods: bool,
    /// Why the program could not be attached.
    attach_error: Mutex<Option<String>>,
}

impl ServiceConnections {
    /// Checks what the node supports. Blocks while the kernel checks the program.
    pub fn detect(config: &AgentConfig) -> Self {
        let program = if config.direct_service_connections {
            open_connect_program(config)
        } else {
            Err(anyhow!("direct_service_connections is false in config.toml"))
        };
        match program {
            Ok(program) => Self::Direct(Arc::new(program)),
            Err(reason) => {
                // The programs of an earlier agent would always connect to the endpoints that it knew.
                if let Err(error) = detach_connect_program(config) {
                    let error = format_args!("{error:#}");
                    tracing::warn!(error, "pods still connect to endpoints directly; a reboot changes this");
                }
                Self::Forwarded(format!("{reason:#}"))
            }
        }
    }

    pub fn connect_map(&self) -> Option<Arc<dyn ConnectMap>> {
        match self {
            Self::Direct(program) => Some(program.clone()),
            Self::Forwarded(_) => None,
        }
    }

    /// For `kube-config info`.
    pub fn describe(&self) -> String {
        let reason = match self {
            Self::Direct(program) => program.attach_error.lock().clone(),
            Self::Forwarded(reason) => Some(reason.clone()),
        };
        match reason {
            Some(reason) => format!("all connections are forwarded: {reason}"),
            None => "pods connect to endpoints directly".to_owned(),
        }
    }
}

/// The cgroup of all pods in the hierarchy of version 2, which may not exist yet.
fn pods_cgroup(config: &AgentConfig) -> Result<Option<PathBuf>> {
    runtime::unified_cgroup_dir(&config.cgroup_root, kubelet::PODS_CGROUP)
        .context("cannot find the cgroup of the pods")
}

fn open_connect_program(config: &AgentConfig) -> Result<PodConnectProgram> {
    let cgroup = pods_cgroup(config)?.context("the machine has only cgroups of version 1")?;
    std::fs::create_dir_all(&cgroup).with_context(|| format!("cannot create {}", cgroup.display()))?;
    let events = std::fs::read_to_string(cgroup.join("cgroup.events")).unwrap_or_default();
    let had_running_pods = !events.lines().any(|line| line == "populated 0");
    Ok(PodConnectProgram {
        program: ConnectProgram::new(cgroup)?,
        had_running_pods,
        attach_error: Mutex::default(),
    })
}

/// Lets pods connect to services themselves again, also pods that are still running.
pub fn detach_connect_program(config: &AgentConfig) -> Result<()> {
    Ok(pods_cgroup(config)?.map_or(Ok(()), |cgroup| ConnectProgram::detach(&cgroup))?)
}

impl ConnectMap for PodConnectProgram {
    fn may_be_in_use(&self) -> bool {
        self.had_running_pods
    }

    fn replace_services(&self, services: &DirectServices) -> Result<(), ConnectMapError> {
        let result = self.program.replace_services(services).map_err(anyhow::Error::from);
        let attach_error = result.as_ref().err().map(|error| format!("{error:#}"));
        *self.attach_error.lock() = attach_error;
        Ok(result?)
    }

    fn set_endpoints(&self, service: SocketAddr, endpoints: &[SocketAddr]) -> Result<(), ConnectMapError> {
        Ok(self.program.set_endpoints(service, endpoints)?)
    }

    fn remove_service(&self, service: SocketAddr) -> Result<(), ConnectMapError> {
        Ok(self.program.remove_service(service)?)
    }
}

/// The DNAT rules in this node's pod network.
pub struct NodeDnatRules {
    pub network: NodePodNetwork,
    /// If this is false, the rules of an earlier agent are removed.
    pub is_enabled: bool,
}

impl std::fmt::Debug for NodeDnatRules {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("NodeDnatRules").finish_non_exhaustive()
    }
}

#[async_trait::async_trait]
impl DnatRules for NodeDnatRules {
    fn local_pod_network(&self) -> Option<Ipv4Net> {
        self.network.current_network().filter(|_| self.is_enabled).map(|network| network.config().pod_cidr)
    }

    async fn set_ports(
        &self,
        ports: BTreeMap<SocketAddrV4, SocketAddrV4>,
    ) -> Result<DnatRuleCounters, DnatError> {
        // The service proxy calls this again within a minute.
        let Some(network) = self.network.current_network() else { return Ok(DnatRuleCounters::new()) };
        Ok(network.set_dnat_ports(ports).await?)
    }

    async fn read_statistics(&self) -> Result<DnatStatistics, DnatError> {
        let network = self.network.current_network().ok_or("the pod network is not up")?;
        let counters = network.read_dnat_counters().await?;
        // This needs the kernel module nf_conntrack_netlink.
        let connections = network.list_dnat_connections().await.unwrap_or_else(|error| {
            tracing::debug!(error = &error as &dyn std::error::Error, "cannot list open connections");
            Vec::new()
        });
        let open_connections = connections.iter().map(|c| (c.destination, c.endpoint)).collect();
        Ok(DnatStatistics { counters, open_connections })
    }
}
