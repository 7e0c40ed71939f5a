//! Moves pods away from a node that has failed its self-test. Unlike on a silent node, the pods may still work. So a pod
//! stays for as long as no other node can take it, and the node's kubelet confirms the end of each evicted pod.

use api_client::node::{failed_self_test, has_failed_disk};
use api_client::taints::{NO_EXECUTE, NO_SCHEDULE, NOT_READY_TAINT, TolerationPeriod, toleration_for};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use tokio::time::Instant;

use super::replacement::ReplacementFinder;
use super::{evict_pod, node_name, pod_creation_instant, toleration_period_of_pod};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ReconcileOutcome;
use crate::pod;

/// Returns since when this leader has kept new pods off a node because of its self-test.
pub(crate) fn failing_since(node: &Node, cx: &ReconcileContext<'_>) -> Option<Instant> {
    failed_self_test(node)?;
    cx.cluster.heartbeats.get(node_name(node))?.tainted_since(NOT_READY_TAINT, NO_SCHEDULE)
}

pub(super) fn evacuate_node(
    node: &Node,
    pods: &[&Pod],
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) {
    let Some(since) = failing_since(node, cx) else { return };
    let taint = |effect: &str| Taint {
        key: NOT_READY_TAINT.to_owned(),
        effect: effect.to_owned(),
        ..Taint::default()
    };
    // Another node notices that it cannot start pods either only when it gets a pod.
    let has_started_elsewhere = |p: &Pod| {
        pod::assigned_node(p) != Some(node_name(node))
            && p.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true))
            && is_running(p)
            && pod_creation_instant(p, cx) >= Some(since)
    };
    let is_local_fault = has_failed_disk(node) || cx.cluster.pods.all().any(has_started_elsewhere);
    let mut replacements = ReplacementFinder::new(node_name(node), cx);
    let mut pods = pods.to_vec();
    // The replacement of an ending pod may not be scheduled yet, and needs its room first.
    pods.sort_by_key(|p| (p.metadata.deletion_timestamp.is_none(), is_running(p)));
    for p in pods {
        let period = toleration_period_of_pod(p, &taint(NO_EXECUTE), cx.config.pod_eviction_timeout, false);
        let could_return = toleration_for(p, &taint(NO_SCHEDULE)) != TolerationPeriod::NotTolerated;
        // Each renewal of the node's lease causes another reconcile.
        if period.is_some_and(|period| cx.now.saturating_duration_since(since) >= period)
            && !could_return
            && (is_local_fault || !is_running(p))
            && replacements.reserve_replacement(p)
        {
            outcome.writes.extend(evict_pod(p, false, cx));
        }
    }
}

fn is_running(p: &Pod) -> bool {
    let mut containers = p.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    pod::pod_phase(p) == "Running"
        && containers.all(|container| container.state.as_ref().is_none_or(|state| state.waiting.is_none()))
}
