//! The directories of persistent volumes of type `local`, which includes those of the class `local-path`.
//!
//! A missing directory is either a new volume or a disk that is not mounted, and an application must not start with
//! an empty directory in place of its data. So the node keeps a record of each directory that it has used, outside
//! of the volumes' disks. Records outlive their volumes, because a restored backup can bring a volume back.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use resources::rules::storage::LOCAL_VOLUMES_DIR;
use ring::digest::{SHA256, digest};
use sys::{FileReplacement, ignore_missing, is_mount_point, list_directory};
use volume_rules::{RecordsStart, VolumePriorUse};

use crate::error::{LocalVolumeError, file_error};

pub(crate) const RECORDS_DIR: &str = "volume-records";
/// Has a file with the path of each volume that was provisioned outside of the default location.
const CUSTOM_PATHS_DIR: &str = "paths";
/// Holds the cluster's revision at which this node began to keep records.
const FIRST_REVISION_FILE: &str = "first-revision";
/// Holds the IDs of the cluster and of this member when that revision was recorded.
const MEMBERSHIP_FILE: &str = "membership";

/// All methods block.
#[derive(Clone, Debug)]
pub struct VolumeDirectories {
    pub(crate) state_dir: PathBuf,
    /// Changes whenever the node joins a cluster. A card can have had another name, or have missed volumes meanwhile.
    pub(crate) membership: String,
    /// The parent directory of the volumes that Bramble provisions, unless their class has its own.
    provisioned_dir: PathBuf,
    /// The name of `provisioned_dir` in the API, which is the same for all nodes. Earlier versions stored the volumes
    /// there even if the node had another data directory.
    nominal_dir: PathBuf,
    fstab_file: PathBuf,
    /// The directories of ended pods whose links to volumes could not be deleted, because the disk has failed.
    ended_pods: Arc<Mutex<BTreeSet<PathBuf>>>,
}

impl VolumeDirectories {
    pub fn new(state_dir: &Path) -> VolumeDirectories {
        VolumeDirectories {
            state_dir: state_dir.to_owned(),
            membership: String::new(),
            provisioned_dir: state_dir.join("volumes"),
            nominal_dir: LOCAL_VOLUMES_DIR.into(),
            fstab_file: "/etc/fstab".into(),
            ended_pods: Arc::default(),
        }
    }

    /// The directory of a volume that Bramble provisioned in the default location.
    pub fn provisioned_path(&self, name: &str) -> PathBuf {
        let (path, nominal_path) = (self.provisioned_dir.join(name), self.nominal_dir.join(name));
        let is_at_nominal_path =
            !path.exists() && (nominal_path.exists() || self.record_path(&nominal_path).exists());
        if is_at_nominal_path { nominal_path } else { path }
    }

    /// The directory of a volume that Bramble provisioned on this node in a location of its class.
    pub fn custom_path(&self, name: &str) -> Result<Option<PathBuf>, LocalVolumeError> {
        let path = read_path_from_file(&self.custom_path_record(name))?;
        Ok(path.filter(|path| is_named_after_volume(path, name)))
    }

    /// Returns the directories in which this node has or had provisioned volumes.
    pub fn list_parent_directories(&self) -> BTreeSet<PathBuf> {
        let records = list_directory(&self.state_dir.join(RECORDS_DIR).join(CUSTOM_PATHS_DIR)).into_iter();
        let custom_parents =
            records.filter_map(|record| Some(read_path_from_file(&record).ok()??.parent()?.to_owned()));
        custom_parents.chain([self.provisioned_dir.clone(), self.nominal_dir.clone()]).collect()
    }

    pub(crate) fn is_in_default_location(&self, path: &Path) -> bool {
        path.parent().is_some_and(|parent| parent == self.provisioned_dir || parent == self.nominal_dir)
    }

    /// Returns the directory on this node for the path in a volume. `provisioned_name` is the name of the volume if
    /// Bramble provisioned it. A directory in a location of its class is recorded, which allows to create and delete it.
    pub fn resolve_path(
        &self,
        path: &Path,
        provisioned_name: Option<&str>,
    ) -> Result<PathBuf, LocalVolumeError> {
        if let Some(name) = provisioned_name.filter(|name| is_named_after_volume(path, name)) {
            if self.custom_path(name)?.as_deref() != Some(path) {
                let record = self.custom_path_record(name);
                replace_file(&record, path.as_os_str().as_bytes()).map_err(file_error(&record))?;
            }
            return Ok(path.to_owned());
        }
        Ok(match path.file_name().and_then(|name| name.to_str()) {
            Some(name) if path.parent() == Some(&self.nominal_dir) => self.provisioned_path(name),
            _ => path.to_owned(),
        })
    }

