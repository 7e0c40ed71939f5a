//! The agent of a node. It runs the node's services while the node is in a cluster, and executes the commands
//! of `kube-config`.

mod access_commands;
pub(crate) mod admin_socket;
mod backup_commands;
mod data_gate;
mod disable_node;
mod node_info;
mod node_shutdown;
mod range_change;
pub(crate) mod runner;
mod service_commands;
mod settings_commands;
mod setup_page;
mod volume_access;

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use agent_socket::{
    CommandError, CommandErrorCode, EnableMasterRequest, EnableWorkerRequest, ProgressReporter,
    command_as_root,
};
use anyhow::{Context, Result, bail, ensure};
use bramble_control_plane::ClusterBootstrap;
use bramble_control_plane::keys::administrator_access::AdministratorAccess;
use bramble_control_plane::keys::administrator_kubeconfig::write_administrator_kubeconfig;
use bramble_control_plane::keys::ca_rotation::ClusterCas;
use bramble_control_plane::leader::added_ipv6_ranges::add_configured_ipv6_ranges;
use bramble_control_plane::membership::new_cluster::{NewClusterConfig, prepare_new_cluster};
use bramble_control_plane::peers::join_client::JoinClient;
use bramble_control_plane::peers::outdated_agents::ensure_members_are_supported;
use bramble_control_plane::recovery::damaged_replica;
use bramble_control_plane::state::system_clock;
use cluster::join::{self, ClusterNetworks, JoinToken};
use cluster::node_files::{FixedAddress, NodeFiles, NodeMembershipState};
use cluster::pki::{self, CertificateAndKey};
use node_address::{CableReturnTimer, CableStatus};
use parking_lot::RwLock;
use problem_kinds::NodeFault;
use runtime::{ContainerRuntime, LibcontainerRuntime};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;

use crate::config::AgentConfig;
use crate::node::running_node::{NodeSetup, NodeStartConfig, RunningNode};
use crate::ports::listeners::NodeListeners;
use crate::ports::setup_port::SetupPort;

/// Where Helm and other clients look for a kubeconfig if root runs them.
const ROOT_KUBECONFIG: &str = "/root/.kube/config";

/// Pause between two attempts to start the services of a node.
const START_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a stopping agent waits for a command that joins or leaves a cluster.
const PENDING_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct NodeAgent {
    /// Only the values of the file. The services of the node also get the values of `settings`.
    config: Arc<AgentConfig>,
    settings: Arc<settings_sync::NodeSettings>,
    files: NodeFiles,
    runtime: Arc<LibcontainerRuntime>,
    /// Held while the node starts, joins or leaves, so that only one of these happens at a time.
    change_lock: Mutex<()>,
    /// Notified when the node has to restart, with a new `node.json` or because its replica has lost acknowledged
    /// entries.
    restart_request: Arc<Notify>,
    /// Notified when `kube-config data-disk` needs the pods and the agent to stop.
    data_release_request: Notify,
    status: RwLock<AgentStatus>,
    /// Exists while the node is in no cluster.
    setup_port: parking_lot::Mutex<Option<SetupPort>>,
    cluster_files_deleted: Notify,
}

/// Whether the services of the node run now.
#[derive(Default)]
struct AgentStatus {
    running_node: Option<Arc<RunningNode>>,
    /// Why the services do not run although the node is in a cluster.
    start_error: Option<String>,
}

impl NodeAgent {
    pub fn new(config: Arc<AgentConfig>, runtime: Arc<LibcontainerRuntime>) -> Self {
        let files = NodeFiles::new(&config.data_dir).with_kubeconfig_copy(Path::new(ROOT_KUBECONFIG));
        Self {
            settings: settings_sync::NodeSettings::load(&config.data_dir, config.shared_values.clone()),
            config,
            files,
            runtime,
            change_lock: Mutex::new(()),
            restart_request: Arc::default(),
            data_release_request: Notify::new(),
            status: RwLock::default(),
            setup_port: parking_lot::Mutex::default(),
            cluster_files_deleted: Notify::new(),
        }
    }

