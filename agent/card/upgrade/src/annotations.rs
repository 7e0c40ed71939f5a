//! The two annotations of a Node that the director of an upgrade and the node's agent use: one requests
//! an upgrade, the other has its status.
//!
//! Only users who may change nodes can request an upgrade, and update bundles are always signed. The agent
//! decides with [`decide_upgrade_action`] what to do. The status is in the annotation, so it survives the
//! reboot.

use boot_slots::{BootState, Slot, SpareSlot};
use k8s_openapi::api::core::v1::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The annotation with an [`UpgradeRequest`].
pub const UPGRADE_REQUEST_ANNOTATION: &str = "bramble.io/upgrade";
/// The annotation with an [`UpgradeStatus`].
pub const UPGRADE_STATUS_ANNOTATION: &str = "bramble.io/upgrade-result";
/// The annotation with a [`FallBackRequest`]. It is separate from the request, which the previous system has to find unchanged.
pub const FALL_BACK_ANNOTATION: &str = "bramble.io/upgrade-fall-back";
/// The annotation that marks a node as cordoned for its upgrade. A node that a user cordoned does not have
/// it, and stays cordoned after the upgrade.
pub const UPGRADE_CORDON_ANNOTATION: &str = "bramble.io/upgrade-cordoned";
/// The annotation with the manual upgrade that the node directs.
pub const MANUAL_UPGRADE_ANNOTATION: &str = "bramble.io/cluster-upgrade";
/// Stops the manual upgrade that the node directs. It is a separate annotation, so that the director cannot overwrite it.
pub const UPGRADE_STOP_ANNOTATION: &str = "bramble.io/cluster-upgrade-stop";

/// Begins the reason of [`UpgradeProgress::Failed`] after a failed trial.
pub const ROLLBACK_REASON: &str = "the update was rolled back";
/// The reason after `kube-config upgrade --fall-back`.
pub(crate) const FALL_BACK_REASON: &str = "the node now runs another system";

/// Returns the JSON value of an annotation. `None` if the annotation is missing or invalid.
#[must_use]
pub fn parse_annotation<T: DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_str(node.metadata.annotations.as_ref()?.get(name)?).ok()
}

/// Returns the merge patch that cordons a Node for its upgrade, or uncordons it.
#[must_use]
pub fn cordon_patch(is_cordoned: bool) -> Value {
    let (mark, spec) = if is_cordoned { (json!("true"), json!(true)) } else { (Value::Null, Value::Null) };
    json!({"metadata": {"annotations": {UPGRADE_CORDON_ANNOTATION: mark}}, "spec": {"unschedulable": spec}})
}

/// Whether a node is drained for an upgrade, or has not reported the result of a requested one.
#[must_use]
pub fn is_node_upgrading(node: &Node) -> bool {
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    let has_mark =
        node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(UPGRADE_CORDON_ANNOTATION));
    let status = parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION);
    let is_unfinished = |request: UpgradeRequest| {
        status.is_none_or(|status| status.id != request.id || status.progress == UpgradeProgress::Running)
    };
    (is_cordoned && has_mark) || parse_annotation(node, UPGRADE_REQUEST_ANNOTATION).is_some_and(is_unfinished)
}

/// A request to upgrade one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRequest {
    /// Identifies this upgrade. The status has the same ID.
    pub id: String,
    /// The address of the bundle, or its absolute path on the node.
    pub from: String,
    /// Uncordon the node after the upgrade. False if a user had cordoned it.
    pub uncordon: bool,
    /// Accept a bundle that is older than the running system.
    #[serde(default)]
    pub allow_older: bool,
}

/// Asks a node that has completed an upgrade to boot its previous system.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FallBackRequest {
    /// The ID of that upgrade.
    pub id: String,
    pub reason: String,
}

/// The progress of a node's upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeProgress {
    /// The update is being written to the other slot, or the new system is on trial.
    Running,
    /// The new system is healthy and stays.
    Done,
    /// The upgrade failed for this reason, and the old system runs.
    Failed(String),
}

/// The status of a node's upgrade, written by its agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// The ID of the request.
    pub id: String,
    /// The boot in which this status was written (`/proc/sys/kernel/random/boot_id`).
    pub boot: String,
    /// The slot that was running then, `a` or `b`. Empty if the node does not run from a Bramble card.
    pub slot: String,
    pub progress: UpgradeProgress,
    /// Whether the node has booted the update, and has left it again.
    #[serde(default)]
    pub rolled_back: bool,
}

