//! The controller of ReplicaSets and ReplicationControllers, which work in the same way.

use std::{cmp::Reverse, collections::HashMap, time::Duration};

use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus},
        core::v1::{
            Pod, PodTemplateSpec, ReplicationController, ReplicationControllerCondition,
            ReplicationControllerStatus,
        },
    },
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference},
};

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, Watch};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::workloads::shared::generated_names::random_name;
use crate::workloads::shared::ownership::{
    self, BURST_REPLICAS, count_to_i32, duration_from_seconds, is_namespace_terminating, omit_zero,
    owner_reference,
};
use crate::workloads::shared::pending_limit::PendingPodBudget;
use crate::{pod, selector};

/// The specification that ReplicaSets and ReplicationControllers have in common.
struct ReplicaControllerSpec<'a> {
    component: &'static str,
    meta: &'a ObjectMeta,
    owner: OwnerReference,
    selector: LabelSelector,
    template: Option<&'a PodTemplateSpec>,
    desired_replicas: usize,
    min_ready: Duration,
}

/// The counts that the statuses of both kinds have in common.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ReplicaCounts {
    replicas: i32,
    fully_labeled: i32,
    ready: i32,
    available: i32,
    terminating: i32,
}

pub(crate) static REPLICA_SET_CONTROLLER: Controller = Controller {
    name: "replicaset-controller",
    reconcile: reconcile_replica_set,
    kind: Some(ReplicaSet::KIND),
    owns: &[Pod::KIND],
    watches: &[&Watch(ownership::find_adopters::<ReplicaSet, Pod>)],
};

pub(crate) static REPLICATION_CONTROLLER_CONTROLLER: Controller = Controller {
    name: "replicationcontroller-controller",
    reconcile: reconcile_replication_controller,
    kind: Some(ReplicationController::KIND),
    owns: &[Pod::KIND],
    watches: &[&Watch(ownership::find_adopters::<ReplicationController, Pod>)],
};

fn reconcile_replica_set(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(set) = cx.cluster.replica_sets.get(namespace, name) else { return ReconcileOutcome::default() };
    let Some(spec) = &set.spec else { return ReconcileOutcome::default() };
    let view = ReplicaControllerSpec {
        component: "replicaset-controller",
        meta: &set.metadata,
        owner: owner_reference(set),
        selector: spec.selector.clone(),
        template: spec.template.as_ref(),
        desired_replicas: usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0),
        min_ready: duration_from_seconds(spec.min_ready_seconds),
    };
    let (mut outcome, counts) = manage_replicas(&view, set, cx);
    if let Some(counts) = counts {
        let old_status = set.status.clone().unwrap_or_default();
        let failure = cx.last_failure.map(|f| ReplicaSetCondition {
            type_: "ReplicaFailure".to_owned(),
            status: "True".to_owned(),
            reason: Some(f.reason.clone()),
            message: Some(f.message.clone()),
            last_transition_time: Some(cx.api_timestamp()),
        });
        let status = ReplicaSetStatus {
            replicas: counts.replicas,
            fully_labeled_replicas: omit_zero(counts.fully_labeled),
            ready_replicas: omit_zero(counts.ready),
            available_replicas: omit_zero(counts.available),
            terminating_replicas: Some(counts.terminating),
            observed_generation: set.metadata.generation,
            conditions: with_replica_failure(
                old_status.conditions.as_deref(),
                failure,
                |c| &c.type_,
                |a, b| a.reason == b.reason,
            ),
        };
        if set.status.as_ref() != Some(&status) {
            outcome
                .writes
                .insert(0, ApiWrite::update_status(ReplicaSet { status: Some(status), ..set.clone() }));
        }
    }
    outcome
}

