//! Maintains this node's Node object and its Lease.
//!
//! The Node's status is written when it changes, and at least every five minutes. The heartbeat is the Lease
//! alone, because the API servers keep Leases only in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::node::{DISK_FAILED_REASON, SELF_TEST_FAILED_CONDITION};
use api_client::{ApiClient, ApiError, ResourceApi};
use csi::CsiManager;
use devices::{DeviceCapacity, DeviceCounts};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{
    ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
    NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, NodeSystemInfo,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference, Time};
use kube_core::Resource;
use kube_core::params::Patch;
use resources::values::quantity::ResourceQuantity;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::KubeletConfig;
use crate::error_message::ErrorMessage;
use crate::node::allocatable;
use crate::node::machine_info::MachineInfo;
use crate::node::pressure::{NodePressure, PressureCondition};

const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";
/// How often an unchanged status is written. Upstream uses five minutes, but each write reaches the cards of all
/// nodes, and the Lease is the heartbeat.
const NODE_STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(3600);
/// How often the status is computed. It is written only if it has changed.
const NODE_STATUS_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// The first delays are short, because the first update after a boot fails until the leader is elected.
const RETRY_BACKOFF: sys::Backoff = sys::Backoff::new(Duration::from_millis(200), Duration::from_secs(2));
/// A node is not ready once one of its watches has failed for this long while the API server responded to
/// other requests.
const WATCH_STALL_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_REPORTED_IMAGES: usize = 50;

type ResourceList = BTreeMap<String, Quantity>;

/// Whether the API has this node's Node object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeRegistration {
    /// The kubelet has not seen the object yet, and creates it if it is missing.
    #[default]
    Pending,
    Registered,
    /// As upstream, the kubelet does not create the object again. The new one would not be cordoned, and would get pods
    /// just before the user switches the drained node off.
    Deleted,
}

/// Why a node cannot start any pod. The text is the cause.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub enum SelfTestFailure {
    Disk(String),
    PodStart(String),
}

/// Keeps the Node object in the API up to date.
pub struct NodeStatusUpdater {
    pub config: Arc<KubeletConfig>,
    pub client: ApiClient,
    /// Whether the network and the runtime work, or why not.
    pub ready: watch::Receiver<Result<(), ErrorMessage>>,
    pub self_test_failure: watch::Receiver<Option<SelfTestFailure>>,
    /// Provides the list of images in the Node's status.
    pub runtime: Arc<dyn runtime::ContainerRuntime>,
    pub pressure: watch::Receiver<NodePressure>,
    pub csi: Arc<CsiManager>,
    pub volumes_in_use: watch::Receiver<Vec<String>>,
    pub device_capacity: watch::Receiver<DeviceCapacity>,
    /// Receives the reference to the Node object, which owns the node's Lease.
    pub lease_owner: watch::Sender<Option<OwnerReference>>,
    pub registration: watch::Sender<NodeRegistration>,
}

