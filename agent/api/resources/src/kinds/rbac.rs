//! Role, ClusterRole and their bindings: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, CREATED_AT_COLUMN, NAME_COLUMN, string_column, wide_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, array_objects_mut, ensure_object, set_default, str_at};
use crate::selectors::label_selector::Selector;
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, invalid_value, required_value, unsupported_value, validate_text,
};
use crate::{BuiltinKind, TableColumn};

const RBAC_API_GROUP: &str = "rbac.authorization.k8s.io";

/// Names can have characters that DNS does not allow, such as `system:node`.
const METADATA_RULE: FieldRule = FieldRule::metadata(names::validate_path_segment_name);

const BASE_ROLE_KIND: BuiltinKind = BuiltinKind {
    group: RBAC_API_GROUP,
    columns: &[NAME_COLUMN, CREATED_AT_COLUMN],
    defaults: set_role_defaults,
    allows_create_on_update: true,
    ..BASE_KIND
};

/// Upstream serves a role without rules with `rules: null`. Argo CD reports any other form as out of sync.
fn set_role_defaults(role: &mut Value) {
    if role.is_object() && array_at(role, "/rules").is_empty() {
        role["rules"] = Value::Null;
    }
}

pub const ROLE: BuiltinKind = BuiltinKind {
    kind: "Role",
    plural: "roles",
    singular: "role",
    rules: &[
        METADATA_RULE,
        FieldRule::items(
            "rules",
            &[FieldRule::value("", |rule, field, causes| validate_policy_rule(rule, true, field, causes))],
        ),
    ],
    ..BASE_ROLE_KIND
};

pub const CLUSTER_ROLE: BuiltinKind = BuiltinKind {
    kind: "ClusterRole",
    plural: "clusterroles",
    singular: "clusterrole",
    namespaced: false,
    rules: &[
        METADATA_RULE,
        FieldRule::items(
            "rules",
            &[FieldRule::value("", |rule, field, causes| validate_policy_rule(rule, false, field, causes))],
        ),
        FieldRule::fields("aggregationRule", AGGREGATION_RULES),
    ],
    ..BASE_ROLE_KIND
};

const BASE_ROLE_BINDING_KIND: BuiltinKind = BuiltinKind {
    group: RBAC_API_GROUP,
    columns: &[
        NAME_COLUMN,
        string_column("Role", |binding, _| {
            format!("{}/{}", str_at(binding, "/roleRef/kind"), str_at(binding, "/roleRef/name")).into()
        }),
        AGE_COLUMN,
        subjects_column("Users", |binding, _| subject_names_cell(binding, "User")),
        subjects_column("Groups", |binding, _| subject_names_cell(binding, "Group")),
        subjects_column("ServiceAccounts", |binding, _| subject_names_cell(binding, "ServiceAccount")),
    ],
    defaults: set_role_binding_defaults,
    allows_create_on_update: true,
    ..BASE_KIND
};

pub const ROLE_BINDING: BuiltinKind = BuiltinKind {
    kind: "RoleBinding",
    plural: "rolebindings",
    singular: "rolebinding",
    rules: &[
        METADATA_RULE,
        FieldRule::supported("roleRef.apiGroup", &[RBAC_API_GROUP]),
        FieldRule::supported("roleRef.kind", &["Role", "ClusterRole"]),
        FieldRule::fields("", ROLE_BINDING_RULES),
    ],
    ..BASE_ROLE_BINDING_KIND
};

pub const CLUSTER_ROLE_BINDING: BuiltinKind = BuiltinKind {
    kind: "ClusterRoleBinding",
    plural: "clusterrolebindings",
    singular: "clusterrolebinding",
    namespaced: false,
    rules: &[
        METADATA_RULE,
        FieldRule::supported("roleRef.apiGroup", &[RBAC_API_GROUP]),
        FieldRule::supported("roleRef.kind", &["ClusterRole"]),
        FieldRule::fields("", ROLE_BINDING_RULES),
    ],
    ..BASE_ROLE_BINDING_KIND
};

const fn subjects_column(name: &'static str, cell: fn(&Value, &crate::CellContext) -> Value) -> TableColumn {
    wide_column(name, cell)
}

/// The names of those subjects of a binding that are of the given kind.
fn subject_names_cell(binding: &Value, kind: &str) -> Value {
    let subjects = array_at(binding, "/subjects").iter().filter(|subject| str_at(subject, "/kind") == kind);
    let name = |subject: &Value| match str_at(subject, "/namespace") {
        "" => str_at(subject, "/name").to_owned(),
        namespace => format!("{namespace}/{}", str_at(subject, "/name")),
    };
    subjects.map(name).collect::<Vec<_>>().join(", ").into()
}

fn set_role_binding_defaults(object: &mut Value) {
    let Some(binding) = object.as_object_mut() else { return };
    if let Some(role) = ensure_object(binding, "roleRef") {
        set_default(role, "apiGroup", RBAC_API_GROUP);
    }
    for subject in array_objects_mut(binding, "subjects") {
        if matches!(subject.get("kind").and_then(Value::as_str), Some("User" | "Group")) {
            set_default(subject, "apiGroup", RBAC_API_GROUP);
        }
    }
}

