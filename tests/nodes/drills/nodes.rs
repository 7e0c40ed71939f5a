//! Nodes that are lost, drained, removed or full, and clusters without a leader.

use problem_kinds::{OwnerInput, ProblemKind};
use serde_json::json;

use super::harness::{Application, DrillCluster, DrillRun, drills};
use super::workloads::{break_pod, break_selector};

drills! {
    fn power_cuts() { DrillCluster::start("drill-power", "--nodes 3") } run_in_turn {
        leader_without_power => [NoEndpoints, NodeLost, NoSpareVoter],
        majority_without_power => [NoLeader],
    }

    #[ignore = "slow: hack/test --release"]
    fn unavailable_nodes() { DrillCluster::start("drill-nodes", "--nodes 2") } run_in_turn {
        replicas_on_one_node => [ReplicasShareNode],
        forgotten_drain => [NodeCordoned],
        unplugged_cable => [NodeLost],
        removed_node => [NodeLost],
    }

    #[ignore = "slow: hack/test --release"]
    fn moved_volumes() { DrillCluster::start("drill-moves", "--nodes 2 --disk 1G") } run_in_turn {
        full_disk => [DiskFull],
        volume_on_wrong_node => [PodsFail],
        lasting_drain => [NodeCordoned],
    }

    #[ignore = "slow: hack/test --release"]
    fn one_of_three_cards_dies() { DrillCluster::start("drill-dead-card", "--nodes 3") } run_in_turn {
        dead_card => [NodeLost, NoSpareVoter],
    }

    #[ignore = "slow: hack/test --release"]
    fn removed_nodes() { DrillCluster::start("drill-removed", "--nodes 3") } run_in_turn {
        removed_node_returns => [MembershipLost],
    }

    #[ignore = "slow: hack/test --release"]
    fn encrypted_pod_traffic() { DrillCluster::start("drill-encryption", "--nodes 2") } run_in_turn {
        encryption_fails => [PodEncryption],
    }

    #[ignore = "slow: hack/test --release"]
    fn card_of_the_only_voter_dies() { DrillCluster::start("drill-dead-voter", "--nodes 2") } run_in_turn {
        dead_voter => [NoLeader],
    }
}

/// Does not wait for the pods to end, which they never do on a node without power.
pub(super) fn drain(drill: &DrillRun<'_>, node: usize) {
    drill.run(&format!("kubectl cordon node{node}; kubectl delete pods --field-selector spec.nodeName=node{node} --wait=false"));
}

/// The new leader must neither repeat nor resolve the earlier problem.
fn leader_without_power(drill: &mut DrillRun<'_>) {
    let leader = drill.cluster.wait_for_leader(1);
    drill.deploy(Application::default().with_volume().on_node(leader));
    break_selector(drill);
    drill.wait_for_outage();
    drill.node_actions(leader, "--kill");
    drill.wait_for_problem(ProblemKind::NodeLost);
    drill.repair();
}

/// The remaining node restarts too, so it has to find the URL for notifications without a leader.
fn majority_without_power(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume().on_node(2));
    drill.node_actions(1, "--kill");
    drill.node_actions(2, "--kill");
    drill.node_actions(3, "--kill --start");
    // The message about the leader says that the API works again, which is before the pods have started.
    drill.repair_risk();
}

fn replicas_on_one_node(drill: &mut DrillRun<'_>) {
    drill.run("kubectl cordon node2");
    drill.deploy(Application::default());
    drill.run(
        "kubectl scale deployment app --replicas=2; kubectl rollout status deployment app --timeout=180s",
    );
    drill.run("kubectl uncordon node2");
    drill.repair_risk();
    let nodes = "kubectl get pods -o jsonpath={.items[*].spec.nodeName}";
    drill.cluster.wait_until("both nodes have a replica", |_| {
        let names = drill.run(nodes);
        (names.contains("node1") && names.contains("node2")).then_some(())
    });
}

fn forgotten_drain(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume().on_node(2));
    drain(drill, 2);
    drill.repair();
}

fn lasting_drain(drill: &mut DrillRun<'_>) {
    drill.skips("uncordon");
    forgotten_drain(drill);
}

fn volume_on_wrong_node(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume().on_node(2));
    break_pod(drill, &json!({"nodeSelector": {"kubernetes.io/hostname": "node1"}}));
    drill.knows(OwnerInput::NodeName, "node1");
    drill.repair();
    assert_eq!(drill.run("kubectl get pods -o jsonpath={.items[*].spec.nodeName}").trim(), "node1");
}

fn unplugged_cable(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume().on_node(2));
    drill.node_actions(2, "--cut");
    drill.repair();
}

/// The owner deletes the Node before recovering its volume.
fn removed_node(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_copy().on_node(2));
    drill.destroy_node(2);
    drill.wait_for_outage();
    drill.run("kubectl delete node node2");
    drill.assert_problems_stay();
    drill.repair();
}

/// Only the removed node knows the fault, so the owner reads its list.
fn removed_node_returns(drill: &mut DrillRun<'_>) {
    let cluster = drill.cluster;
    let (_, node) = cluster.two_followers();
    drill.deploy(Application::default().with_volume().on_node(node));
    drill.node_actions(node, "--kill");
    cluster.wait_for_not_ready_node(1, node);
    drill.run(&format!("kubectl delete node node{node}"));
    cluster.wait_for_agent(1, "knows only one voter", |info| info.voters.len() == 1);
    drill.node_actions(node, "--start");
    *cluster.listing_node.lock() = Some(node);
    drill.expect_no_message();
    let problems = format!("{:?}", drill.repair_risk());
    assert!(!problems.contains("--from-copy"), "{problems}");
    cluster.wait_for_three_voters(1);
}

/// With WireGuard in the kernel, another program has its port.
fn encryption_fails(drill: &mut DrillRun<'_>) {
    const FILE: &str = "/etc/bramble/config.toml";
    drill.deploy(Application::default().on_node(2));
    let settings = r#"{"spec": {"podNetwork": {"encryption": false}}}"#;
    drill.run_on(1, &format!("kubectl patch clustersettings cluster --type merge -p '{settings}'"));
    drill.cluster.wait_for_success(2, "! ip link show bramble.wg");
    drill.run_on(
        2,
        "! ip link add other type wireguard || { wg set other listen-port 8474; ip link set other up; }",
    );
    drill.run_on(2, &format!("sed -i '1i encrypt_pod_traffic = true' {FILE}"));
    drill.node_actions(2, "--restart-agent");
    drill.can_correct_file(FILE, &format!("sed -i /encrypt_pod_traffic/d {FILE}"));
    drill.repair_risk();
}

/// Other files use most of the disk, so that the volume fits on the other node.
fn full_disk(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume().on_node(2));
    drill.run("kubectl exec deployment/app -- sh -c 'yes | head -c 300000000 > /data/large; sync'");
    drill.run_on(2, "fallocate -l $(($(df --output=avail -BM /root | tr -dc 0-9) - 40))M /root/filler");
    drill.repair();
}

fn dead_card(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_copy().on_node(3));
    drill.destroy_node(3);
    drill.repair();
}

fn dead_voter(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_copy().on_node(1));
    drill.cluster.wait_for_learner(2);
    drill.destroy_node(1);
    drill.repair_risk();
}
