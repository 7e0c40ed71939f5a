use jiff::Timestamp;
use k8s_openapi::{
    api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};
use serde_json::{Value, json};

use super::*;

fn evaluated(replicas: i32, description: &str) -> Result<EvaluatedMetric, AutoscalerError> {
    let status = MetricStatus { type_: "Resource".to_owned(), ..MetricStatus::default() };
    Ok(EvaluatedMetric { replicas, usage_ratio: 1.0, description: description.to_owned(), status })
}

/// Selects a metric for an autoscaler of five replicas. Returns the demanded replicas, the reason of the condition
/// `ScalingActive`, and the events.
fn select(results: Vec<Result<EvaluatedMetric, AutoscalerError>>) -> (Option<i32>, String, Vec<String>) {
    let metric = |name: &str| json!({"type": "Resource", "resource": {"name": name, "target": {"type": "Utilization"}}});
    let autoscaler: HorizontalPodAutoscaler = serde_json::from_value(json!({"metadata": {"name": "web"},
        "spec": {"maxReplicas": 10, "scaleTargetRef": {"kind": "Deployment", "name": "web"},
            "metrics": [metric("cpu"), metric("memory")]}}))
    .unwrap();
    let last_status = HorizontalPodAutoscalerStatus::default();
    let mut report = SyncReport::new(&autoscaler, last_status, Time(Timestamp::UNIX_EPOCH));
    let metrics = autoscaler.spec.metrics.as_deref().unwrap();
    let demanded = select_metric(metrics, results, 5, &mut report);
    assert_eq!(report.status.current_metrics.unwrap().len(), 2, "a failed metric keeps its place");
    let condition = report.status.conditions.unwrap().remove(0);
    assert_eq!((condition.type_.as_str(), condition.status == "True"), ("ScalingActive", demanded.is_some()));
    let events = report.events.iter().map(|event| format!("{}: {}", event.reason, event.message)).collect();
    (demanded.map(|demanded| demanded.replicas), condition.reason.unwrap(), events)
}

#[test]
fn highest_demand_wins() {
    let (replicas, reason, events) = select(vec![evaluated(3, "cpu"), evaluated(4, "memory")]);
    assert_eq!((replicas, reason.as_str(), events), (Some(4), "ValidMetricFound", Vec::new()));
}

#[test]
fn missing_metric_prevents_only_the_removal_of_replicas() {
    let failure = || Err(AutoscalerError::NoMetrics("resource"));
    let warning = "FailedGetResourceMetric: no metrics returned from resource metrics API";
    let (replicas, reason, events) = select(vec![evaluated(7, "cpu"), failure()]);
    assert_eq!((replicas, reason.as_str()), (Some(7), "ValidMetricFound"));
    assert_eq!(events, [warning]);
    let (replicas, reason, events) = select(vec![evaluated(4, "cpu"), failure()]);
    assert_eq!((replicas, reason.as_str()), (None, "FailedGetResourceMetric"));
    let summary = "first error is: failed to get memory resource metric value: no metrics returned from resource metrics API";
    let failed_sync =
        format!("FailedComputeMetricsReplicas: invalid metrics (1 invalid out of 2), {summary}");
    assert_eq!(events, [warning, &failed_sync]);
    assert_eq!(select(vec![failure(), failure()]).0, None);
}

#[test]
fn status_has_the_units_of_the_resource() {
    let proposal = |usage, utilization| ReplicaProposal { replicas: 1, usage_ratio: 1.0, usage, utilization };
    let status = |resource, usage, utilization| -> Value {
        serde_json::to_value(usage_status(resource, &proposal(usage, utilization))).unwrap()
    };
    assert_eq!(status("cpu", 250, Some(25)), json!({"averageUtilization": 25, "averageValue": "250m"}));
    assert_eq!(status("memory", 64 * 1024 * 1024 * 1000, None), json!({"averageValue": "64Mi"}));
}
