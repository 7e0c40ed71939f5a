//! Keeps the data of deleted volumes, and erases it when its time is over, when space is needed, or on request.

use std::cmp::Reverse;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use api_client::{ApiClient, ResourceApi};
use disk_space::{ErasableData, SpaceNeed, one_file};
use k8s_openapi::api::core::v1::PersistentVolume;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, UpdateImpact, scale_problem_delay};
use sys::format_error_chain;
use volume_rules::{
    DeletedVolumeSpec, LocalVolume, Retention, StoredVolume, StoredVolumeKind, VolumeStorage,
};

use crate::error::{LocalVolumeError, file_error};
use crate::inventory::list_volume_entries;
use crate::retention_file::{ERASING_EXTENSION, RetentionFile, is_being_erased};
use crate::storage::{REPLACED_DIR, rename_durably};
use crate::volumes::LocalVolumes;

/// How long an early erasure is listed as a problem. The history keeps it.
const ERASURE_NOTICE_TIME: Duration = Duration::from_secs(24 * 3600);

fn retention_of(stored: &StoredVolume) -> Retention {
    stored.deletion().map(|deletion| deletion.retention).unwrap_or_default()
}

fn is_disk_full(error: &LocalVolumeError) -> bool {
    matches!(error, LocalVolumeError::File { source, .. } if source.kind() == std::io::ErrorKind::StorageFull)
}

/// A volume whose claim was deleted.
pub(crate) struct ReclaimedVolume {
    pub volume: LocalVolume,
    pub spec: Option<DeletedVolumeSpec>,
}

impl LocalVolumes {
    /// Sets the function that tells whether the cluster keeps deleted volumes. Until then, they are kept.
    pub fn follow_cluster_setting(&self, keeps_deleted_volumes: impl Fn() -> bool + Send + Sync + 'static) {
        self.deleted.is_enabled.get_or_init(|| Box::new(keeps_deleted_volumes));
    }

    pub(crate) fn describe_reclaimed(
        &self,
        name: &str,
        object: Option<&PersistentVolume>,
    ) -> ReclaimedVolume {
        let mut volume = object.and_then(LocalVolume::parse).unwrap_or_else(|| LocalVolume::from_name(name));
        volume.is_erased_with_claim |= self.deleted.is_enabled.get().is_some_and(|is_enabled| !is_enabled());
        ReclaimedVolume { volume, spec: object.and_then(DeletedVolumeSpec::parse) }
    }

    /// Answers the leader's request to delete a volume's directory. Does not block.
    pub async fn reclaim_volume(&self, client: &ApiClient, name: &str) -> Result<(), LocalVolumeError> {
        let object = ResourceApi::<PersistentVolume>::all(client.clone()).get_opt(name).await;
        let object = object.map_err(LocalVolumeError::Api)?;
        let (volumes, reclaimed) = (self.clone(), self.describe_reclaimed(name, object.as_ref()));
        sys::run_blocking(move || volumes.reclaim_directory(&reclaimed)).await
    }

    pub(crate) fn reclaim_directory(&self, reclaimed: &ReclaimedVolume) -> Result<(), LocalVolumeError> {
        let volume = &reclaimed.volume;
        if volume.is_erased_with_claim {
            return self.directories.delete_volume(&volume.name);
        }
        let path = self.directories.find_directory(&volume.name)?;
        let retain = || {
            self.with_keeper(volume, &path, |keeper| match keeper.retain_directory() {
                Err(LocalVolumeError::RecordDamaged { .. }) => keeper.storage.retain_directory(),
                result => result,
            })
        };
        match retain() {
            // Even a rename can need a block. If nothing else frees that block, the volume has to make the room itself.
            Err(error) if is_disk_full(&error) => {
                let room = disk_space::make_room_blocking(
                    path.parent().unwrap_or(&path),
                    SpaceNeed::Known(one_file(1)),
                );
                match retain() {
                    Err(error) if is_disk_full(&error) && room.is_err() => {
                        tracing::warn!(
                            volume = volume.name,
                            claim = volume.claim,
                            "erasing volume on full disk"
                        );
                        self.directories.delete_volume(&volume.name)?;
                        self.report_early_erasure(&volume.claim, &volume.name, "data");
                    }
                    result => result?,
                }
            }
            result => result?,
        }
        self.record_deletion(reclaimed);
        Ok(())
    }

