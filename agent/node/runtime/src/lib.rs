//! Stores images and runs containers on one node.
//!
//! [`LibcontainerRuntime`] is the part that runs in the agent. It pulls and unpacks images, creates the
//! namespaces that the containers of a pod share, and starts one shim process per container. The agent does
//! not call libcontainer itself, because libcontainer changes the calling process in ways that break a
//! program with several threads. Instead, the agent runs its own binary again with one of these subcommands
//! (see [`run_helper_subcommand`]):
//!
//! * `shim` is the shim spawner, which forks one shim for each container. A shim creates its container, is the
//!   parent of the main process, and owns the log, the terminal and the exit code.
//! * `exec` runs one command inside a container.
//! * `unpack` unpacks one image layer and can only write to the directory of that layer.
//!
//! To start a container, the agent writes `job.json` and spawns a shim. The shim records its own pid in
//! `state.json` and waits for the agent's start request on a socket pair. Then it mounts the root file
//! system, writes the OCI spec, starts the container and reports its pid. After that, the shim does not need
//! the agent. When the shim ends, the agent reads the exit code from `exit.json`.
//!
//! After a power loss, each layer directory is either complete or missing, the list of images names only
//! complete images, and a container without `exit.json` is reported as lost, never as running. When the agent
//! is killed, containers keep running, and no exit code or log line is lost.

mod api;
mod cgroup;
mod cgroup_stats;
mod config;
mod container;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod helper;
mod image;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sys::run_blocking;
use tokio::sync::mpsc;
use tracing::Instrument;

pub use api::*;
pub use cgroup::background::BackgroundCgroup;
pub use cgroup::compression::{CompressionScope, MemoryCompressor, PagingCounters};
pub use cgroup::freezer::CgroupFreezer;
pub use cgroup::node_resources::{AvailableToPods, HugePages, NodeResources, ResourceAmount};
pub use cgroup::run_preflight_checks;
pub use cgroup::service_connections::unified_cgroup_dir;
pub use cgroup::stats::find_block_device;
pub use cgroup::zram::CompressionObstacle;
pub use cgroup_stats::{CgroupStats, CpuThrottling, DiskIo, PressureStall, StallTime, StatsDetail};
pub use config::{ANY_REGISTRY, RegistryConfig, RegistryConfigs, RuntimeConfig};
pub use container::log::{LOG_FILE_MODE, rotated_logs};
pub use container::spec::seccomp::check_seccomp_profile;
pub use helper::run_helper_subcommand;
pub use image::layers::image_sharing::{ClusterRegistry, ImageSharing, ImageSharingGuard};
pub use image::layers::shared_layers::{SHARED_LAYER_LIFETIME, SharedLayers};
pub use image::layers::source::{LayerContent, LayerSource};
pub use image::loaded::{LoadedImage, LoadedImages};
pub use image::manifest::{format_sha256_digest, is_sha256_digest, sha256_digest};
pub use image::reference::repository_name;
pub use image::reference_parser::{is_valid_repository_name, is_valid_tag};

use cgroup::CgroupHierarchy;
use cgroup::join_cgroup_path;
use container::sandbox::PodSandboxStore;
use container::supervisor::{ContainerEntry, ContainerSupervisor};
use image::manager::ImageManager;
use image::running_pulls::RunningPulls;

/// Runs containers with libcontainer, in one shim process per container.
pub struct LibcontainerRuntime {
    config: RuntimeConfig,
    hierarchy: Arc<CgroupHierarchy>,
    images: Arc<ImageManager>,
    running_pulls: RunningPulls,
    sandboxes: PodSandboxStore,
    containers: Arc<ContainerSupervisor>,
}

impl LibcontainerRuntime {
    /// Opens the state directories and recovers the containers that an earlier agent started.
    pub async fn open(config: RuntimeConfig) -> Result<Arc<Self>, RuntimeError> {
        // Fails if this process already has a provider, which is sufficient.
        let _ = Arc::unwrap_or_clone(tls_trust::crypto_provider()).install_default();
        let hierarchy = CgroupHierarchy::detect()
            .map_err(|e| RuntimeError::NodeFailure(format!("find the cgroup hierarchies: {e}")))?;
        let hierarchy = Arc::new(hierarchy);
        let images = Arc::new(ImageManager::open(&config)?);
        let sandboxes = PodSandboxStore::open(config.sandboxes_dir(), config.helper_program.clone())?;
        let containers = Arc::new(ContainerSupervisor::open(&config, hierarchy.clone())?);
        Ok(Arc::new(Self {
            config,
            hierarchy,
            images,
            running_pulls: RunningPulls::default(),
            sandboxes,
            containers,
        }))
    }

