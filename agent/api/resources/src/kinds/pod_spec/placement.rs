//! Validation of affinity and topology spread constraints.

use std::collections::HashSet;

use serde_json::Value;

use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, int_at, str_at};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, validate_text,
};
use crate::validation::{metadata, names};

pub const REQUIRED_DURING_SCHEDULING: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub const PREFERRED_DURING_SCHEDULING: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Validates `affinity` and `topologySpreadConstraints`.
pub fn validate_scheduling_constraints(spec: &Value, field: &str, causes: &mut StatusCauses) {
    validate_fields(AFFINITY_RULES, spec, field, causes);
    validate_topology_spread_constraints(spec, field, causes);
}

const AFFINITY_RULES: &[FieldRule] = &[
    FieldRule::fields(
        "affinity.nodeAffinity",
        &[
            FieldRule::value(REQUIRED_DURING_SCHEDULING, validate_node_selector).if_present(),
            FieldRule::items(
                PREFERRED_DURING_SCHEDULING,
                &[WEIGHT_RULE, FieldRule::value("preference", validate_node_preference)],
            ),
        ],
    ),
    FieldRule::fields("affinity.podAffinity", POD_AFFINITY_RULES),
    FieldRule::fields("affinity.podAntiAffinity", POD_AFFINITY_RULES),
];

const POD_AFFINITY_RULES: &[FieldRule] = &[
    FieldRule::items(REQUIRED_DURING_SCHEDULING, &[FieldRule::value("", validate_pod_affinity_term)]),
    FieldRule::items(
        PREFERRED_DURING_SCHEDULING,
        &[WEIGHT_RULE, FieldRule::value("podAffinityTerm", validate_pod_affinity_term)],
    ),
];

const WEIGHT_RULE: FieldRule = FieldRule::in_range("weight", 1, 100, "must be in the range 1-100");

pub fn validate_node_selector(selector: &Value, field: &str, causes: &mut StatusCauses) {
    const SELECTOR_RULES: &[FieldRule] = &[
        FieldRule::required_because("nodeSelectorTerms", "must have at least one node selector term"),
        FieldRule::items("nodeSelectorTerms", &[FieldRule::value("", validate_node_selector_term)]),
    ];
    validate_fields(SELECTOR_RULES, selector, field, causes);
}

/// A preference may compare with values that no label can have, such as `-1`.
fn validate_node_preference(term: &Value, field: &str, causes: &mut StatusCauses) {
    let mut term_causes = StatusCauses::new();
    validate_node_selector_term(term, field, &mut term_causes);
    causes.extend(term_causes.into_iter().filter(|cause| !cause.field.contains(".values[")));
}

fn validate_node_selector_term(term: &Value, field: &str, causes: &mut StatusCauses) {
    const TERM_RULES: &[FieldRule] = &[
        FieldRule::items(
            "matchExpressions",
            &[FieldRule::value("", |expression, field, causes| {
                metadata::validate_selector_requirement(expression, field, &["Gt", "Lt"], causes);
            })],
        ),
        FieldRule::items("matchFields", &[FieldRule::value("", validate_field_requirement)]),
    ];
    validate_fields(TERM_RULES, term, field, causes);
}

fn validate_field_requirement(expression: &Value, field: &str, causes: &mut StatusCauses) {
    let (operator, key) = (str_at(expression, "/operator"), str_at(expression, "/key"));
    if !["In", "NotIn"].contains(&operator) {
        causes.push(invalid_value(format!("{field}.operator"), operator, "not a valid selector operator"));
    } else if array_at(expression, "/values").len() != 1 {
        let message = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
        causes.push(required_value(format!("{field}.values"), message));
    }
    if key != "metadata.name" {
        causes.push(invalid_value(format!("{field}.key"), key, "not a valid field selector key"));
    }
}

