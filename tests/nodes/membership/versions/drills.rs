//! The remedies in a cluster that still has an older agent.

use super::{install_agent, old_agent_path, upgrade_agent};
use crate::drills::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --full"]
    fn worker_with_an_older_agent() {
        let cluster = DrillCluster::start("drill-old", "--nodes 2");
        install_agent(&cluster, 2, &old_agent_path());
        cluster
    } run_in_turn {
        new_ranges => [],
    }
}

/// The command cannot know the version of a node that does not answer. Such a node follows after its upgrade.
fn new_ranges(drill: &mut DrillRun<'_>) {
    const COMMAND: &str = "kube-config change-ranges --cluster-cidr 10.42.0.0/16 --service-cidr 10.43.0.0/24";
    let cluster = drill.cluster;
    drill.deploy(Application::default().with_volume().on_node(2));
    let error = cluster.expect_failure(1, COMMAND);
    assert!(error.contains("the version of node2 cannot"), "{error}");

    drill.node_actions(2, "--cut");
    let output = cluster.run(1, &format!("{COMMAND} 2>&1"));
    assert!(output.contains("node2 does not answer"), "{output}");
    drill.node_actions(2, "--mend");
    cluster.wait_for_leader(2);
    upgrade_agent(cluster, 2);
    let request =
        "curl -fs --noproxy '*' --max-time 4 -w '%{remote_ip}' http://app.new-ranges.svc.cluster.local./";
    for node in 1..=2 {
        assert!(cluster.wait_for_success(node, request).starts_with("new-ranges\n10.4"));
    }
}
