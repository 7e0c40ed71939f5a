//! Damaged keys, certificates and other files of nodes.

use k8s_openapi::api::core::v1::Secret;
use tests::TestCluster;
use tests::pods::{assert_container_kept_running, start_sleeping_pod};

use super::wait_for_recovery;

const FILES: &str = "node.json kubeconfig pki/ca.crt pki/node.crt pki/node.key pki/kubelet.crt pki/storage-keys.json images/images.json";
const CREATE_SECRET: &str = "kubectl create secret generic db --from-literal=password=horse";
/// Changes the first byte of a storage key in the file that follows, which remains valid JSON.
const DAMAGE_STORAGE_KEY: &str =
    r#"sed -i -z -E 's/("secret": ?\[\s*)0,/\11,/; t; s/("secret": ?\[\s*)[0-9]+/\10/'"#;

#[test]
#[ignore = "slow: hack/test --release"]
fn damaged_files_are_repaired_and_a_node_without_keys_does_not_lead() {
    let cluster = &TestCluster::start("damaged-files", "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.run(1, CREATE_SECRET);
    check_leader_with_damaged_key(cluster);
    let steady = start_sleeping_pod(cluster, "steady", 1);
    check_repair_from_second_copies(cluster);
    check_node_with_lost_identity_joins_again(cluster);
    assert_container_kept_running(cluster, 1, &steady);
}

#[track_caller]
fn wait_for_readable_secret(cluster: &TestCluster) {
    assert_eq!(cluster.api::<Secret>().get("db").data.unwrap_or_default()["password"].0, b"horse");
}

/// Runs a script in the data directory of a node that is off.
fn change_disk(cluster: &TestCluster, node: usize, script: &str) {
    let directory = cluster.host_directory().join(format!("n{node}/disk/var/lib/bramble"));
    let output = cluster.run_on_host(&format!("set -e; cd {}; {script}", directory.display()));
    assert_eq!(output.code, 0, "{script}: {}", output.stderr);
}

/// Damages the key in a data directory that has no copies, like one of an earlier version.
fn damage_only_storage_key(cluster: &TestCluster, node: usize) {
    change_disk(
        cluster,
        node,
        &format!("rm -rf copies pki/second-copies pki/*.new; {DAMAGE_STORAGE_KEY} pki/storage-keys.json"),
    );
}

fn check_leader_with_damaged_key(cluster: &TestCluster) {
    let read_keys = "cat /var/lib/bramble/pki/storage-keys.json";
    let keys = cluster.run(1, read_keys);
    // Node 2 misses a write, so only node 1 can win the election between these two.
    cluster.run_node_actions(2, "--kill");
    // Node 2 may have been the leader.
    cluster.wait_for_success(1, "kubectl create configmap missed-$$");
    for node in [3, 1] {
        cluster.run_node_actions(node, "--kill");
    }
    damage_only_storage_key(cluster, 1);
    for node in [1, 2] {
        cluster.run_node_actions(node, "--start");
    }
    wait_for_readable_secret(cluster);
    cluster.wait_for_stdout(1, read_keys, &keys);
    wait_for_recovery(cluster, 1, "storage-keys.json: replaced after damage");
    let log = std::fs::read_to_string(cluster.host_directory().join("n1.log")).expect("the agent's log");
    assert!(log.contains("transferring leadership, because this node cannot decrypt"), "{log}");
    cluster.run_node_actions(3, "--start");
    for node in 1..=3 {
        cluster.wait_for_healthy_agent(node);
    }
}

fn check_repair_from_second_copies(cluster: &TestCluster) {
    let checksums = format!("cd /var/lib/bramble && sha256sum {FILES}");
    let original_checksums = cluster.run(1, &checksums);
    for damage in ["sed -i -z 's/0/1/; t; s/A/C/' $file", ": > $file", "rm $file"] {
        cluster.run(1, &format!("cd /var/lib/bramble && for file in {FILES}; do {damage}; done"));
        cluster.run_node_actions(1, "--kill-agent");
        cluster.wait_for_healthy_agent(1);
        cluster.wait_for_stdout(1, &checksums, &original_checksums);
        wait_for_readable_secret(cluster);
    }
}

/// Damages `node.json` and its copy. Returns when the agent has restarted and says what to do.
fn lose_node_state(cluster: &TestCluster, node: usize) {
    // The directory keeps the running agent from repairing the file from its memory.
    cluster.run(
        node,
        "cd /var/lib/bramble && mkdir node.repaired && : > node.json && : > pki/second-copies/node.json",
    );
    cluster.run_node_actions(node, "--kill-agent");
    cluster.wait_for_fault(node, "start", "node.json is damaged");
    let error =
        cluster.run(node, "kube-config info") + &cluster.expect_failure(node, "kube-config enable-master");
    assert!(error.contains("enable-worker ADDRESS") && error.contains("--from-copy"), "{error}");
    assert!(!error.contains("disable-node"), "{error}");
    cluster.run(node, "rmdir /var/lib/bramble/node.repaired");
}

fn check_node_with_lost_identity_joins_again(cluster: &TestCluster) {
    cluster.wait_for_agent(2, "has a copy of the cluster's state", |info| info.state_copy_age.is_some());
    lose_node_state(cluster, 1);
    let join = format!("kube-config enable-worker {}", cluster.node_address(2));
    // The cluster refuses until it has noticed that the node is offline.
    cluster.wait_for_not_ready_node(2, 1);
    let output = cluster.run(1, &join);
    assert!(output.contains("services enabled"), "{output}");
    cluster.wait_for_three_voters(1);

    // A cluster that continued with an older copy would not know the new key of node 1.
    let state: serde_json::Value =
        serde_json::from_str(&cluster.run(1, "cat /var/lib/bramble/node.json")).expect("JSON");
    let key = state["member"]["key"].as_str().expect("a key");
    let search =
        format!("tar -xzOf $(ls /var/lib/bramble/copies/*.gz | tail -n 1) state | grep -aqF -e {key}");
    cluster.wait_for_success(2, &search);
}

/// Follows the remedies on a node that has no other node to get its files from.
pub fn check_remedies_of_a_single_node(cluster: &TestCluster) {
    cluster.run(1, CREATE_SECRET);
    lose_node_state(cluster, 1);
    let output = cluster.run(1, "kube-config enable-master --from-copy --yes");
    assert!(output.contains("the state that this node's replica has"), "{output}");
    wait_for_readable_secret(cluster);

    cluster.run(1, "cd /root && kube-config backup good.backup && kube-config restore --check good.backup");
    let keys = "files/pki/storage-keys.json";
    let pack = format!("tar -czf bad.backup manifest.json state {keys}");
    cluster.run(1, &format!("cd /root && tar -xzf good.backup && {DAMAGE_STORAGE_KEY} {keys} && {pack}"));
    let error = cluster.expect_failure(1, "kube-config restore --check /root/bad.backup");
    assert!(error.contains("cannot be restored") && error.contains("storage-keys.json"), "{error}");

    cluster.run_node_actions(1, "--kill");
    damage_only_storage_key(cluster, 1);
    cluster.run_node_actions(1, "--start");
    cluster.wait_for_fault(1, "storage-keys", "storage-keys.json is damaged or incomplete");
    cluster.expect_failure(1, "kube-config healthy");
    let error = cluster.expect_failure(1, "kube-config backup --yes /root/good.backup");
    assert!(error.contains("storage-keys.json"), "{error}");
    cluster.run(1, &format!("tar -xzOf /root/good.backup {keys} > /var/lib/bramble/pki/storage-keys.json"));
    wait_for_readable_secret(cluster);
}
