use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::Pod,
};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::DEPLOYMENT_CONTROLLER;
use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::controller::ReconcileKey;
use crate::pod;
use crate::testing::{SimulatedApi, run_reconcile, test_config, watch_event_to_change};
use crate::workloads::replica_set::REPLICA_SET_CONTROLLER;

fn deployment_with_strategy(replicas: i32, strategy: &Value) -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "strategy": strategy,
            "template": template_with_version(1),
        },
    })
}

fn template_with_version(version: i32) -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": format!("i:{version}")}]}})
}

fn rolling_update_strategy(max_surge: i32, max_unavailable: i32) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": max_surge, "maxUnavailable": max_unavailable}})
}

/// Runs the deployment and the replica set controller on a simulated API whose watches have no delay.
struct DeploymentFixture {
    sim: SimulatedApi,
    cluster: ClusterState,
    delivered_changes: usize,
    now: Instant,
    seed: u64,
}

impl DeploymentFixture {
    fn new(object: Value) -> Self {
        let now = Instant::now();
        let mut sim = SimulatedApi::new();
        sim.add::<Deployment>(object);
        let cluster = sim.cluster_state(now);
        let delivered_changes = sim.watch_events.len();
        Self { sim, cluster, delivered_changes, now, seed: 0 }
    }

    fn deliver_changes(&mut self) {
        for (kind, verb, value) in self.sim.watch_events[self.delivered_changes..].iter().cloned() {
            self.cluster.apply(watch_event_to_change(kind, verb, &value), self.now);
        }
        self.delivered_changes = self.sim.watch_events.len();
    }

    fn reconcile_until_delivered(&mut self, key: &ReconcileKey) -> bool {
        self.deliver_changes();
        self.seed += 1;
        let outcome = run_reconcile(&self.cluster, key, &test_config(), self.now, self.seed);
        let is_idle = outcome.writes.is_empty();
        for change in self.sim.execute(outcome.writes).0 {
            self.cluster.apply(change, self.now);
        }
        self.deliver_changes();
        is_idle
    }

    /// Reconciles until no controller has anything left to do.
    fn reconcile_until_idle(&mut self) {
        for _ in 0..50 {
            let mut is_idle =
                self.reconcile_until_delivered(&ReconcileKey::new(&DEPLOYMENT_CONTROLLER, "default", "web"));
            for set in self.sim.all::<ReplicaSet>() {
                let name = set.metadata.name.unwrap();
                is_idle &= self.reconcile_until_delivered(&ReconcileKey::new(
                    &REPLICA_SET_CONTROLLER,
                    "default",
                    &name,
                ));
            }
            if is_idle {
                return;
            }
        }
        panic!("the controllers did not become idle");
    }

    /// Makes one more pod ready. Returns `false` if all are ready already.
    fn make_one_pod_ready(&mut self, pod_index: usize) -> bool {
        let unready_pods: Vec<Pod> = self
            .sim
            .all::<Pod>()
            .into_iter()
            .filter(|p| !pod::is_pod_ready(p) && pod::is_pod_active(p))
            .collect();
        if unready_pods.is_empty() {
            return false;
        }
        let name = unready_pods[pod_index % unready_pods.len()].metadata.name.clone().unwrap();
        self.sim.edit::<Pod>("default", &name, |v| {
            v["status"] = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        });
        true
    }

    fn active_and_ready_pods(&self) -> (i32, i32) {
        let pods = self.sim.all::<Pod>();
        let active_count = pods.iter().filter(|p| pod::is_pod_active(p)).count();
        let ready_count = pods.iter().filter(|p| pod::is_pod_active(p) && pod::is_pod_ready(p)).count();
        (i32::try_from(active_count).unwrap(), i32::try_from(ready_count).unwrap())
    }

    fn complete_rollout(&mut self) {
        self.reconcile_until_idle();
        while self.make_one_pod_ready(0) {
            self.reconcile_until_idle();
        }
    }

    fn get_deployment(&self) -> Deployment {
        self.sim.get("default", "web").unwrap()
    }

    /// Returns the status and the reason of a condition.
    fn condition(&self, kind: &str) -> String {
        let conditions = self.get_deployment().status.unwrap().conditions.unwrap();
        let condition = conditions.into_iter().find(|c| c.type_ == kind).unwrap();
        format!("{} {}", condition.status, condition.reason.unwrap())
    }

