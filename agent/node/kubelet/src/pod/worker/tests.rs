//! Tests whole pods with a runtime, pod network and API server in memory. The clock is paused.

use api_client::testing::FakeApiServer as FakeApi;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::container::spec::label;
use crate::testing::{FakeRuntime, POD_PATH};
use crate::{Kubelet, KubeletConfig};

const NODE_PATH: &str = "/api/v1/nodes/n1";

struct KubeletHarness {
    api: FakeApi,
    runtime: Arc<FakeRuntime>,
    state: tempfile::TempDir,
    shutdown: CancellationToken,
    task: Option<tokio::task::JoinHandle<Result<(), crate::KubeletError>>>,
    kubelet: Option<Arc<Kubelet>>,
}

impl KubeletHarness {
    fn new() -> KubeletHarness {
        let mut harness = KubeletHarness {
            api: FakeApi::new(),
            runtime: Arc::new(FakeRuntime::new()),
            state: tempfile::tempdir().unwrap(),
            shutdown: CancellationToken::new(),
            task: None,
            kubelet: None,
        };
        harness.start_kubelet();
        harness
    }

    fn start_kubelet(&mut self) {
        let config = KubeletConfig {
            node_name: "n1".into(),
            addresses: vec!["192.0.2.1".parse().unwrap()],
            static_pod_path: Some(self.state.path().join("static-pods")),
            state_dir: self.state.path().to_owned(),
            log_directories: crate::LogDirectories {
                pod_logs_dir: self.state.path().join("log/pods"),
                container_links_dir: self.state.path().join("log/containers"),
            },
            can_mount: false,
            ..KubeletConfig::default()
        };
        let kubelet = Kubelet::new(config, self.api.client(), self.runtime.clone(), self.runtime.clone());
        kubelet.set_ready(Ok(()));
        self.shutdown = CancellationToken::new();
        self.task = Some(tokio::spawn(kubelet.clone().run(self.shutdown.clone())));
        self.kubelet = Some(kubelet);
    }

    async fn stop_kubelet(&mut self) {
        self.shutdown.cancel();
        self.task.take().unwrap().await.unwrap().unwrap();
    }

    fn create_pod(&self, spec: Value) {
        let pod = json!({
            "metadata": {"name": "p", "namespace": "default", "uid": "u1"},
            "spec": spec,
            "status": {"phase": "Pending", "conditions": [{"type": "Mine", "status": "True"}]},
        });
        self.api.put(POD_PATH, pod);
    }

    fn request_pod_deletion(&self, grace: i64) {
        let mut pod = self.api.get(POD_PATH).unwrap();
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
        self.api.put(POD_PATH, pod);
    }

    async fn wait_until_pod_ready(&self) -> Value {
        self.api.wait_until(POD_PATH, "ready", |pod| condition_status(pod, "Ready") == "True").await
    }
}

fn condition_status(pod: &Value, kind: &str) -> String {
    let conditions = pod["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let condition = conditions.iter().find(|condition| condition["type"] == kind);
    condition.and_then(|condition| condition["status"].as_str()).unwrap_or_default().to_owned()
}

fn single_container_spec(command: &str) -> Value {
    json!({"containers": [{"name": "c", "image": "img", "args": [command]}]})
}

mod admission;
mod environment;
mod eviction;
mod image_pulls;
mod node_deletion;
mod node_shutdown;
mod probes;
mod recovery;
mod resize;
mod security_fields;
mod static_pods;
mod status;

#[tokio::test(start_paused = true)]
async fn pod_runs_and_is_deleted() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    let pod = harness.wait_until_pod_ready().await;
    let status = &pod["status"];
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["podIP"], "10.1.0.5");
    assert_eq!(status["podIPs"], serde_json::json!([{"ip": "10.1.0.5"}, {"ip": "fd01::5"}]));
    assert_eq!(status["hostIP"], "192.0.2.1");
    assert_eq!(status["qosClass"], "BestEffort");
    assert_eq!(status["containerStatuses"][0]["imageID"], "img@sha256:1");
    let id = harness.runtime.running_container_id("c").unwrap();
    assert_eq!(status["containerStatuses"][0]["containerID"], format!("bramble://{id}"));
    for kind in ["PodScheduled", "Initialized", "ContainersReady", "PodReadyToStartContainers", "Mine"] {
        assert_eq!(condition_status(&pod, kind), "True", "{kind}");
    }
    let hosts = std::fs::read_to_string(harness.state.path().join("pods/u1/etc/hosts")).unwrap();
    assert!(hosts.contains("10.1.0.5\tp\n"), "{hosts}");

    harness.request_pod_deletion(30);
    harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
    harness.api.wait_until(POD_PATH, "deleted", |_| !harness.state.path().join("pods/u1").exists()).await;
    let state = harness.runtime.lock_state();
    assert_eq!(state.sent_signals, [(id, 15)]);
    assert!(state.sandboxes.is_empty() && state.attached_pods.is_empty());
    assert_eq!(state.removed_cgroups, ["/kubepods/besteffort/podu1"]);
}

