//! Notices that processes wait for memory, which happens shortly before the node runs out of it.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

const MEMORY_PRESSURE_FILE: &str = "/proc/pressure/memory";
/// Notify when processes have waited 50 ms within 500 ms, the shortest window that the kernel accepts. It
/// replaces the last byte by a zero.
const STALL_TRIGGER: &[u8] = b"some 50000 500000\0";

/// A trigger for pressure stall information. The kernel does no work for it while no process waits for memory. The
/// default monitor never reports a stall.
#[derive(Default)]
pub(crate) struct MemoryStallMonitor(Option<AsyncFd<OwnedFd>>);

impl MemoryStallMonitor {
    /// Some kernels do not have the information, or only with `psi=1` on their command line. Then returns the
    /// default monitor.
    pub(crate) fn new() -> MemoryStallMonitor {
        let trigger = create_trigger();
        if let Err(error) = &trigger {
            tracing::debug!(%error, "cannot watch memory stalls, relying on polling");
        }
        MemoryStallMonitor(trigger.ok())
    }

    /// Waits until processes have to wait for memory.
    pub(crate) async fn wait_for_stall(&self) {
        match &self.0 {
            Some(trigger) => match trigger.ready(Interest::PRIORITY).await {
                Ok(mut guard) => guard.clear_ready(),
                Err(_) => std::future::pending().await,
            },
            None => std::future::pending().await,
        }
    }
}

fn create_trigger() -> io::Result<AsyncFd<OwnedFd>> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(MEMORY_PRESSURE_FILE, flags, Mode::empty())?;
    rustix::io::write(&file, STALL_TRIGGER)?;
    sys::register_async_fd(file, Interest::PRIORITY)
}
