//! Decides without I/O whether an automatic update may begin or continue, and how it has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList};
use api_client::node::is_node_ready;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use machine_monitor::UpdateImpact;

use super::record::{NodeUpdate, RunningUpdate};
use super::result::{UpdateBackup, UpdateOutcome, UpdateResult};
use crate::annotations::{
    UPGRADE_STATUS_ANNOTATION, UpgradeProgress, UpgradeStatus, is_node_upgrading, is_rollback_reason,
    parse_annotation,
};
use crate::cluster_upgrade::plan::{UpgradeStep, UpgradeStopReason};
use crate::cluster_upgrade::targets::{card_version, version_in_id};
use crate::cluster_upgrade::{ClusterUpgradeError, NODE_UPGRADE_TIMEOUT};

/// The pause between two nodes, in which pods that fail on the new version become a problem.
pub(super) const SETTLING_TIME: Duration = Duration::from_secs(60);

/// Why an update has ended or has not begun.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum UpdateEnd {
    Installed(UpdateBackup),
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
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum UpdateAction {
    Wait,
    UpgradeNode(String),
    End(UpdateEnd),
}

/// What the leader knows about a running update.
pub(super) struct UpdateObservation {
    pub(super) step: UpgradeStep,
    /// How long this leader has seen the same step. A monotonic clock measures it, so a power cut causes no timeout.
    pub(super) step_age: Duration,
    pub(super) risk: Option<String>,
    pub(super) is_enabled: bool,
    pub(super) now: Timestamp,
}

pub(super) fn decide_update_action(update: &RunningUpdate, observation: UpdateObservation) -> UpdateAction {
    let UpdateObservation { step, step_age, risk, is_enabled, now } = observation;
    let is_settled = update.current_node.is_none() || step_age >= SETTLING_TIME;
    UpdateAction::End(match step {
        UpgradeStep::Done => UpdateEnd::Installed(update.backup),
        UpgradeStep::Stop(UpgradeStopReason::NodeFailed { node, reason }) => {
            UpdateEnd::NodeFailed { node, error: reason }
        }
        UpgradeStep::Wait(node) if step_age > NODE_UPGRADE_TIMEOUT => UpdateEnd::NodeFailed {
            node: node.clone(),
            error: ClusterUpgradeError::TimedOut { node }.to_string(),
        },
        UpgradeStep::Wait(_) => return UpdateAction::Wait,
        _ if !is_enabled => UpdateEnd::HeldBack("Automatic updates were turned off.".to_owned()),
        UpgradeStep::Stop(reason) if now > update.deadline => {
            UpdateEnd::HeldBack(format!("The next node had to wait, because {reason}."))
        }
        _ if now > update.deadline => {
            UpdateEnd::HeldBack(risk.unwrap_or_else(|| "The update was interrupted for too long.".to_owned()))
        }
        UpgradeStep::Upgrade(node) if risk.is_none() && is_settled => return UpdateAction::UpgradeNode(node),
        UpgradeStep::Upgrade(_) | UpgradeStep::Stop(_) => return UpdateAction::Wait,
    })
}

/// Says in whole sentences why no node may reboot now. During an update, each problem that is not among the
/// `earlier_problems` counts, because the new version may have caused it.
pub(super) fn find_risk(
    nodes: &[Node],
    list: &ProblemList,
    earlier_problems: Option<&BTreeSet<String>>,
    is_clock_set: bool,
) -> Option<String> {
    if !is_clock_set {
        return Some(
            "No time server has set the leader's clock, so the time of the window is not known.".to_owned(),
        );
    }
    if let Some(node) = nodes.iter().find(|node| is_node_upgrading(node)) {
        return Some(format!("Another upgrade of {} has not finished.", node.name_any()));
    }
    if let Some(node) = nodes.iter().find(|node| !is_node_ready(node)) {
        return Some(format!("The node {} is not Ready.", node.name_any()));
    }
    let is_risk = |problem: &&ListedProblem| match problem.update_impact {
        UpdateImpact::Blocks | UpdateImpact::BlocksAfterBackup | UpdateImpact::Unknown => true,
        UpdateImpact::BlocksIfNew => earlier_problems.is_some_and(|ids| !ids.contains(&problem.id)),
        UpdateImpact::Harmless => false,
    };
    if let Some(problem) = list.problems.iter().find(is_risk) {
        let object = problem.objects.first().map_or("the cluster", String::as_str);
        return Some(format!("There was a problem with {object}: {}", problem.explanation));
    }
    if let Some(node) = list.silent_nodes.first() {
        return Some(format!("The node {node} does not report its problems."));
    }
    (!list.is_complete).then(|| "The list of problems is incomplete.".to_owned())
}

/// Finds a node that has already left the version that it would get, also after a manual upgrade.
pub(super) fn find_rollback(nodes: &[Node], updates: &BTreeMap<String, NodeUpdate>) -> Option<UpdateEnd> {
    nodes.iter().find_map(|node| {
        let status: UpgradeStatus = parse_annotation(node, UPGRADE_STATUS_ANNOTATION)?;
        let UpgradeProgress::Failed(error) = status.progress else { return None };
        let is_same_version = updates.get(&node.name_any())?.new_version == version_in_id(&status.id);
        (is_same_version && is_rollback_reason(&error))
            .then(|| UpdateEnd::NodeFailed { node: node.name_any(), error })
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
        let versions: BTreeSet<&str> = updates.values().map(|update| update.new_version.as_str()).collect();
        let version = Vec::from_iter(versions).join(" and ");
        let subject = format!("The automatic update to {version}");
        let (outcome, message, detail) = match self {
            Self::Installed(backup) => {
                (UpdateOutcome::Installed, describe_success(&version, backup, updates, nodes), String::new())
            }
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
            Self::NodeFailed { node, error } if is_rollback_reason(&error) => {
                let message = format!(
                    "Version {version} was rolled back on {node}, so no further node gets it automatically."
                );
                (UpdateOutcome::RolledBack, message, error)
            }
            Self::NodeFailed { node, error } => {
                (UpdateOutcome::Failed, format!("{subject} failed on {node}, and has stopped."), error)
            }
        };
        let old_versions = updates.iter().map(|(name, update)| (name.clone(), update.old_version.clone()));
        UpdateResult { time, outcome, message, detail, old_versions: old_versions.collect() }
    }
}

fn describe_success(
    version: &str,
    backup: UpdateBackup,
    updates: &BTreeMap<String, NodeUpdate>,
    nodes: &[Node],
) -> String {
    let join_names = |is_selected: &dyn Fn(&&Node) -> bool| {
        nodes.iter().filter(is_selected).map(ResourceExt::name_any).collect::<Vec<_>>().join(", ")
    };
    let updated_nodes = join_names(&|node| updates.contains_key(&node.name_any()));
    let backup = match backup {
        UpdateBackup::StateAndVolumes => "A backup was made first.",
        UpdateBackup::StateOnly => {
            "The cluster's state was copied first. Volumes were not backed up, because nightly backups are not set up."
        }
    };
    let message = format!("Version {version} was installed on {updated_nodes}. {backup}");
    match join_names(&|node| card_version(node).is_none()).as_str() {
        "" => message,
        names => format!("{message} Install the new package on the nodes without a card: {names}."),
    }
}