fn reconcile_replication_controller(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let Some(rc) = cx.cluster.replication_controllers.get(namespace, name) else {
        return ReconcileOutcome::default();
    };
    let Some(spec) = &rc.spec else { return ReconcileOutcome::default() };
    let labels = spec.template.as_ref().and_then(|t| t.metadata.as_ref()?.labels.clone());
    let view = ReplicaControllerSpec {
        component: "replication-controller",
        meta: &rc.metadata,
        owner: owner_reference(rc),
        selector: LabelSelector {
            match_labels: spec.selector.clone().filter(|s| !s.is_empty()).or(labels),
            match_expressions: None,
        },
        template: spec.template.as_ref(),
        desired_replicas: usize::try_from(spec.replicas.unwrap_or(1)).unwrap_or(0),
        min_ready: duration_from_seconds(spec.min_ready_seconds),
    };
    let (mut outcome, counts) = manage_replicas(&view, rc, cx);
    if let Some(counts) = counts {
        let old_status = rc.status.clone().unwrap_or_default();
        let failure = cx.last_failure.map(|f| ReplicationControllerCondition {
            type_: "ReplicaFailure".to_owned(),
            status: "True".to_owned(),
            reason: Some(f.reason.clone()),
            message: Some(f.message.clone()),
            last_transition_time: Some(cx.api_timestamp()),
        });
        let status = ReplicationControllerStatus {
            replicas: counts.replicas,
            fully_labeled_replicas: omit_zero(counts.fully_labeled),
            ready_replicas: omit_zero(counts.ready),
            available_replicas: omit_zero(counts.available),
            observed_generation: rc.metadata.generation,
            conditions: with_replica_failure(
                old_status.conditions.as_deref(),
                failure,
                |c| &c.type_,
                |a, b| a.reason == b.reason,
            ),
        };
        if rc.status.as_ref() != Some(&status) {
            outcome.writes.insert(
                0,
                ApiWrite::update_status(ReplicationController { status: Some(status), ..rc.clone() }),
            );
        }
    }
    outcome
}

/// Creates or deletes pods to reach the desired number. Returns the counts if the status can be written: once
/// no pod is created or deleted, or after a failure.
fn manage_replicas<K: TypedKind>(
    view: &ReplicaControllerSpec<'_>,
    object: &K,
    cx: &mut ReconcileContext<'_>,
) -> (ReconcileOutcome, Option<ReplicaCounts>) {
    let namespace = view.meta.namespace.as_deref().unwrap_or_default();
    let is_deleting = view.meta.deletion_timestamp.is_some();
    if !is_deleting {
        let pods = cx.cluster.claimable_pods(namespace, &view.owner.uid);
        let claims = ownership::claim_objects(pods, &view.selector, &view.owner, pod::is_pod_active);
        if !claims.is_empty() {
            return (ReconcileOutcome::new(claims), None);
        }
    }
    let owned_pods: Vec<&Pod> = cx.cluster.pods_of_controller(namespace, &view.owner.uid).collect();
    let active_pods: Vec<&Pod> = owned_pods.iter().copied().filter(|p| pod::is_pod_active(p)).collect();
    let mut outcome = ReconcileOutcome::default();
    let counts = count_replicas(view, &owned_pods, &active_pods, cx, &mut outcome);
    if is_deleting || is_namespace_terminating(cx.cluster, namespace) {
        return (outcome, Some(counts));
    }
    let backoff = ownership::rejection_backoff(cx, view.meta.uid.as_deref());
    let missing_count = view.desired_replicas.saturating_sub(active_pods.len());
    let mut limit_warning = None;
    if missing_count > 0 && !backoff.is_zero() {
        outcome.requeue_within(backoff);
    } else if missing_count > 0 {
        let mut budget = PendingPodBudget::new(object, cx.cluster);
        let new_count = budget.take(missing_count);
        limit_warning = budget.warning(view.component, object);
        outcome.writes = (0..new_count).filter_map(|_| create_replica(view, object, cx)).collect();
    } else if active_pods.len() > view.desired_replicas {
        let surplus_count = (active_pods.len() - view.desired_replicas).min(BURST_REPLICAS);
        let related_pods = count_related_pods(view.meta, cx);
        let rank = |p| (pod_deletion_cost(p), Reverse(related_pods.get(&pod::assigned_node(p)).copied()));
        outcome.writes = select_pods_to_delete(active_pods, surplus_count, rank)
            .into_iter()
            .map(|p| delete_replica(view, object, p))
            .collect();
    }
    // After a failure, the status is written before the next attempt. It comes first, as a failed write skips
    // the rest.
    let can_write_status = outcome.writes.is_empty() || cx.last_failure.is_some();
    outcome.writes.extend(limit_warning);
    (outcome, can_write_status.then_some(counts))
}

