//! Checks that a move is possible, and executes its steps.

use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::mount::MountFlags;

use crate::block_device::{BlockDevice, list_data_disks};
use crate::containers::find_container_processes;
use crate::directory::{
    DataDirectory, DataLocation, DiskMarker, DiskState, INCOMPLETE_MARKER_FILE, MARKER_FILE,
    MOVING_FLAG_FILE, OUTDATED_MARKER_FILE, read_mount_table, remove_file_if_exists, sync_file_system,
};
use crate::error::{DataDiskError, Result, file_error};
use crate::locks::DataLocks;
use crate::mount::{
    check_and_mount, find_disk, mount_data_disk, mount_disk, release_disk, unmount_if_mounted,
};
use crate::plan::{
    DiskContent, DiskRefusal, ErasePermission, MoveKind, MoveStep, MovingNode, choose_move,
    free_bytes_after_format, usable_bytes,
};
use crate::tree::{copy_content, list_data_entries, used_bytes, verify_copy};

/// The directories in which the agent mounts file systems for pods.
const POD_MOUNT_DIRECTORIES: [&str; 2] = ["pods", "containers"];
/// An agent that waits for its disk takes the lock for a moment every few seconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The node and the paths of its system.
#[derive(Clone, Debug)]
pub struct MoveEnvironment {
    pub node_name: String,
    pub directory: DataDirectory,
    pub run_dir: PathBuf,
    /// The drop-in of `bramble.service` that earlier versions wrote. It would mount a disk that the node has given up.
    pub drop_in_file: PathBuf,
    /// The kubelet mounts `logs` of the data directory here if the two are on different file systems.
    pub pod_logs_dir: PathBuf,
    /// Whether a disk is formatted with project quotas. A kernel without their module cannot mount it.
    pub enables_quotas: bool,
}

impl MoveEnvironment {
    fn aside_path(&self) -> PathBuf {
        self.run_dir.join("data-disk")
    }

    /// Takes the lock for changes, and prepares the second mount point.
    fn begin(&self) -> Result<File> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        let lock = loop {
            match DataLocks::new(&self.run_dir).try_lock_for_change()? {
                Some(lock) => break lock,
                None if Instant::now() > deadline => return Err(DataDiskError::Busy),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        // A move that was killed leaves the disk mounted.
        unmount_if_mounted(&self.aside_path())?;
        fs::create_dir_all(self.aside_path()).map_err(file_error("create", &self.aside_path()))?;
        Ok(lock)
    }

    fn require_movable_directory(&self) -> Result<()> {
        let path = self.directory.path();
        let unsuitable = |reason| Err(DataDiskError::UnsuitableDirectory { path: path.to_owned(), reason });
        sys::create_private_directory(path).map_err(file_error("create", path))?;
        if path.canonicalize().map_err(file_error("resolve", path))? != path {
            return unsuitable("its path has a symbolic link or is not absolute");
        }
        if sys::is_mount_point(path).map_err(file_error("examine", path))? {
            return unsuitable("it is a mount point already");
        }
        self.require_no_foreign_mounts()
    }

    /// A copy would lack the files of other file systems.
    fn require_no_foreign_mounts(&self) -> Result<()> {
        let table = read_mount_table()?;
        let is_foreign = |mount_point: &PathBuf| {
            let first_name =
                mount_point.strip_prefix(self.directory.path()).ok().and_then(|path| path.iter().next());
            first_name.is_some_and(|name| !POD_MOUNT_DIRECTORIES.iter().any(|directory| name == *directory))
        };
        let foreign_mount = sys::parse_mountinfo(&table).map(|mount| mount.mount_point).find(is_foreign);
        foreign_mount.map_or(Ok(()), |mount_point| Err(DataDiskError::ForeignMount(mount_point)))
    }
}

/// A move that is possible. The agent cannot start until it is dropped.
#[derive(Debug)]
pub struct DataMove {
    pub kind: MoveKind,
    /// The size of the data that is copied.
    pub bytes: u64,
    /// The disk that the user has named, and what was on it.
    pub target: Option<(BlockDevice, DiskContent)>,
    environment: MoveEnvironment,
    device: PathBuf,
    uuid: String,
    change_lock: File,
}

impl DataMove {
    pub fn directory(&self) -> &DataDirectory {
        &self.environment.directory
    }

