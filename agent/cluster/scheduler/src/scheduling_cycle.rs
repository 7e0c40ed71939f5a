//! The scheduling cycle: selects a node for one pod, without side effects.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use rand::RngExt;

use crate::cache::scheduler_cache::{NamespacedName, SchedulerCache};
use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::rules::filter::{PodInfo, filter_node};
use crate::rules::pod_volumes::PodVolumes;
use crate::rules::score::select_best_nodes;

/// The pod fits on no node. The text is upstream's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FitError(pub(crate) String);

/// The data on which the selection of a node depends.
pub(crate) struct SchedulingContext<'a> {
    pub(crate) snapshot: &'a ClusterSnapshot,
    /// The same cluster with the pods that are nominated for its nodes. The pod must fit with and without
    /// them, because they may never arrive.
    pub(crate) snapshot_with_nominated_pods: Option<&'a ClusterSnapshot>,
    /// The node on which other pods were preempted for this pod.
    pub(crate) nominated_node: Option<&'a str>,
}

/// Selects a node that the pod's volumes and images allow.
pub(crate) fn choose_node(
    cache: &SchedulerCache,
    key: &NamespacedName,
    pod: &Pod,
    volumes: &PodVolumes,
    snapshot: &mut ClusterSnapshot,
    rng: &mut impl RngExt,
) -> Result<String, FitError> {
    let excluded_by_images = cache.nodes_excluded_by_images(pod, snapshot);
    let mut result = Err(FitError(String::new()));
    // Nodes on which a provisioner could not create a volume are only tried if no other node fits.
    for retry in [false, true] {
        let mut excluded_nodes = volumes.excluded_nodes(&snapshot.nodes, retry);
        excluded_nodes.extend(excluded_by_images.clone());
        snapshot.excluded_nodes = Arc::new(excluded_nodes);
        let competing_pods = cache.competing_nominated_pods(key, pod);
        let snapshot_with_competing_pods =
            (!competing_pods.is_empty()).then(|| snapshot.with_pods(competing_pods));
        let context = SchedulingContext {
            snapshot,
            snapshot_with_nominated_pods: snapshot_with_competing_pods.as_ref(),
            nominated_node: cache.nominated_node(key),
        };
        result = schedule_pod(pod, &context, rng);
        if result.is_ok() || volumes.provisioning_failures() == 0 {
            break;
        }
    }
    result
}

/// Returns the name of the best node for a pod. `rng` selects among equally good ones.
pub(crate) fn schedule_pod(
    pod: &Pod,
    context: &SchedulingContext<'_>,
    rng: &mut impl RngExt,
) -> Result<String, FitError> {
    let snapshot = context.snapshot;
    if snapshot.nodes.is_empty() {
        return Err(FitError("no nodes available to schedule pods".to_owned()));
    }
    let pod_info = PodInfo::new(pod, snapshot);
    let mut feasible_nodes: Vec<&NodeInfo> = Vec::new();
    let mut reason_counts: BTreeMap<String, usize> = BTreeMap::new();
    let with_nominated_pods = context
        .snapshot_with_nominated_pods
        .map(|full_snapshot| (PodInfo::new(pod, full_snapshot), &full_snapshot.nodes));
    for (index, node) in snapshot.nodes.iter().enumerate() {
        let mut reasons = filter_node(&pod_info, node);
        if let Some((pod_info, nodes)) = with_nominated_pods.as_ref().filter(|_| reasons.is_empty()) {
            reasons = crate::rules::filter::filter_node(pod_info, &nodes[index]);
        }
        if reasons.is_empty() {
            feasible_nodes.push(node);
        }
        for reason in reasons {
            *reason_counts.entry(reason).or_default() += 1;
        }
    }
    if feasible_nodes.is_empty() {
        return Err(FitError(format_fit_error(snapshot.nodes.len(), reason_counts)));
    }
    if let Some(node) =
        context.nominated_node.filter(|name| feasible_nodes.iter().any(|node| node.name == *name))
    {
        return Ok(node.to_owned());
    }
    if let [only_node] = feasible_nodes[..] {
        return Ok(only_node.name.clone());
    }
    let best_nodes = select_best_nodes(&pod_info, feasible_nodes, snapshot);
    Ok(best_nodes[rng.random_range(0..best_nodes.len())].name.clone())
}

fn format_fit_error(nodes: usize, reason_counts: BTreeMap<String, usize>) -> String {
    let mut parts: Vec<String> =
        reason_counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    format!("0/{nodes} nodes are available: {}.", parts.join(", "))
}
