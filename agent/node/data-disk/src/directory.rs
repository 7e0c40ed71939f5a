//! The data directory, and the files that tell where its data is.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, RenameFlags};
use rustix::mount::OpenTreeFlags;
use serde::{Deserialize, Serialize};

use crate::error::{DataDiskError, Result, file_error};

/// Is in the placeholder, and on a disk that has a node's complete data.
pub(crate) const MARKER_FILE: &str = "data-disk.json";
/// The name of the marker on a disk until the copy is complete.
pub(crate) const INCOMPLETE_MARKER_FILE: &str = "data-disk.incomplete";
/// The name of the marker on a disk after the data was moved back.
pub(crate) const OUTDATED_MARKER_FILE: &str = "data-disk.outdated";
/// Is on a disk while a move exchanges the directories. The disk alone does not tell whether the node has continued on
/// its card, so another card must not adopt the disk.
pub(crate) const MOVING_FLAG_FILE: &str = "data-disk.moving";
/// Regular files in the placeholder with the names of directories. Versions that do not know data disks fail on
/// them instead of starting with empty data.
pub(crate) const BLOCKING_FILES: [&str; 4] = ["containers", "images", "layers", "volumes"];
const BLOCKING_FILE_TEXT: &str =
    "This node's data is on a disk that is not mounted. See `kube-config data-disk`.\n";
/// Entries whose content cannot be downloaded again.
const IRREPLACEABLE_ENTRIES: [&str; 7] =
    ["node.json", "raft", "copies", "volumes", "manifests", "static", "registry"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskMarker {
    /// The UUID of the disk's file system.
    pub(crate) uuid: String,
    /// The name that the node had when its data was moved.
    pub(crate) node: String,
}

impl DiskMarker {
    pub(crate) fn read(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(MARKER_FILE);
        Self::parse(File::open(&path)).map_err(file_error("read", &path))
    }

    fn parse(file: io::Result<File>) -> io::Result<Option<Self>> {
        let Some(file) = sys::ignore_missing(file)? else { return Ok(None) };
        Ok(Some(serde_json::from_str(&io::read_to_string(file)?)?))
    }

    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        let write = || sys::write_atomic(path, &serde_json::to_vec(self)?);
        write().map_err(file_error("write", path))
    }
}

