//! Nodes that join with wrong and with right secrets.

use k8s_openapi::api::core::v1::Node;
use tests::TestCluster;

use crate::state::certificates::wait_for_strictly_valid_certificates;

#[test]
fn joins_are_authenticated() {
    let cluster = &TestCluster::start("trust", "--nodes 3 --no-enable");
    let node1_address = cluster.node_address(1);
    check_errors_without_cluster(cluster, &node1_address);
    cluster.run(1, "kube-config enable-master && kubectl get --raw /readyz");
    let error = cluster.expect_failure(1, "kube-config enable-master");
    assert!(error.contains("already") && error.contains("disable-node"), "{error}");
    wait_for_strictly_valid_certificates(cluster, 1);
    check_helm_on_node(cluster);
    check_joins(cluster, &node1_address);
}

fn check_errors_without_cluster(cluster: &TestCluster, node1_address: &str) {
    for node in 1..=3 {
        cluster.wait_for_agent_without_role(node);
    }
    let error = cluster.expect_failure(2, "kube-config enable-worker 127.0.0.1");
    assert!(error.contains("127.0.0.1 is this node itself"), "{error}");
    let error = cluster.expect_failure(2, "kube-config enable-worker 300.1.2.3");
    assert!(error.contains("300.1.2.3"), "{error}");
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {node1_address}"));
    assert!(error.contains("no Bramble node answers") && error.contains("enable-master"), "{error}");
    // A port that is in use is reported before anything is changed.
    let server = cluster.occupy_port("1", 6443);
    let error = cluster.expect_failure(1, "kube-config enable-master");
    cluster.release_port("1", &server);
    assert!(error.contains("6443") && error.contains("in use"), "{error}");
    assert!(cluster.run(1, "kube-config info").contains("role: none"));
}

/// Clients other than the wrapper of kubectl find the agent's copy of the kubeconfig.
fn check_helm_on_node(cluster: &TestCluster) {
    // The wrapper changes the node's own file, so that the copy keeps its header and is still renewed.
    cluster.run(
        1,
        "kubectl config set-context --current --namespace default && grep -q '^# Bramble' .kube/config",
    );
    // An earlier version has not written the copy.
    cluster.run(1, "rm .kube/config");
    cluster.run_node_actions(1, "--restart-agent");
    cluster.wait_for_healthy_agent(1);
    cluster.wait_for_success(1, "test -s .kube/config");
    cluster.run(1, "kube-config disable-node --yes && test ! -e .kube/config && kube-config enable-master");
    // Package registries offer helm for this architecture only.
    if cfg!(target_arch = "x86_64") {
        let helm = tests::repository_root().join("out/clients/helm");
        std::fs::copy(helm, cluster.working_dir_on_host(1).join("helm"))
            .expect("hack/setup --test installs helm");
        cluster.wait_for_success(1, "./helm list --all-namespaces");
    }
}

fn check_joins(cluster: &TestCluster, node1_address: &str) {
    // The card of this node was created with a different cluster secret.
    cluster.run(2, "sed -i 's/^cluster_secret.*/cluster_secret = \"00000000000000000000000000000000\"/' /etc/bramble/config.toml");
    cluster.run_node_actions(2, "--restart-agent");
    cluster.wait_for_agent_without_role(2);
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {node1_address}"));
    assert!(error.contains("secret"), "{error}");
    assert!(cluster.run(2, "kube-config info").contains("role: none"));
    // The node can still join with a token.
    let token = cluster.run(1, "kube-config token");
    let wrong_token = format!("{}x", token.trim());
    let error = cluster
        .expect_failure(2, &format!("kube-config enable-worker {node1_address} --token {wrong_token}"));
    assert!(error.contains("secret"), "{error}");
    cluster.run(2, &format!("kube-config enable-worker {node1_address} --token {}", token.trim()));
    // Another program uses the API's port on this host, so it is not a Bramble node.
    cluster.occupy_port("lan", 6443);
    let lan_address = format!("{}.1", node1_address.rsplit_once('.').expect("an address").0);
    let error = cluster.expect_failure(3, &format!("kube-config enable-worker {lan_address}"));
    assert!(error.contains("not a Bramble master"), "{error}");
    // A node can also join through a node that is not the master, with a token from that node.
    let node2_address = cluster.node_address(2);
    cluster.run(3, &format!("echo '{node2_address} second.home' >> /etc/hosts"));
    cluster.wait_for_healthy_agent(2);
    let token = cluster.run(2, "kube-config token");
    let output = cluster.run(3, &format!("kube-config enable-worker second.home --token {}", token.trim()));
    assert!(output.contains(&format!("Using master ip: {node2_address}")), "{output}");
    cluster.wait_for_ready_nodes(1, 3);
    cluster.run(3, "kube-config disable-node --yes");
    assert!(cluster.run(3, "kube-config info").contains("role: none"));
    cluster.api::<Node>().wait_for_deletion("node3");
}
