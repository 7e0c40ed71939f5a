//! Runs file operations on threads of their own. The threads that run async tasks must not wait for a disk or a
//! file server.

use std::any::Any;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinError;

/// Long enough for a disk that has to spin up first.
const FILE_OPERATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Held while a file operation on one path runs.
type PathLock = tokio::sync::Mutex<()>;

static PATH_LOCKS: LazyLock<Mutex<HashMap<PathBuf, Weak<PathLock>>>> = LazyLock::new(Mutex::default);

/// Runs an operation on local files, or another one that blocks for a limited time.
pub async fn run_blocking<T: Send + 'static>(operation: impl FnOnce() -> T + Send + 'static) -> T {
    let result = run_boxed_operation(Box::new(move || Box::new(operation()))).await;
    *result.downcast().expect("the operation has returned this type")
}

/// The boxes hide all types. Otherwise, Tokio's code for tasks would be compiled once for each type of result.
async fn run_boxed_operation(
    operation: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>,
) -> Box<dyn Any + Send> {
    match tokio::task::spawn_blocking(operation).await.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The async runtime shuts down, and also drops the task that waits here.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Runs an operation on files that may be on an NFS mount, where it blocks until the server responds. Fails with
/// [`io::ErrorKind::TimedOut`] if that takes too long.
///
/// After a timeout, the operation still blocks its thread until the server responds. Operations on the same
/// path therefore run one after the other, so that repeated attempts block only one thread per path.
pub async fn run_file_operation<T: Send + 'static>(
    path: &Path,
    operation: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    run_with_timeout(FILE_OPERATION_TIMEOUT, path, operation).await
}

async fn run_with_timeout<T: Send + 'static>(
    timeout: Duration,
    path: &Path,
    operation: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let lock = get_path_lock(path);
    let work = async {
        let guard = lock.lock_owned().await;
        let operation = move || {
            let result = operation();
            drop(guard);
            result
        };
        Ok(run_blocking(operation).await)
    };
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
        let message =
            format!("no response within {timeout:?}; check the NFS server or disk that is mounted there");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    })
}

fn get_path_lock(path: &Path) -> Arc<PathLock> {
    let mut locks = PATH_LOCKS.lock();
    if let Some(lock) = locks.get(path).and_then(Weak::upgrade) {
        return lock;
    }
    locks.retain(|_, lock| lock.strong_count() > 0);
    let lock = Arc::new(PathLock::default());
    locks.insert(path.to_owned(), Arc::downgrade(&lock));
    lock
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn repeated_operations_on_a_hanging_path_block_one_thread() {
        let (path, timeout) = (Path::new("/mnt/nas"), Duration::from_millis(20));
        let (response_sender, server) = mpsc::channel::<()>();
        let result = run_with_timeout(timeout, path, move || server.recv()).await;
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let start_count = Arc::new(AtomicU32::new(0));
        let new_operation = || {
            let start_count = start_count.clone();
            move || start_count.fetch_add(1, Ordering::Relaxed)
        };
        for _ in 0..3 {
            run_with_timeout(timeout, path, new_operation()).await.unwrap_err();
        }
        assert_eq!(start_count.load(Ordering::Relaxed), 0, "later operations wait without a thread");
        assert_eq!(
            run_file_operation(Path::new("/mnt"), new_operation()).await.unwrap(),
            0,
            "other paths are accessible"
        );
        response_sender.send(()).unwrap();
        assert_eq!(run_file_operation(path, new_operation()).await.unwrap(), 1);
    }
}
