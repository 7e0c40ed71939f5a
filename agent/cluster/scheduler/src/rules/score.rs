//! Scores the nodes on which a pod can run, with the plugins and weights of kube-scheduler's default profile. The weights in
//! users' manifests are tuned for that profile.

use std::collections::BTreeMap;

use api_client::{
    selector::node_selector_term_matches,
    taints::{is_taint_tolerated, pod_tolerations},
};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::rules::filter::PodInfo;
use crate::rules::inter_pod_rules::{required_affinity_terms, term_matches_pod};
use crate::rules::pod_resources::{MilliResources, default_requests};
use crate::rules::topology_spread::spread_penalties;

const MAX_SCORE: i64 = 100;
const SCORED_RESOURCES: [&str; 2] = ["cpu", "memory"];
/// The weight with which a required affinity term of a running pod attracts the pods that the term selects.
const HARD_POD_AFFINITY_WEIGHT: i64 = 1;
/// Images up to this total size give no score.
const MIN_IMAGE_BYTES: i64 = 23 << 20;
/// A node gets the full score if it has images of this size for each container.
const MAX_IMAGE_BYTES: i64 = 1000 << 20;

/// Returns the nodes with the highest score.
pub(crate) fn select_best_nodes<'a>(
    pod_info: &PodInfo<'_>,
    nodes: Vec<&'a NodeInfo>,
    snapshot: &ClusterSnapshot,
) -> Vec<&'a NodeInfo> {
    let scores = score_nodes(pod_info, &nodes, snapshot);
    let best_score = scores.iter().max().copied().unwrap_or(0);
    nodes.into_iter().zip(scores).filter(|(_, score)| *score == best_score).map(|(node, _)| node).collect()
}

/// Returns a score for each node: a weighted sum of parts, each from 0 to 100.
pub(crate) fn score_nodes(
    pod_info: &PodInfo<'_>,
    nodes: &[&NodeInfo],
    snapshot: &ClusterSnapshot,
) -> Vec<i64> {
    let pod = pod_info.pod;
    let defaults = default_requests(pod);
    let score_each =
        |score: &dyn Fn(&NodeInfo) -> i64| -> Vec<i64> { nodes.iter().map(|node| score(node)).collect() };
    let soft_taints = normalize_to_highest(score_each(&|node| count_untolerated_soft_taints(pod_info, node)));
    let parts: [(i64, Vec<i64>); 7] = [
        (3, soft_taints.into_iter().map(|share| MAX_SCORE - share).collect()),
        (2, normalize_to_highest(score_each(&|node| node_affinity_score(pod, node)))),
        (2, normalize_penalties(spread_penalties(pod, nodes, snapshot))),
        (2, normalize_to_range(inter_pod_affinity_scores(pod, nodes, snapshot))),
        (1, score_each(&|node| least_allocated_score(&pod_info.requests, &defaults, node))),
        (1, score_each(&|node| balanced_allocation_score(&pod_info.requests, node))),
        (1, image_locality_scores(pod, nodes, snapshot)),
    ];
    (0..nodes.len()).map(|index| parts.iter().map(|(weight, scores)| weight * scores[index]).sum()).collect()
}

/// Converts values to percentages of the highest value.
fn normalize_to_highest(values: Vec<i64>) -> Vec<i64> {
    let highest = values.iter().copied().fold(1, i64::max);
    values.into_iter().map(|value| MAX_SCORE * value / highest).collect()
}

/// Gives the lowest value the score 0, and the highest value the full score.
fn normalize_to_range(values: Vec<i64>) -> Vec<i64> {
    let lowest = values.iter().min().copied().unwrap_or(0);
    normalize_to_highest(values.into_iter().map(|value| value - lowest).collect())
}

/// Gives the lowest penalty the full score. A difference counts less when all penalties are high.
fn normalize_penalties(penalties: Vec<Option<i64>>) -> Vec<i64> {
    let lowest = penalties.iter().flatten().min().copied().unwrap_or(0);
    let highest = penalties.iter().flatten().copied().fold(1, i64::max);
    let score = |penalty: i64| MAX_SCORE * (highest - (penalty - lowest)) / highest;
    penalties.into_iter().map(|penalty| penalty.map_or(0, score)).collect()
}

/// Returns the used and the allocatable amount of each scored resource that the node has.
fn resource_usage(node: &NodeInfo, requests: &[&MilliResources]) -> Vec<(i128, i128)> {
    let usage = |name: &str| {
        let allocatable = node.allocatable.get(name).copied().filter(|amount| *amount > 0)?;
        let used = requests.iter().filter_map(|list| list.get(name).copied()).fold(0, i128::saturating_add);
        Some((used.clamp(0, allocatable), allocatable))
    };
    SCORED_RESOURCES.into_iter().filter_map(usage).collect()
}

/// Returns the average percentage of CPU and memory that would stay free.
fn least_allocated_score(requests: &MilliResources, defaults: &MilliResources, node: &NodeInfo) -> i64 {
    let usage = resource_usage(node, &[&node.requested, &node.default_requests, requests, defaults]);
    let free: i128 =
        usage.iter().map(|(used, total)| (total - used).saturating_mul(MAX_SCORE.into()) / total).sum();
    i64::try_from(free).unwrap_or(0) / saturating_i64(usage.len()).max(1)
}

/// Returns more than 75 if the pod brings the used shares of CPU and memory closer together, and less if they diverge.
fn balanced_allocation_score(requests: &MilliResources, node: &NodeInfo) -> i64 {
    let share = |(used, total): (i128, i128)| used as f64 / total as f64;
    let balance = |lists: &[&MilliResources]| match resource_usage(node, lists)[..] {
        [cpu, memory] => ((1.0 - (share(cpu) - share(memory)).abs() / 2.0) * MAX_SCORE as f64) as i64,
        _ => MAX_SCORE,
    };
    let improvement = balance(&[&node.requested, requests]) - balance(&[&node.requested]);
    (MAX_SCORE * 3 / 2 + improvement) / 2
}

