//! restic's cache of snapshots, indexes and directories, in memory. Without it, restic makes one request for each directory.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::mount::{MountFlags, UnmountFlags};

/// Each claim has its own session, and each session reads all snapshots and indexes.
const IDLE_LIFETIME: Duration = Duration::from_secs(60);
/// Between two sessions, nothing frees the cache when pods need its memory.
const MAX_IDLE_BYTES: u64 = 16 << 20;

static LAST_CACHE: Mutex<Weak<File>> = Mutex::new(Weak::new());

/// A detached tmpfs, which the kernel frees when this directory is closed, also if the agent is killed.
pub(super) struct ResticCache(Arc<File>);

impl ResticCache {
    /// The thread needs its own mount namespace.
    pub(super) fn open(temporary_mount_point: &Path) -> io::Result<Self> {
        let mut last = LAST_CACHE.lock();
        if let Some(root) = last.upgrade() {
            return Ok(Self(root));
        }
        rustix::mount::mount(
            "backup-cache",
            temporary_mount_point,
            "tmpfs",
            MountFlags::empty(),
            c"mode=700",
        )?;
        let root = Arc::new(File::open(temporary_mount_point)?);
        rustix::mount::unmount(temporary_mount_point, UnmountFlags::DETACH)?;
        *last = Arc::downgrade(&root);
        Ok(Self(root))
    }

    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}/restic", std::process::id(), self.0.as_raw_fd()).into()
    }

    pub(super) fn used_bytes(&self) -> u64 {
        rustix::fs::fstatvfs(&*self.0)
            .map_or(u64::MAX, |usage| (usage.f_blocks - usage.f_bfree) * usage.f_frsize)
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        sys::ignore_missing(fs::remove_dir_all(self.path())).map(drop)
    }
}

impl Drop for ResticCache {
    fn drop(&mut self) {
        if self.used_bytes() > MAX_IDLE_BYTES {
            // After an error, the memory is freed with the tmpfs.
            let _ = self.clear();
        } else {
            let root = self.0.clone();
            sys::spawn_boxed(async move {
                tokio::time::sleep(IDLE_LIFETIME).await;
                drop(root);
            });
        }
    }
}
