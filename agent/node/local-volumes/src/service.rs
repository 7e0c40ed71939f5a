//! Follows the PersistentVolumes, and runs a task for each volume and each copy on this node.

mod backups;
mod connections;
mod copy_faults;
mod copy_pacing;
mod copy_space;
mod deleted_volumes;
mod full_disks;
mod host_backups;
mod regular_copies;
mod reports;
mod restored_cluster;
pub(crate) mod restores;
mod running_tasks;
mod transfer_steps;
mod verification;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;

use api_client::watch::{ListWatch, ObjectEvent};
use api_client::{ApiClient, ApiEvent, EventRecorder, ResourceApi};
use axum::Router;
use axum::routing::{delete, get, post};
use disk_space::FreeSpace;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use problem_kinds::FaultRegistry;
use sys::format_error_chain;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use volume_rules::{LocalVolume, is_reclaimed};

pub use self::backups::BackedUpVolume;
pub use self::connections::{PeerConnection, PeerStream, VolumePeers};
use self::copy_pacing::CopyBudget;
use self::regular_copies::RegularCopy;
use self::reports::RunningMeter;
use self::running_tasks::{RunningTask, TaskSlot};
use crate::error::LocalVolumeError;
use crate::inventory::list_volume_entries;
use crate::pause::PodFreezer;
use crate::quota;
use crate::scratch::ScratchDirectory;
use crate::storage::COPIES_DIR;
use crate::volumes::LocalVolumes;

/// Copies run in parallel, so that one long copy does not delay all others. Moves do not count towards the limit.
const MAX_PARALLEL_COPIES: usize = 2;

pub struct VolumeCopyService {
    volumes: LocalVolumes,
    client: ApiClient,
    peers: Box<dyn VolumePeers>,
    freezer: PodFreezer,
    copy_permits: Semaphore,
    /// The first copies of large volumes must not keep the requested copies waiting.
    default_copy_permits: Semaphore,
    requested_budget: CopyBudget,
    default_budget: CopyBudget,
    /// By the name of the volume. The task of the volume owns the value.
    regular_copies: Mutex<HashMap<String, Weak<RegularCopy>>>,
    /// The sender and the receiver of each default copy in the cluster, by the name of the volume.
    default_copy_routes: Mutex<HashMap<String, (String, String)>>,
    short_disks: watch::Sender<BTreeMap<PathBuf, FreeSpace>>,
    /// When each copy on this node was last found to be current. An unchanged copy is not written to.
    confirmed_copies: Mutex<HashMap<String, Instant>>,
    /// Why the last copy of a volume of this node has failed, or why its directory is not confirmed.
    copy_problems: Mutex<HashMap<String, String>>,
    running_tasks: Mutex<HashMap<TaskSlot, RunningTask>>,
    meters: Mutex<Vec<RunningMeter>>,
    faults: FaultRegistry,
    /// Changes when a copy on this node was found damaged, or was deleted to make room.
    found_damage: watch::Sender<()>,
    /// The claims of the cluster that have begun with an empty volume, by the name of that volume.
    new_claims: watch::Sender<HashMap<String, PersistentVolumeClaim>>,
}

/// Ends the work that is not part of the future of [`VolumeCopyService::run`].
struct StopOnDrop(Arc<VolumeCopyService>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.running_tasks.lock().clear();
        self.0.freezer.stop_freezing();
    }
}

fn spawn_task(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(sys::spawn_boxed(task))
}

/// The name of the threads that send and receive copies.
pub const COPY_THREAD: &str = "volume-copy";

async fn run_in_background<T: Send + 'static>(
    run: impl FnOnce() -> Result<T, LocalVolumeError> + Send + 'static,
) -> Result<T, LocalVolumeError> {
    sys::run_at_low_priority(COPY_THREAD, run).await.map_err(LocalVolumeError::Start)?
}

impl VolumeCopyService {
    /// `pod_cgroup_parents` are the cgroups that contain those of pods.
    pub fn new(
        volumes: LocalVolumes,
        client: ApiClient,
        peers: Box<dyn VolumePeers>,
        pod_cgroup_parents: Vec<String>,
        faults: FaultRegistry,
    ) -> Arc<Self> {
        Arc::new(Self {
            volumes,
            client,
            peers,
            freezer: PodFreezer::new(pod_cgroup_parents),
            copy_permits: Semaphore::new(MAX_PARALLEL_COPIES),
            default_copy_permits: Semaphore::new(MAX_PARALLEL_COPIES),
            requested_budget: CopyBudget::for_requested_copies(),
            default_budget: CopyBudget::for_default_copies(),
            regular_copies: Mutex::default(),
            default_copy_routes: Mutex::default(),
            short_disks: watch::Sender::default(),
            confirmed_copies: Mutex::default(),
            copy_problems: Mutex::default(),
            running_tasks: Mutex::default(),
            meters: Mutex::default(),
            faults,
            found_damage: watch::Sender::default(),
            new_claims: watch::Sender::default(),
        })
    }

