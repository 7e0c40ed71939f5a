//! Advises the owner if all replicas of a workload share a node, as they do after a drain. Pods never move back by themselves.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact, scale_problem_delay};
use scheduler::SpareCapacity;

use crate::framework::controller::{Controller, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ReconcileOutcome;
use crate::nodes::lifecycle::replacement::ReplacementFinder;
use crate::{pod, selector};

/// Any change of another pod or of a node can make room, so the replicas on one node are checked at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) static REPLICA_SPREAD_CONTROLLER: Controller = Controller {
    name: "replica-spread-controller",
    reconcile: |namespace, name, cx| reconcile_workload(namespace, name, cx),
    kind: None,
    owns: &[],
    watches: &[
        &Watch::<Deployment>(|change| names_of([change.object])),
        &Watch::<StatefulSet>(|change| names_of([change.object])),
    ],
};

/// A workload that has all its replicas, and is not in a rollout.
struct SettledWorkload<'a> {
    kind: &'static str,
    replicas: i32,
    selector: &'a LabelSelector,
    template: &'a PodTemplateSpec,
}

impl<'a> SettledWorkload<'a> {
    fn from_deployment(deployment: &'a Deployment) -> Option<Self> {
        let (spec, status) = (deployment.spec.as_ref()?, deployment.status.as_ref()?);
        let is_settled = status.observed_generation == deployment.metadata.generation
            && [status.replicas, status.updated_replicas, status.ready_replicas] == [spec.replicas; 3];
        let replicas = spec.replicas.filter(|_| is_settled)?;
        Some(Self { kind: "Deployment", replicas, selector: &spec.selector, template: &spec.template })
    }

    fn from_stateful_set(set: &'a StatefulSet) -> Option<Self> {
        let (spec, status) = (set.spec.as_ref()?, set.status.as_ref()?);
        let is_settled = status.observed_generation == set.metadata.generation
            && [Some(status.replicas), status.updated_replicas, status.ready_replicas] == [spec.replicas; 3];
        let replicas = spec.replicas.filter(|_| is_settled)?;
        Some(Self { kind: "StatefulSet", replicas, selector: &spec.selector, template: &spec.template })
    }

    /// The files of a `hostPath` would stay on the old node. Cached pods lack such volumes.
    fn has_host_path(&self) -> bool {
        let mut volumes = self.template.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| volume.host_path.is_some())
    }
}

fn reconcile_workload(namespace: &str, name: &str, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let (cluster, mut outcome) = (cx.cluster, ReconcileOutcome::default());
    let workloads = [
        cluster.deployments.get(namespace, name).and_then(SettledWorkload::from_deployment),
        cluster.stateful_sets.get(namespace, name).and_then(SettledWorkload::from_stateful_set),
    ];
    for workload in
        workloads.into_iter().flatten().filter(|workload| workload.replicas > 1 && !workload.has_host_path())
    {
        let pods = Vec::from_iter(cluster.pods.in_namespace(namespace).filter(|p| {
            pod::is_pod_active(p)
                && selector::label_selector_matches(Some(workload.selector), p.metadata.labels.as_ref())
        }));
        let mut nodes = pods.iter().filter_map(|p| pod::assigned_node(p));
        let node = nodes.next().unwrap_or_default();
        if nodes.any(|other| other != node) {
            continue;
        }
        outcome.requeue_within(scale_problem_delay(CHECK_INTERVAL));
        let is_serving = pods.len() > 1 && pods.iter().all(|p| pod::is_pod_ready(p));
        let Some(movable) = pods.last().filter(|p| is_serving && is_replaced_elsewhere(p, node, cx)) else {
            continue;
        };
        let remedy = Remedy::new().run(
            "Delete one pod, whose replacement starts on another node",
            RemedyCommand::kubectl(namespace, "delete pod").arg(movable.name_any()),
        );
        let fault = ObjectFault::new(ProblemKind::ReplicasShareNode, workload.kind, namespace, name).with_explanation(format!(
            "All {} replicas of {namespace}/{name} run on {node}, so they stop together if that node fails.",
            workload.replicas
        ));
        outcome.fault = Some(Box::new(fault.with_remedy(remedy).with_update_impact(UpdateImpact::Harmless)));
    }
    outcome
}

