use serde_json::Value;
use tokio::time::Instant;
use volume_rules::{RECOVER_AFTER_ANNOTATION, TransferStep, VolumeTransfer, initial_revision};

use super::*;
use crate::framework::controller::ReconcileKey;
use crate::framework::write::TargetObject;
use crate::testing::{SimulatedApi, run_reconcile, test_config};

/// The volume is on node `a`, and has `transfer` as its annotation. Only `nodes` exist.
fn cluster_with_volume(nodes: &[&str], settings: &Value, transfer: Option<VolumeTransfer>) -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    for name in nodes {
        sim.add::<Node>(json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}}));
    }
    sim.add::<PersistentVolumeClaim>(
        json!({"metadata": {"name": "data", "namespace": "d", "annotations": settings},
        "spec": {"volumeName": "pvc-1"}}),
    );
    let mut annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
    if let Some(transfer) = transfer {
        annotations[TRANSFER_ANNOTATION] = json!(transfer.to_annotation());
    }
    let claim = sim.all::<PersistentVolumeClaim>().remove(0);
    sim.add::<PersistentVolume>(json!({"metadata": {"name": "pvc-1", "annotations": annotations}, "spec": {
        "local": {"path": "/volumes/pvc-1"}, "claimRef": {"namespace": "d", "name": "data", "uid": claim.uid()},
        "nodeAffinity": super::super::affinity_to_host("a".to_owned())}}));
    sim
}

fn read_volume(sim: &SimulatedApi) -> PersistentVolume {
    sim.all::<PersistentVolume>().remove(0)
}

fn settle(sim: &mut SimulatedApi) -> LocalVolume {
    for _ in 0..10 {
        let (now, key) = (Instant::now(), ReconcileKey::new(&VOLUME_COPY_CONTROLLER, "", "pvc-1"));
        let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
        sim.execute(writes).1.unwrap();
    }
    LocalVolume::parse(&read_volume(sim)).unwrap()
}

fn transfer(step: TransferStep, node: &str) -> VolumeTransfer {
    VolumeTransfer { id: "1".to_owned(), step, node: node.to_owned(), moved_from: None }
}

#[test]
fn annotations_do_not_make_an_old_volume_look_new() {
    let mut sim = cluster_with_volume(&["a", "b"], &json!({COPY_INTERVAL_ANNOTATION: "1m"}), None);
    let revision = initial_revision(&read_volume(&sim));
    assert_eq!(settle(&mut sim).copy_node.as_deref(), Some("b"));
    assert_ne!(read_volume(&sim).resource_version(), Some(revision.to_string()));
    assert_eq!(initial_revision(&read_volume(&sim)), revision);
}

#[test]
fn move_changes_the_node_and_the_epoch_only_if_both_nodes_are_ready() {
    for (nodes, expected_node) in [(["a", "b"], "b"), (["a", "c"], "a"), (["b", "c"], "a")] {
        let volume =
            settle(&mut cluster_with_volume(&nodes, &json!({}), Some(transfer(TransferStep::Copy, "b"))));
        assert_eq!((volume.placement.node.as_str(), volume.transfer), (expected_node, None));
        assert_eq!(volume.placement.epoch > 0, expected_node == "b");
    }
}

#[test]
fn recovery_is_automatic_only_on_request_and_finds_copies_on_other_nodes() {
    let mut settings = json!({COPY_INTERVAL_ANNOTATION: "1m", COPY_NODE_ANNOTATION: "c"});
    assert_eq!(settle(&mut cluster_with_volume(&["b", "c"], &settings, None)).placement.node, "a");
    settings[RECOVER_AFTER_ANNOTATION] = json!("1m");
    assert_eq!(settle(&mut cluster_with_volume(&["a", "b", "c"], &settings, None)).placement.node, "a");
    assert_eq!(settle(&mut cluster_with_volume(&["b"], &settings, None)).placement.node, "a");
    assert_eq!(settle(&mut cluster_with_volume(&["b", "c"], &settings, None)).placement.node, "b");
}

#[test]
fn volume_returns_to_its_old_node_if_the_target_of_a_move_is_lost() {
    let settings = json!({COPY_INTERVAL_ANNOTATION: "1m", RECOVER_AFTER_ANNOTATION: "1m"});
    let old = volume_rules::VolumePlacement { node: "c".to_owned(), epoch: 3 };
    let activation =
        VolumeTransfer { moved_from: Some(old.clone()), ..transfer(TransferStep::Activate, "a") };
    let volume = settle(&mut cluster_with_volume(&["b"], &settings, Some(activation.clone())));
    assert_eq!(volume.unconfirmed_move(), Some(&old));
    let volume = settle(&mut cluster_with_volume(&["b", "c"], &settings, Some(activation)));
    assert_eq!((volume.placement, volume.transfer), (old, None));
}

#[test]
fn recovery_ignores_other_mistakes_but_not_the_selector_of_a_pod() {
    let settings = json!({COPY_INTERVAL_ANNOTATION: "1m", RECOVER_AFTER_ANNOTATION: "1m"});
    for (selector, expected_node) in [(json!({}), "b"), (json!({"disk": "ssd"}), "a")] {
        let mut sim = cluster_with_volume(&["a", "b"], &settings, None);
        settle(&mut sim);
        sim.add::<Pod>(json!({"metadata": {"name": "db", "namespace": "d"}, "spec": {"containers": [], "nodeSelector": selector,
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
        let claim = sim.all::<PersistentVolumeClaim>().remove(0);
        let add_mistake = super::super::patch_unless_changed(
            &claim,
            json!({"annotations": {"bramble.io/copy": "?"}}),
            json!({}),
        );
        let delete_node = ApiWrite::delete(TargetObject::from_object(&sim.all::<Node>()[0]));
        sim.execute(vec![add_mistake, delete_node]).1.unwrap();
        assert_eq!(settle(&mut sim).placement.node, expected_node);
    }
}
