//! Tests pods that files on the node define, and their mirror pods.

use super::*;

const MIRROR_POD_PATH: &str = "/api/v1/namespaces/default/pods/web-n1";

/// Writes the file of a static pod. `fields` are those of its container.
fn write_pod_file(harness: &KubeletHarness, fields: &Value) {
    let directory = harness.state.path().join("static-pods");
    let mut container = json!({"name": "c", "image": "img", "args": ["serve"]});
    container.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web"},
        "spec": {"containers": [container]}});
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("web.json"), pod.to_string()).unwrap();
}

/// Waits until another container than `old_id` runs. Returns its ID.
async fn wait_for_container(harness: &KubeletHarness, old_id: &str) -> String {
    loop {
        match harness.runtime.running_container_id("c") {
            Some(id) if id != old_id => return id,
            _ => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Waits until the mirror pod is ready and not the one with this UID. Returns it.
async fn wait_for_mirror_pod(harness: &KubeletHarness, old_uid: &Value) -> Value {
    let is_expected =
        |pod: &Value| condition_status(pod, "Ready") == "True" && pod["metadata"]["uid"] != *old_uid;
    harness.api.wait_until(MIRROR_POD_PATH, "ready", is_expected).await
}

#[tokio::test(start_paused = true)]
async fn static_pod_runs_without_the_api_and_is_shown_later() {
    let harness = KubeletHarness::new();
    harness.api.set_unavailable(true);
    write_pod_file(&harness, &json!({}));
    let id = wait_for_container(&harness, "").await;
    harness.api.set_unavailable(false);
    let mirror_pod = wait_for_mirror_pod(&harness, &Value::Null).await;
    let metadata = &mirror_pod["metadata"];
    let (owner, node) = (&metadata["ownerReferences"][0], harness.api.get(NODE_PATH).unwrap());
    assert_eq!((&owner["kind"], &owner["uid"]), (&json!("Node"), &node["metadata"]["uid"]));
    let annotation = |name: &str| metadata["annotations"][format!("kubernetes.io/config.{name}")].clone();
    assert_eq!(annotation("source"), "file");
    assert_eq!(annotation("mirror"), annotation("hash"));
    let status = &mirror_pod["status"]["containerStatuses"][0];
    assert_eq!(status["containerID"], format!("bramble://{id}"));
    // A deleted mirror pod is created again, and the static pod does not notice.
    harness.api.remove(MIRROR_POD_PATH);
    let mut mirror_pod = wait_for_mirror_pod(&harness, &metadata["uid"]).await;
    let old_uid = mirror_pod["metadata"]["uid"].clone();
    mirror_pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    harness.api.put(MIRROR_POD_PATH, mirror_pod);
    wait_for_mirror_pod(&harness, &old_uid).await;
    assert_eq!(harness.runtime.running_container_id("c"), Some(id));
}

#[tokio::test(start_paused = true)]
async fn changed_file_replaces_the_pod_and_deleted_file_ends_it() {
    let harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let mirror_pod = wait_for_mirror_pod(&harness, &Value::Null).await;
    let first_id = wait_for_container(&harness, "").await;
    write_pod_file(&harness, &json!({"args": ["stubborn"]}));
    let second_id = wait_for_container(&harness, &first_id).await;
    assert_eq!(harness.runtime.lock_state().sent_signals, [(first_id, 15)]);
    let new_mirror_pod = wait_for_mirror_pod(&harness, &mirror_pod["metadata"]["uid"]).await;
    assert_eq!(new_mirror_pod["spec"]["containers"][0]["args"], json!(["stubborn"]));
    std::fs::remove_file(harness.state.path().join("static-pods/web.json")).unwrap();
    harness.api.wait_until(MIRROR_POD_PATH, "deleted", Value::is_null).await;
    assert_eq!(harness.runtime.running_container_id("c"), None, "the object is deleted last");
    assert_eq!(harness.runtime.lock_state().sent_signals.last(), Some(&(second_id, 9)));
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_keeps_static_pods_unless_their_files_have_changed() {
    let mut harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let mirror_pod = wait_for_mirror_pod(&harness, &Value::Null).await;
    let id = wait_for_container(&harness, "").await;
    harness.stop_kubelet().await;
    harness.api.set_unavailable(true);
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.running_container_id("c").as_ref(), Some(&id));
    harness.stop_kubelet().await;
    write_pod_file(&harness, &json!({"image": "img:2"}));
    harness.start_kubelet();
    wait_for_container(&harness, &id).await;
    assert_eq!(harness.runtime.lock_state().sent_signals, [(id, 15)]);
    harness.api.set_unavailable(false);
    let new_mirror_pod = wait_for_mirror_pod(&harness, &mirror_pod["metadata"]["uid"]).await;
    assert_eq!(new_mirror_pod["spec"]["containers"][0]["image"], "img:2");
}

#[tokio::test(start_paused = true)]
async fn file_that_refers_to_the_api_is_refused_with_an_event() {
    let harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({"envFrom": [{"secretRef": {"name": "s"}}]}));
    let event = harness.api.wait_for_event("FailedValidation").await;
    assert_eq!(event["involvedObject"]["kind"], "Node");
    let message = event["message"].as_str().unwrap();
    let file = harness.state.path().join("static-pods/web.json");
    assert!(message.contains(&file.display().to_string()), "{message}");
    assert!(message.contains("spec.containers[0].envFrom[0].secretRef refers to secrets"), "{message}");
    assert!(harness.runtime.lock_state().containers.is_empty());
}

/// As with upstream's kubelet.
#[tokio::test(start_paused = true)]
async fn rejected_static_pod_is_checked_again_when_its_file_changes_or_the_agent_restarts() {
    let mut harness = KubeletHarness::new();
    let write_file_with_cpus = |harness: &KubeletHarness, cpus: u32| {
        write_pod_file(harness, &json!({"resources": {"requests": {"cpu": cpus}}}));
    };
    let is_rejected = |pod: &Value| pod["status"]["phase"] == "Failed";
    write_file_with_cpus(&harness, 5000);
    let rejected_pod = harness.api.wait_until(MIRROR_POD_PATH, "rejected", is_rejected).await;
    harness.stop_kubelet().await;
    harness.api.remove(MIRROR_POD_PATH);
    harness.start_kubelet();
    let new_pod = harness.api.wait_until(MIRROR_POD_PATH, "rejected again", is_rejected).await;
    assert_ne!(rejected_pod["metadata"]["uid"], new_pod["metadata"]["uid"]);
    write_file_with_cpus(&harness, 0);
    wait_for_container(&harness, "").await;
}

#[tokio::test(start_paused = true)]
async fn static_pod_starts_again_after_a_cancelled_shutdown() {
    let harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let id = wait_for_container(&harness, "").await;
    let kubelet = harness.kubelet.clone().unwrap();
    kubelet.stop_pods().await;
    assert!(kubelet.active_pods().is_empty());
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.running_container_id("c"), None);
    kubelet.resume_pod_admission();
    wait_for_container(&harness, &id).await;
}

#[tokio::test(start_paused = true)]
async fn overwritten_status_of_a_mirror_pod_is_repaired() {
    let harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let mut mirror_pod = wait_for_mirror_pod(&harness, &Value::Null).await;
    let id = harness.runtime.running_container_id("c");
    mirror_pod["status"]["podIP"] = json!("192.0.2.99");
    harness.api.put(MIRROR_POD_PATH, mirror_pod);
    let is_repaired = |pod: &Value| pod["status"]["podIP"] == "10.1.0.5";
    let mut mirror_pod = harness.api.wait_until(MIRROR_POD_PATH, "repaired", is_repaired).await;
    mirror_pod["status"]["phase"] = json!("Failed");
    harness.api.put(MIRROR_POD_PATH, mirror_pod);
    harness.api.wait_until(MIRROR_POD_PATH, "running", |pod| pod["status"]["phase"] == "Running").await;
    assert_eq!(harness.runtime.running_container_id("c"), id);
}

/// Users cannot protect a pod from eviction by making it look like a static pod.
#[tokio::test(start_paused = true)]
async fn annotation_does_not_make_a_pod_static() {
    let harness = KubeletHarness::new();
    let metadata = json!({"name": "p", "namespace": "default", "uid": "u1",
        "annotations": {"kubernetes.io/config.source": "file"}});
    harness.api.put(POD_PATH, json!({"metadata": metadata, "spec": single_container_spec("serve")}));
    harness.wait_until_pod_ready().await;
    let node = &harness.kubelet.as_ref().unwrap().node;
    assert!(!crate::pod::priority::is_critical_pod(&node.find_pod("default", "p").unwrap()));
}

#[tokio::test(start_paused = true)]
async fn next_agent_runs_the_last_pod_of_an_invalid_file() {
    let mut harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let id = wait_for_container(&harness, "").await;
    harness.stop_kubelet().await;
    let file = harness.state.path().join("static-pods/web.json");
    std::fs::write(&file, "{").unwrap();
    harness.start_kubelet();
    harness.api.wait_for_event("FailedValidation").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.running_container_id("c").as_ref(), Some(&id));
    harness.runtime.exit_container(&id, 1);
    wait_for_container(&harness, &id).await;
    std::fs::remove_file(file).unwrap();
    harness.api.wait_until(MIRROR_POD_PATH, "deleted", Value::is_null).await;
    assert!(!harness.state.path().join("static-pod-copies/web.json").exists());
}

