use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    batch::v1::Job,
    policy::v1::PodDisruptionBudgetStatus,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::cache::kind::KindId;
use crate::framework::controller::ReconcileKey;
use crate::testing::{ControllerFixture, SimulatedApi, run_reconcile, test_config};

fn sim_with_budget(spec: &Value, ready: usize) -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    let set: ReplicaSet = sim.add(json!({"metadata": {"name": "web", "namespace": "d"},
        "spec": {"replicas": 4, "selector": {"matchLabels": {"app": "web"}}}}));
    for i in 0..4 {
        let status = if i < ready { "True" } else { "False" };
        sim.add::<Pod>(json!({"metadata": {"name": format!("p{i}"), "namespace": "d", "labels": {"app": "web"},
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "controller": true,
                "uid": set.metadata.uid}]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": status}]}}));
    }
    let mut spec = spec.clone();
    spec["selector"] = json!({"matchLabels": {"app": "web"}});
    sim.add::<PodDisruptionBudget>(json!({"metadata": {"name": "b", "namespace": "d"}, "spec": spec}));
    sim
}

fn reconciled_status(sim: &SimulatedApi) -> Option<PodDisruptionBudgetStatus> {
    let (key, now) = (ReconcileKey::new(&DISRUPTION_CONTROLLER, "d", "b"), Instant::now());
    let outcome = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1);
    let json = outcome.writes.first().map(|write| match write {
        ApiWrite::UpdateStatus { object } => object.to_json().unwrap(),
        write => panic!("{write:?}"),
    });
    json.map(|json| serde_json::from_value(json["status"].clone()).unwrap())
}

#[test]
fn allowed_disruptions_depend_on_healthy_pods() {
    for (spec, ready, expected_counts) in [
        (json!({"minAvailable": 2}), 4, (2, 2)),
        (json!({"minAvailable": 2}), 2, (2, 0)),
        (json!({"minAvailable": "50%"}), 3, (2, 1)),
        (json!({"maxUnavailable": 1}), 4, (3, 1)),
        (json!({"maxUnavailable": 1}), 3, (3, 0)),
        (json!({"maxUnavailable": "100%"}), 1, (0, 1)),
    ] {
        let status = reconciled_status(&sim_with_budget(&spec, ready)).unwrap();
        let counts = (status.desired_healthy.unwrap(), status.disruptions_allowed.unwrap());
        assert_eq!(counts, expected_counts, "{spec} {ready}");
        assert_eq!(status.observed_generation, Some(1));
    }
}

#[test]
fn evicted_pod_is_not_counted_as_healthy() {
    let mut sim = sim_with_budget(&json!({"minAvailable": 2}), 4);
    let status = reconciled_status(&sim).unwrap();
    sim.edit::<PodDisruptionBudget>("d", "b", |b| b["status"] = serde_json::to_value(&status).unwrap());
    assert!(reconciled_status(&sim).is_none(), "the status is up to date");
    // The pod p1 was created after the eviction of an earlier pod with its name.
    let (creation_time, earlier_time) = ("2026-01-01T00:00:00Z", "2025-12-31T23:59:59Z");
    sim.edit::<PodDisruptionBudget>("d", "b", |b| {
        b["status"]["disruptedPods"] =
            json!({"p0": creation_time, "p1": earlier_time, "gone": creation_time});
        b["status"]["disruptionsAllowed"] = json!(1);
    });
    let status = reconciled_status(&sim).unwrap();
    assert_eq!(status.disruptions_allowed, Some(1));
    assert_eq!(status.disrupted_pods.unwrap().into_keys().collect::<Vec<_>>(), ["p0"]);
}

#[test]
fn disruption_target_is_removed_if_pod_was_not_deleted() {
    let reconcile_marked_pod = |transition_time: &str, reason: &str| {
        let mut sim = sim_with_budget(&json!({"minAvailable": 2}), 4);
        sim.edit::<Pod>("d", "p0", |p| {
            p["status"]["conditions"] = json!([{"type": "DisruptionTarget", "status": "True", "reason": reason,
                "lastTransitionTime": transition_time}]);
        });
        let now = Instant::now();
        let outcome = run_reconcile(
            &sim.cluster_state(now),
            &ReconcileKey::new(&STALE_DISRUPTION_TARGET_CONTROLLER, "d", "p0"),
            &test_config(),
            now,
            1,
        );
        sim.execute(outcome.writes).1.unwrap();
        let status = sim.get::<Pod>("d", "p0").unwrap().status.unwrap().conditions.unwrap().remove(0).status;
        (status, outcome.requeue_after)
    };
    let (eviction, minute) = ("EvictionByEvictionAPI", Duration::from_secs(60));
    assert_eq!(reconcile_marked_pod("1969-12-31T23:59:00Z", eviction), ("True".to_owned(), Some(minute)));
    assert_eq!(reconcile_marked_pod("1969-12-31T23:58:00Z", eviction), ("False".to_owned(), None));
    assert_eq!(
        reconcile_marked_pod("1969-12-31T23:58:00Z", "TerminationByKubelet"),
        ("True".to_owned(), None)
    );
}

