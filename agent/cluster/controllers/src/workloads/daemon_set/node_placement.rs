//! Decides which nodes run a pod of a daemon set, and binds the pods to these nodes.

use api_client::taints::{
    DISK_PRESSURE_TAINT, MEMORY_PRESSURE_TAINT, NETWORK_UNAVAILABLE_TAINT, NO_EXECUTE, NO_SCHEDULE,
    NOT_READY_TAINT, PID_PRESSURE_TAINT, UNREACHABLE_TAINT, UNSCHEDULABLE_TAINT, is_taint_tolerated,
};
use k8s_openapi::api::core::v1::{
    Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec,
    Toleration,
};
use kube_core::ResourceExt;

use crate::{pod, selector};

const NAME_FIELD: &str = "metadata.name";

/// Whether a node runs a pod of a daemon set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DaemonPlacement {
    /// The node must have a pod.
    MustRun,
    /// The node gets no new pod, but one that already runs may stay.
    MayStay,
    /// The node must not have a pod.
    MustNotRun,
}

/// Decides whether a node runs a pod, by the selector and affinity of the template, and its [`daemon_tolerations`].
pub(super) fn place_on_node(template: &PodSpec, tolerations: &[Toleration], node: &Node) -> DaemonPlacement {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let is_other_node_required = template.node_name.as_deref().is_some_and(|n| !n.is_empty() && n != name);
    if is_other_node_required || !selector::pod_spec_allows_node(template, name, node.labels()) {
        return DaemonPlacement::MustNotRun;
    }
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let refuses = |effect: &str| {
        taints.iter().any(|taint| taint.effect == effect && !is_taint_tolerated(taint, tolerations))
    };
    match (refuses(NO_EXECUTE), refuses(NO_SCHEDULE)) {
        (true, _) => DaemonPlacement::MustNotRun,
        (false, true) => DaemonPlacement::MayStay,
        (false, false) => DaemonPlacement::MustRun,
    }
}

pub(super) fn is_node_down(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| [NOT_READY_TAINT, UNREACHABLE_TAINT].contains(&taint.key.as_str()))
}

/// Returns the template's tolerations and those that all daemon pods get, so that they stay on nodes with
/// problems.
pub(super) fn daemon_tolerations(template: &PodSpec) -> Vec<Toleration> {
    let mut tolerations = template.tolerations.clone().unwrap_or_default();
    let uses_host_network = template.host_network == Some(true);
    let defaults = [
        (NOT_READY_TAINT, NO_EXECUTE, true),
        (UNREACHABLE_TAINT, NO_EXECUTE, true),
        (DISK_PRESSURE_TAINT, NO_SCHEDULE, true),
        (MEMORY_PRESSURE_TAINT, NO_SCHEDULE, true),
        (PID_PRESSURE_TAINT, NO_SCHEDULE, true),
        (UNSCHEDULABLE_TAINT, NO_SCHEDULE, true),
        (NETWORK_UNAVAILABLE_TAINT, NO_SCHEDULE, uses_host_network),
    ];
    for (key, effect, _) in defaults.into_iter().filter(|(_, _, applies)| *applies) {
        let toleration = Toleration {
            key: Some(key.to_owned()),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };
        // The same toleration with `tolerationSeconds` would evict the pod.
        tolerations.retain(|own| Toleration { toleration_seconds: None, ..own.clone() } != toleration);
        tolerations.push(toleration);
    }
    tolerations
}

/// Requires a node by its name, as upstream does for daemon pods.
pub(super) fn require_node(spec: &mut PodSpec, node: &str) {
    let name_term = NodeSelectorTerm {
        match_expressions: None,
        match_fields: Some(vec![NodeSelectorRequirement {
            key: NAME_FIELD.to_owned(),
            operator: "In".to_owned(),
            values: Some(vec![node.to_owned()]),
        }]),
    };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let node_affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    node_affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![name_term] });
}

/// Returns the node to which a pod is bound, or else the one that it requires.
pub(super) fn target_node(p: &Pod) -> Option<&str> {
    if let Some(name) = pod::assigned_node(p) {
        return Some(name);
    }
    let affinity = p.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let fields = required.node_selector_terms.iter().flat_map(|t| t.match_fields.iter().flatten());
    let name_requirement = fields.into_iter().find(|r| r.key == NAME_FIELD && r.operator == "In")?;
    name_requirement.values.as_ref()?.first().map(String::as_str)
}
