//! Checks the applications after each node of an automatic update, and returns the nodes to their previous systems if the update
//! has broken one.
//!
//! These nodes reboot without a drain. The new version may refuse to create pods, and the disruption budget of a broken
//! application allows no eviction.

use std::mem::discriminant;
use std::time::Duration;

use agent_socket::{ListedProblem, ProblemList};
use api_client::ApiClient;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use problem_kinds::{ProblemSeverity, UpdateImpact};
use serde_json::json;

use super::decisions::{ApplicationState, SETTLING_TIME, describe_new_versions};
use super::director::{MAX_TIME_BETWEEN_NODES, UpdateDirector, UpdateHost, UpdateMode, measure_age};
use super::record::{RunningUpdate, UpdateWindowError};
use super::result::{UpdateOutcome, UpdateResult};
use crate::annotations::{
    FALL_BACK_ANNOTATION, FallBackRequest, UPGRADE_STATUS_ANNOTATION, UpgradeProgress, UpgradeStatus,
    parse_annotation,
};
use crate::cluster_upgrade::plan::{NodeUpgradeState, UpgradeStep, UpgradeStopReason, next_step};
use crate::cluster_upgrade::{
    ClusterUpgradeError, NODE_UPGRADE_TIMEOUT, card_version, patch_node, upgrade_state_of,
};

/// After a drain, an application may have to pull a large image and to start on a busy board.
const MAX_OUTAGE: Duration = Duration::from_secs(15 * 60);
/// How long the applications have to work after the last node. Most faults are listed within this time.
const FINAL_OBSERVATION_TIME: Duration = Duration::from_secs(5 * 60);

