//! Starts and stops all services of a node that is in a cluster: the control plane, kubelet, proxy, DNS and
//! status pages.

mod cluster_parts;
mod health_parts;
mod workload_parts;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use api_client::ApiClient;
use api_client::watch::WatchHealth;
use axum::body::Body;
use bramble_control_plane::health::membership_loss::MembershipStatus;
use bramble_control_plane::options::ControlPlaneOptions;
use bramble_control_plane::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use bramble_control_plane::peers::raft_status::{RaftStatusMonitor, log_leader_changes};
use bramble_control_plane::recovery::state_backup::StateFetcher;
use bramble_control_plane::{ClusterBootstrap, ControlPlane, ControlPlaneConfig, TaskSpawner};
use cluster::join::ClusterNetworks;
use cluster::member_roster::MemberRoster;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use cluster::raft_status::RaftStatus;
use floating_address::{FloatingAddresses, NodeDeparture};
use home_network::HomeNetwork;
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use ipnet::IpNet;
use node_address::is_address_in_ranges;
use peer_probes::PodPathProber;
use pod_network::NodePodNetwork;
use problem_service::{LedgerService, OwnOutageReport};
use runtime::ContainerRuntime;
use settings_sync::NodeSettings;
use store::{Kv, Store};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};

use crate::config::AgentConfig;
use crate::maintenance::certificates::start_site_certificates;
use crate::maintenance::kubeconfig_expiry::start_kubeconfig_expiry_check;
use crate::maintenance::volume_secrets::start_volume_secrets;
use crate::networking::service_connections::ServiceConnections;
use crate::networking::sites::ingress_supervisor::IngressSupervisor;
use crate::node::catch_up::NodeProgress;
use crate::node::drain::NodeDrain;
use crate::node::health_check::NodeHealthCheck;
use crate::ports::listeners::NodeListeners;
use crate::ports::status_pages::NodeMetrics;
use crate::ports::usage_reports::OwnUsageReport;
use crate::ports::visitors::VisitorCheck;

/// How long a leaving node repeats its request until a new leader can answer. A leader that still needs the
/// node's vote refuses only after a longer time, and that request is not repeated.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first leader may take to create the system objects. A slow card needs seconds.
const API_READY_TIMEOUT: Duration = Duration::from_secs(60);
const API_READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The running services of a node.
pub struct RunningNode {
    pub state: NodeMembershipState,
    /// True if the node has started without a pod network, because its address is in the cluster's ranges.
    pub is_address_in_ranges: bool,
    /// Set when the cluster has other address ranges than `state`.
    pub new_ranges: Arc<OnceLock<ClusterNetworks>>,
    /// The local replica of the cluster's state.
    pub store: Store,
    /// The state of Raft as far as this node knows it.
    pub raft_status: watch::Receiver<RaftStatus>,
    pub roster: MemberRoster,
    /// `None` until the cluster has answered, and empty while the cluster has no master.
    pub master_name: watch::Receiver<Option<String>>,
    pub health_check: NodeHealthCheck,
    pub problems: problem_finder::ProblemFinder,
    pub status_sessions: Arc<dashboard::SessionStore>,
    pub progress: NodeProgress,
    pub state_fetcher: StateFetcher,
    pub backups: Arc<auto_backup::BackupService>,
    pub kubelet: Arc<kubelet::Kubelet>,
    pub proxy_metrics: Arc<proxy::ProxyMetrics>,
    pub pod_network: NodePodNetwork,
    pub pod_path_prober: Arc<PodPathProber>,
    pub service_connections: ServiceConnections,
    pub floating_addresses: FloatingAddresses,
    pub address_section: Arc<floating_address::AddressSection>,
    client: NodeClient,
    pub control_plane: ControlPlane,
}

/// What [`RunningNode::start`] needs.
pub struct NodeStartConfig {
    pub node: NodeSetup,
    pub runtime: Arc<dyn ContainerRuntime>,
    pub image_sharing: Arc<runtime::ImageSharing>,
    pub loaded_images: runtime::LoadedImages,
    /// The listening sockets of the node.
    pub ports: NodeListeners,
}

/// The identity and the settings of a node, which all its parts share.
pub struct NodeSetup {
    pub config: Arc<AgentConfig>,
    pub settings: Arc<NodeSettings>,
    pub files: NodeFiles,
    pub state: NodeMembershipState,
    /// Notified when the node has to restart with a new `node.json`.
    pub restart_request: Arc<Notify>,
}

impl NodeSetup {
    fn control_plane_config(&self, api_listener: TcpListener) -> ControlPlaneConfig<'_> {
        let options = ControlPlaneOptions {
            volume_defaults: self.settings.watch_volume_defaults(),
            ..Default::default()
        };
        ControlPlaneConfig {
            settings: self.config.control_plane_settings(),
            files: &self.files,
            state: &self.state,
            options: Arc::new(options),
            api_listener,
        }
    }
}

