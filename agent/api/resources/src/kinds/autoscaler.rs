//! HorizontalPodAutoscaler. Objects are stored as `autoscaling/v2`. `autoscaling/v1` has fewer fields; it
//! keeps the others in annotations.

mod autoscaling_v1;

pub use autoscaling_v1::HORIZONTAL_POD_AUTOSCALER_V1;

use super::BASE_KIND;
use super::resource_names;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column, number_cell, string_column};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    JsonObject, array_at, default_status_counters, ensure_object, ensure_spec, int_at, object_mut,
    set_default, set_default_if_absent, str_at,
};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value,
};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, CellContext, Subresource, TableColumn};
use serde_json::{Value, json};

/// A type of metric source, with upstream's error messages for its target.
struct MetricSourceType {
    name: &'static str,
    /// The field of a metric that holds this source.
    field: &'static str,
    /// The rules for the source, apart from its target.
    rules: &'static [FieldRule],
    /// The target must set one of these fields.
    target_fields: &'static [&'static str],
    /// The error message if the target sets none of `target_fields`.
    missing_target_error: &'static str,
    /// The error message if the target sets both `target_fields`. It is empty if that is allowed.
    multiple_targets_error: &'static str,
}

const RESOURCE_METRIC_SOURCE: MetricSourceType = MetricSourceType {
    name: "Resource",
    field: "resource",
    rules: &[RESOURCE_NAME_RULE],
    target_fields: &["averageUtilization", "averageValue"],
    missing_target_error: "must set either a target raw value or a target utilization",
    multiple_targets_error: "may not set both a target raw value and a target utilization",
};

static METRIC_SOURCE_TYPES: [MetricSourceType; 5] = [
    MetricSourceType {
        name: "ContainerResource",
        field: "containerResource",
        rules: &[
            RESOURCE_NAME_RULE,
            FieldRule::value("name", |name, field, causes| {
                let name = name.as_str().unwrap_or_default();
                resource_names::validate_container_resource_name(name, field, causes);
            })
            .if_not_empty(),
            FieldRule::required_because("container", "must specify a container"),
            FieldRule::text("container", names::validate_dns_label).if_not_empty(),
        ],
        ..RESOURCE_METRIC_SOURCE
    },
    MetricSourceType {
        name: "External",
        field: "external",
        rules: METRIC_NAME_RULES,
        target_fields: &["averageValue", "value"],
        missing_target_error: "must set either a target value for metric or a per-pod target",
        multiple_targets_error: "may not set both a target value for metric and a per-pod target",
    },
    MetricSourceType {
        name: "Object",
        field: "object",
        rules: &[
            FieldRule::value("describedObject", |object, field, causes| {
                validate_object_reference(object, field, true, causes);
            }),
            FieldRule::fields("", METRIC_NAME_RULES),
        ],
        target_fields: &["averageValue", "value"],
        missing_target_error: "must set either a target value or averageValue",
        multiple_targets_error: "",
    },
    MetricSourceType {
        name: "Pods",
        field: "pods",
        rules: METRIC_NAME_RULES,
        target_fields: &["averageValue"],
        missing_target_error: "must specify a positive target averageValue",
        multiple_targets_error: "",
    },
    RESOURCE_METRIC_SOURCE,
];

const RESOURCE_NAME_RULE: FieldRule = FieldRule::required_because("name", "must specify a resource name");

const METRIC_NAME_RULES: &[FieldRule] = &[
    FieldRule::required_because("metric.name", "must specify a metric name"),
    FieldRule::text("metric.name", names::validate_path_segment_name).if_not_empty(),
];