#[tokio::test(start_paused = true)]
async fn pod_is_evicted_when_a_volume_exceeds_its_size_limit() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("x");
    spec["volumes"] = json!([{"name": "cache", "emptyDir": {"sizeLimit": "64Ki"}}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    std::fs::write(harness.state.path().join("pods/u1/volumes/cache/file"), vec![1; 100 << 10]).unwrap();
    let pod = harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    assert_eq!(pod["status"]["reason"], "Evicted");
    assert_eq!(pod["status"]["message"], "Usage of EmptyDir volume \"cache\" exceeds the limit \"64Ki\". ");
}

#[tokio::test(start_paused = true)]
async fn stubborn_container_is_killed_after_its_grace_period() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("stubborn"));
    harness.wait_until_pod_ready().await;
    let start = Instant::now();
    harness.request_pod_deletion(20);
    harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
    assert_eq!(
        harness.runtime.lock_state().sent_signals.iter().map(|(_, s)| *s).collect::<Vec<_>>(),
        [15, 9]
    );
    assert!((20..22).contains(&start.elapsed().as_secs()), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn crashed_container_restarts_with_backoff() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    harness.runtime.exit_container(&harness.runtime.running_container_id("c").unwrap(), 3);
    let is_restarted = |count: u64| {
        move |pod: &Value| {
            let status = &pod["status"]["containerStatuses"][0];
            status["restartCount"] == count && !status["state"]["running"].is_null()
        }
    };
    let pod = harness.api.wait_until(POD_PATH, "restarted", is_restarted(1)).await;
    let last_termination = &pod["status"]["containerStatuses"][0]["lastState"]["terminated"];
    assert_eq!(
        (last_termination["exitCode"].as_i64(), last_termination["reason"].as_str()),
        (Some(3), Some("Error"))
    );
    harness.runtime.exit_container(&harness.runtime.running_container_id("c").unwrap(), 0);
    let is_backing_off = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "CrashLoopBackOff"
    };
    let pod = harness.api.wait_until(POD_PATH, "backing off", is_backing_off).await;
    assert_eq!(pod["status"]["phase"], "Running");
    assert_eq!(condition_status(&pod, "Ready"), "False");
    harness.api.wait_until(POD_PATH, "restarted", is_restarted(2)).await;
}

#[tokio::test(start_paused = true)]
async fn missing_image_is_reported_and_pulled_again() {
    let harness = KubeletHarness::new();
    harness.runtime.lock_state().missing_images.insert("img".into());
    harness.create_pod(single_container_spec("serve"));
    let is_waiting_for = |reason: &'static str| {
        move |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == reason
    };
    harness.api.wait_until(POD_PATH, "failing", is_waiting_for("ErrImagePull")).await;
    let pod = harness.api.wait_until(POD_PATH, "waiting", is_waiting_for("ImagePullBackOff")).await;
    let message =
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].as_str().unwrap().to_owned();
    assert!(message.contains("img: not found"), "{message}");
    harness.runtime.lock_state().missing_images.clear();
    let pod = harness.wait_until_pod_ready().await;
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
}

