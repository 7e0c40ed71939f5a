//! The master of two nodes dies, and the worker continues with its copies.

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use tests::TestCluster;

use super::pod_spec;

const VOLUMES: &str = "/var/lib/bramble/volumes";
/// Prints the names, types, owners, modes, times, links and content of the files in the current directory.
const LIST_FILES: &str = "find . -printf '%p %y %U:%G %m %T@ %l\\n' | sort; find . -type f -printf '%p %n ' -exec sha256sum {} \\; | sort";

fn claim(name: &str, annotations: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "annotations": annotations},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

/// Each start of its pod adds the name of its node to the file `starts`.
fn deployment(name: &str) -> Value {
    let mut spec = pod_spec(&json!(["sh", "-c", "echo $NODE >>/data/starts; exec sleep 100000"]), 0);
    spec["volumes"][0]["persistentVolumeClaim"]["claimName"] = json!(name);
    spec["containers"][0]["env"] =
        json!([{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]);
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
        "selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": spec}}})
}

fn apply(cluster: &TestCluster, objects: &[Value]) {
    let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
    cluster.run(2, &format!("kubectl apply -f - <<'END'\n{list}\nEND"));
}

fn wait_for_starts(cluster: &TestCluster, name: &str, expected: &str) {
    cluster.wait_for_stdout(2, &format!("kubectl exec deployment/{name} -- cat /data/starts"), expected);
}

fn export_and_list(claim: &str) -> String {
    format!(
        "cd $(mktemp -d) && kube-config volume export {claim} - | tar --numeric-owner -x && {{ {LIST_FILES}; }}"
    )
}

fn wait_for_exported_starts(cluster: &TestCluster, node: usize, claim: &str, expected: &str) {
    cluster.wait_for_stdout(
        node,
        &format!("kube-config volume export {claim} - | tar -xO ./starts"),
        expected,
    );
}

