//! Creates the missing pods of a daemon set, and deletes failed and superfluous ones.

use std::time::Duration;

use api_client::ApiEvent;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::{COMPONENT, DaemonNode, DaemonPlacement, DaemonSetView, node_placement};
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome};
use crate::pod;
use crate::workloads::shared::generated_names::random_name;
use crate::workloads::shared::ownership::{self, BURST_REPLICAS};
use crate::workloads::shared::revision::CONTROLLER_REVISION_HASH_LABEL;

const INITIAL_DAEMON_BACKOFF: Duration = Duration::from_secs(1);
const MAX_DAEMON_BACKOFF: Duration = Duration::from_secs(15 * 60);

/// Returns the writes that create and delete pods, so that every node has the right ones.
pub(super) fn manage_daemon_pods(
    view: &DaemonSetView<'_>,
    cx: &mut ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> Vec<ApiWrite> {
    let (mut writes, mut nodes_without_pod) = (Vec::new(), Vec::new());
    let allows_surge = view.allows_surge();
    let needs_replacement = |p: &&Pod| allows_surge && p.metadata.deletion_timestamp.is_some();
    for (node, daemon_node) in &view.nodes {
        match daemon_node.placement {
            DaemonPlacement::MustRun if daemon_node.pods.iter().all(needs_replacement) => {
                nodes_without_pod.push(*node)
            }
            DaemonPlacement::MustRun | DaemonPlacement::MayStay => {
                delete_failed_pods(view, node, daemon_node, cx, outcome, &mut writes);
                let surplus_pods = if !allows_surge {
                    // The oldest pod stays.
                    daemon_node.active_pods().skip(1).collect()
                } else {
                    select_surplus_pods_with_surge(view, daemon_node, cx)
                };
                writes
                    .extend(surplus_pods.into_iter().map(|p| ownership::delete_pod(COMPONENT, view.set, p)));
            }
            DaemonPlacement::MustNotRun => {
                let undeleted_pods =
                    daemon_node.pods.iter().filter(|p| p.metadata.deletion_timestamp.is_none());
                writes.extend(undeleted_pods.flat_map(|p| delete_pod_because_of_node(view, node, p, cx)));
            }
        }
    }
    let pods_without_node = view.pods_without_node.iter().filter(|p| pod::is_pod_active(p));
    for p in pods_without_node {
        match node_placement::target_node(p) {
            Some(node) => writes.extend(delete_pod_because_of_node(view, node, p, cx)),
            None => writes.push(ownership::delete_pod(COMPONENT, view.set, p)),
        }
    }
    writes.extend(nodes_without_pod.into_iter().map(|node| create_daemon_pod(view, node, cx)));
    writes.truncate(BURST_REPLICAS);
    writes
}

/// Deletes a pod whose node is gone or not eligible, if the API confirms that.
fn delete_pod_because_of_node(
    view: &DaemonSetView<'_>,
    node: &str,
    p: &Pod,
    cx: &ReconcileContext<'_>,
) -> [ApiWrite; 2] {
    [
        ApiWrite::confirm_cached(cx.cluster, Node::KIND, "", node),
        ownership::delete_pod(COMPONENT, view.set, p),
    ]
}

/// Deletes failed pods after their backoff. A later reconcile then creates new ones.
fn delete_failed_pods(
    view: &DaemonSetView<'_>,
    node: &str,
    daemon_node: &DaemonNode<'_>,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
    writes: &mut Vec<ApiWrite>,
) {
    let has_ended = |p: &&&Pod| pod::is_pod_finished(p) && p.metadata.deletion_timestamp.is_none();
    let key = (view.set.metadata.uid.clone().unwrap_or_default(), node.to_owned());
    for p in daemon_node.pods.iter().filter(has_ended) {
        let wait = cx
            .cluster
            .pod_failures
            .get(&key)
            .map(|f| f.remaining_backoff(INITIAL_DAEMON_BACKOFF, MAX_DAEMON_BACKOFF, cx.now));
        if let Some(wait) = wait.filter(|wait| !wait.is_zero()) {
            outcome.requeue_within(wait);
            continue;
        }
        let (namespace, name) = (
            p.metadata.namespace.as_deref().unwrap_or_default(),
            p.metadata.name.as_deref().unwrap_or_default(),
        );
        let message =
            format!("Found failed daemon pod {namespace}/{name} on node {node}, will try to kill it");
        writes.push(ApiWrite::RecordEvent(ApiEvent::warning(
            COMPONENT,
            view.set,
            "FailedDaemonPod",
            message,
        )));
        writes.push(ownership::delete_pod(COMPONENT, view.set, p));
    }
}

/// Returns the superfluous pods of a node. A ready old pod stays next to the new one until that is available.
fn select_surplus_pods_with_surge<'a>(
    view: &DaemonSetView<'_>,
    daemon_node: &DaemonNode<'a>,
    cx: &ReconcileContext<'_>,
) -> Vec<&'a Pod> {
    let (new_pods, old_pods): (Vec<&Pod>, Vec<&Pod>) =
        daemon_node.active_pods().partition(|p| view.is_updated(p));
    let mut surplus: Vec<&Pod> = new_pods
        .iter()
        .chain(&old_pods)
        .copied()
        .filter(|p| {
            let is_first = |list: &[&Pod]| list.first().is_some_and(|f| f.metadata.uid == p.metadata.uid);
            !is_first(&new_pods) && !is_first(&old_pods)
        })
        .collect();
    if let (Some(new), Some(old)) = (new_pods.first(), old_pods.first())
        && (!pod::is_pod_ready(old) || view.is_available(new, cx))
    {
        surplus.push(old);
    }
    surplus
}

/// Creates the pod for a node.
pub(super) fn create_daemon_pod(
    view: &DaemonSetView<'_>,
    node: &str,
    cx: &mut ReconcileContext<'_>,
) -> ApiWrite {
    let name_prefix = format!("{}-", view.set.metadata.name.as_deref().unwrap_or_default());
    let mut p =
        ownership::pod_from_template(view.set, &view.spec.template, random_name(&name_prefix, cx.rng));
    p.metadata.generate_name = Some(name_prefix);
    p.metadata
        .labels
        .get_or_insert_default()
        .insert(CONTROLLER_REVISION_HASH_LABEL.to_owned(), view.revision_hash.to_owned());
    let spec = p.spec.get_or_insert_default();
    spec.tolerations = Some(node_placement::daemon_tolerations(spec));
    node_placement::require_node(spec, node);
    ownership::create_pod(COMPONENT, view.set, p)
}
