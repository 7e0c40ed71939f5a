//! Starts the process that serves Ingresses while one exists, and ends it after the last one was deleted.
//!
//! The process outlives the agent. The next agent finds it by its control socket, and replaces it if its program or
//! settings are outdated.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use bramble_control_plane::peers::node_client::NodeClient;
use futures::StreamExt;
use home_network::HomeNetwork;
use ingress::RunningIngressProxy;
use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Service;
use network_policy::SitePorts;
use problem_kinds::{FaultRegistry, PageSighting, ProblemKind, scale_problem_delay};
use prometheus_text::Counter;
use resources::rules::ingress_service::{INGRESS_NAMESPACE, INGRESS_SERVICE_NAME, is_ingress_service};
use sys::Backoff;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::sleep;

use super::ingress_api;
use crate::config::AgentConfig;
use crate::networking::sites::ingress_process::{
    INGRESS_SUBCOMMAND, IngressProcessSettings, READY_LINE, describe_process,
};

const SSH_PORT: u16 = 22;
const FAULT_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Pauses after the process failed. They double after each failure.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The ports that Ingresses and Gateways ask for. `None` until the API has answered.
type IngressDemand = Option<BTreeSet<u16>>;

/// Clones share the state.
#[derive(Clone)]
pub struct IngressSupervisor {
    settings: IngressProcessSettings,
    working_directory: PathBuf,
    home_network: watch::Receiver<HomeNetwork>,
    demand: watch::Sender<IngressDemand>,
    /// Whether a process with this program and these settings runs. `None` while a process is started, replaced or stopped.
    is_serving: watch::Sender<Option<bool>>,
    /// The Service of the ingress, whose node ports also lead to sites.
    own_service: ObjectStore<Service>,
    site_ports: watch::Sender<SitePorts>,
    local_hosts: watch::Sender<Option<BTreeSet<String>>>,
    /// How often the process has ended or failed to start although it was needed.
    pub crashes: Arc<Counter>,
    pub served_pages: watch::Sender<Vec<PageSighting>>,
}

impl IngressSupervisor {
    pub fn new(
        config: &AgentConfig,
        node_name: &str,
        cluster_cidr: Ipv4Net,
        home_network: watch::Receiver<HomeNetwork>,
    ) -> Self {
        let settings = IngressProcessSettings {
            node_name: node_name.to_owned(),
            data_dir: config.data_dir.clone(),
            control_socket: control_socket(&config.run_dir),
            cluster_cidr,
            reserved_ports: vec![SSH_PORT, config.api_port, config.kubelet_port, config.status_port],
            ingress: config.ingress.clone(),
        };
        // The ports count as served at first, because an ingress process from before the agent's restart may serve them.
        let (http, https) = (config.ingress.http_port, config.ingress.https_port);
        Self {
            settings,
            working_directory: ingress_api::working_directory(&config.run_dir),
            home_network,
            demand: watch::Sender::new(None),
            is_serving: watch::Sender::new(None),
            own_service: ObjectStore::default(),
            crashes: Arc::default(),
            served_pages: watch::Sender::default(),
            local_hosts: watch::Sender::new(None),
            site_ports: watch::Sender::new(SitePorts { http, https, served: [http, https].into() }),
        }
    }

    /// Returns the ports at which pods reach sites.
    pub fn subscribe_to_ports(&self) -> watch::Receiver<SitePorts> {
        self.site_ports.subscribe()
    }

    /// Returns the hosts of sites that end in `.local`. The value is `None` until the API has answered.
    pub fn subscribe_to_local_hosts(&self) -> watch::Receiver<Option<BTreeSet<String>>> {
        self.local_hosts.subscribe()
    }

    /// Returns the task that connects the process with the API.
    pub fn open_api_socket(&self, client: NodeClient) -> Result<impl Future<Output = ()> + use<>> {
        let listener = ingress_api::bind_socket(&self.working_directory)
            .with_context(|| format!("cannot create a socket in {}", self.working_directory.display()))?;
        Ok(ingress_api::pass_requests_on(listener, client))
    }

