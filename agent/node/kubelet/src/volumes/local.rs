//! The directories of persistent volumes of type `local`, which includes those of the class `local-path`.
//!
//! A missing directory is either a new volume or a disk that is not mounted, and an application must not start with
//! an empty directory in place of its data. So the node keeps a record of each directory that it has used, outside
//! of the volumes' disks. Records outlive their volumes, because a restored backup can bring a volume back.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube_core::ResourceExt;
use resources::rules::storage::LOCAL_VOLUMES_DIR;
use ring::digest::{SHA256, digest};
use sys::{FileReplacement, is_mount_point};

use crate::pod::files::PodDir;

const RECORDS_DIR: &str = "volume-records";
/// Holds the cluster's revision at which this node began to keep records.
const FIRST_REVISION_FILE: &str = "first-revision";

/// Why the directory of a local volume cannot be used or deleted. The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum LocalVolumeError {
    #[error(
        "the volume's directory {0} is missing: mount its disk, or restore it from a backup. To start with an empty \
         volume, type `mkdir -p -m 777 {0}` on the node"
    )]
    DirectoryMissing(PathBuf),
    #[error(
        "the volume {path} is on the disk at {mount_point}, which is not mounted: mount it. If the volume has moved, \
         type `rm {record}` on the node"
    )]
    DiskNotMounted { path: PathBuf, mount_point: PathBuf, record: PathBuf },
    #[error("a pod on this node still uses the volume {0}")]
    InUse(PathBuf),
    #[error("{path}")]
    File { path: PathBuf, source: io::Error },
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> LocalVolumeError {
    move |source| LocalVolumeError::File { path: path.to_owned(), source }
}

/// What the API tells about the earlier use of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeHistory {
    /// The pod has run with this volume.
    Used,
    /// The volume was provisioned for this pod, which has never run.
    New,
    /// An earlier pod may have used the volume, which was last changed at this revision.
    Unknown { revision: u64 },
}

impl VolumeHistory {
    pub fn new(volume: &PersistentVolume, pod: &Pod) -> VolumeHistory {
        let lists = pod
            .status
            .iter()
            .flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
        let creation_times =
            pod.metadata.creation_timestamp.as_ref().zip(volume.metadata.creation_timestamp.as_ref());
        if lists.flatten().flatten().any(|container| container.container_id.is_some()) {
            VolumeHistory::Used
        } else if creation_times.is_some_and(|(pod_time, volume_time)| pod_time <= volume_time) {
            VolumeHistory::New
        } else {
            let revision = volume.resource_version().and_then(|version| version.parse().ok());
            VolumeHistory::Unknown { revision: revision.unwrap_or(0) }
        }
    }
}

/// The local volumes of this node. All methods block.
#[derive(Clone, Debug)]
pub struct LocalVolumes {
    state_dir: PathBuf,
    /// The parent directory of the volumes that Bramble provisions.
    provisioned_dir: PathBuf,
}

impl LocalVolumes {
    pub fn new(state_dir: &Path) -> LocalVolumes {
        LocalVolumes { state_dir: state_dir.to_owned(), provisioned_dir: LOCAL_VOLUMES_DIR.into() }
    }

    /// The directory of a volume that Bramble provisioned.
    pub fn provisioned_path(&self, name: &str) -> PathBuf {
        self.provisioned_dir.join(name)
    }

    /// Checks a volume's directory, and creates it if Bramble provisioned the volume and it never had one.
    pub fn prepare_directory(&self, path: &Path, history: VolumeHistory) -> Result<(), LocalVolumeError> {
        match self.check_directory(path) {
            Err(LocalVolumeError::DirectoryMissing(_)) if self.is_new_volume(path, history)? => {
                create_volume_directory(path).map_err(file_error(path))
            }
            result => result,
        }
    }

