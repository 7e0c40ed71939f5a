//! Drills for an owner's slips with settings and with `kubectl delete`.

use problem_kinds::ProblemKind;
use serde_json::json;

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::state::settings::{free_address, patch_command};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn slips_of_the_owner() { DrillCluster::start("drill-slips", "--nodes 1") } run_in_turn {
        deleted_claim_in_use => [DeletionPending],
        edited_annotation => [SettingsEditUndone],
        deleted_running_node => [NodeDeleted],
    }
}

fn deleted_claim_in_use(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run("kubectl apply view-last-applied pvc/data >claim.yaml; kubectl delete pvc data --wait=false");
    drill.can_correct(
        "PersistentVolumeClaim",
        "data",
        "kubectl wait --for delete pvc/data; kubectl apply -f claim.yaml",
    );
    drill.repair_risk();
}

fn edited_annotation(drill: &mut DrillRun<'_>) {
    let address = free_address(drill.cluster, 50);
    drill.run(&format!("kubectl annotate namespace kube-system bramble.io/cluster-address={address}"));
    drill.wait_for_problem(ProblemKind::SettingsEditUndone);
    drill.can_correct("ClusterSettings", "cluster", &patch_command(&json!({"clusterAddress": address})));
    drill.probe(move |cluster| cluster.run(1, "ip address").contains(&format!(" {address}/")));
    drill.repair_risk();
}

fn deleted_running_node(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.skips("disable-node");
    drill.run("kubectl delete node node1; kubectl delete pods --all --wait=false");
    drill.repair();
}
