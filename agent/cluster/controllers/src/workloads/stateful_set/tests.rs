use std::time::Duration;

use k8s_openapi::api::{
    apps::v1::{StatefulSet, StatefulSetStatus},
    core::v1::{PersistentVolumeClaim, Pod},
};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::STATEFUL_SET_CONTROLLER;
use crate::cache::kind::TypedKind;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::pod;
use crate::testing::ControllerFixture;

fn stateful_set_with_spec(spec_fields: Value) -> Value {
    let mut set = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": 2, "serviceName": "svc", "podManagementPolicy": "OrderedReady",
            "selector": {"matchLabels": {"app": "web"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "1"}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}}],
        },
    });
    for (key, value) in spec_fields.as_object().unwrap() {
        set["spec"][key] = value.clone();
    }
    set
}

fn fixture_with_stateful_set(spec_fields: Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&STATEFUL_SET_CONTROLLER]);
    fixture.sim.add::<StatefulSet>(stateful_set_with_spec(spec_fields));
    fixture.reconcile_until_idle();
    fixture
}

fn pod_image(p: &Pod) -> String {
    p.spec.as_ref().unwrap().containers[0].image.clone().unwrap()
}

/// Returns the names and images of the active pods.
fn active_pods_with_image(fixture: &ControllerFixture) -> Vec<String> {
    let active_pods = fixture.sim.all::<Pod>().into_iter().filter(pod::is_pod_active);
    active_pods.map(|p| format!("{}:{}", p.metadata.name.as_deref().unwrap(), pod_image(&p))).collect()
}

fn claim_names(fixture: &ControllerFixture) -> Vec<String> {
    fixture.sim.all::<PersistentVolumeClaim>().into_iter().filter_map(|c| c.metadata.name).collect()
}

fn stateful_set_status(fixture: &ControllerFixture) -> StatefulSetStatus {
    fixture.sim.get::<StatefulSet>("default", "web").unwrap().status.unwrap()
}

fn edit_spec(fixture: &mut ControllerFixture, field: &str, value: Value) {
    fixture.sim.edit::<StatefulSet>("default", "web", |v| v["spec"][field] = value);
    fixture.reconcile_until_idle();
}

fn set_image(fixture: &mut ControllerFixture, image: &str) {
    fixture.sim.edit::<StatefulSet>("default", "web", |v| {
        v["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
    });
    fixture.reconcile_until_idle();
}

fn make_pods_ready(fixture: &mut ControllerFixture, names: &[&str]) {
    names.iter().for_each(|name| fixture.make_pod_ready(name));
    fixture.reconcile_until_idle();
}

/// Deletes a pod that no kubelet has to stop first.
fn delete_pod(fixture: &mut ControllerFixture, name: &str) {
    let target = TargetObject::from_object(&fixture.sim.get::<Pod>("default", name).unwrap());
    fixture.sim.delete(&target, None, DeletionPropagation::Background).unwrap();
    fixture.reconcile_until_idle();
}

#[test]
fn pods_are_created_in_order_and_deleted_in_reverse() {
    let mut fixture = fixture_with_stateful_set(json!({}));
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1"]);
    let p = fixture.sim.get::<Pod>("default", "web-0").unwrap();
    let spec = p.spec.as_ref().unwrap();
    assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("web-0"), Some("svc")));
    let volume = &spec.volumes.as_ref().unwrap()[0];
    assert_eq!(volume.persistent_volume_claim.as_ref().unwrap().claim_name, "data-web-0");
    let labels = p.metadata.labels.as_ref().unwrap();
    assert_eq!(labels["statefulset.kubernetes.io/pod-name"], "web-0");
    assert_eq!(labels["apps.kubernetes.io/pod-index"], "0");
    assert_eq!(
        Some(&labels["controller-revision-hash"]),
        stateful_set_status(&fixture).update_revision.as_ref()
    );
    make_pods_ready(&mut fixture, &["web-0"]);
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:1"]);
    make_pods_ready(&mut fixture, &["web-1"]);
    assert_eq!(claim_names(&fixture), ["data-web-0", "data-web-1"]);
    let status = stateful_set_status(&fixture);
    assert_eq!((status.replicas, status.ready_replicas, status.available_replicas), (2, Some(2), Some(2)));
    assert_eq!((status.current_replicas, status.updated_replicas), (Some(2), Some(2)));
    assert!(
        fixture
            .recorded_events
            .contains(&"SuccessfulCreate: create Pod web-1 in StatefulSet web successful".into())
    );
    edit_spec(&mut fixture, "replicas", json!(1));
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1"]);
    assert_eq!(claim_names(&fixture).len(), 2, "claims are retained");
    edit_spec(&mut fixture, "ordinals", json!({"start": 5}));
    // The new range starts with its first pod. The old pods are outside of it and are deleted later.
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-5:1"]);
    make_pods_ready(&mut fixture, &["web-5"]);
    assert_eq!(active_pods_with_image(&fixture), ["web-5:1"]);
}

