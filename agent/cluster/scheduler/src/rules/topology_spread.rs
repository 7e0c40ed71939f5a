//! Topology spread constraints: counts the matching pods in each domain, and checks where another one is
//! allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::pod::controller_of;
use api_client::selector::{contains_labels, non_empty_selector_matches};
use k8s_openapi::{
    api::core::v1::{Pod, TopologySpreadConstraint},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use volume_rules::HOSTNAME_LABEL;

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::reasons;

/// The topology keys and skews of kube-scheduler's default constraints.
const DEFAULT_MAX_SKEWS: [(&str, i32); 2] = [(HOSTNAME_LABEL, 3), ("topology.kubernetes.io/zone", 5)];
/// The controllers whose pods are spread even without a service.
const SPREAD_OWNER_KINDS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

/// A topology spread constraint with the number of matching pods in each domain.
pub(crate) struct TopologySpread<'a> {
    constraint: &'a TopologySpreadConstraint,
    /// Number of matching pods by domain, which can be 0. Only nodes that the pod could use form domains.
    matching_pods_by_domain: BTreeMap<String, i32>,
    /// 1 if the constraint matches the pod itself, otherwise 0.
    self_match: i32,
}

/// Returns the constraints with `DoNotSchedule`, which a node must satisfy.
pub(crate) fn required_spread_constraints<'a>(
    pod: &'a Pod,
    nodes: &[Arc<NodeInfo>],
) -> Vec<TopologySpread<'a>> {
    build_spread_constraints(pod, "DoNotSchedule", nodes)
}

/// Returns how crowded each of `nodes` is with the pods that this pod should avoid. The result is `None` for a node that
/// lacks a label of the pod's constraints with `ScheduleAnyway`. A pod without any constraint avoids its siblings.
pub(crate) fn spread_penalties(
    pod: &Pod,
    nodes: &[&NodeInfo],
    snapshot: &ClusterSnapshot,
) -> Vec<Option<i64>> {
    let has_own_constraints = !constraints_of_pod(pod).is_empty();
    let default_constraints = DEFAULT_MAX_SKEWS.map(|(key, max_skew)| TopologySpreadConstraint {
        topology_key: key.to_owned(),
        max_skew,
        ..TopologySpreadConstraint::default()
    });
    let spreads = if has_own_constraints {
        build_spread_constraints(pod, "ScheduleAnyway", &snapshot.nodes)
    } else {
        spread_siblings(pod, &default_constraints, snapshot)
    };
    let is_scored = |node: &NodeInfo| {
        !has_own_constraints || spreads.iter().all(|spread| spread.domain_of(node).is_some())
    };
    // With more domains, each domain has fewer pods, so that a single pod has to weigh more.
    let weight_of_pod = |spread: &TopologySpread<'_>| {
        let domains: BTreeSet<_> =
            nodes.iter().filter(|node| is_scored(node)).map(|node| spread.domain_of(node)).collect();
        (domains.len() as f64 + 2.0).ln()
    };
    let weights: Vec<f64> = spreads.iter().map(weight_of_pod).collect();
    let penalty = |node: &NodeInfo| {
        let parts = spreads.iter().zip(&weights).filter_map(|(spread, weight)| {
            let count = spread.matching_pods_by_domain.get(spread.domain_of(node)?).copied().unwrap_or(0);
            Some(f64::from(count) * weight + f64::from(spread.constraint.max_skew) - 1.0)
        });
        parts.sum::<f64>().round() as i64
    };
    nodes.iter().map(|node| is_scored(node).then(|| penalty(node))).collect()
}

/// Siblings have the pod's controller and belong to all of the pod's services. The pods of a Deployment's previous revision
/// are no siblings, so they do not drive their replacements away.
fn spread_siblings<'a>(
    pod: &Pod,
    constraints: &'a [TopologySpreadConstraint],
    snapshot: &ClusterSnapshot,
) -> Vec<TopologySpread<'a>> {
    let owner =
        controller_of(&pod.metadata).filter(|owner| SPREAD_OWNER_KINDS.contains(&owner.kind.as_str()));
    let selectors: Vec<_> = snapshot
        .services
        .iter()
        .filter(|service| Some(&service.namespace) == pod.metadata.namespace.as_ref())
        .map(|service| &service.labels)
        .filter(|selector| contains_labels(Some(selector), pod.metadata.labels.as_ref()))
        .collect();
    if owner.is_none() && selectors.is_empty() {
        return Vec::new();
    }
    let is_sibling = |other: &Pod| {
        owner.is_none_or(|owner| controller_of(&other.metadata).is_some_and(|other| other.uid == owner.uid))
            && selectors
                .iter()
                .all(|selector| contains_labels(Some(selector), other.metadata.labels.as_ref()))
    };
    let nodes: Vec<&NodeInfo> = snapshot.nodes.iter().map(Arc::as_ref).collect();
    constraints.iter().map(|constraint| TopologySpread::new(constraint, pod, &nodes, is_sibling)).collect()
}

