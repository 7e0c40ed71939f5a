//! Tests that the status of pods and of the Node converges, whatever other clients write.

use super::*;

const READY_STATUS: &str = "/status/conditions/2/status";

fn overwrite(harness: &KubeletHarness, path: &str, change: impl FnOnce(&mut Value)) {
    let mut object = harness.api.get(path).unwrap();
    change(&mut object);
    harness.api.put(path, object);
}

fn mark_not_ready(pod: &mut Value) {
    *pod.pointer_mut(READY_STATUS).unwrap() = json!("False");
    assert_eq!(condition_status(pod, "Ready"), "False");
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_repairs_a_status_that_it_has_never_written() {
    let mut harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    harness.stop_kubelet().await;
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let status = harness.api.get(POD_PATH).unwrap()["status"].clone();
    let changes: [fn(&mut Value); 5] = [
        mark_not_ready,
        |pod| pod["status"]["reason"] = json!("NodeLost"),
        |pod| pod["status"]["podIP"] = json!("192.0.2.99"),
        |pod| pod["status"]["containerStatuses"][0]["ready"] = json!(false),
        |pod| pod["status"]["phase"] = json!("Unknown"),
    ];
    for change in changes {
        overwrite(&harness, POD_PATH, change);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(harness.api.get(POD_PATH).unwrap()["status"], status);
        tokio::time::sleep(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn status_is_repaired_after_the_api_returns_to_an_older_version() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    let old_pod = harness.api.get(POD_PATH).unwrap();
    harness.wait_until_pod_ready().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    harness.api.lock_state().objects.insert(POD_PATH.to_owned(), old_pod);
    harness.api.lock_state().watch_error_status = Some(410);
    harness.api.end_watches();
    tokio::time::sleep(Duration::from_secs(5)).await;
    harness.api.lock_state().watch_error_status = None;
    harness.wait_until_pod_ready().await;
}

#[tokio::test(start_paused = true)]
async fn fight_over_the_status_slows_down() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    let (start, mut repairs) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_secs(3600) {
        harness.wait_until_pod_ready().await;
        overwrite(&harness, POD_PATH, mark_not_ready);
        repairs += 1;
        assert!(repairs < 25, "{repairs} writes in {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn node_status_is_repaired() {
    let harness = KubeletHarness::new();
    harness.api.wait_until(NODE_PATH, "ready", |node| condition_status(node, "Ready") == "True").await;
    overwrite(&harness, NODE_PATH, |node| {
        node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"] = json!(1)
    });
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert_eq!(
        harness.api.get(NODE_PATH).unwrap()["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"],
        10250
    );
}

#[tokio::test(start_paused = true)]
async fn extended_resources_are_allocatable_while_the_capacity_has_them() {
    const DONGLE: &str = "example.com/dongle";
    let harness = KubeletHarness::new();
    harness.api.wait_until(NODE_PATH, "ready", |node| condition_status(node, "Ready") == "True").await;
    for amount in [Some(json!("4")), Some(json!("1")), None] {
        overwrite(&harness, NODE_PATH, |node| {
            let capacity = node["status"]["capacity"].as_object_mut().unwrap();
            capacity.remove(DONGLE);
            capacity.extend(amount.clone().map(|amount| (DONGLE.to_owned(), amount)));
        });
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(harness.api.get(NODE_PATH).unwrap()["status"]["allocatable"].get(DONGLE), amount.as_ref());
        let write_count = harness.api.lock_state().status_write_count;
        tokio::time::sleep(Duration::from_secs(200)).await;
        assert_eq!(harness.api.lock_state().status_write_count, write_count);
    }
}

#[tokio::test(start_paused = true)]
async fn user_of_a_container_is_reported_also_by_the_next_agent() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["securityContext"] = json!({"runAsUser": 5, "supplementalGroups": [7]});
    harness.create_pod(spec);
    let user = json!({"linux": {"uid": 5, "gid": 0, "supplementalGroups": [0, 7]}});
    assert_eq!(harness.wait_until_pod_ready().await["status"]["containerStatuses"][0]["user"], user);
    harness.stop_kubelet().await;
    overwrite(&harness, POD_PATH, |pod| pod["status"]["containerStatuses"][0]["user"] = Value::Null);
    harness.start_kubelet();
    harness
        .api
        .wait_until(POD_PATH, "repaired", |pod| pod["status"]["containerStatuses"][0]["user"] == user)
        .await;
    let has_feature = |node: &Value| node["status"]["features"]["supplementalGroupsPolicy"] == true;
    harness.api.wait_until(NODE_PATH, "announcing supplementalGroupsPolicy", has_feature).await;
}

#[tokio::test(start_paused = true)]
async fn first_status_of_a_pod_has_its_address() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    let pod = harness.api.wait_until(POD_PATH, "started", |pod| pod["status"]["startTime"].is_string()).await;
    assert!(pod["status"]["podIP"].is_string(), "{pod}");
}

#[tokio::test(start_paused = true)]
async fn restart_in_a_crash_loop_writes_one_status_whether_or_not_the_container_gets_ready() {
    let late_probe = json!({"exec": {"command": ["true"]}, "initialDelaySeconds": 3600});
    for (probe, is_ready) in [(Value::Null, true), (late_probe, false)] {
        let (harness, mut spec) = (KubeletHarness::new(), single_container_spec("serve"));
        spec["containers"][0]["readinessProbe"] = probe;
        harness.create_pod(spec);
        let container = |pod: &Value| pod["status"]["containerStatuses"][0].clone();
        let wait_for_state = async |state: &str, restarts: u32| {
            let has_state = |pod: &Value| {
                container(pod)["restartCount"] == restarts && container(pod)["state"][state].is_object()
            };
            container(&harness.api.wait_until(POD_PATH, state, has_state).await)
        };
        for restarts in 0..3 {
            wait_for_state("running", restarts).await;
            harness.runtime.exit_container(&harness.runtime.running_container_id("c").unwrap(), 1);
        }
        wait_for_state("waiting", 2).await;
        let write_count = harness.api.lock_state().status_write_count;
        assert_eq!(wait_for_state("running", 3).await["ready"], is_ready);
        assert_eq!(harness.api.lock_state().status_write_count, write_count + 1);
    }
}

/// Withholds the image until the pod's address is published, because a status with a new address never waits.
async fn start_pod_after_its_address(harness: &KubeletHarness, spec: Value) {
    harness.runtime.lock_state().missing_images.insert("img".into());
    harness.create_pod(spec);
    harness.api.wait_until(POD_PATH, "addressed", |pod| pod["status"]["podIP"].is_string()).await;
    harness.runtime.lock_state().missing_images.clear();
}

#[tokio::test(start_paused = true)]
async fn pod_without_probes_is_ready_as_soon_as_it_is_running() {
    let harness = KubeletHarness::new();
    start_pod_after_its_address(&harness, single_container_spec("serve")).await;
    let pod = harness.api.wait_until(POD_PATH, "running", |pod| pod["status"]["phase"] == "Running").await;
    assert_eq!(condition_status(&pod, "Ready"), "True");
}

#[tokio::test(start_paused = true)]
async fn pod_with_a_readiness_probe_is_running_as_soon_as_it_has_started() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["true"]}, "initialDelaySeconds": 60});
    start_pod_after_its_address(&harness, spec).await;
    harness.api.wait_for_event("Started").await;
    let started_at = Instant::now();
    let pod = harness.api.wait_until(POD_PATH, "running", |pod| pod["status"]["phase"] == "Running").await;
    assert_eq!(condition_status(&pod, "Ready"), "False");
    assert_eq!(started_at.elapsed().as_secs(), 0);
}

