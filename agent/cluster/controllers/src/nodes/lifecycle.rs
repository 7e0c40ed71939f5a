//! The node lifecycle controller: marks silent nodes as NotReady and evicts their pods after a while.
//!
//! A node is silent if its lease does not change, measured with the local monotonic clock. After a change of
//! the leader, every node therefore gets the full grace period. If all nodes seem to be silent, this machine
//! has probably lost its connection, so no pods are evicted. After that, and after a stall of this process, the
//! grace periods start again.
//!
//! Only pods that another node can take are evicted within seconds. All others stay as long as upstream.
//! During a planned stop of their node, all pods stay.

pub(crate) mod evacuation;
pub(crate) mod replacement;

use std::time::Duration;

use api_client::{
    ApiEvent,
    node::{PLANNED_STOP_ANNOTATION, PLANNED_STOP_TIMEOUT, has_planned_stop, is_node_ready},
    taints::{
        DEFAULT_TOLERATION_SECONDS, NO_EXECUTE, NOT_READY_TAINT, TolerationPeriod, UNREACHABLE_TAINT,
        toleration_for,
    },
};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, NodeCondition, Pod, PodCondition, Taint},
};
use resources::Disruption;
use serde_json::json;
use tokio::time::Instant;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::nodes::conditions::{LEASE_NAMESPACE, is_out_of_service, ready_condition};
use crate::nodes::taints::update_managed_taints;
use crate::pod;
use replacement::ReplacementFinder;

const COMPONENT: &str = "node-controller";
const NODE_STATUS_UNKNOWN_REASON: &str = "NodeStatusUnknown";
const NODE_STATUS_UNKNOWN_MESSAGE: &str = "Kubelet stopped posting node status.";
/// How long a new node may take to report its first condition. Upstream waits for the same time.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// How long a pod that no other node can take stays on a failed node. This is upstream's default toleration.
const IRREPLACEABLE_POD_TOLERATION: Duration = Duration::from_secs(DEFAULT_TOLERATION_SECONDS as u64);

fn node_name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// Returns when the grace period of a silent node ended. `None` if the node is not silent.
fn silent_since(node: &Node, cx: &ReconcileContext<'_>) -> Option<Instant> {
    grace_period_end(node, cx).filter(|end| cx.now >= *end)
}

/// Returns when a node will count as silent, unless it reports before.
fn grace_period_end(node: &Node, cx: &ReconcileContext<'_>) -> Option<Instant> {
    let heartbeat = cx.cluster.heartbeats.get(node_name(node))?;
    let is_new = ready_condition(node).is_none();
    let grace = cx.config.node_monitor_grace;
    let end = heartbeat.last_change + if is_new { STARTUP_GRACE_PERIOD } else { grace };
    Some(cx.cluster.monitoring_resumed.map_or(end, |resumed| end.max(resumed + grace)))
}

pub(crate) static NODE_LIFECYCLE_CONTROLLER: Controller = Controller {
    name: "node-lifecycle-controller",
    reconcile: |_, name, cx| reconcile_node(name, cx),
    kind: Some(Node::KIND),
    owns: &[],
    watches: &[&Watch(node_of_lease), &Watch(tainted_node_of_pod)],
};

fn node_of_lease(change: &ObjectChange<'_, Lease>) -> Vec<ObjectName> {
    let meta = &change.object.metadata;
    let name = meta.name.as_deref().filter(|_| meta.namespace.as_deref() == Some(LEASE_NAMESPACE));
    name.map(|name| ObjectName::new("", name)).into_iter().collect()
}

/// Returns the node of a pod if it has taints, which the pod may not tolerate.
fn tainted_node_of_pod(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let is_tainted = |node: &&Node| {
        node.spec.as_ref().and_then(|s| s.taints.as_ref()).is_some_and(|taints| !taints.is_empty())
    };
    let node = pod::assigned_node(change.object).and_then(|name| change.cluster.nodes.get("", name));
    names_of(node.filter(is_tainted))
}

fn reconcile_node(node_name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(node) = cx.cluster.nodes.get("", node_name) else { return ReconcileOutcome::default() };
    let mut outcome = ReconcileOutcome::default();
    if node.metadata.deletion_timestamp.is_some() {
        return outcome;
    }
    let silent_start = silent_since(node, cx);
    if silent_start.is_some() {
        outcome.writes.extend(mark_node_unknown(node, cx));
    } else if let Some(end) = grace_period_end(node, cx) {
        outcome.requeue_within(end.saturating_duration_since(cx.now));
    }
    let is_status_written = !outcome.writes.is_empty();
    let pods: Vec<&Pod> = cx.cluster.pods_on_node(node_name).collect();
    // Mark the pods as not ready first, so that services stop sending requests to them.
    if silent_start.is_some() {
        outcome.writes.extend(pods.iter().filter_map(|p| mark_pod_not_ready(p, cx)));
    }
    // The write of the status changes the node's resource version, so a patch of the taints would conflict.
    // It also causes another reconcile, which updates the taints.
    if !is_status_written {
        outcome.writes.extend(update_node_taints(node, silent_start.is_some(), cx));
    }
    expire_planned_stop(node, cx, &mut outcome);
    evict_pods(node, silent_start, &pods, cx, &mut outcome);
    evacuation::evacuate_node(node, &pods, cx, &mut outcome);
    if silent_start.is_some() && !outcome.writes.is_empty() {
        // The node may only seem to be silent because the watch of the leases lags.
        outcome
            .writes
            .insert(0, ApiWrite::confirm_cached(cx.cluster, Lease::KIND, LEASE_NAMESPACE, node_name));
    }
    outcome
}

