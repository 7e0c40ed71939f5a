//! Stages a volume on the node, and publishes it for a pod.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use api_client::ResourceApi;
use futures::FutureExt;
use futures::future::BoxFuture;
use k8s_openapi::api::storage::v1::CSIDriver;
use kube_core::ResourceExt;
use resources::rules::storage::CsiVolumeId;
use tokio::sync::OwnedMutexGuard;

use crate::drivers::driver::{CsiDriver, find_driver};
use crate::error::{CsiError, api_error};
use crate::manager::CsiManager;
use crate::messages::{NodeCapability, NodePublishVolumeRequest, NodeStageVolumeRequest, StringMap};
use crate::mounts::record::MountRecord;
use crate::mounts::table::MountProgress;
use crate::volume_spec::PodVolume;

#[derive(Debug)]
pub struct PublishedVolume {
    /// A directory, or the device of a block volume.
    pub path: PathBuf,
    /// False if an earlier call had published the volume.
    pub is_new: bool,
    /// Whether the caller has to apply the pod's `fsGroup`, if it has one.
    pub needs_fs_group: bool,
}

/// A volume with what its calls depend on.
pub(super) struct ResolvedVolume<'a> {
    pub(super) volume: &'a PodVolume<'a>,
    pub(super) driver: Arc<CsiDriver>,
    pub(super) object: Option<CSIDriver>,
    pub(super) record: MountRecord,
}

impl CsiManager {
    /// Mounts a volume for a pod. Even if it fails, [`CsiManager::unmount_pod_volumes`] must be called later.
    pub async fn mount_volume(&self, volume: &PodVolume<'_>) -> Result<PublishedVolume, CsiError> {
        let resolved = self.resolve_volume(volume).await?;
        let (id, record) = (volume.id(), &resolved.record);
        if self.table.borrow().is_directory_taken(record) {
            return Err(CsiError::TargetInUse(record.directory(&self.root)));
        }
        self.change_table(|table| {
            let entry = table.0.entry(id.clone()).or_default();
            entry.pods.insert(volume.pod.uid().unwrap_or_default());
            entry.needs_attachment |= record.attachment.is_some();
        });
        let is_new = self.mount_progress(record) != Some(MountProgress::Mounted);
        if is_new {
            let publish_context = self.read_publish_context(record).await?;
            let _lock = self.lock_volume(&id).await;
            if self.has_stopped_mounting.load(Ordering::Relaxed) {
                return Err(CsiError::NodeShutdown);
            }
            self.stage_volume(&resolved, &publish_context).await?;
            self.publish_volume(&resolved, publish_context).await?;
        }
        let needs_fs_group = volume.needs_fs_group(&resolved.driver, resolved.object.as_ref());
        Ok(PublishedVolume { path: record.target(&self.root), is_new, needs_fs_group })
    }

