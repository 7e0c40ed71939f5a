//! PriorityClass and RuntimeClass: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::pod_spec;
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, boolean_column, integer_column, number_cell, string_column, text_cell,
};
use crate::BuiltinKind;
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{bool_at, int_at, set_default, set_default_if_absent, str_at};
use crate::validation::status_causes::{StatusCauses, forbidden_field};
use crate::validation::{metadata, names};

/// Priorities above this value are reserved for system pods.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;
const SYSTEM_PRIORITY_CLASSES: [(&str, i64); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

pub const PRIORITY_CLASS: BuiltinKind = BuiltinKind {
    group: "scheduling.k8s.io",
    kind: "PriorityClass",
    plural: "priorityclasses",
    singular: "priorityclass",
    short_names: &["pc"],
    namespaced: false,
    columns: &[
        NAME_COLUMN,
        integer_column("Value", |class, _| number_cell(class, "/value")),
        boolean_column("Global-Default", |class, _| bool_at(class, "/globalDefault").into()),
        AGE_COLUMN,
        string_column("PreemptionPolicy", |class, _| text_cell(class, "/preemptionPolicy")),
    ],
    defaults: |object| {
        if let Some(class) = object.as_object_mut() {
            set_default(class, "value", 0);
            set_default_if_absent(class, "preemptionPolicy", "PreemptLowerPriority");
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_priority),
        FieldRule::one_of("preemptionPolicy", &["PreemptLowerPriority", "Never"]),
        FieldRule::forbidden_change("value", "may not be changed in an update."),
        FieldRule::immutable("preemptionPolicy"),
    ],
    generation_field: "value",
    ..BASE_KIND
};

pub const RUNTIME_CLASS: BuiltinKind = BuiltinKind {
    group: "node.k8s.io",
    kind: "RuntimeClass",
    plural: "runtimeclasses",
    singular: "runtimeclass",
    namespaced: false,
    columns: &[NAME_COLUMN, string_column("Handler", |class, _| text_cell(class, "/handler")), AGE_COLUMN],
    rules: &[
        FieldRule::METADATA,
        FieldRule::text("handler", names::validate_dns_label),
        FieldRule::value("overhead.podFixed", pod_spec::validate_resource_list)
            .reported_at("overhead.limits"),
        FieldRule::value("scheduling.nodeSelector", metadata::validate_labels),
        FieldRule::items("scheduling.tolerations", &[FieldRule::value("", pod_spec::validate_toleration)]),
        FieldRule::unique("scheduling.tolerations", ""),
        FieldRule::immutable("handler"),
    ],
    allows_create_on_update: true,
    requires_resource_version: true,
    ..BASE_KIND
};

fn validate_priority(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let (name, value) = (str_at(new, "/metadata/name"), int_at(new, "/value").unwrap_or(0));
    if name.starts_with("system-") {
        let message = match SYSTEM_PRIORITY_CLASSES.iter().find(|(class_name, _)| *class_name == name) {
            None => format!("{name} is not a known system priority class"),
            Some((_, expected)) if *expected != value => {
                format!("value of {name} PriorityClass must be {expected}")
            }
            Some(_) if bool_at(new, "/globalDefault") => {
                format!("globalDefault of {name} PriorityClass must be false")
            }
            Some(_) => String::new(),
        };
        if !message.is_empty() {
            let prefix =
                "priority class names with 'system-' prefix are reserved for system use only. error: ";
            causes.push(forbidden_field("metadata.name", &format!("{prefix}{message}")));
        }
    } else if value > MAX_USER_PRIORITY {
        let message = format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
        causes.push(forbidden_field("value", &message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error_messages(causes: StatusCauses) -> Vec<String> {
        causes.into_iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn priority_is_immutable_and_system_classes_are_reserved() {
        let check = |name: &str, value: i64, old: Option<&Value>| {
            let mut class = json!({"metadata": {"name": name}, "value": value});
            (PRIORITY_CLASS.defaults)(&mut class);
            error_messages(PRIORITY_CLASS.validate(&class, old))
        };
        let reserved = |message: &str| {
            let prefix =
                "priority class names with 'system-' prefix are reserved for system use only. error:";
            vec![format!("metadata.name: Forbidden: {prefix} {message}")]
        };
        assert_eq!(check("high", 1000, None), [""; 0]);
        assert_eq!(check("system-node-critical", 2_000_001_000, None), [""; 0]);
        assert_eq!(
            check("system-mine", 1, None),
            reserved("system-mine is not a known system priority class")
        );
        assert_eq!(
            check("system-node-critical", 1, None),
            reserved("value of system-node-critical PriorityClass must be 2000001000")
        );
        assert_eq!(check("high", MAX_USER_PRIORITY + 1, None).len(), 1);
        let old =
            json!({"metadata": {"name": "high"}, "value": 1000, "preemptionPolicy": "PreemptLowerPriority"});
        assert_eq!(check("high", 1001, Some(&old)), ["value: Forbidden: may not be changed in an update."]);
    }

    #[test]
    fn runtime_class_handler_is_immutable() {
        let old = json!({"metadata": {"name": "kata"}, "handler": "kata"});
        let new = json!({"metadata": {"name": "kata"}, "handler": "other", "overhead": {"podFixed": {"cpu": "-1"}},
            "scheduling": {"tolerations": [{"key": "a", "operator": "Any"}]}});
        let fields: Vec<String> =
            RUNTIME_CLASS.validate(&new, Some(&old)).into_iter().map(|c| c.field).collect();
        assert_eq!(fields, ["overhead.limits[cpu]", "scheduling.tolerations[0].operator", "handler"]);
    }
}
