//! Starts and stops all services of a node that is in a cluster: the control plane, kubelet, proxy, DNS and
//! status pages.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use api_client::ApiClient;
use api_client::watch::WatchHealth;
use axum::body::Body;
use bramble_control_plane::health::membership_loss::MembershipStatus;
use bramble_control_plane::keys::node_tls::NodeTls;
use bramble_control_plane::membership::api::MemberUpdate;
use bramble_control_plane::membership::member_sync::{self, MemberUpdateReporter};
use bramble_control_plane::peers::member_discovery::MemberDiscovery;
use bramble_control_plane::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use bramble_control_plane::peers::raft_status::{self, RaftStatusMonitor};
use bramble_control_plane::recovery::damaged_replica;
use bramble_control_plane::recovery::incarnation::{self, SuccessorFollower};
use bramble_control_plane::recovery::state_backup::StateFetcher;
use bramble_control_plane::recovery::state_copies::{StateCopies, StateCopyTask};
use bramble_control_plane::state::member_roster::MemberRoster;
use bramble_control_plane::state::node_files::{NodeFiles, NodeMembershipState};
use bramble_control_plane::{ClusterBootstrap, ControlPlane, KUBERNETES_VERSION, TaskSpawner};
use dashboard::{MachineReportSource, RaftStatus};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use ipnet::IpNet;
use runtime::ContainerRuntime;
use store::{Kv, Store};
use tokio::sync::{Notify, watch};

use crate::config::AgentConfig;
use crate::names::cluster_dns::ClusterDns;
use crate::networking::client_addresses;
use crate::networking::forwarder_process;
use crate::networking::ingress_supervisor::IngressSupervisor;
use crate::networking::pod_network::{NodePodNetwork, PodNetworkController, ServiceNamespace};
use crate::networking::service_connections::{NodeDnatRules, ServiceConnections};
use crate::node::cluster_images::ClusterImages;
use crate::node::drain::{self, NodeDrain};
use crate::node::health_check::{NodeHealthCheck, OwnFaults};
use crate::node::manifest_directory::{ManifestDirectory, warn_about_unused_directory};
use crate::node::upgrader::{self, NodeUpgrader};
use crate::ports::kubelet_port;
use crate::ports::listeners::NodeListeners;
use crate::ports::machine_reports::{MachineReportCollector, OwnMachineReport};
use crate::ports::status_pages::{NodeMetrics, StatusPageParts};
use crate::ports::status_port;

/// How long a leaving node repeats its request until a new leader can answer. A leader that still needs the
/// node's vote refuses only after a longer time, and that request is not repeated.
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first leader may take to create the system objects. A slow card needs seconds.
const API_READY_TIMEOUT: Duration = Duration::from_secs(60);
const API_READY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The running services of a node.
pub struct RunningNode {
    pub state: NodeMembershipState,
    /// The local replica of the cluster's state.
    pub store: Store,
    /// The state of Raft as far as this node knows it.
    pub raft_status: watch::Receiver<RaftStatus>,
    pub roster: MemberRoster,
    pub health_check: NodeHealthCheck,
    pub state_fetcher: StateFetcher,
    pub kubelet: Arc<kubelet::Kubelet>,
    pub proxy_metrics: Arc<proxy::ProxyMetrics>,
    pub pod_network: NodePodNetwork,
    pub service_connections: ServiceConnections,
    client: NodeClient,
    pub control_plane: ControlPlane,
}

/// What [`RunningNode::start`] needs.
pub struct NodeStartConfig {
    pub config: Arc<AgentConfig>,
    pub runtime: Arc<dyn ContainerRuntime>,
    pub image_sharing: Arc<runtime::ImageSharing>,
    pub files: NodeFiles,
    /// The listening sockets of the node.
    pub ports: NodeListeners,
    pub state: NodeMembershipState,
    /// Notified when the node has to restart with a new `node.json`.
    pub restart_request: Arc<Notify>,
}

