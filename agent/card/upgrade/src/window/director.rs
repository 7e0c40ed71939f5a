//! Leads an update from node to node, both in the weekly window and for `kube-config upgrade --cluster`.

use std::collections::BTreeMap;
use std::mem::Discriminant;
use std::time::{Duration, Instant};

use agent_socket::{ProblemList, ProgressReporter};
use api_client::{ApiClient, ApiError};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use sys::format_error_chain;
use update_bundle::TrustedKeys;

use super::decisions::{
    ApplicationState, NodeFailure, UpdateAction, UpdateEnd, UpdateObservation, decide_update_action,
};
use super::record::{NodeUpdate, RunningUpdate, UpdateWindowError};
use super::result::UpdateBackup;
use crate::annotations::{
    UPGRADE_STATUS_ANNOTATION, UpgradeStatus, cordon_patch, is_node_upgrading, parse_annotation,
};
use crate::cluster_upgrade::plan::{NodeUpgradeState, UpgradeStep, next_step};
use crate::cluster_upgrade::targets::{NodeTarget, card_version, version_in_id};
use crate::cluster_upgrade::{
    ClusterUpgradeError, current_attempt_id, patch_node, unfinished_request_id, upgrade_node,
    upgrade_state_of,
};

/// The longest time from the drain of one node to the drain of the next node. It includes the timeouts of an upgrade.
pub(crate) const MAX_TIME_BETWEEN_NODES: SignedDuration = SignedDuration::from_hours(2);
/// The longest time from the start of the window to the drain of the first node. A first backup can take a whole day.
pub(crate) const MAX_TIME_TO_FIRST_NODE: SignedDuration = SignedDuration::from_hours(4);

/// The failure of a backup, a client or another part of the agent. An update shows it with its causes, and does not inspect it.
pub type HostError = Box<dyn std::error::Error + Send + Sync>;

/// What an update needs from the agent that directs it. Its errors are only shown to the owner.
pub trait UpdateHost: Sync {
    fn node_name(&self) -> &str;
    fn voters(&self) -> Vec<String>;
    fn now(&self) -> Timestamp;
    fn monotonic_now(&self) -> Instant;
    /// Whether a time server has set the clock. A Pi boots with the time of its last shutdown.
    fn is_clock_set(&self) -> impl Future<Output = bool> + Send;
    /// Returns the address of the index, which is `setting` if it is set, and the keys that verify its bundles.
    fn load_index_and_keys(
        &self,
        setting: Option<String>,
    ) -> impl Future<Output = Result<(String, TrustedKeys), HostError>> + Send;
    /// Creates a client with the rights of an administrator.
    fn create_client(&self) -> impl Future<Output = Result<ApiClient, HostError>> + Send;
    fn list_problems(&self) -> impl Future<Output = ProblemList> + Send;
    fn back_up(&self) -> impl Future<Output = Result<UpdateBackup, HostError>> + Send;
    /// Saves only an automatic copy on this node.
    fn back_up_state(&self) -> impl Future<Output = Result<(), HostError>> + Send;
    fn report_progress(&self, message: &str);
}

/// What differs between an automatic update and a manual upgrade, once they run.
pub(crate) trait UpdateMode: Send {
    /// How long a risk may delay the next node before the update's deadline.
    const MAX_DELAY: Duration;

    fn is_cancelled(&self) -> bool;
    /// Returns why the next node has to wait.
    fn find_risk(
        &mut self,
        update: &RunningUpdate,
        nodes: &[Node],
    ) -> impl Future<Output = Option<String>> + Send;
    /// Returns the address or path at which `node` finds the bundle `location`.
    fn offer_bundle(
        &mut self,
        location: &str,
        node: &str,
        nodes: &[Node],
    ) -> impl Future<Output = Result<String, HostError>> + Send;
    fn save(&mut self, update: RunningUpdate) -> impl Future<Output = Result<(), UpdateWindowError>> + Send;
    fn report(&mut self, line: String) -> impl Future<Output = ()> + Send;
}

