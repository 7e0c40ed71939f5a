//! The directory of one container and the files in it: an OCI bundle with Bramble's own state.
//!
//! The agent writes `job.json` before it starts the shim. The shim writes `state.json` while it runs, and
//! `exit.json` when the container has exited. If the shim was killed, the agent writes `exit.json`. A
//! container that has an `exit.json` has ended.
//!
//! Only `exit.json` is synced to disk. If a power cut deletes the `job.json` of a new container, that
//! container counts as never started, and the next start of the agent removes its directory.
//!
//! `config.json` and libcontainer's state are links to tmpfs, because only a running container needs them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, openat, statat, unlinkat};
use rustix::mount::UnmountFlags;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::api::{ContainerExit, ContainerSpec, ProcessUser};

/// A writable layer can have any number of files, and their removal would delay the report of the exit.
const MAX_ENTRIES_REMOVED_AT_EXIT: usize = 64;

/// What a shim needs to create its container. Stored as `job.json`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ShimJob {
    pub(crate) spec: ContainerSpec,
    pub(crate) layers_dir: PathBuf,
    /// Directory names of the image's layers, lowest first.
    pub(crate) layers: Vec<String>,
    /// Layers of the images that the container mounts as volumes, by image ID.
    #[serde(default)]
    pub(crate) mounted: BTreeMap<String, Vec<String>>,
    /// Paths that the image declares as `VOLUME`.
    #[serde(default)]
    pub(crate) volumes: Vec<String>,
    /// Absolute path of the container's cgroup, including the configured cgroup root.
    pub(crate) cgroup: String,
    /// Unix socket on which the shim accepts clients that attach to the container.
    pub(crate) socket: PathBuf,
}

impl ShimJob {
    /// Where the exit is recorded if the disk is full: next to the socket, on tmpfs.
    pub(crate) fn fallback_exit_path(&self) -> PathBuf {
        self.socket.with_extension("exit")
    }

    /// The directory on tmpfs for files that are not needed after the container has ended.
    pub(crate) fn volatile_dir(&self) -> PathBuf {
        self.socket.with_extension("d")
    }

    /// Errors are ignored, because the files may not exist, and a reboot removes them anyway.
    pub(crate) fn remove_volatile_files(&self) {
        let _ = fs::remove_file(&self.socket);
        let _ = sys::remove_tree(&self.volatile_dir());
    }
}

/// The processes of a container: its shim and, after the start, its main process. Stored as `state.json`.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub(crate) struct ShimState {
    pub(crate) boot_id: String,
    pub(crate) shim: ProcessIdentity,
    pub(crate) init: Option<ProcessIdentity>,
    pub(crate) started_at: Option<String>,
    #[serde(default)]
    pub(crate) user: Option<ProcessUser>,
}

/// Identifies a process by PID and start time, because PIDs are reused. Only valid until the next reboot.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
pub(crate) struct ProcessIdentity {
    pub(crate) pid: u32,
    pub(crate) start_time: u64,
}

impl ProcessIdentity {
    pub(crate) fn from_pid(pid: u32) -> Option<Self> {
        sys::process_start_time(pid).map(|start_time| Self { pid, start_time })
    }

    pub(crate) fn open_pidfd(self) -> Option<std::os::fd::OwnedFd> {
        sys::open_pidfd(self.pid, self.start_time)
    }
}

/// The directory of one container, below `RuntimeConfig::state_dir`.
#[derive(Clone, Debug)]
pub(crate) struct ContainerBundle(PathBuf);

impl ContainerBundle {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Where libcontainer stores its own state.
    pub(crate) fn libcontainer_dir(&self) -> PathBuf {
        self.0.join("library")
    }

    /// Keeps `config.json` and libcontainer's state off the disk. libcontainer truncates and rewrites its state
    /// several times during a start, and ext4 writes a truncated file immediately (`auto_da_alloc`).
    pub(crate) fn link_volatile_files(&self, job: &ShimJob) -> io::Result<()> {
        let dir = job.volatile_dir();
        fs::create_dir_all(dir.join("library"))?;
        ["library", "config.json"].iter().try_for_each(|name| symlink(dir.join(name), self.join(name)))
    }

    pub(crate) fn rootfs_dir(&self) -> PathBuf {
        self.0.join("rootfs")
    }

