//! Runs the Kubernetes API of a node or of a standalone control plane: the store, the listener, and the tasks
//! of the leader.

pub mod api_listener;
pub mod audit_config;
pub mod health;
pub mod keys;
pub mod kubelet_dialer;
pub mod leader;
pub mod membership;
pub mod options;
pub mod peers;
pub mod recovery;
pub mod settings;
pub mod state;

use std::sync::Arc;
use std::time::Duration;

use agent_socket::KeyCommand;
use anyhow::{Context, Result, ensure};
use axum::body::Body;
use bytes::Bytes;
use cluster::join::JoinToken;
use cluster::key_sync::NodeCertificates;
use cluster::members::newest_common_log_format;
use cluster::pki::{self, CertificateAuthority, MASTERS_GROUP};
use futures::future::BoxFuture;
use http::Request;
use http_body_util::BodyExt;
use machine_monitor::{FaultImpact, NodeFault};
use store::{Kv, KvWrite, Precondition, Store, Txn};
use sys::task_span;
use tcp_connections::ConnectionLimiter;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::api_listener::{ApiListener, MAX_CLIENT_CONNECTIONS};
use crate::health::fault_registry::FaultRegistry;
use crate::health::file_monitor::keep_files_intact;
use crate::health::node_health::NodeHealth;
use crate::health::readiness::api_readiness;
use crate::health::store_faults::record_store_faults;
use crate::health::store_space::start_space_monitor;
use crate::keys::administrator_access::AdministratorAccess;
use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::commands;
use crate::keys::node_tls::{NodeCredentials, NodeTls};
use crate::keys::serving_certificate::ServingCertificate;
use crate::keys::sync::KeySync;
use crate::kubelet_dialer::KubeletDialer;
use crate::leader::leadership_watch::follow_leadership;
use crate::leader::runtime_watchdog::transfer_leadership_when_blocked;
use crate::leader::tasks::LeaderTasks;
use crate::leader::transfer::{LeadershipTransfer, REQUEST_DRAIN_TIMEOUT};
use crate::membership::api::MembershipApi;
use crate::options::ControlPlaneOptions;
use crate::peers::member_client::MemberClient;
use crate::peers::member_stream::MemberStreamHandlers;
use crate::peers::node_client::{self, MEMBERSHIP_API_PREFIX, NodeClient};
use crate::peers::node_stream::LeaderDialer;
use crate::peers::prioritized_runtime::start_prioritized_runtime;
use crate::peers::raft_transport::{PeerTransport, RaftPeers};
use crate::recovery::damaged_replica;
use crate::recovery::lost_storage_keys::StorageKeyRecovery;
use crate::recovery::state_backup::{ExportQueue, StateExporter};
use crate::settings::ControlPlaneSettings;
use crate::state::encrypted_kv::EncryptedKv;
use crate::state::join_tokens;
use crate::state::lease_store::LeaseStore;
use crate::state::member_roster::{CA_KEY, CLUSTER_SETTINGS_KEY, MEMBER_KEY_PREFIX, MemberRoster};
use crate::state::node_files::{NodeFiles, NodeMembershipState};
use crate::state::node_storage_keys::NodeStorageKeys;

/// The version that the API reports. Its behaviour and types are those of this Kubernetes version.
pub const KUBERNETES_VERSION: &str = concat!("v1.36.0+bramble.", env!("CARGO_PKG_VERSION"));
/// Longest wait for the first election in a new cluster.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest wait for tasks to end at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// A component that was restarted counts as working when it has run for this time.
const COMPONENT_RECOVERY_TIME: Duration = Duration::from_secs(10);

/// What [`ControlPlane::start`] needs.
pub struct ControlPlaneConfig<'a> {
    pub settings: ControlPlaneSettings,
    pub files: &'a NodeFiles,
    pub state: &'a NodeMembershipState,
    pub options: Arc<ControlPlaneOptions>,
    /// The socket on which the API listens.
    pub api_listener: TcpListener,
}

/// The secrets of a new cluster. The first transaction writes them to the store.
pub struct ClusterBootstrap {
    pub certificate_authority: CertificateAuthority,
    /// The secret that was baked into the card images, if there is one.
    pub baked_join_token: Option<JoinToken>,
}