impl NodeStatusUpdater {
    /// Creates the Node object at the start if it is missing, and updates it until shut down.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let api: ResourceApi<Node> = ResourceApi::all(self.client.clone());
        let mut last_report: Option<(NodeStatus, tokio::time::Instant)> = None;
        let (mut reachable_since, mut backoff) = (None, RETRY_BACKOFF);
        while !shutdown.is_cancelled() {
            let pause = match self.sync_node_status(&api, &mut last_report, &mut reachable_since).await {
                Ok(()) => {
                    backoff.reset();
                    NODE_STATUS_UPDATE_INTERVAL
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot update node status, retrying");
                    (last_report, reachable_since) = (None, None);
                    backoff.next_delay()
                }
            };
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
                result = self.ready.changed() => if result.is_err() { return },
                result = self.pressure.changed() => if result.is_err() { return },
                Ok(()) = self.self_test_failure.changed() => {}
                Ok(()) = self.volumes_in_use.changed() => {}
                Ok(()) = self.device_capacity.changed() => {}
            }
        }
    }

    async fn sync_node_status(
        &mut self,
        api: &ResourceApi<Node>,
        last_report: &mut Option<(NodeStatus, tokio::time::Instant)>,
        reachable_since: &mut Option<tokio::time::Instant>,
    ) -> Result<(), ApiError> {
        let is_registering = *self.registration.borrow() == NodeRegistration::Pending;
        let current_node = match api.get_opt(&self.config.node_name).await? {
            Some(node) => self.update_node_labels(api, node).await?,
            None if !is_registering => {
                // The heartbeat continues, so that the node stays a member and keeps its vote. The garbage collector
                // would delete a Lease that has the deleted owner.
                self.lease_owner.send_replace(None);
                self.set_registration(NodeRegistration::Deleted);
                return Ok(());
            }
            None => {
                let node = api.create(&self.initial_node()).await?;
                tracing::info!(node = self.config.node_name, "registered node");
                node
            }
        };
        self.set_registration(NodeRegistration::Registered);
        self.lease_owner.send_replace(current_node.owner_ref(&()));
        self.csi.observe_node(&current_node);
        let reachable_since = *reachable_since.get_or_insert_with(tokio::time::Instant::now);
        let stalled_watch =
            self.config.watch_health.describe_stalled_watch(reachable_since, WATCH_STALL_TIMEOUT);
        let readiness = match (self.ready.borrow_and_update().clone(), stalled_watch) {
            (Err(error), _) => Err(NotReady { reason: "KubeletNotReady", message: error.to_string() }),
            (Ok(()), Some(message)) => Err(NotReady { reason: "WatchStalled", message }),
            (Ok(()), None) => Ok(()),
        };
        let current_status = current_node.status.unwrap_or_default();
        let pressure = self.pressure.borrow_and_update().clone();
        let mut status = self.build_node_status(&current_status, &pressure, readiness).await;
        add_device_resources(&mut status, &self.device_capacity.borrow_and_update());
        add_advertised_resources(&mut status, &current_status);
        let withdrawn_resources = find_withdrawn_resources(&status, &current_status);
        status.volumes_in_use =
            Some(self.volumes_in_use.borrow_and_update().clone()).filter(|names| !names.is_empty());
        let is_recent =
            last_report.as_ref().is_some_and(|(_, time)| time.elapsed() < NODE_STATUS_REPORT_INTERVAL);
        let is_unchanged = withdrawn_resources.is_empty() && is_status_unchanged(&current_status, &status);
        if is_recent && is_unchanged {
            return Ok(());
        }
        let mut patch = serde_json::json!({ "status": status });
        // Null removes the list.
        patch["status"]["volumesInUse"] = serde_json::json!(status.volumes_in_use);
        for name in withdrawn_resources {
            patch["status"]["allocatable"][name] = serde_json::Value::Null;
        }
        // Lists of addresses are merged by type, but a dual-stack node has two addresses of the same type.
        if let Some(addresses) = patch["status"]["addresses"].as_array_mut() {
            addresses.push(serde_json::json!({"$patch": "replace"}));
        }
        api.patch_status(&self.config.node_name, &Patch::Strategic(patch)).await?;
        *last_report = Some((status, tokio::time::Instant::now()));
        Ok(())
    }

    fn set_registration(&self, registration: NodeRegistration) {
        self.registration
            .send_if_modified(|current| std::mem::replace(current, registration) != registration);
    }

    /// Sets the configured labels on an existing Node object, except those that a node must not change.
    async fn update_node_labels(&self, api: &ResourceApi<Node>, node: Node) -> Result<Node, ApiError> {
        let mut desired_labels = self.desired_labels();
        desired_labels.retain(|key, _| may_node_set_label(key));
        let current_labels = node.metadata.labels.clone().unwrap_or_default();
        if desired_labels.iter().all(|(key, value)| current_labels.get(key) == Some(value)) {
            return Ok(node);
        }
        let patch = serde_json::json!({"metadata": {"labels": desired_labels}});
        api.patch(&self.config.node_name, &Patch::Merge(patch)).await
    }

    fn desired_labels(&self) -> BTreeMap<String, String> {
        let mut labels = self.config.node_labels.clone();
        let required_labels = [
            ("kubernetes.io/hostname", self.config.node_name.as_str()),
            ("kubernetes.io/os", "linux"),
            ("kubernetes.io/arch", cpu_architecture()),
        ];
        for (key, value) in required_labels {
            labels.insert(key.to_owned(), value.to_owned());
        }
        labels
    }

    fn initial_node(&self) -> Node {
        let taints =
            (!self.config.register_with_taints.is_empty()).then(|| self.config.register_with_taints.clone());
        Node {
            metadata: ObjectMeta {
                name: Some(self.config.node_name.clone()),
                labels: Some(self.desired_labels()),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec { taints, ..NodeSpec::default() }),
            status: None,
        }
    }

    async fn build_node_status(
        &self,
        current_status: &NodeStatus,
        pressure: &NodePressure,
        readiness: Result<(), NotReady>,
    ) -> NodeStatus {
        let config = self.config.clone();
        let read_info = move || (MachineInfo::read(&config), read_node_system_info(&config));
        let (machine_info, system_info) = sys::run_blocking(read_info).await;
        let allocatable = self.config.node_allocatable(&machine_info);
        let internal_addresses = self.config.current_addresses().into_iter();
        let internal_addresses = internal_addresses.map(|ip| node_address("InternalIP", &ip.to_string()));
        let addresses = internal_addresses.chain([node_address("Hostname", &self.config.hostname)]).collect();
        let failure = self.self_test_failure.borrow().clone();
        let port = DaemonEndpoint { port: self.config.port.into() };
        NodeStatus {
            addresses: Some(addresses),
            allocatable: Some(allocatable.to_resource_list(&machine_info, self.config.max_pods)),
            capacity: Some(allocatable::capacity_list(&machine_info, self.config.max_pods)),
            conditions: Some(node_conditions(current_status, pressure, readiness, failure)),
            daemon_endpoints: Some(NodeDaemonEndpoints { kubelet_endpoint: Some(port) }),
            features: Some(NodeFeatures { supplemental_groups_policy: Some(true) }),
            images: Some(self.reported_images().await),
            node_info: Some(system_info),
            runtime_handlers: Some(vec![NodeRuntimeHandler {
                name: None,
                features: Some(NodeRuntimeHandlerFeatures {
                    recursive_read_only_mounts: Some(true),
                    user_namespaces: Some(true),
                }),
            }]),
            ..NodeStatus::default()
        }
    }

    async fn reported_images(&self) -> Vec<ContainerImage> {
        let mut images = self.runtime.list_images().await;
        images.sort_by(|a, b| b.size.cmp(&a.size).then_with(|| a.id.cmp(&b.id)));
        let container_images = images.into_iter().take(MAX_REPORTED_IMAGES).map(|image| ContainerImage {
            names: Some(image.digests.into_iter().chain(image.tags).collect()),
            size_bytes: i64::try_from(image.size).ok(),
        });
        container_images.collect()
    }
}