/// Makes a node that does not return from a planned stop count as failed. A time in the annotation would not do, because a
/// Pi boots with the time of its shutdown, and its clock jumps later.
fn expire_planned_stop(node: &Node, cx: &ReconcileContext<'_>, outcome: &mut ReconcileOutcome) {
    let heartbeat = cx.cluster.heartbeats.get(node_name(node)).filter(|_| has_planned_stop(node));
    let Some(since) = heartbeat.and_then(|heartbeat| heartbeat.not_ready_since) else { return };
    let remaining_time = (since + PLANNED_STOP_TIMEOUT).saturating_duration_since(cx.now);
    if remaining_time.is_zero() {
        let patch = json!({"metadata": {"annotations": {PLANNED_STOP_ANNOTATION: null}}});
        outcome.writes.push(ApiWrite::Patch {
            target: TargetObject::from_object(node),
            patch,
            success_event: None,
        });
    } else {
        outcome.requeue_within(remaining_time);
    }
}

/// Sets all conditions of a silent node to Unknown.
fn mark_node_unknown(node: &Node, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    if ready_condition(node).is_some_and(|c| c.status == "Unknown") {
        return Vec::new();
    }
    let mut node = node.clone();
    let conditions = node.status.get_or_insert_default().conditions.get_or_insert_default();
    for condition_type in ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"] {
        let index = conditions.iter().position(|c| c.type_ == condition_type).unwrap_or_else(|| {
            conditions.push(NodeCondition { type_: condition_type.to_owned(), ..NodeCondition::default() });
            conditions.len() - 1
        });
        let condition = &mut conditions[index];
        let (reason, message) = if condition.status.is_empty() {
            ("NodeStatusNeverUpdated", "Kubelet never posted node status.")
        } else {
            (NODE_STATUS_UNKNOWN_REASON, NODE_STATUS_UNKNOWN_MESSAGE)
        };
        if condition.status != "Unknown" {
            condition.last_transition_time = Some(cx.api_timestamp());
        }
        condition.status = "Unknown".to_owned();
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.to_owned());
    }
    let message = format!("Node {} status is now: NodeNotReady", node_name(&node));
    let event = ApiEvent::normal(COMPONENT, &node, "NodeNotReady", message);
    vec![ApiWrite::update_status(node), ApiWrite::RecordEvent(event)]
}

fn mark_pod_not_ready(p: &Pod, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    if !pod::is_pod_ready(p) || pod::is_pod_finished(p) {
        return None;
    }
    let mut conditions = p.status.as_ref()?.conditions.clone()?;
    for condition in conditions.iter_mut().filter(|c| c.type_ == "Ready") {
        *condition = PodCondition {
            status: "False".to_owned(),
            reason: Some(NODE_STATUS_UNKNOWN_REASON.to_owned()),
            message: Some(NODE_STATUS_UNKNOWN_MESSAGE.to_owned()),
            last_transition_time: Some(cx.api_timestamp()),
            ..condition.clone()
        };
    }
    Some(ApiWrite::SetPodConditions { target: TargetObject::from_object(p), conditions })
}

fn update_node_taints(node: &Node, is_silent: bool, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    let is_unknown = ready_condition(node).is_some_and(|c| c.status == "Unknown");
    let key = match (is_silent || is_unknown, is_node_ready(node)) {
        (true, _) => Some(UNREACHABLE_TAINT),
        // Upstream also keeps the initial taints of a node that has not reported its condition yet.
        (false, false) => ready_condition(node).map(|_| NOT_READY_TAINT),
        (false, true) => None,
    };
    let taints = update_managed_taints(node, key, &cx.api_timestamp())?;
    let taints = Some(taints).filter(|t| !t.is_empty());
    // The patch replaces all taints. With the resource version, it fails if another client has changed them.
    let metadata = json!({"uid": node.metadata.uid, "resourceVersion": node.metadata.resource_version});
    Some(ApiWrite::Patch {
        target: TargetObject::from_object(node),
        patch: json!({"metadata": metadata, "spec": {"taints": taints}}),
        success_event: None,
    })
}

