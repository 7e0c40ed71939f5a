//! The kubelet: runs the pods that are bound to this node as containers, and reports their status to the API.
//!
//! A watch of this node's pods (`pod::watch`) feeds one `pod::worker` per pod, and so do the files of `static_pods`.
//! Each worker owns a state machine without I/O (`state_machine`), which turns events into actions; the worker
//! carries them out with the [`runtime::ContainerRuntime`] and the [`PodNetwork`]. `pod::status` derives the pod's
//! status from the state machine, and `status_manager` writes it to the API and retries until it succeeds.
//! `node::status` maintains the Node object and its Lease; `eviction` evicts pods when the node runs out of resources;
//! `node::shutdown` stops them before a reboot; `server` serves logs, exec, attach, port-forward and `metrics`. The crates
//! `csi` and `devices` talk to plugins.
//!
//! To recover from a power loss or a restart, the kubelet relies only on the runtime, the volumes'
//! directories and the API. It finds running containers by their labels and continues to manage them, and it
//! reports the exit codes of containers that exited meanwhile. It removes pods that the API no longer has,
//! but only after it has received a complete list. While the API is unavailable, containers keep running and
//! restart according to their policy.

mod container;
mod error_message;
mod eviction;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod metrics;
mod node;
mod pod;
mod server;
mod state_machine;
mod static_pods;
#[cfg(test)]
mod testing;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::ApiClient;
use api_client::watch::WatchHealth;
pub use container::resource_limits::PODS_CGROUP;
pub use devices::{BuiltinDeviceKind, DeviceSettings, NamedDevice};
use error_message::ErrorMessage;
pub use eviction::image_commands::{ImageCommandError, NodeImages};
pub use eviction::{EvictionConfig, EvictionSettings, EvictionSettingsError, EvictionSignal};
use k8s_openapi::api::core::v1::{Pod, Taint};
pub use metrics::workload_usage::{MountedClaimName, PodDiskIo};
pub use node::allocatable::{ReservedConfig, ReservedSettings, ReservedSettingsError};
pub use node::plugins::clean_up_kubelet_directory;
pub use node::shutdown::NodeShutdown;
pub use node::status::{NodeRegistration, SelfTestFailure};
pub use pod::logs::LogDirectories;
pub use pod::recovery::remove_all_containers;
pub use pod::security::DEFAULT_ALLOWED_UNSAFE_SYSCTLS;
pub use pod::source::is_static_pod_uid;
pub use server::ClientUser;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
pub use volumes::exposed_mounts::remove_exposed_mounts;
pub use volumes::running_mounts::RunningMount;

