//! PersistentVolumeClaim: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::resource_names::{is_extended_resource, validate_resource_quantities};
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, access_modes_cell, string_column, text_cell, wide_column,
};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    JsonObject, array_at, ensure_object, ensure_spec, set_default, set_default_if_absent, str_at,
};
use crate::rules::storage::STORAGE_CLASS_ANNOTATION;
use crate::validation::normalization::restore_quantity_spellings;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value,
};
use crate::validation::{metadata, names};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, Subresource};

pub const ACCESS_MODES: [&str; 4] = ["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
pub const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];
const RESIZE_STATUSES: [&str; 5] = [
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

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
        mirror_data_source(object);
    },
    prepare_for_update: |new, old| {
        // The size is immutable until the claim is bound.
        if old["status"]["phase"] != "Bound" {
            restore_quantity_spellings(old, new, &["spec"]);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec", |spec, field, causes| {
            validate_volume_claim_spec(&without_ignored_sources(spec).into(), field, causes);
        }),
        FieldRule::object(validate_claim_update),
        FieldRule::object(validate_claim_size_and_class_update),
        FieldRule::value("status.capacity", validate_resource_quantities),
        FieldRule::value("status.allocatedResources", validate_resource_quantities),
        FieldRule::keys("status.allocatedResources", validate_claim_resource_name),
        FieldRule::keys("status.allocatedResourceStatuses", validate_claim_resource_name),
        FieldRule::supported("status.allocatedResourceStatuses.storage", &RESIZE_STATUSES).if_present(),
    ],
    returns_deleted_object: true,
    ..BASE_KIND
};

/// Sets the defaults of a claim or of a claim template in a StatefulSet.
pub fn set_volume_claim_defaults(claim: &mut JsonObject) {
    if let Some(spec) = ensure_object(claim, "spec") {
        set_default_if_absent(spec, "volumeMode", "Filesystem");
    }
    if let Some(status) = ensure_object(claim, "status") {
        set_default(status, "phase", "Pending");
    }
}

/// Whether `dataSource` names neither a claim nor a snapshot. Other sources belong into `dataSourceRef`.
pub fn has_unsupported_data_source(spec: &Value) -> bool {
    let source = (str_at(spec, "/dataSource/apiGroup"), str_at(spec, "/dataSource/kind"));
    spec["dataSource"].is_object()
        && spec["dataSourceRef"].is_null()
        && !matches!(source, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot"))
}

/// Returns a claim's spec without the data sources that upstream drops. Bramble keeps them, with a warning.
fn without_ignored_sources(spec: &Value) -> JsonObject {
    let mut fields = spec.as_object().cloned().unwrap_or_default();
    if has_unsupported_data_source(spec) {
        fields.remove("dataSource");
    }
    if !str_at(spec, "/dataSourceRef/namespace").is_empty() {
        fields.remove("dataSourceRef");
    }
    fields
}

/// Sets `dataSource` and `dataSourceRef` from each other. Provisioners read the first, populators the second.
fn mirror_data_source(claim: &mut Value) {
    let sources = without_ignored_sources(&claim["spec"]);
    let (name, mut source) = match (sources.get("dataSource"), sources.get("dataSourceRef")) {
        (Some(source), None) => ("dataSourceRef", source.clone()),
        (None, Some(source)) => ("dataSource", source.clone()),
        _ => return,
    };
    if let (Some(fields), Some(spec)) = (source.as_object_mut(), ensure_spec(claim)) {
        fields.remove("namespace");
        set_default(spec, name, source);
    }
}

fn validate_claim_resource_name(name: &str) -> Vec<String> {
    if name == "storage" || is_extended_resource(name) {
        names::validate_qualified_name(name)
    } else {
        vec!["must be 'storage' or have a domain prefix".to_owned()]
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
/// that is in effect can be replaced but not removed.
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
    let [old_annotation, new_annotation] =
        [old, new].map(|claim| &claim["metadata"]["annotations"][STORAGE_CLASS_ANNOTATION]);
    let is_moved_to_spec = new_annotation.is_null() && *old_annotation == new["spec"]["storageClassName"];
    if old_annotation.as_str().unwrap_or_default() != new_annotation.as_str().unwrap_or_default()
        && !is_moved_to_spec
    {
        let field = format!("metadata.annotations.{STORAGE_CLASS_ANNOTATION}");
        causes.push(invalid_value(field, new_annotation.clone(), "field is immutable"));
    }
    let class = |claim: &Value| claim.pointer("/spec/volumeAttributesClassName").cloned().unwrap_or_default();
    if !old["status"]["currentVolumeAttributesClassName"].is_null() && class(new) != class(old) {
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
    let mut spec = without_ignored_sources(&claim["spec"]);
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
        FieldRule::supported("volumeMode", &VOLUME_MODES).if_present(),
        FieldRule::fields("dataSource", SOURCE_RULES),
        FieldRule::fields("dataSourceRef", SOURCE_RULES),
        FieldRule::text("volumeAttributesClassName", names::validate_dns_subdomain).if_not_empty(),
    ];
    const SOURCE_RULES: &[FieldRule] = &[
        FieldRule::required("name"),
        FieldRule::required("kind"),
        FieldRule::text("apiGroup", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::value("", |source, field, causes| {
            if str_at(source, "/apiGroup").is_empty() && source["kind"] != "PersistentVolumeClaim" {
                let message = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
                causes.push(invalid_value(field, str_at(source, "/kind"), message));
            }
        }),
    ];
    validate_fields(CLAIM_RULES, spec, field, causes);
    let (source, reference) = (&spec["dataSource"], &spec["dataSourceRef"]);
    if source.is_object()
        && reference.is_object()
        && ["apiGroup", "kind", "name"].iter().any(|name| source[name] != reference[name])
    {
        causes.push(invalid_value(format!("{field}.dataSource"), source.clone(), "must match dataSourceRef"));
    }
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