    pub(crate) fn is_provisioned(&self, path: &Path) -> Result<bool, LocalVolumeError> {
        let custom_path = parse_volume_name(path).map(|name| self.custom_path(name)).transpose()?.flatten();
        Ok(path.parent() == Some(&self.provisioned_dir) || custom_path.as_deref() == Some(path))
    }

    /// Checks a volume's directory, and creates it if Bramble provisioned the volume and it never had one.
    pub fn prepare_directory(&self, path: &Path, prior_use: VolumePriorUse) -> Result<(), LocalVolumeError> {
        match self.check_directory(path) {
            Err(LocalVolumeError::DirectoryMissing(_)) if self.is_new_volume(path, prior_use)? => {
                self.check_fstab_mounts(path)?;
                create_volume_directory(path).map_err(file_error(path))
            }
            result => result,
        }
    }

    /// Fails if a volume's directory is missing, or the disk on which it was is not mounted.
    pub fn check_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        // The path is accessed before the mount is checked, because the access mounts a disk that has an automount unit.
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

    /// Fails if fstab has a disk for a path, and that disk is not mounted. A new volume or copy has no record of its disk,
    /// and would be written to the card, where a later mount hides it.
    pub(crate) fn check_fstab_mounts(&self, path: &Path) -> Result<(), LocalVolumeError> {
        let fstab = ignore_missing(fs::read(&self.fstab_file)).map_err(file_error(&self.fstab_file))?;
        let fstab = String::from_utf8_lossy(fstab.as_deref().unwrap_or_default());
        let real_path = path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        let lines = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
        for mount_point in
            lines.filter_map(|line| line.split_whitespace().nth(1)).map(sys::unescape_mount_path)
        {
            // Other mount points are not accessed, because a share can hang.
            let has_path = path.starts_with(&mount_point) || real_path.starts_with(&mount_point);
            if has_path && !self.state_dir.starts_with(&mount_point) {
                let mount_point = mount_point.canonicalize().unwrap_or(mount_point);
                if !is_mount_point(&mount_point).map_err(file_error(&mount_point))? {
                    return Err(LocalVolumeError::FstabDiskNotMounted(mount_point));
                }
            }
        }
        Ok(())
    }

    fn is_new_volume(&self, path: &Path, prior_use: VolumePriorUse) -> Result<bool, LocalVolumeError> {
        let is_unrecorded = self.is_provisioned(path)? && self.read_record(path)?.is_none();
        Ok(is_unrecorded && prior_use.is_new(self.read_records_start().as_ref(), &self.membership))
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
        let old_start = self.read_records_start();
        let start = RecordsStart::update(old_start.as_ref(), &self.membership, revision);
        if old_start.as_ref() != Some(&start) {
            // In the other order, a power cut could leave the revision of another cluster with the ID of this one.
            for (name, text) in
                [(FIRST_REVISION_FILE, start.revision.to_string()), (MEMBERSHIP_FILE, start.membership)]
            {
                let file = self.state_dir.join(RECORDS_DIR).join(name);
                replace_file(&file, text.as_bytes()).map_err(file_error(&file))?;
            }
        }
        let paths =
            list_directory(&self.provisioned_dir).into_iter().chain(list_directory(&self.nominal_dir));
        for path in paths.filter(|path| path.is_dir()) {
            if self.read_record(&path)?.is_none() {
                self.record_directory(&path)?;
            }
        }
        Ok(())
    }

    /// Returns where a provisioned volume is or would be. Only this node's own records select the path.
    pub(crate) fn find_directory(&self, name: &str) -> Result<PathBuf, LocalVolumeError> {
        Ok(self.custom_path(name)?.unwrap_or_else(|| self.provisioned_path(name)))
    }

    /// Erases the directory of a volume that Bramble provisioned.
    pub(crate) fn delete_volume(&self, name: &str) -> Result<(), LocalVolumeError> {
        let Some(path) = self.custom_path(name)? else {
            return self.delete_directory(&self.provisioned_path(name));
        };
        match self.check_directory(&path) {
            Ok(()) => self.delete_directory(&path),
            Err(LocalVolumeError::DirectoryMissing(_)) => Ok(()),
            // The deletion has to fail while the disk is not mounted, or the volume's files would stay on that disk.
            Err(error) => Err(error),
        }
    }