    pub fn to_disk(environment: MoveEnvironment, device: &Path, permission: ErasePermission) -> Result<Self> {
        let change_lock = environment.begin()?;
        if environment.directory.location()? != DataLocation::Local {
            return Err(DataDiskError::HasDataDisk);
        }
        environment.require_movable_directory()?;
        if environment.directory.spare_has_data() {
            return Err(DataDiskError::LeftoverData(environment.directory.spare_path()));
        }
        let disk = BlockDevice::find_unused(device)?;
        let content = disk.read_content(&environment.aside_path())?;
        let node =
            MovingNode { name: &environment.node_name, has_data: environment.directory.has_node_data() };
        let kind = choose_move(&content, node, permission)
            .map_err(|source| DataDiskError::Refused { device: device.to_owned(), source })?;
        let (uuid, bytes) = match (&content, kind) {
            (DiskContent::NodeData { uuid, .. }, MoveKind::Adopt) => (uuid.clone(), 0),
            _ => (uuid::Uuid::new_v4().to_string(), used_bytes(environment.directory.path())?),
        };
        require_space(
            device,
            usable_bytes(disk.size_bytes, free_bytes_after_format(disk.size_bytes)),
            bytes,
        )?;
        let device = disk.path.clone();
        Ok(Self { kind, bytes, target: Some((disk, content)), environment, device, uuid, change_lock })
    }

    pub fn undo(environment: MoveEnvironment) -> Result<Self> {
        let change_lock = environment.begin()?;
        let directory = &environment.directory;
        // This also deletes what an interrupted move has left, before the space is measured.
        mount_data_disk(directory)?;
        let DataLocation::Disk { uuid, state: DiskState::Mounted { device } } = directory.location()? else {
            return Err(DataDiskError::NoDataDisk);
        };
        environment.require_no_foreign_mounts()?;
        let bytes = used_bytes(directory.path())?;
        let parent = directory.parent();
        let stats = rustix::fs::statvfs(parent).map_err(file_error("examine", parent))?;
        require_space(
            parent,
            usable_bytes(stats.f_blocks * stats.f_frsize, stats.f_bavail * stats.f_frsize),
            bytes,
        )?;
        Ok(Self { kind: MoveKind::Undo, bytes, target: None, environment, device, uuid, change_lock })
    }

    pub fn forget(environment: MoveEnvironment) -> Result<Self> {
        let change_lock = environment.begin()?;
        let DataLocation::Disk { uuid, .. } = environment.directory.location()? else {
            return Err(DataDiskError::NoDataDisk);
        };
        if mount_data_disk(&environment.directory).is_ok() {
            return Err(DataDiskError::DiskWorks);
        }
        let device = PathBuf::new();
        Ok(Self { kind: MoveKind::Forget, bytes: 0, target: None, environment, device, uuid, change_lock })
    }

    /// Refuses to format a disk while another one may have the node's data. This is for unattended moves: two
    /// disks can exchange their names at every boot.
    pub fn require_no_other_data_disk(&self) -> Result<()> {
        if self.kind != MoveKind::Format {
            return Ok(());
        }
        match list_data_disks()?.into_iter().find(|device| *device != self.device) {
            Some(other) => Err(DataDiskError::OtherDataDisk { device: self.device.clone(), other }),
            None => Ok(()),
        }
    }

    /// Executes a step of `kind.steps()`. `stop_agent` asks the agent to stop its pods and to end. It is called until
    /// the agent no longer uses the data.
    pub fn execute(
        &self,
        step: MoveStep,
        stop_agent: &mut dyn FnMut() -> std::result::Result<(), Box<dyn Error + Send + Sync>>,
    ) -> Result<()> {
        let MoveEnvironment { directory, drop_in_file, node_name, .. } = &self.environment;
        let aside = &self.environment.aside_path();
        let marker = DiskMarker { uuid: self.uuid.clone(), node: node_name.clone() };
        match step {
            MoveStep::FormatDisk => self.format_disk(),
            MoveStep::StopNode => {
                loop {
                    stop_agent().map_err(DataDiskError::StopNode)?;
                    if DataLocks::new(&self.environment.run_dir).try_lock_for_use()?.is_some() {
                        break;
                    }
                    std::thread::sleep(POLL_INTERVAL);
                }
                self.release_directory()
            }
            MoveStep::RequireNoNodeData if directory.has_node_data() => {
                Err(DataDiskError::Refused { device: self.device.clone(), source: DiskRefusal::BothHaveData })
            }
            MoveStep::RequireNoNodeData => Ok(()),
            MoveStep::MountAside => mount_disk(&self.device, aside, MountFlags::empty()),
            MoveStep::UnmountAside => unmount_if_mounted(aside),
            MoveStep::CopyToDisk => self.copy_and_verify(aside),
            MoveStep::CopyToSpare => {
                // The disk may have been unmounted while the command waited for the confirmation. The move would then
                // copy the placeholder, and mark the only copy of the data as outdated.
                let location = directory.location()?;
                if !matches!(location, DataLocation::Disk { state: DiskState::Mounted { .. }, .. }) {
                    return Err(DataDiskError::DiskChanged(self.device.clone()));
                }
                directory.create_spare()?;
                let result = self.copy_and_verify(&directory.spare_path());
                // A failed copy is deleted, because it may have filled the card.
                result.inspect_err(|_| drop(directory.remove_spare()))
            }
            MoveStep::MarkIncomplete => {
                fs::set_permissions(aside, fs::Permissions::from_mode(0o700))
                    .map_err(file_error("change", aside))?;
                marker.write(&aside.join(INCOMPLETE_MARKER_FILE))
            }
            MoveStep::MarkComplete => rename_marker(aside, INCOMPLETE_MARKER_FILE, MARKER_FILE),
            MoveStep::MarkOutdated => rename_marker(aside, MARKER_FILE, OUTDATED_MARKER_FILE),
            MoveStep::CreateMovingFlag => {
                let root = if self.kind == MoveKind::Undo { directory.path() } else { aside.as_path() };
                // The file is empty, so that it fits on a full disk.
                let path = root.join(MOVING_FLAG_FILE);
                File::create(&path).map_err(file_error("create", &path))?;
                sync_file_system(root)
            }
            MoveStep::RemoveMovingFlag => directory.remove_moving_flag(),
            MoveStep::CreatePlaceholder => directory.create_placeholder(&marker),
            MoveStep::RemovePlaceholder => directory.remove_placeholder(),
            MoveStep::RemoveDropIn => remove_file_if_exists(drop_in_file),
            MoveStep::Exchange => directory.exchange_with_spare(),
            MoveStep::MountInPlace => check_and_mount(&find_disk(&self.uuid)?, &self.uuid, directory.path()),
            MoveStep::UnmountInPlace => unmount_if_mounted(directory.path()),
            MoveStep::RemoveSpare => directory.remove_spare(),
            MoveStep::MoveLogs => self.move_logs(),
        }
    }