    /// The caller holds the volume's transfer lock.
    pub(crate) fn reclaim_copy(&self, reclaimed: &ReclaimedVolume) -> Result<(), LocalVolumeError> {
        let (volume, path) = (&reclaimed.volume, self.directories.find_directory(&reclaimed.volume.name)?);
        if !volume.is_erased_with_claim {
            self.with_keeper(volume, &path, |keeper| keeper.retain_copy())?;
            self.record_deletion(reclaimed);
        }
        self.files(volume, &path).delete_own_copy()?;
        self.directories.forget_unused_claim(&volume.name)
    }

    /// A failure does not fail the deletion, because users delete claims when the disk is full.
    fn record_deletion(&self, ReclaimedVolume { volume, spec }: &ReclaimedVolume) {
        let _lock = self.deleted.lock.lock();
        if self.directories.list_deleted_data().iter().all(|stored| stored.volume != volume.name) {
            return;
        }
        let add_spec = |file: &mut RetentionFile| {
            file.specs.extend(spec.clone().map(|spec| (volume.name.clone(), spec)))
        };
        let result = self.directories.record_claim(volume).map_err(file_error(&self.directories.state_dir));
        if let Err(error) = result.and_then(|()| RetentionFile::update(&self.directories, add_spec)) {
            tracing::warn!(
                volume = volume.name,
                error = format_error_chain(&error),
                "cannot record deleted volume"
            );
        }
        self.deleted.changed.notify_one();
    }

    /// Returns the deleted data that may be erased to make room, the oldest first.
    fn list_unheld_data(&self) -> Vec<StoredVolume> {
        let mut data = self.directories.list_deleted_data();
        data.retain(|stored| !retention_of(stored).is_held());
        data.sort_by_key(|stored| {
            Reverse(
                stored.deletion().map(|deletion| (deletion.retention.counted_hours, deletion.age_seconds)),
            )
        });
        data
    }

    /// `device` is an `st_dev`.
    pub(crate) fn measure_deleted_volumes(&self, device: u64) -> Vec<ErasableData> {
        let mut sizes = self.deleted.sizes.lock();
        sizes.retain(|path, _| path.exists());
        let paths = self.list_unheld_data().into_iter().map(|stored| stored.path);
        let paths =
            paths.filter(|path| path.symlink_metadata().is_ok_and(|metadata| metadata.dev() == device));
        let measure = |path: std::path::PathBuf| {
            let usage = *sizes.entry(path.clone()).or_insert_with(|| sys::measure_disk_usage(&[&path]));
            ErasableData { path, usage, is_default_copy: false }
        };
        paths.map(measure).collect()
    }

    /// Returns after the space is free. Does nothing if the data is gone or held.
    pub(crate) fn erase_for_space(&self, path: &Path) -> Result<(), LocalVolumeError> {
        let mut selected = None;
        self.erase_data("space is needed", || {
            selected = self.list_unheld_data().into_iter().find(|stored| stored.path == path);
            selected.clone()
        })?;
        if let Some(stored) = selected {
            let kind = if stored.is_original_directory() { "data" } else { "copy" };
            self.report_early_erasure(stored.claim().unwrap_or(&stored.volume), &stored.id(), kind);
        }
        Ok(())
    }

    /// `id` tells two erasures of one claim apart.
    fn report_early_erasure(&self, claim: &str, id: &str, kind: &str) {
        let (node, (namespace, name)) = (self.node_name(), claim.split_once('/').unwrap_or(("", claim)));
        let remedy = Remedy::new()
            .inspect("See whether another node still has the data", "kube-config volume ls")
            .advise(format!("Free some space on {node}, so that other deleted volumes stay"));
        let fault = ObjectFault::new(ProblemKind::VolumeErased, "PersistentVolumeClaim", namespace, name)
            .with_explanation(format!(
                "{node} has erased its {kind} of the deleted volume {claim} before the end of the seven days, because \
                 its disk was full."
            ))
            .with_remedy(remedy)
            .with_detail(id)
            .with_update_impact(UpdateImpact::Harmless)
            .expiring_if(true);
        self.deleted.early_erasures.lock().push((Instant::now(), fault));
    }

