//! Tests of HorizontalPodAutoscalers with the metrics of a fake kubelet. They scale custom resources, so that no other
//! controller creates pods.

use super::kubelet_requests::{FakeKubelet, create_running_pod};
use super::*;

const AUTOSCALERS_PATH: &str = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
const FARMS_PATH: &str = "/apis/example.com/v1/namespaces/default/farms";

fn farm_definition() -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({"metadata": {"name": "farms.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "farms", "kind": "Farm"}, "versions": [{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": schema}, "subresources": {"scale": {"specReplicasPath": ".spec.workers",
                "statusReplicasPath": ".status.workers", "labelSelectorPath": ".status.selector"}}}]}})
}

fn autoscaler_manifest(name: &str, metrics: Value) -> Value {
    json!({"metadata": {"name": name}, "spec": {"minReplicas": 1, "maxReplicas": 10, "metrics": metrics,
        "scaleTargetRef": {"apiVersion": "example.com/v1", "kind": "Farm", "name": name}}})
}

/// A server with the farms `web` and `idle`, of two workers each. The only pod of `web` uses 350 thousandths of a CPU.
async fn server_with_farms() -> TestApiServer {
    let server = TestApiServer::with_kubelet_connector(Arc::new(FakeKubelet::default()), 4096).await;
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", farm_definition()).await;
    for name in ["web", "idle"] {
        let status = json!({"workers": 2, "selector": format!("run={name}")});
        let farm = json!({"apiVersion": "example.com/v1", "kind": "Farm", "metadata": {"name": name},
            "spec": {"workers": 2}, "status": status});
        server.create_object(FARMS_PATH, farm).await;
    }
    create_running_pod(&server, "web", pod_manifest("web")).await;
    let status = json!({"status": {"startTime": "2026-01-01T00:00:00Z", "conditions": [
        {"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:09Z"}]}});
    let pod = server.patch(&format!("{PODS_PATH}/web/status"), "merge", status).await.expect_code(200);
    let cpu = json!({"time": "2026-01-02T03:04:05Z", "usageCoreNanoSeconds": 1, "usageNanoCores": 350_000_000, "windowSeconds": 15.0});
    let summary = json!({"pods": [{"podRef": {"uid": pod["metadata"]["uid"]}, "containers": [
        {"name": "main", "cpu": cpu, "memory": {"workingSetBytes": 64 << 20}}]}]});
    server.restart_with_kubelet_connector(Arc::new(FakeKubelet { summary, ..FakeKubelet::default() })).await
}

fn find_condition(autoscaler: &Value, kind: &str) -> (String, String, String) {
    let conditions = autoscaler["status"]["conditions"].as_array().into_iter().flatten();
    let condition = conditions.into_iter().find(|condition| condition["type"] == kind);
    let field = |name: &str| condition.map(|condition| json_string(&condition[name])).unwrap_or_default();
    (field("status"), field("reason"), field("message"))
}

#[tokio::test]
async fn workload_is_scaled_by_the_usage_of_its_pods() {
    let server = server_with_farms().await;
    let target = json!({"type": "AverageValue", "averageValue": "100m"});
    let metrics = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
    let response = server.post(AUTOSCALERS_PATH, autoscaler_manifest("web", metrics)).await;
    assert!(!response.headers.contains_key(header::WARNING));
    response.expect_code(201);
    let _controllers = server.run_controllers();
    let path = format!("{AUTOSCALERS_PATH}/web");
    let autoscaler = server.wait_for(&path, |response| response.body["status"]["desiredReplicas"] == 4).await;
    assert_eq!(server.get(&format!("{FARMS_PATH}/web")).await.expect_code(200)["spec"]["workers"], 4);
    let status = &autoscaler["status"];
    assert_eq!(status["currentReplicas"], 2);
    assert!(status["lastScaleTime"].is_string());
    let current_metric = json!({"name": "cpu", "current": {"averageValue": "350m"}});
    assert_eq!(status["currentMetrics"], json!([{"type": "Resource", "resource": current_metric}]));
    assert_eq!(find_condition(&autoscaler, "AbleToScale").1, "SucceededRescale");
    assert_eq!(find_condition(&autoscaler, "ScalingActive").1, "ValidMetricFound");
    assert_eq!(find_condition(&autoscaler, "ScalingLimited").1, "DesiredWithinRange");
    let events = "/api/v1/namespaces/default/events?fieldSelector=reason%3DSuccessfulRescale";
    let events = server.wait_for(events, |response| response.body["items"][0].is_object()).await;
    assert_eq!(events["items"][0]["message"], "New size: 4; reason: cpu resource above target");
    assert_eq!(events["items"][0]["source"]["component"], "horizontal-pod-autoscaler");

    // A new maximum applies immediately.
    server.patch(&path, "merge", json!({"spec": {"maxReplicas": 3}})).await.expect_code(200);
    server.wait_for(&format!("{FARMS_PATH}/web"), |response| response.body["spec"]["workers"] == 3).await;
}

#[tokio::test]
async fn conditions_explain_why_a_workload_is_not_scaled() {
    let server = server_with_farms().await;
    let utilization = json!({"type": "Utilization", "averageUtilization": 50});
    let cpu = json!([{"type": "Resource", "resource": {"name": "cpu", "target": utilization}}]);
    let external = json!([{"type": "External", "external": {"metric": {"name": "queue"},
        "target": {"type": "AverageValue", "averageValue": "5"}}}]);
    server.create_object(AUTOSCALERS_PATH, autoscaler_manifest("web", cpu.clone())).await;
    server.create_object(AUTOSCALERS_PATH, autoscaler_manifest("idle", external)).await;
    server.create_object(AUTOSCALERS_PATH, autoscaler_manifest("gone", cpu.clone())).await;
    let mut unknown_kind = autoscaler_manifest("unknown", cpu);
    unknown_kind["spec"]["scaleTargetRef"]["kind"] = json!("Ship");
    server.create_object(AUTOSCALERS_PATH, unknown_kind).await;
    let _controllers = server.run_controllers();
    for (name, condition, reason, message) in [
        (
            "web",
            "ScalingActive",
            "FailedGetResourceMetric",
            "the HPA was unable to compute the replica count: failed to get cpu utilization: missing request for cpu in container main of Pod web",
        ),
        (
            "idle",
            "ScalingActive",
            "FailedGetExternalMetric",
            "the HPA was unable to compute the replica count: unable to get external metric queue: no external metrics API (external.metrics.k8s.io) registered",
        ),
        (
            "gone",
            "AbleToScale",
            "FailedGetScale",
            "the HPA controller was unable to get the target's current scale: farms.example.com \"gone\" not found",
        ),
        (
            "unknown",
            "AbleToScale",
            "FailedGetScale",
            "the HPA controller was unable to get the target's current scale: no matches for kind \"Ship\" in group \"example.com\"",
        ),
    ] {
        let has_condition = |response: &ApiResponse| find_condition(&response.body, condition).0 == "False";
        let autoscaler = server.wait_for(&format!("{AUTOSCALERS_PATH}/{name}"), has_condition).await;
        let expected = ("False".to_owned(), reason.to_owned(), message.to_owned());
        assert_eq!(find_condition(&autoscaler, condition), expected, "{name}");
    }
    assert_eq!(server.get(&format!("{FARMS_PATH}/web")).await.expect_code(200)["spec"]["workers"], 2);
}