fn validate_policy_rule(rule: &Value, namespaced: bool, field: &str, causes: &mut StatusCauses) {
    let has_items = |name: &str| !array_at(rule, &format!("/{name}")).is_empty();
    if !has_items("verbs") {
        causes.push(required_value(format!("{field}.verbs"), "verbs must contain at least one value"));
    }
    if has_items("nonResourceURLs") {
        let message = if namespaced {
            "namespaced rules cannot apply to non-resource URLs"
        } else if has_items("apiGroups") || has_items("resources") || has_items("resourceNames") {
            "rules cannot apply to both regular resources and non-resource URLs"
        } else {
            return;
        };
        let urls = rule["nonResourceURLs"].clone();
        return causes.push(invalid_value(format!("{field}.nonResourceURLs"), urls, message));
    }
    for (name, noun) in [("apiGroups", "api group"), ("resources", "resource")] {
        if !has_items(name) {
            let message = format!("resource rules must supply at least one {noun}");
            causes.push(required_value(format!("{field}.{name}"), &message));
        }
    }
}

const AGGREGATION_RULES: &[FieldRule] = &[
    FieldRule::required_because(
        "clusterRoleSelectors",
        "at least one clusterRoleSelector required if aggregationRule is non-nil",
    ),
    FieldRule::items(
        "clusterRoleSelectors",
        &[FieldRule::value("", |selector, field, causes| {
            if let Err(error) = Selector::from_label_selector(selector) {
                causes.push(invalid_value(field, selector.clone(), &error.to_string()));
            }
        })],
    ),
];

const ROLE_BINDING_RULES: &[FieldRule] = &[
    FieldRule::required_text("roleRef.name", names::validate_path_segment_name),
    FieldRule::object(|new, _, causes| {
        let namespaced = !str_at(new, "/metadata/namespace").is_empty();
        for (i, subject) in array_at(new, "/subjects").iter().enumerate() {
            validate_role_binding_subject(subject, &format!("subjects[{i}]"), namespaced, causes);
        }
    }),
    FieldRule::object(|new, old, causes| {
        if old.is_some_and(|old| new.get("roleRef") != old.get("roleRef")) {
            causes.push(invalid_value("roleRef", new["roleRef"].clone(), "cannot change roleRef"));
        }
    }),
];

fn validate_role_binding_subject(subject: &Value, field: &str, namespaced: bool, causes: &mut StatusCauses) {
    let (name, group) = (str_at(subject, "/name"), str_at(subject, "/apiGroup"));
    if name.is_empty() {
        causes.push(required_value(format!("{field}.name"), ""));
    }
    match str_at(subject, "/kind") {
        "ServiceAccount" => {
            if !name.is_empty() {
                let field = format!("{field}.name");
                validate_text(name, &field, names::validate_dns_subdomain, causes);
            }
            if !group.is_empty() {
                causes.push(unsupported_value(format!("{field}.apiGroup"), group, &[""]));
            }
            // In a RoleBinding, the namespace of a service account defaults to that of the binding.
            if !namespaced && str_at(subject, "/namespace").is_empty() {
                causes.push(required_value(format!("{field}.namespace"), ""));
            }
        }
        "User" | "Group" => {
            if group != RBAC_API_GROUP {
                causes.push(unsupported_value(format!("{field}.apiGroup"), group, &[RBAC_API_GROUP]));
            }
        }
        other => {
            let kinds = ["ServiceAccount", "User", "Group"];
            causes.push(unsupported_value(format!("{field}.kind"), other, &kinds));
        }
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
    fn role_rule_covers_either_resources_or_urls() {
        let rules = json!([{"verbs": ["get"]}, {"verbs": [], "nonResourceURLs": ["/metrics"]},
            {"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
        let role = json!({"metadata": {"name": "system:reader"}, "rules": rules});
        assert_eq!(
            error_messages(ROLE.validate(&role, None)),
            [
                "rules[0].apiGroups: Required value: resource rules must supply at least one api group",
                "rules[0].resources: Required value: resource rules must supply at least one resource",
                "rules[1].verbs: Required value: verbs must contain at least one value",
                "rules[1].nonResourceURLs: Invalid value: [\"/metrics\"]: namespaced rules cannot apply to non-resource URLs",
            ]
        );
        assert_eq!(CLUSTER_ROLE.validate(&role, None).len(), 3);
    }

    #[test]
    fn role_ref_is_immutable() {
        let mut old = json!({"metadata": {"name": "b", "namespace": "home"}, "roleRef": {"kind": "Role", "name": "r"},
            "subjects": [{"kind": "User", "name": "eve"}, {"kind": "ServiceAccount", "name": "sa", "namespace": "x"}]});
        set_role_binding_defaults(&mut old);
        assert_eq!(ROLE_BINDING.validate(&old, None), []);
        assert_eq!(
            (subject_names_cell(&old, "User"), subject_names_cell(&old, "ServiceAccount")),
            (json!("eve"), json!("x/sa"))
        );
        let mut new = old.clone();
        new["roleRef"]["name"] = "admin".into();
        assert!(
            error_messages(ROLE_BINDING.validate(&new, Some(&old)))[0].ends_with("cannot change roleRef")
        );
        assert_eq!(
            error_messages(CLUSTER_ROLE_BINDING.validate(&old, None)),
            ["roleRef.kind: Unsupported value: \"Role\": supported values: \"ClusterRole\""]
        );
    }
}