    fn edit_spec(&mut self, field: &str, value: Value) {
        self.sim.edit::<Deployment>("default", "web", |v| v["spec"][field] = value);
        self.reconcile_until_idle();
    }

    fn set_template(&mut self, version: i32) {
        self.sim
            .edit::<Deployment>("default", "web", |v| v["spec"]["template"] = template_with_version(version));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// During a rolling update there are never more pods than maxSurge allows, and never fewer ready ones
    /// than maxUnavailable allows, even if the template changes again during the update.
    #[test]
    fn rolling_update_respects_surge_and_unavailable_limits(
        replicas in 1..6_i32, max_surge in 0..4_i32, max_unavailable in 0..4_i32, pod_indexes in proptest::collection::vec(0..16_usize, 1..40),
        second_update_step in 0..20_usize,
    ) {
        let mut fixture = DeploymentFixture::new(deployment_with_strategy(replicas, &rolling_update_strategy(max_surge, max_unavailable)));
        fixture.complete_rollout();
        prop_assert_eq!(fixture.active_and_ready_pods(), (replicas, replicas));
        let max_unavailable = if max_surge == 0 && max_unavailable == 0 { 1 } else { max_unavailable.min(replicas) };
        fixture.set_template(2);
        for (i, pod_index) in pod_indexes.iter().cycle().take(200).enumerate() {
            fixture.reconcile_until_idle();
            let (active_count, ready_count) = fixture.active_and_ready_pods();
            prop_assert!(active_count <= replicas + max_surge, "{active_count} pods");
            prop_assert!(ready_count >= replicas - max_unavailable, "{ready_count} ready");
            if i == second_update_step {
                fixture.set_template(3);
            } else if !fixture.make_one_pod_ready(*pod_index) {
                break;
            }
        }
        fixture.complete_rollout();
        prop_assert_eq!(fixture.active_and_ready_pods(), (replicas, replicas));
        let status = fixture.get_deployment().status.unwrap();
        prop_assert_eq!(status.updated_replicas, Some(replicas));
        prop_assert_eq!(status.unavailable_replicas, None);
    }
}

#[test]
fn first_rollout_reports_conditions_that_kubectl_waits_for() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(3, &rolling_update_strategy(1, 1)));
    fixture.reconcile_until_idle();
    assert_eq!(fixture.condition("Available"), "False MinimumReplicasUnavailable");
    assert_eq!(fixture.condition("Progressing"), "True ReplicaSetUpdated");
    fixture.complete_rollout();
    assert_eq!(fixture.condition("Available"), "True MinimumReplicasAvailable");
    assert_eq!(fixture.condition("Progressing"), "True NewReplicaSetAvailable");
    assert_eq!(fixture.get_deployment().status.unwrap().terminating_replicas, Some(0));
    assert_eq!(json!(fixture.sim.all::<ReplicaSet>())[0]["status"]["terminatingReplicas"], 0);
    let deployment = fixture.get_deployment();
    assert_eq!(deployment.status.as_ref().unwrap().observed_generation, deployment.metadata.generation);
    assert_eq!(deployment.metadata.annotations.unwrap()[super::REVISION_ANNOTATION], "1");
}

#[test]
fn rollback_reuses_old_replica_set_with_new_revision() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(2, &rolling_update_strategy(1, 0)));
    fixture.complete_rollout();
    let first_uid = fixture.sim.all::<ReplicaSet>()[0].metadata.uid.clone();
    fixture.set_template(2);
    fixture.complete_rollout();
    fixture.set_template(1);
    fixture.complete_rollout();
    let sets = fixture.sim.all::<ReplicaSet>();
    assert_eq!(sets.len(), 2);
    let active_sets: Vec<&ReplicaSet> = sets.iter().filter(|rs| super::requested_replicas(rs) > 0).collect();
    assert_eq!(active_sets.len(), 1);
    assert_eq!(active_sets[0].metadata.uid, first_uid);
    let annotations = active_sets[0].metadata.annotations.as_ref().unwrap();
    assert_eq!(annotations[super::REVISION_ANNOTATION], "3");
    assert_eq!(annotations[super::REVISION_HISTORY_ANNOTATION], "1");
}

