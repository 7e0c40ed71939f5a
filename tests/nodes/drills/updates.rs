//! Drills for automatic updates. The nodes of the lab have no boot slots, so a drill stores the result of the window, and
//! plays the boot loader. `tests/qemu/tests/upgrade.rs` has real installations and rollbacks.

use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use super::harness::{DrillCluster, DrillRun, drills};
use crate::state::settings::{patch_command, wait_for_value};

const OLD_VERSION: &str = "0.0.9";
/// The version of the bundle in the fixtures.
const NEW_VERSION: &str = "0.1.0";

drills! {
    fn rolled_back_updates() { start_cluster("drill-rollback") } run_in_turn {
        rolled_back_update => [UpdateRolledBack],
    }

    #[ignore = "slow: hack/test --release"]
    fn failed_updates() { start_cluster("drill-updates") } run_in_turn {
        held_back_update => [UpdateHeldBack],
        failed_update => [UpdateFailed],
        notice => [UpdateHeldBack],
        invalid_update_state => [UpdateWindowFailing],
    }
}

fn start_cluster(name: &str) -> DrillCluster {
    DrillCluster::start_with_settings(name, "--nodes 1", "update_index = \"/root/index.json\"")
}

fn boot_version(cluster: &DrillCluster, version: &str) {
    let system = format!("Bramble {version} (rpi-3)");
    cluster.run(1, &format!("rm /etc/os-release && echo 'PRETTY_NAME=\"{system}\"' >/etc/os-release"));
    cluster.node_actions(1, "--restart-agent");
    cluster.wait_for_stdout(1, "kubectl get node node1 -o jsonpath={.status.nodeInfo.osImage}", &system);
    cluster.wait_for_healthy_agent(1);
}

fn publish_release(drill: &DrillRun<'_>) {
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/compatibility/fixtures/update/format-1");
    for name in ["bramble.update", "update-key.pub.pem"] {
        std::fs::copy(format!("{fixtures}/{name}"), drill.cluster.working_dir_on_host(1).join(name))
            .expect("a fixture");
    }
    let bundle = json!({"version": NEW_VERSION, "board": "rpi-3", "url": "bramble.update"});
    let index = json!({"format": "bramble-update-index/1", "bundles": [bundle]});
    drill
        .run(&format!("echo '{index}' >index.json; install -Dt /etc/bramble/update-keys update-key.pub.pem"));
}

/// The window stays closed during the drill.
fn store_state(drill: &DrillRun<'_>, state: &str) {
    let window = drill.run("LC_ALL=C date -d +3days '+%A 03:00'").trim().to_owned();
    drill.run(&patch_command(&json!({"updates": {"window": window}})));
    wait_for_value(drill.cluster, "/status/inEffect/updates/window", window);
    let patch = json!({"data": {"state.json": state}});
    drill
        .cluster
        .run(1, &format!("kubectl -n kube-system patch configmap bramble-update-window -p '{patch}'"));
}

fn list_upgrade_annotations(cluster: &DrillCluster) -> Vec<String> {
    let annotations = cluster.api::<Node>().get("node1").metadata.annotations.unwrap_or_default();
    annotations.into_keys().filter(|name| name.starts_with("bramble.io/upgrade")).collect()
}

fn repeat_update(drill: &mut DrillRun<'_>, outcome: &str) {
    publish_release(drill);
    // The command leaves out a node that has installed the same bundle in an earlier drill.
    for name in list_upgrade_annotations(drill.cluster) {
        drill.run(&format!("kubectl annotate node node1 {name}-"));
    }
    boot_version(drill.cluster, OLD_VERSION);
    let result = json!({
        "time": "2026-01-04T03:00:00Z", "outcome": outcome, "message": "The update has not reached node1.",
        "detail": "", "oldVersions": {"node1": OLD_VERSION},
    });
    store_state(drill, &json!({"lastResult": result}).to_string());
    drill.probe(|cluster| {
        let is_updated = cluster.run(1, "cat /etc/os-release").contains(NEW_VERSION);
        if !is_updated && !list_upgrade_annotations(cluster).is_empty() {
            boot_version(cluster, NEW_VERSION);
        }
        is_updated
    });
    drill.repair_risk();
}

fn held_back_update(drill: &mut DrillRun<'_>) {
    repeat_update(drill, "heldBack");
}

fn failed_update(drill: &mut DrillRun<'_>) {
    repeat_update(drill, "failed");
}

fn rolled_back_update(drill: &mut DrillRun<'_>) {
    // The command reads the boot slots.
    drill.skips("--status");
    repeat_update(drill, "rolledBack");
}

fn invalid_update_state(drill: &mut DrillRun<'_>) {
    store_state(drill, "{");
    drill.probe(|cluster| cluster.try_run(1, "kube-config upgrade --window").code == 0);
    drill.repair();
}

fn notice(drill: &mut DrillRun<'_>) {
    let result = json!({
        "time": "2026-01-04T03:00:00Z", "outcome": "heldBack", "message": "The update is held back.",
        "detail": "Notice of version 0.3.0: x", "oldVersions": {"node1": NEW_VERSION}, "notices": ["0.3.0"],
    });
    store_state(drill, &json!({"lastResult": result}).to_string());
    drill.probe(|cluster| cluster.run(1, "kube-config upgrade --window --json").contains("agreedNotices"));
    drill.repair_risk();
}