pub const DEFAULT_KUBELET_DIR: &str = "/var/lib/kubelet";
/// Upstream's default.
pub const DEFAULT_MAX_PODS: usize = 110;
/// Far more than services need, and low enough that a node with 512 MB survives a fork bomb.
pub const DEFAULT_POD_PIDS_LIMIT: u64 = 1024;
/// The limit that containers have on k3s.
pub const DEFAULT_POD_OPEN_FILES_LIMIT: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub struct KubeletConfig {
    pub node_name: String,
    pub hostname: String,
    /// The records of local volumes name the node and its cluster.
    pub volume_identity: local_volumes::NodeIdentity,
    /// The node's IP addresses. The first one is its main address.
    pub addresses: Vec<IpAddr>,
    /// The node's address of the other IP version, which can change at any time.
    pub secondary_address: watch::Receiver<Option<IpAddr>>,
    /// The directory of files that define static pods. `None` means that there are none.
    pub static_pod_path: Option<PathBuf>,
    /// Gets the files of static pods that cannot be used.
    pub object_faults: problem_kinds::FaultRegistry,
    /// Holds a directory `pods/<uid>` with the volumes and files of each pod.
    pub state_dir: PathBuf,
    /// Has the sockets of plugins, the mounts of volumes, and seccomp profiles. Manifests expect upstream's path.
    pub kubelet_dir: PathBuf,
    pub devices: DeviceSettings,
    /// The parent of the cgroups of all pods, as in the runtime's configuration. Its memory and PID limits are
    /// those of the node.
    pub cgroup_root: String,
    pub log_directories: LogDirectories,
    /// The IP address of the cluster's DNS service.
    pub cluster_dns: Ipv4Addr,
    pub cluster_domain: String,
    pub max_pods: usize,
    /// The most processes and threads that one pod may have. `None` and 0 mean no limit.
    pub pod_pids_limit: Option<u64>,
    /// The soft limit of open files of each process in a container.
    pub pod_open_files_limit: u64,
    /// Whether pods can use the node's swap. `None` allows it if all swap is compressed memory.
    pub pod_swap: Option<bool>,
    /// The sysctls that pods may set besides the safe ones: names, and prefixes that end with `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// What the system and the agent need.
    pub reserved: ReservedConfig,
    pub node_labels: BTreeMap<String, String>,
    /// Set when the Node object is created, and not changed afterwards.
    pub register_with_taints: Vec<Taint>,
    pub kubernetes_version: String,
    /// The port that [`Kubelet::router`] is served on.
    pub port: u16,
    pub lease_renew_interval: Duration,
    pub lease_duration: Duration,
    /// Returns the node's DNS configuration in the format of resolv.conf(5). Pods inherit it according to
    /// their `dnsPolicy`.
    pub read_node_resolv_conf: fn() -> String,
    /// Whether the kubelet may mount file systems: tmpfs for secrets and bind mounts for subPaths. Only tests
    /// run without mounts, and then also without plugins.
    pub can_mount: bool,
    pub eviction: EvictionConfig,
    /// Tells which of the node's API watches have stalled. The node is not Ready while a watch is stalled.
    pub watch_health: WatchHealth,
    pub certificate_expiry: watch::Receiver<CertificateExpiry>,
}

/// When the node's certificates expire, in seconds since the epoch. `None` if that is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CertificateExpiry {
    /// The certificate with which the node authenticates to the API.
    pub client: Option<i64>,
    /// The certificate of the kubelet's port.
    pub server: Option<i64>,
}

/// Returns the cgroup whose memory may be compressed with this value of [`KubeletConfig::pod_swap`].
pub fn compressible_cgroup(pod_swap: Option<bool>) -> Option<&'static str> {
    pod_swap.unwrap_or(true).then_some(PODS_CGROUP)
}

/// Returns `None` unless this node compresses the memory of pods now. Blocks.
pub fn detect_memory_compressor(
    pod_swap: Option<bool>,
    cgroup_root: &str,
) -> Option<runtime::MemoryCompressor> {
    runtime::MemoryCompressor::detect(cgroup_root, compressible_cgroup(pod_swap)?)
}

impl KubeletConfig {
    /// The runtime unpacks images here. The directory can be on a file system of its own.
    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.state_dir.join("layers")
    }

    pub(crate) fn detect_memory_compressor(&self) -> Option<runtime::MemoryCompressor> {
        detect_memory_compressor(self.pod_swap, &self.cgroup_root)
    }

    /// With `pod_swap = true`, the owner has allowed the kernel to swap without a limit.
    pub(crate) fn adapts_limits_to_compression(&self) -> bool {
        self.pod_swap.is_none()
    }

    /// All current addresses of the node, its main address first.
    pub(crate) fn current_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = self.addresses.clone();
        addresses.extend(self.secondary_address.borrow().filter(|address| !self.addresses.contains(address)));
        addresses
    }
}