#[test]
fn zero_values_stored_by_earlier_versions_start_no_rollout() {
    let template = |version: i32| {
        let container = json!({"name": "c", "image": format!("i:{version}"), "tty": false,
            "env": [{"name": "X", "value": ""}], "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": false}]});
        json!({"metadata": {"labels": {"app": "web"}}, "spec": {"hostNetwork": false, "containers": [container],
            "volumes": [{"name": "v", "emptyDir": {}}]}})
    };
    let mut object = deployment_with_strategy(2, &rolling_update_strategy(1, 0));
    object["spec"]["template"] = template(1);
    let mut fixture = DeploymentFixture::new(object);
    for version in [1, 2] {
        // The edit stores the zeros, but the new ReplicaSet is created without them.
        fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["template"] = template(version));
        fixture.complete_rollout();
        let sets = fixture.sim.all::<ReplicaSet>();
        assert_eq!(sets.len(), usize::try_from(version).unwrap());
        assert_eq!(sets.iter().filter(|rs| super::requested_replicas(rs) == 2).count(), 1);
        assert_eq!(fixture.get_deployment().status.unwrap().collision_count, None);
    }
}

#[test]
fn recreate_never_runs_old_and_new_pods_together() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(3, &json!({"type": "Recreate"})));
    fixture.complete_rollout();
    for p in fixture.sim.all::<Pod>() {
        fixture
            .sim
            .edit::<Pod>("default", &p.metadata.name.unwrap(), |v| v["spec"]["nodeName"] = json!("n1"));
    }
    fixture.set_template(2);
    fixture.reconcile_until_idle();
    let terminating_pods = fixture.sim.all::<Pod>();
    assert!(
        terminating_pods.iter().all(|p| p.metadata.deletion_timestamp.is_some()),
        "old ones end, no new one yet"
    );
    assert_eq!(terminating_pods.len(), 3);
    for p in terminating_pods {
        fixture.sim.remove(&(Pod::KIND, "default".into(), p.metadata.name.unwrap()));
    }
    fixture.complete_rollout();
    let images: Vec<_> =
        fixture.sim.all::<Pod>().into_iter().map(|p| p.spec.unwrap().containers[0].image.clone()).collect();
    assert_eq!(images, vec![Some("i:2".to_owned()); 3]);
}

#[test]
fn paused_deployment_scales_and_history_is_limited() {
    let mut object = deployment_with_strategy(2, &rolling_update_strategy(1, 0));
    object["spec"]["revisionHistoryLimit"] = json!(1);
    let mut fixture = DeploymentFixture::new(object);
    fixture.complete_rollout();
    fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["replicas"] = json!(5));
    fixture.complete_rollout();
    assert_eq!(fixture.active_and_ready_pods(), (5, 5));
    fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["paused"] = json!(true));
    fixture.set_template(2);
    fixture.complete_rollout();
    assert_eq!(fixture.sim.all::<ReplicaSet>().len(), 1, "paused: no new replica set");
    fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["replicas"] = json!(3));
    fixture.complete_rollout();
    assert_eq!(fixture.active_and_ready_pods(), (3, 3), "paused deployments still scale");
    fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["paused"] = json!(false));
    fixture.complete_rollout();
    for version in 3..6 {
        fixture.set_template(version);
        fixture.complete_rollout();
    }
    assert_eq!(fixture.sim.all::<ReplicaSet>().len(), 2, "the current one and one old one");
}