/// What this machine runs: the ID of its boot, the slot, and the boot state on the card.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootStatus {
    /// The ID of the boot, from `/proc/sys/kernel/random/boot_id`.
    pub boot_id: String,
    pub running_slot: Slot,
    /// The boot state on the card.
    pub state: BootState,
}

/// What the agent does next about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeAction {
    Nothing,
    /// Write the status `Running`, then install the update.
    Install,
    /// Check again later, because the new system is on trial.
    CheckAgain,
    /// Write this progress to the status.
    Report(UpgradeProgress),
    /// Write a failure to the status, with the [`crate::RollbackReport`].
    ReportRollback,
    /// Write a failure to the status, because the owner has left the new system.
    ReportFallBack,
}

/// Decides what the agent does next, from the request, its last status and the running system.
#[must_use]
pub fn decide_upgrade_action(
    request: &UpgradeRequest,
    status: Option<&UpgradeStatus>,
    boot: &BootStatus,
) -> UpgradeAction {
    let Some(status) = status.filter(|status| status.id == request.id) else { return UpgradeAction::Install };
    let is_same_slot = Slot::from_letter(&status.slot) == Some(boot.running_slot);
    match status.progress {
        UpgradeProgress::Running => {}
        // The new system reported `Done`, so the status names its slot.
        UpgradeProgress::Done if !is_same_slot => {
            return UpgradeAction::ReportFallBack;
        }
        _ => return UpgradeAction::Nothing,
    }
    if status.boot == boot.boot_id {
        return UpgradeAction::Report(UpgradeProgress::Failed(
            "the agent was stopped while it wrote the update".to_owned(),
        ));
    }
    if is_same_slot {
        if boot.state.spare != SpareSlot::Empty {
            return UpgradeAction::ReportRollback;
        }
        let message = "the node was switched off while it wrote the update";
        return UpgradeAction::Report(UpgradeProgress::Failed(message.to_owned()));
    }
    if boot.state.good == boot.running_slot {
        UpgradeAction::Report(UpgradeProgress::Done)
    } else {
        UpgradeAction::CheckAgain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot_status(boot: &str, running: Slot, state: BootState) -> BootStatus {
        BootStatus { boot_id: boot.to_owned(), running_slot: running, state }
    }

    #[test]
    fn upgrade_is_followed_through_its_reboot() {
        let request =
            UpgradeRequest { id: "1".into(), from: "http://x".into(), uncordon: true, allow_older: false };
        let state = BootState::new(Slot::A);
        assert_eq!(
            decide_upgrade_action(&request, None, &boot_status("x", Slot::A, state)),
            UpgradeAction::Install
        );
        let running_status = UpgradeStatus {
            id: "1".into(),
            boot: "x".into(),
            slot: "a".into(),
            progress: UpgradeProgress::Running,
            rolled_back: false,
        };
        let older_status =
            UpgradeStatus { id: "0".into(), progress: UpgradeProgress::Done, ..running_status.clone() };
        assert_eq!(
            decide_upgrade_action(&request, Some(&older_status), &boot_status("x", Slot::A, state)),
            UpgradeAction::Install
        );
        let trial_state = state.stage_update();
        let action_after_reboot = |slot, state| {
            decide_upgrade_action(&request, Some(&running_status), &boot_status("y", slot, state))
        };
        assert_eq!(action_after_reboot(Slot::B, trial_state), UpgradeAction::CheckAgain);
        assert_eq!(
            action_after_reboot(Slot::B, trial_state.commit(Slot::B).unwrap()),
            UpgradeAction::Report(UpgradeProgress::Done)
        );
        let action =
            decide_upgrade_action(&request, Some(&running_status), &boot_status("x", Slot::A, state));
        assert!(matches!(action, UpgradeAction::Report(UpgradeProgress::Failed(_))));
        let failure_message = |act| match act {
            UpgradeAction::Report(UpgradeProgress::Failed(message)) => message,
            other => panic!("{other:?}"),
        };
        assert_eq!(action_after_reboot(Slot::A, trial_state), UpgradeAction::ReportRollback);
        assert!(failure_message(action_after_reboot(Slot::A, state)).contains("switched off"));
        let done_status = UpgradeStatus {
            progress: UpgradeProgress::Done,
            slot: Slot::B.to_string(),
            ..running_status.clone()
        };
        assert_eq!(
            decide_upgrade_action(&request, Some(&done_status), &boot_status("y", Slot::B, state)),
            UpgradeAction::Nothing
        );
        assert_eq!(
            decide_upgrade_action(&request, Some(&done_status), &boot_status("z", Slot::A, state)),
            UpgradeAction::ReportFallBack
        );
    }
}