fn add_device_resources(status: &mut NodeStatus, devices: &DeviceCapacity) {
    for (name, DeviceCounts { total, healthy }) in devices {
        for (list, count) in [(&mut status.capacity, total), (&mut status.allocatable, healthy)] {
            list.get_or_insert_default().insert(name.clone(), to_canonical_quantity(*count));
        }
    }
}

/// Makes the resources allocatable that other clients have added to the Node's capacity. Their capacity is not
/// written back, because the client may have changed it again.
fn add_advertised_resources(status: &mut NodeStatus, current_status: &NodeStatus) {
    let allocatable = status.allocatable.get_or_insert_default();
    for (name, amount) in current_status.capacity.iter().flatten() {
        allocatable.entry(name.clone()).or_insert_with(|| amount.clone());
    }
}

/// Returns the extended resources that are still allocatable in the API, but are no longer in the capacity.
fn find_withdrawn_resources<'a>(status: &NodeStatus, current_status: &'a NodeStatus) -> Vec<&'a str> {
    let is_allocatable = |name: &str| status.allocatable.as_ref().is_some_and(|list| list.contains_key(name));
    let names = current_status.allocatable.iter().flatten().map(|(name, _)| name.as_str());
    names.filter(|name| resources::is_extended_resource(name) && !is_allocatable(name)).collect()
}

/// The API server stores 1000 as `1k`. In another form, the status would seem to have changed.
fn to_canonical_quantity(count: usize) -> Quantity {
    let text = count.to_string();
    Quantity(ResourceQuantity::parse(&text).map_or(text, |quantity| quantity.to_string()))
}

fn read_node_system_info(config: &KubeletConfig) -> NodeSystemInfo {
    let uname = rustix::system::uname();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let os_release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
    let os_name = os_release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux");
    NodeSystemInfo {
        architecture: cpu_architecture().to_owned(),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        container_runtime_version: concat!("bramble://", env!("CARGO_PKG_VERSION")).to_owned(),
        kernel_version: uname.release().to_string_lossy().into_owned(),
        kubelet_version: config.kubernetes_version.clone(),
        machine_id: read("/etc/machine-id"),
        operating_system: "linux".to_owned(),
        os_image: os_name.trim_matches('"').to_owned(),
        system_uuid: read("/sys/class/dmi/id/product_uuid"),
        ..NodeSystemInfo::default()
    }
}

fn node_address(kind: &str, text: &str) -> NodeAddress {
    NodeAddress { type_: kind.to_owned(), address: text.to_owned() }
}

