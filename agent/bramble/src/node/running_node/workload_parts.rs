//! Starts the parts of a node that run pods and serve them, and the status pages.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use bramble_control_plane::KUBERNETES_VERSION;
use bramble_control_plane::membership::member_sync;
use detectors::NodeSelfTest;
use kubelet::{CertificateExpiry, Kubelet};
use network_policy::SitePorts;
use peer_probes::PodPathProber;
use pod_network::{HomeNetworkTask, NodePodNetwork, PodNetworkController};
use runtime::ContainerRuntime;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::net::TcpListener;
use tokio::sync::watch;
use upgrade::{NodeUpgrader, run_update_checks};

use super::NodeStarter;
use super::health_parts::ClientAddressNetworks;
use crate::maintenance::settings::settings_report_router;
use crate::networking::cluster_dns::ClusterDns;
use crate::networking::forwarder_process;
use crate::networking::pod_network::{KubeletNetwork, ServiceNamespace};
use crate::networking::service_connections::{NodeDnatRules, ServiceConnections};
use crate::networking::sites::ingress_rules;
use crate::node::deleted_node::{follow_node_deletion, request_restart_for_new_pod_range};
use crate::node::drain;
use crate::node::health_check::{NodeHealthCheck, OwnFaults};
use crate::node::power_switch::PowerSwitch;
use crate::node::volume_copies::{MemberConnector, accept_volume_streams};
use crate::ports::kubelet_port;
use crate::ports::machine_reports::{MachineReportCollector, OwnMachineReport};
use crate::ports::status_certificates::StatusCertificates;
use crate::ports::status_pages::{StatusPageParts, agent_log_router};
use crate::ports::status_port;
use crate::ports::usage_reports::{KubeletStatistics, UsageReportCollector};