/// Keeps only timers. All other state is in the API, so a new director continues after a reboot or a power cut.
pub struct UpdateDirector<'a, H> {
    pub(super) host: &'a H,
    /// The last step of the running update, and since when this director has seen it.
    pub(super) last_step: Option<(UpgradeStep, Instant)>,
    /// What the last check of the applications has found after a step, and since when.
    pub(super) last_check: Option<((UpgradeStep, Discriminant<ApplicationState>), Instant)>,
}

impl<'a, H: UpdateHost> UpdateDirector<'a, H> {
    pub fn new(host: &'a H) -> Self {
        Self { host, last_step: None, last_check: None }
    }

    /// Records which nodes have a request. Returns `None` after reverting a drain, because `nodes` is then outdated.
    pub(crate) async fn prepare_step(
        &self,
        client: &ApiClient,
        mode: &mut impl UpdateMode,
        update: &mut RunningUpdate,
        nodes: &[Node],
    ) -> Result<Option<UpgradeStep>, UpdateWindowError> {
        if revert_interrupted_drain(client, update, nodes).await? {
            return Ok(None);
        }
        let states = list_node_states(&update.nodes, nodes, &self.host.voters(), self.host.node_name());
        for state in states.iter().filter(|state| state.is_requested) {
            if update.requested_nodes.insert(state.name.clone()) {
                mode.save(update.clone()).await?;
            }
        }
        Ok(Some(next_step(&states)))
    }

    /// Takes the step from `prepare_step`. Returns `None` until the update has ended.
    pub(crate) async fn advance<M: UpdateMode>(
        &mut self,
        client: &ApiClient,
        mode: &mut M,
        mut update: RunningUpdate,
        nodes: &[Node],
        step: UpgradeStep,
    ) -> Result<Option<UpdateEnd>, UpdateWindowError> {
        let step_age = measure_age(&mut self.last_step, step.clone(), self.host.monotonic_now());
        let may_be_next = matches!(step, UpgradeStep::Upgrade(_)) && update.is_settled_after(step_age);
        let pause = match &step {
            UpgradeStep::Upgrade(node) if !may_be_next => {
                Some(format!("waiting a minute for the pods before {node}"))
            }
            UpgradeStep::Stop(reason) => Some(format!("waiting: {reason}")),
            _ => None,
        };
        let risk = if may_be_next { mode.find_risk(&update, nodes).await } else { None };
        let (is_cancelled, now) = (mode.is_cancelled(), self.host.now());
        let observation =
            UpdateObservation { step, step_age, risk, is_cancelled, max_delay: M::MAX_DELAY, now };
        match decide_update_action(&update, nodes, observation) {
            UpdateAction::Wait => {
                if let Some(line) = pause.filter(|_| step_age.is_zero()) {
                    mode.report(line).await;
                }
                Ok(None)
            }
            UpdateAction::End(end) => Ok(Some(end)),
            UpdateAction::UpgradeNode(node) => {
                if update.current_node.as_ref() != Some(&node) {
                    (update.current_node, update.deadline) =
                        (Some(node.clone()), now + MAX_TIME_BETWEEN_NODES);
                    mode.save(update.clone()).await?;
                }
                let error = start_node(client, mode, &update, &node, nodes).await?;
                Ok(error.map(|error| UpdateEnd::NodeFailed {
                    node,
                    error,
                    failure: NodeFailure::NotInstalled,
                }))
            }
        }
    }
}

/// Returns for how long `timer` has had this value.
pub(super) fn measure_age<T: PartialEq>(
    timer: &mut Option<(T, Instant)>,
    value: T,
    now: Instant,
) -> Duration {
    timer.take_if(|(last_value, _)| *last_value != value);
    now - timer.get_or_insert((value, now)).1
}

