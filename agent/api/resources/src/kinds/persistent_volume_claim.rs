//! PersistentVolumeClaim: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, access_modes_cell, string_column, text_cell, wide_column,
};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{JsonObject, array_at, ensure_object, set_default, str_at};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value,
};
use crate::validation::{metadata, names};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, Subresource};

pub const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
pub const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];

pub const PERSISTENT_VOLUME_CLAIM: BuiltinKind = BuiltinKind {
    kind: "PersistentVolumeClaim",
    plural: "persistentvolumeclaims",
    singular: "persistentvolumeclaim",
    short_names: &["pvc"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Status", |claim, _| {
            let is_terminating = !str_at(claim, "/metadata/deletionTimestamp").is_empty();
            if is_terminating { "Terminating".into() } else { text_cell(claim, "/status/phase") }
        }),
        string_column("Volume", |claim, _| text_cell(claim, "/spec/volumeName")),
        string_column("Capacity", |claim, _| text_cell(claim, "/status/capacity/storage")),
        string_column("Access Modes", |claim, _| access_modes_cell(claim, "/status/accessModes")),
        string_column("StorageClass", |claim, _| text_cell(claim, "/spec/storageClassName")),
        string_column("VolumeAttributesClass", |claim, _| {
            match str_at(claim, "/spec/volumeAttributesClassName") {
                "" => "<unset>".into(),
                name => name.into(),
            }
        }),
        AGE_COLUMN,
        wide_column("VolumeMode", |claim, _| text_cell(claim, "/spec/volumeMode")),
    ],
    defaults: |object| {
        if let Some(claim) = object.as_object_mut() {
            set_volume_claim_defaults(claim);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec", validate_volume_claim_spec),
        FieldRule::object(validate_claim_update),
        FieldRule::object(validate_claim_size_and_class_update),
    ],
    returns_deleted_object: true,
    ..BASE_KIND
};

/// Sets the defaults of a claim or of a claim template in a StatefulSet.
pub fn set_volume_claim_defaults(claim: &mut JsonObject) {
    if let Some(spec) = ensure_object(claim, "spec") {
        set_default(spec, "volumeMode", "Filesystem");
    }
    if let Some(status) = ensure_object(claim, "status") {
        set_default(status, "phase", "Pending");
    }
}

fn validate_claim_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    if old.is_some_and(|old| immutable_claim_fields(new, old) != immutable_claim_fields(old, old)) {
        let message = "spec is immutable after creation except resources.requests and volumeAttributesClassName for \
                      bound claims";
        causes.push(forbidden_field("spec", message));
    }
}

/// The requested size of a claim cannot shrink to the size of its volume or below. A VolumeAttributesClass
/// can be replaced but not removed.
fn validate_claim_size_and_class_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let size = |claim: &Value, pointer| claim.pointer(pointer).and_then(ResourceQuantity::from_json);
    let request_pointer = "/spec/resources/requests/storage";
    if let (Some(new_size), Some(old_size)) = (size(new, request_pointer), size(old, request_pointer))
        && new_size < old_size
        && size(old, "/status/capacity/storage").is_some_and(|capacity| new_size <= capacity)
    {
        let message = "field can not be less than status.capacity";
        causes.push(forbidden_field("spec.resources.requests.storage", message));
    }
    let class = |claim: &Value| claim.pointer("/spec/volumeAttributesClassName").cloned().unwrap_or_default();
    if !class(old).is_null() && class(new) != class(old) {
        let message = match class(new).as_str() {
            None => "update from non-nil value to nil is forbidden",
            Some("") => "update from non-nil value to an empty string is forbidden",
            Some(_) => return,
        };
        causes.push(forbidden_field("spec.volumeAttributesClassName", message));
    }
}

/// The claim's spec without the fields that can still change. Which ones these are depends on the state of
/// `old`.
fn immutable_claim_fields(claim: &Value, old: &Value) -> JsonObject {
    let mut spec = claim.get("spec").and_then(Value::as_object).cloned().unwrap_or_default();
    if str_at(old, "/spec/volumeName").is_empty() {
        spec.remove("volumeName");
    }
    if old.pointer("/spec/storageClassName").is_none_or(Value::is_null) {
        spec.remove("storageClassName");
    }
    if str_at(old, "/status/phase") == "Bound" {
        spec.remove("volumeAttributesClassName");
        if let Some(resources) = spec.get_mut("resources").and_then(Value::as_object_mut) {
            resources.remove("requests");
        }
    }
    spec
}

/// Validates the spec of a claim or of a claim template. `field` is its path.
pub fn validate_volume_claim_spec(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const CLAIM_RULES: &[FieldRule] = &[
        FieldRule::value("accessModes", |modes, field, causes| {
            validate_access_modes(modes, field, "at least 1 access mode is required", causes);
        }),
        FieldRule::value("selector", metadata::validate_label_selector),
        FieldRule::value("resources.requests.storage", |size, field, causes| {
            if size.is_null() {
                causes.push(required_value(field, ""));
            } else if ResourceQuantity::from_json(size)
                .is_some_and(|size| size.is_zero() || size.is_negative())
            {
                causes.push(invalid_value(field, size.clone(), "must be greater than zero"));
            }
        })
        .reported_at("resources[storage]"),
        FieldRule::text("storageClassName", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::supported("volumeMode", &VOLUME_MODES).if_not_empty(),
    ];
    validate_fields(CLAIM_RULES, spec, field, causes);
}

/// Validates the access modes of a volume. `empty_detail` explains the error if there are none.
pub fn validate_access_modes(modes: &Value, field: &str, empty_detail: &str, causes: &mut StatusCauses) {
    let modes = array_at(modes, "");
    if modes.is_empty() {
        causes.push(required_value(field, empty_detail));
    }
    for mode in modes.iter().filter_map(Value::as_str).filter(|mode| !ACCESS_MODES.contains(mode)) {
        causes.push(unsupported_value(field, mode, &ACCESS_MODES));
    }
    if modes.len() > 1 && modes.iter().any(|mode| mode == "ReadWriteOncePod") {
        let message = "may not use ReadWriteOncePod with other access modes";
        causes.push(forbidden_field(field, message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn volume_claim_can_grow_once_bound_but_not_shrink() {
        let mut old = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "1Gi"}}}});
        (PERSISTENT_VOLUME_CLAIM.defaults)(&mut old);
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate(&old, None), []);
        let mut new = old.clone();
        new["spec"]["volumeName"] = "pv".into();
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate(&new, Some(&old)), []);
        new["spec"]["resources"]["requests"]["storage"] = "2Gi".into();
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate(&new, Some(&old))[0].field, "spec");
        old["status"]["phase"] = "Bound".into();
        assert_eq!(PERSISTENT_VOLUME_CLAIM.validate(&new, Some(&old)), []);
        old["status"]["capacity"] = json!({"storage": "1Gi"});
        let mut smaller = old.clone();
        smaller["spec"]["resources"]["requests"]["storage"] = "512Mi".into();
        assert_eq!(
            PERSISTENT_VOLUME_CLAIM.validate(&smaller, Some(&old))[0].field,
            "spec.resources.requests.storage"
        );
        let bad = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["Any", "ReadWriteOncePod"],
            "volumeMode": "Tape", "resources": {"requests": {"storage": "0"}}}});
        let fields: Vec<String> =
            PERSISTENT_VOLUME_CLAIM.validate(&bad, None).into_iter().map(|c| c.field).collect();
        assert_eq!(
            fields,
            ["spec.accessModes", "spec.accessModes", "spec.resources[storage]", "spec.volumeMode"]
        );
    }
}
