//! Checks that the kubelet repeats before it runs a pod. The pod may not have come from the scheduler, or the
//! scheduler may have used outdated data.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::taints::{
    NO_EXECUTE, NOT_READY_TAINT, UNREACHABLE_TAINT, is_taint_tolerated, pod_tolerations,
};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::reasons;
use crate::rules::filter::{self, PodInfo};
use crate::rules::pod_resources::total_requests;

/// Taints of a node that was unreachable. They stay until its next status update, but a node that admits pods
/// is reachable.
const OUTAGE_TAINTS: [&str; 2] = [NOT_READY_TAINT, UNREACHABLE_TAINT];

/// Why a node refuses to run a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionFailure {
    /// The node does not have enough of a resource left.
    InsufficientResource {
        /// The name of the resource, such as `cpu`, `memory` or `pods`.
        resource: String,
        /// What the pod requests, in thousandths for `cpu` and in whole units for all other resources.
        requested: i64,
        /// What the other pods on the node request, in the unit of `requested`.
        used: i64,
        /// What the node can allocate to pods, in the unit of `requested`.
        capacity: i64,
    },
    /// A property of the node does not match the pod.
    Predicate {
        /// Name of the scheduler plugin that makes the same check.
        name: &'static str,
        reason: &'static str,
    },
}

/// Checks whether a pod can run on its node beside the other pods, in the order of upstream's kubelet. Only
/// taints with the effect `NoExecute` count, and none for static pods. Taints of an outage never count,
/// because upstream's pods tolerate them for five minutes by default.
pub fn check_admission(
    pod: &Pod,
    node: &Node,
    others: impl IntoIterator<Item = Arc<Pod>>,
    is_static: bool,
) -> Vec<AdmissionFailure> {
    let mut node_info = NodeInfo::new(node);
    others.into_iter().for_each(|other| node_info.add_pod(other));
    let snapshot = ClusterSnapshot::default();
    let pod_info = PodInfo::new(pod, &snapshot);
    let mut failures = find_insufficient_resources(&pod_info, &node_info);
    let mut predicate = |failed: bool, name, reason| {
        if failed {
            failures.push(AdmissionFailure::Predicate { name, reason });
        }
    };
    let is_affinity_violated = filter::check_node_affinity(&pod_info, &node_info).is_some();
    predicate(is_affinity_violated, "NodeAffinity", reasons::LABELS_NOT_MATCHED);
    let has_port_conflict = filter::check_host_ports(&pod_info, &node_info).is_some();
    predicate(has_port_conflict, "NodePorts", reasons::PORTS_IN_USE);
    let is_relevant =
        |taint: &Taint| taint.effect == NO_EXECUTE && !OUTAGE_TAINTS.contains(&taint.key.as_str());
    let mut relevant_taints = node_info.taints.iter().filter(|taint| is_relevant(taint));
    let has_untolerated_taint = relevant_taints.any(|taint| !is_taint_tolerated(taint, pod_tolerations(pod)));
    let reason = "node(s) had taints that the pod didn't tolerate";
    predicate(has_untolerated_taint && !is_static, "TaintToleration", reason);
    failures
}

/// Returns the resources that a pod requests, in the units of [`AdmissionFailure::InsufficientResource`].
pub fn pod_requests(pod: &Pod) -> BTreeMap<String, i64> {
    let requests = total_requests(pod).into_iter().map(|(name, amount)| {
        let amount = to_reported_unit(&name, amount);
        (name, amount)
    });
    requests.chain([("pods".to_owned(), 1)]).collect()
}

/// Converts thousandths to the units that upstream reports: thousandths of CPUs, and whole units of
/// everything else.
fn to_reported_unit(name: &str, thousandths: i128) -> i64 {
    let amount = if name == "cpu" { thousandths } else { thousandths / 1000 };
    i64::try_from(amount).unwrap_or(i64::MAX)
}