fn count_replicas(
    view: &ReplicaControllerSpec<'_>,
    owned_pods: &[&Pod],
    active_pods: &[&Pod],
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> ReplicaCounts {
    let template_labels = view.template.and_then(|t| t.metadata.as_ref()?.labels.as_ref());
    let mut counts = ReplicaCounts { replicas: count_to_i32(active_pods.len()), ..ReplicaCounts::default() };
    counts.terminating = count_to_i32(
        owned_pods
            .iter()
            .filter(|p| p.metadata.deletion_timestamp.is_some() && !pod::is_pod_finished(p))
            .count(),
    );
    for p in active_pods {
        if template_labels.is_none() || selector::contains_labels(template_labels, p.metadata.labels.as_ref())
        {
            counts.fully_labeled += 1;
        }
        if !pod::is_pod_ready(p) {
            continue;
        }
        counts.ready += 1;
        match ownership::time_until_available(p, view.min_ready, cx) {
            Duration::ZERO => counts.available += 1,
            wait => outcome.requeue_within(wait),
        }
    }
    counts
}

fn create_replica<K: TypedKind>(
    view: &ReplicaControllerSpec<'_>,
    object: &K,
    cx: &mut ReconcileContext<'_>,
) -> Option<ApiWrite> {
    let name_prefix = format!("{}-", view.meta.name.as_deref()?);
    let mut pod = ownership::pod_from_template(object, view.template?, random_name(&name_prefix, cx.rng));
    pod.metadata.generate_name = Some(name_prefix);
    Some(ownership::create_pod(view.component, object, pod))
}

fn delete_replica<K: TypedKind>(view: &ReplicaControllerSpec<'_>, object: &K, p: &Pod) -> ApiWrite {
    ownership::delete_pod(view.component, object, p)
}

/// Counts the active pods of all ReplicaSets of the same owner by node, so that a rollout leaves the pods spread.
fn count_related_pods<'a>(meta: &ObjectMeta, cx: &ReconcileContext<'a>) -> HashMap<Option<&'a str>, usize> {
    let mut counts = HashMap::new();
    let Some(owner) = pod::controller_of(meta) else { return counts };
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let sets = cx.cluster.replica_sets.in_namespace(namespace);
    for set in sets.filter(|set| ownership::is_controlled_by(&set.metadata, &owner.uid)) {
        let pods = cx.cluster.pods_of_controller(namespace, set.metadata.uid.as_deref().unwrap_or_default());
        for p in pods.filter(|p| pod::is_pod_active(p)) {
            *counts.entry(pod::assigned_node(p)).or_default() += 1;
        }
    }
    counts
}

/// Selects the pods to delete in a scale-down, in upstream's order: first those that are not bound or not ready, then
/// those with the lowest `rank`, and then the newest.
pub(crate) fn select_pods_to_delete<'a, R: Ord>(
    mut active_pods: Vec<&'a Pod>,
    surplus_count: usize,
    rank: impl Fn(&'a Pod) -> R,
) -> Vec<&'a Pod> {
    active_pods.sort_by_cached_key(|&p| {
        let phase = ["Unknown", "Running"].iter().position(|phase| *phase == pod::pod_phase(p));
        let ready = pod::pod_condition(p, "Ready").filter(|c| c.status == "True");
        let ready_time = ready.and_then(|c| c.last_transition_time.as_ref());
        let stability =
            (ready_time.map(Reverse), Reverse((pod::container_restarts(p), &p.metadata.creation_timestamp)));
        (pod::assigned_node(p).is_some(), phase, ready.is_some(), rank(p), stability, &p.metadata.name)
    });
    active_pods.truncate(surplus_count);
    active_pods
}

fn pod_deletion_cost(p: &Pod) -> i32 {
    let annotations = p.metadata.annotations.as_ref();
    annotations
        .and_then(|map| map.get("controller.kubernetes.io/pod-deletion-cost")?.parse().ok())
        .unwrap_or(0)
}

/// Returns the conditions with ReplicaFailure set to `new_condition`, or removed. The old condition stays if
/// its reason is the same, as the message contains a different pod name after each attempt.
fn with_replica_failure<C: Clone>(
    old_conditions: Option<&[C]>,
    new_condition: Option<C>,
    condition_type: impl Fn(&C) -> &String,
    has_same_reason: impl Fn(&C, &C) -> bool,
) -> Option<Vec<C>> {
    let mut conditions: Vec<C> = old_conditions
        .unwrap_or_default()
        .iter()
        .filter(|c| condition_type(c) != "ReplicaFailure")
        .cloned()
        .collect();
    if let Some(new_condition) = new_condition {
        let old_condition = old_conditions.unwrap_or_default().iter().find(|c| {
            condition_type(c) == condition_type(&new_condition) && has_same_reason(c, &new_condition)
        });
        conditions.push(old_condition.cloned().unwrap_or(new_condition));
    }
    Some(conditions).filter(|list| !list.is_empty())
}

#[cfg(test)]
mod tests;
