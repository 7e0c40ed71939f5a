//! Tests the eviction of pods when simulated resources of the node run out.

use std::collections::BTreeMap;
use std::path::PathBuf;

use runtime::Image;

use crate::eviction::{
    EvictionConfig, EvictionSettings, EvictionSignal, SignalValue, SignalValues, run_eviction_managers,
};
use crate::testing::fake_image;

use super::*;

const MIB: u64 = 1 << 20;
const OTHER_POD_PATH: &str = "/api/v1/namespaces/default/pods/q";

/// Runs the eviction managers of a node with 1000 MiB, inodes or PIDs, of which `used` are in use.
fn simulate_resource(
    harness: &KubeletHarness,
    settings: &EvictionSettings,
    signal: EvictionSignal,
    used: impl Fn(&FakeRuntime) -> u64 + Send + Sync + 'static,
) {
    let config = EvictionConfig::from_settings(settings, false).unwrap();
    let runtime = harness.runtime.clone();
    let unit = if signal.resource().is_in_bytes() { MIB } else { 1 };
    let read_signals = move |group| {
        if signal.resource().group() != group {
            return SignalValues::new();
        }
        let available = 1000 - used(&runtime).min(1000);
        SignalValues::from([(signal, SignalValue { available: available * unit, capacity: 1000 * unit })])
    };
    let node = harness.kubelet.as_ref().unwrap().node.clone();
    let shutdown = harness.shutdown.clone();
    tokio::spawn(async move { run_eviction_managers(&node, &config, read_signals, shutdown).await });
}

fn create_other_pod(harness: &KubeletHarness, resources: Value) {
    let container = json!({"name": "other", "image": "img", "args": ["serve"], "resources": resources});
    let pod = json!({"metadata": {"name": "q", "namespace": "default", "uid": "u2"}, "spec": {"containers": [container]}});
    harness.api.put(OTHER_POD_PATH, pod);
}

async fn start_two_pods() -> KubeletHarness {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    create_other_pod(&harness, json!({}));
    harness.api.wait_until(OTHER_POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    harness
}

fn create_writable_layer(harness: &KubeletHarness, container: &str) -> PathBuf {
    let id = harness.runtime.running_container_id(container).unwrap();
    let writable_layer = harness.state.path().join("containers").join(id).join("upper");
    std::fs::create_dir_all(&writable_layer).unwrap();
    writable_layer
}

async fn wait_for_node_condition(harness: &KubeletHarness, kind: &str, status: &str) {
    harness.api.wait_until(NODE_PATH, status, |node| condition_status(node, kind) == status).await;
}

#[tokio::test(start_paused = true)]
async fn best_effort_pod_is_evicted_when_memory_runs_out() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("stubborn"));
    harness.wait_until_pod_ready().await;
    create_other_pod(&harness, json!({"requests": {"memory": "500Mi"}}));
    harness.api.wait_until(OTHER_POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await;
    harness.runtime.lock_state().memory_by_pod =
        [("u1", 300 * MIB), ("u2", 450 * MIB)].map(|(uid, bytes)| (uid.to_owned(), bytes)).into();
    simulate_resource(&harness, &EvictionSettings::default(), EvictionSignal::MemoryAvailable, |runtime| {
        170 + (runtime.used_memory("u1") + runtime.used_memory("u2")) / MIB
    });
    let start = Instant::now();
    let pod = harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert!(start.elapsed() < Duration::from_secs(1), "its grace period does not apply");
    let message = "The node was low on resource: memory. Threshold quantity: 100Mi, available: 80Mi. \
                   Container c was using 300Mi, request is 0, has larger consumption of memory. ";
    assert_eq!((&pod["status"]["reason"], &pod["status"]["message"]), (&json!("Evicted"), &json!(message)));
    assert_eq!(condition_status(&pod, "DisruptionTarget"), "True");
    wait_for_node_condition(&harness, "MemoryPressure", "True").await;
    let event = harness.api.wait_for_event("Evicted").await;
    assert_eq!(event["metadata"]["annotations"]["starved_resource"], "memory");
    let mut metrics = prometheus_text::MetricsText::default();
    harness.kubelet.as_ref().unwrap().node.counters.append_to(&mut metrics);
    let metrics = metrics.into_string();
    for sample in [r#"{eviction_signal="memory.available"} 1"#, r#"{eviction_signal="nodefs.available"} 0"#] {
        assert!(metrics.contains(&format!("kubelet_evictions{sample}\n")), "{metrics}");
    }

    // The condition stays for a while, and new BestEffort pods are rejected.
    harness.api.put(
        "/api/v1/namespaces/default/pods/r",
        json!({"metadata": {"name": "r", "namespace": "default", "uid": "u3"}, "spec": single_container_spec("serve")}),
    );
    let rejected_pod = harness
        .api
        .wait_until("/api/v1/namespaces/default/pods/r", "failed", |pod| pod["status"]["phase"] == "Failed")
        .await;
    assert_eq!(
        rejected_pod["status"]["message"],
        "Pod was rejected: The node had condition: [MemoryPressure]. "
    );
    wait_for_node_condition(&harness, "MemoryPressure", "False").await;
    assert!((29..45).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    assert_eq!(harness.api.get(OTHER_POD_PATH).unwrap()["status"]["phase"], "Running");
}

#[tokio::test(start_paused = true)]
async fn next_eviction_waits_for_the_memory_of_the_victim() {
    let harness = start_two_pods().await;
    harness.runtime.lock_state().frees_memory_late = true;
    harness.runtime.lock_state().memory_by_pod =
        [("u1", 450 * MIB), ("u2", 300 * MIB)].map(|(uid, bytes)| (uid.to_owned(), bytes)).into();
    simulate_resource(&harness, &EvictionSettings::default(), EvictionSignal::MemoryAvailable, |runtime| {
        170 + (runtime.used_memory("u1") + runtime.used_memory("u2")) / MIB
    });
    harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    harness.runtime.lock_state().frees_memory_late = false;
    wait_for_node_condition(&harness, "MemoryPressure", "False").await;
    assert_eq!(harness.api.get(OTHER_POD_PATH).unwrap()["status"]["phase"], "Running");
}

#[tokio::test(start_paused = true)]
async fn soft_threshold_stops_pod_gracefully() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("stubborn"));
    harness.wait_until_pod_ready().await;
    harness.runtime.lock_state().memory_by_pod = BTreeMap::from([("u1".to_owned(), 300 * MIB)]);
    let set = |value: &str| BTreeMap::from([("memory.available".to_owned(), value.to_owned())]);
    let settings = EvictionSettings {
        soft: set("20%"),
        soft_grace_period: set("1m"),
        max_pod_grace_period: 10,
        ..EvictionSettings::default()
    };
    let start = Instant::now();
    simulate_resource(&harness, &settings, EvictionSignal::MemoryAvailable, |runtime| {
        550 + runtime.used_memory("u1") / MIB
    });
    harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert!((70..73).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
    let signals: Vec<_> =
        harness.runtime.lock_state().sent_signals.iter().map(|(_, signal)| *signal).collect();
    assert_eq!(signals, [15, 9]);
}

