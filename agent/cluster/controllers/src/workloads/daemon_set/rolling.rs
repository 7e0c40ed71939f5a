//! Rolling updates of daemon sets: decides how many pods may be replaced now.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;

use super::{COMPONENT, DaemonNode, DaemonPlacement, DaemonSetView, manage};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ApiWrite;
use crate::pod;
use crate::workloads::shared::ownership;

/// Returns the updated and the old pod of a node, or `None` if there is more than one updated or more than
/// one old pod.
fn updated_and_old_pod<'a>(
    view: &DaemonSetView<'_>,
    daemon_node: &DaemonNode<'a>,
) -> Option<(Option<&'a Pod>, Option<&'a Pod>)> {
    let undeleted_pods = daemon_node.pods.iter().copied().filter(|p| p.metadata.deletion_timestamp.is_none());
    let (new_pods, old_pods): (Vec<_>, Vec<_>) = undeleted_pods.partition(|p| view.is_updated(p));
    (new_pods.len() <= 1 && old_pods.len() <= 1)
        .then(|| (new_pods.first().copied(), old_pods.first().copied()))
}

/// Whether the limits of the update protect an old pod. The controller measures `minReadySeconds` from when it saw a
/// pod become ready, which is later than the pod's condition says, and starts again with each leader. So the time
/// in the condition counts as well, as upstream. Otherwise all pods would be replaced at once.
fn is_old_pod_available(view: &DaemonSetView<'_>, old: &Pod, cx: &ReconcileContext<'_>) -> bool {
    let mut conditions = old.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let ready_since = conditions.find(|c| c.type_ == "Ready").and_then(|c| c.last_transition_time.as_ref());
    let ready_for = ready_since.and_then(|time| Duration::try_from(cx.wall_time.duration_since(time.0)).ok());
    view.is_available(old, cx)
        || (pod::is_pod_ready(old) && ready_for.is_some_and(|time| time >= view.min_ready))
}

/// A node that was tainted later loses its old pod in a rollout. A node that is down is left out, because its pod would
/// use up maxUnavailable until the node returns.
fn is_part_of_rollout(node: &DaemonNode<'_>) -> bool {
    node.placement == DaemonPlacement::MustRun || (!node.pods.is_empty() && !node.is_down)
}

/// Returns the writes of the next step of a rolling update.
pub(super) fn next_update_writes(view: &DaemonSetView<'_>, cx: &mut ReconcileContext<'_>) -> Vec<ApiWrite> {
    let (max_surge, max_unavailable) = view.surge_and_unavailable(view.desired_pod_count());
    if max_surge > 0 {
        replace_with_surge(view, max_surge, cx)
    } else {
        replace_without_surge(view, max_unavailable, cx)
    }
}

/// Deletes old pods, so that new ones can replace them. At most `max_unavailable` pods are unavailable, but
/// old pods that are unavailable anyway are deleted at once.
fn replace_without_surge(
    view: &DaemonSetView<'_>,
    max_unavailable: usize,
    cx: &ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let (mut unavailable_count, mut unavailable_old, mut candidates) = (0_usize, Vec::new(), Vec::new());
    for daemon_node in view.nodes.values().filter(|node| is_part_of_rollout(node)) {
        match updated_and_old_pod(view, daemon_node) {
            Some((Some(new), None)) => unavailable_count += usize::from(!view.is_available(new, cx)),
            Some((None, Some(old))) if is_old_pod_available(view, old, cx) => candidates.push(old),
            Some((None, Some(old))) => {
                // The old pod counts as unavailable until its replacement is available.
                unavailable_count += 1;
                unavailable_old.push(old);
            }
            _ => unavailable_count += 1,
        }
    }
    candidates.truncate(max_unavailable.saturating_sub(unavailable_count));
    unavailable_old.extend(candidates);
    unavailable_old.into_iter().map(|p| ownership::delete_pod(COMPONENT, view.set, p)).collect()
}

/// Creates new pods next to old ones, at most `max_surge` at a time. Where the old pod is unavailable, the
/// new one is created at once.
fn replace_with_surge(
    view: &DaemonSetView<'_>,
    max_surge: usize,
    cx: &mut ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let (mut surge_count, mut nodes_to_update, mut candidates, mut replaced_pods) =
        (0_usize, Vec::new(), Vec::new(), Vec::new());
    let (mut available_count, mut misscheduled_pods) = (0_usize, Vec::new());
    for (node, daemon_node) in view.nodes.iter().filter(|(_, daemon_node)| is_part_of_rollout(daemon_node)) {
        let Some((new, old)) = updated_and_old_pod(view, daemon_node) else {
            surge_count += 1;
            continue;
        };
        let is_new_available = new.is_some_and(|new| view.is_available(new, cx));
        let is_available = old.map_or(is_new_available, |old| is_old_pod_available(view, old, cx));
        available_count += usize::from(is_available);
        let Some(old) = old else { continue };
        match (new, daemon_node.placement) {
            (Some(_), _) if is_new_available => replaced_pods.push(old),
            (Some(_), _) => surge_count += 1,
            (None, DaemonPlacement::MustRun) if is_available => candidates.push(*node),
            (None, DaemonPlacement::MustRun) => nodes_to_update.push(*node),
            (None, _) if is_available => misscheduled_pods.push(old),
            (None, _) => replaced_pods.push(old),
        }
    }
    // These pods get no successor, so they are deleted only while enough other pods are available.
    misscheduled_pods.truncate(available_count.saturating_sub(view.desired_pod_count()));
    replaced_pods.extend(misscheduled_pods);
    candidates.truncate(max_surge.saturating_sub(surge_count));
    nodes_to_update.extend(candidates);
    let mut writes: Vec<ApiWrite> =
        replaced_pods.into_iter().map(|p| ownership::delete_pod(COMPONENT, view.set, p)).collect();
    writes.extend(nodes_to_update.into_iter().map(|node| manage::create_daemon_pod(view, node, cx)));
    writes
}
