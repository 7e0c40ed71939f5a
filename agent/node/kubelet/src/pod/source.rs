//! Tells static pods, which files on the node define, from the pods of the API.

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;

/// The annotation with the source of a pod: `file` for static pods. Pods of the API do not have it on the node.
pub const CONFIG_SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";

pub fn is_static_pod(pod: &Pod) -> bool {
    pod.annotations().contains_key(CONFIG_SOURCE_ANNOTATION)
}

/// Whether a UID belongs to a static pod. Unlike the UIDs of other pods, it has no dashes.
pub fn is_static_pod_uid(uid: &str) -> bool {
    uid.len() == 32 && uid.bytes().all(|byte| byte.is_ascii_hexdigit())
}
