//! Kubernetes controllers: they bring the state of the cluster in line with the specifications of its
//! objects.
//!
//! They run only on the leader and use the API like any other client. Data flows in one direction:
//!
//! ```text
//!  list+watch of every kind ──▶ ClusterState (one owner) ──▶ keyed queue ──▶ reconcile (pure)
//!            ▲                        ▲                                          │ Vec<ApiWrite>
//!            └──── API server ◀───────┴───────────── responses ◀── executor ◀────┘
//! ```
//!
//! A reconcile is a pure function: it gets the [`ClusterState`](cache::cluster_state::ClusterState) and a key, and
//! returns [`ApiWrite`](framework::write::ApiWrite)s. The [`ControllerManager`](framework::runner::ControllerManager) executes them
//! and applies the *responses* to the cluster state before it reconciles the same key again. A controller
//! therefore always sees its own writes and never creates too many pods. Nothing is reconciled before every
//! typed kind has been listed once.
//!
//! The cache lags behind the API, and by a different amount for each kind. So a deletion has the cached version of
//! its object as a precondition, and follows a read of the objects that are the reason for it.
//!
//! Each module of a controller declares a [`Controller`]: the reconcile function, and the changes after which
//! it runs.
//!
//! Nothing is stored on disk. After a power failure or a change of the leader, all objects are listed again:
//! acknowledged writes are in the store, and all others are repeated. Timestamps of different nodes are never
//! compared: how long a node has been silent is measured with the local monotonic clock, from the last change
//! that this process saw.

mod access;
mod cache;
mod cleanup;
mod extensions;
mod framework;
mod nodes;
mod prediction;
mod services;
mod storage;
#[cfg(test)]
mod testing;
mod workloads;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

// The controllers use these modules as `crate::pod` and `crate::selector`.
use api_client::ResourceApi;
use api_client::watch::{ListWatch, SharedWatch};
use api_client::{ApiClient, pod, selector};
use framework::controller::Controller;
use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::Pod;
use problem_kinds::FaultRegistry;
use tokio_util::sync::CancellationToken;

pub use cache::cluster_state::CachedVersions;
pub use framework::queue_metrics::WorkQueueMetrics;
pub use prediction::{PredictedEffect, PredictedProblem, predict_problems};

/// All controllers. If a change concerns several of them, they run in this order.
static CONTROLLERS: &[&Controller] = &[
    &workloads::deployment::DEPLOYMENT_CONTROLLER,
    &workloads::replica_set::REPLICA_SET_CONTROLLER,
    &workloads::replica_set::REPLICATION_CONTROLLER_CONTROLLER,
    &workloads::daemon_set::DAEMON_SET_CONTROLLER,
    &workloads::stateful_set::STATEFUL_SET_CONTROLLER,
    &workloads::cron_job::CRON_JOB_CONTROLLER,
    &workloads::job::JOB_CONTROLLER,
    &workloads::job::ORPHANED_JOB_POD_CONTROLLER,
    &services::endpoints::ENDPOINTS_CONTROLLER,
    &services::endpoint_slices::ENDPOINT_SLICE_CONTROLLER,
    &services::load_balancer::SERVICE_LOAD_BALANCER_CONTROLLER,
    &cleanup::namespace::NAMESPACE_CONTROLLER,
    &storage::volumes::PERSISTENT_VOLUME_CLAIM_CONTROLLER,
    &storage::volumes::PERSISTENT_VOLUME_CONTROLLER,
    &storage::volumes::copies::VOLUME_COPY_CONTROLLER,
    &storage::attachments::ATTACH_DETACH_CONTROLLER,
    &storage::ephemeral_volumes::EPHEMERAL_VOLUME_CONTROLLER,
    &workloads::disruption::DISRUPTION_CONTROLLER,
    &workloads::disruption::STALE_DISRUPTION_TARGET_CONTROLLER,
    &workloads::replica_spread::REPLICA_SPREAD_CONTROLLER,
    &access::resource_quota::RESOURCE_QUOTA_CONTROLLER,
    &access::namespace_defaults::NAMESPACE_DEFAULTS_CONTROLLER,
    &access::service_account_tokens::SERVICE_ACCOUNT_TOKEN_CONTROLLER,
    &access::cluster_role_aggregation::CLUSTER_ROLE_AGGREGATION_CONTROLLER,
    &extensions::api_service_availability::API_SERVICE_AVAILABILITY_CONTROLLER,
    &extensions::crd_registration::CRD_REGISTRATION_CONTROLLER,
    &extensions::crd_finalizer::CRD_FINALIZER_CONTROLLER,
    &extensions::helm_chart::HELM_CHART_CONTROLLER,
    &cleanup::garbage_collector::GARBAGE_COLLECTOR,
    &nodes::lifecycle::NODE_LIFECYCLE_CONTROLLER,
    &nodes::ipam::NODE_IPAM_CONTROLLER,
    &cleanup::podgc::POD_GC_CONTROLLER,
    &cleanup::podgc::FINISHED_POD_GC_CONTROLLER,
    &cleanup::podgc::EVENT_TTL_CONTROLLER,
];

/// The controllers that complete the API itself, such as the removal of deleted custom resource definitions. Users
/// rely on them even if no other controllers run.
static API_CONTROLLERS: &[&Controller] = &[
    &access::service_account_tokens::SERVICE_ACCOUNT_TOKEN_CONTROLLER,
    &access::cluster_role_aggregation::CLUSTER_ROLE_AGGREGATION_CONTROLLER,
    &extensions::api_service_availability::API_SERVICE_AVAILABILITY_CONTROLLER,
    &extensions::crd_registration::CRD_REGISTRATION_CONTROLLER,
    &extensions::crd_finalizer::CRD_FINALIZER_CONTROLLER,
];

