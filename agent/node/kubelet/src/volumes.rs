//! Sets up a pod's volumes before its containers start, and removes them after its containers have ended.
//!
//! Setup can be repeated safely: after a restart of the agent, existing volumes and mounts are reused.

pub(crate) mod atomic_writer;
mod awaited_data;
mod claims;
pub(crate) mod exposed_mounts;
mod host_path;
mod memory_file_system;
mod mount_options;
mod nfs;
pub(crate) mod object_sources;
pub(crate) mod ownership;
pub(crate) mod running_mounts;
pub(crate) mod subpath;
pub(crate) mod sync;
pub mod usage;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use csi::{CsiError, CsiManager, PodVolume};
use k8s_openapi::api::core::v1::{
    Container, DownwardAPIVolumeFile, KeyToPath, NFSVolumeSource, Pod, ServiceAccountTokenProjection, Volume,
};
use kube_core::ResourceExt;
use local_volumes::{LocalVolumeError, LocalVolumes};
use resources::rules::failure_texts::HOST_PATH_MISMATCH;
use resources::rules::storage::ephemeral_volume_claim;
use rustix::mount::MountFlags;
use sys::is_mount_point;

use crate::container::env::{self, DownwardApiError, NodeCapacity, allow_missing_if_optional};
use crate::pod::containers::all_containers;
use crate::pod::files::PodDir;
use crate::volumes::atomic_writer::FileProjection;
use crate::volumes::atomic_writer::RelativePathError;
use crate::volumes::atomic_writer::parse_relative_path;
use crate::volumes::host_path::set_up_host_path;
use crate::volumes::memory_file_system::MemoryFileSystem;
pub use crate::volumes::mount_options::BindMountOptions;
use crate::volumes::nfs::NfsError;
use crate::volumes::object_sources::{
    ConfigObject, ObjectData, ObjectReadError, ObjectSources, ServiceAccountTokenError,
};
use crate::volumes::ownership::GroupAccess;
use crate::volumes::subpath::remove_subpath_mount;

/// Lifetime of projected service account tokens that do not specify one.
const DEFAULT_TOKEN_SECONDS: i64 = 3600;
const PRIVATE_TOKEN_MODE: i32 = 0o600;

/// Why a pod's volumes cannot be mounted. The text is shown to the user.
#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume {volume:?} ")]
pub struct MountVolumeError {
    volume: String,
    source: VolumeError,
}

