//! Copies of the cluster's state on damaged disks and failed nodes.

mod node_files;

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;
use tests::pods::{assert_container_kept_running, start_sleeping_pod};

const LOG: &str = "/var/lib/bramble/raft/log";

/// Overwrites some bytes of the log, and restarts the agent without a chance to write its state again.
fn damage_log(cluster: &TestCluster, node: usize, offset: usize) {
    cluster.run(node, &format!("printf DAMAGED | dd of={LOG} bs=1 seek={offset} conv=notrunc,fsync 2>&1"));
    cluster.run_node_actions(node, "--kill-agent");
}

/// Waits until an agent reports that it has recovered from this damage.
fn wait_for_recovery(cluster: &TestCluster, node: usize, damage: &str) {
    cluster.wait_for_agent(node, &format!("has recovered: {damage}"), |info| {
        info.recovery.as_ref().is_some_and(|recovery| recovery.contains(damage))
    });
}

fn wait_for_voters(cluster: &TestCluster, nodes: [usize; 3]) {
    let names = nodes.map(|node| format!("node{node}"));
    cluster.wait_for_agent(1, &format!("knows the voters {names:?}"), |info| info.voters == names);
}

fn raft_id(cluster: &TestCluster, node: usize) -> u64 {
    let text = cluster.run(node, "cat /var/lib/bramble/node.json");
    let state: serde_json::Value = serde_json::from_str(&text).expect("node.json is JSON");
    state["member"]["id"].as_u64().expect("a Raft id")
}

#[test]
fn damaged_voters_are_rebuilt_and_a_failed_one_is_replaced() {
    let cluster = &TestCluster::start_with_settings("damage", "--nodes 3", "voter_replacement_seconds = 5");
    cluster.wait_for_three_voters(1);
    let steady = start_sleeping_pod(cluster, "steady", 2);
    let old_ids = [2, 3].map(|node| raft_id(cluster, node));

    damage_log(cluster, 2, 300);
    wait_for_recovery(cluster, 2, "The damaged files are in");
    wait_for_new_voter(cluster, 2, old_ids[0]);
    // Without these files, the node knows only from the leader that it had acknowledged entries.
    cluster.run(3, "rm /var/lib/bramble/raft/log* /var/lib/bramble/raft/snapshot*");
    cluster.run_node_actions(3, "--kill-agent");
    wait_for_recovery(cluster, 3, "lacks acknowledged entries");
    wait_for_new_voter(cluster, 3, old_ids[1]);

    assert_container_kept_running(cluster, 1, &steady);
    cluster.wait_for_event("node2", "ClusterStateRecovered");

    check_failed_voter_is_replaced(cluster);
}

/// Adds a fourth node, which becomes a voter only after one of the three voters has failed.
fn check_failed_voter_is_replaced(cluster: &TestCluster) {
    let output = cluster.run_on_host(&format!(
        "hack/up --no-workload --name {} --bin {} --nodes 4",
        cluster.cluster_name(),
        tests::agent_path().display()
    ));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    assert_eq!(cluster.wait_for_agent(1, "runs", |_| true).voters, ["node1", "node2", "node3"]);
    check_cluster_commands_without_replica(cluster, 4);
    let (_, failed_node) = cluster.two_followers();
    let other_node = if failed_node == 2 { 3 } else { 2 };
    cluster.run_node_actions(failed_node, "--kill");
    wait_for_voters(cluster, [1, other_node, 4]);
    cluster.run(1, "kubectl create configmap after-replacement");
}

fn check_cluster_commands_without_replica(cluster: &TestCluster, node: usize) {
    cluster.wait_for_healthy_agent(node);
    for command in [
        "token",
        "kubeconfig --print > printed && kubectl --kubeconfig printed --context bramble-node get secrets",
        "upgrade --window",
        "notify",
        "addons",
        "auto-backup",
        "cluster-address",
        "volume ls",
        "support-bundle - | tar -tz | grep cluster/settings.json",
        "kubeconfig && kubectl get secrets",
    ] {
        cluster.run(node, &format!("kube-config {command}"));
    }
    // Only the leader can give this answer.
    let error = cluster.expect_failure(node, "kube-config revoke-node --yes node9");
    assert!(error.contains("node9"), "{error}");
}

/// Waits until a node stores the state again, with a new Raft id.
fn wait_for_new_voter(cluster: &TestCluster, node: usize, old_id: u64) {
    cluster.wait_for_agent(node, "has the state again", |info| {
        info.raft
            .as_ref()
            .is_some_and(|raft| raft["lastIndex"].as_u64() > Some(0) && info.voters.contains(&info.node))
    });
    assert_ne!(raft_id(cluster, node), old_id);
    wait_for_voters(cluster, [1, 2, 3]);
    // The removal of the old Raft id can still be in joint consensus, where no other node may fail. A later write
    // is committed after the entry that ends it.
    cluster.run(1, &format!("kubectl create configmap after-rebuild-of-node{node}"));
}

#[test]
fn damaged_voter_does_not_overwrite_the_state_of_its_learner() {
    let cluster = &TestCluster::start("damage-two", "--nodes 2");
    cluster.run(1, "kubectl create configmap kept --from-literal=a=UNIQUE-TEXT");
    cluster.wait_for_learner(2);
    cluster.wait_for_success(1, "grep -q '\"is_only_voter\": false' /var/lib/bramble/node.json");
    let offset = cluster.run(1, &format!("grep -abo UNIQUE-TEXT {LOG} | head -n 1 | cut -d: -f1"));
    damage_log(cluster, 1, offset.trim().parse().expect("an offset"));
    cluster.wait_for_fault(1, "start", "--from-copy on one of them");
    cluster.wait_for_fault(2, "leader", "finds no leader");
    cluster.run(2, "kube-config enable-master --from-copy --yes");
    cluster.run(2, "kubectl get configmap kept");
    cluster.wait_for_leader_named(1, "node2");
    cluster.wait_for_healthy_agent(1);
}

#[test]
fn a_single_node_continues_with_what_it_can_read() {
    let cluster = &TestCluster::start("damage-single", "--nodes 1");
    cluster.run(1, "kubectl create configmap kept --from-literal=a=b");
    // This object has a unique text, so that its log entry can be found and damaged.
    cluster.run(1, "kubectl create configmap lost --from-literal=a=UNIQUE-TEXT");
    let offset = cluster.run(1, &format!("grep -abo UNIQUE-TEXT {LOG} | head -n 1 | cut -d: -f1"));
    cluster.run(1, "kubectl create configmap later --from-literal=a=b");
    damage_log(cluster, 1, offset.trim().parse().expect("an offset"));
    wait_for_recovery(cluster, 1, "The damaged files are in");
    cluster.wait_for_healthy_agent(1);
    let info = cluster.run(1, "kube-config info");
    assert!(info.contains("recovered: "), "{info}");
    let exists = |name| cluster.api::<ConfigMap>().get_opt(name).is_some();
    assert_eq!(["kept", "lost", "later"].map(exists), [true, false, false]);
    let version = cluster.run(1, "kubectl create configmap new -o jsonpath='{.metadata.resourceVersion}'");
    assert!(version.parse::<u64>().is_ok_and(|version| version > 1_000_000_000), "{version}");
    cluster.wait_for_event("node1", "ClusterStateRecovered");

    node_files::check_remedies_of_a_single_node(cluster);
}
