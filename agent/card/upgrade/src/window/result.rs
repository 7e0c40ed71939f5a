//! The result of an automatic update, and its texts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use machine_monitor::{ObjectFault, UpdateImpact};
use serde::{Deserialize, Serialize};

/// What was saved before an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateBackup {
    StateAndVolumes,
    /// Nightly backups are not set up, so the directing node has saved an automatic copy.
    StateOnly,
}

impl UpdateBackup {
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::StateAndVolumes => "A backup was made first.",
            Self::StateOnly => {
                "The cluster's state was copied first. Volumes were not backed up, because nightly backups are not set up."
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateOutcome {
    Installed,
    HeldBack,
    RolledBack,
    #[serde(other)]
    Failed,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpdateResult {
    pub time: Timestamp,
    pub outcome: UpdateOutcome,
    /// Whole sentences. Users see them without signing in, so they have only names and the agent's own words.
    pub message: String,
    /// The text of an error, which can contain addresses.
    pub detail: String,
    /// The version that each node had before the update. It is empty if no release was found.
    pub old_versions: BTreeMap<String, String>,
}

impl UpdateResult {
    /// Returns the entry for the list of problems, or `None` after a success.
    pub fn to_fault(&self) -> Option<ObjectFault> {
        let (reason, next_step) = match self.outcome {
            UpdateOutcome::Installed => return None,
            UpdateOutcome::HeldBack => (
                "UpdateHeldBack",
                "`kube-config upgrade --window` shows the cause. After you have removed the cause, wait for the next \
                 window, or run `kube-config upgrade --cluster`.",
            ),
            UpdateOutcome::Failed => (
                "UpdateFailed",
                "`kube-config upgrade --window` shows the error. The update is tried again in the next window, or \
                 now with `kube-config upgrade --cluster`.",
            ),
            UpdateOutcome::RolledBack => (
                "UpdateRolledBack",
                "`kube-config upgrade --status` on that node shows the reason. Wait for the next release, or try \
                 again with `kube-config upgrade --cluster`.",
            ),
        };
        Some(ObjectFault {
            reason: reason.to_owned(),
            explanation: self.message.clone(),
            next_step: next_step.to_owned(),
            detail: self.detail.clone(),
            update_impact: UpdateImpact::Harmless,
            ..ObjectFault::default()
        })
    }
}

/// Returns the problem of a leader whose steps fail with the error `detail`.
pub fn failing_window_fault(detail: String) -> ObjectFault {
    ObjectFault {
        reason: "UpdateWindowFailing".to_owned(),
        explanation: "Automatic updates do not work, because the leader cannot read or store their state."
            .to_owned(),
        next_step:
            "Run `kube-config upgrade --window`, and read the leader's log with `journalctl -u bramble`."
                .to_owned(),
        detail,
        update_impact: UpdateImpact::Harmless,
        ..ObjectFault::default()
    }
}