/// A TCP port on which the nodes themselves listen, so that no load balancer can use it.
#[derive(Clone, Copy, Debug)]
pub struct ReservedPort {
    pub port: u16,
    /// What uses the port, as shown to users.
    pub holder: &'static str,
}

impl ReservedPort {
    /// The ports that are in use on every node.
    pub fn of_all_nodes(api_port: u16, kubelet_port: u16, status_port: u16) -> Vec<Self> {
        let status_page = "the nodes' status page (status_port in /etc/bramble/config.toml moves it)";
        let ports = [
            (22, "SSH"),
            (api_port, "the Kubernetes API"),
            (kubelet_port, "the kubelet"),
            (status_port, status_page),
        ];
        ports.map(|(port, holder)| Self { port, holder }).into()
    }
}

/// Selects nodes by their names.
#[derive(Clone)]
pub struct NodePredicate(pub Arc<dyn Fn(&str) -> bool + Send + Sync>);

impl std::fmt::Debug for NodePredicate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("NodePredicate")
    }
}

#[derive(Clone, Debug)]
pub struct ControllerManagerConfig {
    /// Run only the controllers that complete the API itself.
    pub only_api_controllers: bool,
    /// A node is NotReady when its lease has not changed for this long.
    pub node_monitor_grace: Duration,
    /// Pods that another node can take are evicted from a NotReady node after this long.
    pub pod_eviction_timeout: Duration,
    /// The networks from which every node gets addresses for its pods, one for each IP family. The first one is IPv4.
    pub cluster_cidrs: Vec<IpNet>,
    /// Events are deleted this long after their last change.
    pub event_ttl: Duration,
    /// The port on which every node serves the API, for the endpoints of the service `kubernetes`.
    pub api_port: u16,
    pub reserved_ports: Vec<ReservedPort>,
    /// Whether services of type LoadBalancer get the addresses of the nodes.
    pub load_balancer: bool,
    /// Endpoints of the service `kubernetes` while there are no nodes.
    pub api_addresses: Vec<IpAddr>,
    /// The cluster's CA certificate in PEM format. Every namespace gets it in the ConfigMap
    /// `kube-root-ca.crt`.
    pub ca_pem: String,
    /// If there are more finished pods than this, the oldest are deleted.
    pub terminated_pod_limit: usize,
    /// Whether a node joined with `--no-vote`. The Node object cannot tell, because the node itself writes it.
    pub joined_without_vote: NodePredicate,
    pub volume_defaults: resources::rules::storage::VolumeDefaults,
    /// Receives the measurements of the work queue.
    pub metrics: Arc<WorkQueueMetrics>,
    /// Receives the faults that reconciles find.
    pub faults: FaultRegistry,
    /// Receives the content of the cache after each change, for tests that compare it with the API. This is slow.
    pub cache_observer: Option<tokio::sync::watch::Sender<CachedVersions>>,
}

impl ControllerManagerConfig {
    /// Returns the defaults. The timeouts of nodes are the same as in the version of 2016.
    pub fn new(cluster_cidr: Ipv4Net, api_port: u16) -> Self {
        Self {
            only_api_controllers: false,
            node_monitor_grace: Duration::from_secs(10),
            pod_eviction_timeout: Duration::from_secs(5),
            cluster_cidrs: vec![cluster_cidr.into()],
            event_ttl: Duration::from_secs(3600),
            api_port,
            // A load balancer on the SSH port would lock users out.
            reserved_ports: vec![
                ReservedPort { port: 22, holder: "SSH" },
                ReservedPort { port: api_port, holder: "the Kubernetes API" },
            ],
            load_balancer: true,
            api_addresses: Vec::new(),
            ca_pem: String::new(),
            terminated_pod_limit: 500,
            joined_without_vote: NodePredicate(Arc::new(|_| false)),
            volume_defaults: Default::default(),
            metrics: Arc::default(),
            faults: FaultRegistry::default(),
            cache_observer: None,
        }
    }
}

/// Why the controllers cannot start. A failure of the API is not an error: they retry.
#[derive(Debug, thiserror::Error)]
pub enum ControllerManagerError {
    #[error("cluster CIDR {0} is smaller than the /{1} that each node needs: choose a larger network")]
    ClusterCidrTooSmall(IpNet, u8),
}

/// Watches all pods for the controllers and the scheduler. They share them, because pods are most of what they cache.
pub fn watch_pods<const READERS: usize>(client: ApiClient) -> [SharedWatch<Pod>; READERS] {
    SharedWatch::start(ListWatch::new(ResourceApi::all(client)).with_transform(resources::trim_pod_for_cache))
}

/// Runs the controllers until `shutdown` is cancelled.
pub async fn run(
    config: ControllerManagerConfig,
    client: ApiClient,
    pods: SharedWatch<Pod>,
    shutdown: CancellationToken,
) -> Result<(), ControllerManagerError> {
    for cluster_cidr in &config.cluster_cidrs {
        let prefix_length = nodes::ipam::node_prefix_length(cluster_cidr);
        if cluster_cidr.prefix_len() > prefix_length {
            return Err(ControllerManagerError::ClusterCidrTooSmall(*cluster_cidr, prefix_length));
        }
    }
    if config.only_api_controllers {
        framework::runner::ControllerManager::new(API_CONTROLLERS, config, client).run(pods, shutdown).await;
        return Ok(());
    }
    let manager = framework::runner::ControllerManager::new(CONTROLLERS, config, client.clone());
    tokio::select! {
        () = manager.run(pods, shutdown) => {}
        () = workloads::autoscaler::run_autoscaler(client) => {}
    }
    Ok(())
}
