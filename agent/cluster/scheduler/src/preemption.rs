//! Selects the pods to preempt so that a pod of higher priority fits on their node, without side effects.

use std::{cmp::Reverse, fmt, sync::Arc};

use api_client::{pod::is_mirror_pod, selector::non_empty_selector_matches};
use jiff::Timestamp;
use k8s_openapi::api::{core::v1::Pod, policy::v1::PodDisruptionBudget};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::rules::filter::{PodInfo, can_preemption_help, filter_node};

/// A node, with the pods that would be preempted there.
#[derive(Clone, Debug)]
pub(crate) struct PreemptionCandidate {
    pub(crate) node: String,
    pub(crate) victims: Vec<Arc<Pod>>,
    /// Number of victims whose removal violates a PodDisruptionBudget.
    pub(crate) pdb_violations: usize,
}

pub(crate) fn pod_priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

pub(crate) fn can_preempt(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) != Some("Never")
}

/// Whether a pod can make room for one of this priority. Static pods continue to run when their mirror pods are
/// deleted.
pub(crate) fn is_preemptable(pod: &Pod, priority: i32) -> bool {
    pod_priority(pod) < priority && !is_mirror_pod(pod)
}

/// Returns the node on which preemption harms other pods least, or upstream's reason why no node is suitable.
/// `snapshot` must include the competing nominated pods.
pub(crate) fn select_preemption_candidate(
    pod: &Pod,
    snapshot: &ClusterSnapshot,
    budgets: &[Arc<PodDisruptionBudget>],
) -> Result<PreemptionCandidate, PreemptionError> {
    let pod_info = PodInfo::new(pod, snapshot);
    let can_help_by_node: Vec<bool> =
        snapshot.nodes.iter().map(|node| can_preemption_help(&pod_info, node)).collect();
    let priority = pod_priority(pod);
    let has_preemptable_pods =
        |node: &NodeInfo| node.pods.iter().any(|other| is_preemptable(other, priority));
    let candidates: Vec<usize> = (0..can_help_by_node.len())
        .filter(|index| can_help_by_node[*index] && has_preemptable_pods(&snapshot.nodes[*index]))
        .collect();
    // All attempts share one copy of the snapshot, and each one restores its node.
    let mut copy = if candidates.is_empty() { ClusterSnapshot::default() } else { snapshot.clone() };
    let plans =
        candidates.into_iter().filter_map(|index| select_victims_on_node(pod, &mut copy, index, budgets));
    plans.min_by_key(preemption_cost).ok_or_else(|| {
        let without_victims = can_help_by_node.iter().filter(|can_help| **can_help).count();
        PreemptionError { node_count: can_help_by_node.len(), without_victims }
    })
}

/// Preemption makes the pod fit on no node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) struct PreemptionError {
    node_count: usize,
    /// The nodes on which preemption could help, but which have too few pods of lower priority.
    without_victims: usize,
}

impl fmt::Display for PreemptionError {
    /// Formats upstream's text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [
            (self.without_victims, "No preemption victims found for incoming pod"),
            (self.node_count - self.without_victims, "Preemption is not helpful for scheduling"),
        ];
        let parts: Vec<String> =
            parts.iter().filter(|(n, _)| *n > 0).map(|(n, message)| format!("{n} {message}")).collect();
        write!(f, "preemption: 0/{} nodes are available: {}.", self.node_count, parts.join(", "))
    }
}

/// Compares candidates by the same criteria as upstream, in this order: budget violations, highest priority
/// of a victim, sum of the victims' priorities, number of victims, and how recently the most important ones
/// started.
fn preemption_cost(plan: &PreemptionCandidate) -> impl Ord + use<> {
    let highest = plan.victims.iter().map(|v| pod_priority(v)).max().unwrap_or(i32::MIN);
    // Priorities are shifted to positive numbers, so that many victims of low priority cost more than one.
    let sum: i64 = plan.victims.iter().map(|v| i64::from(pod_priority(v)) - i64::from(i32::MIN)).sum();
    let earliest_start =
        plan.victims.iter().filter(|v| pod_priority(v) == highest).map(|v| pod_start_time(v)).min();
    (plan.pdb_violations, highest, sum, plan.victims.len(), Reverse(earliest_start), plan.node.clone())
}

