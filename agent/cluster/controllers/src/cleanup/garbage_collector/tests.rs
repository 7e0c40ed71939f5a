use std::time::Duration;

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{Namespace, Node, Pod},
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::GARBAGE_COLLECTOR;
use crate::cache::kind::{KindId, TypedKind};
use crate::cleanup::namespace::NAMESPACE_CONTROLLER;
use crate::cleanup::podgc::POD_GC_CONTROLLER;
use crate::framework::controller::ReconcileKey;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::testing::{ControllerFixture, SimulatedApi, run_reconcile, test_config, watch_event_to_change};

/// Creates the deployment `web`, its replica set and a pod of that replica set.
fn deployment_with_dependents() -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    let owner = |kind: &str, name: &str, uid: &Option<String>| json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true}]);
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": {}});
    let deployment =
        sim.add::<Deployment>(json!({"metadata": {"name": "web", "namespace": "d"}, "spec": spec}));
    let replica_set = sim.add::<ReplicaSet>(json!({"metadata": {"name": "web-1", "namespace": "d",
        "ownerReferences": owner("Deployment", "web", &deployment.metadata.uid)}, "spec": spec}));
    sim.add::<Pod>(json!({"metadata": {"name": "web-1-x", "namespace": "d",
        "ownerReferences": owner("ReplicaSet", "web-1", &replica_set.metadata.uid)}, "spec": {"containers": []}}));
    sim
}

/// Reconciles all objects until nothing is left to do.
fn collect_garbage(sim: &mut SimulatedApi) {
    let now = Instant::now();
    for _ in 0..20 {
        let cluster = sim.cluster_state(now);
        let uids: Vec<String> = sim.objects.values().map(uid_of).collect();
        let mut is_idle = true;
        for uid in uids {
            let writes = run_reconcile(
                &cluster,
                &ReconcileKey::new(&GARBAGE_COLLECTOR, "", &uid),
                &test_config(),
                now,
                1,
            )
            .writes;
            is_idle &= writes.is_empty();
            let _ = sim.execute(writes);
        }
        if is_idle {
            return;
        }
    }
    panic!("the garbage collector did not become idle");
}

fn uid_of(value: &Value) -> String {
    value["metadata"]["uid"].as_str().unwrap().to_owned()
}

fn delete_deployment(sim: &mut SimulatedApi, propagation: DeletionPropagation) {
    let target = TargetObject::from_object(&sim.get::<Deployment>("d", "web").unwrap());
    sim.delete(&target, None, propagation).unwrap();
}

#[test]
fn background_deletion_deletes_all_dependents() {
    let mut sim = deployment_with_dependents();
    collect_garbage(&mut sim);
    assert_eq!(sim.objects.len(), 3, "nothing is collected while the owner exists");
    delete_deployment(&mut sim, DeletionPropagation::Background);
    collect_garbage(&mut sim);
    assert!(sim.objects.is_empty());
}

#[test]
fn foreground_deletion_deletes_owner_last() {
    let mut sim = deployment_with_dependents();
    delete_deployment(&mut sim, DeletionPropagation::Foreground);
    assert_eq!(sim.objects.len(), 3);
    collect_garbage(&mut sim);
    assert!(sim.objects.is_empty());
    let deleted_kinds: Vec<&str> = sim
        .watch_events
        .iter()
        .filter(|(_, verb, _)| *verb == "DELETED")
        .map(|(_, _, v)| v["kind"].as_str().unwrap())
        .collect();
    assert_eq!(deleted_kinds, ["Pod", "ReplicaSet", "Deployment"]);
}

#[test]
fn orphaned_dependents_are_kept() {
    let mut sim = deployment_with_dependents();
    delete_deployment(&mut sim, DeletionPropagation::Orphan);
    collect_garbage(&mut sim);
    assert!(sim.get::<Deployment>("d", "web").is_none());
    let set = sim.get::<ReplicaSet>("d", "web-1").unwrap();
    assert_eq!(set.metadata.owner_references.unwrap_or_default(), vec![]);
    assert!(sim.get::<Pod>("d", "web-1-x").is_some());
}

#[test]
fn dependent_is_kept_if_api_still_has_its_owner() {
    let mut sim = deployment_with_dependents();
    let now = Instant::now();
    let mut cluster = sim.cluster_state(now);
    // The cache does not contain the deployment, for example because its watch is late. The API is asked
    // before anything is deleted.
    let deployment = sim.objects[&(Deployment::KIND, "d".into(), "web".into())].clone();
    cluster.apply(watch_event_to_change(Deployment::KIND, "DELETED", &deployment), now);
    let set = sim.get::<ReplicaSet>("d", "web-1").unwrap();
    let key = ReconcileKey::new(&GARBAGE_COLLECTOR, "", &set.metadata.uid.unwrap());
    let writes = run_reconcile(&cluster, &key, &test_config(), now, 1).writes;
    assert_eq!(writes.len(), 2);
    assert_eq!(sim.execute(writes).1, Err((409, "Present")));
    assert!(sim.get::<ReplicaSet>("d", "web-1").unwrap().metadata.deletion_timestamp.is_none());
}

