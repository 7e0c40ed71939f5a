//! The disruption controller: computes how many pods of each PodDisruptionBudget may be evicted now.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, StatefulSet},
        core::v1::{Pod, PodCondition, ReplicationController},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::{
        apis::meta::v1::{Condition, Time},
        util::intstr::IntOrString,
    },
};
use resources::DISRUPTION_TARGET;

use crate::cache::cluster_state::ClusterState;
use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::workloads::shared::ownership::{count_to_i32, scale_int_or_percent};
use crate::{pod, selector};

/// If an eviction has not led to a deletion after this time, it has failed. Upstream uses the same time.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) static DISRUPTION_CONTROLLER: Controller = Controller {
    name: "disruption-controller",
    reconcile: reconcile_disruption_budget,
    kind: Some(PodDisruptionBudget::KIND),
    owns: &[],
    watches: &[
        &Watch(budgets_of_pod),
        &Watch(budgets_in_namespace::<Deployment>),
        &Watch(budgets_in_namespace::<ReplicaSet>),
        &Watch(budgets_in_namespace::<ReplicationController>),
        &Watch(budgets_in_namespace::<StatefulSet>),
    ],
};

/// Removes the condition `DisruptionTarget` from pods that were not deleted. Keys contain the pod's name.
pub(crate) static STALE_DISRUPTION_TARGET_CONTROLLER: Controller = Controller {
    name: "stale-disruption-target-controller",
    reconcile: reconcile_stale_disruption_target,
    kind: None,
    owns: &[],
    watches: &[&Watch(pod_with_unconfirmed_disruption)],
};

fn budgets_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let namespace = change.object.metadata.namespace.as_deref().unwrap_or_default();
    let budgets = change.cluster.disruption_budgets.in_namespace(namespace);
    names_of(budgets.filter(|b| change.versions().any(|p| budget_selects(b, p.metadata.labels.as_ref()))))
}

/// Returns all budgets in the namespace of an object with replicas. They may contain percentages of the
/// number of replicas, which may have changed.
fn budgets_in_namespace<K: TypedKind>(change: &ObjectChange<'_, K>) -> Vec<ObjectName> {
    let namespace = change.object.meta().namespace.as_deref().unwrap_or_default();
    names_of(change.cluster.disruption_budgets.in_namespace(namespace))
}

fn pod_with_unconfirmed_disruption(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let pod = Some(change.object).filter(|p| !change.is_deleted && has_unconfirmed_disruption_target(p));
    names_of(pod.into_iter())
}

/// Whether a budget applies to a pod with these labels. An empty selector applies to all pods.
fn budget_selects(budget: &PodDisruptionBudget, labels: Option<&BTreeMap<String, String>>) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector::label_selector_matches(selector, labels)
}

fn reconcile_disruption_budget(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let Some(budget) = cx.cluster.disruption_budgets.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    if budget.metadata.deletion_timestamp.is_some() {
        return ReconcileOutcome::default();
    }
    let pods: Vec<&Pod> = cx
        .cluster
        .pods
        .in_namespace(namespace)
        .filter(|p| pod::is_pod_active(p) && budget_selects(budget, p.metadata.labels.as_ref()))
        .collect();
    let disrupted_pods = find_disrupted_pods(budget, &pods, cx);
    let has_disrupted_pods = !disrupted_pods.is_empty();
    let new_status = disruption_budget_status(budget, &pods, disrupted_pods, cx);
    let mut outcome = ReconcileOutcome::default();
    if budget.status.as_ref() != Some(&new_status) {
        outcome.writes.push(ApiWrite::update_status(PodDisruptionBudget {
            status: Some(new_status),
            ..budget.clone()
        }));
    }
    if has_disrupted_pods {
        outcome.requeue_within(EVICTION_TIMEOUT);
    }
    outcome
}

/// Whether a pod has the condition `DisruptionTarget` but is not being deleted.
fn has_unconfirmed_disruption_target(p: &Pod) -> bool {
    // Ignore the condition that the kubelet sets before it stops a pod: the pod may take any time to end.
    let is_unconfirmed =
        |c: &PodCondition| c.status == "True" && c.reason.as_deref() != Some("TerminationByKubelet");
    pod::is_pod_active(p) && pod::pod_condition(p, DISRUPTION_TARGET).is_some_and(is_unconfirmed)
}

/// Removes the condition `DisruptionTarget` from a pod that was not deleted, for example because a webhook
/// refused the deletion.
fn reconcile_stale_disruption_target(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let pod = cx.cluster.pods.get(namespace, name).filter(|p| has_unconfirmed_disruption_target(p));
    let Some(p) = pod else { return ReconcileOutcome::default() };
    let mut conditions = p.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let Some(condition) = conditions.iter_mut().find(|c| c.type_ == DISRUPTION_TARGET) else {
        return ReconcileOutcome::default();
    };
    let transition_time = condition.last_transition_time.as_ref().map_or(cx.wall_time, |time| time.0);
    let remaining_time = Duration::try_from(cx.wall_time.duration_since(transition_time))
        .map_or(EVICTION_TIMEOUT, |age| EVICTION_TIMEOUT.saturating_sub(age));
    if !remaining_time.is_zero() {
        return ReconcileOutcome { requeue_after: Some(remaining_time), ..ReconcileOutcome::default() };
    }
    condition.status = "False".to_owned();
    condition.last_transition_time = Some(cx.api_timestamp());
    ReconcileOutcome::new(vec![ApiWrite::SetPodConditions {
        target: TargetObject::from_object(p),
        conditions,
    }])
}

