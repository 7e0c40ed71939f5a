//! Pod priority and preemption. The pods request most of a node's CPU, so the test needs its own cluster.

use serde_json::json;
use tests::TestCluster;

#[test]
fn pod_preempts_pods_of_lower_priority() {
    let cluster = TestCluster::start("priority", "--nodes 1");
    let node = &cluster.kubectl_get("nodes")["items"][0];
    let name = node["metadata"]["name"].as_str().expect("a name").to_owned();
    let cpu = node["status"]["allocatable"]["cpu"].as_str().expect("allocatable cpu");
    let millicores: u64 = match cpu.strip_suffix('m') {
        Some(milli) => milli.parse().expect("a number"),
        None => cpu.parse::<u64>().expect("a number") * 1000,
    };
    let pod_with_cpu_share = |name: &str, class: Option<&str>, share: u64| {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"terminationGracePeriodSeconds": 8, "priorityClassName": class, "containers": [{"name": "main",
                "image": "busybox", "command": ["sleep", "1000000"],
                "resources": {"requests": {"cpu": format!("{}m", millicores * share / 100)}}}]}})
    };
    let priority_class = |name: &str, value: u64, policy: &str| {
        json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "preemptionPolicy": policy})
    };
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "kept"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "kept"}}}});
    let apply_list = |items: &[serde_json::Value]| {
        cluster.write_file(
            "list.json",
            &json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string(),
        );
        cluster.run(1, "kubectl apply -f /root/list.json");
    };
    // This pod ignores SIGTERM and ends when the test creates a file, so the test cannot miss its termination.
    let mut spare = pod_with_cpu_share("spare", None, 40);
    spare["spec"]["terminationGracePeriodSeconds"] = json!(600);
    spare["spec"]["volumes"] = json!([{"name": "home", "hostPath": {"path": "/root"}}]);
    let container = &mut spare["spec"]["containers"][0];
    container["command"] = json!(["sh", "-c", "trap '' TERM; until [ -e /host/end ]; do sleep 0.2; done"]);
    container["volumeMounts"] = json!([{"name": "home", "mountPath": "/host"}]);
    apply_list(&[
        priority_class("important", 1000, "PreemptLowerPriority"),
        priority_class("patient", 2000, "Never"),
        budget,
        pod_with_cpu_share("kept", None, 40),
        spare,
    ]);
    cluster.run(1, "kubectl wait pod kept spare --for=condition=Ready --timeout=90s");
    cluster.wait_for_output(1, "kubectl get pdb kept -o jsonpath={.status.currentHealthy}", "1", 20);

    apply_list(&[pod_with_cpu_share("patient", Some("patient"), 50)]);
    cluster.wait_for_output(
        1,
        "kubectl describe pod patient",
        "not eligible due to preemptionPolicy=Never.",
        20,
    );
    cluster.run(1, "kubectl delete pod patient --now");

    apply_list(&[pod_with_cpu_share("urgent", Some("important"), 50)]);
    // While the preempted pod terminates, its resources are reserved for the new pod.
    cluster.wait_for_output(1, "kubectl get pod urgent -o jsonpath={.status.nominatedNodeName}", &name, 20);
    let target = "-o jsonpath='{.status.conditions[?(@.type==\"DisruptionTarget\")].reason}'";
    // The scheduler writes the status of both pods concurrently.
    let reason = cluster.wait_for_output(1, &format!("kubectl get pod spare {target}"), "Preemption", 20);
    assert_eq!(reason, "PreemptionByScheduler");
    apply_list(&[pod_with_cpu_share("late", None, 40)]);
    cluster.write_file("end", "");
    cluster.run(1, "kubectl wait pod urgent --for=condition=Ready --timeout=60s");
    // The new pod can start when the containers of the old one have ended. The kubelet deletes the old pod only
    // after it has removed its sandbox.
    cluster.wait_until("the preempted pod is deleted", |cluster| {
        cluster.try_run(1, "kubectl get pod spare").stderr.contains("NotFound").then_some(())
    });
    assert_eq!(cluster.run(1, "kubectl get pod kept -o jsonpath={.status.phase}"), "Running");
    assert_eq!(cluster.run(1, "kubectl get pod late -o jsonpath={.status.phase}"), "Pending");
    cluster.wait_for_output(
        1,
        "kubectl get events --field-selector reason=Preempted",
        "Preempted by pod",
        20,
    );
}
