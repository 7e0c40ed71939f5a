//! Nodes that fail: the leader, a worker, and nodes whose disk is wiped.

use api_client::pod::{assigned_node, is_pod_ready};
use k8s_openapi::api::core::v1::{Node, Pod};
use tests::TestCluster;
use tests::pods::{first_container_status, start_sleeping_pod};

use super::object_writer::{ACKNOWLEDGED, ObjectWriter};

#[test]
fn killed_leader_loses_no_writes() {
    // A talk about Kubernetes on Raspberry Pis in 2016 used these addresses.
    let cluster = &TestCluster::start("failover", "--nodes 3 --subnet 192.168.1.0/24");
    assert_eq!(
        [1, 2, 3].map(|node| cluster.node_address(node)),
        ["192.168.1.102", "192.168.1.101", "192.168.1.100"]
    );
    cluster.wait_for_three_voters(1);
    // `kube-config kubeconfig` gives any node administrator access to the cluster.
    // It reads the CA from the node's replica, which a new voter may not have applied yet.
    for node in [2, 3] {
        cluster.wait_for_success(node, "kube-config kubeconfig");
    }
    let kubeconfig = cluster.run(2, "kube-config kubeconfig --print");
    assert!(kubeconfig.contains("server: https://192.168.1.101:6443"), "{kubeconfig}");
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=3");
    cluster.wait_for_deployment("web", 3);
    check_leader_restart(cluster);

    let leader = cluster.wait_for_leader(1);
    let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
    check_leader_power_cut(cluster, leader, followers);

    // The node starts again with its old disk and catches up.
    cluster.run_node_actions(leader, "--start");
    cluster.wait_for_ready_nodes(followers[0], 3);
    cluster.wait_for_healthy_agent(leader);
    check_wiped_node_joins_again(cluster, leader, followers[0]);
    check_deleted_node_stays_away(cluster);
}

/// A running leader whose Node is deleted hands over and keeps its vote. It returns with a restart, or it can leave.
fn check_deleted_node_stays_away(cluster: &TestCluster) {
    let node = cluster.wait_for_leader(1);
    let (other_node, name) = (node % 3 + 1, format!("node{node}"));
    cluster.wait_for_success(other_node, "kube-config kubeconfig");
    let delete_node = || {
        cluster.run(other_node, &format!("kubectl cordon {name} && kubectl delete node {name}"));
        cluster.wait_for_fault(node, "node-deleted", "the Node object of this node was deleted");
    };
    let static_pod = "{apiVersion: v1, kind: Pod, metadata: {name: static}, \
        spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: luxas/nginx-test}]}}";
    cluster.run(node, &format!("echo '{static_pod}' >/etc/bramble/static-pods/static.yaml"));
    let request_static_pod =
        format!("curl -fm 1 $(kubectl get pod static-{name} -o jsonpath={{.status.podIP}})");
    cluster.wait_for_success(other_node, &request_static_pod);
    let old_range =
        cluster.run(other_node, &format!("kubectl get node {name} -o jsonpath={{.spec.podCIDR}}"));
    mark_node(cluster, node, other_node);
    delete_node();
    assert!(cluster.run(node, "kube-config info").contains("kube-config disable-node"));
    wait_for_other_leader(cluster, other_node, node);
    cluster.wait_for_three_voters(other_node);
    let nodes = cluster.api::<Node>().through_node(other_node);
    assert_eq!(nodes.get_opt(&name), None);
    // Another node has taken the pod range, in which the static pod has its address.
    let spare =
        format!("{{apiVersion: v1, kind: Node, metadata: {{name: spare}}, spec: {{podCIDR: {old_range}}}}}");
    cluster.run(other_node, &format!("echo '{spare}' | kubectl create -f -"));
    cluster.run_node_actions(node, "--restart-agent");
    cluster.wait_for_success(other_node, &request_static_pod);
    cluster.run(other_node, "kubectl delete node spare");
    cluster.wait_for_ready_nodes(other_node, 3);
    cluster.wait_for_healthy_agent(node);
    assert_only_marks_of_name(cluster, node, other_node);
    delete_node();
    cluster.run(node, "kube-config disable-node --yes");
    cluster.run(node, &format!("kube-config enable-worker {}", cluster.node_address(other_node)));
    cluster.wait_for_ready_nodes(other_node, 3);
    assert_only_marks_of_name(cluster, node, other_node);
}

fn wait_for_other_leader(cluster: &TestCluster, node: usize, old_leader: usize) {
    cluster.wait_for_agent(node, "knows a new leader", |info| {
        info.leader.as_ref().is_some_and(|name| *name != format!("node{old_leader}"))
    });
}

