//! Does this node's part of a step of a move or a recovery.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_socket::ByteActivity;
use axum::Json;
use axum::extract::{self, State};
use volume_copy::{CopyChannel, CopyError, send_comparison};
use volume_rules::{LocalVolume, StepReport, TransferProgress, TransferStep, VolumeTransfer};

use super::connections::CopyPurpose;
use super::running_tasks::{TaskIdentity, TaskSlot};
use super::{VolumeCopyService, run_in_background};
use crate::error::{LocalVolumeError, file_error};
use crate::storage::{origin_of_copy, quote_paths, summarize_names};
use crate::usage::measure_directory;

/// The kubelet removes the files of a pod shortly after the API has lost it, or after a grace period if it was deleted by
/// force.
const POD_END_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) async fn serve_transfer_step(
    State(service): State<Arc<VolumeCopyService>>,
    extract::Path(name): extract::Path<String>,
    Json(request): Json<VolumeTransfer>,
) -> Json<TransferProgress> {
    let identity = TaskIdentity { id: request.id.clone(), step: Some(request.step) };
    let slot = TaskSlot::Transfer(name.clone());
    Json(service.poll_task(slot, identity, service.clone().run_step(name, request)).await)
}

impl VolumeCopyService {
    async fn run_step(
        self: Arc<Self>,
        name: String,
        request: VolumeTransfer,
    ) -> Result<StepReport, LocalVolumeError> {
        let (object, volume) = self.read_volume(&name).await?;
        let transfer =
            volume.transfer.as_ref().filter(|own| (&own.id, own.step) == (&request.id, request.step));
        let (transfer, part) = transfer.zip(volume.transferred()).ok_or(LocalVolumeError::NotAssigned)?;
        let (own_name, new_node) = (self.volumes.node_name(), transfer.node.as_str());
        let (is_old_node, is_new_node) = (part.from.node == own_name, new_node == own_name);
        match transfer.step {
            TransferStep::Check if is_new_node => self.run_on_files(&volume, Self::measure_space).await,
            TransferStep::Check if is_old_node => self.run_on_files(&volume, Self::measure_volume).await,
            TransferStep::Copy if is_old_node => {
                self.volumes.guards(&name).begin_move(&transfer.id);
                for purpose in [CopyPurpose::Move, CopyPurpose::Repair] {
                    match self.send_volume(&volume, new_node, purpose).await {
                        // Too many changes for a pause do not fail the move, because the next step copies after the pods have
                        // stopped.
                        Ok(_) | Err(LocalVolumeError::Copy(CopyError::TooManyChanges)) => {}
                        Err(error) => return Err(error),
                    }
                }
                Ok(StepReport::default())
            }
            TransferStep::Copy if is_new_node => {
                self.volumes.guards(&name).begin_move(&transfer.id);
                run_in_background(move || self.prebuild_volume(&volume)).await
            }
            TransferStep::Stop | TransferStep::Recover if is_new_node => {
                self.run_on_files(&volume, Self::prepare_volume).await
            }
            TransferStep::Stop if is_old_node => {
                let revision = api_client::resource_version_number(&object);
                self.volumes.guards(&name).stopped_at_revision.fetch_max(revision, Ordering::SeqCst);
                self.wait_until_unused(&volume).await?;
                let history = self.send_volume(&volume, new_node, CopyPurpose::Handover).await?;
                Ok(StepReport { history: Some(history), ..StepReport::default() })
            }
            TransferStep::Activate if is_new_node => {
                if volume.former_volume().is_some() {
                    self.wait_until_unused(&volume).await?;
                }
                self.run_on_files(&volume, Self::activate_volume).await
            }
            TransferStep::Release if is_old_node && !is_new_node => {
                let (service, own_volume) = (self.clone(), volume.clone());
                self.run_with_channel(new_node, move |channel| service.release_volume(&own_volume, channel))
                    .await
            }
            _ => Err(LocalVolumeError::NotAssigned),
        }
    }

