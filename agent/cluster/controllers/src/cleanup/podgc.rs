//! Deletes what is left over: pods of deleted nodes, the oldest finished pods, and expired events.

use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::{
    api::core::v1::{Node, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use resources::Disruption;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, WatchMetadata, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::pod;

/// How long the Node object of a new pod may be missing. Upstream waits for the same time.
const MISSING_NODE_TIMEOUT: SignedDuration = SignedDuration::from_secs(40);

/// Deletes pods whose node is gone. Keys contain the pod's name.
pub(crate) static POD_GC_CONTROLLER: Controller = Controller {
    name: "pod-garbage-collector-controller",
    reconcile: reconcile_orphaned_pod,
    kind: None,
    owns: &[],
    watches: &[&Watch(pods_without_node), &Watch(pods_of_deleted_node)],
};

/// Deletes the oldest finished pods. All pods share one reconcile key, because the limit is for the whole
/// cluster.
pub(crate) static FINISHED_POD_GC_CONTROLLER: Controller = Controller {
    name: "finished-pod-garbage-collector-controller",
    reconcile: |_, _, cx| reconcile_finished_pods(cx),
    kind: None,
    owns: &[],
    watches: &[&Watch(single_key_if_pod_finished)],
};

/// Deletes expired events. Keys contain the event's uid.
pub(crate) static EVENT_TTL_CONTROLLER: Controller = Controller {
    name: "event-ttl-controller",
    reconcile: |_, uid, cx| reconcile_event_ttl(uid, cx),
    kind: None,
    owns: &[],
    watches: &[&WatchMetadata { group: "", kind: "Event", map: uid_of_event }],
};

/// Returns a pod if its node does not exist, or if it is deleted before it has a node.
fn pods_without_node(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    names_of(Some(change.object).filter(|p| match pod::assigned_node(p) {
        Some(node) => change.cluster.nodes.get("", node).is_none(),
        None => p.metadata.deletion_timestamp.is_some(),
    }))
}

fn pods_of_deleted_node(change: &ObjectChange<'_, Node>) -> Vec<ObjectName> {
    let node = change.object.metadata.name.as_deref().unwrap_or_default();
    names_of(change.cluster.pods_on_node(node).filter(|_| change.is_deleted))
}

fn single_key_if_pod_finished(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    Vec::from_iter(pod::is_pod_finished(change.object).then(ObjectName::default))
}

fn uid_of_event(change: &ObjectChange<'_, ObjectMeta>) -> Vec<ObjectName> {
    change.object.uid.iter().map(|uid| ObjectName::new("", uid)).collect()
}

/// Deletes a pod if its node no longer exists, or if it is being deleted and has no node.
fn reconcile_orphaned_pod(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(p) = cx.cluster.pods.get(namespace, name) else { return ReconcileOutcome::default() };
    let is_deleting = p.metadata.deletion_timestamp.is_some();
    if is_deleting && p.metadata.deletion_grace_period_seconds == Some(0) {
        // Only a finalizer still keeps the pod.
        return ReconcileOutcome::default();
    }
    match pod::assigned_node(p) {
        None if is_deleting => {
            ReconcileOutcome::new(vec![ApiWrite::delete_pod(p, None, true, cx.wall_time, None)])
        }
        Some(node) if cx.cluster.nodes.get("", node).is_none() => {
            let age = p.metadata.creation_timestamp.as_ref().map(|time| cx.wall_time.duration_since(time.0));
            let remaining_time = age.map_or(SignedDuration::ZERO, |age| {
                MISSING_NODE_TIMEOUT.saturating_sub(age).min(MISSING_NODE_TIMEOUT)
            });
            if let Some(remaining_time) =
                Duration::try_from(remaining_time).ok().filter(|time| !time.is_zero())
            {
                return ReconcileOutcome {
                    requeue_after: Some(remaining_time),
                    ..ReconcileOutcome::default()
                };
            }
            let target = TargetObject::named(Node::KIND, "", node);
            let deletion = ApiWrite::delete_pod(p, Some(&Disruption::PodGc), true, cx.wall_time, None);
            ReconcileOutcome::new(vec![ApiWrite::RequireAbsent { target }, deletion])
        }
        _ => ReconcileOutcome::default(),
    }
}

/// Deletes the oldest finished pods beyond the limit. Evicted pods go first, so that many evictions do not remove the logs of Jobs.
fn reconcile_finished_pods(cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let is_finished = |p: &&Pod| pod::is_pod_finished(p) && p.metadata.deletion_timestamp.is_none();
    let mut pods: Vec<&Pod> = cx.cluster.pods.all().filter(is_finished).collect();
    let surplus_count = pods.len().saturating_sub(cx.config.terminated_pod_limit);
    let is_evicted =
        |p: &Pod| p.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Evicted"));
    pods.sort_by_key(|p| (!is_evicted(p), p.metadata.creation_timestamp.clone()));
    ReconcileOutcome::new(
        pods.into_iter()
            .take(surplus_count)
            .map(|p| ApiWrite::force_delete(TargetObject::from_object(p)))
            .collect(),
    )
}

/// Deletes an event that has not changed for its time to live.
fn reconcile_event_ttl(uid: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let (Some(last_change), Some(entry)) =
        (cx.cluster.events_last_seen.get(uid), cx.cluster.metadata.get(uid))
    else {
        return ReconcileOutcome::default();
    };
    let remaining_time = (*last_change + cx.config.event_ttl).saturating_duration_since(cx.now);
    if remaining_time.is_zero() && !entry.deleting {
        return ReconcileOutcome::new(vec![ApiWrite::delete(TargetObject::from_entry(entry))]);
    }
    ReconcileOutcome {
        requeue_after: Some(remaining_time).filter(|time| !time.is_zero()),
        ..ReconcileOutcome::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{ControllerFixture, test_config};

    #[test]
    fn evicted_pods_are_deleted_before_other_finished_pods() {
        let mut fixture = ControllerFixture::new(&[&FINISHED_POD_GC_CONTROLLER]);
        for number in 0..=test_config().terminated_pod_limit {
            let status = json!({"phase": "Failed", "reason": if number == 7 { "Evicted" } else { "Error" }});
            fixture.sim.add::<Pod>(
                json!({"metadata": {"name": format!("p{number}"), "namespace": "d"}, "status": status}),
            );
        }
        fixture.reconcile_until_idle();
        assert!(fixture.sim.get::<Pod>("d", "p7").is_none() && fixture.sim.get::<Pod>("d", "p0").is_some());
    }
}
