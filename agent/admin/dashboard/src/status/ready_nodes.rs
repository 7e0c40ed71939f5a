//! Corrects the state of pods whose node is not ready or gone. Only the node updates a pod's status, so the API still
//! has the phase `Running`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::data::cluster_cache::ClusterCache;
use crate::rows::PodRow;

const LOST_POD_STATUS: &str = "NodeNotReady";

#[derive(Clone, Debug)]
pub(crate) struct ReadyNodes {
    is_ready: BTreeMap<String, bool>,
    /// Without a list, a node that has no row may exist.
    was_listed: bool,
}

impl ReadyNodes {
    pub(super) fn new(cache: &ClusterCache) -> Self {
        let is_ready = cache.nodes.rows().map(|node| (node.name.clone(), node.ready)).collect();
        Self { is_ready, was_listed: cache.nodes.was_listed() }
    }

    /// Whether the node is known to be not ready or deleted.
    pub(super) fn is_lost(&self, node_name: &str) -> bool {
        !node_name.is_empty() && self.is_ready.get(node_name).map_or(self.was_listed, |is_ready| !is_ready)
    }

    pub(crate) fn correct_pod<'a>(&self, pod: &'a PodRow) -> Cow<'a, PodRow> {
        if !pod.is_active() || !self.is_lost(&pod.node_name) {
            return Cow::Borrowed(pod);
        }
        let mut lost_pod = pod.clone();
        lost_pod.status = LOST_POD_STATUS.to_owned();
        lost_pod.ready = format!("0/{}", pod.ready.rsplit('/').next().unwrap_or_default());
        lost_pod.is_ready = false;
        Cow::Owned(lost_pod)
    }
}

/// For a row that `correct_pod` has returned.
pub(super) fn is_lost_pod(pod: &PodRow) -> bool {
    pod.status == LOST_POD_STATUS
}
