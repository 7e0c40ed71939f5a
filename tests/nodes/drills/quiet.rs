//! Ordinary work on a cluster sends no message.

use super::harness::{Application, DrillCluster, DrillRun, PROBLEMS_OF_THE_LAB};
use super::nodes::drain;

/// A node of the lab restarts about three times as fast as a Pi. With the clock of the other drills, each restart
/// would count as an outage of many minutes.
const CLOCK: &str = "BRAMBLE_NOTIFY_SPEED=3";
const LAST_PROBLEM: &str = "Pod/quiet/last/PodsFail";
const WAIT_FOR_ROLLOUT: &str = "kubectl rollout status deployment app --timeout=180s";

fn reboot(cluster: &DrillCluster, node: usize) {
    cluster.node_actions(node, "--stop --start");
    cluster.wait_for_healthy_agent(node);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn rollouts_reboots_and_elections_send_nothing() {
    let cluster = DrillCluster::start_with_environment("drill-quiet", "--nodes 3", CLOCK);
    let mut drill = DrillRun::new(&cluster, "quiet", &[]);
    drill.deploy(Application::default().with_copy().with_site().on_node(2));
    for strategy in ["Recreate", "RollingUpdate"] {
        drill.run(&format!(
            r#"kubectl patch deployment app -p '{{"spec": {{"strategy": {{"type": "{strategy}"}}}}}}'"#
        ));
        drill.run(&format!("kubectl set env deployment/app VERSION={strategy}; {WAIT_FOR_ROLLOUT}"));
    }

    drain(&drill, 2);
    reboot(&cluster, 2);
    drill.run(&format!("kubectl uncordon node2; {WAIT_FOR_ROLLOUT}"));

    let leader = cluster.wait_for_leader(1);
    cluster.wait_until("another node leads", |_| {
        reboot(&cluster, leader);
        (cluster.wait_for_leader(leader) != leader).then_some(())
    });

    // A message about the work above would arrive before the message about this pod.
    drill.run("kubectl run last --image absent --image-pull-policy Never");
    cluster
        .wait_until("a message about the last pod", |_| cluster.receiver.is_open(LAST_PROBLEM).then_some(()));
    for message in cluster.receiver.messages() {
        for problem in message["problems"].as_array().expect("a list") {
            let id = problem["id"].as_str().expect("an id");
            let is_of_lab = PROBLEMS_OF_THE_LAB.iter().any(|kind| id.ends_with(kind.reason()));
            assert!(problem["transition"] == "began" && (id == LAST_PROBLEM || is_of_lab), "{message:#}");
        }
    }
}
