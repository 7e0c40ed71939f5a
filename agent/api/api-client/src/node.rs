//! Functions that read the state of a node.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition};

/// The label of the master. Its value is empty, as with kubeadm.
pub const MASTER_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The ConfigMap in `kube-system` that names the master. All nodes may read it.
pub const MASTER_CONFIG_MAP: &str = "bramble-master";
/// The well-known label that excludes a node from load balancers.
pub const EXCLUDE_NODE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

pub fn node_condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

pub fn is_node_ready(node: &Node) -> bool {
    node_condition(node, "Ready").is_some_and(|condition| condition.status == "True")
}

/// Returns the addresses of a node, its main one first. There are none while the node is not ready.
pub fn ready_node_addresses(node: &Node) -> impl Iterator<Item = &str> {
    let is_ready = is_node_ready(node) && node.metadata.deletion_timestamp.is_none();
    let status = node.status.iter().filter(move |_| is_ready);
    let addresses = status.flat_map(|status| status.addresses.iter().flatten());
    addresses.filter(|address| address.type_ == "InternalIP").map(|address| address.address.as_str())
}

/// Returns the addresses at which a node accepts clients of load balancers and Ingresses, its main one first.
pub fn load_balancer_addresses(node: &Node) -> impl Iterator<Item = &str> {
    let is_excluded =
        node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDE_NODE_LABEL));
    ready_node_addresses(node).filter(move |_| !is_excluded)
}

/// The type of a condition that a node has after it has failed its self-test. Such a node stays ready, because its running
/// pods and its addresses still work, and it can send its volumes.
pub const SELF_TEST_FAILED_CONDITION: &str = "SelfTestFailed";
/// The reason of that condition if the node cannot write to its disk.
pub const DISK_FAILED_REASON: &str = "DiskFailed";

/// Returns the condition of a ready node that cannot start pods.
pub fn failed_self_test(node: &Node) -> Option<&NodeCondition> {
    let ready = node_condition(node, "Ready").filter(|ready| ready.status == "True")?;
    // After a rollback, the node no longer updates the condition.
    node_condition(node, SELF_TEST_FAILED_CONDITION)
        .filter(|failed| failed.status == "True" && failed.last_heartbeat_time == ready.last_heartbeat_time)
}

pub fn has_failed_disk(node: &Node) -> bool {
    failed_self_test(node).is_some_and(|condition| condition.reason.as_deref() == Some(DISK_FAILED_REASON))
}

/// The annotation of a Node with the ID of the last boot that has ended in a reboot.
pub const REBOOTED_FROM_ANNOTATION: &str = "bramble.io/rebooted-from";

/// Whether the node has begun a reboot, and has not reported its next boot yet.
pub fn is_node_rebooting(node: &Node) -> bool {
    let ended_boot = node.metadata.annotations.as_ref().and_then(|all| all.get(REBOOTED_FROM_ANNOTATION));
    ended_boot.is_some_and(|boot_id| boot_id == node_boot_id(node))
}

/// Returns an empty ID if the node has not reported its status yet.
pub fn node_boot_id(node: &Node) -> &str {
    node.status.as_ref().and_then(|status| status.node_info.as_ref()).map_or("", |info| &info.boot_id)
}

/// Marks a node that `kube-config shutdown` or `kube-config reboot` stops, until the node is ready again.
pub const PLANNED_STOP_ANNOTATION: &str = "bramble.io/planned-stop";
/// The leader removes [`PLANNED_STOP_ANNOTATION`] when it has seen the node not ready for this long.
pub const PLANNED_STOP_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Such a node keeps its pods and volumes, and its absence is no problem.
pub fn has_planned_stop(node: &Node) -> bool {
    node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(PLANNED_STOP_ANNOTATION))
}