/// The running API server with its store.
pub struct ControlPlane {
    /// The local replica of the cluster's state. Secrets in it are encrypted.
    pub store: Store,
    /// The same replica with readable Secrets, and the cluster's keys.
    pub cluster_keys: ClusterKeys,
    /// What `kube-config info` shows about keys and CAs.
    pub key_status: watch::Receiver<Vec<String>>,
    /// What keeps this node from working.
    pub faults: FaultRegistry,
    pub api_server: apiserver::ApiServer,
    pub roster: MemberRoster,
    /// Sends requests to the API on the current leader.
    pub client: NodeClient,
    /// Opens connections to the leader.
    pub leader_dialer: LeaderDialer,
    /// Creates backups from the local replica.
    pub state_exporter: StateExporter,
    /// The certificates of this member and the TLS configurations that use them.
    pub tls: Arc<NodeTls>,
    /// Connects to the other members.
    pub members: MemberClient,
    /// Serves the streams that other members open.
    pub stream_handlers: MemberStreamHandlers,
    pub leadership_transfer: LeadershipTransfer,
    /// Stops all tasks.
    pub shutdown: CancellationToken,
    /// Stops accepting API connections. Existing ones continue.
    stop_accepting: CancellationToken,
    connection_limiter: ConnectionLimiter,
    tasks: TaskTracker,
}