#[test]
fn newest_replica_set_is_scaled_up_first_and_oldest_is_scaled_down_first() {
    let sizes = |fixture: &DeploymentFixture, names: &[String]| -> Vec<i32> {
        let sets = names.iter().map(|name| fixture.sim.get::<ReplicaSet>("default", name).unwrap());
        sets.map(|rs| super::requested_replicas(&rs)).collect()
    };
    for (replicas, expected_sizes) in [(5, [2, 3]), (3, [1, 2])] {
        // After a rollback, the current replica set is older than the other one, so both orders occur.
        for is_reversed in [false, true] {
            let mut fixture =
                DeploymentFixture::new(deployment_with_strategy(4, &rolling_update_strategy(0, 2)));
            fixture.complete_rollout();
            fixture.set_template(2);
            fixture.reconcile_until_idle();
            let sets = fixture.sim.all::<ReplicaSet>().into_iter();
            let mut names: Vec<String> = sets.map(|rs| rs.metadata.name.unwrap()).collect();
            assert_eq!(sizes(&fixture, &names), [2, 2]);
            if is_reversed {
                names.reverse();
            }
            for (name, creation_time) in names.iter().zip(["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"]) {
                fixture.sim.edit::<ReplicaSet>("default", name, |v| {
                    v["metadata"]["creationTimestamp"] = json!(creation_time);
                });
            }
            fixture.sim.edit::<Deployment>("default", "web", |v| v["spec"]["replicas"] = json!(replicas));
            fixture.reconcile_until_delivered(&ReconcileKey::new(&DEPLOYMENT_CONTROLLER, "default", "web"));
            assert_eq!(sizes(&fixture, &names), expected_sizes, "{replicas} replicas, oldest set first");
        }
    }
}

#[test]
fn name_collision_changes_replica_set_hash() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &rolling_update_strategy(1, 0)));
    fixture.reconcile_until_idle();
    let existing_name = fixture.sim.all::<ReplicaSet>()[0].metadata.name.clone().unwrap();
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &rolling_update_strategy(1, 0)));
    fixture.sim.add::<ReplicaSet>(json!({
        "metadata": {"name": existing_name, "namespace": "default"},
        "spec": {"replicas": 0, "selector": {"matchLabels": {"x": "y"}}},
    }));
    fixture.complete_rollout();
    assert_eq!(fixture.get_deployment().status.unwrap().collision_count, Some(1));
    assert_eq!(fixture.active_and_ready_pods(), (1, 1));
}

/// `kubectl rollout history` reads the change cause from the ReplicaSet, and `undo` copies all annotations
/// from there.
#[test]
fn current_replica_set_gets_annotations_of_deployment() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &rolling_update_strategy(1, 0)));
    fixture.complete_rollout();
    fixture.sim.edit::<Deployment>("default", "web", |v| {
        v["metadata"]["annotations"]["kubernetes.io/change-cause"] = json!("one");
    });
    fixture.complete_rollout();
    fixture.set_template(2);
    fixture.sim.edit::<Deployment>("default", "web", |v| {
        v["metadata"]["annotations"]["kubernetes.io/change-cause"] = json!("two");
    });
    fixture.complete_rollout();
    let causes = fixture.sim.all::<ReplicaSet>().into_iter().map(|rs| {
        let annotations = rs.metadata.annotations.unwrap();
        (annotations[super::REVISION_ANNOTATION].clone(), annotations["kubernetes.io/change-cause"].clone())
    });
    let causes: std::collections::BTreeMap<_, _> = causes.collect();
    assert_eq!(causes, [("1", "one"), ("2", "two")].map(|(a, b)| (a.to_owned(), b.to_owned())).into());
}

#[test]
fn replica_failure_is_reported_by_deployment() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &rolling_update_strategy(1, 0)));
    fixture.reconcile_until_idle();
    let name = fixture.sim.all::<ReplicaSet>()[0].metadata.name.clone().unwrap();
    let failure_message = |fixture: &DeploymentFixture| {
        let conditions = fixture.get_deployment().status.unwrap().conditions.unwrap();
        conditions.into_iter().find(|c| c.type_ == "ReplicaFailure").and_then(|c| c.message)
    };
    for (conditions, expected) in [
        (
            json!([{"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "quota"}]),
            Some("quota"),
        ),
        (json!(null), None),
    ] {
        fixture.sim.edit::<ReplicaSet>("default", &name, |v| v["status"]["conditions"] = conditions.clone());
        fixture.reconcile_until_delivered(&ReconcileKey::new(&DEPLOYMENT_CONTROLLER, "default", "web"));
        assert_eq!(failure_message(&fixture).as_deref(), expected);
    }
}

#[test]
fn recreate_is_available_only_with_all_replicas() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(2, &json!({"type": "Recreate"})));
    for expected_status in ["False", "False", "True"] {
        fixture.reconcile_until_idle();
        assert!(fixture.condition("Available").starts_with(expected_status));
        fixture.make_one_pod_ready(0);
    }
}

