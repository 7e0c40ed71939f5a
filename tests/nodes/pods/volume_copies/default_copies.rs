//! Databases in a cluster whose owner has set nothing.

use std::time::Instant;

use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::apply_manifest;

use super::{application_manifest, database_pod_spec, script_pod_spec};

/// The Deployments, each with the line that it prints if its databases are intact. `app` has PostgreSQL and SQLite.
const CHECKS: [(&str, &str); 2] =
    [("app", "checked: t ok 0, transactions: "), ("mariadb", "checked: ['OK', 'OK'] 0, transactions: ")];

/// The data and the log are in two claims, which fit together only if they are copied at one instant.
fn mariadb_manifest() -> Value {
    let mut spec = script_pod_spec("mariadb.py");
    spec["volumes"][0]["persistentVolumeClaim"]["claimName"] = json!("tables");
    spec["volumes"]
        .as_array_mut()
        .expect("a list")
        .push(json!({"name": "log", "persistentVolumeClaim": {"claimName": "log"}}));
    spec["containers"][0]["volumeMounts"]
        .as_array_mut()
        .expect("a list")
        .push(json!({"name": "log", "mountPath": "/log"}));
    let claim = |name| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
    };
    json!({"apiVersion": "v1", "kind": "List", "items": [claim("tables"), claim("log"),
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "mariadb"}, "spec": {
            "selector": {"matchLabels": {"app": "mariadb"}},
            "template": {"metadata": {"labels": {"app": "mariadb"}}, "spec": spec}}}]})
}

/// Returns how many transactions each application had when its pod started.
fn read_checks(cluster: &TestCluster, node: usize) -> [u64; 2] {
    CHECKS.map(|(name, line)| {
        cluster.wait_until_ok(&format!("the databases of {name} are intact"), |cluster| {
            let output = cluster.try_run(node, &format!("kubectl logs -l app={name} --tail=1000"));
            let count = output
                .stdout
                .split_once(line)
                .and_then(|(_, rest)| rest.split([',', '\n']).next()?.parse().ok());
            count.ok_or_else(|| format!("{output:?}"))
        })
    })
}

/// Waits for copies that have ended at least five seconds after this call, while the databases write.
fn wait_for_new_copies(cluster: &TestCluster, node: usize, lost_node: &str) {
    let started_at = Instant::now();
    cluster.wait_until_ok("each volume is on the node, and has a new copy", |cluster| {
        let (waited_seconds, list) = (started_at.elapsed().as_secs(), cluster.list_volumes(node)?);
        let is_new = |age: Option<u64>| age.is_some_and(|age| age + 5 < waited_seconds);
        let has_copies = list.volumes.iter().all(|volume| {
            volume.node == lost_node && volume.copy.as_ref().is_some_and(|copy| is_new(copy.age_seconds))
        });
        has_copies.then_some(()).ok_or_else(|| format!("{list:#?}"))
    });
}

#[test]
#[ignore = "slow: hack/test --release"]
fn databases_survive_the_loss_of_each_node_without_any_setting() {
    let cluster = &TestCluster::start("default-copies", "--nodes 3 --disk 2G");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl cordon node1 node3");
    apply_manifest(cluster, &application_manifest(&json!({}), &database_pod_spec()).to_string());
    apply_manifest(cluster, &mariadb_manifest().to_string());
    cluster.run(
        1,
        "kubectl wait --for condition=Available --timeout 180s deployment --all && kubectl uncordon node3",
    );
    cluster.wait_for_stdout(1, "kubectl get pv -o yaml | grep -c 'copy-node: node3'", "3\n");
    cluster.run(1, "kubectl uncordon node1");
    let mut counts = read_checks(cluster, 1);
    // The copies are on the next node, so each loss hits all volumes.
    for (lost, other) in [(2, 1), (3, 1), (1, 2)] {
        if other != 1 {
            cluster.copy_kubeconfig_to(other);
        }
        wait_for_new_copies(cluster, other, &format!("node{lost}"));
        cluster.run_node_actions(lost, "--kill --wipe --start");
        cluster.wait_for_agent_without_role(lost);
        cluster.wait_for_not_ready_node(other, lost);
        for claim in ["data", "tables", "log"] {
            cluster.run(other, &format!("kube-config volume recover {claim} --yes"));
        }
        cluster.run(lost, &format!("kube-config enable-worker {}", cluster.node_address(other)));
        cluster.wait_for_ready_nodes(other, 3);
        cluster.wait_for_three_voters(other);
        let new_counts = read_checks(cluster, other);
        assert!(new_counts[0] > counts[0] && new_counts[1] > counts[1], "{new_counts:?} after {counts:?}");
        counts = new_counts;
    }
}
