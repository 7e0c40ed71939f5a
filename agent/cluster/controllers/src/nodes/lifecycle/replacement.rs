//! Decides whether the eviction of a pod from a failed node, or the move of its volumes, leads to a replacement on another node.

use std::cell::OnceCell;

use k8s_openapi::api::{
    batch::v1::Job,
    core::v1::{Node, PersistentVolume, Pod, PodTemplateSpec},
};
use resources::rules::storage::{
    bound_volume_name, is_attachment_required, is_multi_node_volume, selected_node,
};
use scheduler::SpareCapacity;

use super::{node_name, silent_since};
use crate::cache::cluster_state::ClusterState;
use crate::framework::reconcile::ReconcileContext;
use crate::{pod, selector};

/// Finds nodes for the pods of one failed node.
pub(crate) struct ReplacementFinder<'a> {
    failed_node: &'a str,
    cx: &'a ReconcileContext<'a>,
    /// Computed on first use, because it reads all pods.
    capacity: OnceCell<SpareCapacity>,
}

impl<'a> ReplacementFinder<'a> {
    pub(crate) fn new(failed_node: &'a str, cx: &'a ReconcileContext<'a>) -> Self {
        Self { failed_node, cx, capacity: OnceCell::new() }
    }

    /// Whether a controller would replace the pod, and another node could run the replacement now.
    pub(super) fn can_replace(&self, p: &Pod) -> bool {
        let candidates = self.list_candidates(p);
        !candidates.is_empty() && self.capacity().fits_on_any(p, &candidates)
    }

    /// Like [`Self::can_replace`], but later pods cannot count on the same room.
    pub(super) fn reserve_replacement(&mut self, p: &Pod) -> bool {
        let node = self.list_candidates(p).into_iter().find(|node| self.capacity().fits_on_any(p, &[node]));
        node.inspect(|node| self.assume_pod(p, node)).is_some()
    }

    /// Returns the other working nodes on which a replacement would find the pod's volumes.
    pub(crate) fn list_candidates(&self, p: &Pod) -> Vec<&'a str> {
        let cluster = self.cx.cluster;
        let is_leftover = pod::is_pod_finished(p) && p.metadata.deletion_timestamp.is_none();
        if is_leftover || !is_replaced_by_controller(p, None, cluster) {
            return Vec::new();
        }
        let is_candidate = |node: &&Node| {
            node_name(node) != self.failed_node
                && api_client::node::is_node_ready(node)
                && api_client::node::failed_self_test(node).is_none()
                && silent_since(node, self.cx).is_none()
                && find_unreachable_claim(p, node, &[], cluster).is_none()
        };
        cluster.nodes.all().filter(is_candidate).map(node_name).collect()
    }

    /// Returns why the pod would not be replaced on a node to which `moved_volumes` have moved.
    pub(crate) fn explain_obstacle(&self, p: &Pod, node: &Node, moved_volumes: &[String]) -> Option<String> {
        let cluster = self.cx.cluster;
        if pod::controller_of(&p.metadata).is_none() {
            Some("no controller would create it again, so delete it first".to_owned())
        } else if !is_replaced_by_controller(p, Some(node_name(node)), cluster) {
            Some("its template has a nodeName, or its controller would not create it again".to_owned())
        } else if let Some(claim) = find_unreachable_claim(p, node, moved_volumes, cluster) {
            Some(format!("it also needs the claim {claim}"))
        } else {
            self.capacity().explain_misfit(p, node_name(node))
        }
    }

    pub(crate) fn assume_pod(&mut self, p: &Pod, node: &str) {
        self.capacity();
        self.capacity.get_mut().into_iter().for_each(|capacity| capacity.assume_pod(p, node));
    }

    fn capacity(&self) -> &SpareCapacity {
        self.capacity.get_or_init(|| {
            let cluster = self.cx.cluster;
            let other_pods =
                cluster.pods.all_shared().filter(|p| pod::assigned_node(p) != Some(self.failed_node));
            SpareCapacity::new(cluster.nodes.all(), other_pods, cluster.namespaces.all())
        })
    }
}