/// Returns a cluster with a budget for all pods.
fn fixture_with_budget(mut spec: Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&DISRUPTION_CONTROLLER]);
    spec["selector"] = json!({});
    add_object(&mut fixture, PodDisruptionBudget::KIND, "b", &spec, &Value::Null);
    fixture
}

/// Returns the owner references for the dependents of the new object.
fn add_object(
    fixture: &mut ControllerFixture,
    kind: KindId,
    name: &str,
    spec: &Value,
    owners: &Value,
) -> Value {
    let object =
        json!({"metadata": {"name": name, "namespace": "default", "ownerReferences": owners}, "spec": spec});
    let object = fixture.sim.create(kind, object).unwrap();
    json!([{"apiVersion": object["apiVersion"], "kind": object["kind"], "name": name, "uid": object["metadata"]["uid"], "controller": true}])
}

fn add_ready_pods(fixture: &mut ControllerFixture, names: &[&str], owners: &Value) {
    for name in names {
        add_object(fixture, Pod::KIND, name, &json!({"containers": []}), owners);
        fixture.make_pod_ready(name);
    }
}

fn settle_budget(fixture: &mut ControllerFixture) -> String {
    fixture.reconcile_until_idle();
    let status = fixture.sim.get::<PodDisruptionBudget>("default", "b").unwrap().status.unwrap();
    let [allowed, expected] =
        [status.disruptions_allowed, status.expected_pods].map(Option::unwrap_or_default);
    format!("{allowed} of {expected}: {}", status.conditions.unwrap()[0].reason)
}

#[test]
fn deployment_counts_once_during_a_rollout() {
    for spec in [json!({"maxUnavailable": 1}), json!({"minAvailable": "50%"})] {
        let fixture = &mut fixture_with_budget(spec);
        let deployment = add_object(fixture, Deployment::KIND, "web", &json!({"replicas": 3}), &Value::Null);
        for (name, pods) in [("old", &["a", "b"][..]), ("new", &["c"][..])] {
            let set = add_object(fixture, ReplicaSet::KIND, name, &json!({"replicas": 2}), &deployment);
            add_ready_pods(fixture, pods, &set);
        }
        assert_eq!(settle_budget(fixture), "1 of 3: SufficientPods");
    }
}

#[test]
fn budget_follows_the_scale_of_a_custom_resource() {
    let fixture = &mut fixture_with_budget(json!({"maxUnavailable": 1}));
    let kind = fixture.add_custom_kind("Database");
    let database = add_object(fixture, kind, "db", &json!({}), &Value::Null);
    add_ready_pods(fixture, &["a", "b"], &database);
    assert_eq!(settle_budget(fixture), "0 of 0: SyncFailed");
    for (replicas, status) in [(2, "1 of 2: SufficientPods"), (3, "0 of 3: InsufficientPods")] {
        fixture.sim.patch(kind, "default", "db", &json!({"spec": {"replicas": replicas}})).unwrap();
        assert_eq!(settle_budget(fixture), status);
    }
}

#[test]
fn pods_without_a_controller_need_a_numeric_minimum() {
    for (spec, status, warning_count) in [
        (json!({"maxUnavailable": 1}), "0 of 0: InsufficientPods", 1),
        (json!({"minAvailable": 1}), "1 of 3: SufficientPods", 0),
        (json!({}), "1 of 3: SufficientPods", 0),
    ] {
        let fixture = &mut fixture_with_budget(spec);
        add_ready_pods(fixture, &["a", "b", "c"], &Value::Null);
        fixture.end_pod("c", "Succeeded");
        assert_eq!(settle_budget(fixture), status);
        assert_eq!(fixture.recorded_events.len(), warning_count);
    }
}

#[test]
fn job_does_not_block_the_eviction_of_other_pods_but_a_missing_owner_does() {
    let fixture = &mut fixture_with_budget(json!({"maxUnavailable": 1}));
    let job = add_object(fixture, Job::KIND, "migration", &json!({}), &Value::Null);
    add_ready_pods(fixture, &["migration"], &job);
    fixture.end_pod("migration", "Succeeded");
    assert_eq!(settle_budget(fixture), "0 of 0: SyncFailed");
    let mut set = add_object(fixture, ReplicaSet::KIND, "web", &json!({"replicas": 2}), &Value::Null);
    add_ready_pods(fixture, &["a", "b"], &set);
    assert_eq!(settle_budget(fixture), "1 of 2: SufficientPods");
    set[0]["uid"] = json!("unknown");
    add_ready_pods(fixture, &["c"], &set);
    assert_eq!(settle_budget(fixture), "0 of 2: SyncFailed");
    fixture.end_pod("c", "Failed");
    assert_eq!(settle_budget(fixture), "1 of 2: SufficientPods");
}
