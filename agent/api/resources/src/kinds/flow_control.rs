//! FlowSchema and PriorityLevelConfiguration: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column, text_cell, text_or_none};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    JsonObject, array_at, bool_at, ensure_object, ensure_spec, int_at, object_mut, set_default, str_at,
};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value,
};
use crate::{BuiltinKind, Subresource};

const BASE_FLOW_CONTROL_KIND: BuiltinKind = BuiltinKind {
    group: "flowcontrol.apiserver.k8s.io",
    namespaced: false,
    subresources: &[Subresource::Status],
    status_metadata: &[],
    generation_field: "spec",
    no_controller: true,
    ..BASE_KIND
};

pub const FLOW_SCHEMA: BuiltinKind = BuiltinKind {
    kind: "FlowSchema",
    plural: "flowschemas",
    singular: "flowschema",
    columns: &[
        NAME_COLUMN,
        string_column("PriorityLevel", |schema, _| {
            text_cell(schema, "/spec/priorityLevelConfiguration/name")
        }),
        string_column("MatchingPrecedence", |schema, _| {
            number_or_none_cell(schema, "/spec/matchingPrecedence")
        }),
        string_column("DistinguisherMethod", |schema, _| {
            text_or_none(str_at(schema, "/spec/distinguisherMethod/type"))
        }),
        AGE_COLUMN,
        string_column("MissingPL", |schema, _| {
            let conditions = array_at(schema, "/status/conditions").iter();
            let mut dangling_statuses =
                conditions.filter(|c| str_at(c, "/type") == "Dangling").map(|c| str_at(c, "/status"));
            dangling_statuses.next_back().unwrap_or("?").into()
        }),
    ],
    defaults: |object| {
        if let Some(spec) = ensure_spec(object) {
            set_default_if_zero(spec, "matchingPrecedence", 1000);
        }
        add_missing_status(object);
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::at_least("spec.matchingPrecedence", 1, "must be a positive value"),
        FieldRule::at_most("spec.matchingPrecedence", 10_000, "must not be greater than 10000"),
        FieldRule::object(|new, _, causes| {
            if new["spec"]["matchingPrecedence"] == 1 && str_at(new, "/metadata/name") != "exempt" {
                let message = "only the schema named 'exempt' may have matchingPrecedence 1";
                causes.push(invalid_value("spec.matchingPrecedence", 1, message));
            }
        }),
        FieldRule::fields(
            "spec.distinguisherMethod",
            &[FieldRule::one_of("type", &["ByNamespace", "ByUser"])],
        ),
        FieldRule::required_because(
            "spec.priorityLevelConfiguration.name",
            "must reference a priority level",
        ),
        FieldRule::text("spec.priorityLevelConfiguration.name", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::items("spec.rules", FLOW_SCHEMA_RULES),
        CONDITIONS_RULE,
    ],
    ..BASE_FLOW_CONTROL_KIND
};

pub const PRIORITY_LEVEL_CONFIGURATION: BuiltinKind = BuiltinKind {
    kind: "PriorityLevelConfiguration",
    plural: "prioritylevelconfigurations",
    singular: "prioritylevelconfiguration",
    columns: &[
        NAME_COLUMN,
        string_column("Type", |level, _| text_cell(level, "/spec/type")),
        string_column("NominalConcurrencyShares", |level, _| {
            number_or_none_cell(level, "/spec/limited/nominalConcurrencyShares")
        }),
        string_column("Queues", |level, _| {
            number_or_none_cell(level, "/spec/limited/limitResponse/queuing/queues")
        }),
        string_column("HandSize", |level, _| {
            number_or_none_cell(level, "/spec/limited/limitResponse/queuing/handSize")
        }),
        string_column("QueueLengthLimit", |level, _| {
            number_or_none_cell(level, "/spec/limited/limitResponse/queuing/queueLengthLimit")
        }),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(spec) = ensure_spec(object) {
            set_priority_level_defaults(spec);
        }
        add_missing_status(object);
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::object(validate_priority_level_type),
        FieldRule::fields("spec.exempt", CONCURRENCY_RULES),
        FieldRule::fields("spec.limited", CONCURRENCY_RULES),
        FieldRule::fields("spec.limited", &[FieldRule::value("limitResponse", validate_limit_response)]),
        CONDITIONS_RULE,
    ],
    ..BASE_FLOW_CONTROL_KIND
};

fn number_or_none_cell(level: &Value, pointer: &str) -> Value {
    text_or_none(&int_at(level, pointer).map(|n| n.to_string()).unwrap_or_default())
}

/// Upstream always writes `status`, even if it is empty.
fn add_missing_status(object: &mut Value) {
    if let Some(object) = object.as_object_mut() {
        ensure_object(object, "status");
    }
}

fn set_default_if_zero(fields: &mut JsonObject, name: &str, value: i64) {
    if fields.get(name).is_none_or(|number| number.is_null() || number == 0) {
        fields.insert(name.to_owned(), value.into());
    }
}

const CONDITIONS_RULE: FieldRule = FieldRule::fields(
    "status",
    &[
        FieldRule::unique("conditions", "type"),
        FieldRule::items("conditions", &[FieldRule::required("type")]),
    ],
);

fn set_priority_level_defaults(spec: &mut JsonObject) {
    if spec.get("type").is_some_and(|kind| kind == "Exempt") {
        ensure_object(spec, "exempt");
    }
    for (part, shares) in [("exempt", 0), ("limited", 30)] {
        if let Some(part) = object_mut(spec, part) {
            set_default(part, "nominalConcurrencyShares", shares);
            set_default(part, "lendablePercent", 0);
        }
    }
    let queuing = object_mut(spec, "limited")
        .and_then(|limited| object_mut(limited, "limitResponse"))
        .and_then(|response| object_mut(response, "queuing"));
    if let Some(queuing) = queuing {
        for (name, value) in [("handSize", 8), ("queues", 64), ("queueLengthLimit", 50)] {
            set_default_if_zero(queuing, name, value);
        }
    }
}

/// The rules for an item of `rules` in a FlowSchema.
const FLOW_SCHEMA_RULES: &[FieldRule] = &[
    FieldRule::required_because("subjects", "subjects must contain at least one value"),
    FieldRule::items("subjects", &[FieldRule::value("", validate_flow_schema_subject)]),
    FieldRule::value("", |rule, field, causes| {
        if ["/resourceRules", "/nonResourceRules"].iter().all(|list| array_at(rule, list).is_empty()) {
            let message = "at least one of resourceRules and nonResourceRules has to be non-empty";
            causes.push(required_value(field, message));
        }
    }),
    FieldRule::items("resourceRules", RESOURCE_RULES),
    FieldRule::items("nonResourceRules", NON_RESOURCE_RULES),
];

const RESOURCE_RULES: &[FieldRule] = &[
    FieldRule::fields("", VERB_RULES),
    FieldRule::required_because("apiGroups", "resource rules must supply at least one api group"),
    FieldRule::lone_wildcard("apiGroups", "if '*' is present, must not specify other api groups"),
    FieldRule::required_because("resources", "resource rules must supply at least one resource"),
    FieldRule::lone_wildcard("resources", "if '*' is present, must not specify other resources"),
    FieldRule::value("", |rule, field, causes| {
        if !bool_at(rule, "/clusterScope") && array_at(rule, "/namespaces").is_empty() {
            let message = "resource rules that are not cluster scoped must supply at least one namespace";
            causes.push(required_value(format!("{field}.namespaces"), message));
        }
    }),
    FieldRule::lone_wildcard("namespaces", "if '*' is present, must not specify other namespaces"),
    FieldRule::items(
        "namespaces",
        &[FieldRule::text("", |name| if name == "*" { Vec::new() } else { names::validate_dns_label(name) })],
    ),
];

const NON_RESOURCE_RULES: &[FieldRule] = &[
    FieldRule::fields("", VERB_RULES),
    FieldRule::required_because("nonResourceURLs", "nonResourceURLs must contain at least one value"),
    FieldRule::lone_wildcard(
        "nonResourceURLs",
        "if '*' is present, must not specify other non-resource URLs",
    ),
    FieldRule::items("nonResourceURLs", &[FieldRule::text("", validate_non_resource_url)]),
];

fn validate_non_resource_url(url: &str) -> Vec<String> {
    let path = url.strip_suffix("/*").map_or(url, |prefix| &url[..=prefix.len()]);
    let is_valid =
        url == "*" || (path.starts_with('/') && !path.contains([' ', '*']) && !path.contains("//"));
    let message = "must start with a slash, have no spaces or double slashes, and have a wildcard only as its last segment";
    if is_valid { Vec::new() } else { vec![message.to_owned()] }
}

const VERB_RULES: &[FieldRule] = &[
    FieldRule::required_because("verbs", "verbs must contain at least one value"),
    FieldRule::lone_wildcard("verbs", "if '*' is present, must not specify other verbs"),
    FieldRule::value("verbs", |verbs, field, causes| {
        const VERBS: [&str; 9] =
            ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
        let is_known = |verb: &Value| verb.as_str().is_some_and(|verb| verb == "*" || VERBS.contains(&verb));
        if !array_at(verbs, "").iter().all(is_known) {
            causes.push(unsupported_value(field, verbs.clone(), &VERBS));
        }
    }),
];

const SERVICE_ACCOUNT_RULES: &[FieldRule] = &[
    FieldRule::text(
        "name",
        |name| if name == "*" { Vec::new() } else { names::validate_dns_subdomain(name) },
    )
    .if_not_empty(),
    FieldRule::required_text("namespace", names::validate_dns_label),
];

fn validate_flow_schema_subject(subject: &Value, field: &str, causes: &mut StatusCauses) {
    const SUBJECT_KINDS: [&str; 3] = ["Group", "ServiceAccount", "User"];
    let kind = str_at(subject, "/kind");
    if !SUBJECT_KINDS.contains(&kind) {
        causes.push(unsupported_value(format!("{field}.kind"), kind, &SUBJECT_KINDS));
        return;
    }
    for (subject_kind, name) in SUBJECT_KINDS.into_iter().zip(["group", "serviceAccount", "user"]) {
        let field_path = format!("{field}.{name}");
        match subject.get(name).filter(|identity| identity.is_object()) {
            None if subject_kind == kind => {
                causes.push(required_value(
                    field_path,
                    &format!("{name} is required when subject kind is '{subject_kind}'"),
                ));
            }
            Some(_) if subject_kind != kind => {
                causes.push(forbidden_field(
                    field_path,
                    &format!("{name} is forbidden when subject kind is not '{subject_kind}'"),
                ));
            }
            Some(identity) => {
                if str_at(identity, "/name").is_empty() {
                    causes.push(required_value(format!("{field_path}.name"), ""));
                }
                if subject_kind == "ServiceAccount" {
                    validate_fields(SERVICE_ACCOUNT_RULES, identity, &field_path, causes);
                }
            }
            None => {}
        }
    }
}

fn validate_priority_level_type(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let kind = str_at(new, "/spec/type");
    if (str_at(new, "/metadata/name") == "exempt") != (kind == "Exempt") {
        causes.push(invalid_value(
            "spec.type",
            kind,
            "type must be 'Exempt' if and only if name is 'exempt'",
        ));
    }
    let has_settings = |part: &str| new["spec"][part].is_object();
    match kind {
        "Exempt" if has_settings("limited") => {
            causes.push(forbidden_field("spec.limited", "must be nil if the type is not Limited"));
        }
        "Limited" if has_settings("exempt") => {
            causes.push(forbidden_field("spec.exempt", "must be nil if the type is Limited"));
        }
        "Limited" if !has_settings("limited") => {
            causes.push(required_value("spec.limited", "must not be empty when type is Limited"));
        }
        "Exempt" | "Limited" => {}
        other => causes.push(unsupported_value("spec.type", other, &["Exempt", "Limited"])),
    }
}

const CONCURRENCY_RULES: &[FieldRule] = &[
    FieldRule::at_least("nominalConcurrencyShares", 0, "must be a non-negative integer"),
    FieldRule::in_range("lendablePercent", 0, 100, "must be between 0 and 100, inclusive"),
    FieldRule::at_least("borrowingLimitPercent", 0, "if specified, must be a non-negative integer"),
];

/// Validates what happens to requests above the concurrency limit: they are queued or rejected.
fn validate_limit_response(response: &Value, field: &str, causes: &mut StatusCauses) {
    let queuing_path = format!("{field}.queuing");
    match (str_at(response, "/type"), response["queuing"].is_object()) {
        ("Reject", true) => {
            let message = "must be nil if limited.limitResponse.type is not Limited";
            causes.push(forbidden_field(queuing_path, message));
        }
        ("Queue", false) => {
            let message = "must not be empty if limited.limitResponse.type is Limited";
            causes.push(required_value(queuing_path, message));
        }
        ("Queue", true) => validate_fields(QUEUING_RULES, &response["queuing"], &queuing_path, causes),
        ("Reject", false) => {}
        (other, _) => {
            causes.push(unsupported_value(format!("{field}.type"), other, &["Queue", "Reject"]));
        }
    }
}

const QUEUING_RULES: &[FieldRule] = &[
    FieldRule::at_least("queueLengthLimit", 1, "must be positive"),
    FieldRule::at_least("queues", 1, "must be positive"),
    FieldRule::at_least("handSize", 1, "must be positive"),
    FieldRule::at_most("queues", 10_000_000, "must not be greater than 10000000"),
    FieldRule::value("", |queuing, field, causes| {
        let number = |name: &str| queuing[name].as_i64().unwrap_or(0);
        let (queues, hand_size) = (number("queues"), number("handSize"));
        if hand_size > queues {
            let message = format!("should not be greater than queues ({queues})");
            causes.push(invalid_value(format!("{field}.handSize"), hand_size, &message));
        }
    }),
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error_messages(kind: &BuiltinKind, name: &str, spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": name}, "spec": spec});
        (kind.defaults)(&mut object);
        kind.validate(&object, None).iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn flow_schema_rules_are_validated() {
        let level = json!({"name": "low"});
        let rule = json!({"subjects": [{"kind": "User", "group": {"name": "g"}}],
            "resourceRules": [{"verbs": ["get", "*"], "apiGroups": [""], "resources": ["pods"]}]});
        let spec = json!({"priorityLevelConfiguration": level, "matchingPrecedence": 1, "rules": [rule]});
        assert_eq!(
            error_messages(&FLOW_SCHEMA, "a", spec),
            [
                "spec.matchingPrecedence: Invalid value: 1: only the schema named 'exempt' may have matchingPrecedence 1",
                "spec.rules[0].subjects[0].group: Forbidden: group is forbidden when subject kind is not 'Group'",
                "spec.rules[0].subjects[0].user: Required value: user is required when subject kind is 'User'",
                "spec.rules[0].resourceRules[0].verbs: Invalid value: [\"get\",\"*\"]: if '*' is present, must not specify other verbs",
                "spec.rules[0].resourceRules[0].namespaces: Required value: resource rules that are not cluster scoped must supply at least one namespace",
            ]
        );
    }

    #[test]
    fn priority_level_settings_are_validated() {
        let queue = |queuing: Value| json!({"type": "Limited", "limited": {"limitResponse": {"type": "Queue", "queuing": queuing}}});
        assert!(error_messages(&PRIORITY_LEVEL_CONFIGURATION, "a", queue(json!({}))).is_empty());
        assert_eq!(
            error_messages(&PRIORITY_LEVEL_CONFIGURATION, "a", queue(json!({"handSize": 65}))),
            [
                "spec.limited.limitResponse.queuing.handSize: Invalid value: 65: should not be greater than queues (64)"
            ]
        );
        assert_eq!(
            error_messages(&PRIORITY_LEVEL_CONFIGURATION, "exempt", json!({"type": "Exempt"})),
            [""; 0]
        );
        assert_eq!(error_messages(&PRIORITY_LEVEL_CONFIGURATION, "a", json!({"type": "Exempt"})).len(), 1);
    }
}