fn constraints_of_pod(pod: &Pod) -> &[TopologySpreadConstraint] {
    pod.spec.as_ref().and_then(|s| s.topology_spread_constraints.as_deref()).unwrap_or_default()
}

fn build_spread_constraints<'a>(
    pod: &'a Pod,
    when_unsatisfiable: &str,
    nodes: &[Arc<NodeInfo>],
) -> Vec<TopologySpread<'a>> {
    let constraints: Vec<_> =
        constraints_of_pod(pod).iter().filter(|c| c.when_unsatisfiable == when_unsatisfiable).collect();
    // A node that lacks one of the topology labels is ignored for all constraints.
    let has_topology_labels =
        |node: &&NodeInfo| constraints.iter().all(|c| node.labels.contains_key(&c.topology_key));
    let nodes: Vec<&NodeInfo> = nodes.iter().map(Arc::as_ref).filter(has_topology_labels).collect();
    let spreads = constraints.iter().map(|constraint| {
        let selector = constraint_selector(constraint, pod);
        // As in upstream, an empty selector counts no pods.
        let is_match =
            |other: &Pod| non_empty_selector_matches(selector.as_ref(), other.metadata.labels.as_ref());
        TopologySpread::new(constraint, pod, &nodes, is_match)
    });
    spreads.collect()
}

impl<'a> TopologySpread<'a> {
    fn new(
        constraint: &'a TopologySpreadConstraint,
        pod: &Pod,
        nodes: &[&NodeInfo],
        is_match: impl Fn(&Pod) -> bool,
    ) -> Self {
        let mut matching_pods_by_domain = BTreeMap::new();
        for node in nodes.iter().filter(|node| is_node_included(constraint, pod, node)) {
            let Some(domain) = node.labels.get(&constraint.topology_key) else { continue };
            let count: &mut i32 = matching_pods_by_domain.entry(domain.clone()).or_default();
            *count = count.saturating_add(count_matching_pods(&is_match, pod, node));
        }
        Self { constraint, matching_pods_by_domain, self_match: i32::from(is_match(pod)) }
    }

    /// Returns the reason why this constraint excludes a node.
    pub(crate) fn check_node(&self, node: &NodeInfo) -> Option<&'static str> {
        let Some(domain) = self.domain_of(node) else {
            return Some(reasons::TOPOLOGY_LABEL_MISSING);
        };
        let domains = i32::try_from(self.matching_pods_by_domain.len()).unwrap_or(i32::MAX);
        let enough_domains = domains >= self.constraint.min_domains.unwrap_or(1);
        let min_count =
            self.matching_pods_by_domain.values().min().copied().filter(|_| enough_domains).unwrap_or(0);
        let skew =
            self.matching_pods_by_domain.get(domain).copied().unwrap_or(0) + self.self_match - min_count;
        (skew > self.constraint.max_skew).then_some(reasons::CONSTRAINTS_NOT_MATCHED)
    }

    fn domain_of<'n>(&self, node: &'n NodeInfo) -> Option<&'n String> {
        node.labels.get(&self.constraint.topology_key)
    }
}

/// Returns the constraint's selector, limited to pods with the same values of `matchLabelKeys` as this pod.
fn constraint_selector(constraint: &TopologySpreadConstraint, pod: &Pod) -> Option<LabelSelector> {
    let mut selector = constraint.label_selector.clone()?;
    let keys = constraint.match_label_keys.iter().flatten();
    for (key, value) in keys.filter_map(|key| pod.metadata.labels.as_ref()?.get_key_value(key)) {
        selector.match_labels.get_or_insert_default().insert(key.clone(), value.clone());
    }
    Some(selector)
}

/// Whether a constraint's policies include a node. By default, they include the nodes that match the pod's
/// node affinity, even if they have taints.
fn is_node_included(constraint: &TopologySpreadConstraint, pod: &Pod, node: &NodeInfo) -> bool {
    let ignores_affinity = constraint.node_affinity_policy.as_deref() == Some("Ignore");
    let honors_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
    (ignores_affinity || node.matches_node_affinity(pod))
        && (!honors_taints || node.find_untolerated_taint(pod).is_none())
}

