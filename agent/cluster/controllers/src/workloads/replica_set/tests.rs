use std::collections::BTreeSet;

use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod};
use proptest::prelude::*;
use serde_json::json;
use tokio::time::Instant;

use super::REPLICA_SET_CONTROLLER;
use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::{KindId, TypedKind};
use crate::framework::controller::ReconcileKey;
use crate::framework::reconcile::ReconcileFailure;
use crate::framework::write::ApiWrite;
use crate::pod;
use crate::testing::{
    ControllerFixture, SimulatedApi, run_reconcile, run_reconcile_after_failure, test_config,
    watch_event_to_change,
};

fn replica_set_with_size(replicas: i32) -> serde_json::Value {
    json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
        },
    })
}

fn replica_set_key() -> ReconcileKey {
    ReconcileKey::new(&REPLICA_SET_CONTROLLER, "default", "web")
}

/// Something that can happen between the reconciles of a replica set.
#[derive(Clone, Debug)]
enum ReplicaSetTestEvent {
    Reconcile,
    /// Delivers this many of the waiting changes.
    DeliverChanges(usize),
    Scale(i32),
    DeletePod(usize),
    Ready(usize),
    Finish(usize),
    Relabel(usize),
}

fn test_event_sequences() -> impl Strategy<Value = Vec<ReplicaSetTestEvent>> {
    let step = prop_oneof![
        4 => Just(ReplicaSetTestEvent::Reconcile),
        4 => (0..6_usize).prop_map(ReplicaSetTestEvent::DeliverChanges),
        1 => (0..8_i32).prop_map(ReplicaSetTestEvent::Scale),
        1 => (0..8_usize).prop_map(ReplicaSetTestEvent::DeletePod),
        2 => (0..8_usize).prop_map(ReplicaSetTestEvent::Ready),
        1 => (0..8_usize).prop_map(ReplicaSetTestEvent::Finish),
        1 => (0..8_usize).prop_map(ReplicaSetTestEvent::Relabel),
    ];
    proptest::collection::vec(step, 1..60)
}

fn nth_pod_key(sim: &SimulatedApi, index: usize) -> Option<(KindId, String, String)> {
    let pods: Vec<_> = sim.objects.keys().filter(|key| key.0 == Pod::KIND).collect();
    (!pods.is_empty()).then(|| pods[index % pods.len()].clone())
}

fn active_pod_count(sim: &SimulatedApi) -> usize {
    let uid = sim.get::<ReplicaSet>("default", "web").unwrap().metadata.uid.unwrap();
    let is_own = |p: &Pod| pod::controller_of(&p.metadata).is_some_and(|o| o.uid == uid);
    sim.all::<Pod>().iter().filter(|p| is_own(p) && pod::is_pod_active(p)).count()
}

fn apply_external_event(sim: &mut SimulatedApi, step: &ReplicaSetTestEvent) {
    match step {
        ReplicaSetTestEvent::Scale(replicas) => {
            sim.edit::<ReplicaSet>("default", "web", |v| v["spec"]["replicas"] = json!(replicas))
        }
        ReplicaSetTestEvent::DeletePod(i) => {
            if let Some(key) = nth_pod_key(sim, *i) {
                sim.remove(&key);
            }
        }
        ReplicaSetTestEvent::Ready(i) => {
            if let Some((_, ns, name)) = nth_pod_key(sim, *i) {
                // A failed pod stays failed.
                sim.edit::<Pod>(&ns, &name, |v| {
                    if v["status"]["phase"] != json!("Failed") {
                        v["status"] =
                            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
                    }
                });
            }
        }
        ReplicaSetTestEvent::Finish(i) => {
            if let Some((_, ns, name)) = nth_pod_key(sim, *i) {
                sim.edit::<Pod>(&ns, &name, |v| v["status"] = json!({"phase": "Failed"}));
            }
        }
        ReplicaSetTestEvent::Relabel(i) => {
            if let Some((_, ns, name)) = nth_pod_key(sim, *i) {
                sim.edit::<Pod>(&ns, &name, |v| v["metadata"]["labels"] = json!({"app": "other"}));
            }
        }
        ReplicaSetTestEvent::Reconcile | ReplicaSetTestEvent::DeliverChanges(_) => {}
    }
}

