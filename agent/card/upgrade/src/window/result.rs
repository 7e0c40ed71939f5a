//! The result of an automatic update, and its texts.

use std::collections::BTreeMap;

use jiff::Timestamp;
use problem_kinds::{ObjectFault, ProblemKind, Remedy, RemedyCommand, UpdateImpact};
use serde::{Deserialize, Serialize};

const SHOW_WINDOW_COMMAND: &str = "kube-config upgrade --window";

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
    /// The versions whose notices hold the update back, the oldest first. Then `detail` has their texts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
}

impl UpdateResult {
    /// Returns the entry for the list of problems, or `None` after a success.
    pub fn to_fault(&self) -> Option<ObjectFault> {
        if let Some(version) = self.notices.last() {
            let agree = RemedyCommand::new("kube-config upgrade --agree").arg(version);
            let remedy = Remedy::new()
                .inspect("Read the notice", SHOW_WINDOW_COMMAND)
                .run("If the cluster is prepared, let the next window install the update", agree);
            return Some(
                new_fault(ProblemKind::UpdateHeldBack, &self.message, remedy).with_detail(&self.detail),
            );
        }
        let mut details = Remedy::new().inspect("See the details", SHOW_WINDOW_COMMAND);
        let (kind, advice) = match self.outcome {
            UpdateOutcome::Installed => return None,
            UpdateOutcome::HeldBack => {
                (ProblemKind::UpdateHeldBack, "Remove the cause. The update then runs in the next window.")
            }
            UpdateOutcome::Failed => {
                (ProblemKind::UpdateFailed, "The update is tried again in the next window.")
            }
            UpdateOutcome::RolledBack => {
                details = details.inspect("On that node, see the reason", "kube-config upgrade --status");
                (ProblemKind::UpdateRolledBack, "Wait for the next release.")
            }
        };
        let remedy = details
            .advise(advice)
            .run("Or update now, which restarts the nodes", "kube-config upgrade --cluster");
        Some(new_fault(kind, &self.message, remedy).with_detail(&self.detail))
    }
}

/// Returns the problem of a leader whose steps fail with the error `detail`.
pub fn failing_window_fault(detail: String) -> ObjectFault {
    let explanation = "Automatic updates do not work, because the leader cannot read or store their state.";
    let remedy = Remedy::new()
        .inspect("See their state", SHOW_WINDOW_COMMAND)
        .inspect("Read the log on the leader", "journalctl -u bramble");
    new_fault(ProblemKind::UpdateWindowFailing, explanation, remedy).with_detail(detail)
}

fn new_fault(kind: ProblemKind, explanation: &str, remedy: Remedy) -> ObjectFault {
    ObjectFault::of_cluster(kind)
        .with_explanation(explanation)
        .with_remedy(remedy)
        .with_update_impact(UpdateImpact::Harmless)
}