#[test]
fn parallel_policy_creates_and_deletes_all_pods_at_once() {
    let mut fixture = fixture_with_stateful_set(json!({"podManagementPolicy": "Parallel", "replicas": 3}));
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:1", "web-2:1"]);
    edit_spec(&mut fixture, "replicas", json!(0));
    assert_eq!(active_pods_with_image(&fixture).len(), 0);
}

#[test]
fn rolling_update_starts_at_last_pod_and_stops_at_partition() {
    let mut fixture = fixture_with_stateful_set(json!({"podManagementPolicy": "Parallel", "replicas": 3}));
    let pod_names = ["web-0", "web-1", "web-2"];
    make_pods_ready(&mut fixture, &pod_names);
    let partition = |n: i32| json!({"type": "RollingUpdate", "rollingUpdate": {"partition": n}});
    edit_spec(&mut fixture, "updateStrategy", partition(2));
    set_image(&mut fixture, "2");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:1", "web-2:2"]);
    make_pods_ready(&mut fixture, &["web-2"]);
    let status = stateful_set_status(&fixture);
    assert_eq!((status.current_replicas, status.updated_replicas), (Some(2), Some(1)));
    assert_ne!(status.current_revision, status.update_revision);
    // A pod below the partition is created again with the old template.
    delete_pod(&mut fixture, "web-0");
    assert_eq!(active_pods_with_image(&fixture)[0], "web-0:1");
    make_pods_ready(&mut fixture, &["web-0"]);
    edit_spec(&mut fixture, "updateStrategy", partition(0));
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:2", "web-2:2"]);
    make_pods_ready(&mut fixture, &["web-1"]);
    assert_eq!(active_pods_with_image(&fixture), ["web-0:2", "web-1:2", "web-2:2"]);
    make_pods_ready(&mut fixture, &["web-0"]);
    let status = stateful_set_status(&fixture);
    assert_eq!((status.current_replicas, &status.current_revision), (Some(3), &status.update_revision));
    // A failing update stops, and a rollback replaces the pod that fails.
    set_image(&mut fixture, "3");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:2", "web-1:2", "web-2:3"]);
    set_image(&mut fixture, "2");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:2", "web-1:2", "web-2:2"]);
}

#[test]
fn on_delete_strategy_updates_only_deleted_pods() {
    let mut fixture = fixture_with_stateful_set(
        json!({"podManagementPolicy": "Parallel", "updateStrategy": {"type": "OnDelete"}}),
    );
    make_pods_ready(&mut fixture, &["web-0", "web-1"]);
    set_image(&mut fixture, "2");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:1"]);
    delete_pod(&mut fixture, "web-0");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:2", "web-1:1"]);
}