pub const HORIZONTAL_POD_AUTOSCALER: BuiltinKind = BuiltinKind {
    group: "autoscaling",
    version: "v2",
    kind: "HorizontalPodAutoscaler",
    plural: "horizontalpodautoscalers",
    singular: "horizontalpodautoscaler",
    short_names: &["hpa"],
    categories: &["all"],
    subresources: &[Subresource::Status],
    columns: AUTOSCALER_COLUMNS,
    defaults: set_autoscaler_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::at_least("spec.minReplicas", 1, "must be greater than or equal to 1").if_present(),
        FieldRule::at_least("spec.maxReplicas", 1, "must be greater than 0"),
        FieldRule::object(validate_replica_range),
        FieldRule::value("spec.scaleTargetRef", |target, field, causes| {
            // ReplicationController is the only kind of the core API group that can be scaled.
            let is_core = target["kind"] == "ReplicationController";
            validate_object_reference(target, field, is_core, causes);
        }),
        FieldRule::items("spec.metrics", &[FieldRule::value("", validate_metric)]),
        FieldRule::object(validate_scaling_to_zero),
        FieldRule::fields("spec.behavior.scaleUp", SCALING_RULES),
        FieldRule::fields("spec.behavior.scaleDown", SCALING_RULES),
        FieldRule::not_negative("status.currentReplicas"),
        FieldRule::not_negative("status.desiredReplicas"),
    ],
    ..BASE_KIND
};

const AUTOSCALER_COLUMNS: &[TableColumn] = &[
    NAME_COLUMN,
    string_column("Reference", |scaler, _| {
        let target_ref_field = |name: &str| str_at(scaler, &format!("/spec/scaleTargetRef/{name}"));
        format!("{}/{}", target_ref_field("kind"), target_ref_field("name")).into()
    }),
    string_column("Targets", metric_targets_cell),
    string_column("MinPods", |scaler, _| match int_at(scaler, "/spec/minReplicas") {
        Some(min_replicas) => min_replicas.to_string().into(),
        None => "<unset>".into(),
    }),
    integer_column("MaxPods", |scaler, _| number_cell(scaler, "/spec/maxReplicas")),
    integer_column("Replicas", |scaler, _| number_cell(scaler, "/status/currentReplicas")),
    AGE_COLUMN,
];

/// The current and target value of each metric, for example `cpu: <unknown>/80%`.
fn metric_targets_cell(scaler: &Value, _: &CellContext) -> Value {
    let metrics = array_at(scaler, "/spec/metrics");
    let current = array_at(scaler, "/status/currentMetrics");
    if metrics.is_empty() {
        return "<none>".into();
    }
    let target_texts =
        metrics.iter().enumerate().map(|(i, metric)| format_metric_target(metric, current.get(i)));
    let first_targets: Vec<String> = target_texts.take(2).collect();
    match metrics.len() - first_targets.len() {
        0 => first_targets.join(", ").into(),
        hidden_count => format!("{} + {hidden_count} more...", first_targets.join(", ")).into(),
    }
}

fn format_metric_target(metric: &Value, current: Option<&Value>) -> String {
    let kind = str_at(metric, "/type");
    let Some(MetricSourceType { field, .. }) =
        METRIC_SOURCE_TYPES.iter().find(|source_type| source_type.name == kind)
    else {
        return "<unknown type>".to_owned();
    };
    let source = &metric[field];
    let current_value = |name: &str| current.map(|c| c[field]["current"][name].clone()).unwrap_or_default();
    let format_value = |value: Value, suffix: &str| match value {
        Value::String(text) => format!("{text}{suffix}"),
        Value::Number(number) => format!("{number}{suffix}"),
        _ => "<unknown>".to_owned(),
    };
    let (name, suffix) = match str_at(source, "/target/type") {
        "Utilization" => ("averageUtilization", "%"),
        "AverageValue" => ("averageValue", ""),
        _ => ("value", ""),
    };
    let pair = format!(
        "{}/{}",
        format_value(current_value(name), suffix),
        format_value(source["target"][name].clone(), suffix)
    );
    match (kind, name) {
        ("Resource" | "ContainerResource", _) => format!("{}: {pair}", str_at(source, "/name")),
        ("Object" | "External", "averageValue") => format!("{pair} (avg)"),
        _ => pair,
    }
}

/// Without metrics, upstream scales to a CPU utilization of 80%.
fn default_metrics() -> Value {
    json!([{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}}])
}