fn node_affinity_score(pod: &Pod, node: &NodeInfo) -> i64 {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref()?.node_affinity.as_ref());
    let terms = affinity.and_then(|a| a.preferred_during_scheduling_ignored_during_execution.as_deref());
    let matching_terms = terms
        .unwrap_or_default()
        .iter()
        .filter(|t| node_selector_term_matches(&t.preference, &node.name, &node.labels));
    matching_terms.map(|t| i64::from(t.weight)).sum()
}

/// Scores nodes by the preferred affinity terms of the pod, and by the terms of running pods that select the pod.
fn inter_pod_affinity_scores(pod: &Pod, nodes: &[&NodeInfo], snapshot: &ClusterSnapshot) -> Vec<i64> {
    let own_terms: Vec<_> = preferred_inter_pod_terms(pod).collect();
    let mut domains: BTreeMap<(&str, &str), i64> = BTreeMap::new();
    for node in &snapshot.nodes {
        for other in &node.pods {
            let terms_about_other = own_terms
                .iter()
                .filter(|(_, term)| term_matches_pod(term, pod, other, &snapshot.namespace_labels));
            let terms_about_pod = preferred_inter_pod_terms(other)
                .chain(required_affinity_terms(other).iter().map(|term| (HARD_POD_AFFINITY_WEIGHT, term)))
                .filter(|(_, term)| term_matches_pod(term, other, pod, &snapshot.namespace_labels));
            for (weight, term) in terms_about_other.copied().chain(terms_about_pod) {
                if let Some((key, value)) = node.labels.get_key_value(&term.topology_key) {
                    *domains.entry((key, value)).or_default() += weight;
                }
            }
        }
    }
    let weigh = |node: &&NodeInfo| {
        let node_domains = domains
            .iter()
            .filter(|((key, value), _)| node.labels.get(*key).is_some_and(|label| label == value));
        node_domains.map(|(_, weight)| weight).sum()
    };
    nodes.iter().map(weigh).collect()
}

/// Returns the preferred affinity terms of a pod with their weights. Weights of anti-affinity are negative.
fn preferred_inter_pod_terms(pod: &Pod) -> impl Iterator<Item = (i64, &PodAffinityTerm)> {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    let affinity_terms = affinity.and_then(|a| {
        a.pod_affinity.as_ref()?.preferred_during_scheduling_ignored_during_execution.as_deref()
    });
    let anti_affinity_terms = affinity.and_then(|a| {
        a.pod_anti_affinity.as_ref()?.preferred_during_scheduling_ignored_during_execution.as_deref()
    });
    let weighted_terms =
        affinity_terms.unwrap_or_default().iter().map(|t| (i64::from(t.weight), &t.pod_affinity_term));
    weighted_terms.chain(
        anti_affinity_terms.unwrap_or_default().iter().map(|t| (-i64::from(t.weight), &t.pod_affinity_term)),
    )
}

fn count_untolerated_soft_taints(pod_info: &PodInfo<'_>, node: &NodeInfo) -> i64 {
    let soft_taints = node.taints.iter().filter(|t| t.effect == "PreferNoSchedule");
    let tolerations = pod_tolerations(pod_info.pod);
    saturating_i64(soft_taints.filter(|taint| !is_taint_tolerated(taint, tolerations)).count())
}

/// Scores nodes by the sizes of the pod's images that they already have. An image counts only with the share of the nodes
/// that have it, because the first node to pull an image would otherwise attract all pods.
fn image_locality_scores(pod: &Pod, nodes: &[&NodeInfo], snapshot: &ClusterSnapshot) -> Vec<i64> {
    let containers =
        pod.spec.iter().flat_map(|s| s.containers.iter().chain(s.init_containers.iter().flatten()));
    let images: Vec<&str> = containers.filter_map(|container| container.image.as_deref()).collect();
    let mut present_bytes = vec![0_i64; nodes.len()];
    for image in &images {
        let size_on = |node: &NodeInfo| {
            node.image_sizes.iter().find(|(name, _)| is_same_image(name, image)).map(|(_, size)| *size)
        };
        let node_count = snapshot.nodes.iter().filter(|node| size_on(node).is_some()).count();
        let share = node_count as f64 / snapshot.nodes.len() as f64;
        for (sum, node) in present_bytes.iter_mut().zip(nodes) {
            *sum = sum.saturating_add((size_on(node).unwrap_or(0) as f64 * share) as i64);
        }
    }
    let range = MAX_IMAGE_BYTES * saturating_i64(images.len()).max(1) - MIN_IMAGE_BYTES;
    present_bytes
        .into_iter()
        .map(|bytes| MAX_SCORE * bytes.saturating_sub(MIN_IMAGE_BYTES).clamp(0, range) / range)
        .collect()
}

/// Whether two names mean the same image, as `nginx` and `docker.io/library/nginx:latest` do.
fn is_same_image(full: &str, short: &str) -> bool {
    let with_tag = |name: &str| {
        let last_part = name.rsplit('/').next().unwrap_or(name);
        if last_part.contains([':', '@']) { name.to_owned() } else { format!("{name}:latest") }
    };
    let (full, short) = (with_tag(full), with_tag(short));
    full == short
        || full
            .strip_suffix(&short)
            .is_some_and(|prefix| matches!(prefix, "docker.io/" | "docker.io/library/"))
}

fn saturating_i64(n: usize) -> i64 {
    i64::try_from(n).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