    /// Fails if a volume's directory is missing, or the disk on which it was is not mounted.
    pub fn check_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        // This comes first, because the access mounts a disk that has an automount unit.
        let exists = path.try_exists().map_err(file_error(path))?;
        let recorded_disk = self.read_record(path)?.filter(|disk| !disk.as_os_str().is_empty());
        if let Some(mount_point) = recorded_disk
            && !is_mount_point(&mount_point).map_err(file_error(&mount_point))?
        {
            let (path, record) = (path.to_owned(), self.record_path(path));
            return Err(LocalVolumeError::DiskNotMounted { path, mount_point, record });
        }
        if exists { Ok(()) } else { Err(LocalVolumeError::DirectoryMissing(path.to_owned())) }
    }

    fn is_new_volume(&self, path: &Path, history: VolumeHistory) -> Result<bool, LocalVolumeError> {
        if path.parent() != Some(&self.provisioned_dir) || self.read_record(path)?.is_some() {
            return Ok(false);
        }
        Ok(match history {
            VolumeHistory::Used => false,
            VolumeHistory::New => true,
            // An older volume can have been used without a record: by an earlier version, or on another card.
            VolumeHistory::Unknown { revision } => {
                self.first_revision().is_some_and(|first| revision > first)
            }
        })
    }

    /// Records that a volume's directory exists, and on which disk. Writes only if that has changed.
    pub fn record_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        let disk = self.find_separate_disk(path).map_err(file_error(path))?.unwrap_or_default();
        if self.read_record(path)?.as_ref() == Some(&disk) {
            return Ok(());
        }
        let record = self.record_path(path);
        replace_file(&record, disk.as_os_str().as_bytes()).map_err(file_error(&record))
    }

    /// Begins to keep records, and adds those of provisioned volumes that have none. `revision` is the cluster's
    /// current one.
    pub fn record_existing_volumes(&self, revision: u64) -> Result<(), LocalVolumeError> {
        // A higher revision is one of another cluster.
        if self.first_revision().is_none_or(|first| first > revision) {
            let file = self.state_dir.join(RECORDS_DIR).join(FIRST_REVISION_FILE);
            replace_file(&file, revision.to_string().as_bytes()).map_err(file_error(&file))?;
        }
        for path in list_directory(&self.provisioned_dir).filter(|path| path.is_dir()) {
            if self.read_record(&path)?.is_none() {
                self.record_directory(&path)?;
            }
        }
        Ok(())
    }

    /// Deletes a volume's files. The API can have lost a pod whose containers still run, after a forced deletion.
    pub fn delete_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        if self.pods_using(path).next().is_some() {
            return Err(LocalVolumeError::InUse(path.to_owned()));
        }
        // Containers may have mounted remote file systems in the volume, whose files must not be deleted.
        sys::unmount_below(path).and_then(|()| sys::remove_tree(path)).map_err(file_error(path))
    }

    pub fn is_used_by_other_pod(&self, path: &Path, pod_dir: &PodDir) -> bool {
        self.pods_using(path).any(|pod| pod != pod_dir.path())
    }

    /// Returns the directories of the pods that have a link to a volume.
    fn pods_using(&self, path: &Path) -> impl Iterator<Item = PathBuf> {
        let leads_to_volume = move |link: PathBuf| fs::read_link(link).is_ok_and(|target| target == path);
        let pods = list_directory(&self.state_dir.join("pods"));
        pods.filter(move |pod| list_directory(&pod.join("claims")).any(leads_to_volume))
    }

    /// Returns the mount point of the file system of a path, unless the records are below it too.
    fn find_separate_disk(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        let (path, state_dir) = (path.canonicalize()?, self.state_dir.canonicalize()?);
        for directory in path.ancestors().take_while(|directory| !state_dir.starts_with(directory)) {
            if is_mount_point(directory)? {
                return Ok(Some(directory.to_owned()));
            }
        }
        Ok(None)
    }

    fn record_path(&self, path: &Path) -> PathBuf {
        let name = URL_SAFE_NO_PAD.encode(digest(&SHA256, path.as_os_str().as_bytes()));
        self.state_dir.join(RECORDS_DIR).join(name)
    }

    /// Returns the mount point in a volume's record. It is empty if the volume is on no separate disk.
    fn read_record(&self, path: &Path) -> Result<Option<PathBuf>, LocalVolumeError> {
        let record = self.record_path(path);
        match fs::read(&record) {
            Ok(bytes) => Ok(Some(OsString::from_vec(bytes).into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(file_error(&record)(error)),
        }
    }

    fn first_revision(&self) -> Option<u64> {
        fs::read_to_string(self.state_dir.join(RECORDS_DIR).join(FIRST_REVISION_FILE)).ok()?.parse().ok()
    }
}

fn list_directory(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn create_volume_directory(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)?;
    // Like in k3s, any user in any container may write.
    fs::set_permissions(path, fs::Permissions::from_mode(0o777))?;
    // After a power cut, a record without its directory would keep the pod waiting.
    path.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Replaces a file atomically and durably.
pub(super) fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    // Two pods can record the same volume at the same time.
    let new_path = path.with_extension(format!("{:x}", rand::random::<u32>()));
    Ok(FileReplacement::new(path, &new_path).write(content)?)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn local_volumes() -> (tempfile::TempDir, LocalVolumes) {
        let state = tempfile::tempdir().unwrap();
        let provisioned_dir = state.path().join("volumes");
        let volumes = LocalVolumes { state_dir: state.path().to_owned(), provisioned_dir };
        (state, volumes)
    }

    fn is_refused(volumes: &LocalVolumes, name: &str, history: VolumeHistory) -> bool {
        let path = volumes.provisioned_path(name);
        let result = volumes.prepare_directory(&path, history);
        assert_eq!(result.is_ok(), path.exists(), "{result:?}");
        matches!(result, Err(LocalVolumeError::DirectoryMissing(_)))
    }

    #[test]
    fn directory_is_created_only_once() {
        let (_state, volumes) = local_volumes();
        assert!(!is_refused(&volumes, "pvc-1", VolumeHistory::New));
        volumes.record_directory(&volumes.provisioned_path("pvc-1")).unwrap();
        fs::remove_dir_all(&volumes.provisioned_dir).unwrap();
        assert!(is_refused(&volumes, "pvc-1", VolumeHistory::New));
        fs::create_dir_all(volumes.provisioned_path("pvc-1")).unwrap();
        assert!(!is_refused(&volumes, "pvc-1", VolumeHistory::Used));
    }

    #[test]
    fn volume_that_is_older_than_the_records_is_not_created() {
        let (_state, volumes) = local_volumes();
        let changed_at = |revision| VolumeHistory::Unknown { revision };
        assert!(is_refused(&volumes, "pvc-1", changed_at(101)), "the records have not begun");
        fs::create_dir_all(volumes.provisioned_path("pvc-found")).unwrap();
        volumes.record_existing_volumes(100).unwrap();
        volumes.record_existing_volumes(200).unwrap();
        fs::remove_dir_all(&volumes.provisioned_dir).unwrap();
        assert!(is_refused(&volumes, "pvc-found", changed_at(101)));
        assert!(is_refused(&volumes, "pvc-1", changed_at(100)));
        assert!(is_refused(&volumes, "pvc-1", VolumeHistory::Used));
        assert!(!is_refused(&volumes, "pvc-1", changed_at(101)));
        // The node joins a younger cluster.
        volumes.record_existing_volumes(10).unwrap();
        assert!(!is_refused(&volumes, "pvc-2", changed_at(11)));
    }

    #[test]
    fn empty_mount_point_is_not_used() {
        let (state, volumes) = local_volumes();
        let disk = state.path().join("usb");
        fs::create_dir(&disk).unwrap();
        replace_file(&volumes.record_path(&disk), disk.as_os_str().as_bytes()).unwrap();
        let result = volumes.prepare_directory(&disk, VolumeHistory::New);
        let Err(LocalVolumeError::DiskNotMounted { record, .. }) = result else { panic!("{result:?}") };
        fs::remove_file(record).unwrap();
        volumes.prepare_directory(&disk, VolumeHistory::Used).unwrap();
        assert_eq!(volumes.find_separate_disk(&disk).unwrap(), None);
        assert_eq!(volumes.find_separate_disk(Path::new("/proc/1")).unwrap(), Some("/proc".into()));
    }

    #[test]
    fn directory_is_not_deleted_while_a_pod_uses_it() {
        let (state, volumes) = local_volumes();
        let (path, pod_dir) = (volumes.provisioned_path("pvc-1"), PodDir::new(state.path(), "u"));
        volumes.prepare_directory(&path, VolumeHistory::New).unwrap();
        fs::create_dir_all(pod_dir.path().join("claims")).unwrap();
        std::os::unix::fs::symlink(&path, pod_dir.claimed_volume_link("data")).unwrap();
        assert!(matches!(volumes.delete_directory(&path), Err(LocalVolumeError::InUse(_))) && path.exists());
        crate::volumes::unmount_all(&pod_dir).unwrap();
        volumes.delete_directory(&path).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn volume_is_new_only_for_its_first_pod_until_that_has_run() {
        let metadata = json!({"creationTimestamp": "2026-01-02T00:00:00Z", "resourceVersion": "7"});
        let volume = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let history = |day: u32, container_id: Option<&str>| {
            let container = json!({"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "containerID": container_id});
            let pod = json!({"metadata": {"creationTimestamp": format!("2026-01-0{day}T00:00:00Z")},
                "status": {"containerStatuses": [container]}});
            VolumeHistory::new(&volume, &serde_json::from_value(pod).unwrap())
        };
        assert_eq!(history(2, None), VolumeHistory::New);
        assert_eq!(history(2, Some("bramble://1")), VolumeHistory::Used);
        assert_eq!(history(3, None), VolumeHistory::Unknown { revision: 7 });
    }
}
