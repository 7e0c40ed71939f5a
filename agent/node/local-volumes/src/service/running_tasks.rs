//! Work that outlasts the request for it. The client repeats its request until the work has ended.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use volume_rules::{StepReport, TransferProgress, TransferStep};

use super::{VolumeCopyService, spawn_task};
use crate::error::LocalVolumeError;

/// How long a request waits for the end of the work.
const RESPONSE_DELAY: Duration = Duration::from_secs(1);
/// The leader repeats some steps without end, and each attempt writes to the card.
const FAILURE_DELAY: Duration = Duration::from_secs(30);

/// A volume has at most one task of each kind. Both variants have the volume's name.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum TaskSlot {
    Transfer(String),
    Verification(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TaskIdentity {
    /// The ID of a transfer or a verification.
    pub id: String,
    pub step: Option<TransferStep>,
}

pub(super) struct RunningTask {
    pub identity: TaskIdentity,
    progress: watch::Receiver<TransferProgress>,
    task: AbortOnDropHandle<()>,
}

impl VolumeCopyService {
    /// The result of a step that builds a directory is valid only for the copy from which it was built. The caller is
    /// about to replace that copy, and holds the volume's transfer lock. The leader's next request repeats the step.
    pub(super) fn forget_step_built_from_copy(&self, volume: &str) {
        let (slot, mut tasks) = (TaskSlot::Transfer(volume.to_owned()), self.running_tasks.lock());
        let step = tasks.get(&slot).and_then(|task| task.identity.step);
        if matches!(step, Some(TransferStep::Copy | TransferStep::Stop | TransferStep::Recover)) {
            tasks.remove(&slot);
        }
    }

    /// Starts `work`, unless the task in `slot` has the same identity. Another task in that slot is ended.
    pub(super) async fn poll_task(
        self: &Arc<Self>,
        slot: TaskSlot,
        identity: TaskIdentity,
        work: impl Future<Output = Result<StepReport, LocalVolumeError>> + Send + 'static,
    ) -> TransferProgress {
        let mut progress = {
            let mut tasks = self.running_tasks.lock();
            let is_valid = |task: &&RunningTask| {
                let has_failed = matches!(*task.progress.borrow(), TransferProgress::Failed(_));
                task.identity == identity && !(has_failed && task.task.is_finished())
            };
            tasks.get(&slot).filter(is_valid).map(|task| task.progress.clone()).unwrap_or_else(|| {
                let (sender, progress) = watch::channel(TransferProgress::Running);
                let task = spawn_task(async move {
                    match work.await {
                        Ok(report) => drop(sender.send_replace(report.into())),
                        Err(error) => {
                            sender.send_replace(TransferProgress::Failed(sys::format_error_chain(&error)));
                            tokio::time::sleep(FAILURE_DELAY).await;
                        }
                    }
                });
                tasks.insert(slot, RunningTask { identity, progress: progress.clone(), task });
                progress
            })
        };
        let has_ended = progress.wait_for(|progress| *progress != TransferProgress::Running);
        let _ = tokio::time::timeout(RESPONSE_DELAY, has_ended).await;
        progress.borrow().clone()
    }
}
