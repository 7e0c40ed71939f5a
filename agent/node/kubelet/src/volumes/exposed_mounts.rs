//! Shows the volumes of pods at upstream's paths, `/var/lib/kubelet/pods/UID/volumes/PLUGIN/NAME`, where backup programs
//! such as Velero read and restore them. These are bind mounts, because such a program cannot follow a link out of the
//! directory that it has mounted. Containers do not use them, and CSI drivers mount their volumes there themselves.
//!
//! This module removes only its marker files and empty directories, so it cannot delete the files of a volume.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Volume};
use kube_core::ResourceExt;
use resources::rules::storage::ephemeral_volume_claim;
use rustix::fs::CWD;
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};
use sys::{Backoff, ignore_missing, list_directory};

use crate::error_message::ErrorMessage;
use crate::node::local_node::LocalNode;
use crate::pod::files::PodDir;
use crate::state_machine::types::KubernetesEvent;
use crate::volumes::object_sources::ObjectSources;
use crate::volumes::{VolumeError, validate_volume_name};

/// A pod's directory has this file while its volumes may be mounted in it. The directories that another kubelet has left
/// lack it, and stay as they are.
const MARKER_FILE: &str = "bramble-mounts";
const CSI_PLUGIN: &str = "kubernetes.io~csi";
/// Upstream's mode. It keeps the node's users out of volumes that every user of a container may write to.
const DIRECTORY_MODE: u32 = 0o750;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// The directory of one pod below the kubelet's directory.
#[derive(Clone)]
pub struct ExposedPodDir(PathBuf);

impl ExposedPodDir {
    /// Returns `None` if the kubelet may not mount file systems.
    pub fn of_pod(node: &LocalNode, uid: &str) -> Option<ExposedPodDir> {
        let directory = PodDir::new(&node.config.kubelet_dir, uid);
        node.config.can_mount.then(|| ExposedPodDir(directory.path().to_owned()))
    }

    /// Runs the changes of one directory in turn, so that no mount is added during or after its removal.
    async fn change(
        &self,
        change: impl FnOnce(&Self) -> io::Result<()> + Send + 'static,
    ) -> Result<(), VolumeError> {
        let directory = self.clone();
        let result = sys::run_file_operation(&self.0, move || change(&directory)).await;
        result.flatten().map_err(|source| VolumeError::File { path: self.0.display().to_string(), source })
    }

    async fn create(&self) -> Result<(), VolumeError> {
        self.change(|directory| {
            DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&directory.0)?;
            if directory.has_marker() { Ok(()) } else { fs::write(directory.0.join(MARKER_FILE), "") }
        })
        .await
    }

    fn has_marker(&self) -> bool {
        self.0.join(MARKER_FILE).exists()
    }

    /// Mounts `source` at `volumes/PLUGIN/NAME`, unless it is there already or the pod's directory was removed.
    async fn mount(&self, source: &Path, plugin: &str, name: &str) -> Result<(), VolumeError> {
        let target = self.0.join("volumes").join(plugin).join(validate_volume_name(name)?);
        // Only this step blocks while an NFS server is down, so the pod's removal does not have to wait for the server.
        let paths = (source.to_owned(), target.clone());
        let mount = sys::run_file_operation(source, move || clone_mount(&paths.0, &paths.1)).await.flatten();
        let mount =
            mount.map_err(|error| VolumeError::File { path: source.display().to_string(), source: error })?;
        let Some(mount) = mount else { return Ok(()) };
        self.change(
            move |directory| if directory.has_marker() { attach_mount(&mount, &target) } else { Ok(()) },
        )
        .await
    }

    /// Unmounts the volumes, and removes the directory unless it has CSI volumes.
    pub async fn remove(&self) -> Result<(), VolumeError> {
        self.change(Self::unmount_volumes).await
    }

    fn unmount_volumes(&self) -> io::Result<()> {
        if !self.has_marker() {
            return Ok(());
        }
        let volumes = self.0.join("volumes");
        for plugin in list_directory(&volumes).into_iter().filter(|plugin| !plugin.ends_with(CSI_PLUGIN)) {
            sys::unmount_below(&plugin)?;
            // A directory stays if a program has written to it while nothing was mounted.
            for directory in list_directory(&plugin).into_iter().chain([plugin]) {
                let _ = fs::remove_dir(directory);
            }
        }
        let _ = fs::remove_dir(volumes);
        // A card that has become read-only must not keep pods from ending, because their volumes on a data disk could
        // then not be moved. The next start of the agent finds the marker and tries again.
        let _ = fs::remove_file(self.0.join(MARKER_FILE));
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }
}

