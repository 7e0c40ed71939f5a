//! The requests to nodes with which a move or a recovery of a local volume advances, and the writes that follow.

use std::time::Duration;

use api_client::{ApiClient, ApiEvent};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use resources::values::time::format_human_duration;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use volume_rules::{
    INITIAL_REVISION_ANNOTATION, StoredVolume, StoredVolumeKind, TRANSFER_ANNOTATION,
    TRANSFER_ERROR_ANNOTATION, TransferProgress, TransferStep, VolumePlacement, VolumeTransfer,
    find_newest_copy, initial_revision,
};

use super::patch_unless_changed;
use crate::framework::write::{ApiWrite, ReconcileAction};
use crate::framework::write_error::ApiWriteError;

pub(super) const COMPONENT: &str = "volume-copy-controller";
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn patch_volume(volume: &PersistentVolume, mut annotations: Value, spec: Value) -> ApiWrite {
    annotations[INITIAL_REVISION_ANNOTATION] = json!(initial_revision(volume).to_string());
    patch_unless_changed(volume, json!({"annotations": annotations}), spec)
}

pub(super) fn with_event(mut write: ApiWrite, event: Option<ApiEvent>) -> ApiWrite {
    if let ApiWrite::Patch { success_event, .. } = &mut write {
        *success_event = event;
    }
    write
}

fn failure_event(claim: Option<&PersistentVolumeClaim>, message: &str) -> Option<ApiEvent> {
    claim.map(|claim| ApiEvent::warning(COMPONENT, claim, "VolumeTransferFailed", message.to_owned()))
}

pub(super) fn give_up(
    volume: &PersistentVolume,
    claim: Option<&PersistentVolumeClaim>,
    reason: &str,
) -> ApiWrite {
    let annotations = json!({TRANSFER_ANNOTATION: null, TRANSFER_ERROR_ANNOTATION: reason});
    with_event(patch_volume(volume, annotations, json!({})), failure_event(claim, reason))
}

/// Begins an automatic recovery with the step that `kube-config volume recover` writes.
pub(super) fn begin_recovery(
    volume: &PersistentVolume,
    node: &str,
    moved_from: Option<VolumePlacement>,
) -> ApiWrite {
    let id = volume.resource_version().unwrap_or_default();
    let transfer = VolumeTransfer { id, step: TransferStep::Recover, node: node.to_owned(), moved_from };
    patch_volume(volume, json!({TRANSFER_ANNOTATION: transfer.to_annotation()}), json!({}))
}

#[derive(Debug)]
pub(super) enum NodeQuestion {
    /// Asks a node for its part of a step. `next_write` follows when that is done.
    RunStep { node: String, transfer: VolumeTransfer, next_write: ApiWrite },
    /// `next_write` follows if the node has a copy.
    ConfirmCopy { node: String, next_write: ApiWrite },
    /// A recovery begins on the node that has the newest copy. Only `copy_node` has to respond.
    FindNewestCopy { nodes: Vec<String>, copy_node: String },
}

#[derive(Debug)]
pub(super) struct TransferRequest {
    pub volume: PersistentVolume,
    pub claim: Option<PersistentVolumeClaim>,
    pub question: NodeQuestion,
}

