//! All commands and pages that report the health of a node show the same faults.

use tests::TestCluster;

const FAULT: &str = "component kubelet has stopped";
/// Where each command names a fault of node 1.
const REPORTS: [&str; 4] = [
    "kube-config info | grep '^problem: '",
    "kube-config check | grep '^problem  agent '",
    "kube-config healthy 2>&1 || true",
    "kubectl get --raw /readyz/pods 2>&1 || true",
];

#[test]
fn kubelet_that_cannot_start_shows_in_all_reports() {
    let cluster = TestCluster::start("health", "--nodes 1");
    cluster.run(1, "kube-config healthy --wait 180");
    cluster.run(1, "mv /var/lib/bramble/pods /var/lib/bramble/pods.old && touch /var/lib/bramble/pods");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_agent(1, "reports the fault", |info| {
        info.faults.iter().any(|fault| fault.message.contains(FAULT))
    });
    cluster.wait_until_ok("the API answers", |cluster| cluster.get_from_api(1, "/api/v1/nodes"));
    for command in REPORTS {
        let report = cluster.run(1, command);
        assert!(report.contains(FAULT), "{command}: {report}");
    }
    // The node starts to collect the content of the page when it gets its first viewer.
    let read_page = "curl -sS http://127.0.0.1:8080/ | sed -n '/Needs attention/,/<.section>/p'";
    cluster.wait_for_command(1, read_page, "shows the fault", |output| output.stdout.contains(FAULT));
    cluster.expect_failure(1, "kube-config healthy");
    cluster.expect_failure(1, "kubectl get --raw /readyz");
    cluster.run(1, "kubectl get --raw /livez");

    cluster.run(1, "rm /var/lib/bramble/pods && kube-config healthy --wait 180");
    assert_eq!(cluster.run(1, "kubectl get --raw /readyz"), "ok");
}
