//! Pod: defaults, validation, and the rules for updates, ephemeral containers and resizes.

mod columns;
mod prepare_new_pod;
#[cfg(test)]
mod tests;
mod update;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::pod_spec::resources::{qos, resize};
use super::pod_spec::{self, PodSpecOwner, strict_rules};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    JsonObject, array_at, copy_field, ensure_object, ensure_spec, int_at, set_default, str_at,
};
use crate::validation::normalization::restore_quantity_spellings;
use crate::validation::status_causes::{StatusCauses, forbidden_field, validate_with_ratcheting};
use crate::validation::{metadata, names};
use crate::{BuiltinKind, Subresource};
use columns::{POD_COLUMN_FIELDS, POD_COLUMNS, pod_cells};
use prepare_new_pod::prepare_new_pod;
use update::validate_pod_update;

const DEFAULT_GRACE_PERIOD_SECONDS: i64 = 30;
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub const POD: BuiltinKind = BuiltinKind {
    kind: "Pod",
    plural: "pods",
    singular: "pod",
    short_names: &["po"],
    categories: &["all"],
    subresources: &[
        Subresource::Status,
        Subresource::Binding,
        Subresource::Eviction,
        Subresource::EphemeralContainers,
        Subresource::Resize,
        Subresource::Log,
        Subresource::Exec,
        Subresource::Attach,
        Subresource::PortForward,
        Subresource::Proxy,
    ],
    status_metadata: &["labels", "annotations", "finalizers"],
    columns: POD_COLUMNS,
    row_cells: Some(pod_cells),
    column_fields: POD_COLUMN_FIELDS,
    selectable_fields: &[
        ("spec.nodeName", "/spec/nodeName"),
        ("spec.restartPolicy", "/spec/restartPolicy"),
        ("spec.schedulerName", "/spec/schedulerName"),
        ("spec.serviceAccountName", "/spec/serviceAccountName"),
        ("spec.hostNetwork", "/spec/hostNetwork"),
        ("status.phase", "/status/phase"),
        ("status.podIP", "/status/podIP"),
        ("status.nominatedNodeName", "/status/nominatedNodeName"),
    ],
    defaults: set_pod_defaults,
    prepare_for_create: prepare_new_pod,
    // The kubelet would mistake another spelling of a quantity, such as `1000m` for `1`, for a resize.
    prepare_for_update: |new, old| restore_quantity_spellings(old, new, &["spec"]),
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_mirror_pod_annotation),
        FieldRule::object(|new, old, causes| {
            // Most updates only change the status or metadata, so an unchanged spec is not validated again.
            if old.is_none_or(|old| old.get("spec") != new.get("spec")) {
                causes.extend(validate_with_ratcheting(new, old, |pod, previous_pod| {
                    let mut causes = StatusCauses::new();
                    validate_spec(pod, previous_pod, &mut causes);
                    causes
                }));
            }
        }),
        FieldRule::object(validate_annotations_update),
        FieldRule::items("status.conditions", &[FieldRule::text("type", names::validate_qualified_name)]),
        FieldRule::items("status.podIPs", &[FieldRule::text("ip", names::validate_ip_address)]),
        FieldRule::items("status.hostIPs", &[FieldRule::text("ip", names::validate_ip_address)]),
        FieldRule::text("status.nominatedNodeName", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::not_negative("status.observedGeneration"),
    ],
    strict_rules: &[FieldRule::object(|pod, _, causes| strict_rules::validate_strict_rules(pod, "", causes))],
    generation_field: "spec",
    grace: pod_grace_period,
    returns_deleted_object: true,
    ..BASE_KIND
};

fn set_pod_defaults(pod: &mut Value) {
    if let Some(spec) = ensure_spec(pod) {
        pod_spec::set_pod_spec_defaults(spec);
        pod_spec::set_pod_only_defaults(spec);
    }
    let class = qos::qos_class(pod);
    if let Some(status) = pod.as_object_mut().and_then(|p| ensure_object(p, "status")) {
        set_default(status, "phase", "Pending");
        set_default(status, "qosClass", class);
        sync_pod_ips(status);
    }
}

/// Keeps `podIP` equal to the first entry of `podIPs`. If they differ, `podIP` wins.
fn sync_pod_ips(status: &mut JsonObject) {
    let text = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let pod_ip = text(status.get("podIP"));
    let first = text(status.get("podIPs").and_then(|all| all.pointer("/0/ip")));
    if pod_ip.is_empty() && !first.is_empty() {
        status.insert("podIP".to_owned(), first.into());
    } else if pod_ip != first {
        status.insert("podIPs".to_owned(), json!([{"ip": pod_ip}]));
    }
}

