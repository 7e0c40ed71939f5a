//! DaemonSet: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, CONTAINERS_COLUMN, IMAGES_COLUMN, NAME_COLUMN, SELECTOR_COLUMN, integer_column, labels_cell,
    number_cell, string_column,
};
use super::workload::{
    STATUS_COUNTERS_RULE, ensure_rolling_update, int_or_percent, set_template_defaults,
    validate_percentage_or_number, validate_selector_and_template,
};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    default_status_counters, ensure_object, ensure_spec, set_default, set_default_if_absent, str_at,
};
use crate::validation::status_causes::{StatusCauses, invalid_value, required_value, unsupported_value};
use crate::{BuiltinKind, Subresource};

pub const DAEMON_SET: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "DaemonSet",
    plural: "daemonsets",
    singular: "daemonset",
    short_names: &["ds"],
    categories: &["all"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        integer_column("Desired", |object, _| number_cell(object, "/status/desiredNumberScheduled")),
        integer_column("Current", |object, _| number_cell(object, "/status/currentNumberScheduled")),
        integer_column("Ready", |object, _| number_cell(object, "/status/numberReady")),
        integer_column("Up-to-date", |object, _| number_cell(object, "/status/updatedNumberScheduled")),
        integer_column("Available", |object, _| number_cell(object, "/status/numberAvailable")),
        string_column("Node Selector", |object, _| labels_cell(object, "/spec/template/spec/nodeSelector")),
        AGE_COLUMN,
        CONTAINERS_COLUMN,
        IMAGES_COLUMN,
        SELECTOR_COLUMN,
    ],
    defaults: set_daemon_set_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::immutable("spec.selector"),
        FieldRule::object(|new, _, causes| {
            validate_selector_and_template(new, "daemonset", PodSpecOwner::Workload("DaemonSet"), causes);
        }),
        FieldRule::not_negative("spec.minReadySeconds"),
        FieldRule::object(|new, _, causes| validate_daemon_set_strategy(new, causes)),
        FieldRule::not_negative("spec.revisionHistoryLimit"),
        STATUS_COUNTERS_RULE,
    ],
    generation_field: "spec",
    prepare_for_create: |daemon_set| {
        let generation = template_generation(daemon_set).unwrap_or(1).max(1);
        set_template_generation(daemon_set, generation);
    },
    prepare_for_update: update_template_generation,
    ..BASE_KIND
};

/// Each DaemonSet has this annotation upstream, so JSON patches add to `/metadata/annotations` without creating the map.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(daemon_set: &Value) -> Option<i64> {
    daemon_set["metadata"]["annotations"][TEMPLATE_GENERATION_ANNOTATION].as_str()?.parse().ok()
}

fn set_template_generation(daemon_set: &mut Value, generation: i64) {
    let metadata = daemon_set.as_object_mut().and_then(|fields| ensure_object(fields, "metadata"));
    if let Some(annotations) = metadata.and_then(|metadata| ensure_object(metadata, "annotations")) {
        annotations.insert(TEMPLATE_GENERATION_ANNOTATION.to_owned(), generation.to_string().into());
    }
}

/// A DaemonSet of an earlier version gets the annotation with the next change of its template.
fn update_template_generation(new: &mut Value, old: &Value) {
    set_daemon_set_defaults(new);
    let generation = template_generation(old);
    if new["spec"]["template"] != old["spec"]["template"] {
        set_template_generation(new, generation.unwrap_or(1).saturating_add(1));
    } else if let Some(generation) = generation {
        set_template_generation(new, generation);
    }
}

fn set_daemon_set_defaults(object: &mut Value) {
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "revisionHistoryLimit", 10);
        if let Some(rolling_update) = ensure_rolling_update(spec, "updateStrategy") {
            set_default_if_absent(rolling_update, "maxUnavailable", 1);
            set_default_if_absent(rolling_update, "maxSurge", 0);
        }
        set_template_defaults(spec);
    }
    default_status_counters(
        object,
        &["currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"],
    );
}

fn validate_daemon_set_strategy(object: &Value, causes: &mut StatusCauses) {
    const ROLLING_UPDATE_FIELD: &str = "spec.updateStrategy.rollingUpdate";
    match str_at(object, "/spec/updateStrategy/type") {
        "OnDelete" => {}
        "RollingUpdate" => {
            let rolling_update_field = |name: &str| {
                object
                    .pointer(&format!("/spec/updateStrategy/rollingUpdate/{name}"))
                    .cloned()
                    .unwrap_or(0.into())
            };
            let (unavailable, surge) =
                (rolling_update_field("maxUnavailable"), rolling_update_field("maxSurge"));
            for (value, name) in [(&unavailable, "maxUnavailable"), (&surge, "maxSurge")] {
                validate_percentage_or_number(value, &format!("{ROLLING_UPDATE_FIELD}.{name}"), causes);
            }
            match (int_or_percent(&unavailable), int_or_percent(&surge)) {
                (Some(0), Some(0)) => {
                    causes.push(required_value(
                        format!("{ROLLING_UPDATE_FIELD}.maxUnavailable"),
                        "cannot be 0 when maxSurge is 0",
                    ));
                }
                (Some(a), Some(b)) if a > 0 && b > 0 => {
                    let message = "may not be set when maxUnavailable is non-zero";
                    causes.push(invalid_value(format!("{ROLLING_UPDATE_FIELD}.maxSurge"), surge, message));
                }
                _ => {}
            }
        }
        _ => {
            let strategy = object["spec"]["updateStrategy"].clone();
            causes.push(unsupported_value("spec.updateStrategy", strategy, &["RollingUpdate", "OnDelete"]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn daemon_set_strategies_are_validated() {
        let error_fields = |strategy: Value| {
            let mut causes = StatusCauses::new();
            validate_daemon_set_strategy(&json!({"spec": {"updateStrategy": strategy}}), &mut causes);
            causes.into_iter().map(|c| c.field).collect::<Vec<_>>()
        };
        let rolling_update_errors = |a: Value, b: Value| {
            error_fields(
                json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": a, "maxSurge": b}}),
            )
        };
        assert!(
            rolling_update_errors(1.into(), 0.into()).is_empty()
                && rolling_update_errors("0%".into(), "10%".into()).is_empty()
        );
        assert_eq!(
            rolling_update_errors(0.into(), 0.into()),
            ["spec.updateStrategy.rollingUpdate.maxUnavailable"]
        );
        assert_eq!(rolling_update_errors(1.into(), 1.into()), ["spec.updateStrategy.rollingUpdate.maxSurge"]);
        assert_eq!(
            rolling_update_errors("x".into(), 1.into()),
            ["spec.updateStrategy.rollingUpdate.maxUnavailable"]
        );
        assert_eq!(error_fields(json!({"type": "Recreate"})), ["spec.updateStrategy"]);
    }
}