#[test]
fn dependent_is_kept_if_foreground_deletion_was_changed_to_orphaning() {
    let mut sim = deployment_with_dependents();
    delete_deployment(&mut sim, DeletionPropagation::Foreground);
    let now = Instant::now();
    let cluster = sim.cluster_state(now);
    sim.edit::<Deployment>("d", "web", |v| v["metadata"]["finalizers"] = json!(["orphan"]));
    let uid = sim.get::<ReplicaSet>("d", "web-1").unwrap().metadata.uid.unwrap();
    let writes =
        run_reconcile(&cluster, &ReconcileKey::new(&GARBAGE_COLLECTOR, "", &uid), &test_config(), now, 1)
            .writes;
    assert_eq!(sim.execute(writes).1, Err((409, "Changed")));
}

#[test]
fn foreground_deletion_continues_while_the_status_of_the_owner_changes() {
    let mut sim = deployment_with_dependents();
    delete_deployment(&mut sim, DeletionPropagation::Foreground);
    let now = Instant::now();
    let cluster = sim.cluster_state(now);
    sim.edit::<Deployment>("d", "web", |v| v["status"] = json!({"readyReplicas": 1}));
    let uid = sim.get::<ReplicaSet>("d", "web-1").unwrap().metadata.uid.unwrap();
    let key = ReconcileKey::new(&GARBAGE_COLLECTOR, "", &uid);
    sim.execute(run_reconcile(&cluster, &key, &test_config(), now, 1).writes).1.unwrap();
    assert!(sim.get::<ReplicaSet>("d", "web-1").unwrap().metadata.deletion_timestamp.is_some());
}

#[test]
fn namespace_is_deleted_after_its_contents() {
    let mut sim = deployment_with_dependents();
    sim.add::<Namespace>(json!({"metadata": {"name": "d"}, "spec": {"finalizers": ["kubernetes"]}}));
    let now = Instant::now();
    let key = ReconcileKey::new(&NAMESPACE_CONTROLLER, "", "d");
    assert!(run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes.is_empty());
    sim.edit::<Namespace>("", "d", |v| v["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z"));
    for _ in ["pods", "the rest"] {
        sim.execute(run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes).1.unwrap();
    }
    assert!(sim.objects.keys().all(|(_, ns, _)| ns != "d"));
    assert!(sim.get::<Namespace>("", "d").is_some());
    sim.execute(run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes).1.unwrap();
    assert!(sim.get::<Namespace>("", "d").is_none());
}

#[test]
fn pods_of_deleted_node_are_deleted_once_api_confirms() {
    let mut sim = SimulatedApi::new();
    sim.add::<Pod>(
        json!({"metadata": {"name": "p", "namespace": "d"}, "spec": {"containers": [], "nodeName": "n1"}}),
    );
    let now = Instant::now();
    let key = ReconcileKey::new(&POD_GC_CONTROLLER, "d", "p");
    let early_outcome = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1);
    assert_eq!((early_outcome.writes.len(), early_outcome.requeue_after), (0, Some(Duration::from_secs(40))));
    sim.edit::<Pod>("d", "p", |v| v["metadata"]["creationTimestamp"] = json!("1969-12-31T23:59:20Z"));
    let cluster = sim.cluster_state(now);
    sim.add::<Node>(json!({"metadata": {"name": "n1"}}));
    let writes = run_reconcile(&cluster, &key, &test_config(), now, 1).writes;
    assert_eq!(sim.execute(writes.clone()).1, Err((409, "Present")));
    sim.remove(&(Node::KIND, String::new(), "n1".into()));
    // A Job's finalizer keeps the pod until the Job has counted it.
    sim.edit::<Pod>("d", "p", |v| v["metadata"]["finalizers"] = json!(["batch.kubernetes.io/job-tracking"]));
    assert_eq!(sim.execute(writes).1, Err((409, "Conflict")));
    sim.execute(run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes).1.unwrap();
    let pod = sim.get::<Pod>("d", "p").unwrap();
    assert_eq!(crate::pod::pod_phase(&pod), "Failed");
    let condition = crate::pod::pod_condition(&pod, "DisruptionTarget").unwrap();
    assert_eq!((condition.status.as_str(), condition.reason.as_deref()), ("True", Some("DeletionByPodGC")));
    sim.edit::<Pod>("d", "p", |v| v["metadata"]["finalizers"] = json!([]));
}

