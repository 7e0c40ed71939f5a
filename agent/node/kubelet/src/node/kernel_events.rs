//! Waits for events that the kernel announces through files in `/proc`.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Notify when processes have waited 50 ms within 500 ms, the shortest window that the kernel accepts. It
/// replaces the last byte by a zero.
const STALL_TRIGGER: &[u8] = b"some 50000 500000\0";

/// The default monitor never reports an event. It is also used if the kernel lacks the file.
#[derive(Default)]
pub(crate) struct KernelEventMonitor(Option<AsyncFd<OwnedFd>>);

impl KernelEventMonitor {
    /// Reports that processes wait for memory, which happens shortly before the node runs out of it. Some kernels need
    /// `psi=1` on their command line.
    pub(crate) fn for_memory_stalls() -> Self {
        Self::open("/proc/pressure/memory", Some(STALL_TRIGGER))
    }

    /// Reports each `swapon` and `swapoff`.
    pub(crate) fn for_swap_changes() -> Self {
        Self::open("/proc/swaps", None)
    }

    fn open(path: &str, trigger: Option<&[u8]>) -> Self {
        let register = || -> io::Result<AsyncFd<OwnedFd>> {
            let access = if trigger.is_some() { OFlags::RDWR } else { OFlags::RDONLY };
            let file = rustix::fs::open(path, access | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?;
            if let Some(trigger) = trigger {
                rustix::io::write(&file, trigger)?;
            }
            sys::register_async_fd(file, Interest::PRIORITY)
        };
        Self(register().inspect_err(|error| tracing::debug!(path, %error, "cannot watch kernel events")).ok())
    }

    pub(crate) async fn wait_for_event(&self) {
        match &self.0 {
            Some(file) => match file.ready(Interest::PRIORITY).await {
                Ok(mut guard) => guard.clear_ready(),
                Err(_) => std::future::pending().await,
            },
            None => std::future::pending().await,
        }
    }
}
