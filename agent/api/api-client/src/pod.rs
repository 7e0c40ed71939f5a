//! Functions that read the state of a pod.

use k8s_openapi::{
    api::core::v1::{Pod, PodCondition, PodStatus},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

/// The annotation of mirror pods. Its value is the UID of the static pod.
pub const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Begins `status.message` of a pod that the kubelet has not admitted. The API has no field for this, and many reasons.
pub const POD_REJECTION_PREFIX: &str = "Pod was rejected: ";

/// Whether the pod only represents a static pod of its node. Its deletion does not stop the static pod.
pub fn is_mirror_pod(pod: &Pod) -> bool {
    pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(MIRROR_POD_ANNOTATION))
}

pub fn pod_phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

/// Whether the pod's phase is Succeeded or Failed.
pub fn is_pod_finished(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(has_final_phase)
}

/// Like `is_pod_finished`, for a status without its pod.
pub fn has_final_phase(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// Whether the pod has neither finished nor been deleted.
pub fn is_pod_active(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && !is_pod_finished(pod)
}

pub fn pod_condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a PodCondition> {
    pod.status.as_ref()?.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

pub fn is_pod_ready(pod: &Pod) -> bool {
    pod_condition(pod, "Ready").is_some_and(|c| c.status == "True")
}

/// Returns the name of the node to which the pod is bound.
pub fn assigned_node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the reference to the managing controller of an object.
pub fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.as_ref()?.iter().find(|owner| owner.controller == Some(true))
}

/// A Deployment names its ReplicaSets after itself and the label `pod-template-hash`.
pub fn deployment_name(pod: &Pod) -> Option<&str> {
    let owner = controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet")?;
    let hash = pod.metadata.labels.as_ref()?.get("pod-template-hash")?;
    owner.name.strip_suffix(hash.as_str())?.strip_suffix('-')
}

/// Returns how often the pod's containers have been restarted, without its init containers.
pub fn container_restarts(pod: &Pod) -> i32 {
    let statuses =
        pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    statuses.iter().map(|s| s.restart_count).sum()
}
