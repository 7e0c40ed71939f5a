//! Begins an automatic update on the leader, and records how it has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use agent_socket::{ProblemList, ProgressReporter};
use api_client::{ApiClient, ResourceApi};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::ListParams;
use problem_kinds::ProblemSeverity;
use sys::format_error_chain;
use update_bundle::TrustedKeys;

use super::decisions::{
    ApplicationState, NodeFailure, UpdateEnd, find_risks, find_rollback, is_failure_obsolete,
};
use super::director::{
    HostError, MAX_TIME_BETWEEN_NODES, MAX_TIME_TO_FIRST_NODE, UpdateDirector, UpdateHost, UpdateMode,
    plan_node_updates,
};
use super::fall_back::ApplicationVerdict;
use super::record::{
    NodeUpdate, RunningUpdate, StoppedUpdate, UpdateWindowError, UpdateWindowRecord, list_notices,
};
use super::result::{UpdateOutcome, UpdateResult};
use crate::cluster_upgrade::targets::select_targets;
use crate::cluster_upgrade::{BundleSelectionError, ClusterUpdateSource};
use crate::manual::record::ManualUpgrade;

impl<H: UpdateHost> UpdateDirector<'_, H> {
    /// Does what is due now. The future may be dropped at any time, and a failed step can be repeated.
    pub async fn run_step(&mut self, client: &ApiClient) -> Result<(), UpdateWindowError> {
        let mut record = UpdateWindowRecord::read(client).await?;
        let nodes = ResourceApi::<Node>::all(client.clone()).list(&ListParams::default()).await?.items;
        if let Some(update) = record.state.running.clone() {
            return self.continue_update(client, record, update, &nodes).await;
        }
        (self.last_step, self.last_check) = (None, None);
        let old_state = record.state.clone();
        if let Some(window_start) = record.unused_window(self.host.now()) {
            self.begin_update(&mut record, window_start, &nodes).await;
        } else if record.state.last_result.as_ref().is_some_and(|result| is_failure_obsolete(result, &nodes))
        {
            record.dismiss_failure();
        }
        if record.state == old_state { Ok(()) } else { record.write(client).await }
    }

    /// A failed lookup, a notice, a risk and a failed backup leave the window unused, so that the next step tries again.
    async fn begin_update(&self, record: &mut UpdateWindowRecord, window_start: Timestamp, nodes: &[Node]) {
        let index = record.settings.as_ref().and_then(|settings| settings.index.clone());
        let lookup = async {
            let (index, keys) = self.host.load_index_and_keys(index).await?;
            Ok::<_, HostError>(find_node_updates(nodes, index, &keys, &ProgressReporter::silent()).await?)
        };
        let updates = match lookup.await.map_err(|error| format_error_chain(&*error)) {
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
        if let Some(end) = nodes.iter().find_map(|node| find_rollback(node, &updates)) {
            record.state.used_window = Some(window_start);
            return self.set_result(record, end, &updates, nodes);
        }
        let mut notices = list_notices(&updates);
        notices.retain(|notice| !record.state.agreed_notices.contains(&notice.version));
        if !notices.is_empty() {
            let end = UpdateEnd::HeldBack("Its publisher asks you to read a notice first.".to_owned());
            let result = UpdateResult {
                detail: notices.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"),
                notices: notices.iter().map(|notice| notice.version.clone()).collect(),
                ..end.into_result(&updates, nodes, self.host.now())
            };
            return self.store_result(record, result);
        }
        let problems = self.host.list_problems().await;
        let stopped =
            record.state.stopped.as_ref().filter(|stopped| {
                updates.values().any(|update| stopped.versions.contains(&update.new_version))
            });
        let earlier_problems = stopped.map(|stopped| &stopped.earlier_problems);
        let risk = find_first_risk(self.host, nodes, &problems, earlier_problems, false).await;
        let earlier_failure =
            || Some(format!("This version did not work on {}.", stopped?.failed_node.as_ref()?));
        if let Some(risk) = risk.or_else(earlier_failure) {
            return self.set_result(record, UpdateEnd::HeldBack(risk), &updates, nodes);
        }
        self.host.report_progress("making a backup");
        match self.host.back_up().await.map_err(|error| format_error_chain(&*error)) {
            Ok(backup) => {
                record.state.used_window = Some(window_start);
                record.dismiss_failure();
                let outages =
                    problems.problems.iter().filter(|problem| problem.severity == ProblemSeverity::Down);
                record.state.running = Some(RunningUpdate {
                    nodes: updates,
                    backup: Some(backup),
                    earlier_outages: Some(outages.map(|problem| problem.id.clone()).collect()),
                    earlier_problems: problems.problems.into_iter().map(|problem| problem.id).collect(),
                    current_node: None,
                    deadline: window_start + MAX_TIME_TO_FIRST_NODE,
                    requested_nodes: BTreeSet::new(),
                    allow_older: false,
                    fall_back_cause: None,
                });
            }
            Err(error) => self.set_result(record, UpdateEnd::BackupFailed { error }, &updates, nodes),
        }
    }

    async fn continue_update(
        &mut self,
        client: &ApiClient,
        record: UpdateWindowRecord,
        mut update: RunningUpdate,
        nodes: &[Node],
    ) -> Result<(), UpdateWindowError> {
        let mut mode = AutomaticMode { host: self.host, client, record };
        let Some(step) = self.prepare_step(client, &mut mode, &mut update, nodes).await? else {
            return Ok(());
        };
        let (result, failed_node) = if update.fall_back_cause.is_some() {
            let result = self.advance_fall_back(client, &mut mode, update.clone(), nodes).await?;
            let Some(result) = result else { return Ok(()) };
            (result, None)
        } else {
            let may_reboot = !mode.is_cancelled() && self.host.now() <= update.deadline;
            let verdict = self.check_applications(&update, nodes, step.clone(), may_reboot).await;
            match verdict {
                ApplicationVerdict::Wait => return Ok(()),
                ApplicationVerdict::FallBack(cause) => {
                    self.host.report_progress(&format!("falling back. {cause}"));
                    let deadline = self.host.now() + MAX_TIME_BETWEEN_NODES;
                    return mode
                        .save(RunningUpdate { fall_back_cause: Some(cause), deadline, ..update })
                        .await;
                }
                ApplicationVerdict::Continue | ApplicationVerdict::EndWithWarning(_) => {}
            }
            let Some(end) = self.advance(client, &mut mode, update.clone(), nodes, step).await? else {
                return Ok(());
            };
            // The budget of an application that the update has broken can be the reason for a failed drain.
            if matches!(end, UpdateEnd::NodeFailed { failure: NodeFailure::NotInstalled, .. })
                && may_reboot
                && self.read_application_state(&update, nodes).await != ApplicationState::Working
            {
                return Ok(());
            }
            let failed_node = match &end {
                UpdateEnd::NodeFailed {
                    node,
                    failure: NodeFailure::RolledBack | NodeFailure::TimedOut,
                    ..
                } => Some(node.clone()),
                _ => None,
            };
            let mut result = end.into_result(&update.nodes, nodes, self.host.now());
            if let ApplicationVerdict::EndWithWarning(warning) = verdict {
                result.message = format!("{} {warning}", result.message);
            }
            (result, failed_node)
        };
        let mut record = mode.record;
        if update.current_node.is_some() {
            let versions = update.nodes.values().map(|update| update.new_version.clone()).collect();
            let stopped = StoppedUpdate { versions, earlier_problems: update.earlier_problems, failed_node };
            record.state.stopped = (result.outcome != UpdateOutcome::Installed).then_some(stopped);
        }
        record.state.running = None;
        record.state.last_result = None;
        self.store_result(&mut record, result);
        record.write(client).await
    }

    fn set_result(
        &self,
        record: &mut UpdateWindowRecord,
        end: UpdateEnd,
        updates: &BTreeMap<String, NodeUpdate>,
        nodes: &[Node],
    ) {
        self.store_result(record, end.into_result(updates, nodes, self.host.now()));
    }

    /// A repeated result keeps its first time, so that the cards get no write for each attempt.
    fn store_result(&self, record: &mut UpdateWindowRecord, result: UpdateResult) {
        let last_result = record.state.last_result.clone();
        if last_result.is_none_or(|last| UpdateResult { time: result.time, ..last } != result) {
            self.host.report_progress(&result.message);
            record.state.last_result = Some(result);
        }
    }
}