impl RunningNode {
    /// Starts all services. `bootstrap` is set if this node creates a new cluster.
    pub async fn start(start_config: NodeStartConfig, bootstrap: Option<ClusterBootstrap>) -> Result<Self> {
        let NodeStartConfig { config, runtime, image_sharing, files, ports, state, restart_request } =
            start_config;
        let control_plane_config = bramble_control_plane::ControlPlaneConfig {
            settings: config.control_plane_settings(),
            files: &files,
            state: &state,
            options: Arc::default(),
            api_listener: ports.api_listener,
        };
        let plane = ControlPlane::start(control_plane_config, bootstrap).await?;
        // Stops everything that was started if a later step fails.
        let stop_on_error = plane.shutdown.clone().drop_guard();
        let spawner = plane.task_spawner();
        let member_discovery = MemberDiscovery {
            own_member: state.member.clone(),
            roster: plane.roster.clone(),
            raft_status: plane.store.status(),
            leader_unreachable: plane.leader_dialer.leader_unreachable.clone(),
            tls: plane.tls.raft_client.subscribe(),
        };
        spawner.spawn_until_shutdown(member_sync::save_member_list(files.clone(), plane.roster.clone()));
        spawner.spawn_until_shutdown(damaged_replica::record_only_voter(files.clone(), plane.store.status()));
        if let Some(IpAddr::V4(address)) = state.member.addresses.first().copied() {
            spawner.spawn_until_shutdown(dns::mdns::run_mdns_responder(address));
            spawner.spawn_until_shutdown(member_discovery.search_when_leader_is_unreachable(address));
        }
        let (store, roster, client) = (plane.store.clone(), plane.roster.clone(), plane.client.clone());
        let raft_status_monitor = RaftStatusMonitor {
            store_status: store.status(),
            roster: roster.clone(),
            own_name: state.member.name.clone(),
            client: client.clone(),
        };
        let raft_status = raft_status_monitor.spawn(spawner.tasks, spawner.shutdown);
        spawner.spawn_until_shutdown(raft_status::log_leader_changes(raft_status.clone()));
        let membership = MembershipStatus::default();
        spawner.spawn_until_shutdown(member_sync::check_membership(
            client.clone(),
            store.clone(),
            roster.incarnation(),
            membership.clone(),
        ));
        spawner.spawn_until_shutdown(incarnation::announce_incarnation(
            roster.clone(),
            state.member.id,
            store.status(),
        ));
        let successor_follower = SuccessorFollower {
            files: files.clone(),
            roster: roster.clone(),
            credentials: plane.tls.credentials.subscribe(),
            api_port: config.api_port,
            membership: membership.clone(),
            restart_request,
        };
        spawner.spawn_until_shutdown(successor_follower.run());
        let state_fetcher = StateFetcher {
            store: store.clone(),
            exporter: plane.state_exporter.clone(),
            client: client.clone(),
        };
        let state_copy_task = StateCopyTask {
            copies: StateCopies::new(files.state_copies_directory(), &state),
            config: config.state_copies.clone(),
            fetcher: state_fetcher.clone(),
            roster: roster.clone(),
            credentials: plane.tls.credentials.subscribe(),
            may_store_state: state.member.vote,
        };
        spawner.spawn_until_shutdown(state_copy_task.run());
        let update_reporter = MemberUpdateReporter {
            client: client.clone(),
            store: store.clone(),
            roster: roster.clone(),
            member: state.member.clone(),
        };
        spawner.spawn_until_shutdown(
            update_reporter
                .clone()
                .keep_record_updated(MemberUpdate::Addresses(state.member.addresses.clone())),
        );
        // The id is new if the node's replica was damaged.
        spawner.spawn_until_shutdown(
            update_reporter.clone().keep_record_updated(MemberUpdate::RaftId(state.member.id)),
        );
        spawner.spawn_until_shutdown(damaged_replica::record_recovery_event(
            files.clone(),
            ApiClient::new(client.clone()),
            state.member.name.clone(),
        ));
        let default_directory = config.data_dir.join("manifests");
        if config.manifests_dir.is_none() && !state.first {
            warn_about_unused_directory(&default_directory);
        } else {
            let path = config.manifests_dir.clone().unwrap_or(default_directory);
            let (node_name, access) = (state.member.name.clone(), plane.administrator_access());
            spawner.spawn_until_shutdown(ManifestDirectory { path, node_name, access }.run());
        }
        spawner.spawn_until_shutdown(async move {
            // A trial system may be rolled back, and the earlier agent might not support the new log format.
            // Therefore the format is reported only after the trial.
            upgrade::wait_until_trial_ends().await;
            update_reporter.keep_record_updated(MemberUpdate::LogFormat(store::LOG_FORMAT_VERSION)).await;
        });
        let cluster_images = ClusterImages {
            data_dir: config.data_dir.clone(),
            own_name: state.member.name.clone(),
            domain: state.settings.domain.clone(),
            client: ApiClient::new(client.clone()),
            roster: roster.clone(),
            sharing: image_sharing,
            node_tls: plane.tls.raft_client.subscribe(),
            server_tls: plane.tls.kubelet_server.subscribe(),
            node_blob_router: plane.node_blob_router.clone(),
        };
        spawner.spawn_until_shutdown(cluster_images.run());
        let own_config = config.clone();
        let service_connections = sys::run_blocking(move || ServiceConnections::detect(&own_config)).await;
        let metrics = NodeMetrics::new(&config);
        spawner.spawn_until_shutdown(metrics.machine.clone().run());
        let proxy_metrics = metrics.proxy.clone();
        let node_components = NodeComponents {
            config,
            runtime,
            files,
            state: &state,
            store: &store,
            roster: &roster,
            client: &client,
            raft_status: raft_status.clone(),
            membership,
            tls: &plane.tls,
            watch_health: WatchHealth::default(),
            metrics,
            service_connections: service_connections.clone(),
        };
        let (kubelet, pod_network, health_check) = node_components
            .start_components(ports.kubelet_listener, ports.status_page_listener, &spawner)
            .await?;
        stop_on_error.disarm();
        Ok(Self {
            state,
            store,
            raft_status,
            roster,
            health_check,
            state_fetcher,
            kubelet,
            proxy_metrics,
            pod_network,
            service_connections,
            client,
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
            "only this node has the cluster's state: remove the other nodes first, or wait until the cluster has three voters"
        );
        Ok(())
    }

    /// Prepares to drain this node before it leaves the cluster.
    pub fn prepare_drain(&self) -> NodeDrain {
        let client = ApiClient::new(self.client.clone());
        NodeDrain::new(client, self.kubelet.clone(), self.state.member.name.clone(), !self.is_only_member())
    }

    /// Waits until the leader has created the system objects, such as the namespace `default` and the roles.
    pub async fn wait_until_api_is_ready(&self) -> Result<()> {
        let deadline = Instant::now() + API_READY_TIMEOUT;
        while Instant::now() < deadline {
            let response = self
                .client
                .send_request(Request::get("/readyz?exclude=pods&exclude=store").body(Body::empty())?)
                .await;
            if response.is_ok_and(|response| response.status().is_success()) {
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
        self.control_plane.transfer_leadership().await?;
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
        self.control_plane.stop().await;
        self.pod_network.retire().await;
    }
}

/// The services that use only the Kubernetes API, and what they need to start.
struct NodeComponents<'a> {
    config: Arc<AgentConfig>,
    runtime: Arc<dyn ContainerRuntime>,
    files: NodeFiles,
    state: &'a NodeMembershipState,
    store: &'a Store,
    roster: &'a MemberRoster,
    client: &'a NodeClient,
    raft_status: watch::Receiver<RaftStatus>,
    membership: MembershipStatus,
    tls: &'a NodeTls,
    watch_health: WatchHealth,
    metrics: NodeMetrics,
    service_connections: ServiceConnections,
}

impl NodeComponents<'_> {
    async fn start_components(
        self,
        kubelet_listener: tokio::net::TcpListener,
        status_listener: tokio::net::TcpListener,
        spawner: &TaskSpawner<'_>,
    ) -> Result<(Arc<kubelet::Kubelet>, NodePodNetwork, NodeHealthCheck)> {
        let name = self.state.member.name.clone();
        let client = ApiClient::new(self.client.clone());
        let settings = &self.state.settings;
        let (mut policy_enforcer, policy_enforcer_handle) = network_policy::PolicyEnforcer::new(
            &name,
            settings.cluster_cidrs(),
            settings.dns_service_ip().into(),
        );
        let (pod_network_controller, pod_network) = PodNetworkController::start(
            self.state.clone(),
            self.files.clone(),
            &self.config.run_dir,
            policy_enforcer_handle,
        )
        .await?;
        if let Some(network) = pod_network.current_network() {
            policy_enforcer.add_existing_pods(network.addresses_of_pods());
        }
        spawner.spawn_until_shutdown(policy_enforcer.run(client.clone()));
        let client_address_networks = watch::Sender::default();
        let client_address_receiver = client_address_networks.subscribe();
        spawner.spawn_until_shutdown(client_addresses::publish_client_address_networks(
            pod_network.clone(),
            pod_network_controller.subscribe_to_peer_restoration(),
            pod_network_controller.subscribe_to_node_changes(),
            self.config.kubelet_port,
            client_address_networks,
        ));
        spawner.spawn_until_shutdown(member_sync::refresh_member_list(
            self.client.clone(),
            self.roster.clone(),
            self.store.clone(),
            pod_network_controller.subscribe_to_node_changes(),
        ));
        spawner.spawn_until_shutdown(pod_network_controller.run(
            client.clone(),
            self.watch_health.clone(),
            spawner.faults.clone(),
        ));

        let secondary_address = pod_network.secondary_address.clone();
        let kubelet_server = kubelet::Kubelet::new(
            kubelet::KubeletConfig { secondary_address, ..self.kubelet_config()? },
            client.clone(),
            self.runtime.clone(),
            Arc::new(pod_network.clone()),
        );
        let own_faults = OwnFaults {
            registry: spawner.faults.clone(),
            membership: self.membership.clone(),
            pod_network: pod_network.clone(),
        };
        let (own_report, health_check) = self.create_health_check(own_faults);
        let authorizer = kubelet_port::KubeletAuthorizer { client: client.clone(), node_name: name.clone() };
        spawner.tasks.spawn(kubelet_port::serve_kubelet_port(
            kubelet_listener,
            self.tls.kubelet_server.subscribe(),
            kubelet_server.router(),
            own_report.into_router(),
            authorizer,
            spawner.shutdown.clone(),
        ));
        let (starting_kubelet, network) = (kubelet_server.clone(), pod_network.clone());
        spawner.spawn_until_shutdown(async move {
            starting_kubelet.set_ready(network.wait_until_ready().await);
        });
        let kubelet = kubelet_server.clone();
        spawner.spawn_with_restart("kubelet", move |shutdown| kubelet_server.clone().run(shutdown));

        spawner.spawn_until_shutdown(NodeUpgrader::new(client.clone(), name.clone()).run());
        spawner.spawn_until_shutdown(drain::remove_abandoned_cordon(client.clone(), name.clone()));
        spawner.spawn_until_shutdown(IngressSupervisor::new(&self.config, &name).run(client.clone()));
        self.start_proxy_and_dns(&name, &client, &pod_network, client_address_receiver, spawner);
        self.start_status_pages(name, status_listener, health_check.machine_reports.clone(), spawner);
        Ok((kubelet, pod_network, health_check))
    }

    fn create_health_check(&self, own_faults: OwnFaults) -> (OwnMachineReport, NodeHealthCheck) {
        let (node_name, reported_faults) = (self.state.member.name.clone(), own_faults.clone());
        let own_report = OwnMachineReport {
            monitor: self.metrics.machine.clone(),
            list_faults: Arc::new(move || reported_faults.list()),
        };
        let machine_reports = Arc::new(MachineReportCollector {
            own_name: node_name.clone(),
            own_report: own_report.clone(),
            roster: self.roster.clone(),
            credentials: self.tls.credentials.subscribe(),
            kubelet_port: self.config.kubelet_port,
        });
        let (client, raft_status) = (self.client.clone(), self.raft_status.clone());
        (own_report, NodeHealthCheck { node_name, own_faults, client, raft_status, machine_reports })
    }

    /// Starts the proxy and cluster DNS. Both listen in the network namespace that receives packets to the
    /// service range.
    fn start_proxy_and_dns(
        &self,
        name: &str,
        client: &ApiClient,
        pod_network: &NodePodNetwork,
        client_address_networks: watch::Receiver<BTreeSet<IpNet>>,
        spawner: &TaskSpawner<'_>,
    ) {
        let settings = &self.state.settings;
        let dns_address = SocketAddr::new(settings.dns_service_ip().into(), 53);
        let launcher = forwarder_process::new_launcher(&self.config.run_dir);
        let proxy_config = proxy::ProxyConfig {
            reserved_addresses: vec![dns_address],
            bind_namespace: Some(Arc::new(ServiceNamespace(pod_network.service_namespace.clone()))),
            cluster_cidrs: settings.cluster_cidrs(),
            forwarder: launcher.clone(),
            connect_map: self.service_connections.connect_map(),
            dnat_rules: Some(Arc::new(NodeDnatRules {
                network: pod_network.clone(),
                is_enabled: self.config.direct_service_connections,
            })),
            protected_ports: vec![self.config.api_port, self.config.kubelet_port],
            client_address_networks,
            client_address_mark: network::CLIENT_ADDRESS_MARK,
            watch_health: self.watch_health.clone(),
            metrics: self.metrics.proxy.clone(),
            ..proxy::ProxyConfig::new(
                name,
                pod_network.service_cidrs.clone(),
                self.state.member.addresses.clone(),
            )
        };
        let (network, proxy_client) = (pod_network.clone(), client.clone());
        spawner.spawn_with_restart("proxy", move |shutdown| {
            let (network, mut config, client) = (network.clone(), proxy_config.clone(), proxy_client.clone());
            async move {
                // The first value is published when the pod network is up and has its peers from before a restart.
                tokio::select! {
                    () = shutdown.cancelled() => return Ok(()),
                    result = config.client_address_networks.changed() => result?,
                }
                let addresses = Some(network::watch_addresses().await?);
                let route_removals = Some(network::watch_rule_removals()?);
                let config = proxy::ProxyConfig {
                    node_ip_updates: addresses,
                    route_removals,
                    bridged_networks: network.bridged_network().into_iter().collect(),
                    ..config
                };
                anyhow::Ok(proxy::run_service_proxy(config, client, shutdown).await?)
            }
        });
        let cluster_dns = ClusterDns {
            forwarder: launcher,
            config: self.config.clone(),
            settings: settings.clone(),
            node_name: name.to_owned(),
            network: pod_network.clone(),
            client: client.clone(),
            roster: self.roster.clone(),
            watch_health: self.watch_health.clone(),
            metrics: self.metrics.dns.clone(),
        };
        spawner.spawn_with_restart("dns", move |shutdown| cluster_dns.clone().run(shutdown));
    }

    fn start_status_pages(
        &self,
        name: String,
        listener: tokio::net::TcpListener,
        machine_reports: Arc<dyn MachineReportSource>,
        spawner: &TaskSpawner<'_>,
    ) {
        let parts = StatusPageParts {
            config: &self.config,
            node_name: name,
            client: self.client,
            tls: self.tls,
            store: self.store,
            machine_reports,
            raft_status: self.raft_status.clone(),
            metrics: &self.metrics,
        };
        let router = parts.into_router();
        let tls = self.tls.kubelet_server.subscribe();
        spawner.tasks.spawn(status_port::serve_status_port(listener, tls, router, spawner.shutdown.clone()));
    }

    fn kubelet_config(&self) -> Result<kubelet::KubeletConfig> {
        let settings = &self.state.settings;
        let mut labels = self.config.labels.clone();
        if self.state.first {
            labels.insert("node-role.kubernetes.io/control-plane".into(), String::new());
        }
        Ok(kubelet::KubeletConfig {
            node_name: self.state.member.name.clone(),
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            addresses: self.state.member.addresses.clone(),
            state_dir: self.config.data_dir.clone(),
            cgroup_root: self.config.cgroup_root.clone(),
            cluster_dns: settings.dns_service_ip(),
            cluster_domain: settings.domain.clone(),
            node_labels: labels,
            kubernetes_version: KUBERNETES_VERSION.to_owned(),
            read_node_resolv_conf: crate::names::resolv_conf::read_resolv_conf,
            watch_health: self.watch_health.clone(),
            eviction: self.config.eviction_config()?,
            reserved: self.config.reserved_resources()?,
            pod_pids_limit: u64::try_from(self.config.pod_pids_limit).ok(),
            allowed_unsafe_sysctls: self.config.allowed_unsafe_sysctls.clone(),
            static_pod_path: Some(self.config.static_pod_path.clone())
                .filter(|path| !path.as_os_str().is_empty()),
            ..kubelet::KubeletConfig::default()
        })
    }
}