/// Why one volume cannot be set up or updated.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("{path}")]
    File { path: String, source: io::Error },
    #[error(transparent)]
    InvalidPath(#[from] RelativePathError),
    #[error("invalid name {0:?}")]
    InvalidName(String),
    #[error("Bramble's nodes cannot mount volumes of type {0}")]
    UnsupportedType(String),
    #[error("Bramble's nodes cannot project sources of type {0}")]
    UnsupportedProjection(String),
    #[error(transparent)]
    ReadObject(#[from] ObjectReadError),
    #[error("references non-existent key: {0}")]
    KeyNotFound(String),
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error(transparent)]
    Token(#[from] ServiceAccountTokenError),
    #[error("persistentvolumeclaim {claim:?}: its volume is on {nodes}")]
    VolumeOnOtherNode { claim: String, nodes: String },
    #[error("{HOST_PATH_MISMATCH}: {path} is not {expected}")]
    HostPathType { path: String, expected: &'static str },
    #[error(
        "{0} had data before the cluster was restored, and is empty on this node: mount its disk or put the files \
         back. To start without the data, type `{command}`",
        command = local_volumes::format_start_empty_command(.0)
    )]
    AwaitedData(std::path::PathBuf),
    #[error("{0} is missing, and is created when the API confirms that a restore does not await its data")]
    UnknownHostData(std::path::PathBuf),
    #[error("hostPath type {0:?} is unknown")]
    UnknownHostPathType(String),
    #[error("the agent of this node may not mount file systems: run it as root")]
    MountNotPermitted,
    #[error(transparent)]
    Nfs(#[from] NfsError),
    #[error(transparent)]
    Local(#[from] LocalVolumeError),
    #[error(transparent)]
    Csi(#[from] CsiError),
}

/// Sets up the volumes of one pod and keeps their files up to date.
pub struct VolumeMounter<'a> {
    pub pod: &'a Pod,
    pub pod_dir: &'a PodDir,
    pub sources: &'a dyn ObjectSources,
    pub local_volumes: &'a LocalVolumes,
    pub csi: &'a CsiManager,
    pub node_name: &'a str,
    pub host_ip: &'a str,
    pub node_capacity: NodeCapacity,
    /// Whether file systems may be mounted. Only tests run without mounts: Secrets are then written to disk.
    pub can_mount: bool,
}

impl VolumeMounter<'_> {
    /// Sets up the volumes of the pod. Claims and CSI volumes that no container uses are left out, as upstream.
    pub async fn mount_all(&self) -> Result<(), MountVolumeError> {
        let containers = self.pod.spec.as_ref().map(all_containers).unwrap_or_default();
        let is_used =
            |volume: &Volume| containers.iter().any(|(_, container)| uses_volume(container, volume));
        self.mount_selected(|volume| !may_be_csi_volume(volume) || is_used(volume)).await
    }

    /// Sets up the volumes that [`Self::mount_all`] has left out and an ephemeral container needs.
    pub async fn mount_for_added_container(&self, container: &Container) -> Result<(), MountVolumeError> {
        let is_linked = |volume: &Volume| self.pod_dir.claimed_volume_link(&volume.name).is_symlink();
        self.mount_selected(|volume| {
            may_be_csi_volume(volume) && uses_volume(container, volume) && !is_linked(volume)
        })
        .await
    }

    async fn mount_selected(&self, is_selected: impl Fn(&Volume) -> bool) -> Result<(), MountVolumeError> {
        let Some(spec) = &self.pod.spec else { return Ok(()) };
        for volume in spec.volumes.iter().flatten() {
            if is_selected(volume) {
                let mount_error = |source| MountVolumeError { volume: volume.name.clone(), source };
                self.mount_volume(volume).await.map_err(mount_error)?;
            }
        }
        Ok(())
    }

    async fn mount_volume(&self, volume: &Volume) -> Result<(), VolumeError> {
        let dir = self.pod_dir.volume_dir(validate_volume_name(&volume.name)?);
        if let Some(source) = &volume.host_path {
            self.ensure_no_data_is_awaited(source.path.as_ref()).await?;
            return set_up_host_path(source).await;
        }
        if let Some(claim) = &volume.persistent_volume_claim {
            return self.mount_claimed_volume(claim, None, validate_volume_name(&volume.name)?).await;
        }
        if volume.ephemeral.is_some() {
            let claim = ephemeral_volume_claim(&self.pod.name_any(), &volume.name);
            return self
                .mount_claimed_volume(&claim, Some(self.pod), validate_volume_name(&volume.name)?)
                .await;
        }
        if let Some(source) = &volume.csi {
            return self
                .mount_csi_volume(&PodVolume::inline(self.pod, &volume.name, source), &volume.name)
                .await;
        }
        if volume.image.is_some() {
            // The runtime mounts images when it starts a container.
            return Ok(());
        }
        if let Some(source) = &volume.empty_dir {
            let ready_marker = self.pod_dir.empty_dir_ready_marker(validate_volume_name(&volume.name)?);
            let mount = match &self.pod.spec {
                Some(spec) => MemoryFileSystem::for_empty_dir(source, spec, self.node_capacity.memory_bytes)?,
                None => None,
            };
            // Upstream's modes: any user in any container may write, and a tmpfs keeps the kernel's sticky bit.
            let mode = if source.medium.as_deref() == Some("Memory") { 0o1777 } else { 0o777 };
            let (mount, group) = (mount.filter(|_| self.can_mount), ownership::pod_fs_group(self.pod));
            let set_up = move || set_up_empty_dir(&dir, mount, mode, group, &ready_marker);
            return Ok(sys::run_blocking(set_up).await?);
        }
        if let Some(source) = &volume.nfs {
            return self.mount_nfs(source, &[], &dir).await;
        }
        let Some((files, uses_tmpfs)) = self.collect_files(volume).await? else {
            return Err(VolumeError::UnsupportedType(list_volume_types(volume, &["name"])));
        };
        let mount = (uses_tmpfs && self.can_mount).then(MemoryFileSystem::for_secrets);
        let group = ownership::pod_fs_group(self.pod);
        let write_files = move || {
            create_volume_directory(&dir, mount)?;
            atomic_writer::publish_files(&dir, files, group)
        };
        Ok(sys::run_blocking(write_files).await?)
    }

    async fn mount_nfs(
        &self,
        source: &NFSVolumeSource,
        options: &[String],
        dir: &Path,
    ) -> Result<(), VolumeError> {
        if !self.can_mount {
            return Err(VolumeError::MountNotPermitted);
        }
        Ok(nfs::mount_nfs_volume(source, options, dir).await?)
    }

    /// Returns the files of a volume that consists of API objects, and whether they must be kept in a tmpfs
    /// because they can be secret. Returns `None` for other volumes.
    async fn collect_files(
        &self,
        volume: &Volume,
    ) -> Result<Option<(Vec<FileProjection>, bool)>, VolumeError> {
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut files = Vec::new();
        if let Some(source) = &volume.config_map {
            let data = allow_missing_if_optional(
                self.sources.get_config_map(namespace, &source.name).await,
                source.optional,
            )?;
            add_selected_keys(data, &source.items, source.default_mode, source.optional, &mut files)?;
            return Ok(Some((files, false)));
        }
        if let Some(source) = &volume.secret {
            let name = source.secret_name.as_deref().unwrap_or_default();
            let data =
                allow_missing_if_optional(self.sources.get_secret(namespace, name).await, source.optional)?;
            add_selected_keys(data, &source.items, source.default_mode, source.optional, &mut files)?;
            return Ok(Some((files, true)));
        }
        if let Some(source) = &volume.downward_api {
            self.add_downward_api_files(source.items.iter().flatten(), source.default_mode, &mut files)?;
            return Ok(Some((files, false)));
        }
        let Some(source) = &volume.projected else { return Ok(None) };
        let mode = source.default_mode;
        for part in source.sources.iter().flatten() {
            if let Some(part) = &part.config_map {
                let data = allow_missing_if_optional(
                    self.sources.get_config_map(namespace, &part.name).await,
                    part.optional,
                )?;
                add_selected_keys(data, &part.items, mode, part.optional, &mut files)?;
            } else if let Some(part) = &part.secret {
                let data = allow_missing_if_optional(
                    self.sources.get_secret(namespace, &part.name).await,
                    part.optional,
                )?;
                add_selected_keys(data, &part.items, mode, part.optional, &mut files)?;
            } else if let Some(part) = &part.downward_api {
                self.add_downward_api_files(part.items.iter().flatten(), mode, &mut files)?;
            } else if let Some(part) = &part.service_account_token {
                files.push(self.make_token_file(part, mode).await?);
            } else {
                return Err(VolumeError::UnsupportedProjection(list_volume_types(part, &[])));
            }
        }
        Ok(Some((files, true)))
    }

    async fn make_token_file(
        &self,
        source: &ServiceAccountTokenProjection,
        mode: Option<i32>,
    ) -> Result<FileProjection, VolumeError> {
        let audience = source.audience.as_deref().unwrap_or_default();
        let seconds = source.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
        let token = self.sources.get_service_account_token(self.pod, audience, seconds).await?;
        // If the pod's user or group is known, no other user may read the token.
        let user = ownership::common_run_as_user(self.pod);
        let has_known_reader = user.is_some() || ownership::pod_fs_group(self.pod).is_some();
        let mode = if has_known_reader { Some(PRIVATE_TOKEN_MODE) } else { mode };
        Ok(FileProjection::new(&source.path, token.into_bytes(), mode)?.with_owner(user))
    }

    /// Updates the files of all mounted volumes that consist of API objects. If one volume fails, the others
    /// are still updated.
    pub async fn refresh_volumes(&self) -> Result<(), VolumeError> {
        let volumes = self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let mut result = Ok(());
        for volume in volumes.filter(|volume| consists_of_api_objects(volume)) {
            result = result.and(self.refresh_volume(volume).await);
        }
        result
    }

    async fn refresh_volume(&self, volume: &Volume) -> Result<(), VolumeError> {
        let Some((files, _)) = self.collect_files(volume).await? else { return Ok(()) };
        let dir = self.pod_dir.volume_dir(validate_volume_name(&volume.name)?);
        let group = ownership::pod_fs_group(self.pod);
        let replace_files = move || {
            // Do not create a volume that has been removed.
            if !atomic_writer::has_published_files(&dir) {
                return Ok(());
            }
            atomic_writer::publish_files(&dir, files, group)
        };
        Ok(sys::run_blocking(replace_files).await?)
    }

    /// Replaces service account tokens that expire soon.
    pub async fn renew_tokens(&self) -> Result<(), VolumeError> {
        let mut result = Ok(());
        for (volume, source, mode) in token_projections(self.pod) {
            result = result.and(self.renew_token(volume, source, mode).await);
        }
        result
    }

    async fn renew_token(
        &self,
        volume: &Volume,
        source: &ServiceAccountTokenProjection,
        mode: Option<i32>,
    ) -> Result<(), VolumeError> {
        let (file, dir) = (
            self.make_token_file(source, mode).await?,
            self.pod_dir.volume_dir(validate_volume_name(&volume.name)?),
        );
        if file.is_written_to(&dir) { Ok(()) } else { self.refresh_volume(volume).await }
    }

    fn add_downward_api_files<'i>(
        &self,
        items: impl Iterator<Item = &'i DownwardAPIVolumeFile>,
        mode: Option<i32>,
        files: &mut Vec<FileProjection>,
    ) -> Result<(), VolumeError> {
        for item in items {
            let text = if let Some(reference) = &item.field_ref {
                // Volumes are set up before the pod has an address, so `status.podIP` is not available here.
                env::extract_field_path(self.pod, &reference.field_path, self.host_ip, "")
                    .ok_or_else(|| DownwardApiError::UnsupportedField(reference.field_path.clone()))?
            } else if let Some(reference) = &item.resource_field_ref {
                let name = reference.container_name.as_deref().unwrap_or_default();
                let spec = self.pod.spec.as_ref();
                let container = spec.and_then(|spec| crate::pod::containers::find_container(spec, name));
                let container =
                    container.ok_or_else(|| DownwardApiError::ContainerNotFound(name.to_owned()))?;
                let divisor = reference.divisor.as_ref().map(|divisor| divisor.0.as_str());
                env::extract_resource_value(
                    self.pod,
                    &container,
                    &reference.resource,
                    divisor,
                    &self.node_capacity,
                )
                .ok_or_else(|| DownwardApiError::UnsupportedResource(reference.resource.clone()))?
            } else {
                continue;
            };
            files.push(FileProjection::new(&item.path, text.into_bytes(), item.mode.or(mode))?);
        }
        Ok(())
    }
}

