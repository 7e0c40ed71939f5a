use serde_json::{Value, json};

use super::*;

fn parse_pod(status: Value, node: Option<&str>) -> Pod {
    let resources = json!({ "limits": { "memory": "64Mi" } });
    serde_json::from_value(json!({ "metadata": { "name": "web" }, "status": status,
        "spec": { "nodeName": node, "containers": [{ "name": "c", "resources": resources }] } }))
    .unwrap()
}

/// A pod on a node whose only container has this state.
fn pod_with_container(phase: &str, state: Value, last_state: Value) -> Pod {
    let container = json!({ "name": "c", "image": "docker.io/library/web:401", "imageID": "", "ready": false,
        "restartCount": 3, "state": state, "lastState": last_state });
    parse_pod(json!({ "phase": phase, "containerStatuses": [container] }), Some("pi"))
}

#[track_caller]
fn assert_explained(pod: &Pod, expected: &str) {
    let diagnosis = diagnose_pod(pod).unwrap_or_else(|| panic!("no diagnosis, expected {expected}"));
    assert!(diagnosis.explanation.contains(expected), "expected {expected}: {diagnosis:?}");
}

#[test]
fn pods_without_a_problem_are_not_explained() {
    let running = json!({ "running": {} });
    let creating = json!({ "waiting": { "reason": "ContainerCreating" } });
    for pod in [
        pod_with_container("Running", running.clone(), json!({ "terminated": { "exitCode": 1 } })),
        pod_with_container("Pending", creating, json!({})),
        pod_with_container("Succeeded", json!({ "terminated": { "exitCode": 0 } }), json!({})),
        parse_pod(json!({ "phase": "Pending" }), None),
    ] {
        assert_eq!(diagnose_pod(&pod), None);
    }
    let mut deleted_pod =
        pod_with_container("Running", json!({ "terminated": { "exitCode": 137 } }), json!({}));
    deleted_pod.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
    assert_eq!(diagnose_pod(&deleted_pod), None);
}

#[test]
fn messages_of_the_scheduler_are_explained() {
    for (message, expected) in [
        ("0/3 nodes are available: 3 Insufficient memory.", "free memory"),
        ("0/3 nodes are available: 1 node(s) had untolerated taint {k: v}, 2 Insufficient cpu.", "free CPU"),
        ("0/1 nodes are available: 1 Insufficient hugepages-2Mi.", "a resource"),
        ("0/3 nodes are available: 3 Too many pods.", "maximum number"),
        ("0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.", "has no volume"),
        (
            "0/1 nodes are available: 1 node(s) didn't find available persistent volumes to bind.",
            "has no volume",
        ),
        ("0/1 nodes are available: persistentvolumeclaim \"data\" not found.", "does not exist"),
        (
            "0/2 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity.",
            "lacks a local volume",
        ),
        ("0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector.", "labels"),
        ("0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.", "neighbours"),
        (
            "0/2 nodes are available: 2 node(s) didn't have free ports for the requested pod ports.",
            "host port",
        ),
        ("0/1 nodes are available: 1 node(s) were unschedulable.", "accepts no new pods"),
        ("0/1 nodes are available: 1 node(s) had untolerated taint {a: b}.", "has a taint"),
        (
            "1 node(s) had untolerated taint {a: b}, 2 node(s) didn't match Pod's node affinity/selector.",
            "not tolerate, or lacks the labels",
        ),
        ("1 Insufficient cpu, 2 something new", "or is excluded for another reason"),
        ("something new", "No node can run the pod"),
    ] {
        let condition = json!({ "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message });
        let pod = parse_pod(json!({ "phase": "Pending", "conditions": [condition] }), None);
        assert_explained(&pod, expected);
        assert_eq!(diagnose_pod(&pod).unwrap().detail, message);
    }
    let gate = json!({ "type": "PodScheduled", "status": "False", "reason": "SchedulingGated" });
    let gated_pod = parse_pod(json!({ "phase": "Pending", "conditions": [gate] }), None);
    assert_explained(&gated_pod, "waits for another program");
}

#[test]
fn volume_on_an_unsuitable_node_is_named() {
    for (rejection, is_named) in [
        ("didn't match Pod's node affinity/selector", true),
        ("had architecture arm", true),
        ("were unschedulable", false),
    ] {
        let message =
            format!("1 node(s) {rejection}, 1 node(s) didn't match PersistentVolume's node affinity.");
        let condition = json!({ "type": "PodScheduled", "status": "False", "message": message });
        let mut pod = parse_pod(json!({ "phase": "Pending", "conditions": [condition] }), None);
        let volumes = json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "photos" } }]);
        pod.spec.get_or_insert_default().volumes = serde_json::from_value(volumes).unwrap();
        let steps = diagnose_pod(&pod).unwrap().steps.to_string();
        assert_eq!(steps.contains("/photos NODE"), is_named, "{steps}");
    }
}

