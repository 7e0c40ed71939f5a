//! Tests that pods survive restarts of the agent, and that the kubelet respects what other clients write.

use super::*;

/// A pod with one container whose readiness probe runs `script`.
fn pod_spec_with_probe_script(script: &str) -> Value {
    let probe = json!({"exec": {"command": ["sh", "-c", script]}, "initialDelaySeconds": 1, "periodSeconds": 1,
        "timeoutSeconds": 60, "failureThreshold": 1});
    json!({"containers": [{"name": "c", "image": "img", "args": ["serve"], "readinessProbe": probe,
        "startupProbe": {"exec": {"command": ["true"]}, "timeoutSeconds": 60}}]})
}

/// Runs in real time, because the probes are real processes.
#[tokio::test]
async fn ready_container_stays_ready_when_the_agent_restarts() {
    let mut harness = KubeletHarness::new();
    let (call_log, ready_file) = (harness.state.path().join("calls"), harness.state.path().join("good"));
    std::fs::write(&ready_file, "").unwrap();
    harness.create_pod(pod_spec_with_probe_script(&format!(
        "echo >> {}; test -e {}",
        call_log.display(),
        ready_file.display()
    )));
    harness.wait_until_pod_ready().await;
    harness.stop_kubelet().await;
    std::fs::remove_file(&call_log).unwrap();
    let pod_before_restart = harness.api.get(POD_PATH).unwrap();
    harness.start_kubelet();
    while !call_log.exists() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(
        harness.api.get(POD_PATH).unwrap(),
        pod_before_restart,
        "nothing has changed, so nothing is written"
    );
    // After the restart, the probe still decides whether the pod is ready.
    std::fs::remove_file(&ready_file).unwrap();
    harness.api.wait_until(POD_PATH, "not ready", |pod| condition_status(pod, "Ready") == "False").await;
}

#[tokio::test(start_paused = true)]
async fn container_gets_an_image_that_was_set_while_the_agent_was_stopped() {
    let mut harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    harness.stop_kubelet().await;
    let mut pod = harness.api.get(POD_PATH).unwrap();
    pod["spec"]["containers"][0]["image"] = json!("img:2");
    harness.api.put(POD_PATH, pod);
    harness.start_kubelet();
    let is_restarted = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"] == 1;
    harness.api.wait_until(POD_PATH, "restarted", is_restarted).await;
}

fn set_phase(harness: &KubeletHarness, phase: &str, reason: &str) {
    let mut pod = harness.api.get(POD_PATH).unwrap();
    pod["status"]["phase"] = json!(phase);
    pod["status"]["reason"] = json!(reason);
    harness.api.put(POD_PATH, pod);
}

#[tokio::test(start_paused = true)]
async fn pod_marked_failed_by_another_client_stops_and_stays_failed() {
    let mut harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    // The pod garbage collector does this if a node is unreachable for too long.
    set_phase(&harness, "Failed", "NodeLost");
    let has_ended = |pod: &Value| !pod["status"]["containerStatuses"][0]["state"]["terminated"].is_null();
    let pod = harness.api.wait_until(POD_PATH, "ended", has_ended).await;
    assert_eq!((&pod["status"]["phase"], &pod["status"]["reason"]), (&json!("Failed"), &json!("NodeLost")));
    assert!(harness.runtime.running_container_id("c").is_none());
    harness.stop_kubelet().await;
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(600)).await;
    let pod = harness.api.get(POD_PATH).unwrap();
    assert_eq!((&pod["status"]["phase"], &pod["status"]["reason"]), (&json!("Failed"), &json!("NodeLost")));
    assert!(harness.runtime.running_container_id("c").is_none());
}

#[tokio::test(start_paused = true)]
async fn late_status_does_not_overwrite_other_clients() {
    let status = |phase: &str, conditions: Value| -> PodStatus {
        serde_json::from_value(json!({"phase": phase, "conditions": conditions})).unwrap()
    };
    let api = FakeApi::new();
    let failed_status = json!({"phase": "Failed", "reason": "Evicted", "conditions": [
        {"type": "Gate", "status": "True"}, {"type": "Ready", "status": "False"}]});
    let pod =
        json!({"metadata": {"name": "p", "namespace": "default", "uid": "u1"}, "spec": {"containers": []}});
    let old_pod: Pod = serde_json::from_value(api.put(POD_PATH, pod.clone())).unwrap();
    let mut changed_pod = pod;
    changed_pod["status"] = failed_status;
    api.put(POD_PATH, changed_pod);
    let mut writer =
        status_manager::PodStatusWriter::new(ResourceApi::namespaced(api.client(), "default"), &old_pod);
    // The second write has no conflict, but the watch still has not delivered the other client's change.
    for ready in ["False", "True"] {
        let conditions = json!([{"type": "Gate", "status": "False"}, {"type": "Ready", "status": ready}]);
        writer.sync(&old_pod, &status("Running", conditions)).await.unwrap();
    }
    let pod = api.get(POD_PATH).unwrap();
    assert_eq!((&pod["status"]["phase"], &pod["status"]["reason"]), (&json!("Failed"), &json!("Evicted")));
    assert_eq!(
        (condition_status(&pod, "Gate"), condition_status(&pod, "Ready")),
        ("True".into(), "True".into())
    );
}

#[tokio::test(start_paused = true)]
async fn pod_started_before_the_network_is_ready_is_not_an_orphan() {
    let harness = KubeletHarness::new();
    harness.runtime.network_ready.send_replace(false);
    harness.runtime.lock_state().sandboxes.insert("z-orphan".to_owned());
    let kubelet = harness.kubelet.clone().unwrap();
    while !kubelet.node.has_listed_pods() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    harness.runtime.network_ready.send_replace(true);
    // Orphans are removed in the order of their UIDs, so `u1` would be removed first.
    while harness.runtime.lock_state().sandboxes.contains("z-orphan") {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert!(harness.runtime.running_container_id("c").is_some());
    let state = harness.runtime.lock_state();
    assert!(state.sandboxes.contains("u1") && state.attached_pods.contains("u1"));
}

#[tokio::test(start_paused = true)]
async fn pod_that_appears_while_orphans_stop_is_not_removed() {
    let mut harness = KubeletHarness::new();
    let orphan_path = "/api/v1/namespaces/default/pods/orphan";
    let metadata = json!({"name": "orphan", "namespace": "default", "uid": "a1"});
    let spec = json!({"containers": [{"name": "slow", "image": "img", "args": ["stubborn"]}]});
    harness.api.put(orphan_path, json!({"metadata": metadata, "spec": spec}));
    harness.create_pod(single_container_spec("serve"));
    harness.api.wait_until(orphan_path, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c");
    harness.stop_kubelet().await;
    harness.api.remove(orphan_path);
    let pod = harness.api.remove(POD_PATH).unwrap();
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(5)).await;
    // A backup is restored.
    harness.api.put(POD_PATH, pod);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.running_container_id("slow"), None);
    assert_eq!(harness.runtime.running_container_id("c"), id);
}