/// Where a node's data is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataLocation {
    /// The node has no data disk.
    Local,
    Disk {
        uuid: String,
        state: DiskState,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskState {
    Mounted {
        device: PathBuf,
    },
    NotMounted,
    /// The disk is still mounted, but was disconnected or has errors.
    Failed {
        reason: &'static str,
    },
}

/// The agent's `data_dir`.
#[derive(Clone, Debug)]
pub struct DataDirectory {
    path: PathBuf,
}

impl DataDirectory {
    pub fn new(path: &Path) -> Self {
        Self { path: path.components().collect() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory that is exchanged with the data directory.
    pub fn spare_path(&self) -> PathBuf {
        let mut path = self.path.clone().into_os_string();
        path.push(".moving");
        path.into()
    }

    pub(crate) fn parent(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Whether the data is on a disk that is not mounted. This needs no privileges apart from reading the directory.
    pub fn is_placeholder(&self) -> bool {
        self.path.join(MARKER_FILE).exists()
            && BLOCKING_FILES.iter().any(|name| self.path.join(name).is_file())
    }

    pub fn location(&self) -> Result<DataLocation> {
        let table = read_mount_table()?;
        let Some(mount) = sys::parse_mountinfo(&table).rfind(|mount| mount.mount_point == self.path) else {
            let marker = DiskMarker::read(&self.path)?;
            let to_location =
                |DiskMarker { uuid, .. }| DataLocation::Disk { uuid, state: DiskState::NotMounted };
            return Ok(marker.map_or(DataLocation::Local, to_location));
        };
        let Some(DiskMarker { uuid, .. }) = self.read_marker_below_mount()? else {
            return Ok(DataLocation::Local);
        };
        let is_connected = Path::new("/sys/dev/block").join(mount.device_number).exists();
        let state = if mount.file_system_type == "ext4" && !is_connected {
            DiskState::Failed { reason: "it was disconnected" }
        } else if mount.is_read_only() || mount.has_stopped_after_error() {
            DiskState::Failed { reason: "it can no longer be written" }
        } else {
            match DiskMarker::read(&self.path) {
                Ok(Some(marker)) if marker.uuid == uuid => DiskState::Mounted { device: mount.source.into() },
                Ok(_) => return Err(DataDiskError::ForeignMount(self.path.clone())),
                Err(error) if is_device_error(&error) => DiskState::Failed { reason: "it cannot be read" },
                Err(error) => return Err(error),
            }
        };
        Ok(DataLocation::Disk { uuid, state })
    }

    /// Reads the placeholder through a copy of the parent's mount, which has no mounts below it.
    fn read_marker_below_mount(&self) -> Result<Option<DiskMarker>> {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let Ok(parent) = rustix::mount::open_tree(CWD, self.parent(), flags) else {
            // Some containers do not permit `open_tree`.
            return DiskMarker::read(&self.path);
        };
        let path = Path::new(self.path.file_name().unwrap_or_default()).join(MARKER_FILE);
        let file = rustix::fs::openat(&parent, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        DiskMarker::parse(file.map(File::from).map_err(io::Error::from))
            .map_err(file_error("read the placeholder below", &self.path))
    }

    /// Whether the directory has more than container images.
    pub(crate) fn has_node_data(&self) -> bool {
        IRREPLACEABLE_ENTRIES.iter().any(|name| match fs::read_dir(self.path.join(name)) {
            // The agent creates hidden files in empty directories.
            Ok(mut entries) => entries.any(|entry| {
                !entry.is_ok_and(|entry| entry.file_name().as_encoded_bytes().starts_with(b"."))
            }),
            Err(error) => error.kind() != ErrorKind::NotFound,
        })
    }

    /// Whether the spare directory has more than a placeholder. Without a data disk, this is data that `--forget` has
    /// left after an interrupted move.
    pub(crate) fn spare_has_data(&self) -> bool {
        let spare = self.spare_path();
        spare.join("node.json").exists() || IRREPLACEABLE_ENTRIES.iter().any(|name| spare.join(name).is_dir())
    }

    pub(crate) fn create_spare(&self) -> Result<()> {
        let spare = self.spare_path();
        fs::DirBuilder::new().mode(0o700).create(&spare).map_err(file_error("create", &spare))
    }

    /// Creates the spare directory with the content of a placeholder.
    pub(crate) fn create_placeholder(&self, marker: &DiskMarker) -> Result<()> {
        self.create_spare()?;
        let spare = self.spare_path();
        for path in BLOCKING_FILES.map(|name| spare.join(name)) {
            fs::write(&path, BLOCKING_FILE_TEXT).map_err(file_error("write", &path))?;
        }
        marker.write(&spare.join(MARKER_FILE))
    }

    pub(crate) fn exchange_with_spare(&self) -> Result<()> {
        sync_file_system(self.parent())?;
        rustix::fs::renameat_with(CWD, &self.path, CWD, self.spare_path(), RenameFlags::EXCHANGE)
            .map_err(file_error("replace", &self.path))?;
        sync_file_system(self.parent())
    }

    /// The disk has to be mounted on the data directory.
    pub(crate) fn remove_moving_flag(&self) -> Result<()> {
        let path = self.path.join(MOVING_FLAG_FILE);
        if !path.exists() {
            return Ok(());
        }
        remove_file_if_exists(&path)?;
        sync_file_system(&self.path)
    }

    pub(crate) fn remove_spare(&self) -> Result<()> {
        let spare = self.spare_path();
        sys::remove_tree(&spare).map_err(file_error("delete", &spare))
    }

    /// Makes the placeholder an empty data directory. The marker goes last, so that an interrupted call can be repeated.
    pub(crate) fn remove_placeholder(&self) -> Result<()> {
        for name in BLOCKING_FILES.into_iter().chain([MARKER_FILE]) {
            remove_file_if_exists(&self.path.join(name))?;
            sync_file_system(&self.path)?;
        }
        Ok(())
    }
}

fn is_device_error(error: &DataDiskError) -> bool {
    let code = Some(rustix::io::Errno::IO.raw_os_error());
    matches!(error, DataDiskError::File { source, .. } if source.raw_os_error() == code)
}

pub(crate) fn read_mount_table() -> Result<String> {
    let path = Path::new("/proc/thread-self/mountinfo");
    Ok(String::from_utf8_lossy(&fs::read(path).map_err(file_error("read", path))?).into_owned())
}

pub(crate) fn sync_file_system(path: &Path) -> Result<()> {
    let directory = File::open(path).map_err(file_error("open", path))?;
    rustix::fs::syncfs(directory).map_err(file_error("write the file system of", path))
}

pub(crate) fn remove_file_if_exists(path: &Path) -> Result<()> {
    sys::ignore_missing(fs::remove_file(path)).map(drop).map_err(file_error("delete", path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn create_file(path: &Path) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "rows").unwrap();
    }

    fn marker() -> DiskMarker {
        DiskMarker { uuid: "1".to_owned(), node: "a".to_owned() }
    }

    #[test]
    fn everything_but_images_counts_as_data() {
        let files = ["node.json", "raft/a", "copies/a", "volumes/a", "manifests/a", "static/a", "registry/a"];
        for file in files.into_iter().chain(["layers/a"]) {
            let root = tempfile::tempdir().unwrap();
            let directory = DataDirectory::new(&root.path().join("data"));
            create_file(&directory.path().join(file));
            create_file(&directory.spare_path().join(file));
            assert_eq!(directory.has_node_data(), file != "layers/a", "{file}");
            assert_eq!(directory.spare_has_data(), file != "layers/a", "{file}");
        }
    }

    #[test]
    fn spare_is_neither_overwritten_nor_deleted_through_a_symbolic_link() {
        let root = tempfile::tempdir().unwrap();
        let (directory, photos) = (DataDirectory::new(&root.path().join("data")), root.path().join("photos"));
        // A placeholder has a file of this name.
        create_file(&photos.join("images"));
        directory.create_spare().unwrap();
        symlink(&photos, directory.spare_path().join("volumes")).unwrap();
        directory.remove_spare().unwrap();
        assert!(!directory.spare_path().exists());

        symlink(&photos, directory.spare_path()).unwrap();
        assert!(directory.remove_spare().is_err());
        assert!(directory.create_placeholder(&marker()).is_err());
        assert_eq!(fs::read_to_string(photos.join("images")).unwrap(), "rows");
    }

    #[test]
    fn removal_of_a_placeholder_deletes_only_its_own_files() {
        // On tmpfs, because each step syncs the whole file system.
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let directory = DataDirectory::new(&root.path().join("data"));
        let (volume_file, marker_file) =
            (directory.path().join("volumes/db"), directory.path().join(MARKER_FILE));
        create_file(&volume_file);
        marker().write(&marker_file).unwrap();
        assert!(directory.remove_placeholder().is_err());
        assert!(volume_file.exists() && marker_file.exists());

        directory.create_placeholder(&marker()).unwrap();
        directory.exchange_with_spare().unwrap();
        create_file(&directory.path().join("notes"));
        directory.remove_placeholder().unwrap();
        assert!(
            directory.path().join("notes").exists() && directory.spare_path().join("volumes/db").exists()
        );
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