/// Starts a pod, and changes its image when it is ready. Returns the time of the change.
async fn replace_image(harness: &KubeletHarness, image: &str) -> tokio::time::Instant {
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    overwrite(harness, POD_PATH, |pod| pod["spec"]["containers"][0]["image"] = json!(image));
    tokio::time::Instant::now()
}

#[tokio::test(start_paused = true)]
async fn pod_without_probes_stays_ready_while_its_image_is_replaced() {
    let harness = KubeletHarness::new();
    let changed_at = replace_image(&harness, "img:2").await;
    let write_count = harness.api.lock_state().status_write_count;
    let is_restarted = |pod: &Value| pod["status"]["containerStatuses"][0]["restartCount"] == 1;
    let pod = harness.api.wait_until(POD_PATH, "restarted", is_restarted).await;
    assert_eq!(condition_status(&pod, "Ready"), "True");
    assert_eq!(harness.api.lock_state().status_write_count, write_count + 1);
    assert_eq!(changed_at.elapsed().as_secs(), 0);
}

#[tokio::test(start_paused = true)]
async fn pod_is_not_ready_if_the_pull_of_its_new_image_fails_or_is_slow() {
    for (image, expected_seconds) in [("missing", 0), ("stalled", 2)] {
        let harness = KubeletHarness::new();
        harness.runtime.lock_state().missing_images.insert("missing".into());
        harness.runtime.lock_state().stalled_images.insert("stalled".into());
        let changed_at = replace_image(&harness, image).await;
        harness.api.wait_until(POD_PATH, "not ready", |pod| condition_status(pod, "Ready") == "False").await;
        assert_eq!(changed_at.elapsed().as_secs(), expected_seconds, "{image}");
    }
}