    pub async fn run(self, client: ApiClient, unreachable_networks: watch::Receiver<BTreeSet<IpNet>>) {
        let (demand_sender, demand) = (self.demand.clone(), self.demand.subscribe());
        let service_changes = ListWatch::new(ResourceApi::namespaced(client.clone(), INGRESS_NAMESPACE))
            .with_field_selector(&format!("metadata.name={INGRESS_SERVICE_NAME}"))
            .store_in(&self.own_service);
        let ports = self.settings.ingress.ports();
        tokio::select! {
            () = service_changes.for_each(|()| async { self.publish_ports() }) => {}
            () = ingress::watch_ingress_demand(client, ports, demand_sender, self.local_hosts.clone()) => {}
            () = self.keep_ports_published(demand.clone()) => {}
            () = self.follow_demand(demand) => {}
            () = self.pass_on_networks(unreachable_networks) => {}
        }
    }

    /// Passes the faults that the process sees on to the registry, until the future is dropped.
    pub async fn report_faults(self, registry: FaultRegistry) {
        let kinds = [ProblemKind::RequestsFail, ProblemKind::PortUnavailable];
        let reporter = registry.add_reporter(Duration::ZERO).judging(&kinds);
        loop {
            sleep(scale_problem_delay(FAULT_POLL_INTERVAL)).await;
            let is_stopped = *self.is_serving.borrow() == Some(false);
            let answer = match is_stopped {
                true => Ok(Default::default()),
                false => ingress::fetch_ingress_faults(&self.settings.control_socket).await,
            };
            self.served_pages
                .send_replace(answer.as_ref().map(|(_, pages)| pages.clone()).unwrap_or_default());
            match answer {
                Ok((faults, _)) => reporter.set(faults),
                // The last faults stay until a process answers.
                Err(error) => tracing::debug!(%error, "cannot ask ingress process for faults"),
            }
        }
    }

    /// Sends the networks after each change, and to each new process. Never returns.
    async fn pass_on_networks(&self, mut unreachable: watch::Receiver<BTreeSet<IpNet>>) {
        let (mut is_serving, mut home) = (self.is_serving.subscribe(), self.home_network.clone());
        let socket = &self.settings.control_socket;
        loop {
            let (networks, home_network) =
                (unreachable.borrow_and_update().clone(), home.borrow_and_update().clone());
            let send = async {
                ingress::send_unreachable_networks(socket, networks).await?;
                ingress::send_home_network(socket, home_network).await
            };
            if *is_serving.borrow_and_update() == Some(true)
                && let Err(error) = send.await
            {
                // The process has ended, and its successor gets the networks.
                tracing::debug!(%error, "cannot send networks to ingress process");
            }
            tokio::select! {
                Ok(()) = unreachable.changed() => {}
                Ok(()) = home.changed() => {}
                _ = is_serving.changed() => {}
            }
        }
    }

    async fn keep_ports_published(&self, mut demand: watch::Receiver<IngressDemand>) {
        while demand.changed().await.is_ok() {
            self.publish_ports();
        }
    }

    /// Passes the ports of the current demand on to the subscribers.
    pub fn publish_ports(&self) {
        self.site_ports.send_if_modified(|ports| {
            let Some(mut served) = self.demand.borrow().clone() else { return false };
            served.retain(|port| !self.settings.reserved_ports.contains(port));
            if !served.is_empty() {
                served
                    .extend(self.own_service.state().iter().flat_map(|service| node_ports_of_sites(service)));
            }
            std::mem::replace(&mut ports.served, served) != ports.served
        });
    }

    pub async fn wait_until_demand_is_known(&self) {
        // The wait cannot fail, because `self` has the sender.
        let _ = self.demand.subscribe().wait_for(Option::is_some).await;
    }