#[test]
fn failed_pod_is_recreated_with_same_name() {
    let mut fixture = fixture_with_stateful_set(json!({}));
    let old_uid = fixture.sim.get::<Pod>("default", "web-0").unwrap().metadata.uid;
    fixture.end_pod("web-0", "Failed");
    fixture.reconcile_until_idle();
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1"]);
    assert_ne!(fixture.sim.get::<Pod>("default", "web-0").unwrap().metadata.uid, old_uid);
    assert!(fixture.recorded_events.iter().any(|t| t.starts_with("RecreatingFailedPod: ")));
}

#[test]
fn failed_pods_are_removed_by_a_scale_down() {
    let mut fixture = fixture_with_stateful_set(json!({}));
    make_pods_ready(&mut fixture, &["web-0"]);
    make_pods_ready(&mut fixture, &["web-1"]);
    fixture.sim.edit::<StatefulSet>("default", "web", |set| set["spec"]["replicas"] = json!(0));
    fixture.end_pod("web-0", "Failed");
    fixture.end_pod("web-1", "Failed");
    fixture.reconcile_until_idle();
    assert!(fixture.sim.all::<Pod>().is_empty());
}

#[test]
fn claim_retention_policy_sets_owners_of_claims() {
    let policy = |when_deleted: &str, when_scaled: &str| json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
    let mut fixture = fixture_with_stateful_set(json!({
        "podManagementPolicy": "Parallel", "persistentVolumeClaimRetentionPolicy": policy("Delete", "Delete")}));
    let owner_kinds = |fixture: &ControllerFixture, name: &str| {
        let claim = fixture.sim.get::<PersistentVolumeClaim>("default", name).unwrap();
        let owners = claim.metadata.owner_references.unwrap_or_default();
        owners.into_iter().map(|o| o.kind).collect::<Vec<_>>()
    };
    assert_eq!(owner_kinds(&fixture, "data-web-1"), ["StatefulSet"]);
    fixture.sim.edit::<Pod>("default", "web-1", |p| p["spec"]["nodeName"] = json!("n1"));
    edit_spec(&mut fixture, "replicas", json!(1));
    assert_eq!(owner_kinds(&fixture, "data-web-1"), ["Pod"]);
    assert_eq!(owner_kinds(&fixture, "data-web-0"), ["StatefulSet"]);
    edit_spec(&mut fixture, "persistentVolumeClaimRetentionPolicy", policy("Retain", "Retain"));
    assert_eq!(owner_kinds(&fixture, "data-web-0").len(), 0);
}

#[test]
fn claim_of_another_controller_is_not_deleted_with_its_pod() {
    let mut fixture =
        fixture_with_stateful_set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}));
    let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "operator", "uid": "u", "controller": true}]);
    fixture.sim.edit::<PersistentVolumeClaim>("default", "data-web-0", |c| {
        c["metadata"]["ownerReferences"] = owners.clone()
    });
    edit_spec(&mut fixture, "replicas", json!(0));
    let claim = fixture.sim.get::<PersistentVolumeClaim>("default", "data-web-0").unwrap();
    assert_eq!((json!(claim.metadata.owner_references), fixture.sim.all::<Pod>().len()), (owners, 0));
}