    fn format_disk(&self) -> Result<()> {
        // The user may have exchanged disks while the command waited for the confirmation.
        let disk = BlockDevice::find_unused(&self.device)?;
        let content = disk.read_content(&self.environment.aside_path())?;
        if self.target != Some((disk.clone(), content)) {
            return Err(DataDiskError::DiskChanged(self.device.clone()));
        }
        disk.format(&self.uuid, self.environment.enables_quotas)
    }

    /// Makes sure that nothing of the pods uses the data directory.
    fn release_directory(&self) -> Result<()> {
        let MoveEnvironment { directory, pod_logs_dir, .. } = &self.environment;
        if self.kind == MoveKind::Forget {
            return release_disk(directory);
        }
        if let Some(pid) = find_container_processes(directory.path()).first() {
            return Err(DataDiskError::ContainersRun(pid.as_raw_nonzero().get()));
        }
        for path in POD_MOUNT_DIRECTORIES.map(|name| directory.path().join(name)) {
            sys::unmount_below(&path).map_err(file_error("unmount the volumes in", &path))?;
        }
        let file_id = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        if file_id(pod_logs_dir).is_some_and(|id| Some(id) == file_id(&directory.path().join("logs"))) {
            sys::unmount_below(pod_logs_dir).map_err(file_error("unmount", pod_logs_dir))?;
        }
        self.environment.require_no_foreign_mounts()
    }

    fn copy_and_verify(&self, target: &Path) -> Result<()> {
        copy_content(self.environment.directory.path(), target, &self.change_lock)?;
        verify_copy(self.environment.directory.path(), target)
    }

    fn move_logs(&self) -> Result<()> {
        let MoveEnvironment { directory, pod_logs_dir, .. } = &self.environment;
        let stored_logs = &directory.path().join("logs");
        let device_of = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
        let is_same_device = device_of(pod_logs_dir) == device_of(directory.path());
        let (source, target) =
            if is_same_device { (stored_logs, pod_logs_dir) } else { (pod_logs_dir, stored_logs) };
        if !source.exists() {
            return Ok(());
        }
        fs::create_dir_all(target).map_err(file_error("create", target))?;
        copy_content(source, target, &self.change_lock)?;
        for path in
            list_data_entries(source)?.iter().map(|name| source.join(name)).filter(|path| path.is_dir())
        {
            sys::remove_tree(&path).map_err(file_error("delete", &path))?;
        }
        Ok(())
    }
}

impl Drop for DataMove {
    fn drop(&mut self) {
        // The disk is only mounted there after a step has failed, and that error is the one to report.
        let _ = unmount_if_mounted(&self.environment.aside_path());
    }
}

fn rename_marker(root: &Path, old_name: &str, new_name: &str) -> Result<()> {
    let path = root.join(old_name);
    fs::rename(&path, root.join(new_name)).map_err(file_error("rename", &path))?;
    sync_file_system(root)
}

fn require_space(target: &Path, available_bytes: u64, needed_bytes: u64) -> Result<()> {
    if needed_bytes <= available_bytes {
        return Ok(());
    }
    let (available_mib, needed_mib) = (available_bytes >> 20, needed_bytes.div_ceil(1 << 20));
    Err(DataDiskError::NoSpace { target: target.to_owned(), available_mib, needed_mib })
}