/// Reconciles once and executes the writes. Returns the number of created pods, and whether there was nothing
/// to do.
fn reconcile_once(
    sim: &mut SimulatedApi,
    cluster: &mut ClusterState,
    now: Instant,
    seed: u64,
) -> (usize, bool) {
    let outcome = run_reconcile(cluster, &replica_set_key(), &test_config(), now, seed);
    let is_idle = outcome.writes.is_empty();
    let created_count = outcome.writes.iter().filter(|w| matches!(w, ApiWrite::Create { .. })).count();
    let (changes, _) = sim.execute(outcome.writes);
    for change in changes {
        cluster.apply(change, now);
    }
    (created_count, is_idle)
}

proptest! {
    /// No matter how late changes arrive and how others change the pods, there are never more pods than the
    /// highest number of replicas that was requested. In the end, their number is the requested one.
    #[test]
    fn replica_set_converges_without_excess_pods(steps in test_event_sequences(), replicas in 0..6_i32) {
        let now = Instant::now();
        let mut sim = SimulatedApi::new();
        sim.add::<ReplicaSet>(replica_set_with_size(replicas));
        let mut cluster = sim.cluster_state(now);
        let mut delivered_count = sim.watch_events.len();
        let mut max_replicas = usize::try_from(replicas).unwrap();
        for (seed, step) in steps.iter().enumerate() {
            apply_external_event(&mut sim, step);
            if let ReplicaSetTestEvent::Scale(new_replicas) = step {
                max_replicas = max_replicas.max(usize::try_from(*new_replicas).unwrap());
            }
            match step {
                ReplicaSetTestEvent::DeliverChanges(count) => {
                    for (kind, verb, value) in sim.watch_events.iter().skip(delivered_count).take(*count).cloned().collect::<Vec<_>>() {
                        cluster.apply(watch_event_to_change(kind, verb, &value), now);
                        delivered_count += 1;
                    }
                }
                ReplicaSetTestEvent::Reconcile => {
                    let (created_count, _) = reconcile_once(&mut sim, &mut cluster, now, seed as u64);
                    prop_assert!(created_count == 0 || active_pod_count(&sim) <= max_replicas, "{} active", active_pod_count(&sim));
                }
                _ => {}
            }
        }
        let mut has_converged = false;
        for seed in 1000..1100 {
            for (kind, verb, value) in sim.watch_events[delivered_count..].iter().cloned() {
                cluster.apply(watch_event_to_change(kind, verb, &value), now);
            }
            delivered_count = sim.watch_events.len();
            let (_, is_idle) = reconcile_once(&mut sim, &mut cluster, now, seed);
            if is_idle && delivered_count == sim.watch_events.len() {
                has_converged = true;
                break;
            }
        }
        prop_assert!(has_converged);
        let set = sim.get::<ReplicaSet>("default", "web").unwrap();
        let expected_count = usize::try_from(set.spec.unwrap().replicas.unwrap()).unwrap();
        prop_assert_eq!(active_pod_count(&sim), expected_count);
        prop_assert_eq!(usize::try_from(set.status.unwrap().replicas).unwrap(), expected_count);
    }
}

