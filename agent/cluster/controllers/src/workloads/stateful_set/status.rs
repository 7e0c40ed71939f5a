//! Computes the status of a stateful set.

use k8s_openapi::api::apps::v1::StatefulSetStatus;

use super::{StatefulSetView, is_running_and_ready, is_terminating};
use crate::framework::reconcile::ReconcileContext;
use crate::workloads::shared::ownership::{count_to_i32, omit_zero};
use crate::workloads::shared::revision;

pub(super) fn stateful_set_status(
    view: &StatefulSetView<'_>,
    cx: &ReconcileContext<'_>,
) -> StatefulSetStatus {
    let old_status = view.set.status.clone().unwrap_or_default();
    let pods = || view.pods.values().copied();
    let count_with_revision = |name: &str| {
        count_to_i32(
            pods()
                .filter(|p| !is_terminating(p) && revision::revision_label(&p.metadata) == Some(name))
                .count(),
        )
    };
    let (ready_count, updated_count) = (
        count_to_i32(pods().filter(|p| is_running_and_ready(p)).count()),
        count_with_revision(view.update_revision),
    );
    let replicas = count_to_i32(pods().count());
    let desired_replicas = view.spec.replicas.unwrap_or(1);
    let is_update_complete = view.is_rolling_update()
        && [replicas, ready_count, updated_count].iter().all(|n| *n == desired_replicas);
    let (current_revision, current_replicas) = if is_update_complete {
        (view.update_revision, updated_count)
    } else {
        (view.current_revision, count_with_revision(view.current_revision))
    };
    StatefulSetStatus {
        available_replicas: Some(count_to_i32(pods().filter(|p| view.is_available(p, cx)).count())),
        collision_count: Some(old_status.collision_count.unwrap_or(0)),
        conditions: old_status.conditions,
        current_replicas: omit_zero(current_replicas),
        current_revision: Some(current_revision.to_owned()),
        observed_generation: view.set.metadata.generation,
        ready_replicas: omit_zero(ready_count),
        replicas,
        update_revision: Some(view.update_revision.to_owned()),
        updated_replicas: omit_zero(updated_count),
    }
}