    pub(super) async fn wait_until_unused(
        self: &Arc<Self>,
        volume: &LocalVolume,
    ) -> Result<(), LocalVolumeError> {
        let deadline = tokio::time::Instant::now() + POD_END_TIMEOUT;
        let check = |service: &Self, _: &LocalVolume, path: &Path| {
            let is_used = service.volumes.directories.pods_using(path).next().is_some();
            if is_used { Err(LocalVolumeError::InUse(path.to_owned())) } else { Ok(()) }
        };
        loop {
            match self.run_on_files(volume, check).await {
                Err(LocalVolumeError::InUse(_)) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                result => return result,
            }
        }
    }

    fn measure_volume(&self, volume: &LocalVolume, path: &Path) -> Result<StepReport, LocalVolumeError> {
        self.volumes.directories.check_directory(path)?;
        self.volumes.with_keeper(volume, path, |keeper| keeper.check_use(volume.placement.epoch))?;
        let used_bytes = measure_directory(path).map_err(file_error(path))?.bytes.used;
        Ok(StepReport { used_bytes, ..StepReport::default() })
    }

    fn measure_space(&self, volume: &LocalVolume, path: &Path) -> Result<StepReport, LocalVolumeError> {
        let (disk, store) =
            (self.check_copy_location(volume, path)?, self.volumes.files(volume, path).copy_store());
        Ok(StepReport {
            used_bytes: measure_directory(store.path()).map_or(0, |usage| usage.bytes.used),
            available_bytes: disk_space::measure_obtainable_bytes(&disk).map_err(file_error(&disk))?,
            disk: disk.metadata().map_err(file_error(&disk))?.dev(),
            ..StepReport::default()
        })
    }

    fn prebuild_volume(&self, volume: &LocalVolume) -> Result<StepReport, LocalVolumeError> {
        let path = self.directory_of(volume)?;
        let files = self.volumes.files(volume, &path);
        let _lock = files.guards.transfer.lock();
        files.prebuild_directory();
        Ok(StepReport::default())
    }

    fn prepare_volume(&self, volume: &LocalVolume, path: &Path) -> Result<StepReport, LocalVolumeError> {
        let guards = self.volumes.guards(&volume.name);
        let _lock = guards.transfer.lock();
        let (history, damage) = self.volumes.with_keeper(volume, path, |keeper| keeper.prepare(volume))?;
        Ok(StepReport { history, damage, ..StepReport::default() })
    }

    fn activate_volume(&self, volume: &LocalVolume, path: &Path) -> Result<StepReport, LocalVolumeError> {
        let guards = self.volumes.guards(&volume.name);
        let _lock = guards.transfer.lock();
        self.volumes.with_keeper(volume, path, |keeper| keeper.activate(volume))?;
        self.confirmed_copies.lock().remove(&volume.name);
        self.volumes.deleted.changed.notify_one();
        tracing::info!(volume = volume.name, "took over volume");
        Ok(StepReport::default())
    }

    fn release_volume(
        &self,
        volume: &LocalVolume,
        mut channel: CopyChannel,
    ) -> Result<StepReport, LocalVolumeError> {
        let path = self.directory_of(volume)?;
        let Some(history) = self.volumes.with_keeper(volume, &path, |keeper| keeper.find_moved_history())?
        else {
            return Ok(StepReport::default());
        };
        let (files, mut origin) =
            (self.volumes.files(volume, &path), origin_of_copy(&volume.name, &history, true));
        origin.source_bytes = measure_directory(&path).map_or(0, |usage| usage.bytes.used);
        self.measure_channel(&mut channel, volume, ByteActivity::Comparing);
        let differences = send_comparison(&path, origin, channel, &files.sent_versions_path())?;
        if !differences.is_empty() {
            let damage = format!(
                "these files are not as on {}, which keeps them in {}: {}",
                self.volumes.node_name(),
                path.display(),
                summarize_names(&quote_paths(&differences))
            );
            return Ok(StepReport { damage: Some(damage), ..StepReport::default() });
        }
        self.volumes.with_keeper(volume, &path, |keeper| keeper.release(&history))?;
        files.discard_sent_versions()?;
        tracing::info!(volume = volume.name, node = volume.placement.node, "deleted moved volume");
        Ok(StepReport::default())
    }
}