impl ControlPlane {
    /// Starts the control plane. `bootstrap` is set if this creates a new cluster.
    pub async fn start(config: ControlPlaneConfig<'_>, bootstrap: Option<ClusterBootstrap>) -> Result<Self> {
        let ControlPlaneConfig { settings, files, state, options, api_listener: listener } = config;
        let serving_certificate = Arc::new(ServingCertificate::default());
        let credentials = load_credentials(files)?;
        let private_key = credentials.key.clone();
        let tls = Arc::new(NodeTls::new(credentials, serving_certificate.clone())?);
        let shutdown = CancellationToken::new();
        // Stops everything that was started if a later step fails.
        let stop_on_error = shutdown.clone().drop_guard();
        let tasks = TaskTracker::new();
        let faults = FaultRegistry::default();
        let roster = MemberRoster::new(state.members.clone(), state.incarnation);

        let raft_runtime = start_prioritized_runtime("raft-network", shutdown.clone())
            .context("cannot start the thread for Raft connections")?;
        let peers = RaftPeers::new(
            roster.clone(),
            tls.raft_client.subscribe(),
            raft_runtime.clone(),
            shutdown.clone(),
        );
        let transport = Arc::new(PeerTransport(peers.clone()));
        let store = damaged_replica::open_store(files, state, transport).await;
        let store = store.context("cannot open the cluster's state on this node")?;
        peers.set_store(&store);
        let space_monitor = start_space_monitor(store.clone(), roster.clone(), faults.clone()).await;
        let storage_keys = NodeStorageKeys::load(files.clone());
        let encrypted_kv = EncryptedKv::new(Arc::new(store.clone()), storage_keys.clone());
        let cluster_keys = ClusterKeys {
            kv: encrypted_kv.clone(),
            storage_keys,
            roster: roster.clone(),
            sync_now: Arc::default(),
            tls_san: settings.tls_san.clone(),
        };
        if let Some(bootstrap) = bootstrap {
            bootstrap_store(&store, &cluster_keys, state, &bootstrap).await?;
        }
        let kv: Arc<dyn Kv> = Arc::new(encrypted_kv);
        let lease_store = Arc::new(LeaseStore::new(kv.clone()));
        let accepts_requests = Arc::new(watch::Sender::new(false));
        let (leadership_sender, is_leading) = watch::channel(false);
        let (stop_accepting, connection_limiter) = (
            shutdown.child_token(),
            ConnectionLimiter::new(MAX_CLIENT_CONNECTIONS, MAX_CLIENT_CONNECTIONS / 2),
        );
        let kubelet_dialer = Arc::new(KubeletDialer { kv: kv.clone(), kubelet_port: settings.kubelet_port });
        let (ca_certificates, trusted_cas) = watch::channel(tls.credentials.borrow().trusted_cas.clone());
        let api_config = apiserver::ApiServerConfig {
            readiness: api_readiness(&faults, roster.clone(), options.is_kubeconfig_pending.clone()),
            ..api_server_config(&settings, state, &options, trusted_cas.clone())?
        };
        let api = apiserver::ApiServer::new(
            api_config,
            kv.clone(),
            lease_store.clone(),
            is_leading.clone(),
            kubelet_dialer,
        );
        let node_health = NodeHealth::new(settings.node_monitor_grace);
        let leader_dialer = LeaderDialer::new(state.member.id, roster.clone(), &store);
        let cluster = (state.cluster_id.clone(), state.settings.clone());
        let state_exporter = StateExporter {
            // Secrets stay encrypted.
            kv: Arc::new(store.clone()),
            storage_keys: cluster_keys.storage_keys.clone(),
            incarnation: state.incarnation,
            queue: ExportQueue::default(),
        };
        let membership_api = MembershipApi::new(
            cluster_keys.clone(),
            api.clone(),
            is_leading.clone(),
            node_health.clone(),
            cluster,
            settings.api_port,
            state_exporter.clone(),
        );
        let stream_handlers = MemberStreamHandlers::default();
        let members = MemberClient {
            own_name: state.member.name.clone(),
            roster: roster.clone(),
            tls: tls.clone(),
            kubelet_port: settings.kubelet_port,
        };
        let api_listener = Arc::new(ApiListener {
            api_runtime: tokio::runtime::Handle::current(),
            api_server: api.clone(),
            membership_api,
            accepts_requests: accepts_requests.subscribe(),
            connection_limiter: connection_limiter.clone(),
            leader_dialer: leader_dialer.clone(),
            store: store.clone(),
            roster: roster.clone(),
            serving_certificate: serving_certificate.clone(),
            client_tls: tls.api_server.subscribe(),
            raft_tls: tls.raft_server.subscribe(),
            credentials: tls.credentials.subscribe(),
            stream_handlers: stream_handlers.clone(),
        });
        let client = NodeClient::new(
            api.clone(),
            node_client::node_user(&state.member.name),
            is_leading.clone(),
            leader_dialer.clone(),
            tls.api_client.subscribe(),
        );
        let key_sync = KeySync {
            client: client.clone(),
            store: store.clone(),
            cluster_keys: cluster_keys.clone(),
            files: files.clone(),
            tls: tls.clone(),
            member: state.member.clone(),
            status: watch::Sender::default(),
        };
        let key_status = key_sync.status.subscribe();
        let key_recovery = StorageKeyRecovery {
            keys: cluster_keys.clone(),
            store: store.clone(),
            files: files.clone(),
            faults: faults.clone(),
        };
        let own_keys = cluster_keys.clone();
        let leadership = follow_leadership(
            store.status(),
            lease_store.clone(),
            leadership_sender,
            accepts_requests.clone(),
            move || own_keys.check_storage_keys().is_ok(),
        );
        let leader_tasks = LeaderTasks {
            api_server: api.clone(),
            store: store.clone(),
            lease_store,
            roster: roster.clone(),
            node_health,
            settings,
            cluster_settings: state.settings.clone(),
            options,
            cluster_keys: cluster_keys.clone(),
            ca_certificates: trusted_cas,
        };
        let spawner = TaskSpawner { tasks: &tasks, shutdown: &shutdown, faults: &faults };
        spawner.spawn_until_shutdown(record_store_faults(store.status(), faults.clone()));
        spawner.spawn_until_shutdown(leadership);
        spawner.spawn_until_shutdown(roster.clone().follow_store(kv.clone()));
        spawner.spawn_until_shutdown(follow_common_log_format(store.clone(), roster.clone()));
        spawner.spawn_until_shutdown(serving_certificate.keep_up_to_date(
            cluster_keys.clone(),
            state.settings.clone(),
            private_key,
        ));
        spawner.spawn_until_shutdown(space_monitor);
        spawner.spawn_until_shutdown(key_sync.run());
        spawner.spawn_until_shutdown(key_recovery.run());
        spawner.spawn_until_shutdown(keep_files_intact(files.clone(), faults.clone()));
        spawner.spawn_until_shutdown(follow_trusted_cas(tls.clone(), ca_certificates));
        let listener = move_to_runtime(listener, &raft_runtime).context("cannot use the API port")?;
        tasks.spawn_on(api_listener.run(listener, stop_accepting.clone(), shutdown.clone()), &raft_runtime);
        tasks.spawn(leader_tasks.run_while_leading(is_leading, shutdown.clone()));
        let watchdog = transfer_leadership_when_blocked(store.clone(), tokio::runtime::Handle::current());
        raft_runtime.spawn(watchdog);
        let leadership_transfer = LeadershipTransfer {
            store: store.clone(),
            connection_limiter: connection_limiter.clone(),
            accepts_requests,
        };
        stop_on_error.disarm();
        Ok(Self {
            store,
            cluster_keys,
            key_status,
            faults,
            api_server: api,
            roster,
            client,
            leader_dialer,
            state_exporter,
            tls,
            members,
            stream_handlers,
            leadership_transfer,
            shutdown,
            stop_accepting,
            connection_limiter,
            tasks,
        })
    }