fn set_up_empty_dir(
    dir: &Path,
    mount: Option<MemoryFileSystem>,
    mode: u32,
    group: Option<u32>,
    ready_marker: &Path,
) -> io::Result<()> {
    // An emptyDir in memory is lost when the node restarts, but its directory still exists.
    if ready_marker.exists() && dir.exists() && (mount.is_none() || is_mount_point(dir)?) {
        return Ok(());
    }
    create_volume_directory(dir, mount)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
    if let Some(group) = group {
        ownership::grant_group_access(dir, group, GroupAccess::Write)?;
    }
    fs::create_dir_all(ready_marker.parent().unwrap_or(ready_marker))?;
    fs::write(ready_marker, "")
}

/// Creates a volume's directory, and mounts a file system on it if `mount` is set.
fn create_volume_directory(dir: &Path, mount: Option<MemoryFileSystem>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if let Some(MemoryFileSystem { kind, options }) = mount
        && !is_mount_point(dir)?
    {
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        rustix::mount::mount(kind, dir, kind, flags, options.as_c_str())?;
    }
    Ok(())
}

/// Names the types of a volume, which are its fields except `ignored_fields`.
fn list_volume_types(volume: &impl serde::Serialize, ignored_fields: &[&str]) -> String {
    let fields = serde_json::to_value(volume).unwrap_or_default();
    let types = fields.as_object().into_iter().flat_map(|fields| fields.keys());
    let type_names: Vec<&str> =
        types.map(String::as_str).filter(|name| !ignored_fields.contains(name)).collect();
    type_names.join(", ")
}