/// Whether the pod's controller creates another pod that the scheduler may place, or that names `new_node`.
/// Controllers of unknown kinds are assumed to do that.
fn is_replaced_by_controller(p: &Pod, new_node: Option<&str>, cluster: &ClusterState) -> bool {
    let Some(owner) = pod::controller_of(&p.metadata) else { return false };
    let (namespace, name) = (p.metadata.namespace.as_deref().unwrap_or_default(), owner.name.as_str());
    let template: Option<&PodTemplateSpec> = match (owner.api_version.as_str(), owner.kind.as_str()) {
        ("apps/v1", "ReplicaSet") => {
            cluster.replica_sets.get(namespace, name).and_then(|set| set.spec.as_ref()?.template.as_ref())
        }
        ("v1", "ReplicationController") => cluster
            .replication_controllers
            .get(namespace, name)
            .and_then(|rc| rc.spec.as_ref()?.template.as_ref()),
        ("apps/v1", "StatefulSet") => {
            cluster.stateful_sets.get(namespace, name).and_then(|set| Some(&set.spec.as_ref()?.template))
        }
        ("batch/v1", "Job") => {
            let job = cluster.jobs.get(namespace, name).filter(|job| has_retries_left(job));
            job.and_then(|job| Some(&job.spec.as_ref()?.template))
        }
        ("apps/v1", "DaemonSet") => None,
        _ => return true,
    };
    template.and_then(|template| template.spec.as_ref()).is_some_and(|spec| {
        spec.node_name.as_deref().is_none_or(|name| name.is_empty() || Some(name) == new_node)
    })
}

/// An evicted pod counts as a failure of its Job, unless the Job's failure policy ignores disruptions.
fn has_retries_left(job: &Job) -> bool {
    let policy = job.spec.as_ref().and_then(|spec| spec.pod_failure_policy.as_ref());
    let ignoring_rules =
        policy.iter().flat_map(|policy| &policy.rules).filter(|rule| rule.action == "Ignore");
    let mut ignored_conditions = ignoring_rules.flat_map(|rule| rule.on_pod_conditions.iter().flatten());
    if ignored_conditions.any(|condition| condition.type_ == "DisruptionTarget") {
        return true;
    }
    let failures = job.status.as_ref().and_then(|status| status.failed).unwrap_or(0);
    job.spec.as_ref().and_then(|spec| spec.backoff_limit).is_none_or(|limit| failures < limit)
}

/// Returns a claim whose data a replacement would not find on this node. It gets new claims for ephemeral volumes.
fn find_unreachable_claim<'a>(
    p: &'a Pod,
    node: &Node,
    moved_volumes: &[String],
    cluster: &ClusterState,
) -> Option<&'a str> {
    let namespace = p.metadata.namespace.as_deref().unwrap_or_default();
    let volumes = p.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let sources =
        volumes.filter(|v| v.ephemeral.is_none()).filter_map(|v| v.persistent_volume_claim.as_ref());
    let is_reachable = |name: &str| {
        let Some(claim) = cluster.persistent_volume_claims.get(namespace, name) else {
            return false;
        };
        match bound_volume_name(claim) {
            Some(name) if moved_volumes.iter().any(|moved| moved == name) => true,
            Some(name) => cluster
                .persistent_volumes
                .get("", name)
                .is_some_and(|volume| is_volume_on_node(volume, node) && !stays_attached(volume, cluster)),
            None => selected_node(claim).is_none_or(|selected| selected == node_name(node)),
        }
    };
    sources.map(|source| source.claim_name.as_str()).find(|name| !is_reachable(name))
}

/// Whether a volume stays attached to a failed node, so that no other node can use it.
fn stays_attached(volume: &PersistentVolume, cluster: &ClusterState) -> bool {
    let source = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
    source.is_some_and(|source| is_attachment_required(cluster.csi_drivers.get("", &source.driver)))
        && !is_multi_node_volume(volume)
}

fn is_volume_on_node(volume: &PersistentVolume, node: &Node) -> bool {
    let Some(spec) = &volume.spec else { return false };
    match spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref()) {
        Some(required) => selector::node_selector_matches(
            required,
            node_name(node),
            &node.metadata.labels.clone().unwrap_or_default(),
        ),
        // A `hostPath` or `local` volume cannot move: the same directory on another node does not have the data.
        None => spec.host_path.is_none() && spec.local.is_none(),
    }
}
