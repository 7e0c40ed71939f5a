//! Tells controllers whether the scheduler could place a pod on another node.

use std::sync::Arc;

use api_client::pod::{assigned_node, is_pod_finished};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};

use crate::cache::snapshot::{ClusterSnapshot, NodeInfo};
use crate::preemption::{can_preempt, is_preemptable, pod_priority};
use crate::rules::filter::{PodInfo, filter_node};
use crate::rules::score::select_best_nodes;

/// The nodes of a cluster with the pods that run on them.
pub struct SpareCapacity(ClusterSnapshot);

impl SpareCapacity {
    pub fn new<'a>(
        nodes: impl Iterator<Item = &'a Node>,
        pods: impl Iterator<Item = &'a Arc<Pod>>,
        namespaces: impl Iterator<Item = &'a Namespace>,
    ) -> Self {
        let placed_pods = pods
            .filter(|pod| !is_pod_finished(pod))
            .filter_map(|pod| Some((assigned_node(pod)?, Arc::clone(pod))));
        let labels = namespaces.map(|namespace| {
            let meta = &namespace.metadata;
            (meta.name.clone().unwrap_or_default(), meta.labels.clone().unwrap_or_default())
        });
        let namespace_labels = Arc::new(labels.collect());
        Self(ClusterSnapshot { namespace_labels, ..ClusterSnapshot::new(nodes, placed_pods, Vec::new()) })
    }

    /// Whether the pod passes the scheduler's filters on one of these nodes, if necessary after a preemption. The
    /// caller has to check the pod's volumes.
    pub fn fits_on_any(&self, pod: &Pod, nodes: &[&str]) -> bool {
        let pod_info = PodInfo::new(pod, &self.0);
        let fits = |node: &NodeInfo| filter_node(&pod_info, node).is_empty();
        let fits_after_preemption = |node: &NodeInfo| {
            let mut node = node.clone();
            node.retain_pods(|other| !is_preemptable(other, pod_priority(pod)));
            fits(&node)
        };
        let mut candidates = self.0.nodes.iter().filter(|node| nodes.contains(&node.name.as_str()));
        candidates.any(|node| fits(node) || (can_preempt(pod) && fits_after_preemption(node)))
    }

    /// Returns the nodes among which the scheduler would draw, without a preemption and regardless of the pod's volumes.
    pub fn list_best_nodes(&self, pod: &Pod) -> Vec<&str> {
        let pod_info = PodInfo::new(pod, &self.0);
        let nodes =
            self.0.nodes.iter().map(Arc::as_ref).filter(|node| filter_node(&pod_info, node).is_empty());
        select_best_nodes(&pod_info, nodes.collect(), &self.0)
            .into_iter()
            .map(|node| node.name.as_str())
            .collect()
    }

    /// Counts a pod as running on a node.
    pub fn assume_pod(&mut self, pod: &Pod, node: &str) {
        self.0.add_pod(node, Arc::new(pod.clone()));
    }

    /// Returns the scheduler's reasons against a node, or `None` if the pod fits there.
    pub fn explain_misfit(&self, pod: &Pod, name: &str) -> Option<String> {
        let node = self.0.nodes.iter().find(|node| node.name == name && !self.fits_on_any(pod, &[name]))?;
        Some(filter_node(&PodInfo::new(pod, &self.0), node).join(", "))
    }
}
