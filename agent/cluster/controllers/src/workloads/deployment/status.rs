//! Computes the status of a deployment: its counts and conditions.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus};
use kube_core::ResourceExt;

use super::{Rollout, available_replicas, requested_replicas};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::workloads::shared::ownership::omit_zero;

const AVAILABLE_CONDITION: &str = "Available";
const PROGRESSING_CONDITION: &str = "Progressing";
const REPLICA_FAILURE_CONDITION: &str = "ReplicaFailure";
const DEADLINE_EXCEEDED_REASON: &str = "ProgressDeadlineExceeded";
const PAUSED_REASON: &str = "DeploymentPaused";
const COMPLETE_REASON: &str = "NewReplicaSetAvailable";

/// Writes the status if it has changed, and requests a reconcile at the progress deadline.
pub(super) fn sync_deployment_status(
    rollout: &Rollout<'_>,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) {
    let old_status = rollout.deployment.status.clone().unwrap_or_default();
    let mut status = count_replicas(rollout, &old_status);
    status.conditions = old_status.conditions.clone();
    let availability = available_condition(rollout, &status);
    set_condition(&mut status, availability, cx);
    if rollout.spec.progress_deadline_seconds == Some(i32::MAX) {
        remove_condition(&mut status, PROGRESSING_CONDITION);
    } else if let Some(condition) = progressing_condition(rollout, &old_status, &status, cx, outcome) {
        set_condition(&mut status, condition, cx);
    }
    match replica_failure_condition(rollout) {
        Some(condition) => set_condition(&mut status, condition, cx),
        None => remove_condition(&mut status, REPLICA_FAILURE_CONDITION),
    }
    if rollout.deployment.status.as_ref() != Some(&status) {
        let deployment = Deployment { status: Some(status), ..rollout.deployment.clone() };
        outcome.writes.insert(0, ApiWrite::update_status(deployment));
    }
}

fn count_replicas(rollout: &Rollout<'_>, old_status: &DeploymentStatus) -> DeploymentStatus {
    let sum = |f: fn(&k8s_openapi::api::apps::v1::ReplicaSetStatus) -> i32| -> i32 {
        rollout.replica_sets().filter_map(|rs| rs.status.as_ref()).map(f).sum()
    };
    let available_count: i32 = rollout.replica_sets().map(available_replicas).sum();
    let total: i32 = rollout.replica_sets().map(requested_replicas).sum();
    DeploymentStatus {
        observed_generation: rollout.deployment.metadata.generation,
        replicas: omit_zero(sum(|s| s.replicas)),
        updated_replicas: omit_zero(
            rollout.current_replica_set.and_then(|rs| rs.status.as_ref()).map_or(0, |s| s.replicas),
        ),
        ready_replicas: omit_zero(sum(|s| s.ready_replicas.unwrap_or(0))),
        available_replicas: omit_zero(available_count),
        unavailable_replicas: omit_zero(total - available_count),
        terminating_replicas: Some(sum(|s| s.terminating_replicas.unwrap_or(0))),
        collision_count: old_status.collision_count,
        conditions: None,
    }
}

fn new_condition(type_: &str, status: &str, reason: &str, message: String) -> DeploymentCondition {
    DeploymentCondition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message),
        ..DeploymentCondition::default()
    }
}

fn available_condition(rollout: &Rollout<'_>, status: &DeploymentStatus) -> DeploymentCondition {
    if status.available_replicas.unwrap_or(0) >= rollout.min_available() {
        let message = "Deployment has minimum availability.".to_owned();
        new_condition(AVAILABLE_CONDITION, "True", "MinimumReplicasAvailable", message)
    } else {
        let message = "Deployment does not have minimum availability.".to_owned();
        new_condition(AVAILABLE_CONDITION, "False", "MinimumReplicasUnavailable", message)
    }
}

/// Returns the condition ReplicaFailure of the replica sets, if one of them cannot create pods. The current
/// one has priority.
fn replica_failure_condition(rollout: &Rollout<'_>) -> Option<DeploymentCondition> {
    let sets = rollout.current_replica_set.into_iter().chain(rollout.old_replica_sets.iter().copied());
    let mut conditions = sets.filter_map(|rs| rs.status.as_ref()?.conditions.as_ref()).flatten();
    let condition = conditions.find(|c| c.type_ == REPLICA_FAILURE_CONDITION && c.status == "True")?;
    let message = condition.message.clone().unwrap_or_default();
    Some(new_condition(
        REPLICA_FAILURE_CONDITION,
        "True",
        condition.reason.as_deref().unwrap_or_default(),
        message,
    ))
}

fn old_replicas(status: &DeploymentStatus) -> i32 {
    status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0)
}

fn has_progressed(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    new.updated_replicas > old.updated_replicas
        || old_replicas(new) < old_replicas(old)
        || new.ready_replicas > old.ready_replicas
        || new.available_replicas > old.available_replicas
}