#[test]
fn least_useful_pods_are_deleted_first() {
    let now = Instant::now();
    let mut sim = SimulatedApi::new();
    let set = sim.add::<ReplicaSet>(replica_set_with_size(2));
    for (name, node, phase, ready) in [
        ("unbound", None, "Pending", "False"),
        ("starting", Some("n1"), "Pending", "False"),
        ("broken", Some("n2"), "Running", "False"),
        ("good", Some("n1"), "Running", "True"),
        ("fine", Some("n2"), "Running", "True"),
    ] {
        sim.add::<Pod>(json!({
            "metadata": {"name": name, "namespace": "default", "labels": {"app": "web"}, "ownerReferences": [
                {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": set.metadata.uid, "controller": true}]},
            "spec": {"containers": [], "nodeName": node},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]},
        }));
    }
    let outcome = run_reconcile(&sim.cluster_state(now), &replica_set_key(), &test_config(), now, 1);
    let deleted_names: BTreeSet<&str> = outcome
        .writes
        .iter()
        .filter_map(|w| match w {
            ApiWrite::Delete { target, .. } => Some(target.name.as_str()),
            _ => None,
        })
        .collect();
    assert_eq!(deleted_names, BTreeSet::from(["unbound", "starting", "broken"]));
}

#[test]
fn failure_is_reported_before_retry_and_cleared_after_success() {
    let now = Instant::now();
    let mut sim = SimulatedApi::new();
    sim.add::<ReplicaSet>(replica_set_with_size(1));
    let mut cluster = sim.cluster_state(now);
    let failure = ReconcileFailure { reason: "FailedCreate".into(), message: "quota".into() };
    let outcome =
        run_reconcile_after_failure(&cluster, &replica_set_key(), &test_config(), now, 1, Some(&failure));
    assert!(matches!(outcome.writes[0], ApiWrite::UpdateStatus { .. }));
    assert!(matches!(outcome.writes[1], ApiWrite::Create { .. }));
    for change in sim.execute(outcome.writes).0 {
        cluster.apply(change, now);
    }
    let conditions =
        |sim: &SimulatedApi| sim.get::<ReplicaSet>("default", "web").unwrap().status.unwrap().conditions;
    assert_eq!(conditions(&sim).unwrap()[0].message.as_deref(), Some("quota"));
    reconcile_once(&mut sim, &mut cluster, now, 2);
    assert_eq!(conditions(&sim), None);
}

#[test]
fn matching_orphan_is_adopted_instead_of_creating_pod() {
    let now = Instant::now();
    let mut sim = SimulatedApi::new();
    sim.add::<ReplicaSet>(replica_set_with_size(1));
    sim.add::<Pod>(json!({
        "metadata": {"name": "bare", "namespace": "default", "labels": {"app": "web"}},
        "spec": {"containers": []},
    }));
    let mut cluster = sim.cluster_state(now);
    assert_eq!(reconcile_once(&mut sim, &mut cluster, now, 1).0, 0);
    assert_eq!(active_pod_count(&sim), 1);
}

/// The pod template contains the node's name, so the scheduler cannot choose a different node.
#[test]
fn rejected_pods_are_replaced_with_growing_backoff() {
    let mut fixture = ControllerFixture::new(&[&REPLICA_SET_CONTROLLER]);
    fixture.sim.add::<ReplicaSet>(replica_set_with_size(1));
    fixture.reconcile_until_idle();
    let mut created_count = 1;
    for _ in 0..600 {
        let active_names: Vec<String> = (fixture.sim.objects.keys())
            .filter(|(kind, _, name)| {
                *kind == Pod::KIND && pod::is_pod_active(&fixture.sim.get::<Pod>("default", name).unwrap())
            })
            .map(|(_, _, name)| name.clone())
            .collect();
        for name in active_names {
            fixture.sim.edit::<Pod>("default", &name, |p| {
                p["status"] = json!({"phase": "Failed", "reason": "OutOfcpu", "message": "Pod was rejected: no CPU"});
            });
            created_count += 1;
        }
        fixture.advance_time(std::time::Duration::from_secs(1));
    }
    assert!((5..=12).contains(&created_count), "{created_count} pods in ten minutes");
}

#[test]
fn pods_rejected_together_count_as_one_failure() {
    let mut fixture = ControllerFixture::new(&[&REPLICA_SET_CONTROLLER]);
    fixture.sim.add::<ReplicaSet>(replica_set_with_size(10));
    fixture.reconcile_until_idle();
    let names: Vec<String> = fixture
        .sim
        .objects
        .keys()
        .filter(|(kind, ..)| *kind == Pod::KIND)
        .map(|(_, _, name)| name.clone())
        .collect();
    assert_eq!(names.len(), 10);
    for name in names {
        fixture.sim.edit::<Pod>("default", &name, |p| {
            p["status"] =
                json!({"phase": "Failed", "reason": "OutOfcpu", "message": "Pod was rejected: no CPU"});
        });
    }
    let next_leader = fixture.sim.cluster_state(fixture.now);
    let writes = run_reconcile(&next_leader, &replica_set_key(), &test_config(), fixture.now, 1).writes;
    assert_eq!(
        writes.iter().filter(|w| matches!(w, ApiWrite::Create { .. })).count(),
        10,
        "a new leader does not know when the pods were rejected, and replaces them at once"
    );
    for _ in 0..3 {
        fixture.advance_time(std::time::Duration::from_secs(1));
    }
    assert_eq!(active_pod_count(&fixture.sim), 10);
}