    pub(crate) fn delete_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        self.detach_directory(path)?;
        sys::remove_tree(path).map_err(file_error(path))
    }

    /// Fails unless a directory may leave its path. The API can have lost a pod whose containers still run, after a forced
    /// deletion.
    pub(crate) fn detach_directory(&self, path: &Path) -> Result<(), LocalVolumeError> {
        if path.is_symlink() {
            return Err(LocalVolumeError::SymbolicLink(path.to_owned()));
        }
        if self.pods_using(path).next().is_some() {
            return Err(LocalVolumeError::InUse(path.to_owned()));
        }
        // Containers may have mounted remote file systems in the volume, whose files must not be deleted.
        sys::unmount_below(path).map_err(file_error(path))
    }

    pub fn is_used_by_other_pod(&self, path: &Path, pod_dir: &Path) -> bool {
        self.pods_using(path).any(|pod| pod != pod_dir)
    }

    /// Must be called after all containers of a pod have ended and its volumes were unmounted.
    pub fn release_pod(&self, pod_dir: &Path) {
        if pod_dir.join("claims").exists() {
            self.ended_pods.lock().insert(pod_dir.to_owned());
        }
    }

    /// Returns the directories of the pods that have a link to a volume. Each has the UID of its pod as its name.
    pub fn pods_using(&self, path: &Path) -> impl Iterator<Item = PathBuf> {
        let pods = self.list_pods_with_volumes();
        pods.filter_map(move |(pod, volumes)| volumes.iter().any(|volume| volume == path).then_some(pod))
    }

    /// Returns the directory of each pod, with the targets of its links.
    pub(crate) fn list_pods_with_volumes(&self) -> impl Iterator<Item = (PathBuf, Vec<PathBuf>)> {
        let pods = list_directory(&self.state_dir.join("pods")).into_iter();
        let pods = pods.filter(|pod| !self.ended_pods.lock().contains(pod));
        pods.map(|pod| {
            let links = list_directory(&pod.join("claims")).into_iter();
            (pod, links.filter_map(|link| fs::read_link(link).ok()).collect())
        })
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
        read_path_from_file(&self.record_path(path))
    }

    fn custom_path_record(&self, name: &str) -> PathBuf {
        self.state_dir.join(RECORDS_DIR).join(CUSTOM_PATHS_DIR).join(name)
    }

    fn read_records_start(&self) -> Option<RecordsStart> {
        let read = |name| fs::read_to_string(self.state_dir.join(RECORDS_DIR).join(name));
        let membership = ignore_missing(read(MEMBERSHIP_FILE)).ok()?.unwrap_or_default();
        Some(RecordsStart { membership, revision: read(FIRST_REVISION_FILE).ok()?.parse().ok()? })
    }
}

/// Returns the provisioned volume after which a file is named: `VOLUME`, `VOLUME_NAMESPACE_CLAIM` or `VOLUME.SUFFIX`.
pub(crate) fn parse_volume_name(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.split(['_', '.']).next().filter(|name| name.starts_with("pvc-"))
}

/// Whether a directory has the name `VOLUME_NAMESPACE_CLAIM`. No other directory belongs to one volume alone.
fn is_named_after_volume(path: &Path, volume: &str) -> bool {
    let name_parts = path.file_name().and_then(|name| name.to_str()?.split_once('_'));
    path.is_absolute() && name_parts.is_some_and(|(first_part, _)| first_part == volume)
}

fn read_path_from_file(file: &Path) -> Result<Option<PathBuf>, LocalVolumeError> {
    let bytes = ignore_missing(fs::read(file)).map_err(file_error(file))?;
    Ok(bytes.map(|bytes| OsString::from_vec(bytes).into()))
}

