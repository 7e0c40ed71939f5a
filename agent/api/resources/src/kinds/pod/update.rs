//! Validates which fields of a pod's spec an update changes.

use serde_json::Value;

use crate::encoding::json::{array_at, copy_field, int_at, str_at};
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value};

/// An update may only change images, set or shorten the deadline, add tolerations and remove scheduling
/// gates.
pub fn validate_pod_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    for list in ["containers", "initContainers"] {
        let count = |spec| array_at(spec, &format!("/{list}")).len();
        if count(new) != count(old) {
            let message = "pod updates may not add or remove containers";
            causes.push(forbidden_field(format!("spec.{list}"), message));
            return;
        }
    }
    if !validate_deadline_update(new, old, causes) {
        return;
    }
    let mut reverted_spec = new.clone();
    for field in ["activeDeadlineSeconds", "tolerations", "schedulingGates"] {
        copy_field(&mut reverted_spec, old, field);
    }
    validate_tolerations_update(new, old, causes);
    validate_scheduling_gates_update(new, old, causes);
    for list in ["containers", "initContainers"] {
        let new_containers = reverted_spec.get_mut(list).and_then(Value::as_array_mut);
        for (container, old) in new_containers.into_iter().flatten().zip(array_at(old, &format!("/{list}"))) {
            copy_field(container, old, "image");
        }
    }
    if !array_at(old, "/schedulingGates").is_empty() {
        validate_gated_pod_update(&mut reverted_spec, old, causes);
    }
    if reverted_spec != *old {
        let changed_fields = changed_spec_fields(&reverted_spec, old).join(", ");
        causes.push(forbidden_field(
            "spec",
            &format!(
                "pod updates may not change fields other than `spec.containers[*].image`,\
                 `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to \
                 existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was \
                 previously negative)\nchanged: {changed_fields}"
            ),
        ));
    }
}

/// Rejects a later deadline. Returns whether the rest of the update should be validated too.
fn validate_deadline_update(new: &Value, old: &Value, causes: &mut StatusCauses) -> bool {
    const DEADLINE_FIELD: &str = "spec.activeDeadlineSeconds";
    let deadline = |spec| int_at(spec, "/activeDeadlineSeconds");
    match (deadline(new), deadline(old)) {
        (Some(new_deadline), Some(old_deadline)) if new_deadline > old_deadline => {
            causes.push(invalid_value(
                DEADLINE_FIELD,
                new_deadline,
                "must be less than or equal to previous value",
            ));
            return false;
        }
        (None, Some(_)) => {
            let message = "must not update from a positive integer to nil value";
            causes.push(invalid_value(DEADLINE_FIELD, Value::Null, message));
        }
        _ => {}
    }
    true
}

/// Existing tolerations must stay. Only their `tolerationSeconds` can change.
fn validate_tolerations_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let without_seconds = |toleration: &Value| {
        let mut other_fields = toleration.clone();
        copy_field(&mut other_fields, &Value::Null, "tolerationSeconds");
        other_fields
    };
    let new: Vec<Value> = array_at(new, "/tolerations").iter().map(without_seconds).collect();
    if !array_at(old, "/tolerations").iter().all(|toleration| new.contains(&without_seconds(toleration))) {
        let message = "existing toleration can not be modified except its tolerationSeconds";
        causes.push(forbidden_field("spec.tolerations", message));
    }
}

fn validate_scheduling_gates_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let old = array_at(old, "/schedulingGates");
    for (i, gate) in
        array_at(new, "/schedulingGates").iter().enumerate().filter(|(_, gate)| !old.contains(gate))
    {
        let name = str_at(gate, "/name");
        let message = format!("only deletion is allowed, but found new scheduling gate '{name}'");
        causes.push(forbidden_field(format!("spec.schedulingGates[{i}].name"), &message));
    }
}

/// While scheduling gates hold a pod, labels can be added to its node selector, and requirements to the terms
/// of its node affinity.
fn validate_gated_pod_update(reverted_spec: &mut Value, old: &Value, causes: &mut StatusCauses) {
    let labels =
        |spec: &Value| spec.get("nodeSelector").and_then(Value::as_object).cloned().unwrap_or_default();
    let new = labels(reverted_spec);
    if labels(old).iter().any(|(key, value)| new.get(key) != Some(value)) {
        let message = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        causes.push(invalid_value("spec.nodeSelector", Value::Object(new), message));
    }
    copy_field(reverted_spec, old, "nodeSelector");
    const NODE_TERMS: &str =
        "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms";
    let (new_terms, old_terms) = (array_at(reverted_spec, NODE_TERMS), array_at(old, NODE_TERMS));
    let is_extended = |(new, old): (&Value, &Value)| {
        ["/matchExpressions", "/matchFields"]
            .iter()
            .all(|list| array_at(new, list).starts_with(array_at(old, list)))
    };
    let is_narrower = old_terms.is_empty()
        || (new_terms.len() == old_terms.len() && new_terms.iter().zip(old_terms).all(is_extended));
    let keeps_pod_affinity = ["podAffinity", "podAntiAffinity"]
        .iter()
        .all(|kind| reverted_spec["affinity"][*kind] == old["affinity"][*kind]);
    if is_narrower && keeps_pod_affinity {
        copy_field(reverted_spec, old, "affinity");
    }
}

fn changed_spec_fields(new: &Value, old: &Value) -> Vec<String> {
    let fields = |v: &Value| v.as_object().map(|f| f.keys().cloned().collect::<Vec<_>>()).unwrap_or_default();
    let mut names = fields(new);
    names.extend(fields(old));
    names.sort();
    names.dedup();
    names.retain(|name| new.get(name) != old.get(name));
    names.iter().map(|name| format!("spec.{name}")).collect()
}