/// Whether the scheduler would choose another node for the pod's replacement. A node that merely fits is not enough,
/// because a preferred affinity can bring the replacement back.
fn is_replaced_elsewhere(p: &Pod, node: &str, cx: &ReconcileContext<'_>) -> bool {
    let cluster = cx.cluster;
    let architecture = |name: &str| cluster.nodes.get("", name)?.labels().get("kubernetes.io/arch");
    let mut candidates = ReplacementFinder::new(node, cx).list_candidates(p);
    // The image may not exist for another architecture.
    candidates.retain(|other| architecture(other) == architecture(node));
    if candidates.is_empty() {
        return false;
    }
    let other_pods = cluster.pods.all_shared().filter(|other| other.metadata.uid != p.metadata.uid);
    let capacity = SpareCapacity::new(cluster.nodes.all(), other_pods, cluster.namespaces.all());
    let best_nodes = capacity.list_best_nodes(p);
    !best_nodes.is_empty() && best_nodes.iter().all(|best| candidates.contains(best))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;
    use crate::framework::controller::ReconcileKey;
    use crate::testing::{SimulatedApi, run_reconcile, test_config};

    /// Returns the remedy for a StatefulSet with two pods on `a`. `b` is the other node.
    fn advise(
        mut spec: Value,
        spec_of_b: &Value,
        updated_replicas: i32,
        second_node: &str,
    ) -> Option<String> {
        let mut sim = SimulatedApi::new();
        for (name, spec, memory) in [("a", &json!({}), "4Gi"), ("b", spec_of_b, "1Gi")] {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"memory": memory}});
            let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
            sim.add::<Node>(json!({"metadata": metadata, "spec": spec, "status": status}));
        }
        sim.add::<PersistentVolumeClaim>(
            json!({"metadata": {"name": "data", "namespace": "d"}, "spec": {"volumeName": "v"}}),
        );
        sim.add::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {"local": {"path": "/v"}}}));
        if spec["containers"].is_null() {
            spec["containers"] = json!([]);
        }
        let labels = json!({"app": "web"});
        let set = sim.add::<StatefulSet>(json!({"metadata": {"name": "web", "namespace": "d"},
            "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": {"spec": spec}}}));
        sim.edit::<StatefulSet>("d", "web", |object| {
            object["status"] = json!({"observedGeneration": set.metadata.generation, "replicas": 2, "readyReplicas": 2,
                "updatedReplicas": updated_replicas});
        });
        let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "web", "uid": set.uid(), "controller": true});
        for (name, node) in [("web-0", "a"), ("web-1", second_node)] {
            spec["nodeName"] = json!(node);
            sim.add::<Pod>(json!({"metadata": {"name": name, "namespace": "d", "labels": labels, "ownerReferences": [owner]},
                "spec": spec, "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}));
        }
        let (now, key) = (Instant::now(), ReconcileKey::new(&REPLICA_SPREAD_CONTROLLER, "d", "web"));
        Some(run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).fault?.remedy().to_string())
    }

    #[test]
    fn advice_needs_a_replacement_that_goes_to_another_node() {
        let none = json!({});
        assert!(advise(json!({}), &none, 2, "a").unwrap().contains("kubectl -n d delete pod web-1"));
        assert_eq!(advise(json!({}), &none, 2, "b"), None, "the replicas are spread");
        assert_eq!(advise(json!({}), &none, 1, "a"), None, "a rollout is in progress");
        for node in [
            json!({"unschedulable": true}),
            json!({"taints": [{"key": "k", "effect": "NoSchedule"}]}),
            json!({"taints": [{"key": "k", "effect": "PreferNoSchedule"}]}),
        ] {
            assert_eq!(advise(json!({}), &node, 2, "a"), None, "{node}");
        }
        let on_a = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["a"]}]});
        let together = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}});
        for spec in [
            json!({"nodeName": "a"}),
            json!({"nodeSelector": {"kubernetes.io/hostname": "a"}}),
            json!({"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": on_a}]}}}),
            json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [together]}}}),
            json!({"containers": [{"name": "c", "resources": {"requests": {"memory": "1500Mi"}}}]}),
            json!({"volumes": [{"name": "v", "hostPath": {"path": "/data"}}]}),
            json!({"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}),
        ] {
            assert_eq!(advise(spec.clone(), &none, 2, "a"), None, "{spec}");
        }
    }
}