/// Deletes the pods that no longer tolerate the node's NoExecute taints.
fn evict_pods(
    node: &Node,
    silent_start: Option<Instant>,
    pods: &[&Pod],
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) {
    if silent_start.is_some() && cx.cluster.nodes.all().all(|n| silent_since(n, cx).is_some()) {
        outcome.requeue_within(cx.config.node_monitor_grace);
        return;
    }
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let is_out_of_service = is_out_of_service(node);
    let has_no_kubelet = silent_start.is_some() || (is_out_of_service && !is_node_ready(node));
    let replacements = ReplacementFinder::new(node_name(node), cx);
    for taint in taints.iter().filter(|t| t.effect == NO_EXECUTE) {
        let Some((taint_start, default_period)) =
            taint_start_and_default_period(node, taint, silent_start, cx)
        else {
            continue;
        };
        let is_outage = [NOT_READY_TAINT, UNREACHABLE_TAINT].contains(&taint.key.as_str());
        if is_outage && has_planned_stop(node) {
            continue;
        }
        // An eviction cannot help against a fault that all nodes share.
        if taint.key == NOT_READY_TAINT && !cx.cluster.nodes.all().any(is_node_ready) {
            continue;
        }
        for p in pods {
            let Some(toleration_period) = toleration_period_of_pod(p, taint, default_period, has_no_kubelet)
            else {
                continue;
            };
            let start = pod_creation_instant(p, cx).map_or(taint_start, |creation| taint_start.max(creation));
            let remaining_time = |period: Duration| (start + period).saturating_duration_since(cx.now);
            let may_start_again = silent_start.is_none() || is_out_of_service || !must_not_run_twice(p);
            // Tolerations and deletions are decisions of the user.
            let may_stay = is_outage
                && p.metadata.deletion_timestamp.is_none()
                && toleration_for(p, taint) == TolerationPeriod::NotTolerated
                && !remaining_time(IRREPLACEABLE_POD_TOLERATION).is_zero();
            if !remaining_time(toleration_period).is_zero() {
                outcome.requeue_within(remaining_time(toleration_period));
            } else if may_stay && !(may_start_again && replacements.can_replace(p)) {
                // Another node may become able to take the pod in the meantime.
                outcome.requeue_within(
                    remaining_time(IRREPLACEABLE_POD_TOLERATION).min(cx.config.node_monitor_grace),
                );
            } else {
                outcome.writes.extend(evict_pod(p, has_no_kubelet && may_start_again, cx));
            }
        }
    }
}

/// Returns since when a node has a taint, and how long pods without a toleration may stay.
fn taint_start_and_default_period(
    node: &Node,
    taint: &Taint,
    silent_start: Option<Instant>,
    cx: &ReconcileContext<'_>,
) -> Option<(Instant, Duration)> {
    let heartbeat = cx.cluster.heartbeats.get(node_name(node))?;
    match taint.key.as_str() {
        NOT_READY_TAINT | UNREACHABLE_TAINT => {
            // If the lease is renewed but the node has not reported its condition yet, keep its pods.
            let start =
                silent_start.or(heartbeat.not_ready_since.filter(|_| taint.key == NOT_READY_TAINT))?;
            Some((start, cx.config.pod_eviction_timeout))
        }
        key => Some((heartbeat.tainted_since(key, NO_EXECUTE).unwrap_or(cx.now), Duration::ZERO)),
    }
}

fn toleration_period_of_pod(
    p: &Pod,
    taint: &Taint,
    default_period: Duration,
    has_no_kubelet: bool,
) -> Option<Duration> {
    if pod::is_mirror_pod(p) {
        return None;
    }
    // Without a kubelet, the deletion of the pod would never be completed.
    if has_no_kubelet && p.metadata.deletion_timestamp.is_some() {
        return Some(default_period);
    }
    match toleration_for(p, taint) {
        TolerationPeriod::NotTolerated => Some(default_period),
        TolerationPeriod::For(time) => Some(time),
        TolerationPeriod::Forever => None,
    }
}

/// Returns when the pod was created: its toleration period cannot have started earlier. `None` if a clock was
/// wrong.
fn pod_creation_instant(p: &Pod, cx: &ReconcileContext<'_>) -> Option<Instant> {
    let age = cx.wall_time.duration_since(p.metadata.creation_timestamp.as_ref()?.0);
    cx.now.checked_sub(Duration::try_from(age).ok()?)
}

/// Whether the pod belongs to a StatefulSet, which must never run two pods of the same name. It is unknown
/// whether the pod on a silent node still runs. So it is only replaced once its kubelet has confirmed its
/// end, the Node object has been deleted, or the node has the taint `out-of-service`.
fn must_not_run_twice(p: &Pod) -> bool {
    pod::controller_of(&p.metadata).is_some_and(|owner| owner.kind == "StatefulSet")
}

fn evict_pod(p: &Pod, force: bool, cx: &ReconcileContext<'_>) -> Option<ApiWrite> {
    if p.metadata.deletion_timestamp.is_some()
        && (!force || p.metadata.deletion_grace_period_seconds == Some(0))
    {
        return None;
    }
    let meta = &p.metadata;
    let message = format!(
        "Marking for deletion Pod {}/{}",
        meta.namespace.as_deref().unwrap_or_default(),
        meta.name.as_deref().unwrap_or_default()
    );
    let event = ApiEvent::normal("taint-eviction-controller", p, "TaintManagerEviction", message);
    Some(ApiWrite::delete_pod(p, Some(&Disruption::TaintManager), force, cx.wall_time, Some(event)))
}

#[cfg(test)]
mod tests;
