//! Functions that read what a kubelet reports about its node.

use api_client::node::node_condition;
use k8s_openapi::{
    api::core::v1::{Node, NodeCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};

/// The namespace of the leases that nodes renew.
pub(crate) const LEASE_NAMESPACE: &str = "kube-node-lease";
pub(crate) const OUT_OF_SERVICE_TAINT: &str = "node.kubernetes.io/out-of-service";

/// Returns the time of the kubelet's last heartbeat in the node's status.
pub(crate) fn last_reported_heartbeat(node: &Node) -> Option<Time> {
    ready_condition(node)?.last_heartbeat_time.clone()
}

pub(crate) fn ready_condition(node: &Node) -> Option<&NodeCondition> {
    node_condition(node, "Ready")
}

/// Whether a user has declared that the node is off and will stay off.
pub(crate) fn is_out_of_service(node: &Node) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == OUT_OF_SERVICE_TAINT)
}