#[test]
fn worker_continues_with_its_copies_after_the_master_has_died() {
    let cluster = TestCluster::start("volume-takeover", "--nodes 2");
    cluster.wait_for_ready_nodes(1, 2);
    cluster.wait_for_success(2, "kube-config kubeconfig");
    cluster.run(2, "kube-config backup empty.backup && kubectl cordon node2");
    let copied = json!({"bramble.io/copy-interval": "5s"});
    let automatic = json!({"bramble.io/copy-interval": "5s", "bramble.io/recover-after": "5s"});
    apply(
        &cluster,
        &[claim("app", &copied), deployment("app"), claim("auto", &automatic), deployment("auto")],
    );
    ["app", "auto"].into_iter().for_each(|name| wait_for_starts(&cluster, name, "node1\n"));
    cluster.run(2, "kubectl uncordon node2 && kubectl cordon node1");
    apply(&cluster, &[claim("own", &copied), deployment("own")]);
    wait_for_starts(&cluster, "own", "node2\n");
    cluster.run(2, "kubectl uncordon node1");
    let volume = cluster.run(2, "kubectl get pvc app -o jsonpath={.spec.volumeName}");
    let files = cluster.run(
        1,
        &format!(
            "cd {VOLUMES}/{volume} && mkdir -m 750 a && echo photo >a/photo && chown 70:71 a/photo && ln a/photo link && \
             ln -s /etc/passwd symlink && truncate -s 9M sparse && {{ {LIST_FILES}; }}"
        ),
    );
    cluster.wait_for_stdout(2, &export_and_list("app"), &files);
    wait_for_exported_starts(&cluster, 2, "auto", "node1\n");
    wait_for_exported_starts(&cluster, 1, "own", "node2\n");

    cluster.run_node_actions(1, "--kill");
    let output = cluster.try_run(2, "kube-config volume ls");
    let has_row = |claim, data| output.stdout.lines().any(|row| row.starts_with(claim) && row.contains(data));
    assert!(
        has_row("default/app ", "copy from node1, ") && has_row("default/own ", "directory"),
        "{output:?}"
    );
    for error in [output.stderr, cluster.expect_failure(2, "kube-config volume recover --yes app")] {
        assert!(error.contains("enable-master --from-copy") && error.contains("volume export"), "{error}");
    }
    assert_eq!((output.code, cluster.run(2, &export_and_list("default/app"))), (1, files.clone()));
    let document: Value =
        serde_json::from_str(&cluster.try_run(2, "kube-config volume ls --json").stdout).unwrap();
    assert!(
        document["error"].is_string() && document["messages"].to_string().contains("default/app"),
        "{document}"
    );
    let document: Value =
        serde_json::from_str(&cluster.run(2, r#"kube-config volume export app "a:b's app.tar" --json"#))
            .unwrap();
    let (_, unpack) = document["messages"][0].as_str().and_then(|line| line.split_once("with: ")).unwrap();
    assert_eq!(cluster.run(2, &format!("{unpack} && cd a:b*.files && {{ {LIST_FILES}; }}")), files);

    cluster.run(2, "kube-config enable-master --from-copy --yes");
    cluster.run(2, "kube-config volume recover --yes app");
    ["app", "auto"].into_iter().for_each(|name| wait_for_starts(&cluster, name, "node1\nnode2\n"));
    // Node 1 could have recovered this volume while node 2 was cut off.
    let command = "kube-config volume recover default/own --from node2";
    cluster.wait_for_volumes(2, "the command for the own volume is named", |list| {
        list.volumes
            .iter()
            .any(|volume| volume.problem.as_ref().is_some_and(|problem| problem.contains(command)))
    });
    cluster.run(2, &format!("{command} --yes && kubectl delete pod -l app=own"));
    wait_for_starts(&cluster, "own", "node2\nnode2\n");

    // The master returns, keeps its directory, and gets the copies.
    cluster.run_node_actions(1, "--start");
    ["app", "auto"]
        .into_iter()
        .for_each(|name| wait_for_exported_starts(&cluster, 1, name, "node1\nnode2\n"));
    wait_for_exported_starts(&cluster, 1, "own", "node2\nnode2\n");
    assert_eq!(cluster.run(1, &format!("cat {VOLUMES}/{volume}/a/photo")), "photo\n");
    wait_for_starts(&cluster, "app", "node1\nnode2\n");

    check_copies_outlive_their_claims(&cluster, &volume);
}

/// Node 1 has the copies of all three volumes, and a restored state lacks their claims.
fn check_copies_outlive_their_claims(cluster: &TestCluster, volume: &str) {
    let output = cluster.run(2, "kube-config disable-node --yes --force --skip-drain");
    assert!(output.contains("volumes stay on this node's disk"), "{output}");
    assert!(cluster.try_run(2, "kube-config volume ls").stdout.contains("default/own "));
    cluster.run(2, "kube-config restore --force --yes empty.backup");
    cluster.wait_for_replica(1, 2);
    let command = format!("kube-config volume recover default/app --copy-of {volume}");
    cluster.wait_for_volumes(2, "the copy is offered", |list| {
        list.other_data.iter().any(|data| data.commands.contains(&command))
    });
    assert!(cluster.run(2, "kube-config volume ls").contains("default/app (gone)"));
    let error = cluster.expect_failure(2, "kube-config volume recover --yes app");
    assert!(error.contains(&command), "{error}");
    // Node 2 keeps the directory, which may be newer.
    let (error, command) = (cluster.expect_failure(2, &command), format!("{command} --from node1"));
    assert!(error.contains(&command), "{error}");
    assert!(cluster.expect_failure(2, &command).contains("create it first"));

    // One new claim has no volume yet, and the other has a pod on the node of the copy.
    cluster.wait_for_ready_nodes(2, 2);
    cluster.run(2, "kubectl cordon node2");
    apply(cluster, &[claim("app", &json!({})), deployment("app"), claim("pending", &json!({}))]);
    wait_for_starts(cluster, "app", "node1\n");
    cluster.run(
        1,
        &format!("grep -rl ^photo {VOLUMES}/.copies/{volume}/objects >object && printf P 1<>$(cat object)"),
    );
    let error =
        cluster.expect_failure(1, "echo earlier >app.tar && kube-config volume export --yes app app.tar");
    assert!(error.contains("damaged: \"a/photo\"") && error.contains("damaged: \"link\""), "{error}");
    cluster.run(
        1,
        "grep -x earlier app.tar && tar -tf app.tar.incomplete ./starts && printf p 1<>$(cat object)",
    );
    let (error, command) = (cluster.expect_failure(2, &command), format!("{command} --force"));
    assert!(error.contains(&command), "{error}");
    cluster.run(2, &format!("{command} --yes"));
    wait_for_starts(cluster, "app", "node1\nnode2\nnode1\n");
    assert_eq!(cluster.run(1, &format!("cat {VOLUMES}/.replaced/*/starts")), "node1\n");
    cluster.run(2, "kube-config volume recover pending --copy-of default/auto --from node1");
    apply(cluster, &[deployment("pending")]);
    wait_for_starts(cluster, "pending", "node1\nnode2\nnode1\n");

    // The pod of a third claim runs on another node than the copy.
    cluster.run(2, "kubectl uncordon node2 && kubectl cordon node1");
    apply(cluster, &[claim("own", &json!({})), deployment("own")]);
    wait_for_starts(cluster, "own", "node2\n");
    cluster.run(2, "kubectl uncordon node1");
    cluster.api::<Node>().through_node(2).wait_for("node1", "has no taint", |node| {
        node.spec.iter().all(|spec| spec.taints.iter().all(Vec::is_empty))
    });
    cluster.run(2, "kube-config volume recover --yes own --copy-of own --from node1 --force");
    wait_for_starts(cluster, "own", "node2\nnode2\nnode1\n");
}
