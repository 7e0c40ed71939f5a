//! Finds the room for an incoming copy, and deletes default copies when something else needs their room.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::ResourceApi;
use api_client::node::{has_failed_disk, is_node_ready};
use disk_space::{
    DiskSpaceError, ErasableData, FreeSpace, SpaceNeed, device_of, make_room_blocking, select_needed_data,
    usage_beyond,
};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use sys::{DiskUsage, format_error_chain, measure_disk_usage};
use volume_copy::{CopyOrigin, CopyStore};
use volume_rules::{LocalVolume, VolumeStorage, VolumeSurvey};

use super::VolumeCopyService;
use crate::directories::parse_volume_name;
use crate::error::{LocalVolumeError, file_error};
use crate::inventory::describe_copy;

/// A default copy is at most as large as its disk divided by this number.
const DEFAULT_COPY_DIVISOR: u64 = 3;
/// An eviction waits for the answers of the API and of the volume's node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A requested copy continues without enough bytes, because an unchanged copy needs none. The receiver reports a full disk.
pub(super) fn make_room_for_copy(store: &CopyStore, origin: &CopyOrigin) -> Result<(), LocalVolumeError> {
    let Some(disk) = store.path().ancestors().find(|path| path.is_dir()) else { return Ok(()) };
    let space = FreeSpace::read(disk).map_err(file_error(disk))?;
    if origin.is_optional && origin.source_bytes > space.capacity_bytes / DEFAULT_COPY_DIVISOR {
        return Err(LocalVolumeError::TooLargeForDefaultCopy);
    }
    // A default copy leaves as much spare space as it takes, so a copy that has yielded its space does not return at once.
    let double = |usage: DiskUsage| DiskUsage {
        bytes: usage.bytes.saturating_mul(2),
        inodes: usage.inodes.saturating_mul(2),
    };
    let source = DiskUsage { bytes: origin.source_bytes, inodes: origin.source_inodes };
    if space.has_room(double(source), if origin.is_optional { space.low } else { space.reserved }) {
        return Ok(());
    }
    // The copy of another directory stays until all files have been sent again.
    let is_reused =
        store.read_info().ok().flatten().is_none_or(|info| info.origin.directory_id == origin.directory_id);
    let missing = usage_beyond(
        source,
        if is_reused { measure_disk_usage(&[store.path()]) } else { DiskUsage::default() },
    );
    if origin.is_optional {
        return make_room_blocking(disk, SpaceNeed::Optional(double(missing)))
            .map_err(LocalVolumeError::NoSpareSpace);
    }
    match make_room_blocking(disk, SpaceNeed::Known(missing)) {
        // Small files would use up the inodes between two checks of the receiver.
        Err(error @ DiskSpaceError::FewInodes { needed: 1.., .. }) => return Err(error.into()),
        Err(error) => tracing::debug!(volume = origin.volume, %error, "cannot make room for copy"),
        Ok(()) => {}
    }
    Ok(())
}

impl VolumeCopyService {
    /// See [`disk_space::ReclaimableStorage::list_erasable_data`]. Does not block.
    pub async fn list_erasable_data(&self, disk: &Path) -> Vec<ErasableData> {
        let Some(device) = device_of(disk) else { return Vec::new() };
        let (mut data, volumes) = (self.list_dispensable_copies(device).await, self.volumes.clone());
        data.extend(sys::run_blocking(move || volumes.measure_deleted_volumes(device)).await);
        data
    }

    /// Does not block.
    pub async fn erase_to_make_room(
        self: &Arc<Self>,
        ErasableData { path, is_default_copy, .. }: ErasableData,
    ) {
        let (volumes, own_path) = (self.volumes.clone(), path.clone());
        let result = if is_default_copy {
            self.clone().delete_dispensable_copy(own_path).await
        } else {
            sys::run_blocking(move || volumes.erase_for_space(&own_path)).await
        };
        if let Err(error) = result {
            tracing::warn!(path = %path.display(), error = format_error_chain(&error), "cannot erase data");
        }
    }

    /// Returns `None` unless the volume's node is healthy, and has all data of the copy in `path` right now.
    async fn confirm_dispensable(&self, path: &Path) -> Option<(LocalVolume, VolumeSurvey)> {
        let ask = async {
            let (_, volume) = self.read_volume(parse_volume_name(path)?).await.ok()?;
            let owner = &volume.placement.node;
            let nodes = ResourceApi::<Node>::all(self.client.clone()).list(&Default::default()).await.ok()?;
            nodes
                .items
                .iter()
                .find(|node| node.name_any() == *owner && is_node_ready(node) && !has_failed_disk(node))?;
            let data = self.request_data_of_node(owner, &volume.name).await.ok()?;
            Some((volume, VolumeSurvey { data, silent_nodes: Vec::new() }))
        };
        let (volume, survey) = tokio::time::timeout(ANSWER_TIMEOUT, ask).await.ok()??;
        let path = path.to_owned();
        let copy = sys::run_blocking(move || describe_copy(path)).await;
        survey.is_copy_dispensable(&volume, &copy.details.history).then_some((volume, survey))
    }

    /// Deletes the default copies that end a shortage, or all of them if they are too small for that.
    pub(super) async fn yield_default_copies(self: &Arc<Self>, disk: &Path, shortage: DiskUsage) {
        let copies = self.list_dispensable_copies(device_of(disk).unwrap_or_default()).await;
        let needed = select_needed_data(copies.clone(), shortage);
        for copy in if needed.is_empty() && shortage != DiskUsage::default() { copies } else { needed } {
            self.erase_to_make_room(copy).await;
        }
    }

    async fn list_dispensable_copies(&self, device: u64) -> Vec<ErasableData> {
        let directories = self.volumes.directories.clone();
        let mut paths =
            sys::run_blocking(move || Vec::from_iter(directories.list_copies().map(|(_, path)| path))).await;
        paths.retain(|path| device_of(path) == Some(device));
        let measure = |path: PathBuf| async move {
            self.confirm_dispensable(&path).await?;
            let measure =
                move || ErasableData { usage: measure_disk_usage(&[&path]), path, is_default_copy: true };
            Some(sys::run_blocking(measure).await)
        };
        futures::future::join_all(paths.into_iter().map(measure)).await.into_iter().flatten().collect()
    }

    async fn delete_dispensable_copy(self: Arc<Self>, path: PathBuf) -> Result<(), LocalVolumeError> {
        let Some((volume, survey)) = self.confirm_dispensable(&path).await else { return Ok(()) };
        let delete = move |service: &Self, volume: &LocalVolume, directory: &Path| {
            let files = service.volumes.files(volume, directory);
            // The holder of the lock may be waiting for room itself.
            let Some(_transfer) = files.guards.transfer.try_lock() else { return Ok(()) };
            let _export = files.copy_store().try_lock()?;
            if survey.is_copy_dispensable(volume, &files.read_copy_history()?.unwrap_or_default()) {
                files.delete_own_copy()?;
                service.confirmed_copies.lock().remove(&volume.name);
                service.found_damage.send_replace(());
                tracing::warn!(
                    volume = volume.name,
                    claim = volume.claim,
                    "deleted default copy to make room"
                );
            }
            Ok(())
        };
        self.run_on_files(&volume, delete).await
    }
}
