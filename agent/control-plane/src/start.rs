//! Starts the parts of the control plane in their order.

use std::sync::Arc;

use anyhow::{Context, Result};
use apiserver::ApiServer;
use cluster::key_sync::NodeCertificates;
use cluster::member_roster::MemberRoster;
use cluster::members::newest_common_log_format;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use problem_kinds::FaultRegistry;
use store::{Kv, Store, start_prioritized_runtime};
use tcp_connections::ConnectionLimiter;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api_listener::{ApiListener, MAX_CLIENT_CONNECTIONS};
use crate::health::api_overload::record_api_overload;
use crate::health::file_monitor::keep_files_intact;
use crate::health::node_health::NodeHealth;
use crate::health::readiness::api_readiness;
use crate::health::store_faults::record_store_faults;
use crate::health::store_space::{read_own_memory, start_space_monitor};
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::node_tls::{NodeCredentials, NodeTls};
use crate::keys::serving_certificate::ServingCertificate;
use crate::keys::sync::KeySync;
use crate::kubelet_dialer::KubeletDialer;
use crate::leader::leadership_watch::follow_leadership;
use crate::leader::runtime_watchdog::transfer_leadership_when_blocked;
use crate::leader::tasks::LeaderTasks;
use crate::leader::transfer::LeadershipTransfer;
use crate::membership::api::MembershipApi;
use crate::membership::new_cluster::{ClusterBootstrap, bootstrap_store};
use crate::options::ControlPlaneOptions;
use crate::peers::member_client::MemberClient;
use crate::peers::member_stream::MemberStreamHandlers;
use crate::peers::node_client::{self, NodeClient};
use crate::peers::node_stream::LeaderDialer;
use crate::peers::raft_transport::{PeerTransport, RaftPeers};
use crate::recovery::damaged_replica;
use crate::recovery::lost_storage_keys::StorageKeyRecovery;
use crate::recovery::state_backup::{ExportQueue, StateExporter};
use crate::settings::ControlPlaneSettings;
use crate::state::encrypted_kv::EncryptedKv;
use crate::state::lease_store::LeaseStore;
use crate::state::node_storage_keys::NodeStorageKeys;
use crate::{ControlPlane, ControlPlaneConfig, KUBERNETES_VERSION, TaskSpawner};

impl ControlPlane {
    /// Starts the control plane. `bootstrap` is set if this creates a new cluster.
    pub async fn start(config: ControlPlaneConfig<'_>, bootstrap: Option<ClusterBootstrap>) -> Result<Self> {
        let ControlPlaneConfig { settings, files, state, options, api_listener } = config;
        let shutdown = CancellationToken::new();
        // Stops everything that was started if a later step fails.
        let stop_on_error = shutdown.clone().drop_guard();
        let starter = ControlPlaneStarter::open_store(settings, files, state, options, shutdown).await?;
        starter.start_store_monitors().await;
        if let Some(bootstrap) = bootstrap {
            bootstrap_store(&starter.store, &starter.cluster_keys, state, &bootstrap).await?;
        }
        let api_server = starter.create_api_server(sys::run_blocking(read_own_memory).await)?;
        let client = NodeClient::new(
            api_server.clone(),
            node_client::node_user(&state.member.name),
            starter.is_leading.subscribe(),
            starter.leader_dialer.clone(),
            starter.tls.api_client.subscribe(),
        );
        starter.start_store_followers();
        let key_status = starter.start_key_tasks(&client);
        starter.start_api_listener(api_listener, &api_server)?;
        starter.start_leader_tasks(&api_server);
        stop_on_error.disarm();
        Ok(starter.into_control_plane(api_server, client, key_status))
    }
}