fn count_matching_pods(is_match: impl Fn(&Pod) -> bool, pod: &Pod, node: &NodeInfo) -> i32 {
    let matching_pods = node.pods.iter().filter(|other| {
        other.metadata.namespace == pod.metadata.namespace
            && other.metadata.deletion_timestamp.is_none()
            && is_match(other)
    });
    i32::try_from(matching_pods.count()).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::tests::{build_node, build_pod, merge_json, schedule_on};

    /// Creates a pod `web` with a spread constraint over zones. `constraint` and `extra` override fields of
    /// the constraint and of the pod.
    fn pod_with_spread_constraint(
        name: &str,
        constraint: &Value,
        extra: &Value,
    ) -> k8s_openapi::api::core::v1::Pod {
        let mut spread_constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}});
        merge_json(&mut spread_constraint, constraint);
        let mut value = json!({"metadata": {"labels": {"app": "web", "hash": "new"}},
            "spec": {"topologySpreadConstraints": [spread_constraint]}});
        merge_json(&mut value, extra);
        build_pod(name, &value)
    }

    #[test]
    fn only_nodes_that_the_pod_could_use_form_domains() {
        let none = json!({});
        let zone = |name: &str, role: &str, extra: &Value| {
            let mut value = json!({"metadata": {"labels": {"zone": name, "role": role}}});
            merge_json(&mut value, extra);
            build_node(name, &value)
        };
        let nodes =
            |third: &Value| [zone("a", "web", &none), zone("b", "web", &none), zone("c", "db", third)];
        let placed_pods = [
            ("a", pod_with_spread_constraint("x", &none, &none)),
            ("b", pod_with_spread_constraint("y", &none, &none)),
        ];
        let fits = |constraint: &Value, extra: &Value, third: &Value| {
            schedule_on(&pod_with_spread_constraint("p", constraint, extra), &nodes(third), &placed_pods)
                .is_ok_and(|node| node != "c")
        };
        let role = json!({"spec": {"nodeSelector": {"role": "web"}}});
        assert!(fits(&none, &role, &none), "c forms no domain, because the pod's node selector excludes it");
        assert!(!fits(&json!({"nodeAffinityPolicy": "Ignore"}), &role, &none));
        let tainted = json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
        assert!(!fits(&none, &none, &tainted), "taints are ignored unless the constraint honors them");
        assert!(fits(&json!({"nodeTaintsPolicy": "Honor"}), &none, &tainted));
        let mut unlabelled = nodes(&none);
        unlabelled[2].metadata.labels = None;
        assert!(
            schedule_on(&pod_with_spread_constraint("p", &none, &none), &unlabelled, &placed_pods).is_ok(),
            "c has no zone"
        );
        assert!(fits(&json!({"minDomains": 2}), &role, &none));
        assert!(
            !fits(&json!({"minDomains": 3}), &role, &none),
            "with too few domains, the minimum counts as 0"
        );
    }

    #[test]
    fn only_pods_that_match_the_constraint_are_counted() {
        let nodes = ["a", "b"].map(|name| build_node(name, &json!({"metadata": {"labels": {"zone": name}}})));
        let fits_a = |constraint: &Value, other: &Value| {
            let unschedulable = json!({"spec": {"unschedulable": true}});
            let mut only_a = nodes.clone();
            only_a[1] = build_node("b", &{
                let mut value = json!({"metadata": {"labels": {"zone": "b"}}});
                merge_json(&mut value, &unschedulable);
                value
            });
            schedule_on(
                &pod_with_spread_constraint("p", constraint, &json!({})),
                &only_a,
                &[("a", pod_with_spread_constraint("x", &json!({}), other))],
            )
            .is_ok()
        };
        let none = json!({});
        assert!(!fits_a(&none, &none), "b is empty");
        assert!(fits_a(&none, &json!({"metadata": {"namespace": "other"}})));
        assert!(fits_a(&none, &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})));
        let old = json!({"metadata": {"labels": {"hash": "old"}}});
        assert!(!fits_a(&none, &old));
        assert!(fits_a(&json!({"matchLabelKeys": ["hash"]}), &old), "another revision");
    }

    #[test]
    fn a_node_without_the_topology_label_has_its_own_reason() {
        let nodes = [build_node("a", &json!({}))];
        let message = "0/1 nodes are available: 1 node(s) didn't match pod topology spread constraints (missing \
                       required label).";
        assert_eq!(
            schedule_on(&pod_with_spread_constraint("p", &json!({}), &json!({})), &nodes, &[]),
            Err(message.to_owned())
        );
    }
}