fn find_insufficient_resources(pod_info: &PodInfo<'_>, node: &NodeInfo) -> Vec<AdmissionFailure> {
    let mut failures = Vec::new();
    let pods = i128::try_from(node.pods.len()).unwrap_or(i128::MAX / 1000).saturating_mul(1000);
    let requests = pod_info.requests.iter().map(|(name, amount)| (name.as_str(), *amount));
    for (name, requested) in std::iter::once(("pods", 1000)).chain(requests.filter(|(_, amount)| *amount > 0))
    {
        let capacity = node.allocatable.get(name).copied();
        // An extended resource such as `example.com/licence` may belong to the whole cluster. Then no node
        // lists it, and the node does not have to provide it.
        if capacity.is_none() && name.contains('/') && !name.contains("kubernetes.io/") {
            continue;
        }
        let capacity = capacity.unwrap_or(0);
        let used = if name == "pods" { pods } else { node.requested.get(name).copied().unwrap_or(0) };
        if requested > capacity - used {
            failures.push(AdmissionFailure::InsufficientResource {
                resource: name.to_owned(),
                requested: to_reported_unit(name, requested),
                used: to_reported_unit(name, used),
                capacity: to_reported_unit(name, capacity),
            });
        }
    }
    failures
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod_with_spec(spec: Value) -> Pod {
        let mut spec = spec;
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c"}]);
        }
        serde_json::from_value(json!({"spec": spec})).unwrap()
    }

    fn pod_with_requests(cpu: &str, memory: &str) -> Pod {
        let requests = json!({"requests": {"cpu": cpu, "memory": memory}});
        pod_with_spec(json!({"containers": [{"name": "c", "resources": requests}]}))
    }

    fn tainted_node() -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": "n1", "labels": {"kubernetes.io/arch": "arm64"}},
            "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoExecute"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "1Ki", "pods": "2"}},
        }))
        .unwrap()
    }

    fn pod_with_toleration(mut spec: Value) -> Pod {
        spec["tolerations"] = json!([{"key": "b", "operator": "Exists"}]);
        pod_with_spec(spec)
    }

    fn failure_names(pod: &Pod, others: Vec<Pod>) -> Vec<String> {
        let failures = check_admission(pod, &tainted_node(), others.into_iter().map(Arc::new), false);
        let name = |failure| match failure {
            AdmissionFailure::InsufficientResource { resource, .. } => resource,
            AdmissionFailure::Predicate { name, .. } => name.to_owned(),
        };
        failures.into_iter().map(name).collect()
    }

    #[test]
    fn a_node_repeats_the_checks_of_the_scheduler() {
        assert_eq!(
            failure_names(&pod_with_toleration(json!({})), vec![]),
            [""; 0],
            "only the scheduler checks NoSchedule"
        );
        assert_eq!(failure_names(&pod_with_spec(json!({})), vec![]), ["TaintToleration"]);
        assert!(
            check_admission(&pod_with_spec(json!({})), &tainted_node(), [], true).is_empty(),
            "a static pod"
        );
        let other_arch = pod_with_toleration(json!({"nodeSelector": {"kubernetes.io/arch": "amd64"}}));
        assert_eq!(failure_names(&other_arch, vec![]), ["NodeAffinity"]);
        let port = || {
            pod_with_toleration(
                json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]}),
            )
        };
        assert_eq!(failure_names(&port(), vec![port()]), ["NodePorts"]);
        assert_eq!(
            failure_names(
                &pod_with_toleration(json!({})),
                vec![pod_with_spec(json!({})), pod_with_spec(json!({}))]
            ),
            ["pods"]
        );
        let external_resource = json!({"requests": {"example.com/license": "1"}});
        assert_eq!(
            failure_names(
                &pod_with_toleration(json!({"containers": [{"name": "c", "resources": external_resource}]})),
                vec![]
            ),
            [""; 0]
        );
    }

    #[test]
    fn a_node_admits_pods_after_an_outage_before_its_taints_are_removed() {
        let mut node = tainted_node();
        for key in OUTAGE_TAINTS {
            let taint = Taint { key: key.into(), effect: "NoExecute".into(), ..Taint::default() };
            node.spec.as_mut().unwrap().taints = Some(vec![taint]);
            assert_eq!(check_admission(&pod_with_spec(json!({})), &node, [], false), []);
        }
    }

    #[test]
    fn resource_amounts_have_the_units_of_upstream() {
        let failures = check_admission(
            &pod_with_requests("1500m", "2Ki"),
            &tainted_node(),
            [Arc::new(pod_with_requests("1", "24"))],
            true,
        );
        let lacks = |resource: &str, requested, used, capacity| AdmissionFailure::InsufficientResource {
            resource: resource.to_owned(),
            requested,
            used,
            capacity,
        };
        assert_eq!(failures, [lacks("cpu", 1500, 1000, 2000), lacks("memory", 2048, 24, 1024)]);
    }
}