    /// The connections of this node's images with its cluster.
    pub fn image_sharing(&self) -> Arc<ImageSharing> {
        self.images.sharing.clone()
    }

    pub fn loaded_images(&self) -> LoadedImages {
        LoadedImages(self.images.clone())
    }

    /// Replaces the settings of registries for the next pulls.
    pub fn set_registries(&self, registries: RegistryConfigs) {
        *self.images.registries.lock() = registries;
    }

    fn absolute_cgroup_path(&self, path: &str) -> String {
        join_cgroup_path(&self.config.cgroup_root, path)
    }

    /// Sets whether an image is kept although no pod uses it and the disk fills up.
    pub async fn set_image_pinned(&self, id: &str, is_pinned: bool) -> Result<(), RuntimeError> {
        let (images, id) = (self.images.clone(), id.to_owned());
        image::background_work::run_in_background(async move { images.set_pinned(&id, is_pinned) }).await?
    }

    /// Returns how long ago each image was pulled or loaded, by image ID.
    pub async fn image_ages(&self) -> HashMap<String, Duration> {
        let images = self.images.clone();
        run_blocking(move || images.image_ages()).await
    }
}

/// Looks up the images of a new container and writes its files. From then on, these images cannot be removed.
fn register_container(
    images: &ImageManager,
    containers: &ContainerSupervisor,
    spec: ContainerSpec,
) -> Result<Arc<ContainerEntry>, RuntimeError> {
    let _lock = images.use_lock.lock();
    let find_image_layers =
        |id: &String| images.image_layers(id).ok_or_else(|| RuntimeError::NotFound(format!("image {id}")));
    let layers = find_image_layers(&spec.image)?;
    let mounted_image_layers = spec.mounted_image_ids().map(|id| Ok((id.clone(), find_image_layers(id)?)));
    let layers_by_image = mounted_image_layers.collect::<Result<_, RuntimeError>>()?;
    let volumes = images.declared_volumes(&spec.image).map_err(|e| {
        RuntimeError::NodeFailure(format!(
            "read the config of image {}: {}; remove the image and pull it again",
            spec.image,
            sys::format_error_chain(&e)
        ))
    })?;
    containers.register_container(spec, layers, layers_by_image, volumes)
}