/// Returns a detached bind mount of `source`, or `None` if `target` shows this directory already.
fn clone_mount(source: &Path, target: &Path) -> io::Result<Option<OwnedFd>> {
    let file_id = |path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    if file_id(target).ok() == Some(file_id(source)?) {
        return Ok(None);
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(Some(rustix::mount::open_tree(CWD, source, flags)?))
}

fn attach_mount(mount: &OwnedFd, target: &Path) -> io::Result<()> {
    // An earlier mount shows a directory that the volume no longer has, for example after a move to a data disk.
    sys::unmount_below(target)?;
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(target)?;
    rustix::mount::move_mount(mount, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    // Otherwise, file systems that are later mounted inside the volume would appear here too.
    Ok(rustix::mount::mount_change(target, MountPropagationFlags::PRIVATE)?)
}

fn list_pod_dirs(kubelet_dir: &Path) -> impl Iterator<Item = ExposedPodDir> {
    list_directory(&kubelet_dir.join("pods")).into_iter().map(ExposedPodDir).filter(ExposedPodDir::has_marker)
}

/// Returns the UIDs of the pods that have a directory. This blocks.
pub fn list_pod_uids(kubelet_dir: &Path) -> Vec<String> {
    list_pod_dirs(kubelet_dir).filter_map(|dir| Some(dir.0.file_name()?.to_str()?.to_owned())).collect()
}

/// Removes the bind mounts of all pods from the kubelet's directory, after their containers have stopped. This blocks.
pub fn remove_exposed_mounts(kubelet_dir: &Path) {
    for directory in list_pod_dirs(kubelet_dir) {
        if let Err(error) = directory.unmount_volumes() {
            tracing::warn!(path = %directory.0.display(), %error, "cannot unmount volumes of pod");
        }
    }
}

/// Creates the directory of a pod. Velero does not start if a running pod has none, even a pod without volumes.
pub async fn create_exposed_pod_dir(node: &LocalNode, pod: &Pod) -> Result<(), VolumeError> {
    let Some(directory) = ExposedPodDir::of_pod(node, &pod.uid().unwrap_or_default()) else { return Ok(()) };
    directory.create().await.inspect_err(|error| report_failure(node, pod, error))
}

/// Mounts the volumes that are set up in `dir`. If one volume fails, the others are still mounted.
pub async fn expose_volumes(node: &LocalNode, pod: &Pod, dir: &PodDir) -> Result<(), VolumeError> {
    let Some(directory) = ExposedPodDir::of_pod(node, &pod.uid().unwrap_or_default()) else { return Ok(()) };
    let mut result = Ok(());
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        result = result.and(match plugin_of_inline_volume(volume) {
            Some(plugin) => directory.mount(&dir.volume_dir(&volume.name), plugin, &volume.name).await,
            None => expose_claim(node, pod, volume, dir, &directory).await,
        });
    }
    result
}

/// Repeats [`expose_volumes`] until it succeeds. The pod runs meanwhile, because only its backups need the mounts.
/// `is_dir_missing` is true if [`create_exposed_pod_dir`] has failed, which is then repeated first.
pub async fn expose_volumes_with_retries(
    node: Arc<LocalNode>,
    pod: Arc<Pod>,
    dir: PodDir,
    is_dir_missing: bool,
) {
    let mut backoff = RETRY_BACKOFF;
    while is_dir_missing && create_exposed_pod_dir(&node, &pod).await.is_err() {
        backoff.wait().await;
    }
    while let Err(error) = expose_volumes(&node, &pod, &dir).await {
        report_failure(&node, &pod, &error);
        backoff.wait().await;
    }
}

fn report_failure(node: &LocalNode, pod: &Pod, error: &VolumeError) {
    let (root, error) = (node.config.kubelet_dir.display(), ErrorMessage::new(error));
    let message = format!("cannot show the pod's volumes to backup programs in {root}: {error}");
    node.record_pod_event(
        pod,
        KubernetesEvent { is_warning: true, reason: "FailedToExposeVolume".into(), message, container: None },
    );
}

/// Returns upstream's directory for a volume whose files are in the pod's own directory.
fn plugin_of_inline_volume(volume: &Volume) -> Option<&'static str> {
    let plugins = [
        (volume.empty_dir.is_some(), "kubernetes.io~empty-dir"),
        (volume.config_map.is_some(), "kubernetes.io~configmap"),
        (volume.secret.is_some(), "kubernetes.io~secret"),
        (volume.downward_api.is_some(), "kubernetes.io~downward-api"),
        (volume.projected.is_some(), "kubernetes.io~projected"),
        (volume.nfs.is_some(), "kubernetes.io~nfs"),
    ];
    plugins.into_iter().find_map(|(is_match, plugin)| is_match.then_some(plugin))
}