/// Returns the fewest victims on a node that make the pod fit. `None` if it does not even fit without all
/// pods of lower priority.
fn select_victims_on_node(
    pod: &Pod,
    snapshot: &mut ClusterSnapshot,
    node_index: usize,
    budgets: &[Arc<PodDisruptionBudget>],
) -> Option<PreemptionCandidate> {
    let original_node = snapshot.nodes[node_index].clone();
    let priority = pod_priority(pod);
    Arc::make_mut(&mut snapshot.nodes[node_index]).retain_pods(|other| !is_preemptable(other, priority));
    let candidate = fits_on_node(pod, snapshot, node_index).then(|| {
        let mut preemptable_pods: Vec<Arc<Pod>> =
            original_node.pods.iter().filter(|other| is_preemptable(other, priority)).cloned().collect();
        // Pods that still fit are kept in this order: by priority, then the oldest first.
        preemptable_pods.sort_by_key(|other| (Reverse(pod_priority(other)), pod_start_time(other)));
        let (violating, non_violating) = split_by_pdb_violation(preemptable_pods, budgets);
        let mut victims = Vec::new();
        let mut reprieve = |others: Vec<Arc<Pod>>| {
            let count = victims.len();
            for other in others {
                Arc::make_mut(&mut snapshot.nodes[node_index]).add_pod(other.clone());
                if !fits_on_node(pod, snapshot, node_index) {
                    Arc::make_mut(&mut snapshot.nodes[node_index])
                        .retain_pods(|present_pod| !std::ptr::eq(present_pod, &*other));
                    victims.push(other);
                }
            }
            victims.len() - count
        };
        let violations = reprieve(violating);
        reprieve(non_violating);
        PreemptionCandidate { node: original_node.name.clone(), victims, pdb_violations: violations }
    });
    snapshot.nodes[node_index] = original_node;
    candidate
}

fn fits_on_node(pod: &Pod, snapshot: &ClusterSnapshot, node_index: usize) -> bool {
    filter_node(&PodInfo::new(pod, snapshot), &snapshot.nodes[node_index]).is_empty()
}

/// Separates the pods whose removal violates a PodDisruptionBudget from the others.
fn split_by_pdb_violation(
    pods: Vec<Arc<Pod>>,
    budgets: &[Arc<PodDisruptionBudget>],
) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let disruptions_allowed = |budget: &PodDisruptionBudget| {
        budget.status.as_ref().and_then(|s| s.disruptions_allowed).unwrap_or(0)
    };
    let mut remaining_disruptions: Vec<i32> =
        budgets.iter().map(|budget| disruptions_allowed(budget)).collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (budget, remaining) in budgets.iter().zip(&mut remaining_disruptions) {
            if does_budget_cover(budget, pod) {
                *remaining -= 1;
                violates |= *remaining < 0;
            }
        }
        violates
    })
}

fn does_budget_cover(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    // The budget already counts pods whose eviction was approved.
    let disrupted_pods = budget.status.as_ref().and_then(|s| s.disrupted_pods.as_ref());
    budget.metadata.namespace == pod.metadata.namespace
        && !disrupted_pods.is_some_and(|pods| pods.contains_key(name))
        && non_empty_selector_matches(selector, pod.metadata.labels.as_ref())
}

fn pod_start_time(pod: &Pod) -> Option<Timestamp> {
    let start_time = pod.status.as_ref().and_then(|s| s.start_time.as_ref());
    start_time.or(pod.metadata.creation_timestamp.as_ref()).map(|time| time.0)
}

#[cfg(test)]
mod tests;
