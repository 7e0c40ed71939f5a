//! Sets up the volumes that are outside of the pod's directory: those of claims, and those of CSI drivers. A link in the
//! pod's directory leads to each.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use csi::PodVolume;
use futures::FutureExt;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, PersistentVolumeSpec, Pod};
use local_volumes::{LocalVolumeError, LocalVolumes, VolumePriorUse};
use sys::is_mount_point;

use super::host_path::set_up_host_path;
use super::mount_options::{self, BindMountOptions};
use super::object_sources::ObjectReadError;
use super::ownership::{self, GroupAccess};
use super::{VolumeError, VolumeMounter, list_volume_types, validate_volume_name};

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

impl VolumeMounter<'_> {
    /// Links the persistent volume that a claim is bound to. While the API is unavailable, an existing link
    /// is reused. If `owner` is set, the claim must have been created for that pod.
    pub(super) async fn mount_claimed_volume(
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
        if let Some(volume) = PodVolume::persistent(self.pod, name, &volume) {
            return self.mount_csi_volume(&volume, name).await;
        }
        let prior_use = VolumePriorUse::new(&volume, self.pod);
        let spec = volume.spec.clone().unwrap_or_default();
        if let Some(node_names) = required_node_names(&spec).filter(|nodes| !nodes.contains(&self.node_name))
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
        let is_block = spec.volume_mode.as_deref() == Some("Block");
        let path = match (&spec.local, &spec.host_path) {
            (Some(local), _) => {
                if !LocalVolumes::is_provisioned(&volume) {
                    self.ensure_no_data_is_awaited(local.path.as_ref()).await?;
                }
                let (volumes, object, path) =
                    (self.local_volumes.clone(), volume.clone(), local.path.clone());
                let path = sys::run_blocking(move || volumes.resolve_path(&object, &path)).await?;
                let file_error = |source| VolumeError::File { path: path.display().to_string(), source };
                let (volumes, object, directory) = (self.local_volumes.clone(), volume.clone(), path.clone());
                // An ephemeral volume needs no record, because the status of its only pod tells whether it was used.
                let needs_record = owner.is_none();
                let prepare = move || {
                    volumes.prepare_mount(&object, &directory, prior_use)?;
                    if needs_record { volumes.directories.record_directory(&directory) } else { Ok(()) }
                };
                sys::run_file_operation(&path, prepare).await.map_err(file_error)??;
                if linked_path.is_none() && LocalVolumes::needs_deleted_pods_to_end(&volume) {
                    self.check_no_deleted_pod_uses(&path).await?;
                }
                // The link is created last. If it exists, the pod's containers may have changed the files
                // already, so their group stays.
                if !read_only && !is_block && linked_path.as_ref() != Some(&path) {
                    self.apply_fs_group(&path).await.map_err(file_error)?;
                }
                path
            }
            (None, Some(source)) => {
                self.ensure_no_data_is_awaited(source.path.as_ref()).await?;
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
        self.link_volume(name, path.clone(), options).await?;
        let volumes = self.local_volumes.clone();
        let result = sys::run_blocking(move || volumes.finish_mount(&volume, &path)).await;
        if result.is_err() && linked_path.is_none() {
            tokio::fs::remove_file(link).await?;
        }
        Ok(result?)
    }

    /// Asks the API, because the kubelet's watch can report a new pod before the deletion of the previous one.
    async fn check_no_deleted_pod_uses(&self, path: &Path) -> Result<(), VolumeError> {
        let (directories, path) = (self.local_volumes.directories.clone(), path.to_owned());
        let pod_dirs: Vec<PathBuf> = sys::run_blocking(move || directories.pods_using(&path).collect()).await;
        if pod_dirs.is_empty() {
            return Ok(());
        }
        let namespace = self.pod.metadata.namespace.as_deref().unwrap_or_default();
        let uids = self.sources.list_undeleted_pod_uids(namespace, self.node_name).await?;
        let is_undeleted = |dir: &PathBuf| uids.iter().any(|uid| dir.ends_with(uid));
        if pod_dirs.iter().all(is_undeleted) { Ok(()) } else { Err(LocalVolumeError::PreviousPodRuns.into()) }
    }

    pub(super) async fn mount_csi_volume(
        &self,
        volume: &PodVolume<'_>,
        name: &str,
    ) -> Result<(), VolumeError> {
        let published = self.csi.mount_volume(volume).boxed().await?;
        let link = self.pod_dir.claimed_volume_link(name);
        if published.needs_fs_group && (published.is_new || tokio::fs::read_link(&link).await.is_err()) {
            // The link is created last, so a later attempt repeats a change of the group that has failed.
            let _ = tokio::fs::remove_file(&link).await;
            let file_error =
                |source| VolumeError::File { path: published.path.display().to_string(), source };
            self.apply_fs_group(&published.path).await.map_err(file_error)?;
        }
        // Not every driver acts on `readonly`. The other options are the driver's.
        self.link_volume(name, published.path, if volume.is_read_only() { "ro" } else { "" }.to_owned()).await
    }

    async fn link_volume(&self, name: &str, path: PathBuf, options: String) -> Result<(), VolumeError> {
        let (link, pod_dir, name) =
            (self.pod_dir.claimed_volume_link(name), self.pod_dir.clone(), name.to_owned());
        let replace_link = move || {
            mount_options::store_mount_options(&pod_dir, &name, &options)?;
            fs::create_dir_all(link.parent().unwrap_or(&link))?;
            sys::ignore_missing(fs::remove_file(&link))?;
            std::os::unix::fs::symlink(path, link)
        };
        Ok(sys::run_blocking(replace_link).await?)
    }

    /// Whether the target of a claim's link still has the volume's files. The link survives a reboot, but mounts
    /// do not.
    async fn is_linked_volume_present(&self, path: PathBuf) -> Result<bool, VolumeError> {
        if path.starts_with(self.pod_dir.path()) || self.csi.is_target_path(&path) {
            return Ok(sys::run_blocking(move || is_mount_point(&path)).await?);
        }
        let (volumes, directory) = (self.local_volumes.clone(), path.clone());
        sys::run_file_operation(&path, move || volumes.resume_mount(&directory)).await??;
        Ok(true)
    }

    /// Gives a persistent volume to the pod's `fsGroup`. Like upstream, the kubelet does so for volumes of
    /// type `local` and `csi`, not `hostPath`. A local volume is skipped while another pod on this node uses it. A CSI
    /// volume has another path for each pod, so it is changed whenever it is published.
    async fn apply_fs_group(&self, volume: &Path) -> io::Result<()> {
        let Some(group) = ownership::pod_fs_group(self.pod) else { return Ok(()) };
        let (volumes, pod_dir, volume) =
            (self.local_volumes.clone(), self.pod_dir.clone(), volume.to_owned());
        let only_on_mismatch = ownership::has_on_root_mismatch_policy(self.pod);
        // Changing the files of a large volume takes minutes.
        let change_group = move || {
            let has_group_access =
                only_on_mismatch && ownership::has_group_access(&volume, group, GroupAccess::Write);
            if has_group_access || volumes.directories.is_used_by_other_pod(&volume, pod_dir.path()) {
                Ok(())
            } else {
                ownership::grant_group_access(&volume, group, GroupAccess::Write)
            }
        };
        sys::run_blocking(change_group).await
    }
}

/// Names of the nodes that can access the volume. `None`: all nodes.
fn required_node_names(volume: &PersistentVolumeSpec) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    // The terms are alternatives. The scheduler checks those that select nodes by other labels.
    for term in &volume.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms {
        let mut requirements = term.match_expressions.iter().flatten();
        let requirement = requirements.find(|r| r.key == "kubernetes.io/hostname" && r.operator == "In")?;
        names.extend(requirement.values.iter().flatten().map(String::as_str));
    }
    Some(names).filter(|names| !names.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_term_of_a_node_affinity_adds_nodes() {
        let term =
            |key, value| json!({"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]});
        let host = |name| term("kubernetes.io/hostname", name);
        let nodes = |terms: &[Value]| {
            let spec = json!({"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}});
            required_node_names(&serde_json::from_value(spec).unwrap()).map(|names| names.join(" "))
        };
        assert_eq!(nodes(&[host("n1"), host("n2")]).as_deref(), Some("n1 n2"));
        assert_eq!(nodes(&[host("n1"), term("disk", "shared")]), None);
    }
}
