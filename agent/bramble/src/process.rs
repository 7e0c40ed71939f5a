//! Prepares the agent's process: logging, threads and resource limits, and waits for the signals that stop
//! it.

mod logging;
mod poll_monitor;
pub(crate) mod preconditions;
pub(crate) mod recent_log;

use std::time::Duration;

use anyhow::Result;
use sys::heap_trim;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::process::logging::start_logging;
use crate::process::poll_monitor::PollMonitor;

/// Maximum number of open files. It is enough for 1024 forwarded connections, and for the proxy's connections
/// with their pipes.
const MAX_OPEN_FILES: u64 = 1 << 18;
/// Same as upstream's kubelet.
const AGENT_OOM_SCORE_ADJ: &str = "-999";
/// How long running file operations may continue at shutdown. On an NFS mount they block while the server is
/// down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// Tokio gives work to its blocking threads in turn. With its default of 10 s, the periodic checks of an idle node would keep
/// ten threads alive, each with a stack and a cache of the allocator.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_millis(500);

/// Runs the main task of the agent until it ends. Logs go to standard error.
pub fn run_main_task(main_task: impl Future<Output = Result<()>>) -> Result<()> {
    let poll_monitor = poll_monitor::from_environment();
    start_logging(poll_monitor.as_ref());
    abort_on_panic();
    raise_open_file_limit();
    protect_from_oom_killer();
    heap_trim::configure_malloc();
    let tokio = start_runtime(poll_monitor.as_ref())?;
    let result = tokio.block_on(main_task);
    tokio.shutdown_timeout(SHUTDOWN_TIMEOUT);
    result
}

pub fn start_runtime(poll_monitor: Option<&PollMonitor>) -> std::io::Result<Runtime> {
    // Two worker threads are enough for a Pi, and each further one needs memory for its stack.
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).thread_keep_alive(IDLE_THREAD_LIFETIME).enable_all();
    if let Some(poll_monitor) = poll_monitor {
        poll_monitor.watch_threads(&mut builder);
    }
    let tokio = builder.build()?;
    tokio.spawn(heap_trim::trim_memory_periodically());
    Ok(tokio)
}

/// Prepares the process of the forwarder or the ingress. It starts no thread.
pub fn prepare_helper_process() {
    start_logging(None);
    abort_on_panic();
    raise_open_file_limit();
    protect_from_oom_killer();
    heap_trim::configure_malloc();
}

/// Waits for SIGTERM or SIGINT.
pub async fn wait_for_stop_signal() -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = terminate.recv() => {}
        result = tokio::signal::ctrl_c() => result?,
    }
    Ok(())
}

/// Ends the process when a task panics. A restart takes a second and does not affect containers, while the
/// agent would not work properly without the task.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::abort();
    }));
}

/// Raises the limit of open files, since each connection needs one. Services start with a limit of 1024.
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let new_limit = limit.maximum.map_or(MAX_OPEN_FILES, |maximum| maximum.min(MAX_OPEN_FILES));
    if limit.current.is_some_and(|current| current < new_limit)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(new_limit), ..limit })
    {
        tracing::warn!(%error, "cannot raise limit of open files");
    }
}

/// Makes the kernel kill any other process first when memory runs out. The shims inherit this: without its shim, a
/// container would be lost. Containers get values of their own.
fn protect_from_oom_killer() {
    if let Err(error) = std::fs::write("/proc/self/oom_score_adj", AGENT_OOM_SCORE_ADJ) {
        tracing::debug!(%error, "cannot protect the agent from the OOM killer");
    }
}
