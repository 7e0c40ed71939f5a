//! The priority of a pod, which decides on preemption, eviction and the order of a shutdown.

use k8s_openapi::api::core::v1::Pod;

use crate::pod::source::is_static_pod;

/// The priority of `system-cluster-critical`. A pod with this or a higher priority is critical.
const SYSTEM_CRITICAL_PRIORITY: i32 = 2_000_000_000;

pub(crate) fn pod_priority(pod: &Pod) -> Option<i32> {
    pod.spec.as_ref()?.priority
}

pub(crate) fn is_critical_pod(pod: &Pod) -> bool {
    is_static_pod(pod) || pod_priority(pod).is_some_and(|priority| priority >= SYSTEM_CRITICAL_PRIORITY)
}

/// Whether a pod provides a service of the node, which other pods may need until they have ended.
pub(crate) fn is_node_service(pod: &Pod) -> bool {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    is_static_pod(pod) || owners.any(|owner| owner.kind == "DaemonSet")
}