fn set_autoscaler_defaults(object: &mut Value) {
    let has_no_metrics = array_at(object, "/spec/metrics").is_empty();
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "minReplicas", 1);
        if has_no_metrics {
            spec.insert("metrics".to_owned(), default_metrics());
        }
        if let Some(behavior) = object_mut(spec, "behavior") {
            let pods_policy = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
            let percent_policy = json!({"type": "Percent", "value": 100, "periodSeconds": 15});
            set_scaling_rules_defaults(behavior, "scaleUp", json!([pods_policy, percent_policy.clone()]));
            set_scaling_rules_defaults(behavior, "scaleDown", json!([percent_policy]));
            if let Some(scale_up) = object_mut(behavior, "scaleUp") {
                set_default(scale_up, "stabilizationWindowSeconds", 0);
            }
        }
    }
    default_status_counters(object, &["desiredReplicas"]);
}

fn set_scaling_rules_defaults(behavior: &mut JsonObject, side: &str, policies: Value) {
    if let Some(rules) = ensure_object(behavior, side) {
        set_default_if_absent(rules, "selectPolicy", "Max");
        set_default(rules, "policies", policies);
    }
}

fn validate_replica_range(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let max_replicas = int_at(new, "/spec/maxReplicas").unwrap_or(0);
    if int_at(new, "/spec/minReplicas").is_some_and(|min_replicas| max_replicas < min_replicas) {
        let message = "must be greater than or equal to `minReplicas`";
        causes.push(invalid_value("spec.maxReplicas", max_replicas, message));
    }
}

fn validate_scaling_to_zero(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let is_external = |metric: &Value| matches!(str_at(metric, "/type"), "Object" | "External");
    if new["spec"]["minReplicas"] == 0 && !array_at(new, "/spec/metrics").iter().any(is_external) {
        let message =
            "must specify at least one Object or External metric to support scaling to zero replicas";
        causes.push(forbidden_field("spec.metrics", message));
    }
}

/// Validates a reference to an object. `allow_core_group` accepts kinds of the core API group.
fn validate_object_reference(
    reference: &Value,
    field: &str,
    allow_core_group: bool,
    causes: &mut StatusCauses,
) {
    const NAME_RULES: &[FieldRule] = &[
        FieldRule::required_text("kind", names::validate_path_segment_name),
        FieldRule::required_text("name", names::validate_path_segment_name),
    ];
    validate_fields(NAME_RULES, reference, field, causes);
    let version = str_at(reference, "/apiVersion");
    let message = match version.matches('/').count() {
        0 if !allow_core_group => "apiVersion must specify API group".to_owned(),
        0 | 1 => return,
        _ => format!("unexpected GroupVersion string: {version}"),
    };
    causes.push(invalid_value(format!("{field}.apiVersion"), version, &message));
}

fn validate_metric(metric: &Value, field: &str, causes: &mut StatusCauses) {
    let kind = str_at(metric, "/type");
    let expected_type = METRIC_SOURCE_TYPES.iter().find(|source_type| source_type.name == kind);
    if kind.is_empty() {
        causes.push(required_value(format!("{field}.type"), "must specify a metric source type"));
    } else if expected_type.is_none() {
        let type_names = METRIC_SOURCE_TYPES.each_ref().map(|source_type| source_type.name);
        causes.push(unsupported_value(format!("{field}.type"), kind, &type_names));
    }
    let present_types: Vec<&MetricSourceType> =
        METRIC_SOURCE_TYPES.iter().filter(|source_type| metric[source_type.field].is_object()).collect();
    if let Some(first_type) = present_types.first() {
        let (source, source_path) = (&metric[first_type.field], format!("{field}.{}", first_type.field));
        validate_fields(first_type.rules, source, &source_path, causes);
        validate_metric_target(&source["target"], first_type, &format!("{source_path}.target"), causes);
    }
    let is_expected = |source_type: &&MetricSourceType| {
        expected_type.is_some_and(|expected| expected.name == source_type.name)
    };
    if let Some(missing_type) = expected_type.filter(|_| !present_types.iter().any(is_expected)) {
        let message = "must populate information for the given metric source";
        causes.push(required_value(format!("{field}.{}", missing_type.field), message));
    }
    for extra_type in
        present_types.iter().filter(|source_type| present_types.len() > 1 && !is_expected(source_type))
    {
        let message = "must populate the given metric source only";
        causes.push(forbidden_field(format!("{field}.{}", extra_type.field), message));
    }
}

