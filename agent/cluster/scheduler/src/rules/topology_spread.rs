//! Topology spread constraints: counts the matching pods in each domain, and checks where another one is
//! allowed.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::selector::{label_selector_matches, non_empty_selector_matches};
use k8s_openapi::{
    api::core::v1::{Pod, TopologySpreadConstraint},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};

use crate::cache::snapshot::NodeInfo;

const REASON_CONSTRAINTS_NOT_MATCHED: &str = "node(s) didn't match pod topology spread constraints";
const REASON_TOPOLOGY_LABEL_MISSING: &str =
    "node(s) didn't match pod topology spread constraints (missing required label)";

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

/// Returns the constraints with `ScheduleAnyway`, which only influence a node's score.
pub(crate) fn preferred_spread_constraints<'a>(
    pod: &'a Pod,
    nodes: &[Arc<NodeInfo>],
) -> Vec<TopologySpread<'a>> {
    build_spread_constraints(pod, "ScheduleAnyway", nodes)
}

fn build_spread_constraints<'a>(
    pod: &'a Pod,
    when_unsatisfiable: &str,
    nodes: &[Arc<NodeInfo>],
) -> Vec<TopologySpread<'a>> {
    let constraints =
        pod.spec.as_ref().and_then(|s| s.topology_spread_constraints.as_deref()).unwrap_or_default();
    let constraints: Vec<_> =
        constraints.iter().filter(|c| c.when_unsatisfiable == when_unsatisfiable).collect();
    // A node that lacks one of the topology labels is ignored for all constraints.
    let has_topology_labels =
        |node: &&NodeInfo| constraints.iter().all(|c| node.labels.contains_key(&c.topology_key));
    let nodes: Vec<&NodeInfo> = nodes.iter().map(Arc::as_ref).filter(has_topology_labels).collect();
    constraints.iter().map(|constraint| TopologySpread::new(constraint, pod, &nodes)).collect()
}

impl<'a> TopologySpread<'a> {
    fn new(constraint: &'a TopologySpreadConstraint, pod: &Pod, nodes: &[&NodeInfo]) -> Self {
        let selector = constraint_selector(constraint, pod);
        let selects_pod = label_selector_matches(selector.as_ref(), pod.metadata.labels.as_ref());
        let mut matching_pods_by_domain = BTreeMap::new();
        for node in nodes.iter().filter(|node| is_node_included(constraint, pod, node)) {
            let Some(domain) = node.labels.get(&constraint.topology_key) else { continue };
            let count: &mut i32 = matching_pods_by_domain.entry(domain.clone()).or_default();
            *count = count.saturating_add(count_matching_pods(selector.as_ref(), pod, node));
        }
        Self { constraint, matching_pods_by_domain, self_match: i32::from(selects_pod) }
    }

    /// Returns the reason why this constraint excludes a node.
    pub(crate) fn check_node(&self, node: &NodeInfo) -> Option<&'static str> {
        let Some(domain) = node.labels.get(&self.constraint.topology_key) else {
            return Some(REASON_TOPOLOGY_LABEL_MISSING);
        };
        let domains = i32::try_from(self.matching_pods_by_domain.len()).unwrap_or(i32::MAX);
        let enough_domains = domains >= self.constraint.min_domains.unwrap_or(1);
        let min_count =
            self.matching_pods_by_domain.values().min().copied().filter(|_| enough_domains).unwrap_or(0);
        let skew =
            self.matching_pods_by_domain.get(domain).copied().unwrap_or(0) + self.self_match - min_count;
        (skew > self.constraint.max_skew).then_some(REASON_CONSTRAINTS_NOT_MATCHED)
    }

    /// Returns the number of matching pods in a node's domain. For a node without a counted domain, this is
    /// one more than the highest number.
    pub(crate) fn matching_pods_in_domain(&self, node: &NodeInfo) -> i32 {
        let max_count = self.matching_pods_by_domain.values().max().copied().unwrap_or(0);
        let domain = node.labels.get(&self.constraint.topology_key);
        domain.and_then(|domain| self.matching_pods_by_domain.get(domain)).copied().unwrap_or(max_count + 1)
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

fn count_matching_pods(selector: Option<&LabelSelector>, pod: &Pod, node: &NodeInfo) -> i32 {
    let matching_pods = node.pods.iter().filter(|other| {
        other.metadata.namespace == pod.metadata.namespace
            && other.metadata.deletion_timestamp.is_none()
            // As in upstream, an empty selector counts no pods.
            && non_empty_selector_matches(selector, other.metadata.labels.as_ref())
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