/// Restarts the leader's agent while clients write through it and through another node. Another node has to
/// take over, and no write may fail. Only the node that restarts may refuse connections for a moment.
fn check_leader_restart(cluster: &TestCluster) {
    let leader = cluster.wait_for_leader(1);
    let other_node = leader % 3 + 1;
    let writers = [leader, other_node].map(|node| ObjectWriter::start(cluster, "restart", node));
    writers.iter().for_each(ObjectWriter::wait_for_more_writes);
    cluster.run_node_actions(leader, "--restart-agent");
    wait_for_other_leader(cluster, other_node, leader);
    writers.iter().for_each(ObjectWriter::wait_for_more_writes);
    for (writer, may_refuse) in writers.iter().zip([true, false]) {
        writer.stop();
        // curl exits with 7 if the connection is refused, and with 35 if it is reset before the TLS
        // handshake. The kernel resets connections that the agent had not accepted before it ended. In both
        // cases no request was sent.
        let is_refused = |outcome: &str| ["7 000", "35 000"].contains(&outcome);
        let mut failures = writer.outcomes();
        failures.retain(|(_, outcome)| !(outcome == ACKNOWLEDGED || (may_refuse && is_refused(outcome))));
        assert_eq!(failures, []);
    }
    cluster.wait_for_healthy_agent(leader);
    cluster.wait_for_ready_nodes(other_node, 3);
}

/// Writes continue through both followers, and the pods of the leader are replaced on them.
fn check_leader_power_cut(cluster: &TestCluster, leader: usize, followers: [usize; 2]) {
    start_sleeping_pod(cluster, "pinned", leader);
    let writers = followers.map(|node| ObjectWriter::start(cluster, "power-cut", node));
    writers.iter().for_each(ObjectWriter::wait_for_more_writes);
    cluster.run_node_actions(leader, "--kill");
    wait_for_other_leader(cluster, followers[0], leader);
    for writer in &writers {
        writer.wait_for_more_writes();
        writer.stop();
    }

    // The pod stops being Ready, but keeps the status fields that the cache of the controllers omits.
    cluster.wait_for_not_ready_node(followers[0], leader);
    let pods = cluster.api::<Pod>().through_node(followers[0]);
    let pinned = pods.wait_for("pinned", "is not ready", |pod| !is_pod_ready(pod));
    assert!(first_container_status(&pinned).is_some_and(|status| status.user.is_some()), "{pinned:?}");
    let dead_node = format!("node{leader}");
    pods.with_labels("app=web").wait_for_list("three are ready on the other nodes", |pods| {
        pods.iter().filter(|pod| is_pod_ready(pod) && assigned_node(pod) != Some(&dead_node)).count() == 3
    });
    writers.iter().for_each(|writer| writer.assert_no_write_is_lost(followers[1]));
}

/// Gives a node two labels and a taint that belong to its name, and others that belong to its card.
fn mark_node(cluster: &TestCluster, node: usize, other_node: usize) {
    cluster.run(
        other_node,
        &format!(
            "set -e; kubectl label --overwrite node node{node} zigbee=yes node-role.kubernetes.io/storage=
             kubectl taint --overwrite node node{node} quiet=yes:PreferNoSchedule node.kubernetes.io/old:PreferNoSchedule
             kubectl label node node{node} node-restriction.kubernetes.io/old=yes feature.node.kubernetes.io/old=yes
             kubectl label node node{node} --field-manager kubelet csi.example/old=yes; kubectl cordon node{node}"
        ),
    );
}

fn assert_only_marks_of_name(cluster: &TestCluster, node: usize, other_node: usize) {
    let object = cluster.kubectl_get_on(other_node, &format!("node node{node}"));
    let (labels, spec) = (&object["metadata"]["labels"], &object["spec"]);
    assert!(labels["zigbee"] == "yes" && labels["node-role.kubernetes.io/storage"] == "", "{labels}");
    assert!(
        labels["kubernetes.io/hostname"] == format!("node{node}") && labels["kubernetes.io/arch"].is_string()
    );
    assert!(spec["taints"].to_string().contains("quiet") && spec["unschedulable"].is_null(), "{spec}");
    assert!(!format!("{labels} {spec}").contains("/old"), "{labels} {spec}");
}

/// A node whose disk was wiped can join again under its old name.
fn check_wiped_node_joins_again(cluster: &TestCluster, node: usize, other_node: usize) {
    mark_node(cluster, node, other_node);
    cluster.run_node_actions(node, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(node);
    cluster.wait_for_not_ready_node(other_node, node);
    cluster.run(node, &format!("kube-config enable-worker {}", cluster.node_address(other_node)));
    cluster.wait_for_ready_nodes(other_node, 3);
    cluster.wait_for_three_voters(other_node);
    cluster.wait_for_agent(node, "votes again", |info| info.voters.contains(&info.node));
    assert_only_marks_of_name(cluster, node, other_node);
}
