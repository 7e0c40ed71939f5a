//! The paths of mounts below the kubelet's directory, and the file `vol_data.json` that describes each mount.
//!
//! The functions of [`MountRecord`] block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use resources::rules::storage::{CsiVolumeId, sha256_hex};
use serde::{Deserialize, Serialize};
use sys::ignore_missing;

use crate::error::{CsiError, file_error};

const RECORD_FILE: &str = "vol_data.json";
const PODS_DIRECTORY: &str = "pods";
const POD_VOLUMES_DIRECTORY: &str = "volumes/kubernetes.io~csi";
const STAGING_DIRECTORY: &str = "plugins/kubernetes.io/csi";
const BLOCK_DIRECTORY: &str = "plugins/kubernetes.io/csi/volumeDevices";
pub(crate) const REGISTRY_DIRECTORY: &str = "plugins_registry";
const DIRECTORY_MODE: u32 = 0o750;

/// Creates the directories that the pods of drivers mount, and lets mounts in them propagate.
pub(crate) fn create_kubelet_directories(root: &Path) -> Result<(), CsiError> {
    for name in [PODS_DIRECTORY, "plugins", REGISTRY_DIRECTORY] {
        create_directory(&root.join(name))?;
    }
    sys::make_mount_shared(root).map_err(file_error("share the mount of", root))
}

/// Removes `root` and the directories that this crate has created in it, as far as they are empty.
pub fn remove_empty_directories(root: &Path) {
    let parents = [BLOCK_DIRECTORY, STAGING_DIRECTORY].map(|name| root.join(name));
    let others =
        ["plugins/kubernetes.io", "plugins", PODS_DIRECTORY, REGISTRY_DIRECTORY].map(|name| root.join(name));
    let children = parents.iter().flat_map(|parent| list_subdirectories(parent).chain([parent.clone()]));
    for directory in children.chain(others).chain([root.to_owned()]) {
        let _ = fs::remove_dir(directory);
    }
}

/// Unmounts all volumes without their drivers, and removes their records. Returns what has failed.
pub fn force_unmount_all(root: &Path) -> Vec<CsiError> {
    let unmount = |record: MountRecord| {
        // An access to the target of a share would block while its server is down.
        let path = match record.volume_mode {
            VolumeMode::Filesystem => record.directory(root),
            VolumeMode::Block => record.target(root),
        };
        sys::unmount_below(&path).map_err(file_error("unmount", &path))?;
        record.remove(root)
    };
    MountRecord::load_all(root).into_iter().filter_map(|record| unmount(record).err()).collect()
}

