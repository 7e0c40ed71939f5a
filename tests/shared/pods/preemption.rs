//! Pod priority and preemption. The pods compete for an extended resource, so the pods of other tests are no victims.

use api_client::pod::{is_pod_ready, pod_condition, pod_phase};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::apply_manifest;

const RESOURCE: &str = "test.bramble.io/seat";
const CLEANUP: &str = r#"kubectl delete priorityclass preemption-important preemption-never
kubectl patch node node1 --subresource=status --type=merge -p '{"status": {"capacity": {"test.bramble.io/seat": null}}}'"#;

/// Node 1 has ten seats.
fn pod_with_seats(name: &str, class: Option<&str>, seats: u32) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "priorityClassName": class, "containers": [{"name": "main",
            "image": "busybox", "command": ["sleep", "1000000"], "resources": {"limits": {RESOURCE: seats}}}]}})
}

fn priority_class(name: &str, value: u64, policy: &str) -> Value {
    json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
        "value": value, "preemptionPolicy": policy})
}

/// Returns the scheduler's explanation.
fn wait_until_unschedulable(cluster: &TestCluster, name: &str) -> String {
    let explanation = |pod: &Pod| {
        pod_condition(pod, "PodScheduled").filter(|condition| condition.status == "False")?.message.clone()
    };
    let pod = cluster.api().wait_for(name, "is unschedulable", |pod| explanation(pod).is_some());
    explanation(&pod).expect("the wait ended with an explanation")
}

#[test]
fn pod_preempts_pods_of_lower_priority() {
    let cluster = &TestCluster::shared("preemption", CLEANUP);
    // The scheduler preempts nothing on a cordoned node.
    let _lock = cluster.lock_cluster("cordon");
    let pods = cluster.api::<Pod>();
    let apply = |items: &[Value]| {
        apply_manifest(cluster, &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string());
    };
    let capacity = json!({"status": {"capacity": {RESOURCE: "10"}}});
    cluster.run(1, &format!("kubectl patch node node1 --subresource=status --type=merge -p '{capacity}'"));
    cluster.api::<Node>().wait_for("node1", "has allocatable seats", |node| {
        let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
        allocatable.and_then(|resources| resources.get(RESOURCE)).is_some_and(|seats| seats.0 == "10")
    });
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "kept"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "kept"}}}});
    // This pod ignores SIGTERM and ends when the test creates a file, so the test cannot miss its termination.
    let mut spare = pod_with_seats("spare", None, 4);
    spare["spec"]["terminationGracePeriodSeconds"] = json!(600);
    spare["spec"]["volumes"] = json!([{"name": "home", "hostPath": {"path": "/root/preemption"}}]);
    let container = &mut spare["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", "trap '' TERM; until [ -e /host/end ]; do sleep 0.2; done"]);
    container["volumeMounts"] = json!([{"name": "home", "mountPath": "/host"}]);
    apply(&[
        priority_class("preemption-important", 1000, "PreemptLowerPriority"),
        priority_class("preemption-never", 2000, "Never"),
        budget,
        pod_with_seats("kept", None, 4),
        spare,
    ]);
    cluster.wait_for_ready_pods("app in (kept,spare)", 2);
    cluster.api::<PodDisruptionBudget>().wait_for("kept", "counts its pod", |budget| {
        budget.status.as_ref().is_some_and(|status| status.current_healthy == Some(1))
    });

    apply(&[pod_with_seats("waiting", Some("preemption-never"), 5)]);
    let explanation = wait_until_unschedulable(cluster, "waiting");
    assert!(explanation.contains("not eligible due to preemptionPolicy=Never."), "{explanation}");
    cluster.run(1, "kubectl delete pod waiting --now");

    apply(&[pod_with_seats("urgent", Some("preemption-important"), 5)]);
    // While the preempted pod terminates, its resources are reserved for the new pod.
    pods.wait_for("urgent", "is nominated for node1", |pod| {
        pod.status.as_ref().and_then(|status| status.nominated_node_name.as_deref()) == Some("node1")
    });
    pods.wait_for("spare", "is preempted", |pod| {
        let reason = pod_condition(pod, "DisruptionTarget").and_then(|condition| condition.reason.as_deref());
        reason == Some("PreemptionByScheduler") && pod.metadata.deletion_timestamp.is_some()
    });
    apply(&[pod_with_seats("late", None, 2)]);
    wait_until_unschedulable(cluster, "late");
    cluster.write_file("end", "");
    cluster.wait_for_ready_pod("urgent");
    pods.wait_for_deletion("spare");
    assert!(is_pod_ready(&pods.get("kept")));
    assert_eq!(pod_phase(&pods.get("late")), "Pending");
    let message = cluster.wait_for_event("spare", "Preempted");
    assert!(message.starts_with("Preempted by pod"), "{message}");
}