/// Mounts the volume of a claim under the name of its PersistentVolume. As upstream, host paths get no mount.
async fn expose_claim(
    node: &LocalNode,
    pod: &Pod,
    volume: &Volume,
    dir: &PodDir,
    directory: &ExposedPodDir,
) -> Result<(), VolumeError> {
    let claim = match &volume.persistent_volume_claim {
        Some(claim) => claim.claim_name.clone(),
        None if volume.ephemeral.is_some() => {
            ephemeral_volume_claim(&pod.name_any(), &volume.name).claim_name
        }
        None => return Ok(()),
    };
    // A claim that no container uses has no link.
    let source = ignore_missing(tokio::fs::read_link(dir.claimed_volume_link(&volume.name)).await)?;
    let Some(source) = source.filter(|path| !node.csi.is_target_path(path)) else { return Ok(()) };
    let object = node.sources.get_claimed_volume(&pod.namespace().unwrap_or_default(), &claim, None).await?;
    let plugin = match &object.spec {
        Some(spec) if spec.nfs.is_some() => "kubernetes.io~nfs",
        Some(spec) if spec.local.is_some() && spec.volume_mode.as_deref() != Some("Block") => {
            "kubernetes.io~local-volume"
        }
        _ => return Ok(()),
    };
    directory.mount(&source, plugin, &object.name_any()).await
}

#[cfg(test)]
mod as_root {
    use rustix::mount::MountFlags;
    use rustix::thread::UnshareFlags;

    use super::*;

    const PLUGIN: &str = "kubernetes.io~local-volume";

    /// Must be called before the runtime starts a thread, because only later threads inherit the namespace.
    fn enter_mount_namespace() {
        // SAFETY: `NEWNS` does not affect file descriptors, and only this thread changes its namespace.
        #[allow(unsafe_code)]
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS | UnshareFlags::NEWNS) }.unwrap();
        // The mounts are shared as under systemd, but not with the machine.
        for propagation in [MountPropagationFlags::PRIVATE, MountPropagationFlags::SHARED] {
            rustix::mount::mount_change("/", MountPropagationFlags::REC | propagation).unwrap();
        }
    }

    fn create_directory_with_file(path: PathBuf, text: &str) -> PathBuf {
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("file"), text).unwrap();
        path
    }

    #[tokio::test]
    async fn mounts_follow_their_volume_and_their_removal_deletes_no_file() {
        enter_mount_namespace();
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let [old, new] = ["old", "new"].map(|name| create_directory_with_file(root.join(name), name));
        let foreign_volume = root.join("pods/foreign/volumes").join(PLUGIN).join("pv");
        fs::create_dir_all(&foreign_volume).unwrap();
        let directory = ExposedPodDir(root.join("pods/u"));
        let target = directory.0.join("volumes").join(PLUGIN).join("pv");
        directory.create().await.unwrap();
        for (source, text) in [(&old, "old"), (&old, "old"), (&new, "new")] {
            directory.mount(source, PLUGIN, "pv").await.unwrap();
            assert_eq!(fs::read_to_string(target.join("file")).unwrap(), text);
            let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap();
            assert_eq!(sys::parse_mountinfo(&table).filter(|mount| mount.mount_point == target).count(), 1);
        }
        let (inner_mount, csi_mount) =
            (new.join("disk"), directory.0.join("volumes").join(CSI_PLUGIN).join("v"));
        for path in [&inner_mount, &csi_mount] {
            fs::create_dir_all(path).unwrap();
            rustix::mount::mount_bind(&old, path).unwrap();
        }
        let stray_files = create_directory_with_file(target.with_file_name("unmounted"), "stray");
        assert_eq!(list_pod_uids(root), ["u"]);

        remove_exposed_mounts(root);
        directory.mount(&new, PLUGIN, "pv").await.unwrap();
        assert!(!target.exists() && list_pod_uids(root).is_empty() && foreign_volume.exists());
        for path in [&old, &new, &inner_mount, &csi_mount, &stray_files] {
            assert!(path.join("file").exists(), "{}", path.display());
        }
        sys::unmount_below(root).unwrap();
    }

    #[tokio::test]
    async fn volumes_are_unmounted_from_a_read_only_card() {
        enter_mount_namespace();
        let root = tempfile::tempdir().unwrap();
        let [volume, card] = ["v", "card"].map(|name| create_directory_with_file(root.path().join(name), ""));
        rustix::mount::mount_bind(&card, &card).unwrap();
        let directory = ExposedPodDir(card.join("pods/u"));
        directory.create().await.unwrap();
        directory.mount(&volume, PLUGIN, "pv").await.unwrap();
        rustix::mount::mount_remount(&card, MountFlags::BIND | MountFlags::RDONLY, "").unwrap();
        directory.remove().await.unwrap();
        assert!(!sys::is_mount_point(&directory.0.join("volumes").join(PLUGIN).join("pv")).unwrap());
        assert_eq!(list_pod_uids(&card), ["u"]);
        sys::unmount_below(root.path()).unwrap();
    }
}
