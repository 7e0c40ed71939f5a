//! Identifies processes although PIDs are reused, and waits for their exit.

use std::os::fd::OwnedFd;
use std::{fs, io};

use rustix::process::{Pid, PidfdFlags};
use tokio::io::Interest;

use crate::async_fd::register_async_fd;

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

/// Waits until a process has exited, but does not reap it.
pub async fn wait_for_process_exit(pidfd: OwnedFd) -> io::Result<()> {
    let fd = register_async_fd(pidfd, Interest::READABLE)?;
    let _ready = fd.readable().await?;
    Ok(())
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
}
