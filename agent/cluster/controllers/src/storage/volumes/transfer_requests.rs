//! The requests to nodes with which a move or a recovery of local volumes advances, and the writes that follow.

use std::time::Duration;

use api_client::{ApiClient, ApiEvent};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use volume_rules::{
    AutomaticRecovery, COPY_NODE_ANNOTATION, EPOCH_ANNOTATION, INITIAL_REVISION_ANNOTATION, LocalVolume,
    StepRequest, TransferKind, TransferProgress, VolumeChange, VolumeSurvey, initial_revision,
};

use super::{affinity_to_host, patch_unless_changed};
use crate::framework::write::{ApiWrite, ReconcileAction};
use crate::framework::write_error::ApiWriteError;

pub(super) const COMPONENT: &str = "volume-copy-controller";
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn patch_volume(volume: &PersistentVolume, mut annotations: Value, spec: Value) -> ApiWrite {
    annotations[INITIAL_REVISION_ANNOTATION] = json!(initial_revision(volume).to_string());
    patch_unless_changed(volume, json!({"annotations": annotations}), spec)
}

#[derive(Clone, Debug)]
pub(super) struct CachedVolume {
    pub object: PersistentVolume,
    pub volume: LocalVolume,
    pub claim: Option<PersistentVolumeClaim>,
}

impl CachedVolume {
    /// The write fails if the volume has changed.
    pub(super) fn write_change(&self, change: VolumeChange) -> ApiWrite {
        let (event, mut annotations, mut spec) =
            (self.describe_change(&change), change.to_annotations(), json!({}));
        if let Some(placement) = change.placement {
            annotations[EPOCH_ANNOTATION] = json!(placement.epoch.to_string());
            annotations[COPY_NODE_ANNOTATION] =
                json!(self.volume.copy_node.as_ref().filter(|node| **node != placement.node));
            spec["nodeAffinity"] = json!(affinity_to_host(placement.node));
        }
        let mut write = patch_volume(&self.object, annotations, spec);
        if let ApiWrite::Patch { success_event, .. } = &mut write {
            *success_event = event;
        }
        write
    }

    fn describe_change(&self, change: &VolumeChange) -> Option<ApiEvent> {
        let claim = self.claim.as_ref()?;
        if let Some(message) = change.error.as_ref().or(change.warning.as_ref()) {
            return Some(ApiEvent::warning(COMPONENT, claim, "VolumeTransferFailed", message.clone()));
        }
        let (old_node, new_node) = (&self.volume.placement.node, &change.placement.as_ref()?.node);
        let transfer = change.transfer.as_ref()?;
        if transfer.kind == TransferKind::Move {
            let message = format!("Moved the volume from {old_node} to {new_node}");
            return Some(ApiEvent::normal(COMPONENT, claim, "VolumeMoved", message));
        }
        let part = transfer.volumes.iter().find(|part| part.name == change.volume)?;
        let message = match &part.copy_age {
            Some(age) => format!("Recovered the volume from its copy on {new_node}, which was {age} old"),
            None => format!("Recovered the volume from its data on {new_node}"),
        };
        Some(ApiEvent::warning(COMPONENT, claim, "VolumeRecovered", message))
    }
}

/// A request with a body is a POST. Returns `None` if the node's version has no such route.
async fn ask_node<T: DeserializeOwned>(
    client: &ApiClient,
    node: &str,
    path: &str,
    body: Option<String>,
) -> Result<Option<T>, ApiWriteError> {
    let failure = |source| ApiWriteError::Action { reason: "NodeRequestFailed", source };
    let (method, uri) =
        (if body.is_some() { "POST" } else { "GET" }, format!("/api/v1/nodes/{node}/proxy/{path}"));
    let request = http::Request::builder().method(method).uri(uri).header("content-type", "application/json");
    let request =
        request.body(body.unwrap_or_default().into_bytes()).map_err(|error| failure(error.into()))?;
    let response = tokio::time::timeout(NODE_REQUEST_TIMEOUT, client.request(request)).await;
    match response.map_err(|error| failure(error.into()))?.map_err(ApiWriteError::Api) {
        Err(error) if error.status_code() == Some(404) => Ok(None),
        result => result.map(Some),
    }
}

