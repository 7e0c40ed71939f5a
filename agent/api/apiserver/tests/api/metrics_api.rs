//! Tests of `metrics.k8s.io` with a fake kubelet, and of component statuses.

use super::kubelet_requests::{FakeKubelet, create_running_pod};
use super::*;

const METRICS_API_PATH: &str = "/apis/metrics.k8s.io/v1beta1";

/// A server whose fake kubelet reports the resource usage of a node and a pod.
async fn server_with_metrics() -> TestApiServer {
    let cpu = |nanocores: Value| json!({"time": "2026-01-02T03:04:05.678Z", "usageCoreNanoSeconds": 1, "usageNanoCores": nanocores, "windowSeconds": 15.0025});
    let memory = |bytes: u64| json!({"workingSetBytes": bytes});
    let server = TestApiServer::with_kubelet_connector(Arc::new(FakeKubelet::default()), 64).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    create_running_pod(&server, "new", pod_manifest("new")).await;
    let uid = |pod: Value| pod["metadata"]["uid"].clone();
    let web_uid = uid(server.get(&format!("{PODS_PATH}/web")).await.expect_code(200));
    let new_uid = uid(server.get(&format!("{PODS_PATH}/new")).await.expect_code(200));
    let mut cpu_without_usage = cpu(Value::Null);
    cpu_without_usage.as_object_mut().unwrap().remove("usageNanoCores");
    let summary = json!({"node": {"nodeName": "n1", "cpu": cpu(json!(250_000_000)), "memory": memory(64 << 20)}, "pods": [
        {"podRef": {"uid": web_uid}, "containers": [{"name": "main", "cpu": cpu(json!(1_500_000)), "memory": memory(2 << 20)}]},
        {"podRef": {"uid": new_uid}, "containers": [{"name": "main", "cpu": cpu_without_usage, "memory": memory(1)}]}]});
    // Use the same objects with a kubelet that reports this summary.
    server.restart_with_kubelet_connector(Arc::new(FakeKubelet { summary, ..FakeKubelet::default() })).await
}

#[tokio::test]
async fn node_and_pod_metrics_are_available() {
    let server = server_with_metrics().await;
    let nodes = server.get(&format!("{METRICS_API_PATH}/nodes")).await.expect_code(200);
    assert_eq!(nodes["kind"], "NodeMetricsList");
    assert_eq!(nodes["items"][0]["metadata"]["name"], "n1");
    assert_eq!(nodes["items"][0]["usage"], json!({"cpu": "250000000n", "memory": "65536Ki"}));
    assert_eq!(nodes["items"][0]["timestamp"], "2026-01-02T03:04:05Z");
    assert_eq!(nodes["items"][0]["window"], "15.003s");
    let pods = server
        .get(&format!("{METRICS_API_PATH}/namespaces/default/pods?labelSelector=run"))
        .await
        .expect_code(200);
    assert_eq!(pods["items"].as_array().unwrap().len(), 1, "what is not measured yet is left out: {pods}");
    let web = server.get(&format!("{METRICS_API_PATH}/namespaces/default/pods/web")).await.expect_code(200);
    assert_eq!(web["kind"], "PodMetrics");
    assert_eq!(web["metadata"]["labels"], json!({"run": "web"}));
    assert_eq!(
        web["containers"],
        json!([{"name": "main", "usage": {"cpu": "1500000n", "memory": "2048Ki"}}])
    );
    let empty_list =
        server.get(&format!("{METRICS_API_PATH}/pods?labelSelector=run=other")).await.expect_code(200);
    assert_eq!(empty_list["items"], json!([]));
}

#[tokio::test]
async fn objects_without_measurements_have_no_metrics() {
    let server = server_with_metrics().await;
    let pods = format!("{METRICS_API_PATH}/namespaces/default/pods");
    let (reason, message) = server.get(&format!("{pods}/new")).await.expect_failure(404);
    assert_eq!((reason.as_str(), message.as_str()), ("NotFound", "pods.metrics.k8s.io \"new\" not found"));
    server.get(&format!("{pods}/none")).await.expect_failure(404);
    server.post(&pods, json!({"metadata": {"name": "a"}})).await.expect_failure(405);
    server.get(&format!("{pods}?watch=true")).await.expect_failure(405);
    server.delete(&format!("{pods}/web"), Value::Null).await.expect_failure(405);
    // The list leaves out nodes that cannot be reached.
    let server_without_kubelets = server.restart_with_kubelet_connector(Arc::new(UnreachableKubelets)).await;
    assert_eq!(
        server_without_kubelets.get(&format!("{METRICS_API_PATH}/nodes")).await.expect_code(200)["items"],
        json!([])
    );
}

#[tokio::test]
async fn component_statuses_are_healthy() {
    let server = TestApiServer::new().await;
    let response = server.get("/api/v1/componentstatuses").await;
    assert_eq!(response.headers[header::WARNING], "299 - \"v1 ComponentStatus is deprecated in v1.19+\"");
    let list = response.expect_code(200);
    assert_eq!(list["kind"], "ComponentStatusList");
    let healthy_conditions = json!([{"type": "Healthy", "status": "True", "message": "ok"}]);
    assert!(
        list["items"].as_array().unwrap().iter().all(|item| item["conditions"] == healthy_conditions),
        "{list:#}"
    );
    assert_eq!(
        server.get("/api/v1/componentstatuses/store").await.expect_code(200)["conditions"],
        healthy_conditions
    );
    assert_eq!(server.get("/api/v1/componentstatuses/etcd-0").await.code, 404);
}
