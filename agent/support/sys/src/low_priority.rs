//! Runs work that is not urgent on a thread of its own, so that it does not delay heartbeats and the API.
//!
//! Tokio's blocking threads cannot be used for this: they are reused, and would keep the priority.

use std::io;

use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The lowest weight. It applies within the agent's cgroup, so the work continues while pods use all processors. The
/// kernel derives the lowest I/O weight from it. The idle I/O class would harm Raft: a commit of ext4's journal waits for
/// the data of all files, which the disk's scheduler could then delay for ten seconds.
const LOWEST_NICE_VALUE: i32 = 19;

/// Starts a thread with the lowest priority. The threads and processes that it starts inherit the priority.
///
/// # Errors
/// If the thread cannot be created.
pub fn spawn_at_low_priority(name: &str, function: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let run = move || {
        // On Linux, this changes only the calling thread. Each process may lower its own priority.
        let _ = rustix::process::setpriority_process(None, LOWEST_NICE_VALUE);
        function();
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

/// Gives a thread of [`spawn_at_low_priority`] the normal priority, if the process may do that. The thread must drop it.
#[derive(Debug)]
pub struct NormalPriority(());

impl NormalPriority {
    #[must_use]
    pub fn acquire() -> Self {
        let _ = rustix::process::setpriority_process(None, 0);
        Self(())
    }
}

impl Drop for NormalPriority {
    fn drop(&mut self) {
        let _ = rustix::process::setpriority_process(None, LOWEST_NICE_VALUE);
    }
}

/// Runs a blocking function with the lowest priority. It continues if the returned future is dropped.
///
/// # Errors
/// If the thread cannot be created, or the function panics.
pub async fn run_at_low_priority<T: Send + 'static>(
    thread_name: &str,
    function: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::channel();
    let runtime = Handle::current();
    spawn_at_low_priority(thread_name, move || {
        let _context = runtime.enter();
        // The receiver is gone if the caller has stopped waiting.
        let _ = sender.send(function());
    })?;
    receiver.await.map_err(|_| io::Error::other(format!("the thread {thread_name} has ended")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_nice_value() -> i32 {
        rustix::process::getpriority_process(None).unwrap()
    }

    #[tokio::test]
    async fn only_the_function_has_the_lowest_priority() {
        let nice_value = own_nice_value();
        assert_eq!(run_at_low_priority("test", own_nice_value).await.unwrap(), 19);
        assert_eq!(own_nice_value(), nice_value);
        assert_eq!(tokio::task::spawn_blocking(own_nice_value).await.unwrap(), nice_value);
    }
}
