//! Validation of a Job's `successPolicy` and `podFailurePolicy`.

use serde_json::Value;

use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, int_at};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, invalid_long_value, invalid_value, required_value, too_many_items,
};

/// Validates `successPolicy`: which indexes must succeed for the whole job to succeed.
pub fn validate_success_policy(spec: &Value, field: &str, causes: &mut StatusCauses) {
    let (rules, completions) =
        (array_at(spec, "/successPolicy/rules"), int_at(spec, "/completions").unwrap_or(0));
    if rules.is_empty() {
        let message = "at least one rules must be specified when the successPolicy is specified";
        causes.push(required_value(field, message));
    }
    for (i, rule) in rules.iter().enumerate() {
        let (field, count) = (format!("{field}[{i}]"), int_at(rule, "/succeededCount"));
        let succeeded_indexes = rule["succeededIndexes"].as_str();
        if count.is_none() && succeeded_indexes.is_none() {
            let message = "at least one of succeededCount or succeededIndexes must be specified";
            causes.push(required_value(field.as_str(), message));
        }
        let mut limit = (completions, "the number of specified completions");
        match succeeded_indexes.map(|list| (list, count_indexes(list, completions))) {
            Some((_, Ok(total))) => {
                limit = (total, "the number of indexes in the specified succeededIndexes field");
            }
            Some((list, Err(parse_error))) => {
                let message = format!("error parsing succeededIndexes: {parse_error}");
                causes.push(invalid_value(format!("{field}.succeededIndexes"), list, &message));
            }
            None => {}
        }
        if let Some(count) = count.filter(|count| *count > limit.0) {
            let message = format!("must be less than or equal to {} ({})", limit.0, limit.1);
            causes.push(invalid_value(format!("{field}.succeededCount"), count, &message));
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum IndexListError {
    #[error(
        "the fragment {part:?} violates the requirement that an index interval can have at most two parts \
                 separated by '-'"
    )]
    TooManyParts { part: String },
    #[error("cannot convert string to integer for index: {end:?}")]
    NoNumber { end: String },
    #[error("too large index: {end:?}")]
    TooLarge { end: String },
    #[error("non-increasing order, previous: {previous_index}, current: {index}")]
    WrongOrder { previous_index: i64, index: i64 },
}

/// Counts the indexes in a list such as `1,3-5`.
fn count_indexes(text: &str, completions: i64) -> Result<i64, IndexListError> {
    let (mut total, mut previous_index) = (0, -1);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        if part.matches('-').count() > 1 {
            return Err(IndexListError::TooManyParts { part: part.to_string() });
        }
        let mut range_start = None;
        for end in part.split('-') {
            let index: i64 = end.parse().map_err(|_| IndexListError::NoNumber { end: end.to_string() })?;
            if index >= completions {
                return Err(IndexListError::TooLarge { end: end.to_string() });
            }
            if index <= previous_index {
                return Err(IndexListError::WrongOrder { previous_index, index });
            }
            previous_index = index;
            total += range_start.map_or(1, |first| index - first);
            range_start = Some(index);
        }
    }
    Ok(total)
}

/// Validates `onExitCodes` of a rule for failed pods.
fn validate_exit_codes(spec: &Value, rule: &Value, field: &str, causes: &mut StatusCauses) {
    let codes = &rule["onExitCodes"];
    const OPERATOR_RULES: &[FieldRule] = &[
        FieldRule::required_because("operator", r#"valid values: ["In" "NotIn"]"#),
        FieldRule::supported("operator", &["In", "NotIn"]).if_not_empty(),
    ];
    validate_fields(OPERATOR_RULES, codes, field, causes);
    if let Some(name) = codes["containerName"].as_str() {
        let is_container_in =
            |list: &str| array_at(spec, &format!("/template/spec/{list}")).iter().any(|c| c["name"] == name);
        if !is_container_in("containers") && !is_container_in("initContainers") {
            let message = "must be one of the container or initContainer names in the pod template";
            causes.push(invalid_value(format!("{field}.containerName"), name, message));
        }
    }
    let (values, field_path) = (array_at(codes, "/values"), format!("{field}.values"));
    match values.len() {
        0 => causes.push(invalid_value(field_path.as_str(), Value::Null, "at least one value is required")),
        count if count > 255 => causes.push(too_many_items(field_path.as_str(), count, 255)),
        _ => {}
    }
    for (i, code) in values.iter().enumerate() {
        if *code == 0 && codes["operator"] == "In" {
            causes.push(invalid_value(format!("{field_path}[{i}]"), 0, "must not be 0 for the In operator"));
        }
        if values[..i].contains(code) {
            causes.push(duplicate_value(format!("{field_path}[{i}]"), code.clone()));
        }
    }
    if !values.is_sorted_by_key(Value::as_i64) {
        causes.push(invalid_value(field_path, codes["values"].clone(), "must be ordered"));
    }
}

/// Validates `podFailurePolicy`: how failed pods are handled, depending on exit codes or conditions.
pub fn validate_pod_failure_policy(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const ACTION_RULES: &[FieldRule] = &[
        FieldRule::required_because("action", r#"valid values: ["Count" "FailIndex" "FailJob" "Ignore"]"#),
        FieldRule::supported("action", &["Count", "FailIndex", "FailJob", "Ignore"]).if_not_empty(),
    ];
    for (i, rule) in array_at(spec, "/podFailurePolicy/rules").iter().enumerate() {
        let field = format!("{field}.rules[{i}]");
        validate_fields(ACTION_RULES, rule, &field, causes);
        if rule["action"] == "FailIndex" && spec["backoffLimitPerIndex"].is_null() {
            let message = "requires the backoffLimitPerIndex to be set";
            causes.push(invalid_value(format!("{field}.action"), "FailIndex", message));
        }
        if rule["onExitCodes"].is_object() {
            validate_exit_codes(spec, rule, &format!("{field}.onExitCodes"), causes);
        }
        let message = match (rule["onExitCodes"].is_object(), !array_at(rule, "/onPodConditions").is_empty())
        {
            (true, true) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (false, false) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        causes.push(invalid_long_value(field, message));
    }
}
