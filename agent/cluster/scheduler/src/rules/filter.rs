//! Checks on which nodes a pod can run. The reasons against a node are worded as in upstream.

use std::{collections::BTreeMap, sync::Arc};

use api_client::taints::{NO_SCHEDULE, UNSCHEDULABLE_TAINT, is_taint_tolerated, pod_tolerations};
use k8s_openapi::api::core::v1::{Pod, Taint};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::reasons;
use crate::rules::inter_pod_rules::InterPodRules;
use crate::rules::pod_resources::{HostPort, MilliResources, pod_host_ports, total_requests};

/// What the filters need to know about a pod, computed once for all nodes.
pub(crate) struct PodInfo<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) requests: MilliResources,
    pub(crate) host_ports: Vec<HostPort>,
    pub(crate) inter_pod_rules: InterPodRules<'a>,
    /// Nodes that the pod's volumes or images exclude, with the reason.
    excluded_nodes: Arc<BTreeMap<String, String>>,
}

impl<'a> PodInfo<'a> {
    pub(crate) fn new(pod: &'a Pod, snapshot: &ClusterSnapshot) -> Self {
        Self {
            pod,
            requests: total_requests(pod),
            host_ports: pod_host_ports(pod),
            inter_pod_rules: InterPodRules::new(pod, snapshot),
            excluded_nodes: snapshot.excluded_nodes.clone(),
        }
    }
}

/// Returns the reasons why a pod cannot run on a node, or none if it can.
pub(crate) fn filter_node(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Vec<String> {
    if let Some(reason) = check_node_properties(pod_info, node).or_else(|| check_host_ports(pod_info, node)) {
        return vec![reason];
    }
    let insufficient_resources = check_resources(pod_info, node);
    if !insufficient_resources.is_empty() {
        return insufficient_resources;
    }
    if let Some(reason) = pod_info.excluded_nodes.get(&node.name) {
        return vec![reason.clone()];
    }
    pod_info.inter_pod_rules.check_node(node).into_iter().map(str::to_owned).collect()
}

/// Whether removing other pods from a node could make the pod fit.
pub(crate) fn can_preemption_help(pod_info: &PodInfo<'_>, node: &NodeInfo) -> bool {
    check_node_properties(pod_info, node).is_none() && !pod_info.excluded_nodes.contains_key(&node.name)
}

/// Returns a reason against the node that would remain if no other pod ran there.
fn check_node_properties(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Option<String> {
    check_node_unschedulable(pod_info, node)
        .or_else(|| check_taints(pod_info, node))
        .or_else(|| check_node_affinity(pod_info, node))
}

fn check_node_unschedulable(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Option<String> {
    let taint =
        Taint { key: UNSCHEDULABLE_TAINT.to_owned(), effect: NO_SCHEDULE.to_owned(), ..Taint::default() };
    let is_tolerated = is_taint_tolerated(&taint, pod_tolerations(pod_info.pod));
    (node.unschedulable && !is_tolerated).then(|| reasons::UNSCHEDULABLE.to_owned())
}

fn check_taints(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Option<String> {
    let taint = node.find_untolerated_taint(pod_info.pod)?;
    let value = taint.value.as_deref().unwrap_or_default();
    Some(format!("{} {{{}: {value}}}", reasons::UNTOLERATED_TAINT, taint.key))
}

pub(crate) fn check_node_affinity(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Option<String> {
    let matches = node.matches_node_affinity(pod_info.pod);
    (!matches).then(|| reasons::LABELS_NOT_MATCHED.to_owned())
}

pub(crate) fn check_host_ports(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Option<String> {
    let conflict = pod_info
        .host_ports
        .iter()
        .any(|p| node.used_host_ports.iter().any(|used_port| used_port.conflicts_with(p)));
    conflict.then(|| reasons::PORTS_IN_USE.to_owned())
}

fn check_resources(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Vec<String> {
    let mut reasons = Vec::new();
    let count = i128::try_from(node.pods.len()).unwrap_or(i128::MAX).saturating_add(1).saturating_mul(1000);
    if node.allocatable.get("pods").is_some_and(|max_pods| count > *max_pods) {
        reasons.push(reasons::TOO_MANY_PODS.to_owned());
    }
    for (name, amount) in pod_info.requests.iter().filter(|(_, amount)| **amount > 0) {
        let free =
            node.allocatable.get(name).copied().unwrap_or(0) - node.requested.get(name).copied().unwrap_or(0);
        if *amount > free {
            reasons.push(format!("{} {name}", reasons::INSUFFICIENT));
        }
    }
    reasons
}
