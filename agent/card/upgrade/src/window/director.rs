//! Executes the decisions about automatic updates on the leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use agent_socket::ProblemList;
use api_client::{ApiClient, ApiError, ResourceApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use sys::format_error_chain;
use update_bundle::TrustedKeys;

use super::decisions::{
    UpdateAction, UpdateEnd, UpdateObservation, decide_update_action, find_risk, find_rollback,
    is_failure_obsolete,
};
use super::record::{NodeUpdate, RunningUpdate, StoppedUpdate, UpdateWindowError, UpdateWindowRecord};
use super::result::{UpdateBackup, UpdateOutcome, UpdateResult};
use crate::annotations::{
    UPGRADE_STATUS_ANNOTATION, UpgradeStatus, cordon_patch, is_node_upgrading, is_rollback_reason,
    parse_annotation,
};
use crate::cluster_upgrade::plan::{UpgradeStep, next_step};
use crate::cluster_upgrade::targets::{NodeTarget, card_version, select_targets, version_in_id};
use crate::cluster_upgrade::{
    BundleSelectionError, ClusterUpdateSource, ClusterUpgradeError, current_attempt_id, patch_node,
    unfinished_request_id, upgrade_node, upgrade_state_of,
};

/// The longest time from the drain of one node to the drain of the next node. It includes the timeouts of an upgrade.
const MAX_TIME_BETWEEN_NODES: SignedDuration = SignedDuration::from_hours(2);
/// The longest time from the start of the window to the drain of the first node. A first backup can take a whole day.
const MAX_TIME_TO_FIRST_NODE: SignedDuration = SignedDuration::from_hours(4);

/// What an automatic update needs from the leader's agent. Errors are texts, because they are only shown to the owner.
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
    ) -> impl Future<Output = Result<(String, TrustedKeys), String>> + Send;
    fn list_problems(&self) -> impl Future<Output = ProblemList> + Send;
    fn back_up(&self) -> impl Future<Output = Result<UpdateBackup, String>> + Send;
    fn report_progress(&self, message: &str);
}

/// Lives as long as its node leads.
pub struct UpdateDirector<'a, H> {
    host: &'a H,
    /// The last step of the running update, and since when this leader has seen it.
    last_step: Option<(UpgradeStep, Instant)>,
}

impl<'a, H: UpdateHost> UpdateDirector<'a, H> {
    pub fn new(host: &'a H) -> Self {
        Self { host, last_step: None }
    }

    /// Does what is due now. The future may be dropped at any time, and a failed step can be repeated.
    pub async fn run_step(&mut self, client: &ApiClient) -> Result<(), UpdateWindowError> {
        let mut record = UpdateWindowRecord::read(client).await?;
        let nodes = ResourceApi::<Node>::all(client.clone()).list(&ListParams::default()).await?.items;
        if let Some(update) = record.state.running.clone() {
            return self.continue_update(client, record, update, &nodes).await;
        }
        self.last_step = None;
        let old_state = record.state.clone();
        if let Some(window_start) = record.unused_window(self.host.now()) {
            self.begin_update(&mut record, window_start, &nodes).await;
        } else if record.state.last_result.as_ref().is_some_and(|result| is_failure_obsolete(result, &nodes))
        {
            record.dismiss_failure();
        }
        if record.state == old_state { Ok(()) } else { record.write(client).await }
    }

    /// A failed lookup and a risk leave the window unused, so that the next step tries again.
    async fn begin_update(&self, record: &mut UpdateWindowRecord, window_start: Timestamp, nodes: &[Node]) {
        let index = record.settings.as_ref().and_then(|settings| settings.index.clone());
        let lookup = async {
            let (index, keys) = self.host.load_index_and_keys(index).await?;
            find_node_updates(nodes, index, &keys, &|_| {}).await.map_err(|error| format_error_chain(&error))
        };
        let updates = match lookup.await {
            Ok(updates) => updates,
            // The rollback would count as resolved.
            Err(_)
                if record
                    .state
                    .last_result
                    .as_ref()
                    .is_some_and(|last| last.outcome == UpdateOutcome::RolledBack) =>
            {
                return;
            }
            Err(error) => {
                return self.set_result(record, UpdateEnd::LookupFailed { error }, &BTreeMap::new(), nodes);
            }
        };
        if updates.is_empty() {
            record.state.used_window = Some(window_start);
            return record.dismiss_failure();
        }
        if let Some(end) = find_rollback(nodes, &updates) {
            record.state.used_window = Some(window_start);
            return self.set_result(record, end, &updates, nodes);
        }
        let problems = self.host.list_problems().await;
        let stopped =
            record.state.stopped.as_ref().filter(|stopped| {
                updates.values().any(|update| stopped.versions.contains(&update.new_version))
            });
        let risk = find_risk(
            nodes,
            &problems,
            stopped.map(|stopped| &stopped.earlier_problems),
            self.host.is_clock_set().await,
        );
        let earlier_failure =
            || Some(format!("This version did not work on {}.", stopped?.failed_node.as_ref()?));
        if let Some(risk) = risk.or_else(earlier_failure) {
            return self.set_result(record, UpdateEnd::HeldBack(risk), &updates, nodes);
        }
        record.state.used_window = Some(window_start);
        self.host.report_progress("making a backup");
        match self.host.back_up().await {
            Ok(backup) => {
                record.dismiss_failure();
                record.state.running = Some(RunningUpdate {
                    nodes: updates,
                    backup,
                    earlier_problems: problems.problems.into_iter().map(|problem| problem.id).collect(),
                    current_node: None,
                    deadline: window_start + MAX_TIME_TO_FIRST_NODE,
                });
            }
            Err(error) => self.set_result(record, UpdateEnd::BackupFailed { error }, &updates, nodes),
        }
    }

