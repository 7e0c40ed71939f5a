//! Copies of the cluster's state on damaged disks and failed nodes.

mod node_files;

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest};

const INFO: &str = "kube-config info";
const LOG: &str = "/var/lib/bramble/raft/log";

/// Overwrites some bytes of the log, and restarts the agent without a chance to write its state again.
fn damage_log(cluster: &TestCluster, node: usize, offset: usize) {
    cluster.run(node, &format!("printf DAMAGED | dd of={LOG} bs=1 seek={offset} conv=notrunc,fsync 2>&1"));
    cluster.run_node_actions(node, "--kill-agent");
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
    let pod = pod_manifest("steady", "exec sleep 1000000", "");
    apply_manifest(cluster, &pod.replace("hostname: node1", "hostname: node2"));
    cluster.wait_for_output(1, "kubectl get pod steady", "Running", 60);
    let container = "kubectl get pod steady -o jsonpath='{.status.containerStatuses[0].containerID}'";
    let container_id = cluster.run(1, container);
    let old_ids = [2, 3].map(|node| raft_id(cluster, node));

    damage_log(cluster, 2, 300);
    cluster.wait_for_output(2, INFO, "recovered: ", 60);
    wait_for_new_voter(cluster, 2, old_ids[0]);
    // Without these files, the node knows only from the leader that it had acknowledged entries.
    cluster.run(3, "rm /var/lib/bramble/raft/log* /var/lib/bramble/raft/snapshot*");
    cluster.run_node_actions(3, "--kill-agent");
    cluster.wait_for_output(3, INFO, "lacks acknowledged entries", 60);
    wait_for_new_voter(cluster, 3, old_ids[1]);

    assert_eq!(cluster.run(1, container), container_id, "the container was not restarted");
    let events = "kubectl get events -A --field-selector reason=ClusterStateRecovered";
    cluster.wait_for_output(1, events, "node/node2", 60);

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
    let info = cluster.run(1, INFO);
    assert!(info.contains("voters: node1 node2 node3\n"), "{info}");
    let (_, failed_node) = cluster.two_followers();
    let other_node = if failed_node == 2 { 3 } else { 2 };
    cluster.run_node_actions(failed_node, "--kill");
    // The node first has to become NotReady, which takes 10 seconds. The default delay would be 300 seconds.
    cluster.wait_for_output(1, INFO, &format!("voters: node1 node{other_node} node4\n"), 60);
    cluster.run(1, "kubectl create configmap after-replacement");
}

/// Waits until a node stores the state again, with a new Raft id.
fn wait_for_new_voter(cluster: &TestCluster, node: usize, old_id: u64) {
    assert_ne!(raft_id(cluster, node), old_id);
    cluster.wait_until("the node has the state again", |cluster| {
        let metrics = cluster.try_run(node, "curl -s http://127.0.0.1:8080/metrics").stdout;
        let last_index = metrics.lines().find_map(|line| line.strip_prefix("bramble_raft_last_index "))?;
        (last_index != "0").then_some(())
    });
    cluster.wait_for_output(1, INFO, "voters: node1 node2 node3", 60);
    // The removal of the old Raft id can still be in joint consensus, where no other node may fail. A later write
    // is committed after the entry that ends it.
    cluster.run(1, &format!("kubectl create configmap after-rebuild-of-node{node}"));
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
    cluster.wait_for_output(1, INFO, "recovered: ", 60);
    cluster.wait_for_output(1, "kubectl get configmaps", "kept", 60);
    let names = cluster.run(1, "kubectl get configmaps -o name");
    assert!(!names.contains("lost") && !names.contains("later"), "{names}");
    let version = cluster.run(1, "kubectl create configmap new -o jsonpath='{.metadata.resourceVersion}'");
    assert!(version.parse::<u64>().is_ok_and(|version| version > 1_000_000_000), "{version}");
    let events = "kubectl get events -A --field-selector reason=ClusterStateRecovered";
    cluster.wait_for_output(1, events, "node/node1", 60);

    node_files::check_remedies_of_a_single_node(cluster);
}