impl NodeStarter<'_> {
    pub(super) async fn detect_service_connections(&self) -> ServiceConnections {
        let config = self.config.clone();
        sys::run_blocking(move || ServiceConnections::detect(&config)).await
    }

    /// Starts the pod network with its policies, and the tasks that use its watch of Nodes.
    pub(super) async fn start_pod_network(
        &self,
        site_ports: watch::Receiver<SitePorts>,
    ) -> Result<(NodePodNetwork, ClientAddressNetworks, Arc<PodPathProber>)> {
        let settings = &self.state.settings;
        let (mut policy_enforcer, policy_enforcer_handle) = network_policy::PolicyEnforcer::new(
            &self.state.member.name,
            settings.cluster_cidrs(),
            settings.dns_service_ip().into(),
        );
        let (pod_network_controller, pod_network) = PodNetworkController::start(
            self.state.clone(),
            self.files.clone(),
            forwarder_process::service_namespace_path(&self.config.run_dir),
            self.config.encrypt_pod_traffic,
            self.settings,
            policy_enforcer_handle,
        )
        .await?;
        if let Some(network) = pod_network.current_network() {
            policy_enforcer.add_existing_pods(network.addresses_of_pods());
        }
        self.start_home_network(&pod_network_controller, site_ports.clone());
        let policy_client = self.client.with_progress(&self.progress.policies);
        self.spawner.spawn_until_shutdown(policy_enforcer.run(policy_client, site_ports));
        self.spawner.spawn_until_shutdown(member_sync::refresh_member_list(
            self.plane.client.clone(),
            self.plane.roster.clone(),
            self.plane.store.clone(),
            pod_network_controller.subscribe_to_node_changes(),
        ));
        self.spawner.spawn_until_shutdown(ingress_rules::keep_ingress_rules_current(
            pod_network.clone(),
            self.progress.ingress.clone(),
            self.floating_addresses.clone(),
            pod_network_controller.subscribe_to_node_changes(),
            self.progress.ingress_rules.clone(),
            self.spawner.faults.clone(),
        ));
        let (client_address_receiver, prober) = self.start_peer_probes(&pod_network, &pod_network_controller);
        if let Some(saved_range) = self.state.pod_cidr {
            self.spawner.spawn_until_shutdown(request_restart_for_new_pod_range(
                saved_range,
                pod_network.clone(),
                pod_network_controller.subscribe_to_node_changes(),
                self.restart_request.clone(),
            ));
        }
        self.spawner.spawn_until_shutdown(pod_network_controller.run(
            self.client.with_progress(&self.progress.peers),
            self.watch_health.clone(),
            self.spawner.faults.clone(),
        ));
        Ok((pod_network, client_address_receiver, prober))
    }

    fn start_home_network(&self, pod_network: &PodNetworkController, site_ports: watch::Receiver<SitePorts>) {
        let task = HomeNetworkTask {
            node_name: self.state.member.name.clone(),
            client: self.client.clone(),
            nodes: pod_network.nodes.clone(),
            node_changes: pod_network.subscribe_to_node_changes(),
            settings: self.settings.subscribe(),
            floating_addresses: self.floating_addresses.settings.subscribe(),
            site_ports,
            cluster_ranges: [self.state.settings.cluster_cidrs(), self.state.settings.service_cidrs()]
                .concat(),
            agent_ports: [self.config.status_port, registry::REGISTRY_PORT],
            home_network: self.home_network.clone(),
        };
        self.spawner.spawn_with_restart("home-network", move |shutdown| {
            let run = shutdown.run_until_cancelled_owned(task.clone().run());
            async { run.await.unwrap_or(Ok(())) }
        });
    }

    pub(super) fn create_health_check(
        &self,
        pod_network: &NodePodNetwork,
    ) -> (NodeHealthCheck, OwnMachineReport) {
        let own_faults = OwnFaults {
            registry: self.spawner.faults.clone(),
            membership: self.membership.clone(),
            pod_network: pod_network.clone(),
        };
        let (node_name, reported_faults) = (self.state.member.name.clone(), own_faults.clone());
        let own_report = OwnMachineReport {
            monitor: self.metrics.machine.clone(),
            list_faults: Arc::new(move || reported_faults.list()),
            served_pages: self.progress.ingress.served_pages.subscribe(),
            object_faults: self.spawner.faults.clone(),
        };
        let ledger = self.ledger.clone();
        let machine_reports = Arc::new(MachineReportCollector {
            own_report: own_report.clone(),
            fetch_ledger: Box::new(move || Box::pin(ledger.clone().fetch_report())),
            members: self.plane.members.clone(),
        });
        let (client, raft_status) = (self.plane.client.clone(), self.raft_status.clone());
        (NodeHealthCheck { node_name, own_faults, client, raft_status, machine_reports }, own_report)
    }

    /// Returns what the kubelet's port serves to other nodes.
    pub(super) fn create_node_routes(
        &self,
        report: OwnMachineReport,
        prober: &Arc<PodPathProber>,
    ) -> axum::Router {
        report
            .into_router()
            .merge(prober.clone().router())
            .merge(self.outage_report.clone().into_router())
            .merge(self.ledger.router())
            .merge(settings_report_router(self.settings.clone()))
    }

    /// Starts the kubelet and its port, which also serves `node_routes` to other nodes.
    pub(super) fn start_kubelet(
        &self,
        runtime: Arc<dyn ContainerRuntime>,
        listener: TcpListener,
        pod_network: &NodePodNetwork,
        node_routes: axum::Router,
    ) -> Result<(Arc<Kubelet>, Arc<local_volumes::VolumeCopyService>)> {
        let usage_report = self.usage_report.clone();
        let secondary_address = pod_network.secondary_address.clone();
        let kubelet_server = Kubelet::new(
            kubelet::KubeletConfig { secondary_address, ..self.kubelet_config()? },
            self.client.clone(),
            runtime.clone(),
            Arc::new(KubeletNetwork(pod_network.clone())),
        );
        let (name, config) = (&self.state.member.name, self.config.clone());
        let power_route =
            PowerSwitch::start(self.plane, name, config, kubelet_server.clone(), runtime.clone());
        let self_test = NodeSelfTest {
            data_dir: self.config.data_dir.clone(),
            run_dir: self.config.run_dir.clone(),
            cgroup_root: self.config.cgroup_root.clone(),
            kubelet: kubelet_server.clone(),
            runtime,
            network: pod_network.network.clone(),
            store_status: self.plane.store.status(),
            faults: self.spawner.faults.clone(),
        };
        self.spawner.spawn_until_shutdown(self_test.start());
        let authorizer = kubelet_port::KubeletAuthorizer {
            client: self.client.clone(),
            node_name: self.state.member.name.clone(),
            roster: self.plane.roster.clone(),
        };
        let volume_copies = self.start_volume_copies(&kubelet_server);
        let routes = kubelet_server.router().merge(volume_copies.router()).merge(power_route);
        let statistics =
            KubeletStatistics { kubelet: kubelet_server.clone(), volume_copies: volume_copies.clone() };
        self.spawner.spawn_until_shutdown(usage_report.clone().run(statistics));
        self.spawner.tasks.spawn(kubelet_port::serve_kubelet_port(
            listener,
            self.plane.tls.kubelet_server.subscribe(),
            routes.merge(agent_log_router()),
            node_routes.merge(usage_report.into_router()),
            authorizer,
            self.spawner.shutdown.clone(),
        ));
        let (starting_kubelet, network) = (kubelet_server.clone(), pod_network.clone());
        self.spawner.spawn_until_shutdown(async move {
            starting_kubelet.set_ready(network.wait_until_ready().await.map_err(Into::into));
        });
        self.spawner.spawn_until_shutdown(follow_node_deletion(
            kubelet_server.subscribe_to_registration(),
            self.spawner.faults.clone(),
            self.plane.leadership_transfer.clone(),
        ));
        let kubelet = kubelet_server.clone();
        self.spawner.spawn_with_restart("kubelet", move |shutdown| kubelet_server.clone().run(shutdown));
        Ok((kubelet, volume_copies))
    }

    /// Returns the routes for the kubelet's port.
    fn start_volume_copies(&self, kubelet: &Kubelet) -> Arc<local_volumes::VolumeCopyService> {
        let settings = self.settings.clone();
        kubelet.local_volumes().follow_cluster_setting(move || settings.current().keeps_deleted_volumes());
        let service = local_volumes::VolumeCopyService::new(
            kubelet.local_volumes(),
            self.client.clone(),
            Box::new(MemberConnector(self.plane.members.clone())),
            kubelet.pod_cgroup_parents(),
            self.spawner.faults.clone(),
        );
        kubelet.use_copy_service(&service);
        self.spawner
            .spawn_until_shutdown(service.clone().run(accept_volume_streams(&self.plane.stream_handlers)));
        service
    }

    /// Starts the upgrader and the check for updates, and removes the cordon of a drain that was interrupted.
    pub(super) fn start_upgrader(&self) {
        let name = &self.state.member.name;
        let transfer = self.plane.leadership_transfer.clone();
        let give_up_leadership = move || {
            let transfer = transfer.clone();
            async move {
                if let Err(error) = transfer.run().await {
                    tracing::warn!(%error, "cannot transfer leadership before the upgrade");
                }
            }
        };
        self.spawner.spawn_until_shutdown(
            NodeUpgrader::new(self.client.clone(), name.clone(), give_up_leadership).run(),
        );
        let (is_enabled, index) = (self.config.update_check, self.config.update_index.clone());
        self.spawner.spawn_until_shutdown(run_update_checks(
            self.client.clone(),
            name.clone(),
            is_enabled,
            index,
        ));
        self.spawner.spawn_until_shutdown(drain::remove_abandoned_cordon(self.client.clone(), name.clone()));
    }

    pub(super) fn start_ingress(&self) -> Result<watch::Receiver<SitePorts>> {
        let supervisor = self.progress.ingress.clone();
        let site_ports = supervisor.subscribe_to_ports();
        let client = self.client.with_progress(&self.progress.ingress_demand);
        self.spawner.spawn_until_shutdown(supervisor.open_api_socket(self.plane.client.clone())?);
        self.spawner.spawn_until_shutdown(supervisor.run(client, self.unreachable_networks.subscribe()));
        Ok(site_ports)
    }

    /// Starts the proxy and cluster DNS. Both listen in the network namespace that receives packets to the
    /// service range.
    pub(super) fn start_proxy_and_dns(
        &self,
        pod_network: &NodePodNetwork,
        service_connections: &ServiceConnections,
        client_address_networks: ClientAddressNetworks,
    ) {
        let name = &self.state.member.name;
        let settings = &self.state.settings;
        let dns_address = SocketAddr::new(settings.dns_service_ip().into(), 53);
        let launcher = forwarder_process::new_launcher(&self.config.run_dir);
        let proxy_config = proxy::ProxyConfig {
            reserved_addresses: vec![dns_address],
            bind_namespace: Some(Arc::new(ServiceNamespace(pod_network.service_namespace.clone()))),
            cluster_cidrs: settings.cluster_cidrs(),
            forwarder: launcher.clone(),
            connect_map: service_connections.connect_map(),
            dnat_rules: Some(Arc::new(NodeDnatRules {
                network: pod_network.clone(),
                is_enabled: self.config.direct_service_connections,
            })),
            protected_ports: vec![self.config.api_port, self.config.kubelet_port],
            client_address_networks,
            unreachable_networks: self.unreachable_networks.subscribe(),
            home_network: self.home_network.subscribe(),
            client_address_mark: network::CLIENT_ADDRESS_MARK,
            watch_health: self.watch_health.clone(),
            load_balancer_addresses: self.floating_addresses.load_balancers.clone(),
            metrics: self.metrics.proxy.clone(),
            faults: self.spawner.faults.clone(),
            ..proxy::ProxyConfig::new(
                name,
                pod_network.service_cidrs.clone(),
                self.state.member.addresses.clone(),
            )
        };
        let (network, proxy_client) = (pod_network.clone(), self.client.with_progress(&self.progress.proxy));
        self.spawner.spawn_with_restart("proxy", move |shutdown| {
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
            node_name: name.clone(),
            network: pod_network.clone(),
            client: self.client.with_progress(&self.progress.dns),
            announced_names: self.announced_names.subscribe(),
            multicast_address: self.multicast_address(),
            roster: self.plane.roster.clone(),
            watch_health: self.watch_health.clone(),
            metrics: self.metrics.dns.clone(),
            faults: self.spawner.faults.clone(),
        };
        self.spawner.spawn_with_restart("dns", move |shutdown| cluster_dns.clone().run(shutdown));
    }

    pub(super) fn start_status_pages(
        &self,
        listener: TcpListener,
        health_check: &NodeHealthCheck,
    ) -> Result<(problem_finder::ProblemFinder, Arc<dashboard::SessionStore>)> {
        let certificates = StatusCertificates::new(self.plane.tls.kubelet_server.subscribe());
        self.spawner
            .spawn_until_shutdown(certificates.clone().follow(self.client.clone(), self.settings.clone()));
        let problems = problem_finder::ProblemFinder {
            watcher: problem_finder::ClusterWatcher::new(
                self.client.clone(),
                health_check.raft_status.clone(),
            ),
            machine_reports: health_check.machine_reports.clone(),
            usage: Arc::new(UsageReportCollector {
                own_report: self.usage_report.clone(),
                nodes: self.plane.members.clone(),
            }),
        };
        let parts = StatusPageParts {
            certificates: certificates.published.subscribe(),
            config: self.config,
            settings: self.settings.clone(),
            node_name: self.state.member.name.clone(),
            client: &self.plane.client,
            tls: &self.plane.tls,
            store: &self.plane.store,
            problems: problems.clone(),
            cluster_keys: &self.plane.cluster_keys,
            cluster_domain: &self.state.settings.domain,
            metrics: &self.metrics,
        };
        let dashboard::StatusPages { router, sessions } = parts.into_pages();
        self.spawner.tasks.spawn(status_port::serve_status_port(
            listener,
            certificates.server_config()?,
            router,
            self.visitor_check(),
            self.spawner.shutdown.clone(),
        ));
        Ok((problems, sessions))
    }

    fn watch_certificate_expiry(&self) -> watch::Receiver<CertificateExpiry> {
        let (sender, receiver) = watch::channel(CertificateExpiry::default());
        let mut credentials = self.plane.tls.credentials.subscribe();
        credentials.mark_changed();
        let read_expiry = |pem: &str| {
            let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
            cluster::pki::certificate_expiry(&certificate).ok()
        };
        self.spawner.spawn_until_shutdown(async move {
            while credentials.changed().await.is_ok() {
                let current = credentials.borrow_and_update().clone();
                sender.send_replace(CertificateExpiry {
                    client: read_expiry(&current.certificates.node),
                    server: read_expiry(&current.certificates.kubelet),
                });
            }
        });
        receiver
    }

    fn kubelet_config(&self) -> Result<kubelet::KubeletConfig> {
        let settings = &self.state.settings;
        Ok(kubelet::KubeletConfig {
            node_name: self.state.member.name.clone(),
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            volume_identity: local_volumes::NodeIdentity {
                node_name: self.state.member.name.clone(),
                cluster_id: self.state.cluster_id.clone(),
                incarnation: self.state.incarnation,
                member_id: self.state.member.id,
            },
            addresses: self.state.member.addresses.clone(),
            state_dir: self.config.data_dir.clone(),
            cgroup_root: self.config.cgroup_root.clone(),
            cluster_dns: settings.dns_service_ip(),
            cluster_domain: settings.domain.clone(),
            node_labels: self.config.labels.clone(),
            kubernetes_version: KUBERNETES_VERSION.to_owned(),
            read_node_resolv_conf: dns::node::resolv_conf::read_resolv_conf,
            watch_health: self.watch_health.clone(),
            certificate_expiry: self.watch_certificate_expiry(),
            eviction: self.config.eviction_config()?,
            reserved: self.config.reserved_resources()?,
            max_pods: self.config.max_pods,
            pod_pids_limit: u64::try_from(self.config.pod_pids_limit).ok(),
            pod_open_files_limit: self.config.pod_open_files_limit,
            devices: self.config.device_settings()?,
            pod_swap: self.config.pod_swap,
            allowed_unsafe_sysctls: self.config.allowed_unsafe_sysctls.clone(),
            object_faults: self.spawner.faults.clone(),
            static_pod_path: Some(self.config.static_pod_path.clone())
                .filter(|path| !path.as_os_str().is_empty()),
            ..kubelet::KubeletConfig::default()
        })
    }
}
