//! Gives pods the directories of local volumes.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use sys::DiskUsageCache;
use tokio::sync::watch;
use volume_rules::{LocalVolume, VolumeKeeper, VolumePriorUse, VolumeRefusal};

use crate::directories::{VolumeDirectories, parse_volume_name};
use crate::error::LocalVolumeError;
use crate::guards::{DeletedVolumeGuards, VolumeGuards};
use crate::quota;
use crate::storage::VolumeFiles;
use crate::usage::{DirectoryUsage, measure_directory};

/// The node, and the cluster that the histories of its volumes name.
#[derive(Clone, Debug, Default)]
pub struct NodeIdentity {
    pub node_name: String,
    pub cluster_id: String,
    /// Grows whenever a backup of the cluster is restored.
    pub incarnation: u64,
    /// The Raft ID, which changes whenever the node joins.
    pub member_id: u64,
}

/// The local volumes of this node. Methods block unless they say otherwise.
#[derive(Clone, Debug)]
pub struct LocalVolumes {
    pub directories: VolumeDirectories,
    node_name: String,
    /// The ID and the incarnation of the cluster.
    cluster: String,
    guards: Arc<Mutex<HashMap<String, Arc<VolumeGuards>>>>,
    pub(crate) deleted: Arc<DeletedVolumeGuards>,
    usage: DiskUsageCache<PathBuf, Option<DirectoryUsage>>,
    /// The claims whose pods must not run, because their volume was filling its disk. The keys are the directories.
    pub(crate) stopped_writers: watch::Sender<BTreeMap<PathBuf, String>>,
}

impl LocalVolumes {
    pub fn new(state_dir: &Path) -> Self {
        Self::with_identity(state_dir, NodeIdentity::default())
    }

    pub fn with_identity(state_dir: &Path, identity: NodeIdentity) -> Self {
        let NodeIdentity { node_name, cluster_id, incarnation, member_id } = identity;
        let (cluster, mut directories) =
            (format!("{cluster_id}/{incarnation}"), VolumeDirectories::new(state_dir));
        directories.membership = format!("{cluster_id}/{member_id}");
        Self {
            directories,
            node_name,
            cluster,
            guards: Arc::default(),
            deleted: Arc::default(),
            usage: DiskUsageCache::default(),
            stopped_writers: watch::Sender::default(),
        }
    }

    pub(crate) fn node_name(&self) -> &str {
        &self.node_name
    }

    pub(crate) fn cluster(&self) -> &str {
        &self.cluster
    }

    pub(crate) fn files<'a>(&'a self, volume: &'a LocalVolume, directory: &'a Path) -> VolumeFiles<'a> {
        VolumeFiles { directories: &self.directories, guards: self.guards(&volume.name), volume, directory }
    }

    pub(crate) fn with_keeper<T>(
        &self,
        volume: &LocalVolume,
        directory: &Path,
        run: impl FnOnce(&mut VolumeKeeper<'_, VolumeFiles<'_>>) -> Result<T, LocalVolumeError>,
    ) -> Result<T, LocalVolumeError> {
        let storage = &self.files(volume, directory);
        let snapshots = &mut *storage.guards.keeper.lock();
        run(&mut VolumeKeeper { storage, node: &self.node_name, cluster: &self.cluster, snapshots })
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
    /// [`Self::finish_mount`].
    pub fn prepare_mount(
        &self,
        object: &PersistentVolume,
        path: &Path,
        prior_use: VolumePriorUse,
    ) -> Result<(), LocalVolumeError> {
        self.check_not_stopped(object, path)?;
        let Some(volume) = LocalVolume::parse(object) else {
            return self.directories.prepare_directory(path, prior_use);
        };
        match self.with_keeper(&volume, path, |keeper| keeper.check_use(volume.placement.epoch)) {
            Ok(()) => {}
            Err(LocalVolumeError::Refused(VolumeRefusal::DirectoryMissing)) => {
                self.files(&volume, path).check_not_restoring()?
            }
            Err(error) => return Err(error),
        }
        self.directories.prepare_directory(path, prior_use)?;
        volume.size_limit.map_or(Ok(()), |bytes| quota::limit_directory(path, bytes))
    }

    /// Records that a pod may write to the directory from now on. If this fails, the caller removes its link.
    pub fn finish_mount(&self, object: &PersistentVolume, path: &Path) -> Result<(), LocalVolumeError> {
        self.check_not_stopped(object, path)?;
        let Some(volume) = LocalVolume::parse(object) else { return Ok(()) };
        self.with_keeper(&volume, path, |keeper| keeper.begin_use(volume.placement.epoch))
    }

    pub fn is_provisioned(object: &PersistentVolume) -> bool {
        LocalVolume::parse(object).is_some()
    }

    /// Whether a new pod has to wait for the deleted ones. A move that is given up lets new pods start while the pods
    /// that it has deleted may still write.
    pub fn needs_deleted_pods_to_end(object: &PersistentVolume) -> bool {
        LocalVolume::parse(object)
            .is_some_and(|volume| volume.transfer_error.is_some() || volume.transfer.is_some())
    }

    /// A move marks the volume and then looks for links, and a mount does it in the opposite order. So one of them
    /// notices the other, even if the mount has read the volume before the move began.
    fn check_not_stopped(&self, object: &PersistentVolume, path: &Path) -> Result<(), LocalVolumeError> {
        if self.stopped_writers.borrow().contains_key(path) {
            return Err(LocalVolumeError::ExceedsClaim);
        }
        let Some(volume) = LocalVolume::parse(object) else { return Ok(()) };
        let guards = self.guards(&volume.name);
        if guards.is_being_restored.load(Ordering::SeqCst) {
            return Err(LocalVolumeError::BeingRestored);
        }
        let is_moving = volume.is_stopped()
            || api_client::resource_version_number(object)
                < guards.stopped_at_revision.load(Ordering::SeqCst);
        if is_moving { Err(LocalVolumeError::Moving) } else { Ok(()) }
    }

    /// Prepares a directory that a pod has used before, while the API is unavailable.
    pub fn resume_mount(&self, path: &Path) -> Result<(), LocalVolumeError> {
        self.directories.check_directory(path)?;
        if let Some(name) = parse_volume_name(path) {
            self.with_keeper(&LocalVolume::from_name(name), path, |keeper| keeper.begin_use(0))?;
        }
        quota::resume_limit(path)
    }

    /// Returns the last known usage of a provisioned volume, and has it measured in the background if that is due.
    pub fn recent_usage(&self, path: &Path) -> Option<DirectoryUsage> {
        let is_provisioned =
            self.directories.is_in_default_location(path) || self.directories.is_provisioned(path).ok()?;
        if !is_provisioned {
            return None;
        }
        self.refresh_usage(path)
    }

    pub(crate) fn refresh_usage(&self, path: &Path) -> Option<DirectoryUsage> {
        let guards = parse_volume_name(path).map(|name| self.guards(name));
        self.usage.get_and_refresh(path.to_owned(), move |path| {
            // Until its copy is deleted, each file of a moved volume has two links, and would need memory to count once.
            guards.inspect(|guards| guards.wait_for_deletion());
            measure_directory(path).ok()
        })?
    }
}