    /// Spawns further tasks that stop with the control plane.
    pub fn task_spawner(&self) -> TaskSpawner<'_> {
        TaskSpawner { tasks: &self.tasks, shutdown: &self.shutdown, faults: &self.faults }
    }

    /// Loads the CAs from this node's replica, unless that is outdated because the node no longer votes.
    pub fn load_cas(&self) -> Result<ClusterCas> {
        const USE_VOTER: &str = "run this on one of the voters, which kube-config info lists";
        let cas = ClusterCas::load(&self.cluster_keys.kv).context(USE_VOTER)?;
        let trusted_cas = pki::ca_ids(&self.tls.credentials.borrow().trusted_cas);
        ensure!(
            trusted_cas.contains(&cas.signing_authority()?.id()),
            "the CA was replaced since this node last voted: {USE_VOTER}"
        );
        Ok(cas)
    }

    /// Creates API clients with the rights of an administrator.
    pub fn administrator_access(&self) -> AdministratorAccess {
        AdministratorAccess {
            client: self.client.clone(),
            cluster_keys: self.cluster_keys.clone(),
            tls: self.tls.clone(),
        }
    }

    /// Executes a command for an administrator on the leader. Returns lines for the user.
    pub async fn run_key_command(&self, command: KeyCommand) -> Result<Vec<String>> {
        let status = self.store.status();
        let is_leading = status.borrow().leading;
        if is_leading {
            return commands::execute(&self.cluster_keys, &self.api_server, status, command).await;
        }
        let cas = self.load_cas()?;
        let authority = cas.signing_authority()?.with_limited_lifetime(join_tokens::current_unix_time());
        let administrator = authority.create_client_certificate("kubernetes-admin", &[MASTERS_GROUP])?;
        let client = self.client.for_administrator(pki::tls_client_config(
            &cas.trusted_certificates(),
            &administrator,
            &[b"h2"],
        )?);
        let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}key-command"))
            .body(Body::from(serde_json::to_vec(&command)?))?;
        let response = client.send_request(request).await.map_err(|error| anyhow::anyhow!(error))?;
        let (status, body) = (response.status(), response.into_body().collect().await?.to_bytes());
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        self.cluster_keys.sync_now.notify_one();
        Ok(serde_json::from_slice(&body)?)
    }

    /// Finishes the requests that this node serves or forwards, then stops everything.
    pub async fn stop(&self) {
        if let Err(error) = self.leadership_transfer.run().await {
            tracing::warn!(%error, "cannot transfer leadership before this node stops");
        }
        self.stop_accepting.cancel();
        self.connection_limiter.wait_for_responses(REQUEST_DRAIN_TIMEOUT).await;
        self.shutdown.cancel();
        self.tasks.close();
        if timeout(SHUTDOWN_GRACE, self.tasks.wait()).await.is_err() {
            tracing::warn!("some tasks did not stop in time");
        }
        self.store.clone().close().await;
    }
}

fn api_server_config(
    settings: &ControlPlaneSettings,
    state: &NodeMembershipState,
    options: &ControlPlaneOptions,
    ca_certificates: watch::Receiver<String>,
) -> Result<apiserver::ApiServerConfig> {
    Ok(apiserver::ApiServerConfig {
        service_cidrs: state.settings.service_cidrs(),
        port: settings.api_port,
        git_version: KUBERNETES_VERSION.to_owned(),
        issuer: format!("https://kubernetes.default.svc.{}", state.settings.domain),
        ca_certificates,
        static_tokens: options.static_tokens.clone(),
        disabled_admission_plugins: options.disabled_admission_plugins.clone(),
        audit: settings.audit.open_logger()?,
        ..apiserver::ApiServerConfig::default()
    })
}

