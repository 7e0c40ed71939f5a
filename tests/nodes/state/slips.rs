//! The owner makes a mistake, and follows the printed remedy.

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use serde_json::json;
use tests::pods::apply_manifest;
use tests::{TestCluster, in_terminal};

use crate::pods::volume_copies::pod_spec;

fn start_database(cluster: &TestCluster) {
    let mut spec = pod_spec(&json!(["sleep", "9999"]), 1);
    spec["volumes"] = json!([]);
    let set = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"}, "spec": {
        "selector": {"matchLabels": {"app": "db"}}, "template": {"metadata": {"labels": {"app": "db"}}, "spec": spec},
        "volumeClaimTemplates": [{"metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}}]}});
    apply_manifest(cluster, &set.to_string());
    cluster.wait_for_success(1, "kubectl exec db-0 -- touch /data/rows");
}

fn list_database_files(cluster: &TestCluster) -> String {
    cluster.wait_for_success(1, "kubectl exec db-0 -- ls /data")
}

#[test]
#[ignore = "slow: hack/test --release"]
fn drains_and_moves_do_not_complete_the_deletion_of_a_claim() {
    let cluster = &TestCluster::start("forgotten", "--nodes 2");
    cluster.run(1, "kubectl cordon node1");
    start_database(cluster);
    cluster.run(1, "kubectl delete pvc data-db-0 --wait=false");
    cluster.run(1, "kubectl drain node2 && kubectl uncordon node1 node2");
    assert_eq!(list_database_files(cluster), "rows\n");
    cluster.run(2, "kube-config disable-node --yes --move-volumes");
    assert_eq!(list_database_files(cluster), "rows\n");

    let remedy = cluster.wait_until("the deletion is a problem", |cluster| {
        let info = cluster.try_run(1, "kube-config info").stdout;
        info.split('`').find(|text| text.starts_with("kubectl patch pv")).map(str::to_owned)
    });
    cluster.run(1, &format!("{remedy} && kubectl delete pod db-0"));
    let claims = cluster.api::<PersistentVolumeClaim>();
    claims.wait_for("data-db-0", "is created again", |claim| claim.metadata.deletion_timestamp.is_none());
    assert_eq!(list_database_files(cluster), "rows\n");

    cluster.run(1, "kubectl delete pvc data-db-0 --wait=false && kubectl delete pod db-0");
    assert_eq!(list_database_files(cluster), "");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn cluster_returns_after_its_last_node_was_disabled_and_renamed() {
    let cluster = &TestCluster::start("last-node", "--nodes 1");
    start_database(cluster);
    let refusal = cluster.try_run(1, &in_terminal("kube-config disable-node", "no"));
    assert!(refusal.code != 0 && refusal.stdout.contains("the cluster ends"), "{refusal:?}");
    // A state that cannot be saved is not deleted.
    cluster.expect_failure(1, "touch /var/lib/bramble/ended-clusters && kube-config disable-node --yes");
    cluster.run(1, "rm /var/lib/bramble/ended-clusters");
    for name in ["node1", "attic"] {
        let output =
            cluster.run(1, &format!("kubectl create configmap {name} && kube-config disable-node --yes"));
        let way_back = output.lines().find(|line| line.contains("kube-config restore")).expect(&output);
        if name == "attic" {
            // The owner tries a new cluster first.
            cluster.run(1, "kube-config enable-master && kube-config disable-node --yes");
            cluster.run(1, "sed -i '1i node_name = \"attic\"' /etc/bramble/config.toml");
            cluster.run_node_actions(1, "--restart-agent");
            cluster.wait_for_agent(1, "has its new name", |info| info.node == name);
        }
        cluster.run(1, &format!("{way_back} && kubectl get configmap {name}"));
        assert_eq!(list_database_files(cluster), "rows\n");
        assert_eq!(cluster.api::<Node>().list().len(), 1);
    }
}