    /// Removes what only the mounted root file system of the container needed. ext4 never writes a directory that is removed
    /// before the journal's next commit, which saves 8 KiB for each directory of a container that crashes at its start.
    /// Errors are ignored, because the removal of the container deletes the rest.
    pub(crate) fn remove_overlay_directories(&self) {
        if rustix::mount::unmount(self.rootfs_dir(), UnmountFlags::DETACH).is_err() {
            return;
        }
        let _ = fs::remove_dir(self.rootfs_dir());
        for name in ["library", "config.json"] {
            let _ = fs::remove_file(self.join(name));
        }
        let mut remaining_entries = MAX_ENTRIES_REMOVED_AT_EXIT;
        for name in ["work", "upper"] {
            let _ = remove_empty_tree(CWD, &self.join(name), &mut remaining_entries);
        }
    }

    pub(crate) fn read_shim_job(&self) -> io::Result<ShimJob> {
        read_json(&self.0.join("job.json"))
    }

    pub(crate) fn write_shim_job(&self, job: &ShimJob) -> io::Result<()> {
        sys::write_atomic_unsynced(&self.0.join("job.json"), &serde_json::to_vec(job)?)
    }

    pub(crate) fn read_state(&self) -> Option<ShimState> {
        read_json(&self.0.join("state.json")).ok()
    }

    pub(crate) fn write_state(&self, state: &ShimState) -> io::Result<()> {
        sys::write_atomic_unsynced(&self.0.join("state.json"), &serde_json::to_vec(state)?)
    }

    /// Reads the recorded exit. `None` if the container has not ended.
    pub(crate) fn read_exit(&self, job: &ShimJob) -> Option<ContainerExit> {
        read_json(&self.0.join("exit.json")).or_else(|_| read_json(&job.fallback_exit_path())).ok()
    }

    /// Records how the container ended. If the disk is full, the record is written to tmpfs, where the agent
    /// finds it until the next reboot.
    pub(crate) fn write_exit(&self, job: &ShimJob, exit: &ContainerExit) -> io::Result<()> {
        let (path, text) = (self.0.join("exit.json"), serde_json::to_vec(exit)?);
        // ext4 allocates the blocks of a file when it writes them. If that happened after the sync, the journal would
        // need a second commit.
        for path in [&self.join("job.json"), &self.join("state.json"), &job.spec.log_path] {
            let _ = fs::File::open(path).and_then(|file| sys::write_dirty_pages(&file));
        }
        // One sync after the rename is enough: there is no old content to protect, an incomplete file counts as
        // missing, and the journal commits the name together with the file.
        sys::write_atomic_unsynced(&path, &text)
            .and_then(|()| fs::File::open(&path)?.sync_all())
            .or_else(|_| sys::write_atomic_unsynced(&job.fallback_exit_path(), &text))
    }
}

/// Removes directories and empty files, such as mount points. Follows no links, even if another container of the pod still
/// has a directory of the overlay open and changes the tree meanwhile.
fn remove_empty_tree(
    parent: BorrowedFd<'_>,
    name: &Path,
    remaining_entries: &mut usize,
) -> rustix::io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = openat(parent, name, flags, Mode::empty())?;
    for entry in Dir::read_from(&directory)? {
        let entry = entry?;
        if [c".", c".."].contains(&entry.file_name()) {
            continue;
        }
        let Some(remaining) = remaining_entries.checked_sub(1) else { break };
        *remaining_entries = remaining;
        let entry_name = Path::new(OsStr::from_bytes(entry.file_name().to_bytes()));
        let status = statat(&directory, entry_name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(status.st_mode) == FileType::Directory {
            // A directory stays if one of its files has content.
            let _ = remove_empty_tree(directory.as_fd(), entry_name, remaining_entries);
        } else if status.st_size == 0 {
            unlinkat(&directory, entry_name, AtFlags::empty())?;
        }
    }
    unlinkat(parent, name, AtFlags::REMOVEDIR)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    serde_json::from_slice(&fs::read(path)?).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_that_has_become_a_link_is_not_emptied() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("empty"), dir.path().join("link"));
        fs::write(&file, "").unwrap();
        symlink(dir.path(), &link).unwrap();
        assert!(remove_empty_tree(CWD, &link, &mut 9).is_err());
        assert!(file.exists());
    }
}