#[test]
fn deleted_pod_without_node_fails() {
    let mut sim = SimulatedApi::new();
    sim.add::<Pod>(json!({"metadata": {"name": "p", "namespace": "d", "finalizers": ["x/y"],
        "deletionTimestamp": "2026-01-01T00:00:01Z"}, "spec": {"containers": []}}));
    let now = Instant::now();
    let writes = run_reconcile(
        &sim.cluster_state(now),
        &ReconcileKey::new(&POD_GC_CONTROLLER, "d", "p"),
        &test_config(),
        now,
        1,
    )
    .writes;
    sim.execute(writes).1.unwrap();
    let pod = sim.get::<Pod>("d", "p").unwrap();
    assert_eq!(crate::pod::pod_phase(&pod), "Failed");
    assert!(
        crate::pod::pod_condition(&pod, "DisruptionTarget").is_none(),
        "a user deleted the pod, so this was no disruption"
    );
}

#[test]
fn cycle_of_owner_references_is_deleted() {
    let mut sim = SimulatedApi::new();
    let mut pods: Vec<Pod> = Vec::new();
    for name in ["a", "b", "c"] {
        pods.push(sim.add(json!({"metadata": {"name": name, "namespace": "d"}, "spec": {"containers": []}})));
    }
    for (dependent, owner) in [("a", &pods[2]), ("b", &pods[0]), ("c", &pods[1])] {
        let owner = json!([{"apiVersion": "v1", "kind": "Pod", "name": owner.metadata.name,
            "uid": owner.metadata.uid, "controller": true, "blockOwnerDeletion": true}]);
        sim.edit::<Pod>("d", dependent, |pod| pod["metadata"]["ownerReferences"] = owner);
    }
    sim.delete(&TargetObject::from_object(&pods[0]).in_any_version(), None, DeletionPropagation::Foreground)
        .unwrap();
    collect_garbage(&mut sim);
    assert!(sim.objects.is_empty());
}

/// Returns a cluster in which the custom resources `a` and `b` own a third one.
fn fixture_with_shared_dependent() -> (ControllerFixture, KindId) {
    let mut fixture = ControllerFixture::new(&[&GARBAGE_COLLECTOR]);
    let kind = fixture.add_custom_kind("Database");
    let owners = ["a", "b"].map(|name| {
        let owner = fixture.sim.create(kind, json!({"metadata": {"name": name, "namespace": "d"}})).unwrap();
        json!({"apiVersion": "example.com/v1", "kind": "Database", "name": name, "uid": uid_of(&owner), "blockOwnerDeletion": true})
    });
    let dependent = json!({"metadata": {"name": "shared", "namespace": "d", "ownerReferences": owners}});
    fixture.sim.create(kind, dependent).unwrap();
    fixture.reconcile_until_idle();
    (fixture, kind)
}

fn object_names(sim: &SimulatedApi) -> Vec<&str> {
    sim.objects.keys().map(|(_, _, name)| name.as_str()).collect()
}

#[test]
fn foreground_deletion_ends_when_a_shared_dependent_leaves_its_owner() {
    for (has_bug, names) in [(false, vec!["b", "shared"]), (true, vec!["a", "b", "shared"])] {
        let (mut fixture, kind) = fixture_with_shared_dependent();
        fixture.hides_old_versions = has_bug;
        fixture
            .sim
            .delete(&TargetObject::named(kind, "d", "a"), None, DeletionPropagation::Foreground)
            .unwrap();
        fixture.drain_queue();
        assert_eq!(object_names(&fixture.sim), names);
        assert_eq!(fixture.find_lost_wakeup().is_some(), has_bug);
    }
}

#[test]
fn dependent_is_collected_if_only_the_successors_of_its_owners_are_seen() {
    let (mut fixture, kind) = fixture_with_shared_dependent();
    for name in ["a", "b"] {
        // As during an interrupted watch, no event reports the deletion.
        let owner = fixture.sim.objects.remove(&(kind, "d".to_owned(), name.to_owned())).unwrap();
        fixture.sim.create(kind, owner).unwrap();
    }
    fixture.reconcile_until_idle();
    assert_eq!(object_names(&fixture.sim), ["a", "b"]);
}

#[test]
fn foreground_deletion_reaches_dependents_that_do_not_block_their_owner() {
    let mut fixture = ControllerFixture::new(&[&GARBAGE_COLLECTOR]);
    fixture.sim = deployment_with_dependents();
    fixture.sim.edit::<Deployment>("d", "web", |owner| owner["metadata"]["finalizers"] = json!(["test"]));
    fixture.sim.edit::<ReplicaSet>("d", "web-1", |set| {
        set["metadata"]["ownerReferences"][0]["blockOwnerDeletion"] = json!(false);
    });
    delete_deployment(&mut fixture.sim, DeletionPropagation::Foreground);
    fixture.reconcile_until_idle();
    assert_eq!(object_names(&fixture.sim), ["web"]);
}