/// Drains a node and requests its upgrade. Returns the text of an error that ends the update.
async fn start_node(
    client: &ApiClient,
    mode: &mut impl UpdateMode,
    update: &RunningUpdate,
    node: &str,
    nodes: &[Node],
) -> Result<Option<String>, ApiError> {
    let NodeUpdate { request_id, location, .. } = &update.nodes[node];
    let from = match mode.offer_bundle(location, node, nodes).await {
        Ok(from) => from,
        Err(error) => {
            return Ok(Some(format!(
                "{node}: cannot offer {}: {}",
                url_credentials::hide_credentials(location),
                sys::format_error_chain(&*error)
            )));
        }
    };
    let (sender, mut lines) = tokio::sync::mpsc::unbounded_channel();
    let upgrade = async move {
        let progress = ProgressReporter::new(move |line| drop(sender.send(line)));
        upgrade_node(client, node, request_id, from, update.allow_older, &progress).await
    };
    let report_lines = async {
        while let Some(line) = lines.recv().await {
            mode.report(line).await;
        }
    };
    match tokio::join!(upgrade, report_lines).0 {
        Ok(()) => Ok(None),
        // The API may have stored the change despite the error. The next step reads the Node again.
        Err(ClusterUpgradeError::ChangeNode { source, .. } | ClusterUpgradeError::ListNodes(source)) => {
            Err(source)
        }
        Err(error) => Ok(Some(format_error_chain(&error))),
    }
}

/// Uncordons the node that an earlier step has drained without requesting its upgrade, because the update may continue
/// with another node, or stop. Returns whether there was such a node.
async fn revert_interrupted_drain(
    client: &ApiClient,
    update: &RunningUpdate,
    nodes: &[Node],
) -> Result<bool, ApiError> {
    let current_node = nodes.iter().find(|node| node.metadata.name == update.current_node);
    match current_node.filter(|node| is_node_upgrading(node) && unfinished_request_id(node).is_none()) {
        Some(node) => patch_node(client, &node.name_any(), cordon_patch(false)).await.map(|()| true),
        None => Ok(false),
    }
}

pub(crate) fn list_node_states(
    updates: &BTreeMap<String, NodeUpdate>,
    nodes: &[Node],
    voters: &[String],
    directing_node: &str,
) -> Vec<NodeUpgradeState> {
    let state_of = |node: &Node| {
        let id = updates.get(&node.name_any()).map(|update| &update.request_id);
        upgrade_state_of(node, id, voters, directing_node)
    };
    nodes.iter().map(state_of).collect()
}

/// Returns the request for each node whose target is a bundle.
pub(crate) fn plan_node_updates(
    nodes: &[Node],
    mut targets: BTreeMap<String, NodeTarget>,
) -> BTreeMap<String, NodeUpdate> {
    let statuses: Vec<UpgradeStatus> =
        nodes.iter().filter_map(|node| parse_annotation(node, UPGRADE_STATUS_ANNOTATION)).collect();
    let updates = nodes.iter().filter_map(|node| {
        let NodeTarget::Install { location, bundle_id, notices } = targets.remove(&node.name_any())? else {
            return None;
        };
        let update = NodeUpdate {
            old_version: card_version(node).unwrap_or_default().to_owned(),
            new_version: version_in_id(&bundle_id).to_owned(),
            location,
            request_id: current_attempt_id(&bundle_id, &statuses),
            notices,
        };
        Some((node.name_any(), update))
    });
    updates.collect()
}

/// Repeats `list_problems` until the list is complete. On a slow board, the first lists of the API take longer than one call
/// waits for them.
pub async fn list_all_problems<F: Future<Output = ProblemList>>(
    list_problems: impl Fn() -> F,
) -> ProblemList {
    const ATTEMPTS: u32 = 10;
    let mut list = ProblemList::default();
    for _ in 0..ATTEMPTS {
        list = list_problems().await;
        if list.is_complete {
            break;
        }
    }
    list
}