    /// Waits until the process serves all objects up to `revision`, and returns the revision that it has applied. If the
    /// current demand needs no process, waits until none runs, and returns `None`.
    pub async fn wait_until_applied(&self, revision: u64) -> Option<u64> {
        let (mut demand, mut is_serving) = (self.demand.subscribe(), self.is_serving.subscribe());
        loop {
            let state = (is_process_needed(&demand.borrow_and_update()), *is_serving.borrow_and_update());
            let ask_process = async {
                loop {
                    match ingress::wait_until_ingress_applied(&self.settings.control_socket, revision).await {
                        Ok(applied) => return applied,
                        Err(error) => tracing::debug!(%error, "cannot ask ingress process for its revision"),
                    }
                    sleep(MIN_RETRY_DELAY).await;
                }
            };
            if state == (Some(false), Some(false)) {
                return None;
            }
            tokio::select! {
                applied = ask_process, if state == (Some(true), Some(true)) => return Some(applied),
                _ = demand.changed() => {}
                _ = is_serving.changed() => {}
            }
        }
    }

    /// A running process continues while the demand is unknown.
    async fn follow_demand(&self, mut demand: watch::Receiver<IngressDemand>) {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            let is_needed = match demand.wait_for(Option::is_some).await {
                Ok(ports) => is_process_needed(&ports) == Some(true),
                Err(_) => return,
            };
            let result = if is_needed {
                self.run_process(&mut demand).await
            } else {
                if let Err(error) = ingress::stop_ingress_proxy(&self.settings.control_socket).await {
                    tracing::warn!(%error, "cannot stop ingress process");
                }
                self.is_serving.send_replace(Some(false));
                let _ = demand.wait_for(|ports| is_process_needed(ports) == Some(true)).await;
                Ok(())
            };
            self.is_serving.send_replace(None);
            match result {
                Ok(()) => backoff.reset(),
                Err(error) => {
                    tracing::warn!(error = format_args!("{error:#}"), "cannot serve ingresses yet");
                    self.crashes.increment();
                    backoff.wait().await;
                }
            }
        }
    }

    /// Starts the process unless it runs already. Returns when it has ended, or is no longer needed.
    async fn run_process(&self, demand: &mut watch::Receiver<IngressDemand>) -> Result<()> {
        let settings = serde_json::to_string(&self.settings)?;
        let description = describe_process(&settings).context("cannot read /proc/self/exe")?;
        let mut process = match self.find_process(&description).await {
            Some(process) => process,
            None => {
                self.start_process(&settings).await.context("cannot start the ingress process")?;
                self.find_process(&description).await.context("the ingress process has ended")?
            }
        };
        self.is_serving.send_replace(Some(true));
        tokio::select! {
            () = process.wait_until_finished() => self.crashes.increment(),
            _ = demand.wait_for(|ports| is_process_needed(ports) == Some(false)) => {}
        }
        Ok(())
    }

    async fn find_process(&self, description: &str) -> Option<RunningIngressProxy> {
        let process = RunningIngressProxy::find(&self.settings.control_socket).await.ok();
        process.filter(|process| process.description == description)
    }

    /// Starts the process, and waits until it serves all ports.
    async fn start_process(&self, settings: &str) -> Result<()> {
        let home_network = serde_json::to_string(&*self.home_network.borrow())?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("bramble")
            .args([INGRESS_SUBCOMMAND, settings, &home_network])
            .current_dir(&self.working_directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            // Ctrl+C in the agent's terminal must not end it.
            .process_group(0)
            .spawn()?;
        let output = child.stdout.take().context("the process has no output")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).await?;
        ensure!(line == READY_LINE, "the process has ended, the log shows the reason");
        tracing::info!(pid = child.id(), "started ingress process");
        Ok(())
    }
}

fn control_socket(run_dir: &Path) -> PathBuf {
    run_dir.join("ingress.sock")
}

/// Ends the process of a node that has left its cluster, and removes its sockets.
pub async fn remove_ingress(run_dir: &Path) -> std::io::Result<()> {
    ingress::stop_ingress_proxy(&control_socket(run_dir)).await?;
    sys::ignore_missing(std::fs::remove_dir_all(ingress_api::working_directory(run_dir))).map(drop)
}

fn node_ports_of_sites(service: &Service) -> impl Iterator<Item = u16> {
    let spec = service.spec.iter().filter(|_| is_ingress_service(service));
    spec.flat_map(|spec| spec.ports.iter().flatten()).filter_map(|port| port.node_port?.try_into().ok())
}

fn is_process_needed(demand: &IngressDemand) -> Option<bool> {
    demand.as_ref().map(|ports| !ports.is_empty())
}
