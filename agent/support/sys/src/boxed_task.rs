//! Spawns async tasks without the type of their future.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// A span with the type of a task's future. The agent's poll monitor uses it to name tasks that take long.
pub fn task_span<F>(_: &F) -> tracing::Span {
    tracing::trace_span!("task", future = std::any::type_name::<F>())
}

/// Like [`tokio::spawn`], but erases the type of the future to shorten builds.
///
/// Unoptimized builds compile Tokio's code for tasks twice for each type of future: as it is, and in a box. With
/// this function, all tasks with the same type of result share that code.
#[track_caller]
pub fn spawn_boxed<F>(task: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    tokio::spawn(task.boxed())
}