#[test]
fn stateful_set_becomes_the_controller_of_a_claim_that_it_only_owns() {
    let mut fixture =
        fixture_with_stateful_set(json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"}}));
    fixture.sim.edit::<PersistentVolumeClaim>("default", "data-web-0", |claim| {
        claim["metadata"]["ownerReferences"][0]["controller"] = json!(false);
    });
    fixture.reconcile_until_idle();
    let claim = fixture.sim.get::<PersistentVolumeClaim>("default", "data-web-0").unwrap();
    let owners = claim.metadata.owner_references.unwrap();
    assert_eq!((owners.len(), owners[0].controller), (1, Some(true)));
}

#[test]
fn stuck_stateful_set_releases_its_claims_but_does_not_adopt_them() {
    let policy = "persistentVolumeClaimRetentionPolicy";
    let mut fixture = fixture_with_stateful_set(json!({policy: {"whenDeleted": "Delete"}}));
    let has_owner = |fixture: &ControllerFixture| {
        fixture.sim.all::<PersistentVolumeClaim>()[0]
            .metadata
            .owner_references
            .iter()
            .any(|list| !list.is_empty())
    };
    fixture.set_pod_status("web-0", json!({"phase": "Running"}));
    for when_deleted in ["Retain", "Delete"] {
        edit_spec(&mut fixture, policy, json!({"whenDeleted": when_deleted}));
        assert!(!has_owner(&fixture), "{when_deleted}");
    }
    make_pods_ready(&mut fixture, &["web-0"]);
    assert!(has_owner(&fixture));
}

#[test]
fn new_pod_waits_for_the_deletion_of_a_scaled_down_claim() {
    let mut fixture =
        fixture_with_stateful_set(json!({"persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"}}));
    edit_spec(&mut fixture, "replicas", json!(0));
    edit_spec(&mut fixture, "replicas", json!(1));
    assert!(active_pods_with_image(&fixture).is_empty());
    fixture.sim.remove(&(PersistentVolumeClaim::KIND, "default".into(), "data-web-0".into()));
    fixture.reconcile_until_idle();
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1"]);
}

#[test]
fn blocked_scale_down_holds_back_an_update() {
    let mut fixture = fixture_with_stateful_set(json!({"replicas": 3}));
    make_pods_ready(&mut fixture, &["web-0"]);
    make_pods_ready(&mut fixture, &["web-1"]);
    fixture.set_pod_status("web-1", json!({"phase": "Running"}));
    edit_spec(&mut fixture, "replicas", json!(1));
    set_image(&mut fixture, "2");
    assert_eq!(active_pods_with_image(&fixture), ["web-0:1", "web-1:1", "web-2:1"]);
}

#[test]
fn orphan_is_labeled_or_replaced() {
    for phase in ["Running", "Failed"] {
        let mut fixture = fixture_with_stateful_set(json!({"replicas": 0}));
        fixture.sim.add::<Pod>(json!({"status": {"phase": phase},
            "metadata": {"name": "web-0", "namespace": "default", "labels": {"app": "web"}}}));
        edit_spec(&mut fixture, "replicas", json!(1));
        let p = fixture.sim.get::<Pod>("default", "web-0").unwrap();
        assert!(pod::is_pod_active(&p), "{phase}");
        assert_eq!(p.metadata.labels.unwrap()[super::POD_NAME_LABEL], "web-0");
    }
}

#[derive(Clone, Debug)]
enum StatefulSetTestEvent {
    Reconcile(usize),
    DeliverChanges(usize),
    Ready(usize),
    Fail(usize),
    Delete(usize),
    Scale(i32),
    SetImage(u8),
    SetPartition(i32),
    NewLeader,
}

fn test_event_sequences() -> impl Strategy<Value = Vec<StatefulSetTestEvent>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 1..4_usize].prop_map(StatefulSetTestEvent::Reconcile),
        5 => (0..6_usize).prop_map(StatefulSetTestEvent::DeliverChanges),
        4 => (0..8_usize).prop_map(StatefulSetTestEvent::Ready),
        1 => (0..8_usize).prop_map(StatefulSetTestEvent::Fail),
        1 => (0..8_usize).prop_map(StatefulSetTestEvent::Delete),
        1 => (0..5_i32).prop_map(StatefulSetTestEvent::Scale),
        1 => (1..4_u8).prop_map(StatefulSetTestEvent::SetImage),
        1 => (0..3_i32).prop_map(StatefulSetTestEvent::SetPartition),
        1 => Just(StatefulSetTestEvent::NewLeader),
    ];
    proptest::collection::vec(step, 1..60)
}

