//! PodDisruptionBudget: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::status_rules::CONDITIONS_RULES;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column, number_cell, string_column};
use super::workload::{STATUS_COUNTERS_RULE, validate_percentage_or_number};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{default_status_counters, ensure_object};
use crate::validation::metadata;
use crate::validation::status_causes::invalid_value;
use crate::{BuiltinKind, Subresource};

pub const POD_DISRUPTION_BUDGET: BuiltinKind = BuiltinKind {
    group: "policy",
    kind: "PodDisruptionBudget",
    plural: "poddisruptionbudgets",
    singular: "poddisruptionbudget",
    short_names: &["pdb"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Min Available", |budget, _| int_or_percent_cell(budget, "/spec/minAvailable")),
        string_column("Max Unavailable", |budget, _| int_or_percent_cell(budget, "/spec/maxUnavailable")),
        integer_column("Allowed Disruptions", |budget, _| number_cell(budget, "/status/disruptionsAllowed")),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(budget) = object.as_object_mut() {
            ensure_object(budget, "spec");
        }
        default_status_counters(
            object,
            &["currentHealthy", "desiredHealthy", "disruptionsAllowed", "expectedPods"],
        );
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec", |spec, field, causes| {
            if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
                let message = "minAvailable and maxUnavailable cannot be both set";
                causes.push(invalid_value(field, spec.clone(), message));
            }
        }),
        FieldRule::value("spec.minAvailable", validate_percentage_or_number).if_present(),
        FieldRule::value("spec.maxUnavailable", validate_percentage_or_number).if_present(),
        FieldRule::value("spec.selector", metadata::validate_label_selector),
        FieldRule::one_of("spec.unhealthyPodEvictionPolicy", &["AlwaysAllow", "IfHealthyBudget"])
            .if_present(),
        STATUS_COUNTERS_RULE,
        FieldRule::fields("status", CONDITIONS_RULES),
    ],
    generation_field: "spec",
    requires_resource_version: true,
    ..BASE_KIND
};

fn int_or_percent_cell(budget: &Value, pointer: &str) -> Value {
    match budget.pointer(pointer) {
        Some(Value::String(text)) => text.as_str().into(),
        Some(Value::Number(number)) => number.to_string().into(),
        _ => "N/A".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn min_available_and_max_unavailable_are_exclusive() {
        let budget = |spec: Value| json!({"metadata": {"name": "b"}, "spec": spec});
        assert_eq!(POD_DISRUPTION_BUDGET.validate(&budget(json!({"minAvailable": "50%"})), None), []);
        let invalid_budget = budget(json!({"minAvailable": 1, "maxUnavailable": "x"}));
        let fields: Vec<String> =
            POD_DISRUPTION_BUDGET.validate(&invalid_budget, None).into_iter().map(|c| c.field).collect();
        assert_eq!(fields, ["spec", "spec.maxUnavailable"]);
        assert_eq!(int_or_percent_cell(&invalid_budget, "/spec/minAvailable"), "1");
        assert_eq!(int_or_percent_cell(&invalid_budget, "/spec/other"), "N/A");
    }
}