#[async_trait::async_trait]
impl ContainerRuntime for LibcontainerRuntime {
    async fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
        progress: Option<mpsc::Sender<PullProgress>>,
    ) -> Result<Image, RuntimeError> {
        self.running_pulls.pull_image(&self.images, reference, auth, progress).await
    }

    async fn get_image(&self, reference: &str) -> Option<Image> {
        self.images.find_image(reference)
    }

    async fn list_images(&self) -> Vec<Image> {
        self.images.list_images()
    }

    async fn remove_image(&self, id: &str) -> Result<(), RuntimeError> {
        let (images, containers, id) = (self.images.clone(), self.containers.clone(), id.to_owned());
        let removal = async move {
            {
                let _lock = images.use_lock.lock();
                if containers.is_image_in_use(&id) {
                    return Err(RuntimeError::NodeFailure(format!("image {id} is used by a container")));
                }
                images.remove_image(&id)?;
            }
            images.delete_removed_images()
        };
        image::background_work::run_in_background(removal).await?
    }

    async fn load_image_archive(&self, archive: &Path) -> Result<Vec<Image>, RuntimeError> {
        let (images, archive) = (self.images.clone(), archive.to_owned());
        let work = async move { image::archive::load_image_archive(&images, &archive).await };
        image::background_work::run_in_background(work).await?
    }

    async fn create_sandbox(&self, spec: PodSandboxSpec) -> Result<PodSandbox, RuntimeError> {
        self.sandboxes.create_sandbox(spec).await
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        self.sandboxes.remove_sandbox(pod_uid).await
    }

    async fn list_sandboxes(&self) -> Vec<String> {
        self.sandboxes.list_pod_uids()
    }

    async fn start_container(&self, spec: ContainerSpec) -> Result<RuntimeContainer, RuntimeError> {
        // Runs before the lock is taken, because accessing a mount source can hang until its file server
        // responds.
        container::supervisor::validate_container_spec(&spec).await?;
        let (images, containers) = (self.images.clone(), self.containers.clone());
        let start = async move {
            let entry = run_blocking({
                let containers = containers.clone();
                move || register_container(&images, &containers, spec)
            });
            let entry = entry.await?;
            containers.start_registered(entry).await
        };
        // Continues if the caller stops waiting, because a registered container must not stay without a shim.
        let start_task = tokio::spawn(start.in_current_span());
        start_task.await.map_err(|e| RuntimeError::NodeFailure(e.to_string()))?
    }

    async fn list_containers(&self) -> Vec<RuntimeContainer> {
        self.containers.list().iter().map(|e| e.to_runtime_container()).collect()
    }

    async fn get_container(&self, id: &str) -> Result<RuntimeContainer, RuntimeError> {
        self.containers.get(id).map(|e| e.to_runtime_container())
    }

    async fn wait_for_exit(&self, id: &str) -> Result<ContainerExit, RuntimeError> {
        self.containers.get(id)?.wait_for_exit().await
    }

    async fn signal_container(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        self.containers.send_signal(id, signal)
    }

    async fn update_container_resources(
        &self,
        id: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        let entry = self.containers.get(id)?;
        if entry.init_pidfd().is_none() {
            return Err(RuntimeError::NotFound(format!("running container {id}")));
        }
        let hierarchy = self.hierarchy.clone();
        run_blocking(move || hierarchy.update_container(&entry.job.cgroup, &resources)).await
    }

    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        self.containers.remove(id).await
    }

    async fn remove_writable_layer(&self, id: &str) -> Result<(), RuntimeError> {
        self.containers.remove_writable_layer(id).await
    }

    async fn exec_in_container(&self, id: &str, spec: ExecSpec) -> Result<ProcessStreams, RuntimeError> {
        let entry = self.containers.get(id)?;
        if entry.init_pidfd().is_none() {
            return Err(RuntimeError::StartFailed(format!("container {id} is not running")));
        }
        container::process_streams::start_exec(&self.config.helper_program, &entry, spec).await
    }

    async fn attach_to_container(&self, id: &str, stdin: bool) -> Result<ProcessStreams, RuntimeError> {
        container::process_streams::attach_to_shim(self.containers.get(id)?, stdin).await
    }

    async fn get_cgroup_usage(&self, cgroup: &str) -> Result<CgroupUsage, RuntimeError> {
        // For current numbers, the kernel has to collect those of all processors.
        let (hierarchy, path) = (self.hierarchy.clone(), self.absolute_cgroup_path(cgroup));
        run_blocking(move || hierarchy.read_usage(&path)).await
    }

    async fn get_cgroup_stats(
        &self,
        cgroup: Option<&str>,
        detail: StatsDetail,
    ) -> Result<CgroupStats, RuntimeError> {
        let hierarchy = self.hierarchy.clone();
        let path = cgroup.map_or_else(|| "/".to_owned(), |cgroup| self.absolute_cgroup_path(cgroup));
        run_blocking(move || hierarchy.read_stats(&path, detail)).await
    }

    async fn update_cgroup_resources(
        &self,
        cgroup: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        let (hierarchy, path) = (self.hierarchy.clone(), self.absolute_cgroup_path(cgroup));
        run_blocking(move || hierarchy.update_parent_cgroup(&path, &resources)).await
    }

    async fn remove_cgroup(&self, cgroup: &str) -> Result<(), RuntimeError> {
        let (hierarchy, path) = (self.hierarchy.clone(), self.absolute_cgroup_path(cgroup));
        run_blocking(move || hierarchy.remove_cgroup(&path))
            .await
            .map_err(|e| RuntimeError::NodeFailure(format!("remove cgroup {cgroup}: {e}")))
    }

    async fn connect_in_netns(
        &self,
        netns: Option<PathBuf>,
        address: IpAddr,
        port: u16,
    ) -> Result<tokio::net::TcpStream, RuntimeError> {
        container::sandbox::connect_tcp_in_netns(netns, address, port).await
    }
}