/// Spawns tasks that end when the node or control plane shuts down.
pub struct TaskSpawner<'a> {
    pub tasks: &'a TaskTracker,
    /// Stops the tasks.
    pub shutdown: &'a CancellationToken,
    pub faults: &'a FaultRegistry,
}

impl TaskSpawner<'_> {
    /// Runs a task until it ends or is stopped by the shutdown.
    pub fn spawn_until_shutdown(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (shutdown, span) = (self.shutdown.clone(), task_span(&task));
        // Without the box, the program would contain Tokio's code for tasks once for each task.
        let task: BoxFuture<'static, ()> = Box::pin(task);
        let run = async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        };
        self.tasks.spawn(run.instrument(span));
    }

    /// Runs a component that should never end, and restarts it when it does.
    pub fn spawn_with_restart<F, E>(
        &self,
        name: &'static str,
        mut start: impl FnMut(CancellationToken) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: std::fmt::Display + Send + 'static,
    {
        let (shutdown, faults) = (self.shutdown.clone(), self.faults.clone());
        let run = async move {
            while !shutdown.is_cancelled() {
                let mut component = Box::pin(start(shutdown.clone()));
                let result = match timeout(COMPONENT_RECOVERY_TIME, &mut component).await {
                    Ok(result) => result,
                    Err(_) => {
                        faults.clear(name);
                        component.await
                    }
                };
                if shutdown.is_cancelled() {
                    return;
                }
                let error = result.err().map(|error| format!("{error:#}"));
                tracing::error!(component = %name, error, "component stopped unexpectedly, restarting it");
                let reason = error.as_deref().unwrap_or("no error");
                let message = format!("the component {name} has stopped ({reason})");
                faults.record(NodeFault::with_log_remedy(name, FaultImpact::Pods, message));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        self.tasks.spawn(run.instrument(tracing::trace_span!("task", future = name)));
    }
}

/// Lets another runtime wait for the connections of a listener.
fn move_to_runtime(listener: TcpListener, runtime: &tokio::runtime::Handle) -> std::io::Result<TcpListener> {
    let listener = listener.into_std()?;
    let _context = runtime.enter();
    TcpListener::from_std(listener)
}

/// Elects the only member of a new cluster and writes the first records to the store.
async fn bootstrap_store(
    store: &Store,
    keys: &ClusterKeys,
    state: &NodeMembershipState,
    bootstrap: &ClusterBootstrap,
) -> Result<()> {
    store.bootstrap().await.context("cannot create the cluster's state")?;
    let mut status = store.status();
    timeout(FIRST_ELECTION_TIMEOUT, status.wait_for(|s| s.leading))
        .await
        .context("the first election took too long")??;
    // The secrets are encrypted from the first transaction on.
    let storage_keys = keys.storage_keys.clone();
    let storage_key = sys::run_blocking(move || storage_keys.add_random()).await?;
    keys.kv.activate_key(&storage_key).await.context("cannot write the first record of the cluster")?;
    let json = |value: serde_json::Result<Vec<u8>>| value.map(Bytes::from);
    let write = |key: String, value| KvWrite { key, precondition: Precondition::Absent, value: Some(value) };
    let mut writes = vec![
        write(
            CA_KEY.to_owned(),
            json(serde_json::to_vec(bootstrap.certificate_authority.certificate_and_key()))?,
        ),
        write(
            CLUSTER_SETTINGS_KEY.to_owned(),
            json(serde_json::to_vec(&(&state.cluster_id, &state.settings)))?,
        ),
        write(format!("{MEMBER_KEY_PREFIX}{}", state.member.name), json(serde_json::to_vec(&state.member))?),
    ];
    if let Some(token) = &bootstrap.baked_join_token {
        writes.push(join_tokens::join_token_write(token, None)?);
    }
    keys.kv.commit(Txn { writes }).await.context("cannot write the first records of the cluster")?;
    Ok(())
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
