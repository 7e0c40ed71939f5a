//! Counts the hours of deleted volumes, tells the owner of a new claim about them, and serves `kube-config volume`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::{ApiEvent, EventRecorder, ResourceApi};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use sys::format_error_chain;
use volume_rules::{LocalVolume, RETENTION_TICK, StoredVolume};

use super::{VolumeCopyService, claim_of, run_in_background};
use crate::error::LocalVolumeError;

const EARLIER_DATA_REASON: &str = ProblemKind::EarlierDataExists.reason();

type ErrorResponse = (StatusCode, String);

fn to_response(error: LocalVolumeError) -> ErrorResponse {
    (StatusCode::CONFLICT, format_error_chain(&error))
}

pub(super) async fn serve_hold(
    State(service): State<Arc<VolumeCopyService>>,
    Path(id): Path<String>,
) -> Result<(), ErrorResponse> {
    sys::run_blocking(move || service.volumes.hold_deleted_data(&id)).await.map_err(to_response)
}

pub(super) async fn serve_erasure(
    State(service): State<Arc<VolumeCopyService>>,
    Path(id): Path<String>,
) -> Result<(), ErrorResponse> {
    service.erase_on_request(id).await.map_err(to_response)
}

/// Returns `None` unless an earlier claim of the same name has left data.
fn describe_earlier_data(claim: &PersistentVolumeClaim, deleted: &[StoredVolume]) -> Option<ObjectFault> {
    let (namespace, name) = (claim.namespace()?, claim.name_any());
    let claim = format!("{namespace}/{name}");
    deleted.iter().find(|stored| stored.claim() == Some(&claim))?;
    let explanation = format!(
        "The claim {claim} was deleted and created again, so it lacks its earlier data. That data is kept for seven days \
         after the deletion, unless its disk gets full."
    );
    let remedy = Remedy::new()
        .run("Bring the earlier data back", RemedyCommand::new("kube-config volume undelete").arg(&claim))
        .run(
            "Only if you no longer need that data, erase it",
            RemedyCommand::new("kube-config volume erase").arg(&claim),
        );
    let fault = ObjectFault::new(ProblemKind::EarlierDataExists, "PersistentVolumeClaim", &namespace, &name);
    // The problem also ends when the data is erased, which must not be announced as a repair.
    let fault = fault.with_update_impact(UpdateImpact::Harmless).expiring_if(true);
    Some(fault.with_explanation(explanation).with_remedy(remedy))
}

impl VolumeCopyService {
    /// Erases data that was deleted, or whose volume the API does not have.
    async fn erase_on_request(&self, id: String) -> Result<(), LocalVolumeError> {
        let objects =
            ResourceApi::<PersistentVolume>::all(self.client.clone()).list(&Default::default()).await;
        let (objects, volumes) = (objects.map_err(LocalVolumeError::Api)?.items, self.volumes.clone());
        if objects.iter().filter_map(LocalVolume::parse).any(|volume| volume.former_volume() == Some(&id)) {
            return Err(LocalVolumeError::Moving);
        }
        sys::run_blocking(move || {
            let is_unused =
                |stored: &StoredVolume| stored.deletion().is_some() || stored.is_orphaned(&objects);
            let select = || {
                volumes
                    .directories
                    .list_stored_volumes()
                    .into_iter()
                    .find(|stored| stored.id() == id && is_unused(stored))
            };
            volumes.erase_data("requested", select)?.then_some(()).ok_or(LocalVolumeError::NotDeleted(id))
        })
        .await
    }

    pub(super) async fn expire_deleted_volumes(&self) {
        let warn =
            |error| tracing::warn!(error = format_error_chain(&error), "cannot expire deleted volumes");
        loop {
            let volumes = self.volumes.clone();
            run_in_background(move || volumes.erase_expired_data()).await.unwrap_or_else(warn);
            tokio::time::sleep(RETENTION_TICK).await;
            let volumes = self.volumes.clone();
            sys::run_blocking(move || volumes.count_retention_hour()).await.unwrap_or_else(warn);
        }
    }

    /// A volume with a higher epoch was moved, recovered, restored or undeleted, so its owner has chosen its data.
    pub(super) fn track_new_claim(&self, object: &PersistentVolume, volume: &LocalVolume) {
        let is_bound = object.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound");
        self.new_claims.send_if_modified(|claims| match is_bound && volume.placement.epoch == 0 {
            true => claims.insert(volume.name.clone(), claim_of(object)).is_none(),
            false => claims.remove(&volume.name).is_some(),
        });
    }

    /// The node with the deleted data reports it, because the node of the new claim does not know that data.
    pub(super) async fn report_earlier_data(&self, recorder: EventRecorder) {
        let (reporter, mut new_claims) =
            (self.faults.add_reporter(Duration::ZERO), self.new_claims.subscribe());
        let mut reported_volumes = BTreeSet::new();
        loop {
            let directories = self.volumes.directories.clone();
            let deleted = sys::run_blocking(move || directories.list_deleted_data()).await;
            let (earlier_volumes, mut faults) = (std::mem::take(&mut reported_volumes), Vec::new());
            for (volume, claim) in new_claims.borrow_and_update().iter() {
                // The watch can still show the deleted volume itself as bound.
                let is_deleted = deleted.iter().any(|stored| stored.volume == *volume);
                let Some(fault) = describe_earlier_data(claim, &deleted).filter(|_| !is_deleted) else {
                    continue;
                };
                if !earlier_volumes.contains(volume) {
                    let message = format!("{} {}", fault.explanation, fault.remedy());
                    recorder.record(ApiEvent::warning("kubelet", claim, EARLIER_DATA_REASON, message));
                }
                reported_volumes.insert(volume.clone());
                faults.push(fault);
            }
            reporter.set(faults);
            // The list has an entry for each volume that was deleted within a week.
            drop(deleted);
            tokio::select! {
                _ = new_claims.changed() => {}
                () = self.volumes.deleted.changed.notified() => {}
                // The user can also remove the files by hand.
                () = tokio::time::sleep(RETENTION_TICK) => {}
            }
        }
    }
}