/// An earlier agent may have accepted a file that this one refuses.
#[tokio::test(start_paused = true)]
async fn invalid_file_does_not_keep_the_pod_of_a_deleted_file() {
    let mut harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let id = wait_for_container(&harness, "").await;
    harness.api.wait_until(MIRROR_POD_PATH, "created", Value::is_object).await;
    harness.stop_kubelet().await;
    let directory = harness.state.path().join("static-pods");
    std::fs::remove_file(directory.join("web.json")).unwrap();
    std::fs::write(directory.join("other.json"), "{").unwrap();
    harness.start_kubelet();
    harness.api.wait_until(MIRROR_POD_PATH, "deleted", Value::is_null).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.lock_state().sent_signals, [(id, 15)]);
}

#[tokio::test(start_paused = true)]
async fn containers_of_an_invalid_file_without_a_copy_run_until_the_file_changes() {
    let mut harness = KubeletHarness::new();
    write_pod_file(&harness, &json!({}));
    let id = wait_for_container(&harness, "").await;
    harness.stop_kubelet().await;
    std::fs::remove_dir_all(harness.state.path().join("static-pod-copies")).unwrap();
    std::fs::write(harness.state.path().join("static-pods/web.json"), "{").unwrap();
    harness.start_kubelet();
    harness.api.wait_for_event("FailedValidation").await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(harness.runtime.running_container_id("c").as_ref(), Some(&id));
    write_pod_file(&harness, &json!({"image": "img:2"}));
    harness
        .api
        .wait_until(MIRROR_POD_PATH, "changed", |pod| pod["spec"]["containers"][0]["image"] == "img:2")
        .await;
    assert_eq!(harness.runtime.lock_state().sent_signals, [(id, 15)]);
}