#[tokio::test(start_paused = true)]
async fn unused_images_are_removed_before_pods_are_evicted() {
    let harness = start_two_pods().await;
    std::fs::write(create_writable_layer(&harness, "other").join("cache"), vec![1; 1 << 20]).unwrap();
    harness.runtime.lock_state().images = ["old", "img"].map(fake_image).into();
    // Each image and the other pod use 100 MiB.
    simulate_resource(&harness, &EvictionSettings::default(), EvictionSignal::NodefsAvailable, |runtime| {
        let image_count = runtime.lock_state().images.len();
        let pod_count = usize::from(runtime.running_container_id("other").is_some());
        650 + 100 * u64::try_from(image_count + pod_count).unwrap()
    });
    wait_for_node_condition(&harness, "DiskPressure", "True").await;
    wait_for_node_condition(&harness, "DiskPressure", "False").await;
    assert_eq!(harness.runtime.lock_state().images, [fake_image("img")]);
    assert!(harness.runtime.running_container_id("other").is_some());

    // Both pods need this image, so the one that uses more space has to go, with its files.
    harness.runtime.lock_state().images.push(Image { loaded: true, ..fake_image("loaded") });
    let pod =
        harness.api.wait_until(OTHER_POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    let message = pod["status"]["message"].as_str().unwrap();
    assert!(message.starts_with("The node was low on resource: ephemeral-storage. "), "{message}");
    assert!(harness.runtime.running_container_id("c").is_some());
}

#[tokio::test(start_paused = true)]
async fn soft_threshold_does_not_delay_the_recovery_from_a_full_disk() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    harness.runtime.lock_state().images = ["a", "b", "d"].map(fake_image).into();
    let start = Instant::now();
    // The hard threshold of 100 MiB needs the space of one image, and the soft one of 120 MiB that of two.
    simulate_resource(&harness, &EvictionSettings::default(), EvictionSignal::NodefsAvailable, |runtime| {
        860 + 15 * u64::try_from(runtime.lock_state().images.len()).unwrap()
    });
    wait_for_node_condition(&harness, "DiskPressure", "True").await;
    wait_for_node_condition(&harness, "DiskPressure", "False").await;
    assert!(start.elapsed() < Duration::from_secs(60), "{:?}", start.elapsed());
    assert_eq!(harness.runtime.lock_state().images.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_keeps_what_its_pods_need_on_a_full_disk() {
    let mut harness = KubeletHarness::new();
    let mut spec = single_container_spec("work");
    spec["restartPolicy"] = json!("Never");
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    harness.runtime.lock_state().images = vec![fake_image("img")];
    harness.stop_kubelet().await;
    harness.runtime.exit_container(&id, 0);
    harness.api.set_unavailable(true);
    harness.start_kubelet();
    simulate_resource(&harness, &EvictionSettings::default(), EvictionSignal::NodefsAvailable, |_| 950);
    tokio::time::sleep(Duration::from_secs(600)).await;
    {
        let state = harness.runtime.lock_state();
        assert!(state.containers.contains_key(&id) && state.images == [fake_image("img")]);
    }
    harness.api.set_unavailable(false);
    let has_ended = |pod: &Value| matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
    let pod = harness.api.wait_until(POD_PATH, "finished", has_ended).await;
    assert_eq!(pod["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"], 0);
}

/// Lets the other pod use most of the node's inodes or PIDs. Only this pod may be evicted.
async fn check_eviction_of_other_pod(
    harness: &KubeletHarness,
    signal: EvictionSignal,
    resource: &str,
    condition: &str,
) {
    simulate_resource(harness, &EvictionSettings::default(), signal, |runtime| {
        if runtime.running_container_id("other").is_some() { 960 } else { 160 }
    });
    let pod =
        harness.api.wait_until(OTHER_POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    assert_eq!(
        pod["status"]["message"],
        format!("The node was low on resource: {resource}. Threshold quantity: 50, available: 40. ")
    );
    wait_for_node_condition(harness, condition, "True").await;
    wait_for_node_condition(harness, condition, "False").await;
    assert_eq!(harness.api.get(POD_PATH).unwrap()["status"]["phase"], "Running");
}

#[tokio::test(start_paused = true)]
async fn pod_with_most_processes_is_evicted_when_pids_run_out() {
    let harness = start_two_pods().await;
    harness.runtime.lock_state().memory_by_pod = BTreeMap::from([("u1".to_owned(), 300 * MIB)]);
    harness.runtime.lock_state().pids_by_pod =
        BTreeMap::from([("u1".to_owned(), 100), ("u2".to_owned(), 800)]);
    check_eviction_of_other_pod(&harness, EvictionSignal::PidAvailable, "pids", "PIDPressure").await;
}

#[tokio::test(start_paused = true)]
async fn pod_with_most_files_is_evicted_when_inodes_run_out() {
    let harness = start_two_pods().await;
    std::fs::write(create_writable_layer(&harness, "c").join("large"), vec![1; 1 << 20]).unwrap();
    let writable_layer = create_writable_layer(&harness, "other");
    for number in 0..20 {
        std::fs::write(writable_layer.join(format!("empty-{number}")), "").unwrap();
    }
    check_eviction_of_other_pod(&harness, EvictionSignal::NodefsInodesFree, "inodes", "DiskPressure").await;
}

#[tokio::test(start_paused = true)]
async fn writable_layer_and_logs_count_towards_the_storage_limit() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["resources"] = json!({"limits": {"ephemeral-storage": "256Ki"}});
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let log = harness.runtime.lock_state().containers[&id].log_path.clone();
    let rotated_log = log.with_extension("log.20260101-000000");
    // Any two of these files are within the limit.
    for file in [create_writable_layer(&harness, "c").join("cache"), log, rotated_log] {
        std::fs::write(file, vec![1; 100 << 10]).unwrap();
    }
    let pod = harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    assert_eq!(
        pod["status"]["message"],
        "Pod ephemeral local storage usage exceeds the total limit of containers 256Ki. "
    );
}

/// The limits of volumes are checked in the order of the spec, so the message names the first volume that is too full.
#[tokio::test(start_paused = true)]
async fn hard_links_count_once_against_the_size_limit_of_a_volume() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    let volume = |name| json!({"name": name, "emptyDir": {"sizeLimit": "200Ki"}});
    spec["volumes"] = json!([volume("links"), volume("full")]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    let volumes = harness.state.path().join("pods/u1/volumes");
    let file = volumes.join("links/file");
    std::fs::write(&file, vec![1; 50 << 10]).unwrap();
    for number in 0..10 {
        std::fs::hard_link(&file, volumes.join(format!("links/{number}"))).unwrap();
    }
    std::fs::write(volumes.join("full/file"), vec![1; 500 << 10]).unwrap();
    let pod = harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["message"], "Usage of EmptyDir volume \"full\" exceeds the limit \"200Ki\". ");
}