/// Returns the pods that have been evicted recently but are not being deleted yet.
fn find_disrupted_pods(
    budget: &PodDisruptionBudget,
    pods: &[&Pod],
    cx: &ReconcileContext<'_>,
) -> BTreeMap<String, Time> {
    let disrupted_pods =
        budget.status.as_ref().and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    let pod_exists = |name: &String| pods.iter().any(|p| p.metadata.name.as_ref() == Some(name));
    let is_recent = |time: &Time| {
        cx.wall_time.duration_since(time.0) < EVICTION_TIMEOUT.try_into().unwrap_or(jiff::SignedDuration::MAX)
    };
    disrupted_pods.into_iter().filter(|(name, time)| pod_exists(name) && is_recent(time)).collect()
}

fn disruption_budget_status(
    budget: &PodDisruptionBudget,
    pods: &[&Pod],
    disrupted_pods: BTreeMap<String, Time>,
    cx: &ReconcileContext<'_>,
) -> PodDisruptionBudgetStatus {
    let spec = budget.spec.clone().unwrap_or_default();
    let expected_by_scale = || expected_pod_count(cx.cluster, pods);
    let (expected_pods, desired_healthy) = match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            let expected_pods = expected_by_scale();
            (
                expected_pods,
                (expected_pods - scale_int_or_percent(max_unavailable, expected_pods, true)).max(0),
            )
        }
        (None, Some(min_available @ IntOrString::String(_))) => {
            let expected_pods = expected_by_scale();
            (expected_pods, scale_int_or_percent(min_available, expected_pods, true))
        }
        (None, Some(IntOrString::Int(min_available))) => (count_to_i32(pods.len()), *min_available),
        // Upstream has the same default.
        (None, None) => (count_to_i32(pods.len()), 1),
    };
    let is_healthy = |p: &&&Pod| {
        pod::is_pod_ready(p)
            && !p.metadata.name.as_ref().is_some_and(|name| disrupted_pods.contains_key(name))
    };
    let healthy_count = count_to_i32(pods.iter().filter(is_healthy).count());
    let allowed_disruptions = if expected_pods > 0 { (healthy_count - desired_healthy).max(0) } else { 0 };
    PodDisruptionBudgetStatus {
        conditions: Some(vec![disruption_allowed_condition(budget, allowed_disruptions, cx)]),
        current_healthy: Some(healthy_count),
        desired_healthy: Some(desired_healthy),
        disrupted_pods: Some(disrupted_pods).filter(|map| !map.is_empty()),
        disruptions_allowed: Some(allowed_disruptions),
        expected_pods: Some(expected_pods),
        observed_generation: budget.metadata.generation,
    }
}

/// Returns how many replicas the controllers of these pods should have. Pods without a controller count as
/// one each.
fn expected_pod_count(cluster: &ClusterState, pods: &[&Pod]) -> i32 {
    let mut scales: BTreeMap<&str, i32> = BTreeMap::new();
    let mut pods_without_controller = 0;
    for p in pods {
        let namespace = p.metadata.namespace.as_deref().unwrap_or_default();
        match pod::controller_of(&p.metadata) {
            Some(owner) => {
                scales.insert(
                    &owner.uid,
                    replicas_of_controller(cluster, namespace, &owner.kind, &owner.name).unwrap_or(0),
                );
            }
            None => pods_without_controller += 1,
        }
    }
    scales.values().sum::<i32>() + pods_without_controller
}

fn replicas_of_controller(cluster: &ClusterState, namespace: &str, kind: &str, name: &str) -> Option<i32> {
    match kind {
        "ReplicaSet" => {
            let set = cluster.replica_sets.get(namespace, name)?;
            // During a rollout, the replicas are divided between several replica sets, so use the number of
            // the deployment.
            let deployment_reference =
                pod::controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment");
            let deployment =
                deployment_reference.and_then(|owner| cluster.deployments.get(namespace, &owner.name));
            deployment.map_or_else(|| set.spec.as_ref()?.replicas, |d| d.spec.as_ref()?.replicas)
        }
        "ReplicationController" => {
            cluster.replication_controllers.get(namespace, name)?.spec.as_ref()?.replicas
        }
        "StatefulSet" => cluster.stateful_sets.get(namespace, name)?.spec.as_ref()?.replicas,
        _ => None,
    }
}

fn disruption_allowed_condition(
    budget: &PodDisruptionBudget,
    allowed_disruptions: i32,
    cx: &ReconcileContext<'_>,
) -> Condition {
    let (status, reason) =
        if allowed_disruptions > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    let old_condition = budget
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_ref()?.iter().find(|c| c.type_ == "DisruptionAllowed"));
    let transition_time =
        old_condition.filter(|old| old.status == status).map(|old| old.last_transition_time.clone());
    Condition {
        last_transition_time: transition_time.unwrap_or_else(|| cx.api_timestamp()),
        message: String::new(),
        observed_generation: budget.metadata.generation,
        reason: reason.to_owned(),
        status: status.to_owned(),
        type_: "DisruptionAllowed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::controller::ReconcileKey;
    use crate::testing::{SimulatedApi, run_reconcile, test_config};
    use serde_json::{Value, json};
    use tokio::time::Instant;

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
        sim.edit::<PodDisruptionBudget>("d", "b", |b| {
            b["status"]["disruptedPods"] =
                json!({"p0": "1970-01-01T00:00:00Z", "gone": "1970-01-01T00:00:00Z"});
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
            let status =
                sim.get::<Pod>("d", "p0").unwrap().status.unwrap().conditions.unwrap().remove(0).status;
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
}
