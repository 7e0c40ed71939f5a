//! Transfers leadership when the shared runtime of the leader is blocked, for example by a disk that hangs. Raft has
//! threads of its own and continues, so the other members would not notice that nobody answers requests.

use std::time::Duration;

use store::Store;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::peers::raft_status::choose_next_leader;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// On an overloaded node, tasks can wait for many hundred milliseconds.
const MAX_TASK_DELAY: Duration = Duration::from_secs(3);

/// Must not run on `shared_runtime` itself.
pub async fn transfer_leadership_when_blocked(store: Store, shared_runtime: Handle) {
    let mut status = store.status();
    while status.wait_for(|status| status.leading).await.is_ok() {
        let next_leader = choose_next_leader(&store.status().borrow());
        if let Some(next_leader) = next_leader
            && is_blocked(&shared_runtime, MAX_TASK_DELAY).await
        {
            tracing::warn!("transferring leadership, because the threads that answer requests are blocked");
            store.transfer_leader(next_leader).await;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether a new task does not run within this time.
async fn is_blocked(runtime: &Handle, max_task_delay: Duration) -> bool {
    timeout(max_task_delay, runtime.spawn(async {})).await.is_err()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn runtime_is_blocked_while_all_threads_wait() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        assert!(!is_blocked(runtime.handle(), Duration::from_secs(20)).await);
        let (unblock, blocked) = mpsc::channel::<()>();
        runtime.spawn(async move { blocked.recv() });
        assert!(is_blocked(runtime.handle(), Duration::from_millis(50)).await);
        drop(unblock);
        assert!(!is_blocked(runtime.handle(), Duration::from_secs(20)).await);
        runtime.shutdown_background();
    }
}
