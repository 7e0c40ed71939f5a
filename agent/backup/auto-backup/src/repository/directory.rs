//! Opens a repository on a disk, on a share or in a directory of this node. Only threads of their own touch the target,
//! so a dead disk or server blocks no other work of the agent.

mod disk;
mod files;
mod mount;
mod share;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use local_volumes::VolumeDirectories;
use rustix::fs::Access;
use rustix::io::Errno;
use tokio::sync::Mutex;

pub use self::disk::measure_free_space;
pub(super) use self::files::{remove_durably, write_durably};
use self::mount::PrivateMount;
pub(super) use self::mount::enter_private_namespaces;
use crate::error::{Result, io_error};
use crate::rules::failure::FailureCause;
use crate::rules::location::RepositoryPath;

/// A NAS has to spin up its disks, and a hard mount whose server is off never answers.
const SHARE_TIMEOUT: Duration = Duration::from_secs(120);
/// Includes the check of the file system. An absent disk is detected without waiting.
const DISK_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Locked while a target is opened or unmounted, so repeated attempts do not add threads that wait for a dead target.
type TargetSlot = Arc<Mutex<Weak<OpenTarget>>>;

/// All connections to a repository share one mount.
static TARGET_SLOTS: Mutex<Vec<(RepositoryPath, TargetSlot)>> = Mutex::const_new(Vec::new());

async fn find_slot(location: &RepositoryPath) -> TargetSlot {
    let mut slots = TARGET_SLOTS.lock().await;
    slots.retain(|(_, slot)| Arc::strong_count(slot) > 1);
    if let Some((_, slot)) = slots.iter().find(|(other, _)| other.is_same_repository(location)) {
        return slot.clone();
    }
    let slot = TargetSlot::default();
    slots.push((location.clone(), slot.clone()));
    slot
}

struct OpenTarget {
    path: PathBuf,
    is_damaged: bool,
    _mount: Option<PrivateMount>,
}

impl OpenTarget {
    fn mount(location: &RepositoryPath) -> Result<Self> {
        let (mount, path, is_damaged) = match (&location.share, &location.disk_uuid) {
            (Some(share), _) => share::mount_share(share).map(|(mount, path)| (mount, path, false))?,
            (None, Some(uuid)) => {
                let disk = disk::mount_disk(uuid)?;
                (disk.mount, location.path.clone(), disk.is_damaged)
            }
            (None, None) => return Ok(Self { path: location.path.clone(), is_damaged: false, _mount: None }),
        };
        Ok(Self { path: mount.path().join(path), is_damaged, _mount: Some(mount) })
    }

    fn ensure_usable(&self, location: &RepositoryPath, own_devices: &[u64]) -> Result<()> {
        let fail = |cause: FailureCause| Err(cause.with_detail(location.describe()).into());
        // Unlike stat, statvfs always asks the server of a share.
        match rustix::fs::statvfs(&self.path) {
            Ok(_) | Err(Errno::NOENT) => {}
            Err(error) => {
                return Err(FailureCause::TargetUnreachable
                    .with_detail(format!("{}: {error}", location.describe()))
                    .into());
            }
        }
        let has_repository = self.path.join("config").exists();
        if has_repository && !location.is_for_new_backups {
            return Ok(());
        }
        if find_device(&self.path).is_none_or(|device| own_devices.contains(&device)) {
            return fail(FailureCause::OwnStorage);
        }
        if !location.is_for_new_backups {
            return Ok(());
        }
        if self.is_damaged {
            return fail(FailureCause::DiskDamaged);
        }
        let locks = self.path.join("locks");
        let mut results = locks.ancestors().map(|path| rustix::fs::access(path, Access::WRITE_OK));
        match results.find(|result| *result != Err(Errno::NOENT)) {
            Some(Err(Errno::ACCESS | Errno::ROFS)) => fail(FailureCause::TargetReadOnly),
            _ => Ok(()),
        }
    }
}

pub(crate) struct RepositoryDirectory {
    pub path: PathBuf,
    /// Only `drop` takes the target.
    target: Option<Arc<OpenTarget>>,
    slot: TargetSlot,
}

impl RepositoryDirectory {
    /// The directory need not exist.
    pub(crate) async fn open(location: RepositoryPath, data_dir: &Path) -> Result<Self> {
        let (data_dir, name, slot) = (data_dir.to_owned(), location.describe(), find_slot(&location).await);
        let timeout = if location.disk_uuid.is_some() { DISK_TIMEOUT } else { SHARE_TIMEOUT };
        let open = async move {
            let mut shared = slot.clone().lock_owned().await;
            let open = move || {
                // Busy pods would otherwise delay the mount until its time is up.
                let _priority = sys::NormalPriority::acquire();
                let own_devices = list_own_devices(&data_dir);
                let target =
                    shared.upgrade().map_or_else(|| OpenTarget::mount(&location).map(Arc::new), Ok)?;
                target.ensure_usable(&location, &own_devices)?;
                *shared = Arc::downgrade(&target);
                Ok(Self { path: target.path.clone(), target: Some(target), slot })
            };
            sys::run_at_low_priority("backup-mount", open).await
        };
        let result = tokio::time::timeout(timeout, open).await;
        result
            .map_err(|_| FailureCause::TargetSilent.with_detail(name))?
            .map_err(io_error("open the repository"))?
    }
}

/// Returns the file system on which `path` is, or would be created.
fn find_device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| fs::metadata(path).ok()).map(|file| file.dev())
}

fn list_own_devices(data_dir: &Path) -> Vec<u64> {
    let volume_directories = VolumeDirectories::new(data_dir).list_parent_directories();
    let system_directories = ["/", "/var", "/etc", "/run", "/tmp", "/boot", "/boot/firmware"].map(Path::new);
    let directories = volume_directories.iter().map(PathBuf::as_path).chain(system_directories);
    directories.chain([data_dir]).filter_map(find_device).collect()
}

impl Drop for RepositoryDirectory {
    fn drop(&mut self) {
        let (target, slot) = (self.target.take(), self.slot.clone());
        // Unmounting waits for the disk. If the thread cannot be created, this thread unmounts.
        let _ = sys::spawn_at_low_priority("backup-mount", move || {
            let (_priority, _lock) = (sys::NormalPriority::acquire(), slot.blocking_lock());
            drop(target);
        });
    }
}
