//! A cluster with an agent that is too old for a rolling upgrade. A script plays that agent.

use tests::{TestCluster, repository_root};

use super::replace_agent_file;

/// Writes `node.json` as an earlier version does: without the field, and through the checksum's file.
const FORGET_CHECK: &str = "cd /var/lib/bramble && sed s/has_checked_member_versions/unknown/ node.json >node.new && mv node.new node.json";

fn install_outdated_agent(cluster: &TestCluster, node: usize) {
    cluster.wait_for_success(node, "test -e /var/lib/bramble/pki/kubelet.crt");
    replace_agent_file(
        cluster,
        node,
        &repository_root().join("tests/nodes/membership/versions/outdated_agent.py"),
    );
    let request = format!("curl -sk --noproxy '*' https://{}:10250/machine", cluster.node_address(node));
    cluster.wait_for_stdout(node, &request, "{}");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn node_neither_starts_nor_joins_beside_an_outdated_agent() {
    let cluster = &TestCluster::start("outdated", "--nodes 2 --no-workload");
    install_outdated_agent(cluster, 2);
    // A node that has run this version before starts in any case.
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_healthy_agent(1);

    // A running agent could repair the file before it restarts.
    cluster.run(1, &format!("kill -STOP $(cat /run/agent.pid) && {FORGET_CHECK}"));
    cluster.run_node_actions(1, "--kill-agent");
    cluster.wait_for_fault(1, "start", "the version of node2 is too old for a rolling upgrade");
    // This command decides whether a card keeps its new system.
    let error = cluster.expect_failure(1, "kube-config healthy");
    assert!(error.contains("upgrade all nodes to the release 25db34d3 first"), "{error}");

    super::upgrade_agent(cluster, 2);
    cluster.wait_for_healthy_agent(1);
    cluster.run(1, "grep 'has_checked_member_versions.*true' /var/lib/bramble/node.json");

    install_outdated_agent(cluster, 2);
    cluster.run(1, "kube-config disable-node --yes --force --skip-drain");
    let error = cluster.expect_failure(1, &format!("kube-config enable-worker {}", cluster.node_address(2)));
    assert!(error.contains("is too old for this node"), "{error}");
}