#[tokio::test(start_paused = true)]
async fn all_pull_secrets_are_tried_and_missing_ones_reported() {
    let harness = KubeletHarness::new();
    harness.runtime.lock_state().private_image_users.insert("r.example/bob/app:1.0".into(), "bob".into());
    for user in ["alice", "bob"] {
        let config = json!({"auths": {"r.example": {"username": user, "password": "p"}}}).to_string();
        let data = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, config);
        let secret =
            json!({"metadata": {"name": user, "namespace": "default"}, "data": {".dockerconfigjson": data}});
        harness.api.put(&format!("/api/v1/namespaces/default/secrets/{user}"), secret);
    }
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["image"] = json!("r.example/bob/app:1.0");
    spec["imagePullSecrets"] =
        json!([{"name": "lost"}, {"name": "alice"}, {"name": "bob"}, {"name": "gone"}]);
    harness.create_pod(spec);
    harness.wait_until_pod_ready().await;
    assert_eq!(harness.runtime.lock_state().pull_users, ["alice", "bob"]);
    let events = "/api/v1/namespaces/default/events/";
    harness
        .api
        .wait_until(POD_PATH, "reported with its missing secrets", |_| {
            harness.api.lock_state().objects.iter().any(|(path, event)| {
                path.starts_with(events)
                    && event["reason"] == "FailedToRetrieveImagePullSecret"
                    && event["message"].as_str().is_some_and(|text| text.contains("(lost, gone)"))
            })
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn container_waits_for_image_volumes() {
    let harness = KubeletHarness::new();
    harness.runtime.lock_state().missing_images.insert("data:1".into());
    let mut spec = single_container_spec("serve");
    spec["volumes"] = json!([{"name": "d", "image": {"reference": "data:1"}}]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "d", "mountPath": "/d"}]);
    harness.create_pod(spec);
    let waiting_state = |pod: &Value| pod["status"]["containerStatuses"][0]["state"]["waiting"].clone();
    let pod = harness
        .api
        .wait_until(POD_PATH, "waiting", |pod| waiting_state(pod)["reason"] == "ImagePullBackOff")
        .await;
    let message = waiting_state(&pod)["message"].to_string();
    assert!(message.contains("data:1") && !message.contains("img"), "{message}");
    harness.runtime.lock_state().missing_images.clear();
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let mount = harness.runtime.lock_state().container_specs[&id].mounts[0].clone();
    assert_eq!((mount.image.as_deref(), mount.read_only), (Some("sha256:data:1"), true));
}

#[tokio::test(start_paused = true)]
async fn pod_with_restart_policy_never_ends() {
    for (code, phase, reason) in [(0, "Succeeded", "Completed"), (2, "Failed", "Error")] {
        let harness = KubeletHarness::new();
        let mut spec = single_container_spec("work");
        spec["restartPolicy"] = json!("Never");
        harness.create_pod(spec);
        harness.wait_until_pod_ready().await;
        let id = harness.runtime.running_container_id("c").unwrap();
        std::fs::write(harness.state.path().join("pods/u1/termination").join(&id), "last words").unwrap();
        harness.runtime.exit_container(&id, code);
        let pod = harness.api.wait_until(POD_PATH, phase, |pod| pod["status"]["phase"] == phase).await;
        let termination = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
        assert_eq!(termination["reason"], reason);
        assert_eq!(termination["message"], "last words");
        assert!(harness.runtime.lock_state().containers.contains_key(&id), "its log can still be read");
    }
}

#[tokio::test(start_paused = true)]
async fn missing_executable_counts_as_exit() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("broken");
    spec["restartPolicy"] = json!("Never");
    harness.create_pod(spec);
    let pod = harness.api.wait_until(POD_PATH, "failed", |pod| pod["status"]["phase"] == "Failed").await;
    let termination = &pod["status"]["containerStatuses"][0]["state"]["terminated"];
    assert_eq!(
        (termination["exitCode"].as_i64(), termination["reason"].as_str()),
        (Some(128), Some("StartError"))
    );
    assert!(termination["message"].as_str().unwrap().contains("not found in $PATH"));
}

