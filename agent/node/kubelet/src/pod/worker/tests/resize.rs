//! Tests resizes of pod-level resources and init containers, and resizes for which the node has no room.

use super::*;

fn pod_path(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}

fn change_pod(harness: &KubeletHarness, path: &str, pointer: &str, value: Value) {
    let mut pod = harness.api.get(path).unwrap();
    *pod.pointer_mut(pointer).unwrap() = value;
    harness.api.put(path, pod);
}

fn request_cpu(harness: &KubeletHarness, name: &str, milli: i64) {
    let pointer = "/spec/containers/0/resources/requests/cpu";
    change_pod(harness, &pod_path(name), pointer, json!(format!("{milli}m")));
}

async fn start_pod(harness: &KubeletHarness, name: &str, priority: i32, milli: i64) {
    let container =
        json!({"name": name, "image": "img", "resources": {"requests": {"cpu": format!("{milli}m")}}});
    let pod = json!({"metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"priority": priority, "containers": [container]}});
    harness.api.put(&pod_path(name), pod);
    harness.api.wait_until(&pod_path(name), "ready", |pod| condition_status(pod, "Ready") == "True").await;
}

async fn wait_for_pending_resize(harness: &KubeletHarness, name: &str, is_pending: bool) {
    let is_expected = |pod: &Value| (condition_status(pod, "PodResizePending") == "True") == is_pending;
    harness.api.wait_until(&pod_path(name), "in the expected state of its resize", is_expected).await;
}

fn node_cpu_milli(harness: &KubeletHarness) -> i64 {
    harness.kubelet.as_ref().unwrap().node.capacity.cpu_milli
}

#[tokio::test(start_paused = true)]
async fn containers_have_the_limits_of_their_pod_also_after_a_resize() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["resources"] = json!({"limits": {"cpu": "500m", "memory": "64Mi"}});
    spec["containers"][0]["env"] =
        json!([{"name": "M", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let container = harness.runtime.lock_state().container_specs[&id].clone();
    assert!(container.env.contains(&"M=67108864".to_owned()), "{:?}", container.env);
    assert_eq!(
        (container.resources.memory_limit, container.resources.cpu_quota),
        (Some(64 << 20), Some(50_000))
    );
    change_pod(&harness, POD_PATH, "/spec/resources/limits/memory", json!("96Mi"));
    harness
        .api
        .wait_until(POD_PATH, "resized", |pod| pod["status"]["resources"]["limits"]["memory"] == "96Mi")
        .await;
    let state = harness.runtime.lock_state();
    assert_eq!(state.container_specs[&id].resources.memory_limit, Some(96 << 20));
    assert_eq!(state.cgroup_resources["/kubepods/podu1"].memory_limit, Some(96 << 20));
}

#[tokio::test(start_paused = true)]
async fn pod_level_resize_that_an_older_agent_ignored_is_applied_without_a_restart() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["resources"] = json!({"limits": {"cpu": "500m", "memory": "64Mi"}});
    spec["containers"][0]["resizePolicy"] =
        json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    harness.stop_kubelet().await;
    change_pod(&harness, POD_PATH, "/spec/resources/limits/memory", json!("96Mi"));
    change_pod(&harness, POD_PATH, "/status/resources", Value::Null);
    harness.start_kubelet();
    harness
        .api
        .wait_until(POD_PATH, "resized", |pod| pod["status"]["resources"]["limits"]["memory"] == "96Mi")
        .await;
    let state = harness.runtime.lock_state();
    assert_eq!(state.cgroup_resources["/kubepods/podu1"].memory_limit, Some(96 << 20));
    assert_eq!(state.container_specs[&id].resources.memory_limit, Some(96 << 20));
    assert_eq!(state.sent_signals, []);
}

#[tokio::test(start_paused = true)]
async fn downward_api_file_has_the_granted_limit() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi"}});
    let field = json!({"containerName": "c", "resource": "limits.memory", "divisor": "1Mi"});
    spec["volumes"] =
        json!([{"name": "v", "downwardAPI": {"items": [{"path": "limit", "resourceFieldRef": field}]}}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let read_file = || std::fs::read_to_string(harness.state.path().join("pods/u1/volumes/v/limit")).unwrap();
    let limit = "/spec/containers/0/resources/limits/memory";
    change_pod(&harness, POD_PATH, limit, json!("900Ti"));
    wait_for_pending_resize(&harness, "p", true).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(read_file(), "64");
    change_pod(&harness, POD_PATH, limit, json!("96Mi"));
    harness.api.wait_until(POD_PATH, "resized in its file", |_| read_file() == "96").await;
}

#[tokio::test(start_paused = true)]
async fn running_init_container_is_resized_if_it_fits() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["initContainers"] =
        json!([{"name": "i", "image": "img", "resources": {"limits": {"memory": "32Mi"}}}]);
    harness.create_pod(spec);
    let runs_with = |memory: &'static str| {
        move |pod: &Value| {
            let status = &pod["status"]["initContainerStatuses"][0];
            status["state"]["running"].is_object() && status["resources"]["limits"]["memory"] == memory
        }
    };
    harness.api.wait_until(POD_PATH, "initializing", runs_with("32Mi")).await;
    let limit = "/spec/initContainers/0/resources/limits/memory";
    change_pod(&harness, POD_PATH, limit, json!("900Ti"));
    wait_for_pending_resize(&harness, "p", true).await;
    change_pod(&harness, POD_PATH, limit, json!("64Mi"));
    harness.api.wait_until(POD_PATH, "resized", runs_with("64Mi")).await;
    let id = harness.runtime.running_container_id("i").unwrap();
    assert_eq!(harness.runtime.lock_state().container_specs[&id].resources.memory_limit, Some(64 << 20));
}

#[tokio::test(start_paused = true)]
async fn pending_resize_takes_nothing_from_new_pods() {
    let harness = KubeletHarness::new();
    start_pod(&harness, "a", 0, 100).await;
    start_pod(&harness, "b", 0, 100).await;
    request_cpu(&harness, "a", node_cpu_milli(&harness));
    wait_for_pending_resize(&harness, "a", true).await;
    start_pod(&harness, "c", 0, 100).await;
    // Eviction, preemption and the CPU shares of Burstable pods read this list.
    let active_pods = harness.kubelet.as_ref().unwrap().active_pods();
    let requests: Vec<i64> =
        active_pods.iter().map(|pod| crate::node::resize::total_requests(pod)[0]).collect();
    assert_eq!(requests, [100; 3]);
}

#[tokio::test(start_paused = true)]
async fn deferred_resizes_are_granted_by_priority_and_then_by_age() {
    for (priorities, winner, loser) in [([0, 1], "b", "a"), ([1, 0], "a", "b"), ([0, 0], "a", "b")] {
        let harness = KubeletHarness::new();
        start_pod(&harness, "large", 0, node_cpu_milli(&harness) - 200).await;
        for (name, priority) in ["a", "b"].into_iter().zip(priorities) {
            start_pod(&harness, name, priority, 100).await;
        }
        for name in ["a", "b"] {
            request_cpu(&harness, name, 200);
            wait_for_pending_resize(&harness, name, true).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        request_cpu(&harness, "large", node_cpu_milli(&harness) - 300);
        wait_for_pending_resize(&harness, winner, false).await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(condition_status(&harness.api.get(&pod_path(loser)).unwrap(), "PodResizePending"), "True");
    }
}
