//! Tests which class and which volume a claim gets.

use resources::rules::storage::{
    DEFAULT_CLASS_ANNOTATION, LOCAL_PATH_PROVISIONER, PROVISIONED_BY_ANNOTATION,
};

use super::*;
use crate::testing::ControllerFixture;

fn new_fixture() -> ControllerFixture {
    ControllerFixture::new(&[&PERSISTENT_VOLUME_CLAIM_CONTROLLER, &PERSISTENT_VOLUME_CONTROLLER])
}

fn add_volume(fixture: &mut ControllerFixture, name: &str, size: &str, patch: &Value) {
    let spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"]});
    fixture.sim.add::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": spec}));
    fixture.sim.patch(PersistentVolume::KIND, "", name, patch).unwrap();
}

fn settled_claim(fixture: &mut ControllerFixture, name: &str) -> Value {
    fixture.reconcile_until_idle();
    json!(fixture.sim.get::<PersistentVolumeClaim>("d", name))
}

fn settled_volume(fixture: &mut ControllerFixture, name: &str) -> Value {
    fixture.reconcile_until_idle();
    json!(fixture.sim.get::<PersistentVolume>("", name))
}

/// The claim `data` is bound to the volume `first`.
fn fixture_with_bound_claim() -> ControllerFixture {
    let mut fixture = new_fixture();
    add_volume(&mut fixture, "first", "1Gi", &json!({}));
    add_claim(&mut fixture.sim, "data", "", "1Gi");
    fixture.reconcile_until_idle();
    fixture
}

#[test]
fn claim_without_a_class_gets_a_later_default() {
    let fixture = &mut new_fixture();
    add_claim(&mut fixture.sim, "empty", "", "1Gi");
    fixture.sim.add::<PersistentVolumeClaim>(
        json!({"metadata": {"name": "unset", "namespace": "d"}, "spec": {"accessModes": ["ReadWriteOnce"]}}),
    );
    for (name, is_default, class) in [("disk", "false", Value::Null), ("nas", "true", json!("nas"))] {
        let metadata = json!({"name": name, "annotations": {DEFAULT_CLASS_ANNOTATION: is_default}});
        fixture.sim.add::<StorageClass>(json!({"metadata": metadata, "provisioner": name}));
        assert_eq!(settled_claim(fixture, "unset")["spec"]["storageClassName"], class);
    }
    assert_eq!(settled_claim(fixture, "empty")["spec"]["storageClassName"], "");
}

#[test]
fn claim_prefers_a_fitting_reservation_and_then_the_fewest_access_modes() {
    let reference = json!({"namespace": "d", "name": "data"});
    let both_modes = ["ReadWriteOnce", "ReadWriteMany"];
    let local_path = json!({"annotations": {PROVISIONED_BY_ANNOTATION: LOCAL_PATH_PROVISIONER}});
    for (size, patch, expected) in [
        ("2Gi", json!({"spec": {"accessModes": both_modes}}), "large"),
        ("2Gi", json!({"spec": {"claimRef": reference, "accessModes": both_modes}}), "other"),
        ("2Gi", json!({"spec": {"claimRef": reference, "accessModes": ["ReadOnlyMany"]}}), "large"),
        ("1Gi", json!({"spec": {"claimRef": reference}}), "large"),
        ("1Gi", json!({"spec": {"claimRef": reference}, "metadata": local_path}), "other"),
    ] {
        let fixture = &mut new_fixture();
        add_volume(fixture, "large", "9Gi", &json!({}));
        add_volume(fixture, "other", size, &patch);
        add_claim(&mut fixture.sim, "data", "", "2Gi");
        assert_eq!(settled_claim(fixture, "data")["spec"]["volumeName"], expected, "{size} {patch}");
    }
}

#[test]
fn second_volume_of_a_claim_is_given_back() {
    for (policy, phase, keeps_uid) in [("Delete", "Released", true), ("Retain", "Available", false)] {
        let fixture = &mut fixture_with_bound_claim();
        let reference = settled_volume(fixture, "first")["spec"]["claimRef"].take();
        let patch = json!({"metadata": {"annotations": {PROVISIONED_BY_ANNOTATION: "nas"}},
            "spec": {"claimRef": reference, "persistentVolumeReclaimPolicy": policy}});
        add_volume(fixture, "second", "1Gi", &patch);
        let volume = settled_volume(fixture, "second");
        assert_eq!(volume["status"]["phase"], phase);
        assert_eq!(volume["spec"]["claimRef"]["uid"].is_string(), keeps_uid);
    }
}

#[test]
fn claim_is_lost_while_its_volume_belongs_to_another_claim() {
    let fixture = &mut fixture_with_bound_claim();
    for (reference, phase) in [(json!({"namespace": "d", "name": "other"}), "Lost"), (Value::Null, "Bound")] {
        fixture.sim.edit::<PersistentVolume>("", "first", |volume| volume["spec"]["claimRef"] = reference);
        assert_eq!(settled_claim(fixture, "data")["status"]["phase"], phase);
    }
}

#[test]
fn deleted_claim_in_use_takes_its_volume_back_unless_the_data_would_be_erased() {
    for (policy, phase) in [("Retain", "Bound"), ("Delete", "Available")] {
        let fixture = &mut fixture_with_bound_claim();
        fixture.sim.add::<Pod>(json!({"metadata": {"name": "p", "namespace": "d"}, "spec": {
            "nodeName": "n1", "containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
        fixture.sim.edit::<PersistentVolumeClaim>("d", "data", mark_deleted);
        let patch = json!({"spec": {"claimRef": null, "persistentVolumeReclaimPolicy": policy}});
        fixture.sim.patch(PersistentVolume::KIND, "", "first", &patch).unwrap();
        assert_eq!(settled_volume(fixture, "first")["status"]["phase"], phase);
    }
}
