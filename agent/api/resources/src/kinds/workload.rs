//! Defaults and validation that workloads share: pod templates, replicas, selectors and rollout limits.

use serde_json::Value;

use super::pod_spec::{self, PodSpecOwner, strict_rules};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{JsonObject, default_status_counters, ensure_object, ensure_spec, set_default};
use crate::selectors::label_selector::Selector;
use crate::validation::metadata;
use crate::validation::status_causes::{StatusCauses, invalid_value, required_value};

/// Sets the defaults of `template` in a workload's `spec`.
pub fn set_template_defaults(spec: &mut JsonObject) {
    if let Some(template) = spec.get_mut("template").and_then(Value::as_object_mut) {
        set_pod_template_defaults(template);
    }
}

pub fn set_pod_template_defaults(template: &mut JsonObject) {
    ensure_object(template, "metadata");
    if let Some(spec) = ensure_object(template, "spec") {
        pod_spec::set_pod_spec_defaults(spec);
    }
}

/// Sets the defaults of ReplicaSets and ReplicationControllers.
pub fn set_replica_defaults(object: &mut Value) {
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "replicas", 1);
        set_template_defaults(spec);
    }
    default_status_counters(object, &["replicas"]);
}

/// Returns the settings for rolling updates in the rollout strategy at `field`, and creates them if they are
/// not set. Returns `None` if the workload has a different strategy.
pub fn ensure_rolling_update<'a>(spec: &'a mut JsonObject, field: &str) -> Option<&'a mut JsonObject> {
    let strategy = ensure_object(spec, field)?;
    set_default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" { ensure_object(strategy, "rollingUpdate") } else { None }
}

/// Validates `spec.selector` and the pod template at `spec.template`, whose labels must match the selector.
/// `kind` is for error messages.
pub fn validate_selector_and_template(
    object: &Value,
    kind: &str,
    owner: PodSpecOwner,
    causes: &mut StatusCauses,
) {
    let selector = parse_workload_selector(object, kind, causes);
    validate_pod_template(object, "spec.template", owner, selector.as_ref(), causes);
}

/// Validates the pod template at the path `field` of an object. Its labels must match `selector`.
pub fn validate_pod_template(
    object: &Value,
    field: &str,
    owner: PodSpecOwner,
    selector: Option<&Selector>,
    causes: &mut StatusCauses,
) {
    let template = field.split('.').fold(object, |value, name| &value[name]);
    if !template.is_object() {
        return causes.push(required_value(field, ""));
    }
    let labels = &template["metadata"]["labels"];
    if selector.is_some_and(|s| !s.is_empty() && !s.matches(Some(labels))) {
        let message = "`selector` does not match template `labels`";
        causes.push(invalid_value(format!("{field}.metadata.labels"), labels.clone(), message));
    }
    metadata::validate_labels(labels, &format!("{field}.labels"), causes);
    let annotations = &template["metadata"]["annotations"];
    metadata::validate_annotations(annotations, &format!("{field}.annotations"), causes);
    pod_spec::validate_pod_spec(&template["spec"], &format!("{field}.spec"), owner, causes);
    strict_rules::validate_strict_rules(template, &format!("{field}."), causes);
}

/// The counters in a `status` are not negative.
pub const STATUS_COUNTERS_RULE: FieldRule = FieldRule::value("status", |status, field, causes| {
    for (name, count) in status
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, count)| count.as_i64().is_some_and(i64::is_negative))
    {
        causes.push(invalid_value(
            format!("{field}.{name}"),
            count.clone(),
            "must be greater than or equal to 0",
        ));
    }
});

/// The counters of pods in a certain state do not exceed the number of all pods.
pub const STATUS_REPLICAS_RULE: FieldRule = FieldRule::value("status", |status, field, causes| {
    for name in
        ["readyReplicas", "availableReplicas", "currentReplicas", "updatedReplicas", "fullyLabeledReplicas"]
    {
        if let Some(count) =
            status[name].as_i64().filter(|count| *count > status["replicas"].as_i64().unwrap_or(0))
        {
            causes.push(invalid_value(
                format!("{field}.{name}"),
                count,
                "cannot be greater than status.replicas",
            ));
        }
    }
});

/// The number in an `IntOrString`: 25 for both `25` and `"25%"`.
pub fn int_or_percent(value: &Value) -> Option<i64> {
    match value {
        Value::String(text) => {
            let digits = text.strip_suffix('%')?;
            if digits.bytes().all(|b| b.is_ascii_digit()) { digits.parse().ok() } else { None }
        }
        other => other.as_i64(),
    }
}

/// Validates an `IntOrString`, whose percentages are at most 100%.
pub fn validate_percentage_or_number(value: &Value, field: &str, causes: &mut StatusCauses) {
    validate_int_or_percent(value, field, true, causes);
}
/// Validates an `IntOrString`. `at_most_100_percent` only limits percentages, not plain numbers.
pub fn validate_int_or_percent(
    value: &Value,
    field: &str,
    at_most_100_percent: bool,
    causes: &mut StatusCauses,
) {
    match int_or_percent(value) {
        None => {
            let message = "a valid percent string must be a numeric string followed by an ending '%' (e.g. \
                          '1%',  or '93%', regex used for validation is '[0-9]+%')";
            causes.push(invalid_value(field, value.clone(), message));
        }
        Some(n) if n < 0 => causes.push(invalid_value(field, n, "must be greater than or equal to 0")),
        Some(n) if at_most_100_percent && value.is_string() && n > 100 => {
            causes.push(invalid_value(field, value.clone(), "must not be greater than 100%"));
        }
        Some(_) => {}
    }
}

/// Validates and parses the `LabelSelector` at `spec.selector`, which must not be empty.
fn parse_workload_selector(new: &Value, kind: &str, causes: &mut StatusCauses) -> Option<Selector> {
    let Some(value) = new.pointer("/spec/selector").filter(|s| !s.is_null()) else {
        causes.push(required_value("spec.selector", ""));
        return None;
    };
    metadata::validate_label_selector(value, "spec.selector", causes);
    match Selector::from_label_selector(value) {
        Ok(selector) => {
            if selector.is_empty() {
                let message = format!("empty selector is invalid for {kind}");
                causes.push(invalid_value("spec.selector", value.clone(), &message));
            }
            Some(selector)
        }
        Err(_) => {
            causes.push(invalid_value("spec.selector", value.clone(), "invalid label selector"));
            None
        }
    }
}

#[cfg(test)]
mod tests;
