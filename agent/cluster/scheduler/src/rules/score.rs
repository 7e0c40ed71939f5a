//! Scores the nodes on which a pod can run.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::{
    pod::controller_of,
    selector::{contains_labels, node_selector_term_matches},
    taints::{is_taint_tolerated, pod_tolerations},
};
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::rules::filter::PodInfo;
use crate::rules::inter_pod_rules::term_matches_pod;
use crate::rules::pod_resources::DEFAULT_REQUESTS;
use crate::rules::topology_spread;

/// A node gets the full score if it already has images of the pod with this total size.
const FULL_SCORE_IMAGE_BYTES: i64 = 500 << 20;

/// Returns a score for each node: a weighted sum of parts, each from 0 to 100.
pub(crate) fn score_nodes(
    pod_info: &PodInfo<'_>,
    nodes: &[&NodeInfo],
    snapshot: &ClusterSnapshot,
) -> Vec<i64> {
    let parts: [(i64, Vec<i64>); 7] = [
        (1, nodes.iter().map(|node| least_allocated_score(pod_info, node)).collect()),
        (3, normalize_lower_is_better(count_sibling_pods(pod_info.pod, nodes, snapshot))),
        (
            2,
            normalize_higher_is_better(
                nodes.iter().map(|node| node_affinity_score(pod_info.pod, node)).collect(),
            ),
        ),
        (2, normalize_higher_is_better(inter_pod_affinity_scores(pod_info.pod, nodes, snapshot))),
        (2, normalize_lower_is_better(count_pods_in_spread_domains(pod_info.pod, nodes, &snapshot.nodes))),
        (
            3,
            normalize_lower_is_better(
                nodes.iter().map(|node| count_untolerated_soft_taints(pod_info, node)).collect(),
            ),
        ),
        (1, nodes.iter().map(|node| image_locality_score(pod_info.pod, node)).collect()),
    ];
    let mut total = vec![0; nodes.len()];
    for (weight, part) in parts {
        for (sum, score) in total.iter_mut().zip(part) {
            *sum += weight * score;
        }
    }
    total
}

fn normalize_lower_is_better(counts: Vec<i64>) -> Vec<i64> {
    let max_count = counts.iter().max().copied().unwrap_or(0);
    counts.into_iter().map(|n| if max_count == 0 { 100 } else { 100 * (max_count - n) / max_count }).collect()
}

/// Scales values to scores from 0 to 100. If all values are equal, all scores are 0.
fn normalize_higher_is_better(values: Vec<i64>) -> Vec<i64> {
    let (min, max) = (values.iter().min().copied().unwrap_or(0), values.iter().max().copied().unwrap_or(0));
    values.into_iter().map(|n| if max == min { 0 } else { 100 * (n - min) / (max - min) }).collect()
}

fn least_allocated_score(pod_info: &PodInfo<'_>, node: &NodeInfo) -> i64 {
    let free_percentages = DEFAULT_REQUESTS.iter().map(|(name, default_request)| {
        let allocatable = node.allocatable.get(*name).copied().unwrap_or(0);
        let requested = pod_info.requests.get(*name).copied().filter(|n| *n > 0).unwrap_or(*default_request);
        let default_requests = node.default_requests.get(*name).copied().unwrap_or(0);
        let used = node.requested.get(*name).copied().unwrap_or(0) + default_requests + requested;
        if allocatable <= 0 { 0 } else { (100 * (allocatable - used).max(0) / allocatable).min(100) }
    });
    i64::try_from(free_percentages.sum::<i128>() / 2).unwrap_or(0)
}

/// Counts the pods on each node that have the same owner or belong to the same service.
fn count_sibling_pods(pod: &Pod, nodes: &[&NodeInfo], snapshot: &ClusterSnapshot) -> Vec<i64> {
    let own_owner = controller_of(&pod.metadata);
    let selectors: Vec<_> = snapshot
        .services
        .iter()
        .filter(|service| Some(&service.namespace) == pod.metadata.namespace.as_ref())
        .map(|service| &service.labels)
        .filter(|selector| contains_labels(Some(selector), pod.metadata.labels.as_ref()))
        .collect();
    let is_sibling = |p: &Pod| {
        p.metadata.namespace == pod.metadata.namespace
            && p.metadata.deletion_timestamp.is_none()
            && (own_owner.zip(controller_of(&p.metadata)).is_some_and(|(own, other)| own.uid == other.uid)
                || selectors.iter().any(|s| contains_labels(Some(s), p.metadata.labels.as_ref())))
    };
    nodes.iter().map(|node| saturating_i64(node.pods.iter().filter(|p| is_sibling(p)).count())).collect()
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

/// Scores nodes by the preferred affinity terms of the pod, and by those of running pods that select it.
fn inter_pod_affinity_scores(pod: &Pod, nodes: &[&NodeInfo], snapshot: &ClusterSnapshot) -> Vec<i64> {
    let own_terms: Vec<_> = preferred_inter_pod_terms(pod).collect();
    let mut domains: BTreeMap<(&str, &str), i64> = BTreeMap::new();
    for node in &snapshot.nodes {
        for other in &node.pods {
            let terms_about_other = own_terms
                .iter()
                .filter(|(_, term)| term_matches_pod(term, pod, other, &snapshot.namespace_labels));
            let terms_about_pod = preferred_inter_pod_terms(other)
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

fn count_pods_in_spread_domains(pod: &Pod, nodes: &[&NodeInfo], all_nodes: &[Arc<NodeInfo>]) -> Vec<i64> {
    let constraints = topology_spread::preferred_spread_constraints(pod, all_nodes);
    nodes
        .iter()
        .map(|node| constraints.iter().map(|c| i64::from(c.matching_pods_in_domain(node))).sum())
        .collect()
}

fn count_untolerated_soft_taints(pod_info: &PodInfo<'_>, node: &NodeInfo) -> i64 {
    let soft_taints = node.taints.iter().filter(|t| t.effect == "PreferNoSchedule");
    let tolerations = pod_tolerations(pod_info.pod);
    saturating_i64(soft_taints.filter(|taint| !is_taint_tolerated(taint, tolerations)).count())
}

/// Scores a node for images that it already has. The score is low, because spreading pods matters more than
/// saving a download.
fn image_locality_score(pod: &Pod, node: &NodeInfo) -> i64 {
    let images = pod.spec.iter().flat_map(|s| &s.containers).filter_map(|c| c.image.as_deref());
    let present_bytes: i64 = images
        .filter_map(|image| node.image_sizes.iter().find(|(name, _)| is_same_image(name, image)))
        .map(|(_, size)| *size)
        .sum();
    20 * present_bytes.clamp(0, FULL_SCORE_IMAGE_BYTES) / FULL_SCORE_IMAGE_BYTES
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
