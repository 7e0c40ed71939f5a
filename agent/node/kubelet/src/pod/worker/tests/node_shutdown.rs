//! Tests that pods stop before the machine shuts down, and run again after the boot.

use super::*;
use crate::NodeShutdown;

const CRITICAL_POD_PATH: &str = "/api/v1/namespaces/default/pods/critical";

/// Returns how many seconds the shutdown took.
async fn shut_down(harness: &KubeletHarness, limit_seconds: u64) -> u64 {
    let start = Instant::now();
    let kubelet = harness.kubelet.as_deref();
    let shutdown = NodeShutdown { kubelet, runtime: &*harness.runtime, state_dir: harness.state.path() };
    shutdown.stop_pods(Duration::from_secs(limit_seconds)).await;
    start.elapsed().as_secs()
}

async fn boot(harness: &mut KubeletHarness) {
    harness.stop_kubelet().await;
    harness.runtime.lock_state().sandboxes.clear();
    harness.start_kubelet();
}

#[tokio::test(start_paused = true)]
async fn critical_pods_stop_last_and_all_stop_within_the_limit() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("stubborn");
    spec["terminationGracePeriodSeconds"] = json!(600);
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 10}}});
    harness.create_pod(spec);
    let metadata = json!({"name": "critical", "namespace": "default", "uid": "u2"});
    let spec = json!({"priority": 2_000_000_000, "containers": [{"name": "dns", "image": "img", "args": ["stubborn"]}]});
    harness.api.put(CRITICAL_POD_PATH, json!({"metadata": metadata, "spec": spec}));
    harness.wait_until_pod_ready().await;
    harness.api.wait_until(CRITICAL_POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    let [regular, critical] = ["c", "dns"].map(|name| harness.runtime.running_container_id(name).unwrap());
    let (seconds, ()) = tokio::join!(shut_down(&harness, 80), async {
        tokio::time::sleep(Duration::from_secs(9)).await;
        assert_eq!(harness.runtime.lock_state().sent_signals, [], "the preStop hook still runs");
        let is_ready = |path| condition_status(&harness.api.get(path).unwrap(), "Ready") == "True";
        assert!(!is_ready(POD_PATH) && is_ready(CRITICAL_POD_PATH));
        harness.api.set_unavailable(true);
        tokio::time::sleep(Duration::from_secs(50)).await;
        assert_eq!(harness.runtime.lock_state().sent_signals, [(regular.clone(), 15)]);
    });
    assert_eq!(seconds, 80);
    let expected_signals = [(regular.clone(), 15), (regular, 9), (critical.clone(), 15), (critical, 9)];
    assert_eq!(harness.runtime.lock_state().sent_signals, expected_signals);
}

#[tokio::test(start_paused = true)]
async fn pods_of_daemon_sets_stop_last() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("stubborn"));
    let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "d"});
    let metadata =
        json!({"name": "critical", "namespace": "default", "uid": "u2", "ownerReferences": [owner]});
    let spec = json!({"containers": [{"name": "driver", "image": "img", "args": ["serve"]}]});
    harness.api.put(CRITICAL_POD_PATH, json!({"metadata": metadata, "spec": spec}));
    harness.wait_until_pod_ready().await;
    harness.api.wait_until(CRITICAL_POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    let [regular, driver] = ["c", "driver"].map(|name| harness.runtime.running_container_id(name).unwrap());
    shut_down(&harness, 80).await;
    assert_eq!(
        harness.runtime.lock_state().sent_signals,
        [(regular.clone(), 15), (regular, 9), (driver, 15)]
    );
}

#[tokio::test(start_paused = true)]
async fn pod_keeps_its_files_and_runs_again_after_the_boot() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["volumes"] = json!([{"name": "cache", "emptyDir": {}}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let file = harness.state.path().join("pods/u1/volumes/cache/file");
    std::fs::write(&file, "").unwrap();
    assert_eq!(shut_down(&harness, 120).await, 0);
    let metadata = json!({"name": "critical", "namespace": "default", "uid": "u2"});
    let spec = json!({"containers": [{"name": "late", "image": "img", "args": ["serve"]}]});
    harness.api.put(CRITICAL_POD_PATH, json!({"metadata": metadata, "spec": spec}));
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(["c", "late"].map(|name| harness.runtime.running_container_id(name)), [None, None]);
    assert_eq!(harness.api.get(POD_PATH).unwrap()["status"]["phase"], "Running");
    boot(&mut harness).await;
    let pod = harness.wait_until_pod_ready().await;
    assert_eq!(pod["status"]["containerStatuses"][0]["lastState"]["terminated"]["reason"], "NodeShutdown");
    assert!(file.exists());
    harness.api.wait_until(CRITICAL_POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await;
}

#[tokio::test(start_paused = true)]
async fn hook_runs_if_the_agent_has_just_restarted() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["lifecycle"] = json!({"preStop": {"sleep": {"seconds": 20}}});
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    harness.stop_kubelet().await;
    harness.start_kubelet();
    assert_eq!(shut_down(&harness, 120).await, 20);
}

#[tokio::test(start_paused = true)]
async fn interrupted_job_has_not_succeeded() {
    for (policy, knows_pod) in [("OnFailure", true), ("Never", true), ("OnFailure", false)] {
        let mut harness = KubeletHarness::new();
        let mut spec = single_container_spec("stubborn");
        spec["restartPolicy"] = json!(policy);
        harness.create_pod(spec);
        harness.wait_until_pod_ready().await;
        let id = harness.runtime.running_container_id("c").unwrap();
        harness.api.set_unavailable(true);
        if !knows_pod {
            harness.stop_kubelet().await;
            harness.start_kubelet();
        }
        let (seconds, ()) = tokio::join!(shut_down(&harness, 120), async {
            tokio::time::sleep(Duration::from_secs(13)).await;
            assert_eq!(harness.runtime.lock_state().sent_signals, [(id.clone(), 15)]);
            harness.runtime.exit_container(&id, 0);
        });
        assert_eq!(seconds, 13);
        boot(&mut harness).await;
        harness.api.set_unavailable(false);
        let is_expected = |pod: &Value| match policy {
            "Never" => pod["status"]["phase"] == "Failed",
            _ => pod["status"]["containerStatuses"][0]["restartCount"] == 1,
        };
        harness.api.wait_until(POD_PATH, "failed or restarted", is_expected).await;
    }
}