    /// For the kubelet's port. The caller must allow only the API server to use it.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/volumes", get(reports::serve_stored_volumes))
            .route("/volumes/{name}/progress", get(reports::serve_progress))
            .route("/volumes/{name}/transfer", post(transfer_steps::serve_transfer_step))
            .route("/volumes/{name}/verify", post(verification::serve_verification))
            .route("/volumes/deleted/{id}", delete(deleted_volumes::serve_erasure))
            .route("/volumes/deleted/{id}/hold", post(deleted_volumes::serve_hold))
            .with_state(self.clone())
    }

    /// Runs until it is dropped. `connections` are those of other nodes.
    pub async fn run(self: Arc<Self>, connections: mpsc::Receiver<PeerConnection>) {
        let guard = StopOnDrop(self.clone());
        let service = self.clone();
        let thaw = move || service.freezer.thaw_all_pods(&service.volumes.directories.state_dir);
        if let Err(error) = sys::run_blocking(thaw).await {
            tracing::warn!(%error, "cannot thaw pods");
        }
        let service = self.clone();
        sys::run_blocking(move || {
            service.update_records_of_directories();
            service.delete_old_scratch_directories();
        })
        .await;
        let (recorder, write_events) = EventRecorder::new(self.client.clone());
        let volumes = self.volumes.clone();
        let _erasures = self.faults.add_finder(move || volumes.list_early_erasures());
        tokio::join!(
            write_events,
            self.watch_disks(),
            self.relieve_disks(),
            self.serve_peers(connections),
            self.report_earlier_data(recorder.clone()),
            self.expire_deleted_volumes(),
            self.follow_volumes(recorder),
            self.verify_copies_regularly()
        );
        drop(guard);
    }

    fn delete_old_scratch_directories(&self) {
        for parent in self.volumes.directories.list_parent_directories() {
            for (name, path) in list_volume_entries(&parent.join(COPIES_DIR)) {
                drop(ScratchDirectory::adopt(path, self.volumes.guards(&name).deletion.clone()));
            }
        }
    }

    async fn follow_volumes(self: &Arc<Self>, recorder: EventRecorder) {
        let mut watch = ListWatch::new(ResourceApi::<PersistentVolume>::all(self.client.clone()));
        let mut tasks: HashMap<String, (LocalVolume, AbortOnDropHandle<()>)> = HashMap::new();
        // The tasks from before a new list, until the list has their volumes.
        let mut unlisted_tasks = HashMap::new();
        let mut unlisted_claims = HashSet::new();
        loop {
            match watch.next().await {
                Ok(ObjectEvent::Init) => {
                    unlisted_tasks.extend(tasks.drain());
                    self.default_copy_routes.lock().clear();
                    unlisted_claims = self.new_claims.borrow().keys().cloned().collect();
                }
                Ok(ObjectEvent::InitDone) => {
                    unlisted_tasks.clear();
                    self.new_claims
                        .send_modify(|claims| claims.retain(|name, _| !unlisted_claims.contains(name)));
                }
                Ok(ObjectEvent::InitApply(object) | ObjectEvent::Apply(object)) => {
                    let Some(volume) = LocalVolume::parse(&object) else { continue };
                    let name = volume.name.clone();
                    unlisted_claims.remove(&name);
                    self.track_new_claim(&object, &volume);
                    match volume.copy_node.clone().filter(|_| volume.has_default_copy) {
                        Some(node) => self
                            .default_copy_routes
                            .lock()
                            .insert(name.clone(), (volume.placement.node.clone(), node)),
                        None => self.default_copy_routes.lock().remove(&name),
                    };
                    self.end_abandoned_step(&volume);
                    self.volumes.guards(&name).forget_ended_move(&volume);
                    match tasks.remove(&name).or_else(|| unlisted_tasks.remove(&name)) {
                        Some(task) if task.0 == volume => drop(tasks.insert(name, task)),
                        _ if volume.placement.node == self.volumes.node_name() => {
                            let task = self.clone().maintain_volume(
                                volume.clone(),
                                claim_of(&object),
                                recorder.clone(),
                            );
                            tasks.insert(name, (volume, spawn_task(task)));
                        }
                        _ if volume.copy_node.as_deref() == Some(self.volumes.node_name()) => {
                            let task = self.clone().report_damage_of_copy(volume.clone());
                            tasks.insert(name, (volume, spawn_task(task)));
                        }
                        _ => {}
                    }
                }
                Ok(ObjectEvent::Delete(object)) => {
                    let Some(volume) = LocalVolume::parse(&object) else { continue };
                    tasks.remove(&volume.name);
                    self.handle_deleted_volume(volume.name, object);
                }
                Err(_) => {}
            }
        }
    }

    /// If the watch is behind and ends a current step, the leader's next request starts that step again.
    fn end_abandoned_step(self: &Arc<Self>, volume: &LocalVolume) {
        let (id, mut tasks) =
            (volume.transfer.as_ref().map(|transfer| &transfer.id), self.running_tasks.lock());
        let slot = TaskSlot::Transfer(volume.name.clone());
        if tasks.get(&slot).is_none_or(|task| Some(&task.identity.id) == id) {
            return;
        }
        tasks.remove(&slot);
        let (service, volume) = (self.clone(), volume.clone());
        sys::spawn_boxed(async move {
            let discard = |service: &Self, volume: &LocalVolume, path: &Path| {
                service.volumes.with_keeper(volume, path, |keeper| keeper.discard_preparation())
            };
            if volume.transfer.is_none()
                && let Err(error) = service.run_on_files(&volume, discard).await
            {
                tracing::warn!(
                    volume = volume.name,
                    error = format_error_chain(&error),
                    "cannot clean up transfer"
                );
            }
        });
    }

    async fn maintain_volume(
        self: Arc<Self>,
        volume: LocalVolume,
        claim: PersistentVolumeClaim,
        recorder: EventRecorder,
    ) {
        let (directories, own_volume) = (self.volumes.directories.clone(), volume.clone());
        if let Err(error) = sys::run_blocking(move || directories.record_claim(&own_volume)).await {
            tracing::warn!(volume = volume.name, %error, "cannot record claim of volume");
        }
        self.wait_until_confirmed(&volume).await;
        if let Some(bytes) = volume.size_limit {
            let update_limit = move |_: &Self, _: &LocalVolume, path: &Path| quota::update_limit(path, bytes);
            if let Err(error) = self.run_on_files(&volume, update_limit).await {
                let message = format_error_chain(&error);
                tracing::warn!(volume = volume.name, error = message, "cannot maintain volume");
                recorder.record(ApiEvent::warning("kubelet", &claim, "VolumeResizeFailed", message));
            }
        }
        // A new card has no copy, so it must not wait for the end of the interval.
        let copy = async {
            loop {
                tokio::select! {
                    () = self.copy_regularly(&volume, claim.clone(), recorder.clone()) => return,
                    () = self.peers.wait_for_new_card(volume.copy_node.as_deref().unwrap_or_default()) => {}
                }
            }
        };
        tokio::join!(copy, self.watch_growth(&volume));
    }

    fn handle_deleted_volume(self: &Arc<Self>, name: String, object: PersistentVolume) {
        self.copy_problems.lock().remove(&name);
        self.confirmed_copies.lock().remove(&name);
        self.default_copy_routes.lock().remove(&name);
        for slot in [TaskSlot::Transfer(name.clone()), TaskSlot::Verification(name.clone())] {
            self.running_tasks.lock().remove(&slot);
        }
        self.new_claims.send_if_modified(|claims| claims.remove(&name).is_some());
        let (volumes, reclaimed) =
            (self.volumes.clone(), self.volumes.describe_reclaimed(&name, Some(&object)));
        let reclaim_copy = move || {
            let guards = volumes.guards(&name);
            let _lock = guards.transfer.lock();
            if is_reclaimed(&object)
                && let Err(error) = volumes.reclaim_copy(&reclaimed)
            {
                tracing::warn!(volume = name, error = format_error_chain(&error), "cannot delete copy");
            }
            volumes.forget_volume(&name);
        };
        sys::spawn_boxed(sys::run_blocking(reclaim_copy));
    }

    async fn read_volume(&self, name: &str) -> Result<(PersistentVolume, LocalVolume), LocalVolumeError> {
        // The name comes from another node, and becomes a part of a URL.
        if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') {
            return Err(LocalVolumeError::NotAssigned);
        }
        let object = ResourceApi::<PersistentVolume>::all(self.client.clone()).get_opt(name).await;
        let object = object.map_err(LocalVolumeError::Api)?.ok_or(LocalVolumeError::NotAssigned)?;
        let volume = LocalVolume::parse(&object).ok_or(LocalVolumeError::NotAssigned)?;
        Ok((object, volume))
    }

    /// Runs a blocking function with the volume's directory.
    async fn run_on_files<T: Send + 'static>(
        self: &Arc<Self>,
        volume: &LocalVolume,
        run: impl FnOnce(&Self, &LocalVolume, &Path) -> Result<T, LocalVolumeError> + Send + 'static,
    ) -> Result<T, LocalVolumeError> {
        let (service, volume) = (self.clone(), volume.clone());
        sys::run_blocking(move || run(&service, &volume, &service.directory_of(&volume)?)).await
    }

    /// Where the volume is on this node, or would be. This blocks.
    fn directory_of(&self, volume: &LocalVolume) -> Result<PathBuf, LocalVolumeError> {
        self.volumes.directories.resolve_path(&volume.path, Some(&volume.name))
    }
}

/// Returns as much of the volume's claim as an event needs.
fn claim_of(volume: &PersistentVolume) -> PersistentVolumeClaim {
    let reference = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    let metadata = ObjectMeta {
        name: reference.name,
        namespace: reference.namespace,
        uid: reference.uid,
        ..ObjectMeta::default()
    };
    PersistentVolumeClaim { metadata, ..PersistentVolumeClaim::default() }
}