    pub(super) async fn resolve_volume<'a>(
        &self,
        volume: &'a PodVolume<'a>,
    ) -> Result<ResolvedVolume<'a>, CsiError> {
        let driver = find_driver(&self.drivers, &volume.source.driver)?;
        let object = ResourceApi::<CSIDriver>::all(self.client.clone()).get_opt(&driver.name).await;
        let object = object.map_err(api_error("read the CSIDriver"))?;
        volume.check_lifecycle_mode(object.as_ref())?;
        let mut record = volume.to_record(object.as_ref(), &self.node_name);
        // Two volumes of a pod can be the same one for the driver, and then share their mount.
        if let Some(mount) = self.table.borrow().find_mount(&volume.id(), record.pod_uid()) {
            record = MountRecord { attachment: record.attachment, ..mount.record.clone() };
        }
        Ok(ResolvedVolume { volume, driver, object, record })
    }

    pub(super) async fn read_publish_context(&self, record: &MountRecord) -> Result<StringMap, CsiError> {
        match &record.attachment {
            Some(name) => self.wait_for_attachment(&record.volume_id(), name).await,
            None => Ok(StringMap::new()),
        }
    }

    /// Waits for other calls that change the volume. Returns `None` if the node no longer uses it.
    pub(super) async fn lock_volume(&self, id: &CsiVolumeId) -> Option<OwnedMutexGuard<()>> {
        loop {
            let current_lock = || Some(self.table.borrow().0.get(id)?.lock.clone());
            let lock = current_lock()?;
            let guard = lock.clone().lock_owned().await;
            // During the wait, the volume's entry may have been removed and created again with another lock.
            if Arc::ptr_eq(&lock, &current_lock()?) {
                return Some(guard);
            }
        }
    }

    pub(super) fn mount_progress(&self, record: &MountRecord) -> Option<MountProgress> {
        Some(self.table.borrow().find_mount(&record.volume_id(), record.pod_uid())?.progress)
    }

    /// Returns the path at which a volume is staged, or an empty text.
    pub(super) fn staging_path(&self, id: &CsiVolumeId) -> String {
        self.table
            .borrow()
            .find_mount(id, None)
            .map(|mount| self.target_path(&mount.record))
            .unwrap_or_default()
    }

    pub(super) fn target_path(&self, record: &MountRecord) -> String {
        record.target(&self.root).to_string_lossy().into_owned()
    }

    async fn stage_volume(
        &self,
        resolved: &ResolvedVolume<'_>,
        publish_context: &StringMap,
    ) -> Result<(), CsiError> {
        let ResolvedVolume { volume, driver, .. } = resolved;
        let old_record = self.table.borrow().find_mount(&volume.id(), None).map(|mount| mount.record.clone());
        let record = old_record.unwrap_or_else(|| MountRecord { pod: None, ..resolved.record.clone() });
        if volume.is_inline()
            || !driver.has_capability(NodeCapability::StageUnstageVolume)
            || self.mount_progress(&record) == Some(MountProgress::Mounted)
        {
            return Ok(());
        }
        let request = NodeStageVolumeRequest {
            volume_id: record.volume_handle.clone(),
            publish_context: publish_context.clone(),
            staging_target_path: self.target_path(&record),
            volume_capability: Some(volume.capability(driver)),
            secrets: self.read_secrets(volume.source.node_stage_secret_ref.as_ref()).await?,
            volume_context: volume.source.volume_attributes.clone().unwrap_or_default(),
        };
        self.call_with_record(&record, driver.call("/csi.v1.Node/NodeStageVolume", &request).boxed()).await
    }

    pub(super) async fn publish_volume(
        &self,
        resolved: &ResolvedVolume<'_>,
        publish_context: StringMap,
    ) -> Result<(), CsiError> {
        let ResolvedVolume { volume, driver, object, record } = resolved;
        let mut request = NodePublishVolumeRequest {
            volume_id: record.volume_handle.clone(),
            publish_context,
            staging_target_path: self.staging_path(&volume.id()),
            target_path: self.target_path(record),
            volume_capability: Some(volume.capability(driver)),
            readonly: volume.is_read_only,
            secrets: self.read_secrets(volume.source.node_publish_secret_ref.as_ref()).await?,
            volume_context: volume.publish_attributes(object.as_ref()),
        };
        if let Some(object) = object {
            self.add_tokens(&mut request, volume.pod, object).await?;
        }
        self.call_with_record(record, driver.call("/csi.v1.Node/NodePublishVolume", &request).boxed()).await
    }

    /// Saves the record of a mount, and then makes the call that mounts it.
    async fn call_with_record(
        &self,
        record: &MountRecord,
        call: BoxFuture<'_, Result<(), CsiError>>,
    ) -> Result<(), CsiError> {
        let progress = self.mount_progress(record).unwrap_or(MountProgress::Requested);
        let (root, own_record) = (self.root.clone(), record.clone());
        sys::run_blocking(move || own_record.save(&root)).await?;
        self.change_table(|table| table.set_mount(record.clone(), progress));
        let result = call.await;
        match &result {
            Ok(()) => self.change_table(|table| table.set_mount(record.clone(), MountProgress::Mounted)),
            // A driver that does not know the volume would also refuse to unmount it, and its pod could never end.
            Err(error) if error.is_final() && progress == MountProgress::Requested => {
                // If the driver has left something, the record stays for the unmount.
                let _ = self.remove_record(record).await;
            }
            Err(_) => {}
        }
        result
    }

    pub(super) async fn remove_record(&self, record: &MountRecord) -> Result<(), CsiError> {
        let (root, own_record) = (self.root.clone(), record.clone());
        sys::run_blocking(move || own_record.remove(&root)).await?;
        self.change_table(|table| table.remove_mount(record));
        Ok(())
    }
}
