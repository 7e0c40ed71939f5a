//! Does this node's part of a step of a move or a recovery. The leader repeats its request until that has ended.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use volume_copy::CopyError;
use volume_rules::{LocalVolume, TransferProgress, TransferStep, VolumeTransfer};

use super::{VolumeCopyService, spawn_task};
use crate::error::LocalVolumeError;

/// How long a request waits for the end of the step.
const RESPONSE_DELAY: Duration = Duration::from_secs(1);
/// The kubelet removes the files of a pod shortly after the API has lost it, or after a grace period if it was deleted by
/// force.
const POD_END_TIMEOUT: Duration = Duration::from_secs(120);
/// The leader repeats an activation without end, and each attempt writes to the card.
const FAILED_ACTIVATION_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) struct RunningStep {
    transfer: VolumeTransfer,
    progress: watch::Receiver<TransferProgress>,
    task: AbortOnDropHandle<()>,
}

pub(super) async fn serve_transfer_step(
    State(service): State<Arc<VolumeCopyService>>,
    Path(name): Path<String>,
    Json(transfer): Json<VolumeTransfer>,
) -> Json<TransferProgress> {
    let mut receiver = service.start_step(&name, &transfer);
    let _ = tokio::time::timeout(
        RESPONSE_DELAY,
        receiver.wait_for(|progress| *progress != TransferProgress::Running),
    )
    .await;
    let progress = receiver.borrow().clone();
    if matches!(progress, TransferProgress::Failed(_)) {
        // Another request tries again.
        let is_delayed =
            |step: &RunningStep| transfer.step == TransferStep::Activate && !step.task.is_finished();
        service.running_steps.lock().retain(|_, step| step.transfer != transfer || is_delayed(step));
    }
    Json(progress)
}

impl VolumeCopyService {
    fn start_step(
        self: &Arc<Self>,
        name: &str,
        transfer: &VolumeTransfer,
    ) -> watch::Receiver<TransferProgress> {
        let mut steps = self.running_steps.lock();
        if let Some(step) = steps.get(name).filter(|step| step.transfer == *transfer) {
            return step.progress.clone();
        }
        let (sender, progress) = watch::channel(TransferProgress::Running);
        let (service, volume, own_transfer) = (self.clone(), name.to_owned(), transfer.clone());
        let task = spawn_task(async move {
            sender.send_replace(match service.run_step(&volume, &own_transfer).await {
                Ok(()) => TransferProgress::Done,
                Err(error) => TransferProgress::Failed(sys::format_error_chain(&error)),
            });
            if matches!(*sender.borrow(), TransferProgress::Done) {
                return;
            }
            tokio::time::sleep(FAILED_ACTIVATION_DELAY).await;
        });
        steps.insert(
            name.to_owned(),
            RunningStep { transfer: transfer.clone(), progress: progress.clone(), task },
        );
        progress
    }

    async fn run_step(
        self: &Arc<Self>,
        name: &str,
        transfer: &VolumeTransfer,
    ) -> Result<(), LocalVolumeError> {
        let (object, volume) = self.read_volume(name).await?;
        let is_own_volume = volume.placement.node == self.node_name;
        let is_old_node = transfer.moved_from.as_ref().is_some_and(|old| old.node == self.node_name);
        if volume.transfer.as_ref() != Some(transfer) {
            return Err(LocalVolumeError::NotAssigned);
        }
        let (service, own_volume) = (self.clone(), volume.clone());
        match transfer.step {
            TransferStep::Copy if is_own_volume => match self.send_volume(&volume, &transfer.node).await {
                // The next step needs no pause.
                Err(LocalVolumeError::Copy(CopyError::TooManyChanges)) => Ok(()),
                result => result,
            },
            TransferStep::Stop if is_own_volume => {
                self.volumes
                    .guards(name)
                    .stopped_at_revision
                    .fetch_max(api_client::resource_version_number(&object), Ordering::SeqCst);
                self.wait_until_unused(&volume).await?;
                self.send_volume(&volume, &transfer.node).await
            }
            TransferStep::Activate if is_own_volume => {
                sys::run_blocking(move || service.activate_volume(&own_volume)).await
            }
            TransferStep::Release if is_old_node && !is_own_volume => {
                sys::run_blocking(move || service.release_volume(&own_volume)).await
            }
            _ => Err(LocalVolumeError::NotAssigned),
        }
    }

    async fn wait_until_unused(self: &Arc<Self>, volume: &LocalVolume) -> Result<(), LocalVolumeError> {
        let deadline = tokio::time::Instant::now() + POD_END_TIMEOUT;
        loop {
            let (service, volume) = (self.clone(), volume.clone());
            let check = move || {
                let path = service.directory_of(&volume)?;
                let is_used = service.volumes.directories.pods_using(&path).next().is_some();
                if is_used { Err(LocalVolumeError::InUse(path)) } else { Ok(()) }
            };
            match sys::run_blocking(check).await {
                Err(LocalVolumeError::InUse(_)) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }

    /// The old node keeps its directory until this has succeeded.
    fn activate_volume(&self, volume: &LocalVolume) -> Result<(), LocalVolumeError> {
        let path = self.directory_of(volume)?;
        self.volumes.activate(volume, &path)?;
        self.volumes.directories.check_directory(&path)?;
        tracing::info!(volume = volume.name, "took over volume");
        Ok(())
    }

    fn release_volume(&self, volume: &LocalVolume) -> Result<(), LocalVolumeError> {
        let guards = self.volumes.guards(&volume.name);
        let _lock = guards.transfer.lock();
        self.volumes.directories.delete_directory(&self.directory_of(volume)?)?;
        tracing::info!(volume = volume.name, node = volume.placement.node, "deleted moved volume");
        Ok(())
    }
}
