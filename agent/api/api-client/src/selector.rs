//! Matches labels with label selectors, and nodes with node selectors. Label selectors of API requests are in
//! the crate `resources`, which parses them and works on JSON.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec},
    apimachinery::pkg::apis::meta::v1::LabelSelector,
};

pub type Labels = BTreeMap<String, String>;

/// Whether labels match a label selector. An empty selector matches everything, and a missing one nothing.
pub fn label_selector_matches(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    let Some(selector) = selector else { return false };
    let value = |key: &String| labels.and_then(|labels| labels.get(key));
    selector.match_labels.iter().flatten().all(|(key, expected_value)| value(key) == Some(expected_value))
        && selector.match_expressions.iter().flatten().all(|expression| {
            let values = expression.values.as_deref().unwrap_or_default();
            requirement_matches(&expression.operator, value(&expression.key), values)
        })
}

/// Like `label_selector_matches`, but an empty selector matches nothing, so that no controller adopts every
/// object.
pub fn non_empty_selector_matches(selector: Option<&LabelSelector>, labels: Option<&Labels>) -> bool {
    let is_not_empty = |selector: &&LabelSelector| {
        selector.match_labels.as_ref().is_some_and(|labels| !labels.is_empty())
            || selector.match_expressions.as_ref().is_some_and(|expressions| !expressions.is_empty())
    };
    label_selector_matches(selector.filter(is_not_empty), labels)
}

/// Whether labels contain all pairs of a selector that is a plain map, such as the selector of a Service. An
/// empty selector matches nothing.
pub fn contains_labels(selector: Option<&Labels>, labels: Option<&Labels>) -> bool {
    let (Some(selector), Some(labels)) = (selector.filter(|s| !s.is_empty()), labels) else { return false };
    contains_all_labels(labels, selector)
}

/// Whether a pod's `nodeSelector` and required node affinity allow a node.
pub fn pod_spec_allows_node(spec: &PodSpec, name: &str, labels: &Labels) -> bool {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required_selector =
        affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.as_ref().is_none_or(|selector| contains_all_labels(labels, selector))
        && required_selector.is_none_or(|selector| node_selector_matches(selector, name, labels))
}

/// Whether a node matches at least one term of a node selector.
pub fn node_selector_matches(selector: &NodeSelector, name: &str, labels: &Labels) -> bool {
    selector.node_selector_terms.iter().any(|term| node_selector_term_matches(term, name, labels))
}

/// Whether a node with this name and these labels matches a node selector term. An empty term matches
/// nothing.
pub fn node_selector_term_matches(term: &NodeSelectorTerm, name: &str, labels: &Labels) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    let name = name.to_owned();
    let matches = |r: &NodeSelectorRequirement, value: Option<&String>| {
        requirement_matches(&r.operator, value, r.values.as_deref().unwrap_or_default())
    };
    expressions.iter().all(|r| matches(r, labels.get(&r.key)))
        && fields.iter().all(|r| matches(r, (r.key == "metadata.name").then_some(&name)))
}

fn requirement_matches(operator: &str, value: Option<&String>, values: &[String]) -> bool {
    let number = |text: &String| text.parse::<i64>().ok();
    let ordering = match values {
        [bound] => value.and_then(number).zip(number(bound)).map(|(value, bound)| value.cmp(&bound)),
        _ => None,
    };
    match operator {
        "In" => value.is_some_and(|v| values.contains(v)),
        "NotIn" => !value.is_some_and(|v| values.contains(v)),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => ordering.is_some_and(std::cmp::Ordering::is_gt),
        "Lt" => ordering.is_some_and(std::cmp::Ordering::is_lt),
        _ => false,
    }
}

fn contains_all_labels(labels: &Labels, pairs: &Labels) -> bool {
    pairs.iter().all(|(key, value)| labels.get(key) == Some(value))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn label_selector_operators_match_labels() {
        let labels: Labels = serde_json::from_value(json!({"app": "web", "tier": "front"})).unwrap();
        for (selector, expected) in [
            (json!({}), false),
            (json!({"matchLabels": {"app": "web"}}), true),
            (json!({"matchLabels": {"app": "db"}}), false),
            (json!({"matchExpressions": [{"key": "app", "operator": "In", "values": ["a", "web"]}]}), true),
            (json!({"matchExpressions": [{"key": "app", "operator": "NotIn", "values": ["web"]}]}), false),
            (json!({"matchExpressions": [{"key": "x", "operator": "NotIn", "values": ["web"]}]}), true),
            (json!({"matchExpressions": [{"key": "tier", "operator": "Exists"}]}), true),
            (json!({"matchExpressions": [{"key": "tier", "operator": "DoesNotExist"}]}), false),
            (json!({"matchExpressions": [{"key": "tier", "operator": "Gt", "values": ["1"]}]}), false),
        ] {
            let label_selector: LabelSelector = serde_json::from_value(selector.clone()).unwrap();
            assert_eq!(
                non_empty_selector_matches(Some(&label_selector), Some(&labels)),
                expected,
                "{selector}"
            );
        }
    }

    #[test]
    fn node_selector_terms_match_names_and_labels() {
        let labels: Labels = serde_json::from_value(json!({"disk": "ssd", "cores": "4"})).unwrap();
        for (term, expected) in [
            (json!({}), false),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n1"]}]}), true),
            (json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["n2"]}]}), false),
            (json!({"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}), true),
            (json!({"matchExpressions": [{"key": "disk", "operator": "NotIn", "values": ["ssd"]}]}), false),
            (json!({"matchExpressions": [{"key": "cores", "operator": "Gt", "values": ["3"]}]}), true),
            (json!({"matchExpressions": [{"key": "cores", "operator": "Lt", "values": ["4"]}]}), false),
            (json!({"matchExpressions": [{"key": "disk", "operator": "Gt", "values": ["3"]}]}), false),
            (json!({"matchExpressions": [{"key": "x", "operator": "DoesNotExist"}]}), true),
        ] {
            let node_selector_term: NodeSelectorTerm = serde_json::from_value(term.clone()).unwrap();
            assert_eq!(node_selector_term_matches(&node_selector_term, "n1", &labels), expected, "{term}");
        }
    }
}