fn validate_pod_affinity_term(term: &Value, field: &str, causes: &mut StatusCauses) {
    const TERM_RULES: &[FieldRule] = &[
        FieldRule::value("labelSelector", metadata::validate_label_selector),
        FieldRule::value("namespaceSelector", metadata::validate_label_selector),
        // Upstream's error path does not say which namespace is wrong.
        FieldRule::value("namespaces", |names, field, causes| {
            for name in array_at(names, "").iter().filter_map(Value::as_str) {
                validate_text(name, field, names::validate_dns_label, causes);
            }
        })
        .reported_at("namespace"),
        FieldRule::value("", validate_match_label_keys),
        TOPOLOGY_KEY_REQUIRED,
        FieldRule::text("topologyKey", names::validate_qualified_name).if_not_empty(),
    ];
    validate_fields(TERM_RULES, term, field, causes);
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`. They name labels whose values other pods must share
/// with the pod, or must not share.
fn validate_match_label_keys(term: &Value, field_path: &str, causes: &mut StatusCauses) {
    let match_keys = array_at(term, "/matchLabelKeys");
    for field in ["matchLabelKeys", "mismatchLabelKeys"] {
        let (keys, field_path) = (array_at(term, &format!("/{field}")), format!("{field_path}.{field}"));
        if !keys.is_empty() && !term["labelSelector"].is_object() {
            causes.push(forbidden_field(field_path, "must not be specified when labelSelector is not set"));
            continue;
        }
        for (i, key) in keys.iter().enumerate() {
            let (name, field_path) = (key.as_str().unwrap_or_default(), format!("{field_path}[{i}]"));
            validate_text(name, &field_path, names::validate_qualified_name, causes);
            if field == "mismatchLabelKeys" && match_keys.contains(key) {
                causes.push(invalid_value(
                    field_path,
                    name,
                    "exists in both matchLabelKeys and mismatchLabelKeys",
                ));
            }
        }
    }
}

const TOPOLOGY_KEY_REQUIRED: FieldRule = FieldRule::required_because("topologyKey", "can not be empty");

fn validate_topology_spread_constraints(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const CONSTRAINT_RULES: &[FieldRule] = &[
        FieldRule::at_least("maxSkew", 1, "must be greater than zero"),
        TOPOLOGY_KEY_REQUIRED,
        FieldRule::supported("whenUnsatisfiable", &["DoNotSchedule", "ScheduleAnyway"]),
    ];
    const SELECTION_RULES: &[FieldRule] = &[
        FieldRule::value("", validate_match_label_keys),
        FieldRule::value("labelSelector", metadata::validate_label_selector),
    ];
    let mut constraint_keys = HashSet::new();
    for (i, constraint) in array_at(spec, "/topologySpreadConstraints").iter().enumerate() {
        let field_path = format!("{field}.topologySpreadConstraints[{i}]");
        validate_fields(CONSTRAINT_RULES, constraint, &field_path, causes);
        let (key, when_unsatisfiable) =
            (str_at(constraint, "/topologyKey"), str_at(constraint, "/whenUnsatisfiable"));
        if !constraint_keys.insert((key, when_unsatisfiable)) {
            let field = format!("{field_path}.{{topologyKey, whenUnsatisfiable}}");
            causes.push(duplicate_value(field, format!("{{{key}, {when_unsatisfiable}}}")));
        }
        if let Some(domains) = int_at(constraint, "/minDomains") {
            let message = match when_unsatisfiable {
                _ if domains <= 0 => "must be greater than zero",
                "ScheduleAnyway" => {
                    "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway"
                }
                _ => "",
            };
            if !message.is_empty() {
                causes.push(invalid_value(format!("{field_path}.minDomains"), domains, message));
            }
        }
        validate_fields(SELECTION_RULES, constraint, &field_path, causes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalid_scheduling_constraints_are_reported() {
        let term = json!({"matchExpressions": [{"key": "disk", "operator": "in", "values": ["ssd"]}]});
        let spec = json!({
            "affinity": {
                "nodeAffinity": {(REQUIRED_DURING_SCHEDULING): {"nodeSelectorTerms": [term]}},
                "podAntiAffinity": {(PREFERRED_DURING_SCHEDULING): [{"weight": 0, "podAffinityTerm": {}}]}},
            "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "Never"}]});
        let mut causes = StatusCauses::new();
        validate_scheduling_constraints(&spec, "spec", &mut causes);
        let errors: Vec<String> = causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
        assert_eq!(
            errors,
            [
                format!("spec.affinity.nodeAffinity.{REQUIRED_DURING_SCHEDULING}.nodeSelectorTerms[0].matchExpressions[0].operator: Invalid value: \"in\": not a valid selector operator"),
                format!("spec.affinity.podAntiAffinity.{PREFERRED_DURING_SCHEDULING}[0].weight: Invalid value: 0: must be in the range 1-100"),
                format!("spec.affinity.podAntiAffinity.{PREFERRED_DURING_SCHEDULING}[0].podAffinityTerm.topologyKey: Required value: can not be empty"),
                "spec.topologySpreadConstraints[0].whenUnsatisfiable: Unsupported value: \"Never\": supported values: \"DoNotSchedule\", \"ScheduleAnyway\"".to_owned(),
            ]
        );
    }
}