    async fn continue_update(
        &mut self,
        client: &ApiClient,
        mut record: UpdateWindowRecord,
        update: RunningUpdate,
        nodes: &[Node],
    ) -> Result<(), UpdateWindowError> {
        if revert_interrupted_drain(client, &update, nodes).await? {
            return Ok(());
        }
        let observation = self.observe(&update, nodes, record.settings.is_some()).await;
        let is_waiting_for_node = matches!(observation.step, UpgradeStep::Wait(_));
        let end = match decide_update_action(&update, observation) {
            UpdateAction::Wait => return Ok(()),
            UpdateAction::End(end) => end,
            UpdateAction::UpgradeNode(node) => {
                let deadline = self.host.now() + MAX_TIME_BETWEEN_NODES;
                if update.current_node.as_ref() != Some(&node) {
                    record.state.running =
                        Some(RunningUpdate { current_node: Some(node.clone()), deadline, ..update.clone() });
                    record.write(client).await?;
                }
                let NodeUpdate { request_id, location, .. } = &update.nodes[&node];
                let report = |line: String| self.host.report_progress(&line);
                match upgrade_node(client, &node, request_id, location.clone(), false, &report).await {
                    Ok(()) => return Ok(()),
                    // The API may have stored the change despite the error. The next step reads the Node again.
                    Err(ClusterUpgradeError::ChangeNode { source, .. }) => return Err(source.into()),
                    Err(error) => UpdateEnd::NodeFailed { node, error: format_error_chain(&error) },
                }
            }
        };
        let failed_node = match &end {
            UpdateEnd::NodeFailed { node, error } if is_waiting_for_node || is_rollback_reason(error) => {
                Some(node.clone())
            }
            _ => None,
        };
        if update.current_node.is_some() {
            let versions = update.nodes.values().map(|update| update.new_version.clone()).collect();
            let stopped = StoppedUpdate { versions, earlier_problems: update.earlier_problems, failed_node };
            record.state.stopped = Some(stopped).filter(|_| !matches!(end, UpdateEnd::Installed(_)));
        }
        record.state.running = None;
        record.state.last_result = None;
        self.set_result(&mut record, end, &update.nodes, nodes);
        record.write(client).await
    }

    async fn observe(
        &mut self,
        update: &RunningUpdate,
        nodes: &[Node],
        is_enabled: bool,
    ) -> UpdateObservation {
        let voters = self.host.voters();
        let state_of = |node: &Node| {
            let id = update.nodes.get(&node.name_any()).map(|update| &update.request_id);
            upgrade_state_of(node, id, &voters, self.host.node_name())
        };
        let step = next_step(&nodes.iter().map(state_of).collect::<Vec<_>>());
        let step_age = self.measure_step_age(&step);
        let risk = if matches!(step, UpgradeStep::Upgrade(_)) {
            let problems = self.host.list_problems().await;
            find_risk(nodes, &problems, Some(&update.earlier_problems), self.host.is_clock_set().await)
        } else {
            None
        };
        UpdateObservation { step, step_age, risk, is_enabled, now: self.host.now() }
    }

    fn measure_step_age(&mut self, step: &UpgradeStep) -> Duration {
        let now = self.host.monotonic_now();
        self.last_step.take_if(|(last_step, _)| last_step != step);
        now - self.last_step.get_or_insert_with(|| (step.clone(), now)).1
    }

    /// A repeated result keeps its first time, so that the cards get no write for each attempt.
    fn set_result(
        &self,
        record: &mut UpdateWindowRecord,
        end: UpdateEnd,
        updates: &BTreeMap<String, NodeUpdate>,
        nodes: &[Node],
    ) {
        let result = end.into_result(updates, nodes, self.host.now());
        let last_result = record.state.last_result.clone();
        if last_result.is_none_or(|last| UpdateResult { time: result.time, ..last } != result) {
            self.host.report_progress(&result.message);
            record.state.last_result = Some(result);
        }
    }
}

/// Uncordons the node that an earlier leader has drained without requesting its upgrade, because this leader may continue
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

/// Returns the newest release of the index for each card that lacks it. Calls `report` with a line for each board.
pub async fn find_node_updates(
    nodes: &[Node],
    index: String,
    keys: &TrustedKeys,
    report: &(dyn Fn(String) + Sync),
) -> Result<BTreeMap<String, NodeUpdate>, BundleSelectionError> {
    let mut targets = select_targets(nodes, &ClusterUpdateSource::Index(index), keys, false, report).await?;
    let statuses: Vec<UpgradeStatus> =
        nodes.iter().filter_map(|node| parse_annotation(node, UPGRADE_STATUS_ANNOTATION)).collect();
    let updates = nodes.iter().filter_map(|node| {
        let NodeTarget::Install { location, bundle_id } = targets.remove(&node.name_any())? else {
            return None;
        };
        let update = NodeUpdate {
            old_version: card_version(node)?.to_owned(),
            new_version: version_in_id(&bundle_id).to_owned(),
            location,
            request_id: current_attempt_id(&bundle_id, &statuses),
        };
        Some((node.name_any(), update))
    });
    Ok(updates.collect())
}
