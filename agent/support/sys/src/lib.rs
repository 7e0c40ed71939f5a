//! Helpers for files, processes, time and error messages.

mod boxed_task;
mod directory_watch;
mod file_operation;
pub mod heap_trim;
mod mountinfo;
mod remove_tree;
mod write_back;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::process::{Pid, PidfdFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

pub use boxed_task::{spawn_boxed, task_span};
pub use directory_watch::DirectoryWatch;
pub use file_operation::{run_blocking, run_file_operation};
pub use mountinfo::{
    is_mount_point, is_mount_shared, isolate_from_host_mounts, make_mount_shared, unmount_below,
};
pub use remove_tree::remove_tree;
pub use write_back::{BATCH_BYTES, FileWriteBack, WriteBack};

/// Replaces a file atomically and syncs it: after a power cut it has either the old or the new content.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or_else(|| io::Error::other("the path has no parent directory"))?;
    let temp_path = path.with_extension("tmp");
    let mut file = File::create(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    File::open(dir)?.sync_all()
}

/// Replaces a file atomically for readers, but does not sync it, to save writes to the SD card. For data that
/// is not needed after a reboot.
pub fn write_atomic_unsynced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("tmp");
    fs::write(&temp_path, bytes)?;
    fs::rename(&temp_path, path)
}

/// Returns the current time in RFC 3339 with nanoseconds.
pub fn now_rfc3339() -> String {
    format!("{:.9}", jiff::Timestamp::now())
}

/// Returns the kernel's random ID of the current boot. It tells whether a recorded PID is from an earlier
/// boot.
pub fn read_boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").map(|s| s.trim().to_owned()).unwrap_or_default()
}

/// Returns when a process started, in clock ticks since boot. PID and start time together identify a process,
/// because PIDs are reused.
pub fn process_start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name can contain spaces and parentheses, so fields are counted from the last parenthesis.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

/// Opens a pidfd, which refers to the same process even after its PID is reused. `None` if the process has
/// exited.
pub fn open_pidfd(pid: u32, start_time: u64) -> Option<OwnedFd> {
    let typed_pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    let fd = rustix::process::pidfd_open(typed_pid, PidfdFlags::empty()).ok()?;
    (process_start_time(pid)? == start_time).then_some(fd)
}

/// Registers a file descriptor with the async runtime.
#[allow(unsafe_code)]
pub fn register_async_fd(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` is a valid descriptor, and the only owner of it, for as long as it lives.
    Ok(unsafe { AsyncFd::register_with_interest(fd, interest) }?)
}

/// Waits until a process has exited, but does not reap it.
pub async fn wait_for_process_exit(pidfd: OwnedFd) -> io::Result<()> {
    let fd = register_async_fd(pidfd, Interest::READABLE)?;
    let _ready = fd.readable().await?;
    Ok(())
}

/// Formats an error with all its causes, outermost first.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_message = cause.to_string();
        if !message.contains(&cause_message) {
            message.push_str(": ");
            message.push_str(&cause_message);
        }
        source = cause.source();
    }
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pidfd_is_opened_only_if_start_time_matches() {
        let own_pid = std::process::id();
        let start_time = process_start_time(own_pid).unwrap();
        assert!(open_pidfd(own_pid, start_time).is_some());
        assert!(open_pidfd(own_pid, start_time + 1).is_none());
    }

    #[test]
    fn write_atomic_replaces_file_and_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.json");
        write_atomic(&path, b"one").unwrap();
        write_atomic(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
