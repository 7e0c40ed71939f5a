//! Lets a task wait for the leadership, and for its settings in this node's replica.

use std::time::Duration;

use crate::{Kv, Revision, StoreStatus};
use tokio::sync::watch;

/// The store ends a watch when it replaces its state, and when it closes.
pub const WATCH_RESTART_DELAY: Duration = Duration::from_millis(200);
const TASK_RESTART_DELAY: Duration = Duration::from_secs(1);

/// Starts a task for each term in which this node leads, and drops the task at the term's end. A task should not
/// end earlier, and is restarted if it does. Returns when the store closes.
pub async fn run_while_leading<F: Future<Output = ()>>(
    mut status: watch::Receiver<StoreStatus>,
    task: impl Fn() -> F,
) {
    while let Ok(term) = status.wait_for(|status| status.leading).await.map(|status| status.term) {
        let lead = async {
            loop {
                task().await;
                tracing::error!("task of the leader stopped unexpectedly, restarting it");
                tokio::time::sleep(TASK_RESTART_DELAY).await;
            }
        };
        tokio::select! {
            is_store_open = wait_for_end_of_leadership(&mut status, term) => if !is_store_open { return },
            () = lead => {}
        }
    }
}

/// Returns false if the store has closed.
pub async fn wait_for_end_of_leadership(status: &mut watch::Receiver<StoreStatus>, term: u64) -> bool {
    status.wait_for(|status| !status.leading || status.term != term).await.is_ok()
}

/// Returns when the key may have changed after `revision`.
pub async fn wait_for_change(kv: &dyn Kv, key: &str, revision: Revision) {
    if let Ok(mut changes) = kv.watch(key, revision) {
        changes.next().await;
    }
    tokio::time::sleep(WATCH_RESTART_DELAY).await;
}