#[test]
fn scaling_and_pausing_are_no_progress() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &rolling_update_strategy(1, 0)));
    fixture.complete_rollout();
    for (field, value, expected) in [
        ("replicas", json!(2), "True NewReplicaSetAvailable"),
        ("paused", json!(true), "Unknown DeploymentPaused"),
        ("paused", json!(false), "Unknown DeploymentResumed"),
        ("template", template_with_version(2), "True ReplicaSetUpdated"),
    ] {
        fixture.edit_spec(field, value);
        assert_eq!(fixture.condition("Progressing"), expected);
    }
}

#[test]
fn more_old_pods_after_a_pause_are_no_progress() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(4, &rolling_update_strategy(0, 1)));
    fixture.complete_rollout();
    fixture.edit_spec("template", template_with_version(2));
    fixture.edit_spec("paused", json!(true));
    fixture.edit_spec("paused", json!(false));
    fixture.edit_spec("replicas", json!(6));
    assert_eq!(fixture.condition("Progressing"), "Unknown DeploymentResumed");
}

#[test]
fn exceeded_deadline_outlasts_a_pause_but_not_a_correction() {
    for strategy in [rolling_update_strategy(1, 0), json!({"type": "Recreate"})] {
        let mut fixture = DeploymentFixture::new(deployment_with_strategy(1, &strategy));
        fixture.edit_spec("progressDeadlineSeconds", json!(0));
        fixture.edit_spec("progressDeadlineSeconds", json!(600));
        for is_paused in [true, false] {
            fixture.edit_spec("paused", json!(is_paused));
            assert_eq!(fixture.condition("Progressing"), "False ProgressDeadlineExceeded");
        }
        fixture.set_template(2);
        // The replica sets are not reconciled, so the counts show no progress.
        while !fixture.reconcile_until_delivered(&ReconcileKey::new(&DEPLOYMENT_CONTROLLER, "default", "web"))
        {
        }
        assert_eq!(fixture.condition("Progressing"), "True ReplicaSetUpdated");
    }
}

#[test]
fn paused_deployment_maintains_its_replica_sets() {
    let mut fixture = DeploymentFixture::new(deployment_with_strategy(0, &rolling_update_strategy(1, 0)));
    fixture.reconcile_until_idle();
    fixture.edit_spec("template", template_with_version(2));
    fixture.edit_spec("paused", json!(true));
    fixture.edit_spec("revisionHistoryLimit", json!(0));
    for seconds in [Some(5), None] {
        fixture.edit_spec("minReadySeconds", json!(seconds));
        let sets = fixture.sim.all::<ReplicaSet>().into_iter();
        assert_eq!(sets.map(|rs| rs.spec.unwrap().min_ready_seconds).collect::<Vec<_>>(), [seconds]);
    }
    fixture.edit_spec("revisionHistoryLimit", json!(1));
    fixture.edit_spec("template", template_with_version(3));
    fixture.edit_spec("replicas", json!(2));
    assert_eq!(fixture.active_and_ready_pods(), (2, 0));
}

#[test]
fn rollout_first_deletes_the_old_pod_next_to_a_new_pod() {
    for shared_node in ["n1", "n2"] {
        let mut fixture = DeploymentFixture::new(deployment_with_strategy(2, &rolling_update_strategy(1, 0)));
        let bind_pods = |sim: &mut SimulatedApi, nodes: &[&str]| {
            let pods = sim.all::<Pod>().into_iter().filter(|p| pod::assigned_node(p).is_none());
            for (p, node) in pods.zip(nodes) {
                sim.edit::<Pod>("default", &p.metadata.name.unwrap(), |v| {
                    v["spec"]["nodeName"] = json!(node)
                });
            }
        };
        fixture.complete_rollout();
        bind_pods(&mut fixture.sim, &["n1", "n2"]);
        fixture.edit_spec("template", template_with_version(2));
        bind_pods(&mut fixture.sim, &[shared_node]);
        fixture.make_one_pod_ready(0);
        fixture.reconcile_until_idle();
        let deleted_pod = fixture.sim.all::<Pod>().into_iter().find(|p| !pod::is_pod_active(p)).unwrap();
        assert_eq!(pod::assigned_node(&deleted_pod), Some(shared_node));
    }
}
