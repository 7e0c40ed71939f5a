//! Copies, moves and recoveries of local volumes. Node 1 keeps running, and the volumes are on the other two.

use std::process::Stdio;
use std::time::Instant;

use agent_socket::{VolumeList, VolumeRequest};
use api_client::node::is_node_ready;
use api_client::pod::{assigned_node, is_pod_active, is_pod_ready};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::{CommandOutput, TestCluster};

/// Starts the Deployment `app` with the claim `data` on node2. Only node2 and node3 accept pods afterwards.
fn start_application(name: &str, annotations: &Value, pod_spec: &Value) -> TestCluster {
    let cluster = TestCluster::start(name, "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl cordon node1 node3");
    let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": {
            "selector": {"matchLabels": {"app": "app"}},
            "template": {"metadata": {"labels": {"app": "app"}}, "spec": pod_spec}}}]});
    apply_manifest(&cluster, &objects.to_string());
    wait_for_pod_on(&cluster, "node2");
    cluster.run(1, "kubectl uncordon node3");
    cluster
}

fn pod_spec(command: &Value, grace_seconds: u32) -> Value {
    let container = json!({"name": "main", "image": "busybox", "command": command,
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    json!({"terminationGracePeriodSeconds": grace_seconds, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]})
}

/// Returns the name of the pod.
fn wait_for_pod_on(cluster: &TestCluster, node: &str) -> String {
    let pods = cluster.api::<Pod>().with_labels("app=app");
    let mut pods = pods.wait_for_list(&format!("the only pod runs on {node}"), |pods| {
        matches!(pods, [pod] if is_pod_ready(pod) && is_pod_active(pod) && assigned_node(pod) == Some(node))
    });
    pods.remove(0).metadata.name.expect("a name")
}

fn list_volumes(cluster: &TestCluster) -> Result<VolumeList, String> {
    cluster.call_agent(1, "/volumes", &VolumeRequest::List)
}

fn wait_for_list(cluster: &TestCluster, condition: &str, is_met: impl Fn(&VolumeList) -> bool) {
    cluster.wait_until_ok(condition, |cluster| {
        let list = list_volumes(cluster)?;
        is_met(&list).then_some(()).ok_or_else(|| format!("{list:#?}"))
    });
}

/// Waits for a copy that has begun after this call, which is the second one that ends after it.
fn wait_for_new_copy(cluster: &TestCluster, node: &str) {
    for _ in 0..2 {
        let started_at = Instant::now();
        cluster.wait_until_ok(&format!("{node} has a new copy"), |cluster| {
            // The clock is read first, so a slow response cannot make an old copy look new.
            let waited_seconds = started_at.elapsed().as_secs();
            let list = list_volumes(cluster)?;
            let copy = list.volumes.first().and_then(|volume| volume.copy.as_ref());
            let age = copy.filter(|copy| copy.node == node).and_then(|copy| copy.age_seconds);
            age.filter(|age| *age < waited_seconds).ok_or_else(|| format!("{list:#?}"))
        });
    }
}

/// Switches a node on, and waits until it can take pods and volumes.
fn start_node(cluster: &TestCluster, node: usize) {
    cluster.run_node_actions(node, "--start");
    cluster.wait_for_healthy_agent(node);
    cluster.api::<Node>().wait_for(&format!("node{node}"), "is ready and has no taint", |node| {
        is_node_ready(node) && node.spec.iter().all(|spec| spec.taints.iter().all(Vec::is_empty))
    });
}

/// Cuts the power of a node, and waits until the cluster has noticed that.
fn kill_node(cluster: &TestCluster, node: usize) {
    cluster.run_node_actions(node, "--kill");
    cluster.wait_for_not_ready_node(1, node);
}

/// Returns how many transactions PostgreSQL and SQLite had when the pod started.
fn read_database_check(cluster: &TestCluster, node: &str) -> [u64; 2] {
    let pod = wait_for_pod_on(cluster, node);
    let log = cluster.wait_for_log_line(&pod, "both databases have new transactions");
    let counts = log.split_once("checked: t ok 0, transactions: ").and_then(|(_, rest)| rest.lines().next());
    let counts = counts.and_then(|counts| counts.split_once(", changed accounts: "));
    let (transactions, accounts) = counts.unwrap_or_else(|| panic!("a database is not consistent: {log}"));
    [transactions, accounts].map(|count| count.parse().expect("a number"))
}

#[test]
fn databases_continue_from_copies_after_power_cuts() {
    let script = tests::repository_root().join("tests/plugins/databases.py").canonicalize().unwrap();
    let mut spec = pod_spec(&json!(["/usr/bin/python3", "/databases.py"]), 1);
    spec["securityContext"] = json!({"runAsUser": 65534, "runAsGroup": 65534});
    for (name, host_path, path) in [
        ("usr", "/usr", "/usr"),
        ("users", "/etc/passwd", "/etc/passwd"),
        ("script", script.to_str().unwrap(), "/databases.py"),
    ] {
        spec["volumes"].as_array_mut().unwrap().push(json!({"name": name, "hostPath": {"path": host_path}}));
        let mount = json!({"name": name, "mountPath": path, "readOnly": true});
        spec["containers"][0]["volumeMounts"].as_array_mut().unwrap().push(mount);
    }
    let cluster = start_application("volume-copies", &json!({"bramble.io/copy-interval": "5s"}), &spec);
    assert_eq!(read_database_check(&cluster, "node2"), [0, 0]);
    wait_for_new_copy(&cluster, "node3");
    assert!(
        cluster.expect_failure(1, "kube-config volume recover data").contains("node2 still has the volume")
    );

    kill_node(&cluster, 2);
    assert!(cluster.expect_failure(1, "kube-config volume move data node3").contains("volume recover"));
    let output = cluster.run(1, "kube-config volume recover default/data");
    assert!(
        output.contains("is on node3, and is ") && output.contains("Recovered default/data on node3"),
        "{output}"
    );
    let first_counts = read_database_check(&cluster, "node3");
    assert!(first_counts.iter().all(|count| *count > 0), "{first_counts:?}");

    // The node that returns keeps its directory, and gets the copies.
    start_node(&cluster, 2);
    wait_for_new_copy(&cluster, "node2");
    wait_for_list(&cluster, "node2 has older data", |list| !list.other_data.is_empty());
    let list: Value = serde_json::from_str(&cluster.run(1, "kube-config volume ls --json")).unwrap();
    assert_eq!(list["volumes"][0]["copy"]["node"], "node2");
    assert_eq!(list["otherData"][0]["node"], "node2");
    cluster.run(2, &format!("test -s {}/sqlite.db", list["otherData"][0]["path"].as_str().unwrap()));
    assert_eq!(list["otherData"][0]["warning"], "may have changes that the volume lacks");

    cluster.run(1, "kubectl annotate pvc data bramble.io/recover-after=5s");
    cluster.run_node_actions(3, "--kill");
    let second_counts = read_database_check(&cluster, "node2");
    assert!(second_counts[0] > first_counts[0] && second_counts[1] > first_counts[1], "{second_counts:?}");
    cluster.wait_for_event_message("data", "VolumeRecovered", |message| {
        message.starts_with("Recovered the volume from its copy on node2")
    });
    let table = cluster.run(1, "kube-config volume ls");
    assert!(table.contains("until you delete it") && table.contains("/.replaced/pvc-"), "{table}");

    // The only copy has become the volume, but node3 returns with its directory.
    cluster.run(1, "kubectl annotate pvc data bramble.io/recover-after- bramble.io/copy-interval-");
    start_node(&cluster, 3);
    kill_node(&cluster, 2);
    assert!(cluster.run(1, "kube-config volume recover data").contains("Returning default/data to node3"));
    assert!(read_database_check(&cluster, "node3")[0] >= second_counts[0]);
}

/// Counts in the volume. After SIGTERM it continues while the volume has the file `hold`.
const COUNTER: &str = "i=$(tail -n1 /data/count); trap 'echo ended >>/data/ends; is_ending=1' TERM; touch /started; \
    while [ -z \"$is_ending\" ] || [ -e /data/hold ]; do i=$((i+1)); echo $i >>/data/count; sleep 0.1; done";

/// Cuts the power of node3 while a move to it waits for the end of the pod. Returns the result of the command.
fn interrupt_move(cluster: &TestCluster) -> CommandOutput {
    let pod = wait_for_pod_on(cluster, "node2");
    cluster.run(1, &format!("kubectl exec {pod} -- touch /data/hold"));
    let line = format!("hack/node --name {} 1 kube-config volume move data node3", cluster.cluster_name());
    let command = cluster.host_command(&line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let command = command.expect("bash starts");
    cluster.api::<Pod>().wait_for(&pod, "is being stopped", |pod| pod.metadata.deletion_timestamp.is_some());
    cluster.run_node_actions(3, "--kill");
    cluster.run(2, "rm /var/lib/bramble/volumes/pvc-*/hold");
    command.wait_with_output().expect("the command ends").into()
}

#[test]
fn moves_lose_nothing_and_survive_power_cuts() {
    let mut spec = pod_spec(&json!(["sh", "-c", COUNTER]), 600);
    // The shell ignores SIGTERM until it has set its trap.
    spec["containers"][0]["startupProbe"] = json!({"exec": {"command": ["test", "-e", "/started"]},
        "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 180});
    let cluster = start_application("volume-moves", &json!({}), &spec);
    let assert_complete = |node: &str, ends: usize| {
        let pod = wait_for_pod_on(&cluster, node);
        let text = cluster.run(1, &format!("kubectl exec {pod} -- cat /data/count /data/ends"));
        let (numbers, words): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| *line != "ended");
        assert!(numbers.iter().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{text}");
        assert_eq!(words.len(), ends);
    };
    assert!(cluster.expect_failure(1, "kube-config volume move data node9").contains("node9 does not exist"));
    assert!(
        cluster
            .expect_failure(1, "kube-config volume move other node3")
            .contains("default/other does not exist")
    );
    let metric = r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="data"} "#;
    cluster.wait_until_ok("the kubelet has measured the volume", |cluster| {
        let metrics = cluster.get_from_api(1, "/api/v1/nodes/node2/proxy/metrics")?;
        metrics.lines().any(|line| line.starts_with(metric)).then_some(()).ok_or(metrics)
    });

    assert!(cluster.expect_failure(1, "kube-config volume move data node1").contains("which has the taint"));

    let output = interrupt_move(&cluster);
    assert!(output.code == 1 && output.stderr.contains("default/data stays on node2"), "{output:?}");
    assert_complete("node2", 1);
    cluster.wait_for_not_ready_node(1, 3);
    start_node(&cluster, 3);

    cluster.run(1, "kubectl annotate pvc data bramble.io/copy-interval=5");
    cluster
        .wait_for_event_message("data", "VolumeCopyFailed", |message| message.contains("must be a duration"));
    cluster.run(1, "kubectl annotate --overwrite pvc data bramble.io/copy-interval=5s");
    assert!(cluster.run(1, "kube-config volume move data node3").contains("Moved default/data to node3"));
    assert_complete("node3", 2);
    cluster.run(2, "! ls -d /var/lib/bramble/volumes/pvc-*");
    wait_for_new_copy(&cluster, "node2");

    cluster.run(1, "kubectl uncordon node1");
    let output = cluster.run(3, "kube-config disable-node --move-volumes");
    assert!(output.contains("Moved default/data to node2"), "{output}");
    assert_complete("node2", 3);
    wait_for_new_copy(&cluster, "node1");

    cluster.run(
        1,
        "kubectl delete deployment app && kubectl delete pods --all --now && kubectl delete pvc data",
    );
    wait_for_list(&cluster, "the volume and its copy are deleted", |list| {
        list.volumes.is_empty() && list.other_data.is_empty() && list.silent_nodes.is_empty()
    });
}