/// A pod gets no grace period if it is not on a node, has ended, or asks for zero seconds.
fn pod_grace_period(pod: &Value) -> Option<i64> {
    let has_ended = matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed");
    if str_at(pod, "/spec/nodeName").is_empty() || has_ended {
        return None;
    }
    Some(int_at(pod, "/spec/terminationGracePeriodSeconds").unwrap_or(DEFAULT_GRACE_PERIOD_SECONDS))
        .filter(|seconds| *seconds > 0)
}

fn mirror_pod_annotation(pod: &Value) -> &Value {
    &pod["metadata"]["annotations"][MIRROR_POD_ANNOTATION]
}

/// Whether the object represents a static pod, which only a file on its node defines.
fn is_mirror_pod(pod: &Value) -> bool {
    !mirror_pod_annotation(pod).is_null()
}

/// An update cannot turn a pod into a mirror pod: its kubelet would delete the object, but not stop the pod.
fn validate_mirror_pod_annotation(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let is_changed = |old: &&Value| mirror_pod_annotation(old) != mirror_pod_annotation(new);
    let Some(old) = old.filter(is_changed) else { return };
    let message = if is_mirror_pod(old) {
        "may not remove or update mirror pod annotation"
    } else {
        "may not add mirror pod annotation"
    };
    causes.push(forbidden_field(format!("metadata.annotations[{MIRROR_POD_ANNOTATION}]"), message));
}

/// Of the fields that the strict rules cover, an update can only change the annotations.
fn validate_annotations_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let is_changed = |old: &&Value| old["metadata"]["annotations"] != new["metadata"]["annotations"];
    let Some(old) = old.filter(is_changed) else { return };
    strict_rules::validate_apparmor_annotations_update(new, old, causes);
    causes.extend(validate_with_ratcheting(new, Some(old), |pod, _| {
        let mut causes = StatusCauses::new();
        strict_rules::validate_strict_rules(pod, "", &mut causes);
        causes
    }));
}

fn validate_spec(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let spec = &new["spec"];
    pod_spec::validate_pod_spec(spec, "spec", PodSpecOwner::Pod, causes);
    if let Some(old) = old {
        return validate_pod_update(spec, &old["spec"], causes);
    }
    if !array_at(spec, "/ephemeralContainers").is_empty() {
        causes.push(forbidden_field("spec.ephemeralContainers", "cannot be set on create"));
    }
    if !str_at(spec, "/nodeName").is_empty() && !array_at(spec, "/schedulingGates").is_empty() {
        let message = "cannot be set until all schedulingGates have been cleared";
        causes.push(forbidden_field("spec.nodeName", message));
    }
}

/// Validates an update through a subresource. `base_pod` is `old` with the changes that the subresource allows.
fn validate_pod_with_spec(new: &Value, base_pod: &Value, old: &Value) -> StatusCauses {
    validate_with_ratcheting(new, Some(old), |pod, previous_pod| {
        let previous_pod = previous_pod.map(|_| base_pod);
        let mut causes = metadata::validate_metadata(pod, previous_pod, names::validate_dns_subdomain);
        validate_spec(pod, previous_pod, &mut causes);
        causes
    })
}

/// Validates an update through the `ephemeralcontainers` subresource.
pub fn validate_ephemeral_containers_update(new: &Value, old: &Value) -> StatusCauses {
    if is_mirror_pod(old) {
        return vec![forbidden_field("", "static pods do not support ephemeral containers")];
    }
    // Apart from the ephemeral containers, the update follows the ordinary rules.
    let mut base_pod = old.clone();
    if let (Some(base_spec), Some(new_spec)) = (base_pod.get_mut("spec"), new.get("spec")) {
        copy_field(base_spec, new_spec, "ephemeralContainers");
    }
    let mut causes = validate_pod_with_spec(new, &base_pod, old);
    pod_spec::ephemeral::validate_existing_ephemeral_containers(new, old, &mut causes);
    causes
}

/// Validates an update through the `resize` subresource.
pub fn validate_pod_resize(new: &Value, old: &Value) -> StatusCauses {
    if is_mirror_pod(old) {
        return vec![forbidden_field("", "static pods cannot be resized")];
    }
    let mut causes = validate_pod_with_spec(new, &resize::with_resources(old, new), old);
    resize::validate_resize_changes(new, old, &mut causes);
    causes
}