/// Asks the nodes for their parts of a step.
#[derive(Debug)]
pub(super) struct StepAction {
    pub cached: CachedVolume,
    pub request: StepRequest,
}

impl StepAction {
    fn conclude(&self, answers: Vec<TransferProgress>) -> Option<ApiWrite> {
        self.request.conclude(answers).map(|change| self.cached.write_change(change))
    }
}

impl ReconcileAction for StepAction {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let mut answers = Vec::new();
            while let Some((volume, node)) = self.request.next_task(&answers) {
                let (path, body) =
                    (format!("volumes/{volume}/transfer"), self.request.transfer.to_annotation());
                let answer = ask_node(client, node, &path, Some(body)).await?.unwrap_or_else(|| {
                    TransferProgress::Failed(
                        "this version of Bramble cannot move volumes safely: upgrade the node".to_owned(),
                    )
                });
                answers.push(answer);
            }
            Ok(self.conclude(answers))
        })
    }

    /// Simulated nodes succeed at once.
    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let report = volume_rules::StepReport { history: Some(Default::default()), ..Default::default() };
        Ok(self.conclude(vec![report.into(); self.request.list_tasks().len()]))
    }
}

/// Asks all nodes for their data, and begins an automatic recovery if that data allows it.
#[derive(Debug)]
pub(super) struct RecoveryAction {
    /// The first volume of the recovery.
    pub cached: CachedVolume,
    pub recovery: AutomaticRecovery,
    pub ready_nodes: Vec<String>,
    pub other_nodes: Vec<String>,
}

/// Tells the user why a claim that asks for an automatic recovery does not get one.
pub(super) fn report_refused_recovery(claim: &PersistentVolumeClaim, reason: &str) -> ApiWrite {
    let message =
        format!("the volume is not recovered automatically: {reason}. See `kube-config volume recover`");
    ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, claim, "VolumeTransferFailed", message))
}

impl RecoveryAction {
    fn conclude(&self, survey: &VolumeSurvey) -> Option<ApiWrite> {
        match self.recovery.plan(survey) {
            Ok(transfer) => {
                Some(self.cached.write_change(VolumeChange::set_transfer(&self.cached.volume, transfer)))
            }
            Err(error) => Some(report_refused_recovery(self.cached.claim.as_ref()?, &error.to_string())),
        }
    }
}

impl ReconcileAction for RecoveryAction {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let mut survey = VolumeSurvey { data: Vec::new(), silent_nodes: self.other_nodes.clone() };
            for node in &self.ready_nodes {
                let answer = ask_node(client, node, "volumes?history=true", None).await;
                survey.add_answer(node, answer.ok().map(Option::unwrap_or_default));
            }
            Ok(self.conclude(&survey))
        })
    }

    /// The node that should keep the copy of a volume has a new one.
    #[cfg(test)]
    fn simulate(
        &self,
        _: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let copies = self.recovery.volumes.iter().filter_map(|due| {
            let node = due.volume.copy_node.clone().filter(|node| self.ready_nodes.contains(node))?;
            let epoch = due.volume.placement.epoch;
            let kind = volume_rules::StoredVolumeKind::Copy { epoch, age_seconds: 1 };
            let history = volume_rules::DataHistory::of_legacy_copy(epoch, epoch);
            let details = volume_rules::DataDetails { history, ..Default::default() };
            let (volume, (path, used_bytes, problem)) = (due.volume.name.clone(), Default::default());
            let stored = volume_rules::StoredVolume { volume, path, kind, used_bytes, problem, details };
            Some(volume_rules::NodeData { node, stored })
        });
        Ok(self.conclude(&VolumeSurvey { data: copies.collect(), silent_nodes: self.other_nodes.clone() }))
    }
}
