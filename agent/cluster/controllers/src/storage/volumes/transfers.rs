//! Takes a local volume through the steps of a move or a recovery.
//!
//! The step is stored in the PersistentVolume, so a new leader continues it. Nodes do their part when they are asked, and
//! can repeat it. One write changes the volume's node: until then the old node has all data, and afterwards the new one.

use std::sync::Arc;
use std::time::Duration;

use api_client::ApiEvent;
use api_client::node::is_node_ready;
use api_client::selector::pod_spec_allows_node;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec};
use kube_core::ResourceExt;
use resources::rules::storage::pod_claim_names;
use serde_json::json;
use volume_rules::{
    COPY_NODE_ANNOTATION, EPOCH_ANNOTATION, LocalVolume, TRANSFER_ANNOTATION, TRANSFER_ERROR_ANNOTATION,
    TransferStep, VolumePlacement, VolumeTransfer,
};

use super::affinity_to_host;
use super::transfer_requests::{
    COMPONENT, NodeQuestion, TransferRequest, begin_recovery, give_up, patch_volume, with_event,
};
use crate::cache::kind::TypedKind;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, ReconcileOutcome, TargetObject};
use crate::pod;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAILED_RECOVERY_DELAY: Duration = Duration::from_secs(60);

pub(super) struct TransferContext<'a> {
    pub object: &'a PersistentVolume,
    pub volume: &'a LocalVolume,
    pub claim: Option<&'a PersistentVolumeClaim>,
    pub cx: &'a ReconcileContext<'a>,
}

