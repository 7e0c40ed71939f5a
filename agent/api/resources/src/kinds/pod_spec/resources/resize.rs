//! Resizes running containers through the `resize` subresource of a pod. Only CPU and memory can change.

use serde_json::Value;

use super::qos;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, copy_field, object_at, str_at};
use crate::validation::status_causes::{StatusCauses, duplicate_value, forbidden_field, invalid_value};

const RESIZABLE_CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];
const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Returns `old` with the resources of `sent_pod` and its containers. If the two pods have different containers, the
/// result gets the whole spec of `sent_pod`, which validation then rejects.
pub fn apply_resize(old: &Value, sent_pod: &Value) -> Value {
    let mut resized_pod = old.clone();
    for list in RESIZABLE_CONTAINER_LISTS {
        let names = |pod| array_at(pod, &format!("/spec/{list}")).iter().map(|c| str_at(c, "/name"));
        if !names(old).eq(names(sent_pod)) {
            resized_pod["spec"] = sent_pod["spec"].clone();
            return resized_pod;
        }
    }
    copy_field(&mut resized_pod["spec"], &sent_pod["spec"], "resources");
    for list in RESIZABLE_CONTAINER_LISTS {
        let containers =
            resized_pod["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, sent_container) in containers.zip(array_at(sent_pod, &format!("/spec/{list}"))) {
            for field in ["resources", "resizePolicy"] {
                copy_field(container, sent_container, field);
            }
        }
    }
    resized_pod
}

/// Returns `old` with the resources of `new` and its containers, so that a comparison with `new` only finds
/// other changes.
pub fn with_resources(old: &Value, new: &Value) -> Value {
    let mut resized_pod = old.clone();
    copy_field(&mut resized_pod["spec"], &new["spec"], "resources");
    for list in RESIZABLE_CONTAINER_LISTS {
        let containers =
            resized_pod["spec"].get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, new) in containers.zip(array_at(new, &format!("/spec/{list}"))) {
            copy_field(container, new, "resources");
        }
    }
    resized_pod
}

pub fn validate_resize_policies(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const POLICY_RULES: &[FieldRule] = &[
        FieldRule::one_of("resourceName", &RESIZABLE_RESOURCES),
        FieldRule::one_of("restartPolicy", &["NotRequired", "RestartContainer"]),
    ];
    let never_restarts = str_at(spec, "/restartPolicy") == "Never";
    for list in RESIZABLE_CONTAINER_LISTS {
        for (i, container) in array_at(spec, &format!("/{list}")).iter().enumerate() {
            let mut resource_names = Vec::new();
            for (j, policy) in array_at(container, "/resizePolicy").iter().enumerate() {
                let field_path = format!("{field}.{list}[{i}].resizePolicy[{j}]");
                let (name, restart) = (str_at(policy, "/resourceName"), str_at(policy, "/restartPolicy"));
                validate_fields(POLICY_RULES, policy, &field_path, causes);
                if never_restarts && restart == "RestartContainer" {
                    let message = "must be 'NotRequired' when `restartPolicy` is 'Never'";
                    causes.push(invalid_value(format!("{field_path}.restartPolicy"), restart, message));
                }
                if resource_names.contains(&name) {
                    causes.push(duplicate_value(format!("{field_path}.resourceName"), name));
                }
                resource_names.push(name);
            }
        }
    }
}

pub fn validate_resize_changes(new: &Value, old: &Value, causes: &mut StatusCauses) {
    validate_resource_changes(&new["spec"], &old["spec"], "spec.resources", causes);
    let (old_class, new_class) = (qos::qos_class(old), qos::qos_class(new));
    if old_class != new_class {
        causes.push(invalid_value("spec", new_class, "Pod QOS Class may not change as a result of resizing"));
    }
    for list in RESIZABLE_CONTAINER_LISTS {
        let pairs =
            array_at(new, &format!("/spec/{list}")).iter().zip(array_at(old, &format!("/spec/{list}")));
        for (i, (new, old)) in pairs.enumerate() {
            let keeps_running = list == "containers" || str_at(new, "/restartPolicy") == "Always";
            let mut policies = array_at(new, "/resizePolicy").iter();
            let restarts = policies.any(|policy| str_at(policy, "/restartPolicy") == "RestartContainer");
            if !keeps_running && restarts && new.get("resources") != old.get("resources") {
                let message =
                    "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                causes.push(forbidden_field(format!("spec.{list}[{i}]"), message));
            }
            validate_resource_changes(new, old, &format!("spec.{list}[{i}].resources"), causes);
        }
    }
}

/// `new` and `old` are containers, or the specs of pods.
fn validate_resource_changes(new: &Value, old: &Value, field: &str, causes: &mut StatusCauses) {
    let mut has_other_changes = new.get("resizePolicy") != old.get("resizePolicy")
        || new.pointer("/resources/claims") != old.pointer("/resources/claims");
    for list in ["limits", "requests"] {
        let amounts_of = |container| object_at(container, &format!("/resources/{list}"));
        let (new, old) = (amounts_of(new), amounts_of(old));
        let amount_named = |list: Option<&crate::encoding::json::JsonObject>, name: &str| {
            list.and_then(|all| all.get(name)).cloned()
        };
        let names = || new.into_iter().chain(old).flatten().map(|(name, _)| name.as_str());
        has_other_changes |= names()
            .filter(|name| !RESIZABLE_RESOURCES.contains(name))
            .any(|name| amount_named(new, name) != amount_named(old, name));
        if RESIZABLE_RESOURCES
            .iter()
            .any(|name| amount_named(old, name).is_some() && amount_named(new, name).is_none())
        {
            let message = format!("resource {list} cannot be removed");
            causes.push(forbidden_field(format!("{field}.{list}"), &message));
        }
    }
    if has_other_changes {
        causes.push(forbidden_field("spec", "only cpu and memory resources are mutable"));
    }
}