impl ApplicationState {
    /// A problem that is muted, or is not observed now, does not count.
    fn from_problems(list: &ProblemList, update: &RunningUpdate) -> Self {
        let mut problems = list.problems.iter().filter(|problem| {
            problem.update_impact == UpdateImpact::BlocksIfNew
                && !(problem.is_muted || problem.is_unconfirmed || problem.is_expiring)
        });
        let is_new = |problem: &ListedProblem| !update.earlier_problems.contains(&problem.id);
        let earlier_outages = update.earlier_outages.as_ref().unwrap_or(&update.earlier_problems);
        let is_new_outage = |problem: &&ListedProblem| {
            problem.severity == ProblemSeverity::Down && !earlier_outages.contains(&problem.id)
        };
        if let Some(problem) = problems.clone().find(is_new_outage) {
            return Self::Broken(format!("This problem began during the update: {}.", problem.headline));
        }
        let has_new_risk =
            problems.any(|problem| problem.severity != ProblemSeverity::Advice && is_new(problem));
        if list.is_complete && list.silent_nodes.is_empty() && !has_new_risk {
            Self::Working
        } else {
            Self::Unknown
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ApplicationVerdict {
    /// The risks decide whether a further node may reboot.
    Continue,
    Wait,
    /// All nodes have the update, and the time for the check is over. The result gets these sentences.
    EndWithWarning(String),
    /// The cause is a whole sentence.
    FallBack(String),
}

/// `age` is how long the applications have had this state since the last node. `may_reboot` is false after the update's deadline,
/// and after the owner has turned the window off.
fn judge_applications(
    state: ApplicationState,
    age: Duration,
    is_after_last_node: bool,
    may_reboot: bool,
) -> ApplicationVerdict {
    match state {
        ApplicationState::Broken(cause) if may_reboot && age >= MAX_OUTAGE => {
            ApplicationVerdict::FallBack(cause)
        }
        ApplicationState::Broken(_) if may_reboot => ApplicationVerdict::Wait,
        _ if !is_after_last_node => ApplicationVerdict::Continue,
        ApplicationState::Working if age >= FINAL_OBSERVATION_TIME => ApplicationVerdict::Continue,
        ApplicationState::Unknown if !may_reboot => ApplicationVerdict::EndWithWarning(
            "It is not known whether all applications work with this version.".to_owned(),
        ),
        ApplicationState::Working | ApplicationState::Unknown => ApplicationVerdict::Wait,
        ApplicationState::Broken(cause) => ApplicationVerdict::EndWithWarning(format!(
            "{cause} To return to the previous version, run `kube-config upgrade --fall-back` on each node."
        )),
    }
}

/// Includes the nodes that have got the version in an earlier window.
fn has_new_version(node: &Node, update: &RunningUpdate) -> bool {
    update.nodes.values().any(|update| card_version(node) == Some(&update.new_version))
}

/// A node is done when it runs another version than the new one.
fn fall_back_state_of(
    node: &Node,
    update: &RunningUpdate,
    voters: &[String],
    local_node: &str,
) -> NodeUpgradeState {
    let mut state = upgrade_state_of(node, None, voters, local_node);
    let Some(node_update) = update.nodes.get(&state.name) else { return state };
    let request: Option<FallBackRequest> = parse_annotation(node, FALL_BACK_ANNOTATION);
    state.is_requested = request.is_some_and(|request| request.id == node_update.request_id);
    if has_new_version(node, update) {
        let status: Option<UpgradeStatus> = parse_annotation(node, UPGRADE_STATUS_ANNOTATION);
        let progress = status.filter(|status| !status.rolled_back).map(|status| status.progress);
        state.progress = progress.filter(|progress| matches!(progress, UpgradeProgress::Failed(_)));
    }
    state
}

impl<H: UpdateHost> UpdateDirector<'_, H> {
    /// Compares the problems with those before the update, unless a node is being upgraded.
    pub(super) async fn check_applications(
        &mut self,
        update: &RunningUpdate,
        nodes: &[Node],
        step: UpgradeStep,
        may_reboot: bool,
    ) -> ApplicationVerdict {
        let is_after_last_node = step == UpgradeStep::Done;
        if !matches!(
            step,
            UpgradeStep::Done
                | UpgradeStep::Upgrade(_)
                | UpgradeStep::Stop(UpgradeStopReason::NodeFailed { .. })
        ) {
            self.last_check = None;
            return ApplicationVerdict::Continue;
        }
        let state = self.read_application_state(update, nodes).await;
        let age = measure_age(&mut self.last_check, (step, discriminant(&state)), self.host.monotonic_now());
        judge_applications(state, age, is_after_last_node, may_reboot)
    }

    /// The applications count as working until a node of this update has the new version.
    pub(super) async fn read_application_state(
        &self,
        update: &RunningUpdate,
        nodes: &[Node],
    ) -> ApplicationState {
        if !nodes
            .iter()
            .any(|node| update.nodes.contains_key(&node.name_any()) && has_new_version(node, update))
        {
            return ApplicationState::Working;
        }
        match ApplicationState::from_problems(&self.host.list_problems().await, update) {
            // After a power cut, it may be noon, and the internet may still be down.
            ApplicationState::Broken(_) if !self.host.is_clock_set().await => ApplicationState::Unknown,
            state => state,
        }
    }

    async fn is_reboot_safe(&self) -> bool {
        let problems = self.host.list_problems().await.problems;
        self.host.is_clock_set().await
            && !problems.iter().any(|problem| problem.update_impact == UpdateImpact::Blocks)
    }

    /// Takes the next step of a fallback. Returns `None` until it has ended.
    pub(super) async fn advance_fall_back(
        &mut self,
        client: &ApiClient,
        mode: &mut impl UpdateMode,
        mut update: RunningUpdate,
        nodes: &[Node],
    ) -> Result<Option<UpdateResult>, UpdateWindowError> {
        let (voters, now) = (self.host.voters(), self.host.now());
        let state_of = |node| fall_back_state_of(node, &update, &voters, self.host.node_name());
        let step = next_step(&nodes.iter().map(state_of).collect::<Vec<_>>());
        let age = measure_age(&mut self.last_step, step.clone(), self.host.monotonic_now());
        let cause = update.fall_back_cause.clone().unwrap_or_default();
        let error = match step {
            UpgradeStep::Done => String::new(),
            UpgradeStep::Stop(reason @ UpgradeStopReason::NodeFailed { .. }) => reason.to_string(),
            UpgradeStep::Wait(node) if age > NODE_UPGRADE_TIMEOUT => {
                ClusterUpgradeError::TimedOut { node }.to_string()
            }
            UpgradeStep::Wait(_) => return Ok(None),
            _ if mode.is_cancelled() => "automatic updates were turned off".to_owned(),
            UpgradeStep::Stop(reason) if now > update.deadline => reason.to_string(),
            _ if now > update.deadline => "no node could reboot safely in time".to_owned(),
            UpgradeStep::Upgrade(node) if age >= SETTLING_TIME && self.is_reboot_safe().await => {
                let request = FallBackRequest { id: update.nodes[&node].request_id.clone(), reason: cause };
                (update.current_node, update.deadline) = (Some(node.clone()), now + MAX_TIME_BETWEEN_NODES);
                mode.save(update).await?;
                mode.report(format!("{node}: returning to its previous system")).await;
                let annotations = json!({FALL_BACK_ANNOTATION: json!(request).to_string()});
                patch_node(client, &node, json!({"metadata": {"annotations": annotations}})).await?;
                return Ok(None);
            }
            UpgradeStep::Upgrade(_) | UpgradeStep::Stop(_) => return Ok(None),
        };
        let version = describe_new_versions(&update.nodes);
        let remaining_nodes = nodes.iter().filter(|node| has_new_version(node, &update));
        let message = match remaining_nodes.map(ResourceExt::name_any).collect::<Vec<_>>().join(", ").as_str()
        {
            "" => format!("Version {version} was rolled back, so no node gets it automatically. {cause}"),
            names => format!(
                "The rollback of version {version} has stopped. {cause} Run `kube-config upgrade --fall-back` on {names}."
            ),
        };
        // The result stays a problem until the nodes get another version than they have now.
        let versions =
            nodes.iter().filter_map(|node| Some((node.name_any(), card_version(node)?.to_owned())));
        Ok(Some(UpdateResult {
            time: now,
            outcome: UpdateOutcome::RolledBack,
            message,
            detail: error,
            old_versions: versions.filter(|(name, _)| update.nodes.contains_key(name)).collect(),
            notices: Vec::new(),
        }))
    }
}