const METRIC_TARGET_RULES: &[FieldRule] = &[
    FieldRule::required_because("type", "must specify a metric target type"),
    FieldRule::text("type", |kind| match kind {
        "Utilization" | "Value" | "AverageValue" => Vec::new(),
        _ => vec!["must be either Utilization, Value, or AverageValue".to_owned()],
    })
    .if_not_empty(),
    FieldRule::value("value", validate_positive_quantity),
    FieldRule::value("averageValue", validate_positive_quantity),
    FieldRule::at_least("averageUtilization", 1, "must be greater than 0").if_present(),
];

fn validate_positive_quantity(amount: &Value, field: &str, causes: &mut StatusCauses) {
    if let Some(amount) = ResourceQuantity::from_json(amount).filter(|a| a.is_zero() || a.is_negative()) {
        causes.push(invalid_value(field, amount.to_string(), "must be positive"));
    }
}

fn validate_metric_target(target: &Value, metric: &MetricSourceType, field: &str, causes: &mut StatusCauses) {
    validate_fields(METRIC_TARGET_RULES, target, field, causes);
    let path_of = |name: &str| format!("{field}.{name}");
    let target_count = metric.target_fields.iter().filter(|name| !target[**name].is_null()).count();
    if target_count == 0 {
        causes.push(required_value(path_of(metric.target_fields[0]), metric.missing_target_error));
    } else if target_count == 2 && !metric.multiple_targets_error.is_empty() {
        causes.push(forbidden_field(path_of(metric.target_fields[1]), metric.multiple_targets_error));
    }
}

