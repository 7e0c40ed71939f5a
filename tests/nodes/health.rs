//! All commands and pages that report the health of a node show the same faults.

use tests::TestCluster;

/// Where each of them names a fault of node 1.
const REPORTS: [&str; 5] = [
    "kube-config info | grep '^problem: '",
    "kube-config check | grep '^problem  agent '",
    "kube-config healthy 2>&1 || true",
    "kubectl get --raw /readyz/pods 2>&1 || true",
    "curl -sS http://127.0.0.1:8080/ | grep -A 20 'Needs attention'",
];

#[test]
fn kubelet_that_cannot_start_shows_in_all_reports() {
    let cluster = TestCluster::start("health", "--nodes 1");
    cluster.run(1, "kube-config healthy --wait 30");
    cluster.run(1, "mv /var/lib/bramble/pods /var/lib/bramble/pods.old && touch /var/lib/bramble/pods");
    cluster.run_node_actions(1, "--restart-agent");
    for command in REPORTS {
        cluster.wait_for_output(1, command, "component kubelet has stopped", 30);
    }
    cluster.expect_failure(1, "kube-config healthy");
    cluster.expect_failure(1, "kubectl get --raw /readyz");
    cluster.run(1, "kubectl get --raw /livez");

    cluster.run(1, "rm /var/lib/bramble/pods && kube-config healthy --wait 60");
    assert_eq!(cluster.run(1, "kubectl get --raw /readyz"), "ok");
}