impl TransferRequest {
    /// Returns `None` if the node's version has no such route.
    async fn send<T: DeserializeOwned>(
        &self,
        client: &ApiClient,
        node: &str,
        transfer: Option<&VolumeTransfer>,
    ) -> Result<Option<T>, ApiWriteError> {
        let failure = |source| ApiWriteError::Action { reason: "NodeRequestFailed", source };
        let (method, path) = if transfer.is_some() { ("POST", "transfer") } else { ("GET", "copy") };
        let uri = format!("/api/v1/nodes/{node}/proxy/volumes/{}/{path}", self.volume.name_any());
        let body = transfer.map(VolumeTransfer::to_annotation).unwrap_or_default();
        let request =
            http::Request::builder().method(method).uri(uri).header("content-type", "application/json");
        let request = request.body(body.into_bytes()).map_err(|error| failure(error.into()))?;
        let response = tokio::time::timeout(NODE_REQUEST_TIMEOUT, client.request(request)).await;
        match response.map_err(|error| failure(error.into()))?.map_err(ApiWriteError::Api) {
            Err(error) if error.status_code() == Some(404) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn query_copy(
        &self,
        client: &ApiClient,
        node: &str,
    ) -> Result<Option<StoredVolumeKind>, ApiWriteError> {
        let copy: Option<Option<StoredVolume>> = self.send(client, node, None).await?;
        Ok(copy.flatten().map(|copy| copy.kind))
    }

    fn handle_failed_step(
        &self,
        node: &str,
        step: TransferStep,
        reason: &str,
    ) -> Result<ApiWrite, ApiWriteError> {
        let (reason, claim) = (format!("{node}: {reason}"), self.claim.as_ref());
        if step != TransferStep::Activate {
            return Ok(give_up(&self.volume, claim, &reason));
        }
        // The volume belongs to the node, so the step is repeated.
        if self.volume.annotations().get(TRANSFER_ERROR_ANNOTATION) == Some(&reason) {
            return Err(ApiWriteError::Action { reason: "ActivationFailed", source: reason.into() });
        }
        let write = patch_volume(&self.volume, json!({TRANSFER_ERROR_ANNOTATION: reason}), json!({}));
        Ok(with_event(write, failure_event(claim, &reason)))
    }

    fn handle_copy(&self, node: &str, copy: Option<StoredVolumeKind>, next_write: &ApiWrite) -> ApiWrite {
        let claim = self.claim.as_ref();
        let Some(StoredVolumeKind::Copy { age_seconds, .. }) = copy else {
            return give_up(
                &self.volume,
                claim,
                &format!("{node} has no copy from which the volume can be recovered"),
            );
        };
        let age = format_human_duration(age_seconds.cast_signed());
        let message = format!("Recovered the volume from its copy on {node}, which was {age} old");
        with_event(
            next_write.clone(),
            claim.map(|claim| ApiEvent::warning(COMPONENT, claim, "VolumeRecovered", message)),
        )
    }

    async fn ask(&self, client: &ApiClient) -> Result<Option<ApiWrite>, ApiWriteError> {
        match &self.question {
            NodeQuestion::RunStep { node, transfer, next_write } => {
                let reason = match self.send(client, node, Some(transfer)).await? {
                    Some(TransferProgress::Running) => return Ok(None),
                    Some(TransferProgress::Done) => return Ok(Some(next_write.clone())),
                    Some(TransferProgress::Failed(reason)) => reason,
                    None => "this version of Bramble cannot move volumes: upgrade the node".to_owned(),
                };
                self.handle_failed_step(node, transfer.step, &reason).map(Some)
            }
            NodeQuestion::ConfirmCopy { node, next_write } => {
                Ok(Some(self.handle_copy(node, self.query_copy(client, node).await?, next_write)))
            }
            NodeQuestion::FindNewestCopy { nodes, copy_node } => {
                let mut copies = Vec::new();
                for node in nodes {
                    match self.query_copy(client, node).await {
                        Ok(copy) => copies.extend(copy.map(|copy| (node.as_str(), copy))),
                        Err(error) if node == copy_node => return Err(error),
                        Err(_) => {}
                    }
                }
                Ok(match find_newest_copy(copies) {
                    Some((node, _)) => Some(begin_recovery(&self.volume, node, None)),
                    None => failure_event(
                        self.claim.as_ref(),
                        "no node has a copy from which the volume can be recovered",
                    )
                    .map(ApiWrite::RecordEvent),
                })
            }
        }
    }
}

impl ReconcileAction for TransferRequest {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(self.ask(client))
    }

    /// Simulated nodes succeed at once, and the first one has the newest copy.
    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        Ok(match &self.question {
            NodeQuestion::RunStep { next_write, .. } | NodeQuestion::ConfirmCopy { next_write, .. } => {
                Some(next_write.clone())
            }
            NodeQuestion::FindNewestCopy { nodes, .. } => {
                nodes.iter().min().map(|node| begin_recovery(&self.volume, node, None))
            }
        })
    }
}