/// What the parts of the control plane share.
struct ControlPlaneStarter<'a> {
    settings: ControlPlaneSettings,
    files: &'a NodeFiles,
    state: &'a NodeMembershipState,
    options: Arc<ControlPlaneOptions>,
    tls: Arc<NodeTls>,
    serving_certificate: Arc<ServingCertificate>,
    /// The CAs that clients have to trust.
    trusted_cas: watch::Sender<String>,
    roster: MemberRoster,
    raft_runtime: Handle,
    store: Store,
    cluster_keys: ClusterKeys,
    /// The store with readable Secrets.
    kv: Arc<dyn Kv>,
    lease_store: Arc<LeaseStore>,
    state_exporter: StateExporter,
    leader_dialer: LeaderDialer,
    node_health: NodeHealth,
    is_leading: watch::Sender<bool>,
    accepts_requests: Arc<watch::Sender<bool>>,
    connection_limiter: ConnectionLimiter,
    stream_handlers: MemberStreamHandlers,
    faults: FaultRegistry,
    sites: watch::Sender<certificate_rules::SiteSnapshot>,
    /// Why the API last refused a client.
    refusals: watch::Sender<String>,
    tasks: TaskTracker,
    stop_accepting: CancellationToken,
    shutdown: CancellationToken,
}

impl<'a> ControlPlaneStarter<'a> {
    async fn open_store(
        settings: ControlPlaneSettings,
        files: &'a NodeFiles,
        state: &'a NodeMembershipState,
        options: Arc<ControlPlaneOptions>,
        shutdown: CancellationToken,
    ) -> Result<Self> {
        let serving_certificate = Arc::new(ServingCertificate::default());
        let credentials = load_credentials(files)?;
        let trusted_cas = watch::Sender::new(credentials.trusted_cas.clone());
        let tls = Arc::new(NodeTls::new(credentials, serving_certificate.clone())?);
        let roster = MemberRoster::new(state.members.clone(), state.incarnation);
        let raft_runtime = start_prioritized_runtime("raft-network", shutdown.clone())
            .context("cannot start the thread for Raft connections")?;
        let peers = RaftPeers::new(
            roster.clone(),
            tls.raft_client.subscribe(),
            raft_runtime.clone(),
            shutdown.clone(),
        );
        let store = damaged_replica::open_store(files, state, Arc::new(PeerTransport(peers.clone()))).await;
        let store = store.context("cannot open the cluster's state on this node")?;
        peers.set_store(&store);
        let storage_keys = NodeStorageKeys::load(files.clone());
        let encrypted_kv = EncryptedKv::new(Arc::new(store.clone()), storage_keys.clone());
        let kv: Arc<dyn Kv> = Arc::new(encrypted_kv.clone());
        Ok(Self {
            state_exporter: StateExporter {
                // Secrets stay encrypted.
                kv: Arc::new(store.clone()),
                storage_keys: storage_keys.clone(),
                incarnation: state.incarnation,
                queue: ExportQueue::default(),
            },
            cluster_keys: ClusterKeys {
                kv: encrypted_kv,
                storage_keys,
                roster: roster.clone(),
                sync_now: Arc::default(),
                tls_san: settings.tls_san.clone(),
            },
            lease_store: Arc::new(LeaseStore::new(kv.clone())),
            leader_dialer: LeaderDialer::new(state.member.id, roster.clone(), &store),
            node_health: NodeHealth::new(settings.node_monitor_grace),
            is_leading: watch::Sender::new(false),
            accepts_requests: Arc::new(watch::Sender::new(false)),
            connection_limiter: ConnectionLimiter::new(MAX_CLIENT_CONNECTIONS, MAX_CLIENT_CONNECTIONS / 2),
            stream_handlers: MemberStreamHandlers::default(),
            faults: FaultRegistry::default(),
            sites: watch::Sender::default(),
            refusals: watch::Sender::default(),
            tasks: TaskTracker::new(),
            stop_accepting: shutdown.child_token(),
            settings,
            files,
            state,
            options,
            tls,
            serving_certificate,
            trusted_cas,
            roster,
            raft_runtime,
            store,
            kv,
            shutdown,
        })
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        TaskSpawner { tasks: &self.tasks, shutdown: &self.shutdown, faults: &self.faults }
            .spawn_until_shutdown(task);
    }

    async fn start_store_monitors(&self) {
        self.spawn(start_space_monitor(self.store.clone(), self.roster.clone(), self.faults.clone()).await);
        self.spawn(record_store_faults(self.store.status(), self.faults.clone()));
    }

