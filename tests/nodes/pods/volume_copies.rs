//! Copies, moves and recoveries of local volumes. Node 1 keeps running, and the volumes are on the other two.

use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::apply_manifest;

/// Starts the Deployment `app` with the claim `data` on node2. Only node2 and node3 accept pods afterwards.
fn start_application(name: &str, annotations: &Value, pod_spec: &Value) -> TestCluster {
    let cluster = TestCluster::start(name, "--nodes 3 --no-workload");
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

fn query(cluster: &TestCluster, command: &str) -> Option<Value> {
    serde_json::from_str(&cluster.try_run(1, command).stdout).ok()
}

/// Returns the name of the pod.
fn wait_for_pod_on(cluster: &TestCluster, node: &str) -> String {
    cluster.wait_until(&format!("the only pod runs on {node}"), |cluster| {
        let pods = query(cluster, "kubectl get pods -l app=app -o json")?;
        let [pod] = &pods["items"].as_array()?[..] else { return None };
        let is_running =
            pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null();
        pod["metadata"]["name"]
            .as_str()
            .filter(|_| is_running && pod["spec"]["nodeName"] == node)
            .map(str::to_owned)
    })
}

fn wait_for_list(cluster: &TestCluster, description: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    cluster.wait_until(description, |cluster| {
        query(cluster, "kube-config volume ls --json").filter(&is_expected)
    })
}

/// Waits for a copy that has begun after this call.
fn wait_for_new_copy(cluster: &TestCluster, node: &str) {
    for _ in 0..2 {
        let started_at = std::time::Instant::now();
        wait_for_list(cluster, &format!("{node} has a new copy"), |list| {
            let copy = &list["volumes"][0]["copy"];
            copy["node"] == node
                && copy["ageSeconds"].as_u64().is_some_and(|age| age + 2 < started_at.elapsed().as_secs())
        });
    }
}

fn wait_for_node(cluster: &TestCluster, node: &str, status: &str) {
    let command = format!("kubectl get node {node} --no-headers");
    cluster.wait_for_output(1, &command, &format!(" {status} "), 120);
}

/// Returns how many transactions PostgreSQL and SQLite had when the pod started.
fn read_database_check(cluster: &TestCluster, node: &str) -> [u64; 2] {
    let pod = wait_for_pod_on(cluster, node);
    let log = cluster.wait_for_output(1, &format!("kubectl logs {pod}"), "checked: ", 240);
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

    cluster.run_node_actions(2, "--kill");
    wait_for_node(&cluster, "node2", "NotReady");
    assert!(cluster.expect_failure(1, "kube-config volume move data node3").contains("volume recover"));
    let output = cluster.run(1, "kube-config volume recover default/data");
    assert!(
        output.contains("is on node3, and is ") && output.contains("Recovered default/data on node3"),
        "{output}"
    );
    let first_counts = read_database_check(&cluster, "node3");
    assert!(first_counts.iter().all(|count| *count > 0), "{first_counts:?}");

    // The node that returns keeps its directory, and gets the copies.
    cluster.run_node_actions(2, "--start");
    wait_for_new_copy(&cluster, "node2");
    let list =
        wait_for_list(&cluster, "node2 has older data", |list| list["otherData"][0]["node"] == "node2");
    cluster.run(2, &format!("test -s {}/sqlite.db", list["otherData"][0]["path"].as_str().unwrap()));
    assert_eq!(list["otherData"][0]["warning"], "may have changes that the volume lacks");

    cluster.run(1, "kubectl annotate pvc data bramble.io/recover-after=20s");
    cluster.run_node_actions(3, "--kill");
    let second_counts = read_database_check(&cluster, "node2");
    assert!(second_counts[0] > first_counts[0] && second_counts[1] > first_counts[1], "{second_counts:?}");
    cluster.wait_for_output(
        1,
        "kubectl describe pvc data",
        "Recovered the volume from its copy on node2",
        30,
    );
    let table = cluster.run(1, "kube-config volume ls");
    assert!(table.contains("until you delete it") && table.contains("/.replaced/pvc-"), "{table}");

    // The only copy has become the volume, but node3 returns with its directory.
    cluster.run(1, "kubectl annotate pvc data bramble.io/recover-after- bramble.io/copy-interval-");
    cluster.run_node_actions(3, "--start");
    wait_for_node(&cluster, "node3", "Ready");
    cluster.run_node_actions(2, "--kill");
    wait_for_node(&cluster, "node2", "NotReady");
    assert!(cluster.run(1, "kube-config volume recover data").contains("Returning default/data to node3"));
    assert!(read_database_check(&cluster, "node3")[0] >= second_counts[0]);
}

/// The pod writes until it is killed at the end of its grace period, which makes time for a power cut.
#[test]
fn moves_lose_nothing_and_survive_power_cuts() {
    let script = "i=$(tail -n1 /data/count); trap 'echo ended >>/data/ends' TERM; \
        while :; do i=$((i+1)); echo $i >>/data/count; sleep 0.1; done";
    let cluster = start_application("volume-moves", &json!({}), &pod_spec(&json!(["sh", "-c", script]), 20));
    let assert_complete = |node: &str, ends: usize| {
        let pod = wait_for_pod_on(&cluster, node);
        let text = cluster.wait_for_output(
            1,
            &format!("kubectl exec {pod} -- cat /data/count /data/ends"),
            "ended",
            60,
        );
        let (numbers, words): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| *line != "ended");
        assert!(numbers.iter().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{text}");
        assert_eq!(words.len(), ends);
    };
    let begin_move = |node: &str| {
        cluster.run(
            1,
            &format!(
                "(kube-config volume move data {node}; echo \"exit code $?\") >move.log 2>&1 </dev/null &"
            ),
        );
        cluster.wait_for_output(1, "cat move.log", "Stopping the pods", 120);
    };
    assert!(cluster.expect_failure(1, "kube-config volume move data node9").contains("node9 does not exist"));
    assert!(
        cluster
            .expect_failure(1, "kube-config volume move other node3")
            .contains("default/other does not exist")
    );
    let metrics = "kubectl get --raw /api/v1/nodes/node2/proxy/metrics";
    cluster.wait_for_output(
        1,
        metrics,
        r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="data"}"#,
        60,
    );

    assert!(cluster.expect_failure(1, "kube-config volume move data node1").contains("which has the taint"));

    begin_move("node3");
    cluster.run_node_actions(3, "--kill");
    let log = cluster.wait_for_output(1, "cat move.log", "exit code", 180);
    assert!(log.contains("default/data stays on node2") && log.contains("exit code 1"), "{log}");
    assert_complete("node2", 1);
    cluster.run_node_actions(3, "--start");
    wait_for_node(&cluster, "node3", "Ready");

    cluster.run(1, "kubectl annotate pvc data bramble.io/copy-interval=5");
    cluster.wait_for_output(1, "kubectl describe pvc data", "must be a duration", 30);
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
        list["volumes"] == json!([]) && list["otherData"] == json!([]) && list["silentNodes"] == json!([])
    });
}
