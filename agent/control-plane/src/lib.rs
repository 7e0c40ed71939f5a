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
mod start;
pub mod state;

use std::sync::Arc;
use std::time::Duration;

use agent_socket::KeyCommand;
use anyhow::{Result, ensure};
use axum::body::Body;
use certificate_rules::SiteSnapshot;
use cluster::member_roster::MemberRoster;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use cluster::pki;
use futures::future::BoxFuture;
use http::Request;
use http_body_util::BodyExt;
use problem_kinds::{FaultRegistry, NodeFault};
use store::Store;
use sys::task_span;
use tcp_connections::ConnectionLimiter;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::keys::administrator_access::AdministratorAccess;
use crate::keys::cluster_keys::ClusterKeys;
use crate::keys::commands;
use crate::keys::node_tls::NodeTls;
use crate::leader::transfer::{LeadershipTransfer, REQUEST_DRAIN_TIMEOUT};
pub use crate::membership::new_cluster::ClusterBootstrap;
use crate::membership::range_client::RangeClient;
use crate::options::ControlPlaneOptions;
use crate::peers::member_client::MemberClient;
use crate::peers::member_stream::MemberStreamHandlers;
use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};
use crate::peers::node_stream::LeaderDialer;
use crate::recovery::state_backup::StateExporter;
use crate::settings::ControlPlaneSettings;

/// The version that the API reports. Its behaviour and types are those of this Kubernetes version.
pub const KUBERNETES_VERSION: &str = concat!("v1.36.0+bramble.", env!("CARGO_PKG_VERSION"));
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
    /// The sites that ask for TLS. The snapshot is complete only while this node leads.
    pub sites: watch::Receiver<SiteSnapshot>,
    pub api_server: apiserver::ApiServer,
    pub roster: MemberRoster,
    /// Follows the heartbeats only while this node leads.
    pub node_health: health::node_health::NodeHealth,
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
    /// Spawns further tasks that stop with the control plane.
    pub fn task_spawner(&self) -> TaskSpawner<'_> {
        TaskSpawner { tasks: &self.tasks, shutdown: &self.shutdown, faults: &self.faults }
    }

    /// Creates API clients with the rights of an administrator.
    pub fn administrator_access(&self) -> AdministratorAccess {
        AdministratorAccess {
            client: self.client.clone(),
            cluster_keys: self.cluster_keys.clone(),
            tls: self.tls.clone(),
        }
    }

    pub fn range_client(&self) -> RangeClient {
        RangeClient { client: self.client.clone(), store: self.store.clone(), roster: self.roster.clone() }
    }

    /// Executes a command for an administrator on the leader. Returns lines for the user.
    pub async fn run_key_command(&self, command: KeyCommand) -> Result<Vec<String>> {
        let status = self.store.status();
        let is_leading = status.borrow().leading;
        if is_leading {
            return commands::execute(&self.cluster_keys, &self.api_server, status, command).await;
        }
        let (trusted_cas, administrator) = self.administrator_access().sign_or_request_certificate().await?;
        let client =
            self.client.for_administrator(pki::tls_client_config(&trusted_cas, &administrator, &[b"h2"])?);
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
                faults.record(NodeFault::of_stopped_component(name, message));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        self.tasks.spawn(run.instrument(tracing::trace_span!("task", future = name)));
    }
}