    fn create_api_server(&self, node_memory_bytes: u64) -> Result<ApiServer> {
        self.spawn(record_api_overload(self.refusals.subscribe(), self.faults.clone()));
        let Self { settings, state, options, .. } = self;
        let config = apiserver::ApiServerConfig {
            service_cidrs: state.settings.service_cidrs(),
            dns_address: options.has_cluster_dns.then(|| state.settings.dns_service_ip().into()),
            node_memory_bytes,
            refusals: self.refusals.clone(),
            port: settings.api_port,
            git_version: KUBERNETES_VERSION.to_owned(),
            issuer: format!("https://kubernetes.default.svc.{}", state.settings.domain),
            ca_certificates: self.trusted_cas.subscribe(),
            static_tokens: options.static_tokens.clone(),
            disabled_admission_plugins: options.disabled_admission_plugins.clone(),
            audit: settings.audit.open_logger()?,
            readiness: api_readiness(
                &self.faults,
                self.roster.clone(),
                options.is_kubeconfig_pending.clone(),
            ),
            ..apiserver::ApiServerConfig::default()
        };
        let kubelet_dialer =
            Arc::new(KubeletDialer { kv: self.kv.clone(), kubelet_port: settings.kubelet_port });
        Ok(ApiServer::new(
            config,
            self.kv.clone(),
            self.lease_store.clone(),
            self.is_leading.subscribe(),
            kubelet_dialer,
        ))
    }

    /// Follows the leadership and the member records.
    fn start_store_followers(&self) {
        let keys = self.cluster_keys.clone();
        self.spawn(follow_leadership(
            self.store.status(),
            self.lease_store.clone(),
            self.is_leading.clone(),
            self.accepts_requests.clone(),
            move || keys.check_storage_keys().is_ok(),
        ));
        self.spawn(self.roster.clone().follow_store(self.kv.clone()));
        self.spawn(follow_common_log_format(self.store.clone(), self.roster.clone()));
    }

    /// Keeps the certificates and keys of this node current and intact. Returns their state for `kube-config info`.
    fn start_key_tasks(&self, client: &NodeClient) -> watch::Receiver<Vec<String>> {
        let private_key = self.tls.credentials.borrow().key.clone();
        let (keys, settings) = (self.cluster_keys.clone(), self.state.settings.clone());
        self.spawn(self.serving_certificate.clone().keep_up_to_date(keys, settings, private_key));
        let key_sync = KeySync {
            client: client.clone(),
            store: self.store.clone(),
            cluster_keys: self.cluster_keys.clone(),
            files: self.files.clone(),
            tls: self.tls.clone(),
            member: self.state.member.clone(),
            status: watch::Sender::default(),
        };
        let key_status = key_sync.status.subscribe();
        self.spawn(key_sync.run(self.faults.clone()));
        let key_recovery = StorageKeyRecovery {
            keys: self.cluster_keys.clone(),
            store: self.store.clone(),
            files: self.files.clone(),
            faults: self.faults.clone(),
        };
        self.spawn(key_recovery.run());
        self.spawn(keep_files_intact(self.files.clone(), self.faults.clone()));
        self.spawn(follow_trusted_cas(self.tls.clone(), self.trusted_cas.clone()));
        key_status
    }

    fn start_api_listener(&self, listener: TcpListener, api_server: &ApiServer) -> Result<()> {
        let membership_api = MembershipApi::new(
            self.cluster_keys.clone(),
            api_server.clone(),
            self.is_leading.subscribe(),
            self.node_health.clone(),
            (self.state.cluster_id.clone(), self.state.settings.clone()),
            self.settings.api_port,
            self.state_exporter.clone(),
        );
        let api_listener = Arc::new(ApiListener {
            api_runtime: Handle::current(),
            api_server: api_server.clone(),
            membership_api,
            accepts_requests: self.accepts_requests.subscribe(),
            connection_limiter: self.connection_limiter.clone(),
            leader_dialer: self.leader_dialer.clone(),
            store: self.store.clone(),
            roster: self.roster.clone(),
            serving_certificate: self.serving_certificate.clone(),
            client_tls: self.tls.api_server.subscribe(),
            raft_tls: self.tls.raft_server.subscribe(),
            credentials: self.tls.credentials.subscribe(),
            stream_handlers: self.stream_handlers.clone(),
            refusals: self.refusals.clone(),
        });
        let listener = move_to_runtime(listener, &self.raft_runtime).context("cannot use the API port")?;
        let serve = api_listener.run(listener, self.stop_accepting.clone(), self.shutdown.clone());
        self.tasks.spawn_on(serve, &self.raft_runtime);
        Ok(())
    }