impl Default for KubeletConfig {
    fn default() -> KubeletConfig {
        KubeletConfig {
            node_name: "localhost".to_owned(),
            hostname: "localhost".to_owned(),
            volume_identity: local_volumes::NodeIdentity::default(),
            addresses: Vec::new(),
            secondary_address: watch::channel(None).1,
            static_pod_path: None,
            object_faults: problem_kinds::FaultRegistry::default(),
            state_dir: PathBuf::from("/var/lib/bramble"),
            kubelet_dir: PathBuf::from(DEFAULT_KUBELET_DIR),
            devices: DeviceSettings::default(),
            cgroup_root: "/bramble".to_owned(),
            log_directories: LogDirectories::default(),
            cluster_dns: Ipv4Addr::new(10, 0, 0, 10),
            cluster_domain: "cluster.local".to_owned(),
            max_pods: DEFAULT_MAX_PODS,
            pod_pids_limit: Some(DEFAULT_POD_PIDS_LIMIT),
            pod_open_files_limit: DEFAULT_POD_OPEN_FILES_LIMIT,
            pod_swap: Some(false),
            allowed_unsafe_sysctls: DEFAULT_ALLOWED_UNSAFE_SYSCTLS.map(String::from).into(),
            reserved: ReservedConfig::default(),
            node_labels: BTreeMap::new(),
            register_with_taints: Vec::new(),
            kubernetes_version: "v1.36.0+bramble".to_owned(),
            port: 10250,
            lease_renew_interval: Duration::from_secs(3),
            lease_duration: Duration::from_secs(10),
            read_node_resolv_conf: || std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(),
            can_mount: true,
            eviction: EvictionConfig::disabled(),
            watch_health: WatchHealth::default(),
            certificate_expiry: watch::channel(CertificateExpiry::default()).1,
        }
    }
}

/// An error of a [`PodNetwork`]. Users see its text and that of its sources.
pub type PodNetworkError = Box<dyn std::error::Error + Send + Sync>;

/// Connects pods to the cluster's network.
#[async_trait::async_trait]
pub trait PodNetwork: Send + Sync + 'static {
    /// Reserves the addresses in the statuses of pods, by UID, before the first of these pods is connected. If another pod got
    /// such an address after a reboot, it would receive the requests for the former owner until all nodes know the change.
    fn reserve_previous_addresses(&self, _addresses: BTreeMap<String, Ipv4Addr>) {}
    /// Connects a pod's network namespace and returns the pod's IP addresses, its main address first. It returns
    /// the same addresses for a pod that is connected already. A pod that `can_route` may send from other addresses.
    async fn attach(
        &self,
        pod_uid: &str,
        netns: &Path,
        can_route: bool,
    ) -> Result<Vec<IpAddr>, PodNetworkError>;
    /// Disconnects a pod and frees its IP addresses. Does nothing if the pod is not connected.
    async fn detach(&self, pod_uid: &str) -> Result<(), PodNetworkError>;
    /// The UIDs of the connected pods.
    async fn attached_pods(&self) -> Vec<String>;
}