#[test]
fn failed_image_pulls_are_explained() {
    use resources::rules::image::PullFailure;
    use resources::rules::image::PullFailureCause::{NotFound, Other, Refused, Unreachable, WrongPlatform};
    for (cause, detail, expected) in [
        (NotFound, "connect.lan/lookup:1: not found", "or its tag does not exist."),
        (Refused, "mirror.lan: connection refused; docker.io: not found", "private or does not exist"),
        (Unreachable, "mirror.lan: not found; docker.io: timed out", "does not exist in one source"),
        (Unreachable, "registry-1.docker.io accepts no requests for 60 s", "no more downloads"),
        (
            Unreachable,
            "error sending request: dns error: failed to lookup address",
            "cannot reach the registry",
        ),
        (Other, "write layer: No space left on device (os error 28)", "disk is full"),
        (Unreachable, "error sending request: invalid peer certificate: UnknownIssuer", "certificate"),
        (WrongPlatform, "no image for linux/arm64/v8; it has linux/amd64", "for the CPU of this node"),
        (Unreachable, "client error (Connect): received corrupt message", "does not answer with HTTPS"),
        (Other, "something new", "cannot be downloaded"),
    ] {
        let message = PullFailure { image: "web:401", cause, detail }.to_string();
        for reason in ["ErrImagePull", "ImagePullBackOff"] {
            let waiting = json!({ "waiting": { "reason": reason, "message": message } });
            assert_explained(&pod_with_container("Pending", waiting, json!({})), expected);
        }
    }
}

#[test]
fn containers_that_cannot_start_are_explained() {
    for (reason, expected) in [
        ("InvalidImageName", "name of the image"),
        ("ErrImageNeverPull", "not on the node"),
        ("CreateContainerConfigError", "The ConfigMap a does not exist"),
    ] {
        let waiting = json!({ "waiting": { "reason": reason, "message": "configmap \"a\" not found" } });
        let pod = pod_with_container("Pending", waiting, json!({}));
        assert_explained(&pod, expected);
        assert_eq!(failing_container(&pod).as_deref(), Some("c"));
    }
}

#[test]
fn crashes_are_explained_by_the_last_exit() {
    for (end, expected) in [
        (json!({ "exitCode": 137, "reason": "OOMKilled" }), "than its limit of 64Mi"),
        (json!({ "exitCode": 1, "reason": "Error" }), "exit code 1"),
        (json!({ "exitCode": 0, "reason": "Completed" }), "exit code 0"),
        (json!({ "exitCode": 127, "reason": "Error" }), "exit code 127"),
        (json!({ "exitCode": 128, "reason": "StartError" }), "cannot be started"),
        (json!({ "exitCode": 137, "reason": "Error" }), "exit code 137"),
        (json!({ "exitCode": 139, "reason": "Error" }), "exit code 139"),
    ] {
        let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
        assert_explained(&pod_with_container("Running", waiting, json!({ "terminated": end })), expected);
    }
    let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
    assert_explained(&pod_with_container("Running", waiting, json!({})), "again and again");
    let ended = json!({ "terminated": { "exitCode": 2 } });
    assert_explained(&pod_with_container("Running", ended, json!({})), "exit code 2");
}

#[test]
fn failed_pods_are_explained() {
    for (reason, expected) in [
        ("Evicted", "The node evicted the pod."),
        ("DeadlineExceeded", "longer than it may"),
        ("OutOfmemory", "no room"),
        ("Terminated", "The node stopped the pod"),
        ("Other", "has failed"),
    ] {
        let pod = parse_pod(json!({ "phase": "Failed", "reason": reason, "message": "m" }), Some("pi"));
        assert_explained(&pod, expected);
    }
    let message = "The node was low on resource: ephemeral-storage.";
    let evicted =
        parse_pod(json!({ "phase": "Failed", "reason": "Evicted", "message": message }), Some("pi"));
    assert_explained(&evicted, "disk was full");
    let ended = json!({ "terminated": { "exitCode": 3 } });
    assert_explained(&pod_with_container("Failed", ended, json!({})), "exit code 3");
}

#[test]
fn only_messages_of_the_agent_are_shown() {
    for (reason, expected) in [("Error", ""), ("OOMKilled", ""), ("StartError", "m")] {
        let end = json!({ "terminated": { "exitCode": 128, "reason": reason, "message": "m" } });
        let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
        for pod in [
            pod_with_container("Failed", end.clone(), json!({})),
            pod_with_container("Running", waiting, end),
        ] {
            assert_eq!(diagnose_pod(&pod).unwrap().detail, expected, "{reason}");
        }
    }
}

#[test]
fn configuration_error_gets_only_the_cause_that_its_message_proves() {
    for (message, expected) in [
        ("container has runAsNonRoot and image will run as root", "has runAsNonRoot"),
        ("couldn't find key k in Secret /db", "The Secret db lacks a key"),
        ("secret \"db\": the API does not answer", "cannot create the container c."),
        ("secret \"Any Text\" not found", "cannot create the container c."),
        ("no command specified", "cannot create the container c."),
    ] {
        let waiting = json!({ "waiting": { "reason": "CreateContainerConfigError", "message": message } });
        assert_explained(&pod_with_container("Pending", waiting, json!({})), expected);
    }
}

#[test]
fn only_an_immediate_end_gets_the_hint_about_the_foreground() {
    for (finish, has_hint) in [("2026-01-01T00:00:01Z", true), ("2026-01-01T00:01:00Z", false)] {
        let end = json!({ "exitCode": 0, "startedAt": "2026-01-01T00:00:00Z", "finishedAt": finish });
        let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
        let pod = pod_with_container("Running", waiting, json!({ "terminated": end }));
        assert_eq!(diagnose_pod(&pod).unwrap().correction.unwrap().contains("foreground"), has_hint);
    }
}
