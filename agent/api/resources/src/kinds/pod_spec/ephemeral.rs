//! Validation of ephemeral containers, which are added to a running pod and never removed.

use serde_json::Value;

use crate::encoding::json::{array_at, is_empty_value, object_at, str_at};
use crate::validation::status_causes::{StatusCauses, forbidden_field, value_not_found};

/// The fields that an ephemeral container can have. Ports, resources, probes and lifecycle hooks are
/// forbidden.
const EPHEMERAL_CONTAINER_FIELDS: [&str; 17] = [
    "name",
    "image",
    "command",
    "args",
    "workingDir",
    "envFrom",
    "env",
    "volumeMounts",
    "volumeDevices",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "imagePullPolicy",
    "securityContext",
    "stdin",
    "stdinOnce",
    "tty",
    "targetContainerName",
];

/// Validates the rules that only apply to ephemeral containers.
pub fn validate_ephemeral_containers(spec: &Value, field: &str, causes: &mut StatusCauses) {
    for (i, container) in array_at(spec, "/ephemeralContainers").iter().enumerate() {
        let field_path = format!("{field}.ephemeralContainers[{i}]");
        let target = str_at(container, "/targetContainerName");
        let mut regular_containers =
            ["/containers", "/initContainers"].into_iter().flat_map(|list| array_at(spec, list));
        if !target.is_empty() && !regular_containers.any(|other| str_at(other, "/name") == target) {
            causes.push(value_not_found(format!("{field_path}.targetContainerName"), target));
        }
        let container_fields = object_at(container, "").into_iter().flatten();
        for (name, _) in container_fields.filter(|(name, value)| {
            !EPHEMERAL_CONTAINER_FIELDS.contains(&name.as_str()) && !is_empty_value(value)
        }) {
            causes.push(forbidden_field(
                format!("{field_path}.{name}"),
                "cannot be set for an Ephemeral Container",
            ));
        }
        for (j, mount) in array_at(container, "/volumeMounts").iter().enumerate() {
            for name in
                ["subPath", "subPathExpr"].into_iter().filter(|n| !str_at(mount, &format!("/{n}")).is_empty())
            {
                let field_path = format!("{field_path}.volumeMounts[{j}].{name}");
                causes.push(forbidden_field(field_path, "cannot be set for an Ephemeral Container"));
            }
        }
    }
}

/// Existing ephemeral containers can neither change nor be removed.
pub fn validate_existing_ephemeral_containers(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let (list, field) = ("/spec/ephemeralContainers", "spec.ephemeralContainers");
    for container in array_at(old, list) {
        let name = str_at(container, "/name");
        match array_at(new, list).iter().find(|c| str_at(c, "/name") == name) {
            None => {
                let message = format!("existing ephemeral containers {name:?} may not be removed\n");
                causes.push(forbidden_field(field, &message));
            }
            Some(current) if current != container => {
                let message = format!("existing ephemeral containers {name:?} may not be changed\n");
                causes.push(forbidden_field(field, &message));
            }
            Some(_) => {}
        }
    }
}