impl RunningNode {
    /// Starts all services. `bootstrap` is set if this node creates a new cluster.
    pub async fn start(start_config: NodeStartConfig, bootstrap: Option<ClusterBootstrap>) -> Result<Self> {
        let NodeStartConfig { node, runtime, image_sharing, loaded_images, ports } = start_config;
        let is_address_in_ranges = is_address_in_ranges(&node.state);
        let plane = ControlPlane::start(node.control_plane_config(ports.api_listener), bootstrap).await?;
        // Stops everything that was started if a later step fails.
        let stop_on_error = plane.shutdown.clone().drop_guard();
        let starter = NodeStarter::new(&node, &plane)?;

        // Membership, and the cluster's state and images
        starter.start_member_files();
        starter.start_member_discovery();
        starter.start_floating_addresses();
        starter.start_membership_check();
        starter.start_incarnation_tasks();
        let new_ranges = starter.start_range_watch();
        starter.start_address_checks()?;
        let state_fetcher = starter.start_state_copies();
        starter.start_member_record_updates();
        starter.start_recovery_event();
        let master_name = starter.start_master_duties();
        starter.start_log_format_report();
        starter.start_cluster_images(image_sharing);

        // Pods and their network
        let service_connections = starter.detect_service_connections().await;
        let site_ports = starter.start_ingress()?;
        let (pod_network, client_networks, pod_path_prober) = starter.start_pod_network(site_ports).await?;
        starter.start_pod_gate(&pod_network);
        let (health_check, machine_report) = starter.create_health_check(&pod_network);
        let node_routes = starter.create_node_routes(machine_report, &pod_path_prober);
        let (kubelet, volume_copies) =
            starter.start_kubelet(runtime, ports.kubelet_listener, &pod_network, node_routes)?;
        starter.start_proxy_and_dns(&pod_network, &service_connections, client_networks);

        // What the cluster does for its owner
        let backups = starter.start_backups(loaded_images, volume_copies)?;
        let address_section = starter.start_settings(backups.clone())?;
        start_site_certificates(&plane, &node.config.data_dir);
        start_volume_secrets(&plane);
        start_kubeconfig_expiry_check(&plane);
        starter.start_upgrader();
        starter.start_detectors(&kubelet);
        let (problems, status_sessions) =
            starter.start_status_pages(ports.status_page_listener, &health_check)?;
        starter.start_ledger_and_notifier(problems.clone());
        starter.start_update_window(problems.clone(), backups.clone(), state_fetcher.clone());

        stop_on_error.disarm();
        let NodeStarter { raft_status, progress, metrics, floating_addresses, .. } = starter;
        Ok(Self {
            is_address_in_ranges,
            state: node.state,
            new_ranges,
            store: plane.store.clone(),
            raft_status,
            roster: plane.roster.clone(),
            master_name,
            health_check,
            problems,
            status_sessions,
            progress,
            state_fetcher,
            backups,
            kubelet,
            proxy_metrics: metrics.proxy,
            pod_network,
            pod_path_prober,
            service_connections,
            floating_addresses,
            address_section,
            client: plane.client.clone(),
            control_plane: plane,
        })
    }

    /// Logs what has happened to this node, together with the name of the leader as soon as that is known.
    pub fn log_with_leader(&self, event: &'static str, took: Duration) {
        let (mut raft_status, node) = (self.raft_status.clone(), self.state.member.name.clone());
        sys::spawn_boxed(async move {
            // This fails if the node stops before it has found a leader.
            if let Ok(status) = raft_status.wait_for(|status| status.leader.is_some()).await {
                let leader = status.leader.as_ref().map(tracing::field::display);
                tracing::info!(%node, leader, took = format_args!("{took:.1?}"), "{event}");
            }
        });
    }

    /// The local replica of the cluster's state with readable Secrets.
    pub fn kv(&self) -> &dyn Kv {
        &self.control_plane.cluster_keys.kv
    }

    fn is_only_member(&self) -> bool {
        self.roster.get().len() <= 1
    }

    /// Returns an error if the cluster's state would be lost without this node.
    pub fn ensure_may_leave(&self) -> Result<()> {
        let status = self.store.status().borrow().clone();
        anyhow::ensure!(
            self.is_only_member() || status.voters.as_slice() != [status.id],
            "this node is the only voter: remove the other nodes first, or wait until the cluster has three voters"
        );
        Ok(())
    }

    /// Prepares to drain this node before it leaves the cluster.
    pub fn prepare_drain(&self) -> NodeDrain {
        let client = ApiClient::new(self.client.clone());
        NodeDrain::new(client, self.kubelet.clone(), self.state.member.name.clone(), !self.is_only_member())
    }

    /// Waits until the leader has created the system objects, such as the namespace `default` and the roles, and until
    /// this node starts pods.
    pub async fn wait_until_api_is_ready(&self) -> Result<()> {
        let deadline = Instant::now() + API_READY_TIMEOUT;
        while Instant::now() < deadline {
            let response = self
                .client
                .send_request(Request::get("/readyz?exclude=pods&exclude=store").body(Body::empty())?)
                .await;
            if response.is_ok_and(|response| response.status().is_success()) {
                self.pod_network.start_gate.wait_until_open().await;
                return Ok(());
            }
            tokio::time::sleep(API_READY_POLL_INTERVAL).await;
        }
        bail!("its API is not ready after {} s: see the agent's log", API_READY_TIMEOUT.as_secs())
    }