impl TransferContext<'_> {
    fn is_ready(&self, node: &str) -> bool {
        self.cx.cluster.nodes.get("", node).is_some_and(is_node_ready)
    }

    fn list_pods(&self) -> Vec<&Pod> {
        let Some(claim) = self.claim else { return Vec::new() };
        let (namespace, name) = (claim.metadata.namespace.as_deref().unwrap_or_default(), claim.name_any());
        let uses_claim = |p: &&Pod| !pod::is_pod_finished(p) && pod_claim_names(p).any(|claim| claim == name);
        self.cx.cluster.pods.in_namespace(namespace).filter(uses_claim).collect()
    }

    /// Whether the node selectors and affinities of the claim's pods allow a node. That is assumed of a missing node.
    pub(super) fn allows_pods(&self, name: &str) -> bool {
        let Some(node) = self.cx.cluster.nodes.get("", name) else { return true };
        self.list_pods().iter().all(|p| {
            let spec = PodSpec { node_name: None, ..p.spec.clone().unwrap_or_default() };
            pod_spec_allows_node(&spec, name, node.labels())
        })
    }

    /// Returns `None` while the volume waits for its new node, which is not ready.
    pub(super) fn continue_transfer(&self, transfer: &VolumeTransfer) -> Option<ReconcileOutcome> {
        let (own_node, new_node) = (self.volume.placement.node.as_str(), transfer.node.as_str());
        let needed_nodes: &[&str] = match (transfer.step, &transfer.moved_from) {
            (TransferStep::Copy | TransferStep::Stop, _) => &[own_node, new_node],
            (TransferStep::Recover, None) => &[new_node],
            // Giving up would forget which node has the data.
            _ => &[],
        };
        let write = |write| ReconcileOutcome::new(vec![write]);
        if let Some(node) = needed_nodes.iter().find(|node| !self.is_ready(node)) {
            // Otherwise, new pods would write to the volume while the deleted ones still do.
            let waits_for_pods = transfer.step == TransferStep::Stop && self.is_ready(own_node);
            let waiting = waits_for_pods.then(|| self.delete_pods(None)).flatten();
            let reason = format!("the node {node} is not ready");
            return Some(waiting.unwrap_or_else(|| write(give_up(self.object, self.claim, &reason))));
        }
        let set_step = |step: Option<TransferStep>| {
            let transfer = step.map(|step| VolumeTransfer { step, ..transfer.clone() }.to_annotation());
            patch_volume(
                self.object,
                json!({TRANSFER_ANNOTATION: transfer, TRANSFER_ERROR_ANNOTATION: null}),
                json!({}),
            )
        };
        Some(match (transfer.step, &transfer.moved_from) {
            (TransferStep::Copy, _) => {
                self.request_step(own_node, transfer, set_step(Some(TransferStep::Stop)))
            }
            (TransferStep::Stop, _) => self.delete_pods(None).unwrap_or_else(|| {
                let message = format!("Moved the volume from {own_node} to {new_node}");
                let event =
                    self.claim.map(|claim| ApiEvent::normal(COMPONENT, claim, "VolumeMoved", message));
                let moved_from = Some(self.volume.placement.clone());
                let next_write = self.change_node(&transfer.id, self.next_placement(new_node), moved_from);
                self.request_step(own_node, transfer, with_event(next_write, event))
            }),
            // The volume returns to a node that still has its directory.
            (TransferStep::Recover, Some(old)) => write(self.change_node(&transfer.id, old.clone(), None)),
            (TransferStep::Recover, None) => {
                let next_write = self.change_node(&transfer.id, self.next_placement(new_node), None);
                write(self.ask_nodes(NodeQuestion::ConfirmCopy { node: new_node.to_owned(), next_write }))
            }
            (TransferStep::Activate, old) => self.delete_pods(Some(own_node)).or_else(|| {
                let next_write = set_step(old.as_ref().map(|_| TransferStep::Release));
                self.is_ready(own_node).then(|| self.request_step(own_node, transfer, next_write))
            })?,
            (TransferStep::Release, Some(old)) if self.is_ready(&old.node) => {
                self.request_step(&old.node, transfer, set_step(None))
            }
            // The old node keeps its directory, and `kube-config volume ls` shows it.
            (TransferStep::Release, _) => write(set_step(None)),
        })
    }

    /// Waits while the node that should have the newest data is not ready.
    pub(super) fn recover_automatically(&self, copy_node: &str) -> ReconcileOutcome {
        let write = match self.volume.unconfirmed_move() {
            Some(old) if self.is_ready(&old.node) => {
                begin_recovery(self.object, &old.node, Some(old.clone()))
            }
            None if self.is_ready(copy_node) => {
                let nodes =
                    self.cx.cluster.nodes.all().filter(|node| is_node_ready(node)).map(Node::name_any);
                let nodes = nodes.filter(|node| self.allows_pods(node)).collect();
                self.ask_nodes(NodeQuestion::FindNewestCopy { nodes, copy_node: copy_node.to_owned() })
            }
            _ => return ReconcileOutcome::default(),
        };
        let confirmation =
            ApiWrite::confirm_cached(self.cx.cluster, Node::KIND, "", &self.volume.placement.node);
        let writes = vec![confirmation, write];
        ReconcileOutcome { writes, requeue_after: Some(FAILED_RECOVERY_DELAY), ..ReconcileOutcome::default() }
    }

    /// A revision as the epoch is not used again after a move was undone.
    fn next_placement(&self, node: &str) -> VolumePlacement {
        let revision = self.object.resource_version().and_then(|version| version.parse().ok()).unwrap_or(0);
        VolumePlacement {
            node: node.to_owned(),
            epoch: self.volume.placement.epoch.saturating_add(1).max(revision),
        }
    }

    fn change_node(
        &self,
        id: &str,
        placement: VolumePlacement,
        moved_from: Option<VolumePlacement>,
    ) -> ApiWrite {
        let VolumePlacement { node, epoch } = placement;
        let copy_node = self.volume.copy_node.as_ref().filter(|copy_node| **copy_node != node);
        let transfer = VolumeTransfer {
            id: id.to_owned(),
            step: TransferStep::Activate,
            node: node.clone(),
            moved_from,
        };
        let annotations = json!({TRANSFER_ANNOTATION: transfer.to_annotation(), EPOCH_ANNOTATION: epoch.to_string(),
            COPY_NODE_ANNOTATION: copy_node, TRANSFER_ERROR_ANNOTATION: null});
        patch_volume(self.object, annotations, json!({"nodeAffinity": affinity_to_host(node)}))
    }

    /// Deletes the pods of the claim, except those on `kept_node`. Returns `None` if there are none.
    fn delete_pods(&self, kept_node: Option<&str>) -> Option<ReconcileOutcome> {
        let (mut pods, cluster) = (self.list_pods(), self.cx.cluster);
        pods.retain(|p| pod::assigned_node(p).is_some_and(|node| Some(node) != kept_node));
        let deletions = pods.iter().filter_map(|p| {
            let target = TargetObject::from_object(*p).in_any_version();
            if pod::assigned_node(p).is_some_and(|node| self.is_ready(node)) {
                p.metadata.deletion_timestamp.is_none().then(|| ApiWrite::delete(target))
            } else {
                (p.metadata.deletion_grace_period_seconds != Some(0)).then(|| ApiWrite::force_delete(target))
            }
        });
        let mut writes: Vec<ApiWrite> = deletions.collect();
        // Only the last copy of a move has to wait for the pods.
        if pods.is_empty() || (writes.is_empty() && kept_node.is_some()) {
            return None;
        }
        if !writes.is_empty() {
            writes
                .insert(0, ApiWrite::confirm_cached(cluster, PersistentVolume::KIND, "", &self.volume.name));
        }
        Some(ReconcileOutcome { writes, requeue_after: Some(POLL_INTERVAL), ..ReconcileOutcome::default() })
    }

    fn request_step(&self, node: &str, transfer: &VolumeTransfer, next_write: ApiWrite) -> ReconcileOutcome {
        let question =
            NodeQuestion::RunStep { node: node.to_owned(), transfer: transfer.clone(), next_write };
        let writes = vec![self.ask_nodes(question)];
        ReconcileOutcome { writes, requeue_after: Some(POLL_INTERVAL), ..ReconcileOutcome::default() }
    }

    fn ask_nodes(&self, question: NodeQuestion) -> ApiWrite {
        ApiWrite::Perform(Arc::new(TransferRequest {
            volume: self.object.clone(),
            claim: self.claim.cloned(),
            question,
        }))
    }
}
