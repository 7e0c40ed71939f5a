//! Required rules of a pod about other pods: affinity, anti-affinity and topology spread.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::selector::label_selector_matches;
use k8s_openapi::api::core::v1::{Pod, PodAffinityTerm};

use crate::cache::snapshot::{ClusterSnapshot, NamespaceLabels, NodeInfo};
use crate::reasons;
use crate::rules::topology_spread::{self, TopologySpread};

/// Topology domains, such as zones, as key and value of the node label.
type TopologyDomains = BTreeSet<(String, String)>;

/// A pod's required rules about other pods, with the topology domains that they allow or exclude.
pub(crate) struct InterPodRules<'a> {
    /// For each affinity term, the topology key and the domains with a matching pod. `None` means that the
    /// pod itself is the first match, so it can go to any domain.
    affinity_domains: Vec<(&'a str, Option<TopologyDomains>)>,
    /// Domains that the pod's own anti-affinity excludes.
    anti_affinity_domains: TopologyDomains,
    /// Domains that the anti-affinity of running pods excludes.
    existing_anti_affinity_domains: TopologyDomains,
    spread_constraints: Vec<TopologySpread<'a>>,
}

impl<'a> InterPodRules<'a> {
    pub(crate) fn new(pod: &'a Pod, snapshot: &ClusterSnapshot) -> Self {
        let (nodes, namespaces) = (&snapshot.nodes, &snapshot.namespace_labels);
        let mut anti_affinity_domains = TopologyDomains::new();
        for term in required_anti_affinity_terms(pod) {
            anti_affinity_domains.extend(domains_with_matching_pod(nodes, &term.topology_key, |other| {
                term_matches_pod(term, pod, other, namespaces)
            }));
        }
        Self {
            affinity_domains: find_affinity_domains(pod, snapshot),
            anti_affinity_domains,
            existing_anti_affinity_domains: find_existing_anti_affinity_domains(pod, snapshot),
            spread_constraints: topology_spread::required_spread_constraints(pod, nodes),
        }
    }

    /// Returns the reason why these rules exclude a node.
    pub(crate) fn check_node(&self, node: &NodeInfo) -> Option<&'static str> {
        let is_in_domain = |key: &str, domains: &TopologyDomains| {
            node.labels.get(key).is_some_and(|value| domains.contains(&(key.to_owned(), value.clone())))
        };
        let violates_affinity = |(key, domains): &(&str, Option<TopologyDomains>)| match domains {
            Some(domains) => !is_in_domain(key, domains),
            None => !node.labels.contains_key(*key),
        };
        if let Some(reason) =
            self.spread_constraints.iter().find_map(|constraint| constraint.check_node(node))
        {
            return Some(reason);
        }
        if self.affinity_domains.iter().any(violates_affinity) {
            return Some(reasons::AFFINITY_NOT_MATCHED);
        }
        let is_in_any_domain = |domains: &TopologyDomains| {
            domains.iter().any(|(key, value)| node.labels.get(key) == Some(value))
        };
        if is_in_any_domain(&self.anti_affinity_domains) {
            return Some(reasons::ANTI_AFFINITY_NOT_MATCHED);
        }
        is_in_any_domain(&self.existing_anti_affinity_domains)
            .then_some(reasons::EXISTING_ANTI_AFFINITY_NOT_MATCHED)
    }
}

pub(crate) fn required_affinity_terms(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref()?.pod_affinity.as_ref());
    affinity
        .and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref())
        .unwrap_or_default()
}

fn required_anti_affinity_terms(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    affinity
        .and_then(|a| {
            a.pod_anti_affinity.as_ref()?.required_during_scheduling_ignored_during_execution.as_deref()
        })
        .unwrap_or_default()
}