    fn start_leader_tasks(&self, api_server: &ApiServer) {
        let leader_tasks = LeaderTasks {
            api_server: api_server.clone(),
            store: self.store.clone(),
            lease_store: self.lease_store.clone(),
            roster: self.roster.clone(),
            node_health: self.node_health.clone(),
            settings: self.settings.clone(),
            cluster_settings: self.state.settings.clone(),
            options: self.options.clone(),
            cluster_keys: self.cluster_keys.clone(),
            ca_certificates: self.trusted_cas.subscribe(),
            faults: self.faults.clone(),
            sites: self.sites.clone(),
        };
        self.tasks.spawn(
            self.shutdown.clone().run_until_cancelled_owned(leader_tasks.run(self.is_leading.subscribe())),
        );
        self.raft_runtime.spawn(transfer_leadership_when_blocked(self.store.clone(), Handle::current()));
    }

    fn into_control_plane(
        self,
        api_server: ApiServer,
        client: NodeClient,
        key_status: watch::Receiver<Vec<String>>,
    ) -> ControlPlane {
        ControlPlane {
            node_health: self.node_health,
            members: MemberClient {
                own_name: self.state.member.name.clone(),
                roster: self.roster.clone(),
                tls: self.tls.clone(),
                kubelet_port: self.settings.kubelet_port,
            },
            leadership_transfer: LeadershipTransfer {
                store: self.store.clone(),
                connection_limiter: self.connection_limiter.clone(),
                accepts_requests: self.accepts_requests,
            },
            api_server,
            client,
            key_status,
            store: self.store,
            cluster_keys: self.cluster_keys,
            faults: self.faults,
            sites: self.sites.subscribe(),
            roster: self.roster,
            leader_dialer: self.leader_dialer,
            state_exporter: self.state_exporter,
            tls: self.tls,
            stream_handlers: self.stream_handlers,
            shutdown: self.shutdown,
            stop_accepting: self.stop_accepting,
            connection_limiter: self.connection_limiter,
            tasks: self.tasks,
        }
    }
}

/// Lets another runtime wait for the connections of a listener.
fn move_to_runtime(listener: TcpListener, runtime: &Handle) -> std::io::Result<TcpListener> {
    let listener = listener.into_std()?;
    let _context = runtime.enter();
    TcpListener::from_std(listener)
}

/// Keeps the store at the newest log format that all members support.
async fn follow_common_log_format(store: Store, roster: MemberRoster) {
    let mut members = roster.subscribe();
    let mut previous_format = None;
    loop {
        let format = newest_common_log_format(&members.borrow_and_update());
        if previous_format.replace(format) != Some(format) {
            tracing::info!(format, "all members understand this format of the log");
        }
        store.set_supported_format(format);
        if members.changed().await.is_err() {
            return;
        }
    }
}

/// Loads the certificates and the key of this node.
fn load_credentials(files: &NodeFiles) -> Result<NodeCredentials> {
    let (pair, trusted_cas) = files.load_pki()?;
    // The kubelet has no certificate of its own until the node has synchronized its keys.
    let kubelet = files.load_kubelet_certificate().unwrap_or_else(|| pair.certificate.clone());
    let certificates = NodeCertificates { node: pair.certificate, kubelet };
    Ok(NodeCredentials { key: pair.key, certificates, trusted_cas })
}

/// Tells the API server and the controllers which CAs clients have to trust.
async fn follow_trusted_cas(tls: Arc<NodeTls>, ca_certificates: watch::Sender<String>) {
    let mut credentials = tls.credentials.subscribe();
    loop {
        let trusted_cas = credentials.borrow_and_update().trusted_cas.clone();
        ca_certificates
            .send_if_modified(|current| std::mem::replace(current, trusted_cas.clone()) != trusted_cas);
        if credentials.changed().await.is_err() {
            return;
        }
    }
}