/// Whether a volume's files come from API objects. The kubelet writes them, and containers cannot.
pub fn consists_of_api_objects(volume: &Volume) -> bool {
    let Volume { config_map, secret, downward_api, projected, .. } = volume;
    config_map.is_some() || secret.is_some() || downward_api.is_some() || projected.is_some()
}

fn uses_volume(container: &Container, volume: &Volume) -> bool {
    container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name)
        || container.volume_devices.iter().flatten().any(|device| device.name == volume.name)
}

/// Whether a volume is that of a CSI driver, or has a claim, which can be bound to one.
pub fn may_be_csi_volume(volume: &Volume) -> bool {
    volume.csi.is_some() || volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
}

/// Returns the ConfigMaps and Secrets that a pod's volumes contain.
pub fn referenced_config_objects(pod: &Pod) -> BTreeSet<ConfigObject> {
    let mut objects = BTreeSet::new();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        let parts = volume.projected.iter().flat_map(|source| source.sources.iter().flatten());
        let secret = volume.secret.as_ref().and_then(|source| source.secret_name.clone());
        objects.extend(volume.config_map.iter().map(|source| ConfigObject::ConfigMap(source.name.clone())));
        objects.extend(secret.map(ConfigObject::Secret));
        for part in parts {
            objects.extend(part.config_map.iter().map(|source| ConfigObject::ConfigMap(source.name.clone())));
            objects.extend(part.secret.iter().map(|source| ConfigObject::Secret(source.name.clone())));
        }
    }
    objects
}

