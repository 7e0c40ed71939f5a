//! The DefaultTolerationSeconds admission plugin. Webhooks and clients rely on each pod having a list of tolerations.
//!
//! Upstream's tolerations would keep a pod on a lost node for five minutes. These tolerations have a value that the
//! taints lack, so the leader of any release treats the pod as a pod without tolerations.

use api_client::taints::{
    DEFAULT_TOLERATION_SECONDS, DEFAULT_TOLERATION_VALUE, NO_EXECUTE, NOT_READY_TAINT, UNREACHABLE_TAINT,
};
use serde_json::{Value, json};

use crate::admission::{AdmissionPlugin, MutationRequest};
use crate::object::{array_at, ensure_map, map_field_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

const TOLERATIONS: &str = "/spec/tolerations";

pub(in crate::admission) struct DefaultTolerationSeconds;

impl AdmissionPlugin for DefaultTolerationSeconds {
    fn mutate(&self, _: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        let Some(pod) = request.created_object("", "pods") else { return Ok(()) };
        for key in [NOT_READY_TAINT, UNREACHABLE_TAINT] {
            let covers_taint = |toleration: &Value| {
                ["", key].contains(&str_at(toleration, "/key"))
                    && ["", NO_EXECUTE].contains(&str_at(toleration, "/effect"))
            };
            if !array_at(pod, TOLERATIONS).iter().any(covers_taint) {
                let toleration = json!({"key": key, "operator": "Equal", "value": DEFAULT_TOLERATION_VALUE,
                    "effect": NO_EXECUTE, "tolerationSeconds": DEFAULT_TOLERATION_SECONDS});
                append_toleration(pod, toleration);
            }
        }
        Ok(())
    }
}

/// Restores the default tolerations that an update omits, because an update must not remove tolerations.
pub(crate) fn preserve_default_tolerations(old_pod: &Value, pod: &mut Value) {
    let is_default = |toleration: &&Value| toleration["value"] == DEFAULT_TOLERATION_VALUE;
    for old in array_at(old_pod, TOLERATIONS).iter().filter(is_default) {
        if !array_at(pod, TOLERATIONS).iter().filter(is_default).any(|new| new["key"] == old["key"]) {
            append_toleration(pod, old.clone());
        }
    }
}

fn append_toleration(pod: &mut Value, toleration: Value) {
    let spec = map_field_mut(ensure_map(pod), "spec");
    if let Value::Array(tolerations) = spec.entry("tolerations").or_insert_with(|| json!([])) {
        tolerations.push(toleration);
    }
}
