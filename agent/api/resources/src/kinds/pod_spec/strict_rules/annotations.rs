//! Validation of the annotations that have a meaning for pods.

use serde_json::Value;

use super::super::defaults::CONTAINER_LISTS;
use super::super::volumes::validate_relative_path;
use crate::encoding::json::{array_at, object_at, str_at};
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value};

const APPARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
const CONTAINER_SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
const POD_SECCOMP_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";

pub fn validate_annotations(pod: &Value, prefix: &str, causes: &mut StatusCauses) {
    let spec = &pod["spec"];
    let find_container = |name: &str| {
        CONTAINER_LISTS.iter().flat_map(|list| array_at(&spec[*list], "")).find(|c| c["name"] == name)
    };
    for (key, value) in object_at(pod, "/metadata/annotations").into_iter().flatten() {
        let (value, field) = (str_at(value, ""), format!("{prefix}metadata.annotations[{key}]"));
        if let Some(name) = key.strip_prefix(APPARMOR_PREFIX) {
            match find_container(name).map(|container| &container["securityContext"]["appArmorProfile"]) {
                None => causes.push(invalid_value(field, name, "container not found")),
                Some(Value::Null) if value.is_empty() => {}
                Some(profile) => validate_profile(value, profile, &field, causes),
            }
        } else if key == POD_SECCOMP_ANNOTATION || key.starts_with(CONTAINER_SECCOMP_PREFIX) {
            let owner = key.strip_prefix(CONTAINER_SECCOMP_PREFIX).map_or(Some(spec), find_container);
            let profile = &owner.unwrap_or(&Value::Null)["securityContext"]["seccompProfile"];
            let value = if value == "docker/default" { "runtime/default" } else { value };
            validate_profile(value, profile, &field, causes);
            validate_relative_path(value.strip_prefix("localhost/").unwrap_or_default(), &field, causes);
        } else if key == "controller.kubernetes.io/pod-deletion-cost" {
            if value.parse::<i32>().is_err() || (value != "0" && value.starts_with(['+', '0'])) {
                causes.push(invalid_value(field, value, "must be a 32bit integer"));
            }
        } else if key == "kubernetes.io/config.mirror" && str_at(spec, "/nodeName").is_empty() {
            causes.push(invalid_value(
                field,
                value,
                "must set spec.nodeName if mirror pod annotation is set",
            ));
        }
    }
}

/// Validates an annotation for seccomp or AppArmor. `profile` is the field that has replaced the annotation.
fn validate_profile(annotation: &str, profile: &Value, field: &str, causes: &mut StatusCauses) {
    let (kind, local_profile) = match (annotation, annotation.strip_prefix("localhost/")) {
        ("unconfined", _) => ("Unconfined", ""),
        ("runtime/default", _) => ("RuntimeDefault", ""),
        (_, Some(name)) => ("Localhost", name),
        _ => {
            let message = "must be `runtime/default`, `unconfined` or `localhost/NAME`";
            return causes.push(invalid_value(field, annotation, message));
        }
    };
    if profile.is_object()
        && (profile["type"] != kind || str_at(profile, "/localhostProfile") != local_profile)
    {
        causes.push(forbidden_field(field, "must match the profile in the securityContext"));
    }
}

/// The annotations for AppArmor are as immutable as the field that has replaced them.
pub fn validate_apparmor_annotations_update(new: &Value, old: &Value, causes: &mut StatusCauses) {
    let annotations = [new, old].map(|pod| &pod["metadata"]["annotations"]);
    let mut keys = annotations.into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
    if let Some(key) =
        keys.find(|key| key.starts_with(APPARMOR_PREFIX) && annotations[0][*key] != annotations[1][*key])
    {
        let message = "may not add, remove or update AppArmor annotations";
        causes.push(forbidden_field(format!("metadata.annotations[{key}]"), message));
    }
}