/// Service account tokens in a pod's volumes, with their volume and default file mode.
fn token_projections(
    pod: &Pod,
) -> impl Iterator<Item = (&Volume, &ServiceAccountTokenProjection, Option<i32>)> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let projected = volumes.filter_map(|volume| Some((volume, volume.projected.as_ref()?)));
    projected.flat_map(|(volume, source)| {
        let tokens = source.sources.iter().flatten().filter_map(|part| part.service_account_token.as_ref());
        tokens.map(move |token| (volume, token, source.default_mode))
    })
}

fn validate_volume_name(name: &str) -> Result<&str, VolumeError> {
    if parse_relative_path(name)?.components().count() == 1 {
        Ok(name)
    } else {
        Err(VolumeError::InvalidName(name.to_owned()))
    }
}

/// Adds the requested keys of a ConfigMap or Secret as files, or all keys if `items` is empty.
fn add_selected_keys(
    data: Option<ObjectData>,
    items: &Option<Vec<KeyToPath>>,
    mode: Option<i32>,
    is_optional: Option<bool>,
    files: &mut Vec<FileProjection>,
) -> Result<(), VolumeError> {
    let Some(data) = data else { return Ok(()) };
    let Some(items) = items.as_ref().filter(|items| !items.is_empty()) else {
        for (key, content) in data {
            files.push(FileProjection::new(&key, content, mode)?);
        }
        return Ok(());
    };
    for item in items {
        match data.get(&item.key) {
            Some(content) => {
                files.push(FileProjection::new(&item.path, content.clone(), item.mode.or(mode))?)
            }
            None if is_optional == Some(true) => {}
            None => return Err(VolumeError::KeyNotFound(item.key.clone())),
        }
    }
    Ok(())
}

pub fn unmount_subpaths(dir: &PodDir) -> io::Result<()> {
    let entries = sys::ignore_missing(fs::read_dir(dir.path().join("subpaths")))?;
    entries.into_iter().flatten().try_for_each(|entry| remove_subpath_mount(&entry?.path()))
}

/// Unmounts and deletes a pod's volumes, with everything that its containers mounted there. hostPath, CSI
/// and persistent volumes are outside the pod's directory, so their files stay.
pub fn unmount_all(dir: &PodDir) -> io::Result<()> {
    unmount_subpaths(dir)?;
    for name in ["ready", "claims", "volumes"] {
        let directory = dir.path().join(name);
        sys::unmount_below(&directory)?;
        // A pod has to end also on a failed disk, or its StatefulSet would never replace it.
        sys::ignore_disk_failure(sys::remove_tree(&directory))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