/// The rules for `scaleUp` and `scaleDown`.
const SCALING_RULES: &[FieldRule] = &[
    FieldRule::at_least("stabilizationWindowSeconds", 0, "must be greater than or equal to zero"),
    FieldRule::at_most("stabilizationWindowSeconds", 3600, "must be less than or equal to 3600"),
    FieldRule::supported("selectPolicy", &["Disabled", "Max", "Min"]).if_present(),
    FieldRule::items(
        "policies",
        &[
            FieldRule::supported("type", &["Percent", "Pods"]),
            FieldRule::at_least("value", 1, "must be greater than zero"),
            FieldRule::at_least("periodSeconds", 1, "must be greater than zero"),
            FieldRule::at_most("periodSeconds", 1800, "must be less than or equal to 1800"),
        ],
    ),
    FieldRule::value("tolerance", |tolerance, field, causes| {
        if let Some(tolerance) = ResourceQuantity::from_json(tolerance).filter(|t| t.is_negative()) {
            causes.push(invalid_value(field, tolerance.to_string(), "must be greater than or equal to 0"));
        }
    }),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn autoscaler_with_defaults(spec: Value) -> Value {
        let mut scaler = json!({"metadata": {"name": "web"}, "spec": {"maxReplicas": 5,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
        for (name, value) in spec.as_object().expect("fields") {
            scaler["spec"][name] = value.clone();
        }
        set_autoscaler_defaults(&mut scaler);
        scaler
    }

    fn error_messages(spec: Value) -> Vec<String> {
        let causes = HORIZONTAL_POD_AUTOSCALER.validate(&autoscaler_with_defaults(spec), None);
        causes.iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn minimal_autoscaler_gets_defaults_and_shows_targets() {
        let mut scaler = autoscaler_with_defaults(json!({"behavior": {}}));
        assert_eq!(HORIZONTAL_POD_AUTOSCALER.validate(&scaler, None), []);
        let context = CellContext { now: 0 };
        assert_eq!(metric_targets_cell(&scaler, &context), "cpu: <unknown>/80%");
        assert_eq!(scaler["spec"]["behavior"]["scaleUp"]["policies"].as_array().map(Vec::len), Some(2));
        scaler["status"]["currentMetrics"] =
            json!([{"type": "Resource", "resource": {"current": {"averageUtilization": 7}}}]);
        assert_eq!(metric_targets_cell(&scaler, &context), "cpu: 7%/80%");
    }

    #[test]
    fn scale_target_and_replica_bounds_are_validated() {
        let target_errors = |kind: &str, version: &str| {
            error_messages(json!({"scaleTargetRef": {"apiVersion": version, "kind": kind, "name": "web"}}))
        };
        assert_eq!(target_errors("ReplicationController", "v1"), [""; 0]);
        assert_eq!(
            target_errors("Deployment", "v1"),
            ["spec.scaleTargetRef.apiVersion: Invalid value: \"v1\": apiVersion must specify API group"]
        );
        assert_eq!(
            target_errors("", "a/b/c"),
            [
                "spec.scaleTargetRef.kind: Required value",
                "spec.scaleTargetRef.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: a/b/c",
            ]
        );
        assert_eq!(
            error_messages(json!({"minReplicas": 9})),
            ["spec.maxReplicas: Invalid value: 5: must be greater than or equal to `minReplicas`"]
        );
        assert_eq!(error_messages(json!({"minReplicas": 0})).len(), 2);
    }

    #[test]
    fn metric_needs_one_source_and_a_target() {
        let utilization = json!({"type": "Utilization", "averageUtilization": 0});
        let value = json!({"type": "AverageValue", "averageValue": "1"});
        for (metric, expected) in [
            (json!({}), &["type: Required value: must specify a metric source type"][..]),
            (
                json!({"type": "Pods"}),
                &["pods: Required value: must populate information for the given metric source"],
            ),
            (
                json!({"type": "Resource", "resource": {"target": utilization}}),
                &[
                    "resource.name: Required value: must specify a resource name",
                    "resource.target.averageUtilization: Invalid value: 0: must be greater than 0",
                ],
            ),
            (
                json!({"type": "Pods", "pods": {"metric": {"name": "a/b"}, "target": {"type": "Value", "value": "-1"}}}),
                &[
                    "pods.metric.name: Invalid value: \"a/b\": may not contain '/'",
                    "pods.target.value: Invalid value: \"-1\": must be positive",
                    "pods.target.averageValue: Required value: must specify a positive target averageValue",
                ],
            ),
            (
                json!({"type": "External", "external": {"metric": {"name": "a"},
                    "target": {"type": "Any", "value": "1", "averageValue": "1"}}}),
                &[
                    "external.target.type: Invalid value: \"Any\": must be either Utilization, Value, or AverageValue",
                    "external.target.value: Forbidden: may not set both a target value for metric and a per-pod target",
                ],
            ),
            (
                json!({"type": "ContainerResource", "containerResource": {"name": "cpu", "target": value},
                    "pods": {"metric": {"name": "a"}, "target": value}}),
                &[
                    "containerResource.container: Required value: must specify a container",
                    "pods: Forbidden: must populate the given metric source only",
                ],
            ),
            (
                json!({"type": "Object", "object": {"describedObject": {"kind": "Service", "name": "a", "apiVersion": "v1"},
                    "metric": {"name": "a"}, "target": {"type": "Value", "value": "1"}}}),
                &[],
            ),
        ] {
            let expected: Vec<String> = expected.iter().map(|e| format!("spec.metrics[0].{e}")).collect();
            assert_eq!(error_messages(json!({"metrics": [metric]})), expected);
        }
    }

    #[test]
    fn scaling_behavior_is_validated() {
        let policy = json!({"type": "Any", "value": 1, "periodSeconds": 1801});
        let rules = json!({"stabilizationWindowSeconds": 3601, "policies": [policy], "tolerance": "-1"});
        assert_eq!(
            error_messages(json!({"behavior": {"scaleDown": rules}})),
            [
                "stabilizationWindowSeconds: Invalid value: 3601: must be less than or equal to 3600",
                "policies[0].type: Unsupported value: \"Any\": supported values: \"Percent\", \"Pods\"",
                "policies[0].periodSeconds: Invalid value: 1801: must be less than or equal to 1800",
                "tolerance: Invalid value: \"-1\": must be greater than or equal to 0",
            ]
            .map(|rest| format!("spec.behavior.scaleDown.{rest}"))
        );
    }
}