fn apply_test_event(fixture: &mut ControllerFixture, step: &StatefulSetTestEvent) {
    let nth_pod = |fixture: &ControllerFixture, i: usize| {
        let pods: Vec<Pod> = fixture.sim.all::<Pod>().into_iter().filter(pod::is_pod_active).collect();
        (!pods.is_empty()).then(|| pods[i % pods.len()].clone())
    };
    let name = |p: &Pod| p.metadata.name.clone().unwrap();
    let edit = |fixture: &mut ControllerFixture, pointer: &str, value: Value| {
        fixture.sim.edit::<StatefulSet>("default", "web", |v| *v.pointer_mut(pointer).unwrap() = value);
    };
    match step {
        StatefulSetTestEvent::Reconcile(writes) => {
            fixture.reconcile_next(*writes);
        }
        StatefulSetTestEvent::DeliverChanges(count) => fixture.deliver_changes(*count),
        StatefulSetTestEvent::Ready(i) => {
            nth_pod(fixture, *i).iter().for_each(|p| fixture.make_pod_ready(&name(p)))
        }
        StatefulSetTestEvent::Fail(i) => {
            nth_pod(fixture, *i).iter().for_each(|p| fixture.end_pod(&name(p), "Failed"))
        }
        StatefulSetTestEvent::Delete(i) => nth_pod(fixture, *i).iter().for_each(|p| {
            let _ = fixture.sim.delete(&TargetObject::from_object(p), None, DeletionPropagation::Background);
        }),
        StatefulSetTestEvent::Scale(n) => edit(fixture, "/spec/replicas", json!(n)),
        StatefulSetTestEvent::SetImage(n) => {
            edit(fixture, "/spec/template/spec/containers/0/image", json!(n.to_string()))
        }
        StatefulSetTestEvent::SetPartition(n) => {
            edit(fixture, "/spec/updateStrategy/rollingUpdate/partition", json!(n))
        }
        StatefulSetTestEvent::NewLeader => fixture.change_leader(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// No matter how late changes arrive, there are never more pods than the highest number of replicas that
    /// was requested, and with OrderedReady at most one is created at a time. In the end, exactly the
    /// requested pods exist, and those at or above the partition have the current template.
    #[test]
    fn requested_pods_exist_in_the_end(steps in test_event_sequences(), is_parallel in any::<bool>()) {
        let policy = if is_parallel { "Parallel" } else { "OrderedReady" };
        let mut fixture = fixture_with_stateful_set(json!({"podManagementPolicy": policy}));
        let mut max_pods = 2;
        for step in &steps {
            let old_count = active_pods_with_image(&fixture).len();
            apply_test_event(&mut fixture, step);
            if let StatefulSetTestEvent::Scale(n) = step {
                max_pods = max_pods.max(usize::try_from(*n).unwrap());
            }
            prop_assert!(active_pods_with_image(&fixture).len() <= max_pods);
            if !is_parallel && matches!(step, StatefulSetTestEvent::Reconcile(_)) && active_pods_with_image(&fixture).len() > old_count {
                prop_assert_eq!(active_pods_with_image(&fixture).len(), old_count + 1);
            }
        }
        for _ in 0..20 {
            fixture.advance_time(Duration::from_secs(60));
            for p in fixture.sim.all::<Pod>().iter().filter(|p| pod::is_pod_active(p)) {
                fixture.make_pod_ready(p.metadata.name.as_ref().unwrap());
            }
        }
        fixture.reconcile_until_idle();
        let set = fixture.sim.get::<StatefulSet>("default", "web").unwrap().spec.unwrap();
        let expected_count = usize::try_from(set.replicas.unwrap()).unwrap();
        let partition = set.update_strategy.unwrap().rolling_update.unwrap().partition.unwrap();
        let current_image = set.template.spec.unwrap().containers[0].image.clone().unwrap();
        let pods = active_pods_with_image(&fixture);
        prop_assert_eq!(pods.len(), expected_count);
        for (i, text) in pods.iter().enumerate() {
            let (name, image) = text.split_once(':').unwrap();
            prop_assert_eq!(name, format!("web-{i}"));
            prop_assert!(i < usize::try_from(partition).unwrap() || image == current_image, "{text} {partition}");
        }
        prop_assert_eq!(stateful_set_status(&fixture).available_replicas, Some(set.replicas.unwrap()));
    }
}
