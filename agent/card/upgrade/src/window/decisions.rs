//! Decides without I/O whether an update may begin or continue, and how it has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList};
use api_client::node::is_node_ready;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use problem_kinds::UpdateImpact;

use super::record::{NodeUpdate, RunningUpdate};
use super::result::{UpdateBackup, UpdateOutcome, UpdateResult};
use crate::annotations::{
    UPGRADE_STATUS_ANNOTATION, UpgradeProgress, UpgradeStatus, is_node_upgrading, parse_annotation,
};
use crate::cluster_upgrade::plan::{UpgradeStep, UpgradeStopReason};
use crate::cluster_upgrade::targets::{card_version, version_in_id};
use crate::cluster_upgrade::{ClusterUpgradeError, NODE_UPGRADE_TIMEOUT};

/// The pause between two nodes, in which pods that fail on the new version become a problem.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(60);

/// Why an update has ended or has not begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UpdateEnd {
    Installed(Option<UpdateBackup>),
    /// The owner has turned the window off, or has pressed Ctrl+C.
    Cancelled,
    /// The cause is a whole sentence.
    HeldBack(String),
    LookupFailed {
        error: String,
    },
    BackupFailed {
        error: String,
    },
    NodeFailed {
        node: String,
        error: String,
        failure: NodeFailure,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeFailure {
    /// The node has not booted the new version, for example after a failed drain or download.
    NotInstalled,
    RolledBack,
    TimedOut,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum UpdateAction {
    Wait,
    UpgradeNode(String),
    End(UpdateEnd),
}

/// What the problems say about the applications during an update.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ApplicationState {
    Working,
    /// The text is a whole sentence that names the problem.
    Broken(String),
    /// The list is incomplete, or a new problem may still become an outage.
    Unknown,
}

/// What the director knows about a running update.
pub(super) struct UpdateObservation {
    pub(super) step: UpgradeStep,
    /// How long this director has seen the same step. A monotonic clock measures it, so a power cut causes no timeout.
    pub(super) step_age: Duration,
    pub(super) risk: Option<String>,
    pub(super) is_cancelled: bool,
    /// How long a risk or a node that is not Ready may delay the next node before the deadline.
    pub(super) max_delay: Duration,
    pub(super) now: Timestamp,
}

impl RunningUpdate {
    pub(super) fn is_settled_after(&self, pause: Duration) -> bool {
        self.current_node.is_none() || pause >= SETTLING_TIME
    }
}

pub(super) fn decide_update_action(
    update: &RunningUpdate,
    nodes: &[Node],
    observation: UpdateObservation,
) -> UpdateAction {
    let UpdateObservation { step, step_age, risk, is_cancelled, max_delay, now } = observation;
    let is_settled = update.is_settled_after(step_age);
    let is_overdue = now > update.deadline || step_age > max_delay;
    UpdateAction::End(match step {
        UpgradeStep::Done => UpdateEnd::Installed(update.backup),
        UpgradeStep::Stop(UpgradeStopReason::NodeFailed { node, reason }) => {
            let object = nodes.iter().find(|object| object.name_any() == node);
            let rollback = object.and_then(|object| find_rollback(object, &update.nodes));
            rollback.unwrap_or_else(|| UpdateEnd::NodeFailed {
                error: format!("{node}: {reason}"),
                node,
                failure: NodeFailure::NotInstalled,
            })
        }
        UpgradeStep::Wait(node) if step_age > NODE_UPGRADE_TIMEOUT => UpdateEnd::NodeFailed {
            node: node.clone(),
            error: ClusterUpgradeError::TimedOut { node }.to_string(),
            failure: NodeFailure::TimedOut,
        },
        UpgradeStep::Wait(_) => return UpdateAction::Wait,
        _ if is_cancelled => UpdateEnd::Cancelled,
        UpgradeStep::Upgrade(node) if update.requested_nodes.contains(&node) => {
            UpdateEnd::HeldBack(format!("The request for {node} was removed or replaced."))
        }
        UpgradeStep::Stop(reason) if is_overdue => {
            UpdateEnd::HeldBack(format!("The next node had to wait, because {reason}."))
        }
        _ if is_overdue => {
            UpdateEnd::HeldBack(risk.unwrap_or_else(|| "The update was interrupted for too long.".to_owned()))
        }
        UpgradeStep::Upgrade(node) if risk.is_none() && is_settled => return UpdateAction::UpgradeNode(node),
        UpgradeStep::Upgrade(_) | UpgradeStep::Stop(_) => return UpdateAction::Wait,
    })
}

/// Says in whole sentences why no node should reboot now. During an update, each problem that is not among the
/// `earlier_problems` counts, because the new version may have caused it.
pub(crate) fn find_risks(
    nodes: &[Node],
    list: &ProblemList,
    earlier_problems: Option<&BTreeSet<String>>,
    has_tried_backup: bool,
) -> Vec<String> {
    let mut risks = Vec::new();
    for node in nodes {
        if is_node_upgrading(node) {
            risks.push(format!("Another upgrade of {} has not finished.", node.name_any()));
        } else if !is_node_ready(node) {
            risks.push(format!("The node {} is not Ready.", node.name_any()));
        }
    }
    let is_risk = |problem: &&ListedProblem| match problem.update_impact {
        UpdateImpact::Blocks | UpdateImpact::Unknown => true,
        UpdateImpact::BlocksAfterBackup => has_tried_backup,
        UpdateImpact::BlocksIfNew => earlier_problems.is_some_and(|ids| !ids.contains(&problem.id)),
        UpdateImpact::Harmless => false,
    };
    risks.extend(list.problems.iter().filter(is_risk).map(|problem| {
        let object = problem.objects.first().map_or("the cluster", String::as_str);
        format!("There was a problem with {object}: {}", problem.explanation)
    }));
    risks.extend(
        list.silent_nodes.iter().map(|node| format!("The node {node} does not report its problems.")),
    );
    risks.extend((!list.is_complete).then(|| "The list of problems is incomplete.".to_owned()));
    risks
}

/// Tells whether a node has already left the version that it would get, also after a manual upgrade.
pub(super) fn find_rollback(node: &Node, updates: &BTreeMap<String, NodeUpdate>) -> Option<UpdateEnd> {
    let status: UpgradeStatus = parse_annotation(node, UPGRADE_STATUS_ANNOTATION)?;
    let UpgradeProgress::Failed(reason) = &status.progress else { return None };
    let node = node.name_any();
    let is_same_version = updates.get(&node)?.new_version == version_in_id(&status.id);
    (is_same_version && status.rolled_back).then(|| UpdateEnd::NodeFailed {
        error: format!("{node}: {reason}"),
        node,
        failure: NodeFailure::RolledBack,
    })
}

/// Whether all nodes of a failed update have got another version since, for example by a manual upgrade.
pub(super) fn is_failure_obsolete(result: &UpdateResult, nodes: &[Node]) -> bool {
    let is_waiting = |node: &Node| {
        let old_version = result.old_versions.get(&node.name_any());
        old_version.is_some_and(|version| card_version(node) == Some(version) || is_node_upgrading(node))
    };
    !result.old_versions.is_empty() && !nodes.iter().any(is_waiting)
}

impl UpdateEnd {
    pub(super) fn into_result(
        self,
        updates: &BTreeMap<String, NodeUpdate>,
        nodes: &[Node],
        time: Timestamp,
    ) -> UpdateResult {
        let version = describe_new_versions(updates);
        let subject = format!("The automatic update to {version}");
        let (outcome, message, detail) = match self {
            Self::Installed(backup) => {
                (UpdateOutcome::Installed, describe_success(&version, backup, updates, nodes), String::new())
            }
            Self::Cancelled => (
                UpdateOutcome::HeldBack,
                format!("{subject} is held back. Automatic updates were turned off."),
                String::new(),
            ),
            Self::HeldBack(cause) => {
                (UpdateOutcome::HeldBack, format!("{subject} is held back. {cause}"), String::new())
            }
            Self::LookupFailed { error } => (
                UpdateOutcome::Failed,
                "The automatic update could not look for a new release.".to_owned(),
                error,
            ),
            Self::BackupFailed { error } => (
                UpdateOutcome::HeldBack,
                format!("{subject} is held back, because its backup failed."),
                error,
            ),
            Self::NodeFailed { node, error, failure: NodeFailure::RolledBack } => {
                let message = format!(
                    "Version {version} was rolled back on {node}, so no further node gets it automatically."
                );
                (UpdateOutcome::RolledBack, message, error)
            }
            Self::NodeFailed { node, error, .. } => {
                (UpdateOutcome::Failed, format!("{subject} failed on {node}, and has stopped."), error)
            }
        };
        let old_versions = updates.iter().map(|(name, update)| (name.clone(), update.old_version.clone()));
        UpdateResult {
            time,
            outcome,
            message,
            detail,
            old_versions: old_versions.collect(),
            notices: Vec::new(),
        }
    }
}

pub(super) fn describe_new_versions(updates: &BTreeMap<String, NodeUpdate>) -> String {
    let versions: BTreeSet<&str> = updates.values().map(|update| update.new_version.as_str()).collect();
    Vec::from_iter(versions).join(" and ")
}

fn describe_success(
    version: &str,
    backup: Option<UpdateBackup>,
    updates: &BTreeMap<String, NodeUpdate>,
    nodes: &[Node],
) -> String {
    let join_names = |is_selected: &dyn Fn(&&Node) -> bool| {
        nodes.iter().filter(is_selected).map(ResourceExt::name_any).collect::<Vec<_>>().join(", ")
    };
    let updated_nodes = join_names(&|node| updates.contains_key(&node.name_any()));
    let backup = backup.map(UpdateBackup::describe).unwrap_or_default();
    let message = format!("Version {version} was installed on {updated_nodes}. {backup}");
    match join_names(&|node| card_version(node).is_none()).as_str() {
        "" => message,
        names => format!("{message} Install the new package on the nodes without a card: {names}."),
    }
}
