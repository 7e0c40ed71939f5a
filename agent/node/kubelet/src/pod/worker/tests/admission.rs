//! Tests pods that the node rejects, preempts, or ends when it shuts down.

use super::*;

/// Waits until a pod has failed. Returns the reason and message in its status.
async fn wait_until_pod_failed(harness: &KubeletHarness, path: &str) -> (String, String) {
    let pod = harness.api.wait_until(path, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    let text = |field: &str| pod["status"][field].as_str().unwrap_or_default().to_owned();
    (text("reason"), text("message"))
}

fn pod_spec_with_requests(cpu: &str, memory: &str) -> Value {
    let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
    json!({"containers": [{"name": "c", "image": "img", "args": ["serve"], "resources": resources}]})
}

#[tokio::test(start_paused = true)]
async fn pod_that_does_not_fit_is_rejected_permanently() {
    let mut harness = KubeletHarness::new();
    harness.create_pod(pod_spec_with_requests("100k", "1Mi"));
    let rejection = wait_until_pod_failed(&harness, POD_PATH).await;
    assert_eq!(rejection.0, "OutOfcpu");
    let message =
        "Pod was rejected: Node didn't have enough resource: cpu, requested: 100000000, used: 0, capacity: ";
    assert!(rejection.1.starts_with(message), "{rejection:?}");
    let pod = harness.api.get(POD_PATH).unwrap();
    assert!(pod["status"]["containerStatuses"].is_null(), "kubectl would show their state, not the reason");
    harness.stop_kubelet().await;
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(wait_until_pod_failed(&harness, POD_PATH).await, rejection);
    assert!(harness.runtime.lock_state().containers.is_empty());
    harness.request_pod_deletion(0);
    harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
}

#[tokio::test(start_paused = true)]
async fn node_selector_rejects_new_pods_but_not_running_ones() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["nodeSelector"] = json!({"disk": "fast"});
    harness.create_pod(spec.clone());
    let (reason, message) = wait_until_pod_failed(&harness, POD_PATH).await;
    assert_eq!(reason, "NodeAffinity");
    assert_eq!(
        message,
        "Pod was rejected: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"
    );
    let set_disk_label = |disk: Value| {
        let mut node = harness.api.get(NODE_PATH).unwrap();
        node["metadata"]["labels"]["disk"] = disk;
        harness.api.put(NODE_PATH, node);
    };
    set_disk_label(json!("fast"));
    let other_pod_path = "/api/v1/namespaces/default/pods/q";
    let pod = json!({"metadata": {"name": "q", "namespace": "default", "uid": "u2"}, "spec": spec});
    harness.api.put(other_pod_path, pod);
    harness.api.wait_until(other_pod_path, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    set_disk_label(json!("slow"));
    harness.stop_kubelet().await;
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.api.get(other_pod_path).unwrap()["status"]["phase"], "Running");
}

#[tokio::test(start_paused = true)]
async fn critical_pod_preempts_others() {
    let harness = KubeletHarness::new();
    let node = harness
        .api
        .wait_until(NODE_PATH, "there", |node| !node["status"]["allocatable"]["memory"].is_null())
        .await;
    let allocatable_memory = node["status"]["allocatable"]["memory"].as_str().unwrap().to_owned();
    harness.create_pod(pod_spec_with_requests("1m", &allocatable_memory));
    harness.wait_until_pod_ready().await;
    let critical_pod_path = "/api/v1/namespaces/default/pods/dns";
    let mut spec = pod_spec_with_requests("1m", "1Mi");
    spec["priority"] = json!(2_000_000_000);
    harness.api.put(
        critical_pod_path,
        json!({"metadata": {"name": "dns", "namespace": "default", "uid": "u2"}, "spec": spec}),
    );
    harness.api.wait_until(critical_pod_path, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    assert_eq!(
        wait_until_pod_failed(&harness, POD_PATH).await,
        ("Preempting".into(), "Preempted in order to admit critical pod".into())
    );
    assert_eq!(condition_status(&harness.api.get(POD_PATH).unwrap(), "DisruptionTarget"), "True");
}

#[tokio::test(start_paused = true)]
async fn node_shutdown_ends_pods_gracefully() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let kubelet = harness.kubelet.clone().unwrap();
    kubelet.stop_pods().await;
    assert!(kubelet.active_pods().is_empty());
    assert_eq!(harness.runtime.lock_state().sent_signals, [(id, 15)]);
    assert_eq!(wait_until_pod_failed(&harness, POD_PATH).await.0, "Terminated");
    let other_pod_path = "/api/v1/namespaces/default/pods/q";
    let pod = json!({"metadata": {"name": "q", "namespace": "default", "uid": "u2"}, "spec": single_container_spec("serve")});
    harness.api.put(other_pod_path, pod);
    assert_eq!(wait_until_pod_failed(&harness, other_pod_path).await.0, "NodeShutdown");
    // After a cancelled shutdown, the node accepts pods again.
    kubelet.resume_pod_admission();
    let third_pod_path = "/api/v1/namespaces/default/pods/r";
    let pod = json!({"metadata": {"name": "r", "namespace": "default", "uid": "u3"}, "spec": single_container_spec("serve")});
    harness.api.put(third_pod_path, pod);
    harness.api.wait_until(third_pod_path, "ready", |pod| condition_status(pod, "Ready") == "True").await;
}
