//! Warns about pods that select the master by the labels of k3s, whose value is `true`. Here the label
//! `node-role.kubernetes.io/control-plane` is empty, as with kubeadm.

use api_client::node::MASTER_LABEL;
use resources::KindDescriptor;
use serde_json::Value;

use crate::object::{array_at, str_at};
use crate::storage::ObjectStorage;

const K3S_ROLE_LABELS: [&str; 2] = [MASTER_LABEL, "node-role.kubernetes.io/master"];
const K3S_ROLE_VALUE: &str = "true";

/// A field of a pod spec that compares a role label with the value of k3s.
#[derive(Debug, PartialEq, Eq)]
struct RoleSelector {
    field: String,
    label: &'static str,
}

/// Returns a warning for each such field that a pod or workload gets, unless a node has the value.
pub(super) fn node_role_warnings(
    storage: &ObjectStorage,
    kind: &KindDescriptor,
    new: &Value,
    old: Option<&Value>,
) -> Vec<String> {
    let find_selectors = |object| {
        let pod_spec = resources::find_pod_spec(&kind.group, &kind.plural, object);
        pod_spec.map(|(field, spec)| find_role_selectors(&field, spec)).unwrap_or_default()
    };
    let mut selectors = find_selectors(new);
    let old_selectors = old.map(find_selectors).unwrap_or_default();
    selectors.retain(|selector| !old_selectors.contains(selector));
    if selectors.is_empty() {
        return Vec::new();
    }
    let nodes = storage.list_objects("", "nodes", "");
    selectors.retain(|selector| {
        nodes.iter().all(|node| node["metadata"]["labels"][selector.label] != K3S_ROLE_VALUE)
    });
    let describe = |RoleSelector { field, label }| {
        format!(
            "{field}: no node has the label {label}={K3S_ROLE_VALUE}. The master has {MASTER_LABEL} with the value \"\": \
             select that, or run `kubectl label node NAME {label}={K3S_ROLE_VALUE} --overwrite`"
        )
    };
    selectors.into_iter().map(describe).collect()
}

fn find_role_selectors(spec_field: &str, spec: &Value) -> Vec<RoleSelector> {
    let labels = K3S_ROLE_LABELS.into_iter().filter(|label| spec["nodeSelector"][label] == K3S_ROLE_VALUE);
    let mut selectors: Vec<RoleSelector> =
        labels.map(|label| RoleSelector { field: format!("{spec_field}.nodeSelector"), label }).collect();
    let affinity = &spec["affinity"]["nodeAffinity"];
    let required = array_at(affinity, "/requiredDuringSchedulingIgnoredDuringExecution/nodeSelectorTerms");
    let preferred = array_at(affinity, "/preferredDuringSchedulingIgnoredDuringExecution");
    let terms_by_field: [(&str, Vec<&Value>); 2] = [
        ("requiredDuringSchedulingIgnoredDuringExecution", required.iter().collect()),
        (
            "preferredDuringSchedulingIgnoredDuringExecution",
            preferred.iter().map(|term| &term["preference"]).collect(),
        ),
    ];
    for (name, terms) in terms_by_field {
        // Charts for several distributions have a term for each form of the label.
        if terms.iter().any(|term| recognizes_master(term)) {
            continue;
        }
        let expressions = || terms.iter().flat_map(|term| array_at(term, "/matchExpressions"));
        let labels = K3S_ROLE_LABELS
            .into_iter()
            .filter(|label| expressions().any(|expression| compares_with(expression, label, K3S_ROLE_VALUE)));
        selectors.extend(labels.map(|label| RoleSelector {
            field: format!("{spec_field}.affinity.nodeAffinity.{name}"),
            label,
        }));
    }
    selectors
}

/// Whether a node selector term distinguishes the master, with its empty label, from other nodes.
fn recognizes_master(term: &Value) -> bool {
    array_at(term, "/matchExpressions").iter().any(|expression| {
        let tests_existence = matches!(str_at(expression, "/operator"), "Exists" | "DoesNotExist");
        (tests_existence && expression["key"] == MASTER_LABEL) || compares_with(expression, MASTER_LABEL, "")
    })
}

fn compares_with(expression: &Value, label: &str, value: &str) -> bool {
    expression["key"] == label && array_at(expression, "/values").iter().any(|candidate| candidate == value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_affinities_that_miss_the_master_are_found() {
        let [control_plane, master] = K3S_ROLE_LABELS;
        let term = |key: &str, operator: &str, values: &[&str]| json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
        for (terms, expected) in [
            (vec![term(control_plane, "In", &["true"])], &[control_plane][..]),
            (vec![term(master, "NotIn", &["true"])], &[master]),
            (vec![term(control_plane, "In", &["true"]), term(master, "Exists", &[])], &[control_plane]),
            (vec![term(control_plane, "In", &["true", ""])], &[]),
            (vec![term(master, "In", &["true"]), term(control_plane, "Exists", &[])], &[]),
            (vec![term("example.com/fast", "In", &["true"])], &[]),
        ] {
            let preferences: Vec<Value> = terms.iter().map(|term| json!({"preference": term})).collect();
            for affinity in [
                json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}),
                json!({"preferredDuringSchedulingIgnoredDuringExecution": preferences}),
            ] {
                let selectors = find_role_selectors("spec", &json!({"affinity": {"nodeAffinity": affinity}}));
                let labels: Vec<&str> = selectors.iter().map(|selector| selector.label).collect();
                assert_eq!(labels, expected, "{affinity}");
            }
        }
    }
}