fn create_directory(path: &Path) -> Result<(), CsiError> {
    // A driver may have mounted a share at this path, and an access would block while the server is down.
    if sys::is_mount_point(path).map_err(file_error("examine", path))? {
        return Ok(());
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
        .map_err(file_error("create", path))
}

/// A volume that is staged, or published for a pod. The first fields are upstream's, which some drivers read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MountRecord {
    pub(crate) driver_name: String,
    pub(crate) volume_handle: String,
    /// The name of the PersistentVolume, or that of an inline volume in its pod.
    #[serde(rename = "specVolID")]
    pub(crate) spec_name: String,
    /// The name of the VolumeAttachment, if the volume needs one.
    #[serde(rename = "attachmentID", default, skip_serializing_if = "Option::is_none")]
    pub(crate) attachment: Option<String>,
    /// `Block` or `Filesystem`.
    pub(crate) volume_mode: VolumeMode,
    /// `None` if the volume is staged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<PodReference>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VolumeMode {
    Filesystem,
    Block,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodReference {
    pub(crate) uid: String,
    /// The name of the volume in the pod's spec.
    pub(crate) volume: String,
}

impl MountRecord {
    pub(crate) fn volume_id(&self) -> CsiVolumeId {
        CsiVolumeId { driver: self.driver_name.clone(), handle: self.volume_handle.clone() }
    }

    pub(crate) fn pod_uid(&self) -> Option<&str> {
        self.pod.as_ref().map(|pod| pod.uid.as_str())
    }

    pub(crate) fn directory(&self, root: &Path) -> PathBuf {
        match self.pod_uid() {
            Some(uid) => {
                root.join(PODS_DIRECTORY).join(uid).join(POD_VOLUMES_DIRECTORY).join(&self.spec_name)
            }
            None => {
                root.join(STAGING_DIRECTORY).join(&self.driver_name).join(sha256_hex(&self.volume_handle))
            }
        }
    }

    /// The path at which the driver mounts the volume.
    pub(crate) fn target(&self, root: &Path) -> PathBuf {
        match (self.volume_mode, self.pod_uid()) {
            (VolumeMode::Filesystem, Some(_)) => self.directory(root).join("mount"),
            (VolumeMode::Filesystem, None) => self.directory(root).join("globalmount"),
            (VolumeMode::Block, Some(uid)) => {
                root.join(BLOCK_DIRECTORY).join("publish").join(&self.spec_name).join(uid)
            }
            (VolumeMode::Block, None) => root.join(BLOCK_DIRECTORY).join("staging").join(&self.spec_name),
        }
    }

    /// Saves the record, and creates the directories that the driver expects.
    pub(crate) fn save(&self, root: &Path) -> Result<(), CsiError> {
        let (directory, target) = (self.directory(root), self.target(root));
        let path = directory.join(RECORD_FILE);
        if read_record(&path).ok().as_ref() != Some(self) {
            create_directory(&directory)?;
            let write = || {
                sys::write_atomic(&path, &serde_json::to_vec(self)?)?;
                let mut parents = directory.ancestors().skip(1).take_while(|parent| parent.starts_with(root));
                parents.try_for_each(|parent| File::open(parent)?.sync_all())
            };
            write().map_err(file_error("write", &path))?;
        }
        // The driver creates the target of a pod.
        create_directory(if self.pod.is_some() { target.parent().unwrap_or(root) } else { &target })
    }

    /// Removes the target and the record, after the driver has unmounted the volume. Fails if the target has files.
    pub(crate) fn remove(&self, root: &Path) -> Result<(), CsiError> {
        let (directory, target) = (self.directory(root), self.target(root));
        if sys::is_mount_point(&target).map_err(file_error("examine", &target))? {
            return Err(CsiError::StillMounted(target));
        }
        let is_directory = fs::symlink_metadata(&target).is_ok_and(|metadata| metadata.is_dir());
        let result = if is_directory { fs::remove_dir(&target) } else { fs::remove_file(&target) };
        ignore_missing(result).map_err(file_error("remove", &target))?;
        let path = directory.join(RECORD_FILE);
        for file in [path.with_extension("tmp"), path] {
            ignore_missing(fs::remove_file(&file)).map_err(file_error("remove", &file))?;
        }
        // The removal stops at a directory that other mounts still need. The directories that all volumes share stay.
        let pod_directory = self.pod_uid().map(|uid| root.join(PODS_DIRECTORY).join(uid));
        let own_directory = pod_directory.as_deref().unwrap_or(&directory);
        let _ = directory
            .ancestors()
            .take_while(|parent| parent.starts_with(own_directory))
            .try_for_each(fs::remove_dir);
        if self.volume_mode == VolumeMode::Block && self.pod.is_some() {
            let _ = fs::remove_dir(target.parent().unwrap_or(&target));
        }
        Ok(())
    }

    /// Reads all records. Those that another kubelet has left are reported and skipped.
    pub(crate) fn load_all(root: &Path) -> Vec<Self> {
        let pods = list_subdirectories(&root.join(PODS_DIRECTORY)).map(|pod| pod.join(POD_VOLUMES_DIRECTORY));
        let parents = pods.chain(list_subdirectories(&root.join(STAGING_DIRECTORY)));
        let paths = parents
            .flat_map(|parent| list_subdirectories(&parent))
            .map(|directory| directory.join(RECORD_FILE));
        let read = |path: PathBuf| match read_record(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %path.display(), %error, "cannot read record of CSI volume");
                None
            }
            result => result.ok(),
        };
        paths.filter_map(read).collect()
    }
}

fn read_record(path: &Path) -> io::Result<MountRecord> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

fn list_subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(volume_mode: VolumeMode, pod: Option<&str>) -> MountRecord {
        MountRecord {
            driver_name: "nas".to_owned(),
            volume_handle: "abc".to_owned(),
            spec_name: "pv".to_owned(),
            attachment: None,
            volume_mode,
            pod: pod.map(|uid| PodReference { uid: uid.to_owned(), volume: "data".to_owned() }),
        }
    }

    #[test]
    fn records_are_found_again_at_the_paths_of_upstream() {
        let hash = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        for (record, target) in [
            (record(VolumeMode::Filesystem, Some("u")), "pods/u/volumes/kubernetes.io~csi/pv/mount"),
            (
                record(VolumeMode::Filesystem, None),
                &format!("plugins/kubernetes.io/csi/nas/{hash}/globalmount"),
            ),
            (record(VolumeMode::Block, Some("u")), "plugins/kubernetes.io/csi/volumeDevices/publish/pv/u"),
            (record(VolumeMode::Block, None), "plugins/kubernetes.io/csi/volumeDevices/staging/pv"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            record.save(root).unwrap();
            assert_eq!(record.target(root), root.join(target));
            assert_eq!(root.join(target).exists(), record.pod.is_none());
            assert_eq!(MountRecord::load_all(root), std::slice::from_ref(&record));
            record.remove(root).unwrap();
            assert!(
                MountRecord::load_all(root).is_empty()
                    && !root.join("pods/u").exists()
                    && !root.join(target).exists()
            );
        }
    }

    #[test]
    fn files_in_a_target_are_never_deleted() {
        let root = tempfile::tempdir().unwrap();
        let record = record(VolumeMode::Filesystem, None);
        record.save(root.path()).unwrap();
        let file = record.target(root.path()).join("photo");
        fs::write(&file, "").unwrap();
        assert!(record.remove(root.path()).is_err() && file.exists());
        assert_eq!(MountRecord::load_all(root.path()), [record]);
    }
}