    fn running_node(&self) -> Option<Arc<RunningNode>> {
        self.status.read().running_node.clone()
    }

    fn require_running_node(&self) -> Result<Arc<RunningNode>, CommandError> {
        let message = "this node is not running in a cluster: see `kube-config info`";
        self.running_node().ok_or_else(|| CommandErrorCode::NodeNotRunning.with_message(message))
    }

    fn administrator_access(&self) -> Result<AdministratorAccess> {
        Ok(self.require_running_node()?.control_plane.administrator_access())
    }

    fn backups(&self) -> Result<Arc<auto_backup::BackupService>> {
        Ok(self.require_running_node()?.backups.clone())
    }

    fn images(&self) -> kubelet::NodeImages<'_> {
        let list_pods = Box::new(|| self.running_node().map(|node| node.kubelet.pods()).unwrap_or_default());
        kubelet::NodeImages { runtime: &self.runtime, list_pods }
    }

    fn replace_status(&self, status: AgentStatus) -> AgentStatus {
        std::mem::replace(&mut *self.status.write(), status)
    }

    fn set_running(&self, node: RunningNode) -> Arc<RunningNode> {
        let node = Arc::new(node);
        self.record_machine_faults(&node);
        let (mut store_status, restart_request) = (node.store.status(), self.restart_request.clone());
        sys::spawn_boxed(async move {
            // This fails when the node stops.
            if store_status.wait_for(|status| status.has_lost_entries).await.is_ok() {
                restart_request.notify_one();
            }
        });
        self.replace_status(AgentStatus { running_node: Some(node.clone()), start_error: None });
        node
    }

    /// Stops the node's services. Containers keep running, and the next agent manages them.
    pub async fn stop(&self) {
        // A command that is interrupted here leaves consistent files: `node.json` is written last when
        // joining, and deleted first when leaving.
        let _change_guard = timeout(PENDING_CHANGE_TIMEOUT, self.change_lock.lock()).await;
        if let Some(node) = self.replace_status(AgentStatus::default()).running_node {
            node.stop().await;
        }
        let containers = self.runtime.list_containers().await;
        let running_containers = containers.iter().filter(|container| container.exit.is_none()).count();
        tracing::info!(running_containers, "stopped agent");
    }

    /// Starts the node's services if it is in a cluster. Repeats this after a failure and when an address of
    /// the machine changes, or a node on Wi-Fi has a stable cable.
    pub async fn keep_node_running(&self) {
        let mut addresses = match node_address::watch_address_changes().await {
            Ok(changes) => changes,
            Err(error) => {
                let error = format_args!("{error:#}");
                tracing::warn!(
                    error,
                    "cannot watch addresses of this node, restart the agent after a change"
                );
                node_address::AddressChanges::never()
            }
        };
        let mut has_reported_ready = false;
        let (mut cable_timer, mut has_stable_cable) = (CableReturnTimer::default(), false);
        loop {
            let start_result = self.start_or_restart_node(std::mem::take(&mut has_stable_cable)).await;
            // This does nothing if systemd did not start the agent.
            if !std::mem::replace(&mut has_reported_ready, true) {
                let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
                if start_result.is_ok() && self.running_node().is_none() {
                    self.log_setup_instructions();
                }
            }
            match start_result {
                Ok(()) => tokio::select! {
                    () = addresses.next() => {}
                    () = self.restart_request.notified() => {}
                    () = cable_timer.wait_for_stable_cable(|| self.read_cable_status()) => has_stable_cable = true,
                },
                Err(error) => {
                    let error = format!("{error:#}");
                    let status = AgentStatus { running_node: None, start_error: Some(error.clone()) };
                    // Log an error only once, although each attempt may fail with it.
                    if self.replace_status(status).start_error.as_ref() != Some(&error) {
                        tracing::error!(%error, "cannot start node, trying again every two seconds");
                    }
                    tokio::time::sleep(START_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Logs what to do next, for a user who started the agent in a terminal.
    fn log_setup_instructions(&self) {
        if let Err(error) = self.check_container_support() {
            tracing::warn!(error = format_args!("{error:#}"), "cannot run containers on this machine yet");
        }
        let kube_config = command_as_root("kube-config");
        tracing::info!(
            "this node is in no cluster. Type `{kube_config} enable-master` to create one, \
             or `{kube_config} enable-worker ADDRESS` to join the one of the node at that address"
        );
    }

    async fn read_cable_status(&self) -> CableStatus {
        let Some(node) = self.running_node() else { return CableStatus::NotNeeded };
        node_address::read_cable_status(self.config.address, &node.state, &node.roster.get()).await
    }

    async fn start_or_restart_node(&self, has_stable_cable: bool) -> Result<()> {
        let _change = self.change_lock.lock().await;
        self.start_from_files(has_stable_cable).await
    }

    /// Starts the node's services, or restarts them if the node's address, pod range, Raft id or incarnation changed,
    /// or its replica is damaged. Does nothing if the node is in no cluster. The caller holds `change_lock`.
    async fn start_from_files(&self, has_stable_cable: bool) -> Result<()> {
        self.stop_if_ranges_have_changed().await?;
        if self.running_node().is_none() {
            let files = self.files.clone();
            sys::run_blocking(move || files.repair_for_start()).await?;
        }
        let Some(state) = self.files.load_state()? else { return Ok(()) };
        if self.running_node().is_none() {
            ensure_members_are_supported(&self.files, &state, self.config.kubelet_port).await?;
        }
        let mut state = add_configured_ipv6_ranges(&self.config.cluster_settings()?, &self.files, state)?;
        if let Some(address) = node_address::find_unfixed_tunnel_address(self.config.address, &state).await {
            let updated_state = self.files.update_state(|state| state.fixed_address = Some(address))?;
            state = updated_state.context("node.json no longer exists")?;
        }
        let mut new_address = node_address::changed_address(self.config.address, &state).await;
        let running_node = self.running_node();
        // A node that is not running yet takes its cable at once, because the change interrupts nothing.
        if (has_stable_cable || running_node.is_none())
            && let CableStatus::Connected(cable) =
                node_address::read_cable_status(self.config.address, &state, &state.members).await
        {
            new_address = Some(cable.address);
        }
        let identity = |state: &NodeMembershipState| (state.member.id, state.incarnation);
        let has_same_identity = |node: &Arc<RunningNode>| {
            // A new node starts without a pod range, and needs no restart for its first one.
            let has_same_range = node.state.pod_cidr.is_none() || node.state.pod_cidr == state.pod_cidr;
            let has_same_overlap = node.is_address_in_ranges == node_address::is_address_in_ranges(&state);
            has_same_range && has_same_overlap && identity(&node.state) == identity(&state)
        };
        let has_lost_entries =
            running_node.as_ref().is_some_and(|node| node.store.status().borrow().has_lost_entries);
        if new_address.is_none() && running_node.as_ref().is_some_and(has_same_identity) && !has_lost_entries
        {
            return Ok(());
        }
        let started_at = Instant::now();
        if let Some(node) = running_node {
            self.replace_status(AgentStatus::default());
            node.stop().await;
        }
        if let Some(address) = new_address {
            let previous = state.member.addresses.first().map(tracing::field::display);
            tracing::info!(node = %state.member.name, %address, previous, "changed node address");
            let updated_state = self.files.update_state(|state| state.member.addresses = vec![address])?;
            state = updated_state.context("node.json no longer exists")?;
        }
        if has_lost_entries {
            let damage = "the log lacks acknowledged entries, or contradicts the leader's";
            state = damaged_replica::replace_replica(&self.files, damage)?;
        }
        let new_node = loop {
            let ports = self.bind_ports()?;
            match self.start_node(state, ports, None).await {
                Ok(node) => break node,
                Err(error) => state = damaged_replica::replace_damaged_replica(&self.files, error).await?,
            }
        };
        self.set_running(new_node).log_with_leader("started node", started_at.elapsed());
        Ok(())
    }

    async fn start_node(
        &self,
        state: NodeMembershipState,
        ports: NodeListeners,
        bootstrap: Option<ClusterBootstrap>,
    ) -> Result<RunningNode> {
        *self.setup_port.lock() = None;
        self.files.activate_pending_store(state.member.id)?;
        self.remove_overlapping_network(&state).await;
        let node = NodeSetup {
            config: Arc::new(self.config.for_start(&self.settings).await),
            settings: self.settings.clone(),
            files: self.files.clone(),
            state,
            restart_request: self.restart_request.clone(),
        };
        let start_config = NodeStartConfig {
            node,
            runtime: self.runtime.clone(),
            image_sharing: self.runtime.image_sharing(),
            loaded_images: self.runtime.loaded_images(),
            ports,
        };
        RunningNode::start(start_config, bootstrap).await
    }

    /// Returns an error if the node is in a cluster.
    fn ensure_not_in_cluster(&self) -> Result<()> {
        self.files.verify_identity()?;
        let Some(state) = self.files.load_state()? else { return Ok(()) };
        let problem = format!("this node is a member of a cluster already (as {})", state.member.name);
        match self.no_leader_fault() {
            Some(fault) => bail!("{problem}, but {fault}"),
            None => bail!("{problem}; kube-config disable-node takes it out and deletes its state"),
        }
    }

    /// Says how the cluster can continue, if this node runs and finds no leader. Its state may then be the last one, so
    /// messages must not lead the user to `disable-node`.
    fn no_leader_fault(&self) -> Option<NodeFault> {
        let node = self.running_node()?;
        let status = node.health_check.raft_status.borrow();
        let has_lost_leader =
            status.leader.is_none() && node.health_check.own_faults.membership.get().is_none();
        has_lost_leader.then(|| agent_socket::no_leader_fault(&status.this_node, &status.voters))
    }

    fn check_container_support(&self) -> Result<()> {
        Ok(runtime::run_preflight_checks(&self.config.cgroup_root)?)
    }

    /// Returns an error if this machine cannot become a node. A node that is in a cluster already starts anyway, and
    /// reports faults.
    async fn ensure_machine_is_suitable(&self, progress: &ProgressReporter) -> Result<()> {
        self.check_container_support()?;
        let data_dir = self.config.data_dir.clone();
        if let Err(error) = sys::run_blocking(move || data_disk::probe_file_system(&data_dir)).await {
            // Live systems and nodes without a disk keep their data in memory on purpose.
            ensure!(!error.prevents_containers(), error.with_remedy());
            progress.report(format!("warning: {}", error.with_remedy()));
        }
        Ok(())
    }

    /// Executes `kube-config enable-master`.
    pub async fn enable_master(
        &self,
        options: EnableMasterRequest,
        progress: &ProgressReporter,
    ) -> Result<String> {
        if options.from_copy {
            return self.enable_master_from_copy(progress).await;
        }
        let _change = self.change_lock.lock().await;
        self.ensure_not_in_cluster()?;
        self.ensure_machine_is_suitable(progress).await?;
        let started_at = Instant::now();
        let ports = self.bind_ports()?;
        let configured_address = options.address.or(self.config.address);
        node_address::wait_for_network(node_address::ROUTE_PROBE_ADDRESS, configured_address, progress).await;
        let address = node_address::own_address(configured_address).await?;
        floating_address::ensure_addresses_are_free(address, &options.cluster_address.into_iter().collect())
            .await
            .context("--cluster-address")?;
        let fixed_address =
            options.address.map(|address| node_address::fix_address(self.config.address, address));
        let settings = self.choose_cluster_settings(&options, progress).await?;
        self.delete_cluster_files()?;
        let result = self.bootstrap_cluster(address, fixed_address, settings, ports).await;
        let node = match result {
            Ok(node) => node,
            Err(error) => {
                self.delete_cluster_files().context("cannot delete the files of the failed attempt")?;
                return Err(error);
            }
        };
        progress
            .report(format!("Kubernetes master services enabled on {} ({address})", node.state.member.name));
        progress.report(format!("kubeconfig: {}", self.files.kubeconfig_path().display()));
        // The cluster exists now, even if creating the token fails.
        let running_node = self.set_running(node);
        running_node.log_with_leader("created cluster", started_at.elapsed());
        running_node
            .wait_until_api_is_ready()
            .await
            .context("the cluster was created, but cannot be used yet")?;
        self.wait_for_settings_object(progress).await?;
        if let Some(cluster_address) = options.cluster_address {
            let request = agent_socket::FloatingAddressRequest::SetClusterAddress(Some(cluster_address));
            let addresses = self.run_floating_address_command(request).await.context(
                "the cluster was created, but its address does not work: see kube-config cluster-address",
            )?;
            progress.report(format!("Cluster address: {cluster_address}"));
            if let Some(warning) = addresses.warning {
                progress.report(format!("warning: {warning}"));
            }
        }
        let mut line = format!("On the other nodes: kube-config enable-worker {address}");
        if self.config.baked_join_token()?.is_none() {
            let token = running_node.control_plane.administrator_access().create_join_token().await;
            let token = token.context(
                "the cluster was created, but without a join token: create one with kube-config token",
            )?;
            line = format!(
                "{line} --token {token}\n(the token is valid for 24 hours; kube-config token prints a new one)"
            );
        }
        Ok(line)
    }

    /// The settings of a new cluster. The address ranges do not overlap the networks of this node.
    async fn choose_cluster_settings(
        &self,
        options: &EnableMasterRequest,
        progress: &ProgressReporter,
    ) -> Result<ClusterNetworks> {
        let mut config = AgentConfig::clone(&self.config);
        if let Some(cluster_cidr) = &options.cluster_cidr {
            config.cluster_cidr = cluster_cidr.parse().context("--cluster-cidr")?;
        }
        if let Some(service_cidr) = &options.service_cidr {
            config.service_cidr = service_cidr.parse().context("--service-cidr")?;
        }
        let configured_settings = config.cluster_settings()?;
        if let Some(ranges) = &configured_settings.ipv6 {
            network::check_ipv6_networks(&[ranges.cluster_cidr, ranges.service_cidr]).await?;
        }
        let result = configured_settings.clone().avoid_overlap(&network::connected_networks().await?);
        let settings = result.context("set cluster_cidr and service_cidr in /etc/bramble/config.toml")?;
        if settings != configured_settings {
            let ClusterNetworks { cluster_cidr, service_cidr, .. } = &settings;
            progress.report(format!(
                "Pods get addresses of {cluster_cidr}, services of {service_cidr}, because a network of this node uses the default ranges"
            ));
        }
        Ok(settings)
    }

    async fn bootstrap_cluster(
        &self,
        address: IpAddr,
        fixed_address: Option<FixedAddress>,
        settings: ClusterNetworks,
        ports: NodeListeners,
    ) -> Result<RunningNode> {
        let config = NewClusterConfig {
            node_name: self.config.node_name_or_hostname(),
            addresses: vec![address],
            api_port: self.config.api_port,
            fixed_address,
            settings,
            baked_join_token: self.config.baked_join_token()?,
        };
        let (state, bootstrap) = prepare_new_cluster(config, &self.files)?;
        let node = self.start_node(state.clone(), ports, Some(bootstrap)).await?;
        let local_address = SocketAddr::from(([127, 0, 0, 1], self.config.api_port));
        let kubeconfig_result = ClusterCas::load(node.kv())
            .and_then(|cas| write_administrator_kubeconfig(&self.files, &cas, local_address));
        if let Err(error) = kubeconfig_result.and_then(|()| self.files.save_state(&state)) {
            node.stop().await;
            return Err(error);
        }
        Ok(node)
    }

    /// Executes `kube-config enable-worker`.
    pub async fn enable_worker(
        &self,
        options: EnableWorkerRequest,
        progress: &ProgressReporter,
    ) -> Result<String> {
        let _change = self.change_lock.lock().await;
        // A node with a damaged identity joins again, and keeps its pods.
        let is_rejoining = self.running_node().is_none() && self.files.verify_identity().is_err();
        if !is_rejoining {
            self.ensure_not_in_cluster()?;
        }
        let had_no_vote = self.files.load_state().ok().flatten().is_some_and(|state| !state.member.vote);
        self.ensure_machine_is_suitable(progress).await?;
        ensure!(
            std::net::UdpSocket::bind((options.master, 0)).is_err(),
            "{} is this node itself: give the address of a node of the cluster",
            options.master
        );
        let token = match (&options.token, self.config.baked_join_token()?) {
            (Some(text), _) => JoinToken::parse(text).context("--token")?,
            (None, Some(baked_token)) => baked_token,
            (None, None) => bail!(
                "this card has no cluster secret: give the token that enable-master printed (enable-worker {} --token ...)",
                options.master
            ),
        };
        let ports = self.bind_ports()?;
        node_address::wait_for_network(options.master, None, progress).await;
        if let Some(address) = options.address {
            node_address::validate_own_address(address).await?;
        }
        let started_at = Instant::now();
        let mut join_client =
            JoinClient::connect(SocketAddr::new(options.master, self.config.api_port)).await?;
        join_client.ensure_leader_is_supported().await?;
        join_client.verify_server(&token).await?;
        progress.report(format!("Verified the Kubernetes master at {}", options.master));
        let (address, fixed_address) =
            node_address::address_for_join(self.config.address, options.address, join_client.local_address)
                .await?;
        let key = pki::generate_private_key()?;
        let request = join::JoinRequest {
            token: token.id.clone(),
            name: self.config.node_name_or_hostname(),
            csr: pki::create_signing_request(&key)?,
            addresses: vec![address],
            networks: network::connected_networks().await?,
            vote: !options.no_vote && !had_no_vote,
            format: store::LOG_FORMAT_VERSION,
            renews_certificates: true,
            lacks_wireguard: !network::has_wireguard().await,
        };
        let join_response = join_client.send_join_request(&token, &request).await?;
        system_clock::set_clock_if_behind(join_response.now);
        if is_rejoining {
            self.files.set_membership_aside()?;
        } else {
            self.delete_cluster_files()?;
        }
        let node = match self.finish_join(join_response, key, fixed_address, ports).await {
            Ok(node) => node,
            Err(error) if is_rejoining => return Err(error),
            Err(error) => {
                self.delete_cluster_files().context("cannot delete the files of the failed attempt")?;
                return Err(error);
            }
        };
        progress.report(format!("{} ({address}) is a member of the cluster", node.state.member.name));
        self.set_running(node).log_with_leader("joined cluster", started_at.elapsed());
        self.adopt_cluster_settings()
            .await
            .context("the node has joined, but cannot start with the cluster's settings yet")?;
        self.prepare_for_administration().await;
        Ok("Kubernetes worker services enabled".to_owned())
    }

    async fn finish_join(
        &self,
        join_response: join::JoinResponse,
        key: String,
        fixed_address: Option<FixedAddress>,
        ports: NodeListeners,
    ) -> Result<RunningNode> {
        let own_fingerprint = pki::public_key_fingerprint(&key)?;
        ensure!(
            join_response.member.key == own_fingerprint,
            "the master signed a certificate for a different key than the one of this node"
        );
        self.files.save_pki(
            &CertificateAndKey { certificate: join_response.certificate, key },
            &join_response.ca,
        )?;
        let state = NodeMembershipState {
            cluster_id: join_response.cluster_id,
            member: join_response.member,
            settings: join_response.settings,
            members: join_response.members,
            pod_cidr: None,
            ipv6_pod_cidr: None,
            first: false,
            incarnation: join_response.incarnation,
            is_only_voter: Some(false),
            has_checked_member_versions: true,
            fixed_address,
        };
        let node = self.start_node(state.clone(), ports, None).await?;
        if let Err(error) = self.files.save_state(&state) {
            node.stop().await;
            return Err(error);
        }
        Ok(node)
    }

    fn describe_start_error(&self) -> String {
        let status = self.status.read();
        status.start_error.clone().unwrap_or_else(|| "this node is still starting".into())
    }
}
