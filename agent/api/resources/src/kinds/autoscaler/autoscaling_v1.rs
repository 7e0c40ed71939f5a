//! HorizontalPodAutoscaler in `autoscaling/v1`, which only has a field for a CPU target. The other fields of
//! `autoscaling/v2` go into annotations, so that an update by a v1 client keeps them.

use serde_json::{Value, json};

use super::HORIZONTAL_POD_AUTOSCALER;
use crate::describe::field_rule::{FieldRule, validate_object_fields};
use crate::encoding::json::{
    array_at, default_status_counters, ensure_object, ensure_spec, int_at, object_at, object_mut, set_default,
};
use crate::{BuiltinKind, CellContext, StorageVersion};

const METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/metrics";
/// Fields of `autoscaling/v2` that are annotations in v1: the parent field, the field and the annotation.
const ANNOTATED_FIELDS: [(&str, &str, &str); 3] = [
    ("spec", "behavior", "autoscaling.alpha.kubernetes.io/behavior"),
    ("status", "conditions", "autoscaling.alpha.kubernetes.io/conditions"),
    ("status", "currentMetrics", "autoscaling.alpha.kubernetes.io/current-metrics"),
];

pub const HORIZONTAL_POD_AUTOSCALER_V1: BuiltinKind = BuiltinKind {
    version: "v1",
    storage_version: Some(StorageVersion {
        group: "autoscaling",
        version: "v2",
        load: convert_from_v2,
        store: convert_to_v2,
    }),
    defaults: set_autoscaler_v1_defaults,
    // As upstream, objects are validated as `autoscaling/v2`, so errors have the names of its fields.
    rules: &[FieldRule::object(|new, old, causes| {
        let rules = HORIZONTAL_POD_AUTOSCALER.rules;
        validate_object_fields(rules, &to_v2(new), old.map(to_v2).as_ref(), causes);
    })],
    columns: &[
        HORIZONTAL_POD_AUTOSCALER.columns[0],
        HORIZONTAL_POD_AUTOSCALER.columns[1],
        super::string_column("Targets", metric_targets_cell),
        HORIZONTAL_POD_AUTOSCALER.columns[3],
        HORIZONTAL_POD_AUTOSCALER.columns[4],
        HORIZONTAL_POD_AUTOSCALER.columns[5],
        HORIZONTAL_POD_AUTOSCALER.columns[6],
    ],
    ..HORIZONTAL_POD_AUTOSCALER
};

fn to_v2(scaler: &Value) -> Value {
    let mut v2_scaler = scaler.clone();
    convert_to_v2(&mut v2_scaler);
    v2_scaler
}

fn metric_targets_cell(scaler: &Value, context: &CellContext) -> Value {
    super::metric_targets_cell(&to_v2(scaler), context)
}

fn set_autoscaler_v1_defaults(object: &mut Value) {
    let has_other_metrics =
        object_at(object, "/metadata/annotations").is_some_and(|a| a.contains_key(METRICS_ANNOTATION));
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "minReplicas", 1);
        if !has_other_metrics {
            set_default(spec, "targetCPUUtilizationPercentage", 80);
        }
    }
    default_status_counters(object, &["currentReplicas", "desiredReplicas"]);
}

fn is_cpu_metric(metric: &Value) -> bool {
    metric["type"] == "Resource" && metric["resource"]["name"] == "cpu"
}

