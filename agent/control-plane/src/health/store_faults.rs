//! Derives faults from the status of this node's replica.

use std::io::ErrorKind;
use std::time::Duration;

use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use store::{DiskWriteFailure, StoreStatus};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A busy SD card can take several seconds for a write.
const COMMIT_STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps the faults of the store up to date, until it stops.
pub async fn record_store_faults(mut status: watch::Receiver<StoreStatus>, faults: FaultRegistry) {
    // The commit index of a leader with uncommitted entries, and since when it has not moved.
    let mut waiting: Option<(u64, Instant)> = None;
    loop {
        let current = status.borrow_and_update().clone();
        let halt =
            current.halt_reason.map(|reason| format!("this node's replica is no longer updated: {reason}"));
        faults.set(
            ProblemKind::ReplicaHalted,
            halt.map(|text| {
                NodeFault::with_log_remedy(ProblemKind::ReplicaHalted, FaultImpact::Writes, text)
            }),
        );
        faults.set(ProblemKind::DiskWriteFailed, current.disk_error.as_ref().and_then(disk_fault));
        let is_waiting =
            current.leading && current.last_index > current.committed && current.disk_error.is_none();
        if !is_waiting || waiting.is_none_or(|(committed, _)| committed != current.committed) {
            faults.clear(ProblemKind::CommitFailed);
            waiting = is_waiting.then(|| (current.committed, Instant::now()));
        }
        let report_stall = async {
            if let Some((_, since)) = waiting {
                sleep_until(since + COMMIT_STALL_TIMEOUT).await;
                let message = "writes hang, because a majority of the voters does not save them";
                let remedy = Remedy::new()
                    .inspect("Look for disk errors, also on the other voters", "kube-config check");
                faults.record(NodeFault::new(
                    ProblemKind::CommitFailed,
                    FaultImpact::Writes,
                    message,
                    remedy,
                ));
            }
            std::future::pending().await
        };
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            () = report_stall => {}
        }
    }
}

/// A full disk is reported by `store_space`.
fn disk_fault(error: &DiskWriteFailure) -> Option<NodeFault> {
    let message = format!("this node cannot write the cluster's state ({})", error.message);
    let remedy = Remedy::new().inspect("Look for errors of its disk", "kube-config check");
    (error.kind != ErrorKind::StorageFull)
        .then(|| NodeFault::new(ProblemKind::DiskWriteFailed, FaultImpact::Writes, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(kind: ErrorKind) -> Option<DiskWriteFailure> {
        Some(DiskWriteFailure { kind, message: String::new() })
    }

    #[tokio::test(start_paused = true)]
    async fn failed_and_hanging_writes_are_faults() {
        let registry = FaultRegistry::default();
        let (sender, status) = watch::channel(StoreStatus { leading: true, ..StoreStatus::default() });
        tokio::spawn(record_store_faults(status, registry.clone()));
        let faults_after = async |seconds, change: fn(&mut StoreStatus)| {
            sender.send_modify(change);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            registry.subscribe().borrow().iter().map(|fault| fault.name.clone()).collect::<Vec<_>>()
        };
        assert_eq!(faults_after(60, |_| {}).await, [""; 0]);
        assert_eq!(faults_after(10, |status| status.last_index = 2).await, [""; 0]);
        assert_eq!(faults_after(10, |status| status.committed = 1).await, [""; 0], "slow, but it advances");
        assert_eq!(faults_after(10, |status| status.last_index = 3).await, ["commit"]);
        assert_eq!(faults_after(60, |status| status.committed = 3).await, [""; 0]);
        assert_eq!(faults_after(1, |status| status.disk_error = failure(ErrorKind::Other)).await, ["disk"]);
        assert_eq!(
            faults_after(1, |status| status.disk_error = failure(ErrorKind::StorageFull)).await,
            [""; 0]
        );
        assert_eq!(faults_after(1, |status| status.disk_error = None).await, [""; 0]);
        assert_eq!(faults_after(1, |status| status.halt_reason = Some("too old".into())).await, ["replica"]);
    }
}