/// Returns the new condition Progressing, or `None` if it stays as it is.
fn progressing_condition(
    rollout: &Rollout<'_>,
    old_status: &DeploymentStatus,
    new_status: &DeploymentStatus,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> Option<DeploymentCondition> {
    let deadline = rollout.spec.progress_deadline_seconds.unwrap_or(600);
    let current_condition = find_condition(old_status, PROGRESSING_CONDITION);
    let reason = current_condition.and_then(|c| c.reason.as_deref()).unwrap_or_default();
    let progressing = |status: &str, reason: &str, message: String| {
        Some(new_condition(PROGRESSING_CONDITION, status, reason, message))
    };
    if rollout.is_paused() {
        // A pause must not hide that the rollout has failed.
        return progressing("Unknown", PAUSED_REASON, "Deployment is paused".to_owned())
            .filter(|_| reason != DEADLINE_EXCEEDED_REASON);
    }
    let subject = match (rollout.current_replica_set, cx.last_failure) {
        (Some(rs), _) => format!("ReplicaSet {:?}", rs.name_any()),
        (None, Some(failure)) => {
            return progressing("False", "ReplicaSetCreateError", failure.message.clone());
        }
        (None, None) => format!("Deployment {:?}", rollout.deployment.name_any()),
    };
    if rollout.is_complete() {
        return progressing("True", COMPLETE_REASON, format!("{subject} has successfully progressed."));
    }
    // The deadline starts again with each template. Only the message records to which template a condition belongs.
    let has_started = reason != COMPLETE_REASON || rollout.current_replica_set.is_some();
    let has_new_template = has_started
        && current_condition.is_none_or(|c| {
            if c.status == "Unknown" {
                // The conditions of a pause name no template. Unlike scaling, a new template turns updated pods into old pods.
                return old_replicas(new_status) > old_replicas(old_status)
                    && new_status.updated_replicas < old_status.updated_replicas;
            }
            !c.message.as_ref().is_some_and(|message| message.starts_with(&subject))
        });
    // Scaling and the loss of pods are no rollouts, and have no deadline.
    if reason == COMPLETE_REASON && !rollout.has_old_replicas() && !has_new_template {
        return None;
    }
    if has_new_template || has_progressed(old_status, new_status) {
        outcome.requeue_within(Duration::from_secs(u64::try_from(deadline).unwrap_or(0)));
        return progressing("True", "ReplicaSetUpdated", format!("{subject} is progressing."));
    }
    match reason {
        PAUSED_REASON => progressing("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned()),
        COMPLETE_REASON | DEADLINE_EXCEEDED_REASON => None,
        _ => progressing("False", DEADLINE_EXCEEDED_REASON, format!("{subject} has timed out progressing."))
            .filter(|_| is_progress_deadline_exceeded(current_condition, deadline, cx, outcome)),
    }
}

/// Whether the progress deadline has passed. If not, requests a reconcile when it does.
fn is_progress_deadline_exceeded(
    current_condition: Option<&DeploymentCondition>,
    deadline: i32,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> bool {
    let last_update =
        current_condition.and_then(|c| c.last_update_time.as_ref()).map_or(cx.wall_time, |time| time.0);
    let remaining_seconds =
        last_update.as_second() + i64::from(deadline) - Timestamp::as_second(cx.wall_time);
    if remaining_seconds <= 0 {
        return true;
    }
    outcome.requeue_within(Duration::from_secs(u64::try_from(remaining_seconds).unwrap_or(1)));
    false
}

fn find_condition<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.as_ref()?.iter().find(|c| c.type_ == kind)
}

fn remove_condition(status: &mut DeploymentStatus, kind: &str) {
    status.conditions.iter_mut().for_each(|list| list.retain(|c| c.type_ != kind));
}

/// Replaces a condition. Its update time changes if another of its fields changes, or if the rollout has
/// progressed.
fn set_condition(
    status: &mut DeploymentStatus,
    mut new_condition: DeploymentCondition,
    cx: &ReconcileContext<'_>,
) {
    let conditions = status.conditions.get_or_insert_default();
    let old_condition =
        conditions.iter().position(|c| c.type_ == new_condition.type_).map(|i| conditions.remove(i));
    let condition_with_same_status = old_condition.as_ref().filter(|c| c.status == new_condition.status);
    new_condition.last_transition_time = condition_with_same_status
        .and_then(|c| c.last_transition_time.clone())
        .or_else(|| Some(cx.api_timestamp()));
    let unchanged_condition = condition_with_same_status.filter(|c| {
        c.reason == new_condition.reason
            && c.message == new_condition.message
            && new_condition.reason.as_deref() != Some("ReplicaSetUpdated")
    });
    new_condition.last_update_time =
        unchanged_condition.and_then(|c| c.last_update_time.clone()).or_else(|| Some(cx.api_timestamp()));
    conditions.push(new_condition);
    conditions.sort_by(|a, b| a.type_.cmp(&b.type_));
}