    pub(crate) fn list_early_erasures(&self) -> Vec<ObjectFault> {
        let mut erasures = self.deleted.early_erasures.lock();
        erasures.retain(|(time, _)| time.elapsed() < scale_problem_delay(ERASURE_NOTICE_TIME));
        erasures.iter().map(|(_, fault)| fault.clone()).collect()
    }

    /// Returns `false` if `select` finds nothing. No hold can begin between the selection and the erasure.
    pub(crate) fn erase_data(
        &self,
        reason: &str,
        select: impl FnOnce() -> Option<StoredVolume>,
    ) -> Result<bool, LocalVolumeError> {
        let lock = self.deleted.lock.lock();
        let Some(stored) = select() else { return Ok(false) };
        let depth = if matches!(stored.kind, StoredVolumeKind::Directory { .. }) { 1 } else { 2 };
        let parent = stored.path.ancestors().nth(depth).unwrap_or(&stored.path);
        // After a power cut, the remaining files must not be offered as the volume.
        let name = format!("{}.{:x}.{ERASING_EXTENSION}", stored.volume, rand::random::<u32>());
        let path = parent.join(REPLACED_DIR).join(name);
        self.directories.detach_directory(&stored.path)?;
        rename_durably(&stored.path, &path)?;
        drop(lock);
        self.deleted.changed.notify_one();
        remove_entry(&path)?;
        tracing::warn!(volume = stored.volume, claim = stored.claim(), reason, "erased deleted volume");
        self.directories.forget_unused_claim(&stored.volume).map(|()| true)
    }

    /// See [`Retention::hold`].
    pub(crate) fn hold_deleted_data(&self, id: &str) -> Result<(), LocalVolumeError> {
        let _lock = self.deleted.lock.lock();
        if self.directories.list_deleted_data().iter().all(|stored| stored.id() != id) {
            return Err(LocalVolumeError::NotDeleted(id.to_owned()));
        }
        RetentionFile::update(&self.directories, |file| {
            file.retentions.entry(id.to_owned()).or_default().hold()
        })
    }

    pub(crate) fn count_retention_hour(&self) -> Result<(), LocalVolumeError> {
        let _lock = self.deleted.lock.lock();
        let data = self.directories.list_deleted_data();
        RetentionFile::update(&self.directories, |file| {
            file.specs.retain(|volume, _| data.iter().any(|stored| stored.volume == *volume));
            file.retentions = data.iter().map(|stored| (stored.id(), retention_of(stored))).collect();
            file.retentions.values_mut().for_each(Retention::count_hour);
        })
    }

    /// Also finishes the erasures that were interrupted. Data on a failing disk does not keep the other data.
    pub(crate) fn erase_expired_data(&self) -> Result<(), LocalVolumeError> {
        let mut result = Ok(());
        for parent in self.directories.list_parent_directories() {
            for (_, path) in
                list_volume_entries(&parent.join(REPLACED_DIR)).filter(|(_, path)| is_being_erased(path))
            {
                result = result.and(remove_entry(&path));
            }
        }
        let list_expired = || {
            self.directories
                .list_deleted_data()
                .into_iter()
                .filter(|stored| retention_of(stored).is_expired())
        };
        for expired in list_expired() {
            let select = || list_expired().find(|stored| stored.path == expired.path);
            result = result.and(self.erase_data("expired", select).map(drop));
        }
        result
    }
}

/// The list of the files that a recovery has lost is the only entry that is no directory.
fn remove_entry(path: &Path) -> Result<(), LocalVolumeError> {
    if path.is_file() { std::fs::remove_file(path) } else { sys::remove_tree(path) }.map_err(file_error(path))
}