/// Returns the CPU architecture as Kubernetes and image indexes name it.
fn cpu_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "riscv64gc" => "riscv64",
        other => other,
    }
}

/// Why the Node's Ready condition is False.
struct NotReady {
    reason: &'static str,
    message: String,
}

fn node_conditions(
    current_status: &NodeStatus,
    pressure: &NodePressure,
    readiness: Result<(), NotReady>,
    self_test_failure: Option<SelfTestFailure>,
) -> Vec<NodeCondition> {
    let ready_condition = match readiness {
        Ok(()) => (true, "KubeletReady", "kubelet is posting ready status".to_owned()),
        Err(NotReady { reason, message }) => (false, reason, message),
    };
    let now = Timestamp::now();
    let pressure_conditions = PressureCondition::ALL.into_iter().map(|condition| {
        let has_pressure = pressure.contains(&condition);
        let (reason, message) = condition.describe(has_pressure);
        (condition.name(), (has_pressure, reason, message.to_owned()))
    });
    // A node that has never failed has only upstream's conditions.
    let has_failed_before =
        current_status.conditions.iter().flatten().any(|c| c.type_ == SELF_TEST_FAILED_CONDITION);
    let self_test = match self_test_failure {
        Some(SelfTestFailure::Disk(cause)) => Some((true, DISK_FAILED_REASON, cause)),
        Some(SelfTestFailure::PodStart(cause)) => Some((true, "PodStartFailed", cause)),
        None => has_failed_before.then(|| (false, "NoFailure", "the node can start pods".to_owned())),
    };
    let self_test = self_test.map(|condition| (SELF_TEST_FAILED_CONDITION, condition));
    let conditions = pressure_conditions.chain(self_test).chain([("Ready", ready_condition)]);
    let conditions = conditions.map(|(kind, (is_true, reason, message))| {
        let status = if is_true { "True" } else { "False" };
        let unchanged_condition =
            current_status.conditions.iter().flatten().find(|c| c.type_ == kind && c.status == status);
        NodeCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_heartbeat_time: Some(Time(now)),
            last_transition_time: unchanged_condition
                .and_then(|c| c.last_transition_time.clone())
                .or(Some(Time(now))),
        }
    });
    conditions.collect()
}

/// Whether the Node's status need not be written again. Heartbeat times are ignored, and so are conditions and
/// resources that only `old_status` has: they belong to other clients, and a patch would not remove them.
fn is_status_unchanged(old_status: &NodeStatus, new_status: &NodeStatus) -> bool {
    let has_condition = |new: &NodeCondition| {
        let mut old_conditions = old_status.conditions.iter().flatten();
        old_conditions.any(|old| {
            (&old.type_, &old.status, &old.reason, &old.message)
                == (&new.type_, &new.status, &new.reason, &new.message)
        })
    };
    let has_resources = |old: &Option<ResourceList>, new: &Option<ResourceList>| {
        new.iter().flatten().all(|(name, amount)| old.as_ref().and_then(|old| old.get(name)) == Some(amount))
    };
    new_status.conditions.iter().flatten().all(has_condition)
        && has_resources(&old_status.capacity, &new_status.capacity)
        && has_resources(&old_status.allocatable, &new_status.allocatable)
        && old_status.addresses == new_status.addresses
        && old_status.daemon_endpoints == new_status.daemon_endpoints
        && old_status.features == new_status.features
        && old_status.images.iter().flatten().eq(new_status.images.iter().flatten())
        && old_status.volumes_in_use.iter().flatten().eq(new_status.volumes_in_use.iter().flatten())
        && old_status.node_info == new_status.node_info
        && old_status.runtime_handlers == new_status.runtime_handlers
}

/// Whether a node may set this label on itself after it has joined. Only the cluster's administrators may
/// then change labels such as its role.
fn may_node_set_label(key: &str) -> bool {
    const ALLOWED_RESERVED_LABELS: [&str; 6] = [
        "kubernetes.io/hostname",
        "kubernetes.io/os",
        "kubernetes.io/arch",
        "node.kubernetes.io/instance-type",
        "topology.kubernetes.io/region",
        "topology.kubernetes.io/zone",
    ];
    let domain = key.split_once('/').map_or("", |(domain, _)| domain);
    let is_reserved_by =
        |parent: &str| domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    ALLOWED_RESERVED_LABELS.contains(&key) || !["kubernetes.io", "k8s.io"].into_iter().any(is_reserved_by)
}

