//! Runs work that is not urgent on a thread of its own, so that it does not delay heartbeats and the API.
//!
//! Tokio's blocking threads cannot be used for this: they are reused, and would keep the priority.

use std::collections::BTreeMap;
use std::io;

use parking_lot::Mutex;
use procfs::FromRead;
use procfs::process::{Io, Process};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The lowest weight. It applies within the agent's cgroup, so the work continues while pods use all processors. The
/// kernel derives the lowest I/O weight from it. The idle I/O class would harm Raft: a commit of ext4's journal waits for
/// the data of all files, which the disk's scheduler could then delay for ten seconds.
const LOWEST_NICE_VALUE: i32 = 19;

/// The bytes that the ended threads of [`spawn_at_low_priority`] have written, by the name of the threads.
static ENDED_THREAD_WRITES: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

/// Returns the bytes that this process's threads with this name have written to disks. Ended threads count only if
/// [`spawn_at_low_priority`] has started them.
pub fn read_thread_writes(name: &str) -> u64 {
    let ended_bytes = ENDED_THREAD_WRITES.lock().get(name).copied().unwrap_or(0);
    let threads = Process::myself().and_then(|process| process.tasks()).into_iter().flatten().flatten();
    let threads = threads.filter(|thread| thread.stat().is_ok_and(|stat| stat.comm == name));
    ended_bytes + threads.filter_map(|thread| thread.io().ok()).map(|io| io.write_bytes).sum::<u64>()
}

/// Starts a thread with the lowest priority. The threads and processes that it starts inherit the priority.
///
/// # Errors
/// If the thread cannot be created.
pub fn spawn_at_low_priority(name: &'static str, function: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let run = move || {
        // On Linux, this changes only the calling thread. Each process may lower its own priority.
        let _ = rustix::process::setpriority_process(None, LOWEST_NICE_VALUE);
        function();
        if let Ok(io) = Io::from_file("/proc/thread-self/io") {
            *ENDED_THREAD_WRITES.lock().entry(name).or_default() += io.write_bytes;
        }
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
    thread_name: &'static str,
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