/// Whether an affinity term of the pod `owner` selects the pod `other`, by namespace and labels. A term
/// without namespaces selects only pods in the owner's namespace.
pub(crate) fn term_matches_pod(
    term: &PodAffinityTerm,
    owner: &Pod,
    other: &Pod,
    namespaces: &NamespaceLabels,
) -> bool {
    let term_namespaces = term.namespaces.as_deref().unwrap_or_default();
    let in_namespace = if term_namespaces.is_empty() && term.namespace_selector.is_none() {
        other.metadata.namespace == owner.metadata.namespace
    } else {
        let name = other.metadata.namespace.as_deref().unwrap_or_default();
        term_namespaces.iter().any(|namespace| namespace == name)
            || label_selector_matches(term.namespace_selector.as_ref(), namespaces.get(name))
    };
    in_namespace && label_selector_matches(term.label_selector.as_ref(), other.metadata.labels.as_ref())
}

/// Only pods that match all terms count. If there is no such pod, upstream leaves the pod pending. Each term then counts
/// separately, so that a pod can run next to both a database and a cache.
fn find_affinity_domains<'a>(
    pod: &'a Pod,
    snapshot: &ClusterSnapshot,
) -> Vec<(&'a str, Option<TopologyDomains>)> {
    let terms = required_affinity_terms(pod);
    let matches =
        |term: &PodAffinityTerm, other: &Pod| term_matches_pod(term, pod, other, &snapshot.namespace_labels);
    let matches_all = |other: &Pod| terms.iter().all(|term| matches(term, other));
    let has_common_match =
        matches_all(pod) || snapshot.nodes.iter().flat_map(|node| &node.pods).any(|other| matches_all(other));
    let domains = terms.iter().map(|term| {
        let is_match = |other: &Pod| if has_common_match { matches_all(other) } else { matches(term, other) };
        let domains = domains_with_matching_pod(&snapshot.nodes, &term.topology_key, is_match);
        let is_first_match = domains.is_empty() && is_match(pod);
        (term.topology_key.as_str(), (!is_first_match).then_some(domains))
    });
    domains.collect()
}

/// Returns the topology domains that contain a pod for which `is_match` returns true.
fn domains_with_matching_pod(
    nodes: &[Arc<NodeInfo>],
    key: &str,
    is_match: impl Fn(&Pod) -> bool,
) -> TopologyDomains {
    let matching_nodes = nodes.iter().filter(|node| node.pods.iter().any(|pod| is_match(pod)));
    matching_nodes.filter_map(|node| Some((key.to_owned(), node.labels.get(key)?.clone()))).collect()
}