fn create_volume_directory(path: &Path) -> io::Result<()> {
    // Like in k3s, any user in any container may write, and a new parent directory keeps out the node's other users.
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent.parent().unwrap_or(parent))?;
    sys::create_private_directory(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o777))?;
    // After a power cut, a record without its directory would keep the pod waiting.
    path.ancestors().take(3).try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Replaces a file atomically and durably.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    // Two pods can record the same volume at the same time.
    let new_path = path.with_extension(format!("{:x}", rand::random::<u32>()));
    Ok(FileReplacement::new(path, &new_path).write(content)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local_volumes() -> (tempfile::TempDir, VolumeDirectories) {
        let state = tempfile::tempdir().unwrap();
        let volumes = VolumeDirectories {
            nominal_dir: state.path().join("nominal"),
            fstab_file: state.path().join("fstab"),
            ..VolumeDirectories::new(state.path())
        };
        (state, volumes)
    }

    fn is_refused(volumes: &VolumeDirectories, name: &str, prior_use: VolumePriorUse) -> bool {
        let path = volumes.provisioned_path(name);
        let result = volumes.prepare_directory(&path, prior_use);
        assert_eq!(result.is_ok(), path.exists(), "{result:?}");
        matches!(result, Err(LocalVolumeError::DirectoryMissing(_)))
    }

    #[test]
    fn new_volumes_are_in_the_data_directory_and_old_ones_stay() {
        let (state, volumes) = local_volumes();
        let resolve = |name: &str| volumes.resolve_path(&volumes.nominal_dir.join(name), Some(name)).unwrap();
        let old_path = volumes.nominal_dir.join("pvc-old");
        fs::create_dir_all(&old_path).unwrap();
        volumes.record_existing_volumes(1).unwrap();
        assert_eq!(resolve("pvc-new"), state.path().join("volumes/pvc-new"));
        assert_eq!(resolve("pvc-old"), old_path);
        volumes.delete_volume("pvc-old").unwrap();
        assert!(is_refused(&volumes, "pvc-old", VolumePriorUse::New), "its directory is missing");
        fs::create_dir_all(state.path().join("volumes/pvc-old")).unwrap();
        assert_eq!(resolve("pvc-old"), state.path().join("volumes/pvc-old"), "it was moved or restored");
    }

    #[test]
    fn only_the_own_directory_of_a_volume_is_created_and_deleted() {
        let (state, volumes) = local_volumes();
        let prepare = |directory: &str, name: Option<&str>| {
            let path = volumes.resolve_path(&state.path().join(directory), name).unwrap();
            volumes.prepare_directory(&path, VolumePriorUse::New).map(|()| path)
        };
        assert!(prepare("ssd/pvc-1_d_db", None).is_err(), "a user created the volume");
        let own_path = prepare("ssd/pvc-1_d_db", Some("pvc-1")).unwrap();
        let parent = prepare("ssd", Some("pvc-2")).unwrap();
        let modes = [&parent, &own_path].map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
        assert_eq!(modes, [0o700, 0o777]);
        prepare("ssd/pvc-1_d_db", Some("pvc-3")).unwrap();
        volumes.delete_volume("pvc-2").unwrap();
        volumes.delete_volume("pvc-3").unwrap();
        assert!(own_path.exists());

        let record = volumes.record_path(&own_path);
        replace_file(&record, parent.as_os_str().as_bytes()).unwrap();
        assert!(matches!(volumes.delete_volume("pvc-1"), Err(LocalVolumeError::DiskNotMounted { .. })));
        fs::remove_file(record).unwrap();
        volumes.delete_volume("pvc-1").unwrap();
        assert!(!own_path.exists() && parent.exists());

        std::os::unix::fs::symlink(&parent, &own_path).unwrap();
        assert!(matches!(volumes.delete_volume("pvc-1"), Err(LocalVolumeError::SymbolicLink(_))));
    }

    #[test]
    fn directory_is_created_only_once() {
        let (_state, volumes) = local_volumes();
        assert!(!is_refused(&volumes, "pvc-1", VolumePriorUse::New));
        volumes.record_directory(&volumes.provisioned_path("pvc-1")).unwrap();
        fs::remove_dir_all(&volumes.provisioned_dir).unwrap();
        assert!(is_refused(&volumes, "pvc-1", VolumePriorUse::New));
        fs::create_dir_all(volumes.provisioned_path("pvc-1")).unwrap();
        assert!(!is_refused(&volumes, "pvc-1", VolumePriorUse::Used));
    }

    #[test]
    fn volume_that_is_older_than_the_records_is_not_created() {
        let (_state, volumes) = local_volumes();
        let changed_at = |revision| VolumePriorUse::Unknown { revision };
        assert!(is_refused(&volumes, "pvc-1", changed_at(101)), "the records have not begun");
        fs::create_dir_all(volumes.provisioned_path("pvc-found")).unwrap();
        volumes.record_existing_volumes(100).unwrap();
        volumes.record_existing_volumes(200).unwrap();
        fs::remove_dir_all(&volumes.provisioned_dir).unwrap();
        assert!(is_refused(&volumes, "pvc-found", changed_at(101)));
        assert!(is_refused(&volumes, "pvc-1", changed_at(100)));
        assert!(is_refused(&volumes, "pvc-1", VolumePriorUse::Used));
        assert!(!is_refused(&volumes, "pvc-1", changed_at(101)));
        // The node joins a younger cluster.
        volumes.record_existing_volumes(10).unwrap();
        assert!(!is_refused(&volumes, "pvc-2", changed_at(11)));
    }

    #[test]
    fn revision_of_another_cluster_does_not_make_a_volume_new() {
        let (_state, volumes) = local_volumes();
        let in_cluster = |id: &str| VolumeDirectories { membership: id.to_owned(), ..volumes.clone() };
        in_cluster("young").record_existing_volumes(10).unwrap();
        assert!(is_refused(&in_cluster("old"), "pvc-1", VolumePriorUse::Unknown { revision: 50 }));
        in_cluster("old").record_existing_volumes(100).unwrap();
        assert!(is_refused(&in_cluster("old"), "pvc-1", VolumePriorUse::Unknown { revision: 50 }));
        assert!(!is_refused(&in_cluster("old"), "pvc-1", VolumePriorUse::Unknown { revision: 101 }));
    }

    #[test]
    fn empty_mount_point_is_not_used() {
        let (state, volumes) = local_volumes();
        let disk = state.path().join("usb");
        fs::create_dir(&disk).unwrap();
        replace_file(&volumes.record_path(&disk), disk.as_os_str().as_bytes()).unwrap();
        let result = volumes.prepare_directory(&disk, VolumePriorUse::New);
        let Err(LocalVolumeError::DiskNotMounted { record, .. }) = result else { panic!("{result:?}") };
        fs::remove_file(record).unwrap();
        volumes.prepare_directory(&disk, VolumePriorUse::Used).unwrap();
        assert_eq!(volumes.find_separate_disk(&disk).unwrap(), None);
        assert_eq!(volumes.find_separate_disk(Path::new("/proc/1")).unwrap(), Some("/proc".into()));
    }

    #[test]
    fn volume_is_not_created_below_an_unmounted_disk_of_fstab() {
        let (state, volumes) = local_volumes();
        let root = state.path().display();
        let fstab = format!(
            "#UUID=1 {root}/old ext4\n\nUUID=2\t{root}/my\\040ssd/ ext4 nofail\nUUID=3 {root}/absent ext4\n\
             UUID=4 {root} ext4\n/swap none swap\nproc /proc proc\n"
        );
        fs::write(&volumes.fstab_file, fstab).unwrap();
        fs::create_dir(state.path().join("my ssd")).unwrap();
        std::os::unix::fs::symlink("my ssd", state.path().join("link")).unwrap();
        for (parent, is_allowed) in
            [("my ssd", false), ("link/volumes", false), ("absent", false), ("old", true), ("my ssd2", true)]
        {
            let path =
                volumes.resolve_path(&state.path().join(parent).join("pvc-1_d_db"), Some("pvc-1")).unwrap();
            let result = volumes.prepare_directory(&path, VolumePriorUse::New);
            assert_eq!(path.exists(), is_allowed, "{parent}: {result:?}");
            assert_eq!(matches!(result, Err(LocalVolumeError::FstabDiskNotMounted(_))), !is_allowed);
        }
        volumes.check_fstab_mounts(Path::new("/proc/pvc-1_d_db")).unwrap();
    }

    #[test]
    fn directory_is_not_deleted_while_a_pod_uses_it() {
        let (state, volumes) = local_volumes();
        let (path, pod_dir) = (volumes.provisioned_path("pvc-1"), state.path().join("pods/u"));
        volumes.prepare_directory(&path, VolumePriorUse::New).unwrap();
        fs::create_dir_all(pod_dir.join("claims")).unwrap();
        std::os::unix::fs::symlink(&path, pod_dir.join("claims/data")).unwrap();
        assert!(matches!(volumes.delete_directory(&path), Err(LocalVolumeError::InUse(_))) && path.exists());
        fs::remove_dir_all(pod_dir).unwrap();
        volumes.delete_directory(&path).unwrap();
        assert!(!path.exists());
    }
}
