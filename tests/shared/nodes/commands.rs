//! The output of `kube-config`: JSON documents, and a reader that has closed its pipe.

use serde_json::Value;
use tests::TestCluster;

fn run_json(cluster: &TestCluster, node: usize, command: &str) -> Value {
    let output = cluster.run(node, command);
    serde_json::from_str(&output).unwrap_or_else(|error| panic!("{command}: {error}: {output}"))
}

#[test]
fn results_and_errors_are_json_documents() {
    let cluster = TestCluster::shared("json-output", "");
    let info = run_json(&cluster, 1, "kube-config info --json");
    assert!(info["role"] == "master" && info["node"] == "node1", "{info}");
    // The pod joins the problem of its claim only if nodes may read the names of its claims.
    let claim = r#"{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
        "storageClassName": "missing", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}"#;
    cluster.run(1, &format!("echo '{claim}' | kubectl apply -f -"));
    let volumes = r#"{"spec": {"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "data"}}]}}"#;
    cluster.run(1, &format!("kubectl run waiting --image=busybox --overrides='{volumes}'"));
    cluster.wait_for_success(2, "kube-config info --json | grep json-output/data/Unbound");
    cluster.wait_for_success(2, "kube-config info | grep 'Affects json-output/data, json-output/waiting'");
    cluster.run(2, "kube-config healthy");
    // Only the leader creates tokens.
    let token = run_json(&cluster, cluster.wait_for_leader(1), "kube-config --json token");
    assert!(token["token"].as_str().is_some_and(|token| token.contains('.')), "{token}");
    let kubeconfig = run_json(&cluster, 1, "kube-config kubeconfig --print --json");
    assert!(
        kubeconfig["kubeconfig"].as_str().is_some_and(|text| text.starts_with("apiVersion: v1")),
        "{kubeconfig}"
    );
    cluster.run(1, "kube-config backup $PWD/backup");
    let backup = run_json(&cluster, 1, "kube-config restore --check --json $PWD/backup");
    assert!(backup["revision"].as_u64().is_some_and(|revision| revision > 0), "{backup}");

    for (command, code, text) in [
        ("kube-config enable-master --json", 1, "already"),
        ("kube-config enable-worker no/where --json", 2, "no/where"),
        ("kube-config --socket /run/none token --json", 1, "/run/none"),
    ] {
        let output = cluster.try_run(1, command);
        assert_eq!(output.code, code, "{command}");
        let document: Value = serde_json::from_str(&output.stdout).expect(command);
        assert!(
            document["error"].as_str().is_some_and(|error| error.contains(text)),
            "{command}: {document}"
        );
    }
}

#[test]
fn closed_output_is_no_error() {
    let cluster = TestCluster::shared("closed-output", "");
    for command in ["kube-config info", "kube-config --help", "kube-config check --json"] {
        let script = format!("{command} 2>errors | true; echo ${{PIPESTATUS[0]}}; cat errors");
        let output = cluster.run(1, &format!("bash -c '{script}'"));
        assert!(output == "0\n" || (command.contains("check") && output == "1\n"), "{command}: {output}");
    }
}