fn convert_from_v2(object: &mut Value) {
    let (cpu_metrics, other_metrics): (Vec<Value>, Vec<Value>) =
        array_at(object, "/spec/metrics").iter().cloned().partition(|metric| {
            is_cpu_metric(metric) && int_at(metric, "/resource/target/averageUtilization").is_some()
        });
    let current_metric =
        array_at(object, "/status/currentMetrics").iter().find(|metric| is_cpu_metric(metric));
    let current_utilization =
        current_metric.and_then(|metric| int_at(metric, "/resource/current/averageUtilization"));
    let mut new_annotations = Vec::new();
    // The field in v1 holds one CPU target. All other metrics go into the annotation, even a second CPU
    // target.
    let annotation_metrics: Vec<Value> = cpu_metrics.iter().skip(1).cloned().chain(other_metrics).collect();
    if !annotation_metrics.is_empty() {
        new_annotations.push((METRICS_ANNOTATION, json!(annotation_metrics)));
    }
    // Only v1 requires this field.
    if object["status"].is_object() {
        default_status_counters(object, &["currentReplicas"]);
    }
    let Some(scaler) = object.as_object_mut() else { return };
    if let Some(spec) = object_mut(scaler, "spec") {
        spec.remove("metrics");
        if let Some(target_utilization) =
            cpu_metrics.first().and_then(|metric| int_at(metric, "/resource/target/averageUtilization"))
        {
            spec.insert("targetCPUUtilizationPercentage".to_owned(), target_utilization.into());
        }
    }
    for (parent, field, annotation) in ANNOTATED_FIELDS {
        if let Some(value) = object_mut(scaler, parent).and_then(|fields| fields.remove(field)) {
            new_annotations.push((annotation, value));
        }
    }
    if let (Some(utilization), Some(status)) = (current_utilization, object_mut(scaler, "status")) {
        status.insert("currentCPUUtilizationPercentage".to_owned(), utilization.into());
    }
    if !new_annotations.is_empty()
        && let Some(annotations) =
            ensure_object(scaler, "metadata").and_then(|meta| ensure_object(meta, "annotations"))
    {
        let texts =
            new_annotations.into_iter().map(|(name, value)| (name.to_owned(), value.to_string().into()));
        annotations.extend(texts);
    }
}

fn convert_to_v2(object: &mut Value) {
    let Some(scaler) = object.as_object_mut() else { return };
    let metrics = take_json_annotation(scaler, METRICS_ANNOTATION);
    for (parent, field, annotation) in ANNOTATED_FIELDS {
        if let Some(value) = take_json_annotation(scaler, annotation)
            && let Some(fields) = ensure_object(scaler, parent)
        {
            fields.insert(field.to_owned(), value);
        }
    }
    if let Some(status) = object_mut(scaler, "status") {
        status.remove("currentCPUUtilizationPercentage");
    }
    let Some(spec) = object_mut(scaler, "spec") else { return };
    let cpu_metric = spec.remove("targetCPUUtilizationPercentage").map(|utilization| {
        json!({"type": "Resource", "resource": {"name": "cpu",
            "target": {"type": "Utilization", "averageUtilization": utilization}}})
    });
    let other_metrics = metrics.and_then(|metrics| metrics.as_array().cloned()).unwrap_or_default();
    let all_metrics: Vec<Value> = cpu_metric.into_iter().chain(other_metrics).collect();
    if !all_metrics.is_empty() {
        spec.insert("metrics".to_owned(), all_metrics.into());
    }
}

/// Removes an annotation and returns the JSON value that it holds.
fn take_json_annotation(scaler: &mut crate::encoding::json::JsonObject, name: &str) -> Option<Value> {
    let meta = object_mut(scaler, "metadata")?;
    let annotations = object_mut(meta, "annotations")?;
    // If the value is not JSON, a user wrote it, so it stays.
    let value =
        annotations.get(name).and_then(Value::as_str).and_then(|text| serde_json::from_str(text).ok())?;
    annotations.remove(name);
    if annotations.is_empty() {
        meta.remove("annotations");
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converting_to_v1_and_back_keeps_all_fields() {
        let v2_scaler = json!({"metadata": {"name": "web"}, "spec": {"maxReplicas": 5, "behavior": {"scaleUp": {"selectPolicy": "Max"}},
            "scaleTargetRef": {"kind": "Deployment", "name": "web"}, "metrics": [
                {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 60}}},
                {"type": "Resource", "resource": {"name": "memory", "target": {"type": "AverageValue", "averageValue": "1Gi"}}}]},
            "status": {"currentReplicas": 1, "desiredReplicas": 2, "conditions": [{"type": "AbleToScale", "status": "True"}],
                "currentMetrics": [{"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": 7}}}]}});
        let mut v1_scaler = v2_scaler.clone();
        convert_from_v2(&mut v1_scaler);
        assert_eq!(v1_scaler["spec"]["targetCPUUtilizationPercentage"], 60);
        assert_eq!(v1_scaler["status"]["currentCPUUtilizationPercentage"], 7);
        assert_eq!(v1_scaler["metadata"]["annotations"].as_object().map(|a| a.len()), Some(4));
        assert_eq!(v1_scaler["spec"].get("metrics"), None);
        assert_eq!(
            metric_targets_cell(&v1_scaler, &CellContext { now: 0 }),
            "cpu: 7%/60%, memory: <unknown>/1Gi"
        );
        convert_to_v2(&mut v1_scaler);
        assert_eq!(v1_scaler, v2_scaler);
    }
}
