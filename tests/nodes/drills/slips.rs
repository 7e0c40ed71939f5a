//! Drills for an owner's slips with settings and with `kubectl delete`.

use serde_json::json;
use tests::web::CURL;

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::state::settings::patch_command;

const CONFIG_FILE: &str = "/etc/bramble/config.toml";

drills! {
    #[ignore = "slow: hack/test --release"]
    fn slips_of_the_owner() { DrillCluster::start("drill-slips", "--nodes 1") } run_in_turn {
        deleted_claim_in_use => [DeletionPending],
        forgotten_restart => [SettingsNeedRestart],
        contradicting_file => [SettingsConflict],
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

fn move_site_to_port(drill: &mut DrillRun<'_>, port: u16) {
    drill.deploy(Application::default());
    drill.run(&format!("kubectl create ingress app --rule 'port{port}.test/*=app:80'"));
    drill.run(&patch_command(&json!({"ingress": {"httpPort": port}})));
    let request =
        format!("{CURL} -f -H 'Host: port{port}.test' http://{}:{port}/", drill.cluster.node_address(1));
    drill.probe(move |cluster| cluster.try_run("lan", &request).code == 0);
}

fn forgotten_restart(drill: &mut DrillRun<'_>) {
    move_site_to_port(drill, 81);
    drill.repair_risk();
}

fn contradicting_file(drill: &mut DrillRun<'_>) {
    drill.run(&format!("sed -i '1i ingress.http_port = 83' {CONFIG_FILE}"));
    drill.node_actions(1, "--restart-agent");
    drill.cluster.wait_for_healthy_agent(1);
    move_site_to_port(drill, 82);
    drill.can_correct_file(CONFIG_FILE, &format!("sed -i 1d {CONFIG_FILE}"));
    drill.repair_risk();
}

fn deleted_running_node(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.skips("disable-node");
    drill.run("kubectl delete node node1; kubectl delete pods --all --wait=false");
    drill.repair();
}
