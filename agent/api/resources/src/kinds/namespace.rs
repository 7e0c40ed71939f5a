//! Namespace: defaults, validation and table columns.

use serde_json::{Value, json};

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{copy_field, ensure_object, set_default, str_at};
use crate::validation::names;
use crate::validation::status_causes::invalid_value;
use crate::{BuiltinKind, Subresource};

pub const NAMESPACE: BuiltinKind = BuiltinKind {
    kind: "Namespace",
    plural: "namespaces",
    singular: "namespace",
    short_names: &["ns"],
    namespaced: false,
    subresources: &[Subresource::Status, Subresource::Finalize],
    columns: &[
        NAME_COLUMN,
        string_column("Status", |object, _| str_at(object, "/status/phase").into()),
        AGE_COLUMN,
    ],
    selectable_fields: &[("status.phase", "/status/phase"), ("name", "/metadata/name")],
    defaults: set_namespace_defaults,
    // Without this finalizer, the objects in the namespace would outlive it.
    prepare_for_create: |namespace| {
        if let Some(Value::Array(finalizers)) = namespace.pointer_mut("/spec/finalizers")
            && !finalizers.iter().any(|name| name == "kubernetes")
        {
            finalizers.push("kubernetes".into());
        }
    },
    // Only the subresource `finalize` changes the finalizers, which are all of the spec.
    prepare_for_update: |new, old| copy_field(new, old, "spec"),
    rules: &[
        FieldRule::metadata(names::validate_dns_label),
        FieldRule::items("spec.finalizers", &[FieldRule::text("", validate_finalizer)]),
        FieldRule::object(|new, _, causes| {
            let phase = str_at(new, "/status/phase");
            if new["metadata"]["deletionTimestamp"].is_null() && !["", "Active"].contains(&phase) {
                let message = "may only be 'Active' if `deletionTimestamp` is empty";
                causes.push(invalid_value("status.Phase", phase, message));
            }
        }),
    ],
    ..BASE_KIND
};

fn set_namespace_defaults(object: &mut Value) {
    let name = str_at(object, "/metadata/name").to_owned();
    let is_terminating = object.pointer("/metadata/deletionTimestamp").is_some_and(|t| !t.is_null());
    let Some(namespace) = object.as_object_mut() else { return };
    if !name.is_empty()
        && let Some(labels) = ensure_object(namespace, "metadata").and_then(|m| ensure_object(m, "labels"))
    {
        labels.insert("kubernetes.io/metadata.name".to_owned(), name.into());
    }
    // A terminating namespace must not get its finalizer back, or its deletion never ends.
    if !is_terminating && let Some(spec) = ensure_object(namespace, "spec") {
        set_default(spec, "finalizers", json!(["kubernetes"]));
    }
    if let Some(status) = ensure_object(namespace, "status") {
        set_default(status, "phase", "Active");
    }
}

fn validate_finalizer(name: &str) -> Vec<String> {
    let mut messages = names::validate_qualified_name(name);
    if !name.contains('/') && name != "kubernetes" {
        messages.push("name is neither a standard finalizer name nor is it fully qualified".to_owned());
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_namespace_gets_name_label_and_active_phase() {
        let mut namespace = json!({"metadata": {"name": "home"}});
        set_namespace_defaults(&mut namespace);
        let expected = json!({
            "metadata": {"name": "home", "labels": {"kubernetes.io/metadata.name": "home"}},
            "spec": {"finalizers": ["kubernetes"]},
            "status": {"phase": "Active"},
        });
        assert_eq!(namespace, expected);
        assert_eq!(NAMESPACE.validate(&namespace, None), []);
    }

    #[test]
    fn namespace_name_must_be_dns_label() {
        let causes = NAMESPACE.validate(&json!({"metadata": {"name": "a.b"}}), None);
        assert_eq!(causes[0].field, "metadata.name");
    }
}
