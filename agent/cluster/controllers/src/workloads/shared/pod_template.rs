//! Makes pod templates comparable that were stored by different versions of the API server.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

/// Returns the template as the API server would store it now: without zeros that mean "not set", and with the
/// current defaults.
///
/// An object that an earlier version stored keeps its zeros, while the ReplicaSet or ControllerRevision that is created
/// from it loses them. Only their normalized templates are equal.
pub(crate) fn normalize_pod_template(template: &PodTemplateSpec) -> Value {
    let mut object = json!({ "apiVersion": "v1", "kind": "PodTemplate", "template": template });
    if let Some(kind) = resources::find_builtin_by_kind("v1", "PodTemplate") {
        kind.normalize(&mut object);
        kind.set_defaults(&mut object);
    }
    object["template"].take()
}
