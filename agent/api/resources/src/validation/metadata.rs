//! Validates `metadata`, label selectors and immutable fields, which many kinds share.

use serde_json::Value;

use crate::encoding::json::{array_at, bool_at, str_at};
use crate::validation::names::{self, NameValidator};
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, validate_text, value_too_long,
};

/// The maximum size of all annotations of an object, in bytes.
const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// Finalizers that record the propagation policy of a delete: dependents are orphaned, or deleted first.
const ORPHAN_FINALIZER: &str = "orphan";
const FOREGROUND_FINALIZER: &str = "foregroundDeletion";

/// Validates `metadata`. On update, `old` is the stored object, whose name, namespace, uid and creation time
/// must not change.
pub fn validate_metadata(new: &Value, old: Option<&Value>, rule: NameValidator) -> StatusCauses {
    let mut causes = StatusCauses::new();
    let name = str_at(new, "/metadata/name");
    if name.is_empty() {
        causes.push(required_value("metadata.name", "name or generateName is required"));
    } else {
        validate_text(name, "metadata.name", rule, &mut causes);
    }
    validate_labels(&new["metadata"]["labels"], "metadata.labels", &mut causes);
    validate_annotations(&new["metadata"]["annotations"], "metadata.annotations", &mut causes);
    validate_owner_references(new, &mut causes);
    validate_finalizers(new, &mut causes);
    if let Some(old) = old {
        for field in ["name", "namespace", "uid", "creationTimestamp"] {
            let pointer = format!("/metadata/{field}");
            if str_at(new, &pointer) != str_at(old, &pointer) {
                causes.push(invalid_value(
                    format!("metadata.{field}"),
                    str_at(new, &pointer),
                    "field is immutable",
                ));
            }
        }
    }
    causes
}

/// Validates the owner references. Only one owner can be the controller, and garbage collection needs each
/// owner's kind, name and uid.
fn validate_owner_references(object: &Value, causes: &mut StatusCauses) {
    const OWNER_REFERENCES_PATH: &str = "metadata.ownerReferences";
    let owners = array_at(object, "/metadata/ownerReferences");
    let mut controller: Option<String> = None;
    for owner in owners {
        let owner_field = |name: &str| str_at(owner, &format!("/{name}"));
        let group_version: Vec<&str> = owner_field("apiVersion").split('/').collect();
        if !matches!(group_version[..], [version] | [_, version] if !version.is_empty()) {
            let field = format!("{OWNER_REFERENCES_PATH}.apiVersion");
            causes.push(invalid_value(field, owner_field("apiVersion"), "version must not be empty"));
        }
        for name in ["kind", "name", "uid"].into_iter().filter(|name| owner_field(name).is_empty()) {
            causes.push(invalid_value(format!("{OWNER_REFERENCES_PATH}.{name}"), "", "must not be empty"));
        }
        if owner_field("apiVersion") == "v1" && owner_field("kind") == "Event" {
            let message = "/v1, Kind=Event is disallowed from being an owner";
            causes.push(invalid_value(OWNER_REFERENCES_PATH, owner.clone(), message));
        }
        if bool_at(owner, "/controller") {
            let owner_name = format!("{}/{}", owner_field("kind"), owner_field("name"));
            match &controller {
                Some(first_controller) => {
                    let message = format!(
                        "Only one reference can have Controller set to true. Found \"true\" in references for \
                         {first_controller} and {owner_name}"
                    );
                    causes.push(invalid_value(OWNER_REFERENCES_PATH, owners.to_vec(), &message));
                }
                None => controller = Some(owner_name),
            }
        }
    }
}

fn validate_finalizers(object: &Value, causes: &mut StatusCauses) {
    const FINALIZERS_PATH: &str = "metadata.finalizers";
    let finalizers: Vec<&str> =
        array_at(object, "/metadata/finalizers").iter().filter_map(Value::as_str).collect();
    for name in &finalizers {
        validate_text(name, FINALIZERS_PATH, names::validate_qualified_name, causes);
    }
    if [ORPHAN_FINALIZER, FOREGROUND_FINALIZER].iter().all(|name| finalizers.contains(name)) {
        let message = format!("finalizer {ORPHAN_FINALIZER} and {FOREGROUND_FINALIZER} cannot be both set");
        causes.push(invalid_value(FINALIZERS_PATH, finalizers, &message));
    }
}

/// Validates the finalizers of built-in kinds: each is a standard one or has a domain prefix.
pub fn validate_builtin_finalizers(object: &Value, causes: &mut StatusCauses) {
    for (i, name) in array_at(object, "/metadata/finalizers").iter().enumerate() {
        let name = name.as_str().unwrap_or_default();
        if !name.contains('/') && !["kubernetes", ORPHAN_FINALIZER, FOREGROUND_FINALIZER].contains(&name) {
            let message = "name is neither a standard finalizer name nor is it fully qualified";
            causes.push(invalid_value(format!("metadata.finalizers[{i}]"), name, message));
        }
    }
}

