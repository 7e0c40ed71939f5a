//! Deployment: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, CONTAINERS_COLUMN, IMAGES_COLUMN, NAME_COLUMN, SELECTOR_COLUMN, integer_column, number_cell,
    string_column,
};
use super::workload::{
    STATUS_COUNTERS_RULE, STATUS_REPLICAS_RULE, ensure_rolling_update, int_or_percent, set_template_defaults,
    validate_int_or_percent, validate_selector_and_template,
};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{ensure_object, ensure_spec, int_at, set_default, set_default_if_absent, str_at};
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, unsupported_value};
use crate::{BuiltinKind, Subresource, TableColumn};

pub const DEPLOYMENT: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "Deployment",
    plural: "deployments",
    singular: "deployment",
    short_names: &["deploy"],
    categories: &["all"],
    subresources: &[Subresource::Status, Subresource::Scale],
    status_metadata: &["annotations", "finalizers", "ownerReferences"],
    columns: DEPLOYMENT_COLUMNS,
    defaults: set_deployment_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::not_negative("spec.replicas"),
        FieldRule::object(|new, _, causes| {
            validate_selector_and_template(new, "deployment", PodSpecOwner::Workload("ReplicaSet"), causes);
        }),
        FieldRule::object(|new, _, causes| validate_deployment_strategy(new, causes)),
        FieldRule::not_negative("spec.minReadySeconds"),
        FieldRule::not_negative("spec.revisionHistoryLimit"),
        FieldRule::not_negative("spec.progressDeadlineSeconds"),
        FieldRule::object(validate_progress_deadline),
        FieldRule::immutable("spec.selector"),
        STATUS_COUNTERS_RULE,
        STATUS_REPLICAS_RULE,
    ],
    generation_field: "spec",
    ..BASE_KIND
};

const DEPLOYMENT_COLUMNS: &[TableColumn] = &[
    NAME_COLUMN,
    string_column("Ready", |object, _| {
        let count = |pointer| int_at(object, pointer).unwrap_or(0);
        format!("{}/{}", count("/status/readyReplicas"), count("/spec/replicas")).into()
    }),
    integer_column("Up-to-date", |object, _| number_cell(object, "/status/updatedReplicas")),
    integer_column("Available", |object, _| number_cell(object, "/status/availableReplicas")),
    AGE_COLUMN,
    CONTAINERS_COLUMN,
    IMAGES_COLUMN,
    SELECTOR_COLUMN,
];

fn set_deployment_defaults(object: &mut Value) {
    if let Some(deployment) = object.as_object_mut() {
        ensure_object(deployment, "status");
    }
    let Some(spec) = ensure_spec(object) else { return };
    set_default(spec, "replicas", 1);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
    if let Some(rolling_update) = ensure_rolling_update(spec, "strategy") {
        set_default_if_absent(rolling_update, "maxSurge", "25%");
        set_default_if_absent(rolling_update, "maxUnavailable", "25%");
    }
    set_template_defaults(spec);
}

fn validate_progress_deadline(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let number = |name: &str| new["spec"][name].as_i64();
    if let Some(deadline) = number("progressDeadlineSeconds")
        && deadline <= number("minReadySeconds").unwrap_or(0)
    {
        let message = "must be greater than minReadySeconds";
        causes.push(invalid_value("spec.progressDeadlineSeconds", deadline, message));
    }
}

fn validate_deployment_strategy(object: &Value, causes: &mut StatusCauses) {
    let rolling_update = object.pointer("/spec/strategy/rollingUpdate").filter(|r| !r.is_null());
    match str_at(object, "/spec/strategy/type") {
        "Recreate" => {
            if rolling_update.is_some() {
                let message = "may not be specified when strategy `type` is 'Recreate'";
                causes.push(forbidden_field("spec.strategy.rollingUpdate", message));
            }
        }
        "RollingUpdate" => {
            let Some(rolling_update) = rolling_update else { return };
            let field = |name: &str| format!("spec.strategy.rollingUpdate.{name}");
            let names = ["maxUnavailable", "maxSurge"];
            for name in names {
                validate_int_or_percent(
                    &rolling_update[name],
                    &field(name),
                    name == "maxUnavailable",
                    causes,
                );
            }
            if names.iter().all(|name| int_or_percent(&rolling_update[name]) == Some(0)) {
                let message = "may not be 0 when `maxSurge` is 0";
                causes.push(invalid_value(field(names[0]), rolling_update[names[0]].clone(), message));
            }
        }
        _ => {
            let strategy = object["spec"]["strategy"].clone();
            causes.push(unsupported_value("spec.strategy", strategy, &["Recreate", "RollingUpdate"]));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn minimal_deployment() -> Value {
        let mut deployment = json!({"metadata": {"name": "web"}, "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "a", "image": "a"}]}}}});
        set_deployment_defaults(&mut deployment);
        deployment
    }

    #[test]
    fn minimal_deployment_is_valid_with_defaults() {
        let deployment = minimal_deployment();
        assert_eq!(DEPLOYMENT.validate(&deployment, None), []);
        let strategy =
            json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}});
        assert_eq!(deployment["spec"]["strategy"], strategy);
        assert_eq!(deployment["spec"]["progressDeadlineSeconds"], 600);
        assert_eq!(deployment["spec"]["template"]["spec"]["restartPolicy"], "Always");
        assert!(deployment["spec"]["template"]["spec"].get("enableServiceLinks").is_none());
    }

    #[test]
    fn selector_must_match_template_and_is_immutable() {
        let old = minimal_deployment();
        let mut new = old.clone();
        new["spec"]["selector"] = json!({"matchLabels": {"app": "x"}});
        let causes = DEPLOYMENT.validate(&new, Some(&old));
        let errors: Vec<String> = causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect();
        assert_eq!(
            errors,
            [
                "spec.template.metadata.labels: Invalid value: {\"app\":\"web\"}: `selector` does not match template \
                 `labels`",
                "spec.selector: Invalid value: {\"matchLabels\":{\"app\":\"x\"}}: field is immutable",
            ]
        );
    }

    #[test]
    fn deployment_strategies_are_validated() {
        let mut bad = minimal_deployment();
        bad["spec"]["strategy"]["rollingUpdate"] = json!({"maxSurge": 0, "maxUnavailable": "0%"});
        assert_eq!(DEPLOYMENT.validate(&bad, None)[0].field, "spec.strategy.rollingUpdate.maxUnavailable");
        bad["spec"]["strategy"] = json!({"type": "Recreate", "rollingUpdate": {}});
        assert_eq!(DEPLOYMENT.validate(&bad, None)[0].reason, "FieldValueForbidden");
        bad["spec"]["strategy"] = json!({"type": "Any"});
        let message = r#"Unsupported value: {"type":"Any"}: supported values: "Recreate", "RollingUpdate""#;
        let causes = DEPLOYMENT.validate(&bad, None);
        assert_eq!((causes[0].field.as_str(), causes[0].message.as_str()), ("spec.strategy", message));
        bad["spec"]["template"]["spec"]["restartPolicy"] = "Never".into();
        assert!(
            DEPLOYMENT.validate(&bad, None).iter().any(|c| c.field == "spec.template.spec.restartPolicy")
        );
    }
}