#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    #[error("cannot set up the kubelet's directory {path}")]
    DirectorySetup {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

fn create_directories(config: &KubeletConfig) -> Result<(), KubeletError> {
    let path = config.state_dir.join("pods");
    std::fs::create_dir_all(&path).map_err(|source| KubeletError::DirectorySetup { path, source })?;
    let logs = &config.log_directories;
    logs.create_directories(&config.state_dir)
        .map_err(|source| KubeletError::DirectorySetup { path: logs.pod_logs_dir.clone(), source })
}

pub struct Kubelet {
    pub(crate) node: Arc<node::local_node::LocalNode>,
    readiness: watch::Sender<Result<(), ErrorMessage>>,
    self_test_failure: watch::Sender<Option<SelfTestFailure>>,
    /// Outlives [`Kubelet::run`], which is repeated after a failure.
    registration: watch::Sender<NodeRegistration>,
}

impl Kubelet {
    /// Creates a kubelet. It reports the node as not ready until [`Kubelet::set_ready`] is called.
    pub fn new(
        config: KubeletConfig,
        client: ApiClient,
        runtime: Arc<dyn runtime::ContainerRuntime>,
        network: Arc<dyn PodNetwork>,
    ) -> Arc<Kubelet> {
        let node = Arc::new(node::local_node::LocalNode::new(config, client, runtime, network));
        let readiness = watch::Sender::new(Err("the pod network is not up yet".into()));
        Arc::new(Kubelet {
            node,
            readiness,
            self_test_failure: watch::Sender::default(),
            registration: watch::Sender::default(),
        })
    }

    /// Sets whether the node can run pods. The text of an error is shown in the Node's Ready condition.
    pub fn set_ready(&self, readiness: Result<(), PodNetworkError>) {
        let readiness = readiness.map_err(|error| ErrorMessage::new(&*error));
        self.readiness.send_if_modified(|current| {
            let is_changed = *current != readiness;
            *current = readiness;
            is_changed
        });
    }

    /// Sets the Node's condition that makes the leader keep pods off this node.
    pub fn set_self_test_failure(&self, failure: Option<SelfTestFailure>) {
        self.self_test_failure.send_replace(failure);
    }

    /// Terminates all pods within their grace periods, and rejects new pods. Static pods and those of DaemonSets come
    /// last, and only after all CSI volumes are unmounted, because drivers are among them.
    pub async fn stop_pods(&self) {
        self.node.set_shutting_down(true);
        let csi_pods = self.node.csi.pod_uids();
        let has_csi_volume = |pod: &Pod| pod.metadata.uid.as_ref().is_some_and(|uid| csi_pods.contains(uid));
        self.terminate_pods(|pod| !pod::priority::is_node_service(pod) || has_csi_volume(pod)).await;
        self.node.csi.wait_until_all_unmounted().await;
        self.terminate_pods(|_| true).await;
    }

    async fn terminate_pods(&self, is_selected: impl Fn(&Pod) -> bool) {
        const NODE_SHUTDOWN_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
        let pods = self.node.active_pods().into_iter().filter(|pod| is_selected(pod));
        let uids: Vec<String> = pods.filter_map(|pod| pod.metadata.uid.clone()).collect();
        for uid in &uids {
            if pod::source::is_static_pod_uid(uid) {
                self.node.stop_static_pod(uid);
                continue;
            }
            let (reason, message) = ("Terminated".into(), NODE_SHUTDOWN_MESSAGE.to_owned());
            self.node.fail_pod(
                uid,
                state_machine::types::PodFailure {
                    reason,
                    message,
                    disruption_message: Some(NODE_SHUTDOWN_MESSAGE.into()),
                    ..state_machine::types::PodFailure::default()
                },
            );
        }
        self.node.wait_until_released(&uids).await;
    }

    /// The names of the CSI volumes that are or may be mounted.
    pub fn mounted_csi_volumes(&self) -> BTreeSet<String> {
        self.node.csi.mounted_volumes()
    }

    /// Accepts new pods again after [`Kubelet::stop_pods`].
    pub fn resume_pod_admission(&self) {
        self.node.set_shutting_down(false);
    }

    pub fn subscribe_to_registration(&self) -> watch::Receiver<NodeRegistration> {
        self.registration.subscribe()
    }

    pub fn local_volumes(&self) -> local_volumes::LocalVolumes {
        self.node.local_volumes.clone()
    }

    /// Without the service, a full disk loses neither default copies nor deleted volumes.
    pub fn use_copy_service(&self, service: &Arc<local_volumes::VolumeCopyService>) {
        *self.node.copy_service.lock() = Arc::downgrade(service);
    }

    /// Reads the CPU time and memory of the pods, as `/metrics/resource` reports them.
    pub async fn read_pod_counters(&self) -> Vec<machine_monitor::PodCounters> {
        metrics::workload_usage::read_pod_counters(&self.node).await
    }

    pub fn workload_monitor(&self) -> &machine_monitor::WorkloadMonitor {
        &self.node.workloads
    }

    pub async fn read_pod_disk_io(&self) -> Vec<PodDiskIo> {
        metrics::workload_usage::read_pod_disk_io(&self.node).await
    }

    /// Returns the last known usage of the mounted claims, as `/metrics` reports it.
    pub async fn read_claim_usage(&self) -> BTreeMap<MountedClaimName, csi::VolumeUsage> {
        metrics::workload_usage::read_claim_usage(&self.node).await
    }

    /// Returns a path for each claim of an active pod. For a mounted local volume, it is a link to the volume's directory.
    pub fn list_claim_links(&self) -> BTreeMap<MountedClaimName, PathBuf> {
        let mut links = BTreeMap::new();
        for pod in self.active_pods() {
            for (name, link) in volumes::usage::list_claim_links(&self.node, &pod) {
                let namespace = pod.metadata.namespace.clone().unwrap_or_default();
                links.insert(MountedClaimName { namespace, name }, link);
            }
        }
        links
    }

    pub async fn list_running_mounts(&self) -> Vec<RunningMount> {
        volumes::running_mounts::list_running_mounts(&self.node).await
    }

    /// Returns the ID of one running process for each pod, by the pod's UID.
    pub async fn list_pod_processes(&self) -> BTreeMap<String, u32> {
        use container::spec::label::POD_UID_LABEL;
        let containers = self.node.runtime.list_containers().await;
        let running = containers.iter().filter(|container| container.exit.is_none());
        running.filter_map(|running| running.labels.get(POD_UID_LABEL).cloned().zip(running.pid)).collect()
    }

    /// The cgroups that contain those of pods.
    pub fn pod_cgroup_parents(&self) -> Vec<String> {
        use container::resource_limits::{BEST_EFFORT_CGROUP, BURSTABLE_CGROUP};
        let root = self.node.config.cgroup_root.trim_end_matches('/');
        [PODS_CGROUP, BURSTABLE_CGROUP, BEST_EFFORT_CGROUP].map(|parent| format!("{root}{parent}")).into()
    }

    /// All pods of this node that the kubelet knows.
    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.node.pods()
    }

    /// The admitted pods whose containers have not all ended.
    pub fn active_pods(&self) -> Vec<Arc<Pod>> {
        self.node.active_pods()
    }

    /// Runs until `shutdown` is cancelled. The containers keep running afterwards.
    pub async fn run(self: Arc<Self>, shutdown: CancellationToken) -> Result<(), KubeletError> {
        let config = self.node.config.clone();
        sys::run_blocking(move || create_directories(&config)).await?;
        if self.node.config.can_mount {
            node::overcommit::allow_memory_overcommit();
            self.node.csi.recover_mounts().await;
            self.node.devices.recover_devices().await;
        }
        let _storage = disk_space::register_storage(self.node.clone());
        let (lease_owner, current_lease_owner) = watch::channel(None);
        let node_status_updater = node::status::NodeStatusUpdater {
            config: self.node.config.clone(),
            client: self.node.client.clone(),
            ready: self.readiness.subscribe(),
            self_test_failure: self.self_test_failure.subscribe(),
            runtime: self.node.runtime.clone(),
            pressure: self.node.pressure.subscribe(),
            csi: self.node.csi.clone(),
            volumes_in_use: self.node.csi.volumes_in_use(),
            device_capacity: self.node.devices.capacity(),
            lease_owner,
            registration: self.registration.clone(),
        };
        let heartbeat = node::status::run_lease_heartbeat(
            self.node.config.clone(),
            self.node.client.clone(),
            current_lease_owner,
            shutdown.clone(),
        );
        let config = self.node.config.clone();
        tokio::join!(
            node_status_updater.run(shutdown.clone()),
            heartbeat,
            eviction::image_gc::run_image_gc(self.node.clone(), shutdown.clone()),
            shutdown.run_until_cancelled(eviction::ephemeral_storage::evict_stopped_writers(&self.node)),
            eviction::run_eviction_managers(
                &self.node,
                &self.node.config.eviction,
                move |group| eviction::read_signals(&config, group),
                shutdown.clone(),
            ),
            node::stats::run_cpu_sampling(
                &*self.node.runtime,
                &self.node.cpu_usage_history,
                shutdown.clone()
            ),
            node::pod_cgroups::limit_all_pods(&self.node, shutdown.clone()),
            node::pod_cgroups::release_cpu_shares(&self.node, shutdown.clone()),
            eviction::ephemeral_storage::enforce_storage_limits(&self.node, shutdown.clone()),
            shutdown.run_until_cancelled(node::plugins::run_plugins(&self.node)),
            pod::watch::run_pods(self.node.clone(), shutdown.clone()),
        );
        Ok(())
    }

    /// Serves logs, exec, attach, port-forward and statistics. The caller must authenticate and authorize the
    /// client, and can name it in the request's extensions as [`ClientUser`].
    pub fn router(self: &Arc<Self>) -> axum::Router {
        server::create_api_router(self.node.clone())
    }
}