fn find_existing_anti_affinity_domains(pod: &Pod, snapshot: &ClusterSnapshot) -> TopologyDomains {
    let mut excluded_domains = TopologyDomains::new();
    for node in &snapshot.nodes {
        for other in &node.pods {
            let terms = required_anti_affinity_terms(other).iter();
            for term in terms.filter(|term| term_matches_pod(term, other, pod, &snapshot.namespace_labels)) {
                if let Some(value) = node.labels.get(&term.topology_key) {
                    excluded_domains.insert((term.topology_key.clone(), value.clone()));
                }
            }
        }
    }
    excluded_domains
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{SeedableRng, rngs::StdRng};
    use serde_json::{Value, json};

    use crate::cache::snapshot::ClusterSnapshot;
    use crate::scheduling_cycle::{SchedulingContext, schedule_pod};
    use crate::tests::{build_node, build_pod, schedule_on};

    /// Schedules a pod with this affinity in the namespace `default`, while a pod in the namespace `team-b`
    /// runs on node `b`.
    fn schedule_with_affinity(affinity: &Value, existing: &Value) -> Result<String, String> {
        let nodes = [build_node("a", &json!({})), build_node("b", &json!({}))];
        let labels = json!({"app": "db"});
        let existing_pod = build_pod(
            "x",
            &json!({"metadata": {"namespace": "team-b", "labels": labels}, "spec": {"affinity": existing}}),
        );
        let mut snapshot =
            ClusterSnapshot::new(nodes.iter(), [("b", Arc::new(existing_pod))].into_iter(), Vec::new());
        let namespace =
            |name: &str, team: &str| (name.to_owned(), [("team".to_owned(), team.to_owned())].into());
        snapshot.namespace_labels = Arc::new([namespace("default", "a"), namespace("team-b", "b")].into());
        let incoming =
            build_pod("p", &json!({"metadata": {"labels": labels}, "spec": {"affinity": affinity}}));
        let context = SchedulingContext {
            snapshot: &snapshot,
            snapshot_with_nominated_pods: None,
            nominated_node: None,
        };
        schedule_pod(&incoming, &context, &mut StdRng::seed_from_u64(1)).map_err(|error| error.0)
    }

    fn affinity_term(namespaces: &Value) -> Value {
        let mut term =
            json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "db"}}});
        term.as_object_mut().unwrap().extend(namespaces.as_object().unwrap().clone());
        term
    }

    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

    #[test]
    fn a_term_selects_namespaces_by_their_labels() {
        for (namespaces, reaches_b) in [
            (json!({}), false),
            (json!({"namespaces": ["team-b"]}), true),
            (json!({"namespaceSelector": {}}), true),
            (json!({"namespaceSelector": {"matchLabels": {"team": "b"}}}), true),
            (json!({"namespaceSelector": {"matchLabels": {"team": "a"}}}), false),
            (json!({"namespaceSelector": {"matchLabels": {"team": "a"}}, "namespaces": ["team-b"]}), true),
        ] {
            let required_affinity = json!({"podAffinity": {(REQUIRED): [affinity_term(&namespaces)]}});
            let expected_node = if reaches_b { "b" } else { "a" };
            // If the term selects no pod, the new one is the first match and goes to the emptier node.
            assert_eq!(
                schedule_with_affinity(&required_affinity, &json!({})),
                Ok(expected_node.to_owned()),
                "required: {namespaces}"
            );
            let preferred_affinity = json!({"podAffinity": {(PREFERRED): [{"weight": 100, "podAffinityTerm": affinity_term(&namespaces)}]}});
            assert_eq!(
                schedule_with_affinity(&preferred_affinity, &json!({})),
                Ok(expected_node.to_owned()),
                "preferred: {namespaces}"
            );
        }
    }

    #[test]
    fn required_affinity_terms_count_separately_only_if_no_pod_matches_all() {
        let terms =
            ["db", "cache"].map(|key| affinity_term(&json!({"labelSelector": {"matchLabels": {key: "1"}}})));
        let (db, cache, both) = (json!({"db": "1"}), json!({"cache": "1"}), json!({"db": "1", "cache": "1"}));
        let nodes = [build_node("a", &json!({})), build_node("b", &json!({"spec": {"unschedulable": true}}))];
        let fits_a = |labels: &Value, others: &[(&str, &Value)]| {
            let pod = json!({"metadata": {"labels": labels}, "spec": {"affinity": {"podAffinity": {(REQUIRED): terms}}}});
            let others = others
                .iter()
                .map(|(node, labels)| (*node, build_pod("x", &json!({"metadata": {"labels": labels}}))));
            schedule_on(&build_pod("p", &pod), &nodes, &others.collect::<Vec<_>>()).is_ok()
        };
        assert!(fits_a(&json!({}), &[("a", &db), ("a", &cache)]));
        assert!(!fits_a(&json!({}), &[("a", &db), ("a", &cache), ("b", &both)]));
        assert!(fits_a(&both, &[("b", &db)]), "the pod is the first that matches all of its terms");
    }

    #[test]
    fn anti_affinity_of_a_running_pod_applies_only_to_selected_namespaces() {
        for (namespaces, is_excluded) in [
            (json!({"namespaceSelector": {"matchLabels": {"team": "a"}}}), true),
            (json!({"namespaceSelector": {"matchLabels": {"team": "c"}}}), false),
            (json!({}), false),
        ] {
            // The running pod keeps the new one off node b, where its node affinity requires it to run.
            let existing = json!({"podAntiAffinity": {(REQUIRED): [affinity_term(&namespaces)]}});
            let affinity_to_b = json!({"nodeAffinity": {(REQUIRED): {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}}});
            assert_eq!(
                schedule_with_affinity(&affinity_to_b, &existing).is_err(),
                is_excluded,
                "{namespaces}"
            );
        }
    }
}