/// Renews the node's Lease until shut down. The heartbeat does not wait for the Node object: the Lease gets its
/// owner with the first renewal after the Node is known.
pub async fn run_lease_heartbeat(
    config: Arc<KubeletConfig>,
    client: ApiClient,
    owner: watch::Receiver<Option<OwnerReference>>,
    shutdown: CancellationToken,
) {
    let api: ResourceApi<Lease> = ResourceApi::namespaced(client, NODE_LEASE_NAMESPACE);
    let mut interval = tokio::time::interval(config.lease_renew_interval);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = interval.tick() => {}
        }
        let current_owner = owner.borrow().clone();
        let result =
            tokio::time::timeout(config.lease_duration, renew_lease(&api, &config, current_owner)).await;
        match result {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot renew node lease"),
            Err(_) => tracing::debug!("timed out while renewing node lease"),
        }
    }
}

async fn renew_lease(
    api: &ResourceApi<Lease>,
    config: &KubeletConfig,
    owner: Option<OwnerReference>,
) -> Result<(), ApiError> {
    let now = MicroTime(Timestamp::now());
    let seconds = i32::try_from(config.lease_duration.as_secs()).unwrap_or(i32::MAX);
    let spec = LeaseSpec {
        holder_identity: Some(config.node_name.clone()),
        lease_duration_seconds: Some(seconds),
        renew_time: Some(now),
        ..LeaseSpec::default()
    };
    let metadata = ObjectMeta { owner_references: owner.map(|owner| vec![owner]), ..ObjectMeta::default() };
    let patch = serde_json::json!({ "metadata": metadata, "spec": spec });
    match api.patch(&config.node_name, &Patch::Merge(patch)).await {
        Err(ApiError::Status(status)) if status.code == 404 => {
            let metadata = ObjectMeta {
                name: Some(config.node_name.clone()),
                namespace: Some(NODE_LEASE_NAMESPACE.to_owned()),
                ..metadata
            };
            let lease = Lease { metadata, spec: Some(spec) };
            api.create(&lease).await.map(drop)
        }
        result => result.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_condition<'a>(conditions: &'a [NodeCondition], kind: &str) -> &'a NodeCondition {
        conditions.iter().find(|c| c.type_ == kind).unwrap()
    }

    #[test]
    fn node_may_only_set_unreserved_labels() {
        for (key, expected) in [
            ("disk", true),
            ("example.org/disk", true),
            ("kubernetes.io/arch", true),
            ("node-role.kubernetes.io/control-plane", false),
            ("k8s.io/a", false),
        ] {
            assert_eq!(may_node_set_label(key), expected, "{key}");
        }
    }

    #[test]
    fn unhealthy_devices_do_not_become_allocatable() {
        let mut status = NodeStatus::default();
        let devices = [("example.com/camera".to_owned(), DeviceCounts { total: 3, healthy: 2 })];
        add_device_resources(&mut status, &devices.into());
        let current_status = status.clone();
        add_advertised_resources(&mut status, &current_status);
        assert_eq!(status.allocatable.unwrap()["example.com/camera"].0, "2");
    }

    #[test]
    fn conditions_report_problems_and_keep_transition_times() {
        let not_ready = NotReady { reason: "KubeletNotReady", message: "network is not up".into() };
        let first_conditions =
            node_conditions(&NodeStatus::default(), &NodePressure::new(), Err(not_ready), None);
        assert_eq!(find_condition(&first_conditions, "Ready").status, "False");
        assert_eq!(find_condition(&first_conditions, "Ready").message.as_deref(), Some("network is not up"));
        let mut old_status = NodeStatus { conditions: Some(first_conditions), ..NodeStatus::default() };
        let long_ago = Time(Timestamp::from_second(1).unwrap());
        for condition in old_status.conditions.iter_mut().flatten() {
            condition.last_transition_time = Some(long_ago.clone());
        }
        let pressure = NodePressure::from([PressureCondition::Disk]);
        let second_conditions = node_conditions(&old_status, &pressure, Ok(()), None);
        assert_ne!(find_condition(&second_conditions, "Ready").last_transition_time, Some(long_ago.clone()));
        assert_eq!(find_condition(&second_conditions, "MemoryPressure").last_transition_time, Some(long_ago));
        assert_eq!(find_condition(&second_conditions, "DiskPressure").status, "True");
        let second_status = NodeStatus { conditions: Some(second_conditions), ..NodeStatus::default() };
        assert!(!is_status_unchanged(&old_status, &second_status));
        assert!(is_status_unchanged(&old_status, &old_status.clone()));
    }
}
