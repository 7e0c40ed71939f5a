//! Gives pods the directories of local volumes.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use sys::DiskUsageCache;
use volume_rules::LocalVolume;

use crate::directories::{VolumeDirectories, VolumeHistory};
use crate::error::LocalVolumeError;
use crate::guards::VolumeGuards;
use crate::usage::{DirectoryUsage, measure_directory};
use crate::{handover, quota};

/// The local volumes of this node. Methods block unless they say otherwise.
#[derive(Clone, Debug)]
pub struct LocalVolumes {
    pub directories: VolumeDirectories,
    guards: Arc<Mutex<HashMap<String, Arc<VolumeGuards>>>>,
    usage: DiskUsageCache<PathBuf, Option<DirectoryUsage>>,
}

impl LocalVolumes {
    pub fn new(state_dir: &Path) -> Self {
        Self {
            directories: VolumeDirectories::new(state_dir),
            guards: Arc::default(),
            usage: DiskUsageCache::default(),
        }
    }

    pub(crate) fn guards(&self, name: &str) -> Arc<VolumeGuards> {
        self.guards.lock().entry(name.to_owned()).or_default().clone()
    }

    pub(crate) fn forget_volume(&self, name: &str) {
        self.guards.lock().remove(name);
    }

    /// Returns the directory on this node for the `path` of a PersistentVolume. Uses only the data directory.
    pub fn resolve_path(&self, volume: &PersistentVolume, path: &str) -> Result<PathBuf, LocalVolumeError> {
        let name = LocalVolume::parse(volume).map(|volume| volume.name);
        self.directories.resolve_path(Path::new(path), name.as_deref())
    }

    /// Makes the directory ready for a pod. The caller then links it into the pod's directory, and calls
    /// [`Self::check_not_moving`].
    pub fn prepare_mount(
        &self,
        object: &PersistentVolume,
        path: &Path,
        history: VolumeHistory,
    ) -> Result<(), LocalVolumeError> {
        self.check_not_moving(object)?;
        let Some(volume) = LocalVolume::parse(object) else {
            return self.directories.prepare_directory(path, history);
        };
        let has_moved = volume.placement.epoch > 0;
        self.activate(&volume, path)?;
        self.directories.prepare_directory(path, if has_moved { VolumeHistory::Used } else { history })?;
        volume.size_limit.map_or(Ok(()), |bytes| quota::limit_directory(path, bytes))
    }

    pub(crate) fn activate(&self, volume: &LocalVolume, path: &Path) -> Result<(), LocalVolumeError> {
        handover::activate(&self.directories, &self.guards(&volume.name), volume, path)
    }

    /// A move marks the volume and then looks for links, and a mount does it in the opposite order. So one of them
    /// notices the other, even if the mount has read the volume before the move began. Does not block.
    pub fn check_not_moving(&self, object: &PersistentVolume) -> Result<(), LocalVolumeError> {
        let is_moving = LocalVolume::parse(object).is_some_and(|volume| {
            volume.is_stopped()
                || api_client::resource_version_number(object)
                    < self.guards(&volume.name).stopped_at_revision.load(Ordering::SeqCst)
        });
        if is_moving { Err(LocalVolumeError::Moving) } else { Ok(()) }
    }

    /// Prepares a directory that a pod has used before, while the API is unavailable.
    pub fn resume_mount(&self, path: &Path) -> Result<(), LocalVolumeError> {
        self.directories.check_directory(path)?;
        quota::resume_limit(path)
    }

    /// Returns the last known usage of a provisioned volume, and has it measured in the background if that is due.
    pub fn recent_usage(&self, path: &Path) -> Option<DirectoryUsage> {
        let is_provisioned =
            self.directories.is_in_default_location(path) || self.directories.is_provisioned(path).ok()?;
        if !is_provisioned {
            return None;
        }
        self.usage.get_and_refresh(path.to_owned(), |path| measure_directory(path).ok())?
    }
}