#[tokio::test(start_paused = true)]
async fn container_waits_for_a_missing_config_map() {
    let harness = KubeletHarness::new();
    let mut spec = single_container_spec("serve");
    spec["containers"][0]["env"] =
        json!([{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "conf", "key": "a"}}}]);
    harness.create_pod(spec);
    let is_waiting = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"] == "CreateContainerConfigError"
    };
    let pod = harness.api.wait_until(POD_PATH, "waiting", is_waiting).await;
    let message = &pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"];
    assert_eq!(message, "configmap \"conf\" not found");
    let conf = json!({"metadata": {"name": "conf", "namespace": "default"}, "data": {"a": "1"}});
    harness.api.put("/api/v1/namespaces/default/configmaps/conf", conf);
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    assert!(harness.runtime.lock_state().container_specs[&id].env.contains(&"A=1".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn restarted_agent_recovers_containers_and_removes_orphans() {
    let mut harness = KubeletHarness::new();
    harness.create_pod(json!({"containers": [
        {"name": "c", "image": "img", "args": ["serve"]}, {"name": "d", "image": "img", "args": ["serve"]}]}));
    harness.wait_until_pod_ready().await;
    let (running_id, exited_id) = (
        harness.runtime.running_container_id("c").unwrap(),
        harness.runtime.running_container_id("d").unwrap(),
    );
    harness.stop_kubelet().await;
    harness.runtime.exit_container(&exited_id, 9);
    let mut orphan = harness.runtime.lock_state().containers[&running_id].clone();
    orphan.id = "orphan".into();
    orphan.labels.insert(label::POD_UID_LABEL.into(), "gone".into());
    let mut spec = harness.runtime.lock_state().container_specs[&running_id].clone();
    spec.args.clear();
    harness.runtime.lock_state().container_specs.insert("orphan".into(), spec);
    harness.runtime.lock_state().containers.insert("orphan".into(), orphan);
    harness.runtime.lock_state().sandboxes.insert("gone".into());

    harness.api.set_unavailable(true);
    harness.start_kubelet();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(
        harness.runtime.lock_state().sent_signals,
        [],
        "nothing is removed before the API has answered"
    );
    harness.api.set_unavailable(false);
    let has_restarted = |pod: &Value| {
        let status = &pod["status"]["containerStatuses"][1];
        status["restartCount"] == 1 && status["lastState"]["terminated"]["exitCode"] == 9
    };
    harness.api.wait_until(POD_PATH, "recovered", has_restarted).await;
    assert_eq!(harness.runtime.running_container_id("c"), Some(running_id));
    harness
        .api
        .wait_until(POD_PATH, "without orphans", |_| !harness.runtime.lock_state().sandboxes.contains("gone"))
        .await;
    let signals = harness.runtime.lock_state().sent_signals.clone();
    assert_eq!(signals, [("orphan".to_owned(), 15)]);
}

#[tokio::test(start_paused = true)]
async fn containers_restart_while_the_api_is_unavailable() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    let first_id = harness.runtime.running_container_id("c").unwrap();
    harness.api.set_unavailable(true);
    harness.runtime.exit_container(&first_id, 1);
    tokio::time::sleep(Duration::from_secs(30)).await;
    let second_id = harness.runtime.running_container_id("c").unwrap();
    assert_ne!(first_id, second_id);
    harness.api.set_unavailable(false);
    let is_reported = |pod: &Value| {
        pod["status"]["containerStatuses"][0]["containerID"] == format!("bramble://{second_id}")
    };
    harness.api.wait_until(POD_PATH, "reported", is_reported).await;
}

/// The outage is longer than the API server's history, so watches cannot continue where they ended.
#[tokio::test(start_paused = true)]
async fn pod_starts_within_ten_seconds_after_an_api_outage() {
    let harness = KubeletHarness::new();
    harness.api.wait_until(NODE_PATH, "ready", |node| condition_status(node, "Ready") == "True").await;
    harness.api.set_unavailable(true);
    harness.api.end_watches();
    tokio::time::sleep(Duration::from_secs(60)).await;
    harness.create_pod(single_container_spec("serve"));
    let revision = harness.api.lock_state().revision;
    harness.api.lock_state().oldest_watchable_revision = revision;
    harness.api.set_unavailable(false);
    let result = tokio::time::timeout(Duration::from_secs(10), harness.wait_until_pod_ready()).await;
    assert!(result.is_ok(), "the pod does not run");
}

#[tokio::test(start_paused = true)]
async fn node_with_a_stalled_watch_is_not_ready() {
    let harness = KubeletHarness::new();
    let is_ready = |node: &Value| condition_status(node, "Ready") == "True";
    harness.api.wait_until(NODE_PATH, "ready", is_ready).await;
    harness.api.lock_state().watch_error_status = Some(403);
    harness.api.end_watches();
    let node = harness
        .api
        .wait_until(NODE_PATH, "not ready", |node| condition_status(node, "Ready") == "False")
        .await;
    let conditions = node["status"]["conditions"].as_array().unwrap();
    let condition = conditions.iter().find(|condition| condition["type"] == "Ready").unwrap();
    assert_eq!(condition["reason"], "WatchStalled");
    let message =
        "the watch of pods (kubelet) does not work: the API server answers 403 Refused: refused by the test";
    assert_eq!(condition["message"], message);
    harness.api.lock_state().watch_error_status = None;
    harness.api.wait_until(NODE_PATH, "ready again", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn status_is_written_once_per_change_and_again_if_overwritten() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    harness.wait_until_pod_ready().await;
    tokio::time::sleep(Duration::from_secs(3600)).await;
    let initial_write_count = harness.api.lock_state().status_write_count;
    tokio::time::sleep(Duration::from_secs(250)).await;
    let mut pod = harness.api.get(POD_PATH).unwrap();
    let node_writes = harness.api.lock_state().status_write_count - initial_write_count;
    assert!(node_writes <= 1, "{node_writes} writes while nothing happened");
    for condition in pod["status"]["conditions"].as_array_mut().unwrap() {
        if condition["type"] == "Ready" {
            condition["status"] = json!("False");
        }
    }
    harness.api.put(POD_PATH, pod);
    harness.wait_until_pod_ready().await;
}

#[tokio::test(start_paused = true)]
async fn deleted_node_is_registered_again_after_a_restart() {
    let mut harness = KubeletHarness::new();
    let is_ready = |node: &Value| condition_status(node, "Ready") == "True";
    let node = harness.api.wait_until(NODE_PATH, "ready", is_ready).await;
    assert_eq!(node["metadata"]["labels"]["kubernetes.io/hostname"], "n1");
    assert_eq!(node["status"]["addresses"][0], json!({"type": "InternalIP", "address": "192.0.2.1"}));
    assert_eq!(node["status"]["capacity"]["pods"], "110");
    let wait_for_lease_of = async |harness: &KubeletHarness, node: &Value| {
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n1";
        let owners =
            json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": node["metadata"]["uid"]}]);
        harness.api.wait_until(path, "owned", |lease| lease["metadata"]["ownerReferences"] == owners).await
    };
    assert_eq!(wait_for_lease_of(&harness, &node).await["spec"]["leaseDurationSeconds"], 10);
    harness.api.remove(NODE_PATH);
    harness.stop_kubelet().await;
    harness.start_kubelet();
    let new_node = harness.api.wait_until(NODE_PATH, "there again", is_ready).await;
    wait_for_lease_of(&harness, &new_node).await;
}

/// `kubectl debug` adds a container to a running pod. The new container can share the processes of another
/// container in the pod.
#[tokio::test(start_paused = true)]
async fn ephemeral_container_joins_a_running_pod() {
    let harness = KubeletHarness::new();
    harness.create_pod(single_container_spec("serve"));
    let mut pod = harness.wait_until_pod_ready().await;
    let debugger = |name: &str, target: &str| json!({"name": name, "image": "img", "args": ["sh"], "stdin": true, "targetContainerName": target});
    pod["spec"]["ephemeralContainers"] = json!([debugger("debug", "c"), debugger("lost", "c2")]);
    harness.api.put(POD_PATH, pod);
    let states = |pod: &Value| {
        let state = |i: usize| pod["status"]["ephemeralContainerStatuses"][i]["state"].clone();
        (state(0), state(1))
    };
    let pod = harness
        .api
        .wait_until(POD_PATH, "debugged", |pod| {
            let (debug, lost) = states(pod);
            debug["running"].is_object() && lost["waiting"]["reason"] == "CreateContainerConfigError"
        })
        .await;
    assert_eq!(states(&pod).1["waiting"]["message"], "unable to find target container c2");
    assert_eq!(condition_status(&pod, "Ready"), "True", "the pod is as ready as before");
    let id = harness.runtime.running_container_id("debug").unwrap();
    assert_eq!(harness.runtime.lock_state().container_specs[&id].pid_of, Some(1));
    let main = harness.runtime.running_container_id("c").unwrap();
    assert_eq!(harness.runtime.lock_state().container_specs[&main].pid_of, None);
}

/// A pod whose CPU resources can be changed while its container runs. A change of its memory restarts the
/// container.
fn resizable_pod_spec(cpu: &str, memory: &str) -> Value {
    let resources =
        json!({"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": "2", "memory": "64Mi"}});
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    json!({"containers": [{"name": "c", "image": "img", "args": ["serve"], "resources": resources,
        "resizePolicy": policy}]})
}

#[tokio::test(start_paused = true)]
async fn running_container_is_resized() {
    let harness = KubeletHarness::new();
    harness.create_pod(resizable_pod_spec("100m", "8Mi"));
    harness.wait_until_pod_ready().await;
    let id = harness.runtime.running_container_id("c").unwrap();
    let request_resources = |cpu: &str, memory: &str| {
        let mut pod = harness.api.get(POD_PATH).unwrap();
        pod["spec"] = resizable_pod_spec(cpu, memory);
        harness.api.put(POD_PATH, pod);
    };
    let requests = |pod: &Value| pod["status"]["containerStatuses"][0]["resources"]["requests"].clone();
    request_resources("500m", "8Mi");
    let expected_requests = json!({"cpu": "500m", "memory": "8Mi"});
    let pod = harness.api.wait_until(POD_PATH, "resized", |pod| requests(pod) == expected_requests).await;
    assert_eq!(pod["status"]["containerStatuses"][0]["allocatedResources"], expected_requests);
    assert_eq!(harness.runtime.lock_state().container_specs[&id].resources.cpu_shares, Some(512));
    assert_eq!(
        harness.runtime.running_container_id("c").as_ref(),
        Some(&id),
        "the container was not restarted"
    );
    // A request that exceeds the node's capacity is not granted, and the container's resources stay
    // unchanged.
    request_resources("1000000", "8Mi");
    let pod = harness
        .api
        .wait_until(POD_PATH, "pending", |pod| condition_status(pod, "PodResizePending") == "True")
        .await;
    let conditions = pod["status"]["conditions"].as_array().unwrap();
    let pending_condition = conditions.iter().find(|c| c["type"] == "PodResizePending").unwrap();
    assert_eq!(pending_condition["reason"], "Infeasible");
    assert_eq!(requests(&pod), expected_requests);
    // A change of the memory restarts this container.
    request_resources("500m", "16Mi");
    let expected_requests = json!({"cpu": "500m", "memory": "16Mi"});
    let is_resized =
        |pod: &Value| requests(pod) == expected_requests && condition_status(pod, "Ready") == "True";
    let pod = harness.api.wait_until(POD_PATH, "resized", is_resized).await;
    assert_eq!(condition_status(&pod, "PodResizePending"), "");
    assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 1);
    assert_ne!(harness.runtime.running_container_id("c"), Some(id));
}

#[tokio::test(start_paused = true)]
async fn burstable_pods_have_the_cpu_shares_that_they_request() {
    let harness = KubeletHarness::new();
    let cpu_shares = || {
        let state = harness.runtime.lock_state();
        state
            .cgroup_resources
            .get(resource_limits::BURSTABLE_CGROUP)
            .and_then(|resources| resources.cpu_shares)
    };
    harness.create_pod(resizable_pod_spec("500m", "8Mi"));
    harness.wait_until_pod_ready().await;
    assert_eq!(cpu_shares(), Some(512));
    harness.request_pod_deletion(0);
    harness.api.wait_until(POD_PATH, "deleted", Value::is_null).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cpu_shares(), Some(0));
}