/// Validates the annotations of an object or a pod template. `field` is their path in error messages.
pub fn validate_annotations(annotations: &Value, field: &str, causes: &mut StatusCauses) {
    let mut size = 0;
    for (key, value) in annotations.as_object().into_iter().flatten() {
        size += key.len() + value.as_str().map(str::len).unwrap_or_default();
        validate_text(key, field, names::validate_qualified_name_ignoring_case, causes);
        require_string(value, &format!("{field}.{key}"), causes);
    }
    if size > MAX_ANNOTATIONS_BYTES {
        causes.push(value_too_long(field, MAX_ANNOTATIONS_BYTES));
    }
}

/// Validates labels. `field` is their path in error messages.
pub fn validate_labels(labels: &Value, field: &str, causes: &mut StatusCauses) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        validate_text(key, field, names::validate_qualified_name, causes);
        match value.as_str() {
            Some(label) => validate_text(label, field, names::validate_label_value, causes),
            None => require_string(value, &format!("{field}.{key}"), causes),
        }
    }
}

/// Validates a `LabelSelector`. `field` is its path in error messages.
pub fn validate_label_selector(selector: &Value, field: &str, causes: &mut StatusCauses) {
    validate_labels(&selector["matchLabels"], &format!("{field}.matchLabels"), causes);
    for (i, expression) in array_at(selector, "/matchExpressions").iter().enumerate() {
        validate_selector_requirement(expression, &format!("{field}.matchExpressions[{i}]"), &[], causes);
    }
}

/// Validates an item of `matchExpressions`. `numeric_operators` lists further allowed operators, such as `Gt`
/// and `Lt`, which compare with a single number.
pub fn validate_selector_requirement(
    expression: &Value,
    field: &str,
    numeric_operators: &[&str],
    causes: &mut StatusCauses,
) {
    let (operator, values) = (str_at(expression, "/operator"), array_at(expression, "/values"));
    let values_path = format!("{field}.values");
    match operator {
        "In" | "NotIn" if values.is_empty() => {
            causes.push(required_value(&values_path, "must be specified when `operator` is 'In' or 'NotIn'"));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let message = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            causes.push(forbidden_field(&values_path, message));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other if numeric_operators.contains(&other) => {
            if values.len() != 1 {
                let message = "must be specified single value when `operator` is 'Lt' or 'Gt'";
                causes.push(required_value(&values_path, message));
            }
        }
        other => {
            causes.push(invalid_value(format!("{field}.operator"), other, "not a valid selector operator"))
        }
    }
    let (key, field_path) = (str_at(expression, "/key"), format!("{field}.key"));
    validate_text(key, &field_path, names::validate_qualified_name, causes);
    for (i, value) in values.iter().enumerate().filter_map(|(i, value)| Some((i, value.as_str()?))) {
        validate_text(value, &format!("{values_path}[{i}]"), names::validate_label_value, causes);
    }
}

fn require_string(value: &Value, field: &str, causes: &mut StatusCauses) {
    if !value.is_string() {
        causes.push(invalid_value(field, value.clone(), "must be a string"));
    }
}

/// Adds a cause if the field at a JSON pointer changes in an update.
pub fn validate_immutable_field(
    new: &Value,
    old: Option<&Value>,
    pointer: &str,
    field: &str,
    causes: &mut StatusCauses,
) {
    if let Some(old) = old
        && new.pointer(pointer) != old.pointer(pointer)
    {
        let value = new.pointer(pointer).cloned().unwrap_or_default();
        causes.push(invalid_value(field, value, "field is immutable"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn incomplete_owners_and_malformed_finalizers_are_rejected() {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "a", "uid": "1", "controller": true});
        let validation_messages = |owners: Value, finalizers: Value| {
            let metadata = json!({"name": "a", "ownerReferences": owners, "finalizers": finalizers});
            let causes =
                validate_metadata(&json!({"metadata": metadata}), None, names::validate_dns_subdomain);
            causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect::<Vec<_>>()
        };
        assert_eq!(
            validation_messages(json!([owner]), json!(["example.org/a", "orphan"])),
            Vec::<String>::new()
        );
        assert_eq!(
            validation_messages(json!([{"apiVersion": "apps/", "name": "a"}]), json!([])),
            [
                "metadata.ownerReferences.apiVersion: Invalid value: \"apps/\": version must not be empty",
                "metadata.ownerReferences.kind: Invalid value: \"\": must not be empty",
                "metadata.ownerReferences.uid: Invalid value: \"\": must not be empty",
            ]
        );
        assert!(
            validation_messages(json!([owner, owner]), json!([]))[0]
                .ends_with("for ReplicaSet/a and ReplicaSet/a")
        );
        let event = json!({"apiVersion": "v1", "kind": "Event", "name": "a", "uid": "1"});
        assert!(
            validation_messages(json!([event]), json!([]))[0].ends_with("is disallowed from being an owner")
        );
        assert_eq!(validation_messages(json!([]), json!(["not good"])).len(), 1);
        assert_eq!(validation_messages(json!([]), json!(["orphan", "foregroundDeletion"])).len(), 1);
    }

    #[test]
    fn old_metadata_errors_do_not_block_updates() {
        let kind = crate::find_builtin_by_resource("", "v1", "configmaps").expect("configmaps");
        let old =
            json!({"metadata": {"name": "a", "finalizers": ["mine"], "ownerReferences": [{"name": "b"}]}});
        assert_eq!(kind.validate(&old, None).len(), 4);
        assert_eq!(kind.validate(&old, Some(&old)), []);
    }
}
