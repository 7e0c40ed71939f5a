//! Threads for Raft's connections and for floating addresses. On a busy node, heartbeats would otherwise wait behind API requests,
//! controllers and everything else in the shared runtime, and the followers would replace the leader.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;

/// Starts a runtime with one prioritized thread. It drops its tasks and ends at the shutdown.
pub fn start_prioritized_runtime(thread_name: &str, shutdown: CancellationToken) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name(thread_name.to_owned()).spawn(move || {
        // The store logs it if this process may not change priorities.
        let _ = crate::replication::thread_priority::prioritize_current_thread();
        runtime.block_on(shutdown.cancelled());
    })?;
    Ok(handle)
}