struct AutomaticMode<'a, H> {
    host: &'a H,
    client: &'a ApiClient,
    record: UpdateWindowRecord,
}

impl<H: UpdateHost> UpdateMode for AutomaticMode<'_, H> {
    const MAX_DELAY: Duration = Duration::MAX;

    fn is_cancelled(&self) -> bool {
        self.record.settings.is_none()
    }

    async fn find_risk(&mut self, update: &RunningUpdate, nodes: &[Node]) -> Option<String> {
        let problems = self.host.list_problems().await;
        find_first_risk(self.host, nodes, &problems, Some(&update.earlier_problems), true).await
    }

    async fn offer_bundle(&mut self, location: &str, _: &str, _: &[Node]) -> Result<String, HostError> {
        Ok(location.to_owned())
    }

    async fn save(&mut self, update: RunningUpdate) -> Result<(), UpdateWindowError> {
        self.record.state.running = Some(update);
        self.record.write(self.client).await
    }

    async fn report(&mut self, line: String) {
        self.host.report_progress(&line);
    }
}

async fn find_first_risk(
    host: &impl UpdateHost,
    nodes: &[Node],
    problems: &ProblemList,
    earlier_problems: Option<&BTreeSet<String>>,
    has_tried_backup: bool,
) -> Option<String> {
    if !host.is_clock_set().await {
        return Some(
            "No time server has set the leader's clock, so the time of the window is not known.".to_owned(),
        );
    }
    if let Some(upgrade) = ManualUpgrade::list_running(nodes, host.now()).next() {
        return Some(format!("A manual upgrade is running on {}.", upgrade.directing_node));
    }
    find_risks(nodes, problems, earlier_problems, has_tried_backup).into_iter().next()
}

/// Returns the newest release of the index for each card that lacks it. Reports a line for each board.
pub async fn find_node_updates(
    nodes: &[Node],
    index: String,
    keys: &TrustedKeys,
    progress: &ProgressReporter,
) -> Result<BTreeMap<String, NodeUpdate>, BundleSelectionError> {
    let targets = select_targets(nodes, &ClusterUpdateSource::Index(index), keys, false, progress).await?;
    Ok(plan_node_updates(nodes, targets))
}