    /// Transfers leadership if this node leads, and asks the leader to remove the node from the cluster.
    pub async fn leave_cluster(&self) -> Result<()> {
        self.ensure_may_leave()?;
        if self.is_only_member() {
            return Ok(());
        }
        self.control_plane.leadership_transfer.run().await?;
        let started_at = Instant::now();
        let response = loop {
            let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}leave")).body(Body::empty())?;
            let response = self.client.send_request(request).await.map_err(|e| anyhow::anyhow!(e));
            let response = response.context("the cluster does not answer")?;
            // A new leader may not answer requests yet. Giving up here would be bad, since the node's pods
            // have already stopped.
            if response.status() != StatusCode::SERVICE_UNAVAILABLE
                || started_at.elapsed() > LEADER_ELECTION_TIMEOUT
            {
                break response;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        // HTTP 410 means that the cluster has already removed this node.
        if !response.status().is_success() && response.status() != StatusCode::GONE {
            let body = response.into_body().collect().await?.to_bytes();
            bail!("the cluster refuses: {}", String::from_utf8_lossy(&body));
        }
        Ok(())
    }

    /// Stops all services. Containers keep running.
    pub async fn stop(&self) {
        self.floating_addresses.hand_over(NodeDeparture::AgentStops).await;
        self.control_plane.stop().await;
        self.pod_network.retire().await;
    }
}

/// What all parts of a node need to start. The modules of this module have a method for each part.
struct NodeStarter<'a> {
    config: &'a Arc<AgentConfig>,
    settings: &'a Arc<NodeSettings>,
    files: &'a NodeFiles,
    state: &'a NodeMembershipState,
    plane: &'a ControlPlane,
    restart_request: &'a Arc<Notify>,
    raft_status: watch::Receiver<RaftStatus>,
    floating_addresses: FloatingAddresses,
    spawner: TaskSpawner<'a>,
    client: ApiClient,
    progress: NodeProgress,
    metrics: NodeMetrics,
    ledger: LedgerService,
    outage_report: OwnOutageReport,
    usage_report: OwnUsageReport,
    membership: MembershipStatus,
    watch_health: WatchHealth,
    /// The addresses and pod networks of the nodes that do not answer.
    unreachable_networks: watch::Sender<BTreeSet<IpNet>>,
    home_network: watch::Sender<HomeNetwork>,
    announced_names: watch::Sender<dns::CustomNames>,
}

impl<'a> NodeStarter<'a> {
    /// Also starts the monitors of Raft and of the machine, which most parts read.
    fn new(node: &'a NodeSetup, plane: &'a ControlPlane) -> Result<Self> {
        let NodeSetup { config, settings, files, state, restart_request } = node;
        let (spawner, client) = (plane.task_spawner(), ApiClient::new(plane.client.clone()));
        spawner.faults.record(pod_network::starting_fault());
        let monitor = RaftStatusMonitor {
            store_status: plane.store.status(),
            roster: plane.roster.clone(),
            own_name: state.member.name.clone(),
            client: plane.client.clone(),
        };
        let (raft_status, metrics) =
            (monitor.spawn(spawner.tasks, spawner.shutdown), NodeMetrics::new(config));
        spawner.spawn_until_shutdown(log_leader_changes(raft_status.clone()));
        spawner.spawn_until_shutdown(metrics.machine.clone().run());
        let (home_network, home_changes) = watch::channel(HomeNetwork::default());
        let ingress =
            IngressSupervisor::new(config, &state.member.name, state.settings.cluster_cidr, home_changes);
        Ok(Self {
            config,
            settings,
            files,
            state,
            plane,
            restart_request,
            floating_addresses: FloatingAddresses::new(state.address()?),
            progress: NodeProgress::new(client.clone(), ingress),
            ledger: LedgerService::new(plane, &raft_status),
            outage_report: OwnOutageReport::default(),
            usage_report: OwnUsageReport::default(),
            membership: MembershipStatus::default(),
            watch_health: WatchHealth::default(),
            unreachable_networks: watch::Sender::default(),
            announced_names: watch::Sender::default(),
            raft_status,
            spawner,
            client,
            metrics,
            home_network,
        })
    }

    fn visitor_check(&self) -> VisitorCheck {
        let trusted_proxies = self.config.ingress.trusted_proxies.clone().into();
        VisitorCheck { home_network: self.home_network.subscribe(), trusted_proxies }
    }

    fn start_pod_gate(&self, pod_network: &NodePodNetwork) {
        // The fault of the overlap says why services do not work.
        if is_address_in_ranges(self.state) {
            return self.spawner.faults.clear(problem_kinds::ProblemKind::ServicesBehind);
        }
        let progress = self.progress.clone();
        let catch_up = move |timeout| {
            let progress = progress.clone();
            async move { progress.catch_up_services(timeout).await }
        };
        let gate = pod_network.start_gate.clone();
        self.spawner.spawn_until_shutdown(gate.open_when_caught_up(catch_up, self.spawner.faults.clone()));
    }
}
