//! Sets up a pod's volumes before its containers start, and removes them after its containers have ended.
//!
//! Setup can be repeated safely: after a restart of the agent, existing volumes and mounts are reused.

pub(crate) mod atomic_writer;
mod host_path;
mod local;
mod memory_file_system;
mod mount_options;
mod nfs;
pub(crate) mod object_sources;
pub(crate) mod ownership;
pub(crate) mod subpath;
pub(crate) mod sync;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, KeyToPath, NFSVolumeSource, PersistentVolumeClaimVolumeSource,
    PersistentVolumeSpec, Pod, ServiceAccountTokenProjection, Volume,
};
use kube_core::ResourceExt;
use resources::rules::storage::ephemeral_volume_claim;
use rustix::mount::MountFlags;
use sys::is_mount_point;

use crate::container::env::{self, DownwardApiError, NodeCapacity, allow_missing_if_optional};
use crate::pod::files::PodDir;
use crate::volumes::atomic_writer::FileProjection;
use crate::volumes::atomic_writer::RelativePathError;
use crate::volumes::atomic_writer::parse_relative_path;
use crate::volumes::host_path::set_up_host_path;
use crate::volumes::local::VolumeHistory;
pub use crate::volumes::local::{LocalVolumeError, LocalVolumes};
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
    #[error("hostPath type check failed: {path} is not {expected}")]
    HostPathType { path: String, expected: &'static str },
    #[error("hostPath type {0:?} is unknown")]
    UnknownHostPathType(String),
    #[error("the agent of this node may not mount file systems: run it as root")]
    MountNotPermitted,
    #[error(transparent)]
    Nfs(#[from] NfsError),
    #[error(transparent)]
    Local(#[from] LocalVolumeError),
}

/// Sets up the volumes of one pod and keeps their files up to date.
pub struct VolumeMounter<'a> {
    pub pod: &'a Pod,
    pub pod_dir: &'a PodDir,
    pub sources: &'a dyn ObjectSources,
    pub local_volumes: &'a LocalVolumes,
    pub node_name: &'a str,
    pub host_ip: &'a str,
    pub node_capacity: NodeCapacity,
    /// Whether file systems may be mounted. Only tests run without mounts: Secrets are then written to disk.
    pub can_mount: bool,
}

impl VolumeMounter<'_> {
    /// Sets up all volumes of the pod.
    pub async fn mount_all(&self) -> Result<(), MountVolumeError> {
        let Some(spec) = &self.pod.spec else { return Ok(()) };
        for volume in spec.volumes.iter().flatten() {
            let mount_error = |source| MountVolumeError { volume: volume.name.clone(), source };
            self.mount_volume(volume).await.map_err(mount_error)?;
        }
        Ok(())
    }

    async fn mount_volume(&self, volume: &Volume) -> Result<(), VolumeError> {
        let dir = self.pod_dir.volume_dir(validate_volume_name(&volume.name)?);
        if let Some(source) = &volume.host_path {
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
            let (mount, group) = (mount.filter(|_| self.can_mount), ownership::pod_fs_group(self.pod));
            let set_up = move || set_up_empty_dir(&dir, mount, group, &ready_marker);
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

    /// Links the persistent volume that a claim is bound to. While the API is unavailable, an existing link
    /// is reused. If `owner` is set, the claim must have been created for that pod.
    async fn mount_claimed_volume(
        &self,
        source: &PersistentVolumeClaimVolumeSource,
        owner: Option<&Pod>,
        name: &str,
    ) -> Result<(), VolumeError> {
        let (claim, read_only) = (&source.claim_name, source.read_only == Some(true));
        let link = &self.pod_dir.claimed_volume_link(name);
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let linked_path = tokio::fs::read_link(link).await.ok();
        let volume = match self.sources.get_claimed_volume(namespace, claim, owner).await {
            Ok(volume) => volume,
            Err(error) => {
                let is_unavailable = matches!(error, ObjectReadError::Unavailable { .. });
                return match linked_path.filter(|_| is_unavailable) {
                    Some(ref path) if self.is_linked_volume_present(path.clone()).await? => Ok(()),
                    _ => Err(error.into()),
                };
            }
        };
        let history = VolumeHistory::new(&volume, self.pod);
        let provisioned_name = local::provisioned_name(&volume);
        let spec = volume.spec.unwrap_or_default();
        if let Some(node_names) =
            required_node_names(&spec).filter(|nodes| !nodes.iter().any(|node| node == self.node_name))
        {
            return Err(VolumeError::VolumeOnOtherNode {
                claim: claim.clone(),
                nodes: node_names.join(", "),
            });
        }
        // The options of an NFS volume apply when the node mounts it.
        let options = spec.mount_options.as_ref().filter(|_| spec.nfs.is_none());
        let options = options.map(|options| options.join(",")).unwrap_or_default();
        let read_only = read_only || BindMountOptions::parse(&options).read_only;
        let path = match (&spec.local, &spec.host_path) {
            (Some(local), _) => {
                let (volumes, path) = (self.local_volumes.clone(), PathBuf::from(&local.path));
                let path =
                    sys::run_blocking(move || volumes.resolve_path(&path, provisioned_name.as_deref()))
                        .await?;
                let file_error = |source| VolumeError::File { path: path.display().to_string(), source };
                let (volumes, directory) = (self.local_volumes.clone(), path.clone());
                // An ephemeral volume needs no record, because the status of its only pod tells whether it was used.
                let needs_record = owner.is_none();
                let prepare = move || {
                    volumes.prepare_directory(&directory, history)?;
                    if needs_record { volumes.record_directory(&directory) } else { Ok(()) }
                };
                sys::run_file_operation(&path, prepare).await.map_err(file_error)??;
                // The link is created last. If it exists, the pod's containers may have changed the files
                // already, so their group stays.
                if !read_only && linked_path.as_ref() != Some(&path) {
                    self.apply_fs_group(&path).await.map_err(file_error)?;
                }
                path
            }
            (None, Some(source)) => {
                set_up_host_path(source).await?;
                PathBuf::from(&source.path)
            }
            _ => match &spec.nfs {
                Some(source) => {
                    let dir = self.pod_dir.volume_dir(validate_volume_name(name)?);
                    self.mount_nfs(source, spec.mount_options.as_deref().unwrap_or_default(), &dir).await?;
                    dir
                }
                None => {
                    return Err(VolumeError::UnsupportedType(list_volume_types(&spec, &NON_SOURCE_FIELDS)));
                }
            },
        };
        let (link, pod_dir, name) = (link.clone(), self.pod_dir.clone(), name.to_owned());
        let replace_link = move || {
            mount_options::store_mount_options(&pod_dir, &name, &options)?;
            fs::create_dir_all(link.parent().unwrap_or(&link))?;
            match fs::remove_file(&link) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            std::os::unix::fs::symlink(path, link)
        };
        Ok(sys::run_blocking(replace_link).await?)
    }

    /// Whether the target of a claim's link still has the volume's files. The link survives a reboot, but mounts
    /// do not.
    async fn is_linked_volume_present(&self, path: PathBuf) -> Result<bool, VolumeError> {
        if path.starts_with(self.pod_dir.path()) {
            return Ok(sys::run_blocking(move || is_mount_point(&path)).await?);
        }
        let (volumes, directory) = (self.local_volumes.clone(), path.clone());
        sys::run_file_operation(&path, move || volumes.check_directory(&directory)).await??;
        Ok(true)
    }

    /// Gives a persistent volume to the pod's `fsGroup`. Like upstream, the kubelet does so for volumes of
    /// type `local`, not `hostPath`, and only if no other pod on this node uses the volume.
    async fn apply_fs_group(&self, volume: &Path) -> io::Result<()> {
        let Some(group) = ownership::pod_fs_group(self.pod) else { return Ok(()) };
        let (volumes, pod_dir, volume) =
            (self.local_volumes.clone(), self.pod_dir.clone(), volume.to_owned());
        let only_on_mismatch = ownership::has_on_root_mismatch_policy(self.pod);
        // Changing the files of a large volume takes minutes.
        let change_group = move || {
            let has_group_access =
                only_on_mismatch && ownership::has_group_access(&volume, group, GroupAccess::Write);
            if has_group_access || volumes.is_used_by_other_pod(&volume, &pod_dir) {
                Ok(())
            } else {
                ownership::grant_group_access(&volume, group, GroupAccess::Write)
            }
        };
        sys::run_blocking(change_group).await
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
                env::extract_resource_value(&container, &reference.resource, divisor, &self.node_capacity)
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
    group: Option<u32>,
    ready_marker: &Path,
) -> io::Result<()> {
    // An emptyDir in memory is lost when the node restarts, but its directory still exists.
    if ready_marker.exists() && dir.exists() && (mount.is_none() || is_mount_point(dir)?) {
        return Ok(());
    }
    create_volume_directory(dir, mount)?;
    // Upstream's mode: any user in any container may write.
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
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

/// Fields of a PersistentVolume's spec that do not specify the type of the volume.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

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

/// Names of the nodes that can access the volume. `None`: all nodes.
fn required_node_names(volume: &PersistentVolumeSpec) -> Option<&Vec<String>> {
    let terms = &volume.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    let mut requirements = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    requirements.find(|r| r.key == "kubernetes.io/hostname" && r.operator == "In")?.values.as_ref()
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

/// Unmounts and deletes a pod's volumes, with everything that its containers mounted there. hostPath and
/// persistent volumes are outside the pod's directory, so their files stay.
pub fn unmount_all(dir: &PodDir) -> io::Result<()> {
    match fs::read_dir(dir.path().join("subpaths")) {
        Ok(mut entries) => entries.try_for_each(|entry| remove_subpath_mount(&entry?.path()))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    for name in ["ready", "claims", "volumes"] {
        let directory = dir.path().join(name);
        sys::unmount_below(&directory)?;
        sys::remove_tree(&directory)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
