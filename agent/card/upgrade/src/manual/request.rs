//! Selects the bundles of a manual upgrade, and stores the request for the director.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use agent_socket::{ProblemList, ProgressReporter};
use api_client::ApiClient;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use update_bundle::{ReleaseNotice, TrustedKeys};

use super::outcome::ClusterUpgradeOutcome;
use super::record::ManualUpgrade;
use crate::annotations::{UPGRADE_STOP_ANNOTATION, UpgradeProgress};
use crate::cluster_upgrade::plan::{UpgradeStep, next_step};
use crate::cluster_upgrade::targets::select_targets;
use crate::cluster_upgrade::{
    ClusterUpdateSource, ClusterUpgradeError, list_nodes, patch_node, unfinished_request_id,
};
use crate::source::is_web_address;
use crate::window::decisions::find_risks;
use crate::window::director::{MAX_TIME_TO_FIRST_NODE, list_node_states, plan_node_updates};
use crate::window::record::{NodeUpdate, RunningUpdate, UpdateWindowRecord, list_notices};

#[derive(Clone, Debug)]
pub struct ManualUpgradeOptions {
    /// The node on which the command runs. It directs the upgrade, and is upgraded last.
    pub local_node: String,
    pub voters: Vec<String>,
    pub source: ClusterUpdateSource,
    /// They verify local files and the bundles of an index.
    pub keys: TrustedKeys,
    /// The absolute path from which the agent loads the same keys.
    pub keys_directory: PathBuf,
    /// Accept a bundle that is older than the running systems.
    pub allow_older: bool,
    /// Go on after a failed backup, and despite problems that appear during the upgrade.
    pub accepts_new_risks: bool,
}

#[derive(Debug)]
pub enum ManualUpgradePlan {
    UpToDate(ClusterUpgradeOutcome),
    /// An earlier command on this node has requested the same bundles.
    Running(ManualUpgrade),
    /// The risks are whole sentences. [`ManualUpgrade::submit`] accepts them.
    New {
        upgrade: ManualUpgrade,
        risks: Vec<String>,
    },
}

impl ManualUpgradeOptions {
    /// Changes nothing.
    pub async fn plan(
        self,
        client: &ApiClient,
        problems: &ProblemList,
        now: Timestamp,
        progress: &ProgressReporter,
    ) -> Result<ManualUpgradePlan, ClusterUpgradeError> {
        let nodes = list_nodes(client).await?;
        let selection = self.select_updates(&nodes, progress).await;
        if let Some(running) = ManualUpgrade::list_running(&nodes, now).next() {
            let is_requested = |(name, update): (&String, &NodeUpdate)| {
                running.update.nodes.get(name).is_some_and(|other| other.request_id == update.request_id)
            };
            // Only the local agent is known to run, so a command that watched another node could wait for hours.
            let is_local = running.directing_node == self.local_node;
            return match is_local && selection.is_ok_and(|updates| updates.iter().all(is_requested)) {
                true => Ok(ManualUpgradePlan::Running(running)),
                false => Err(ClusterUpgradeError::AlreadyRunning { node: running.directing_node }),
            };
        }
        let mut updates = selection?;
        let needs_backup = !updates.is_empty();
        let requested_nodes = add_unfinished_requests(&mut updates, &nodes);
        let known_nodes = nodes.iter().map(ResourceExt::name_any).collect();
        if updates.is_empty() {
            return Ok(ManualUpgradePlan::UpToDate(ClusterUpgradeOutcome::new(&nodes, &known_nodes, None)));
        }
        ensure_no_other_upgrade(client, &nodes, None, now).await?;
        if let UpgradeStep::Stop(reason) =
            next_step(&list_node_states(&updates, &nodes, &self.voters, &self.local_node))
        {
            return Err(ClusterUpgradeError::Stopped(reason));
        }
        let update = RunningUpdate {
            nodes: updates,
            backup: None,
            earlier_problems: problems.problems.iter().map(|problem| problem.id.clone()).collect(),
            earlier_outages: None,
            current_node: None,
            deadline: now + MAX_TIME_TO_FIRST_NODE,
            requested_nodes,
            allow_older: self.allow_older,
            fall_back_cause: None,
        };
        let upgrade = ManualUpgrade {
            id: rand::random(),
            directing_node: self.local_node,
            update,
            known_nodes,
            keys_directory: self.keys_directory,
            accepts_new_risks: self.accepts_new_risks,
            had_incomplete_list: !problems.is_complete || !problems.silent_nodes.is_empty(),
            needs_backup,
            messages: BTreeMap::new(),
            result: None,
        };
        Ok(ManualUpgradePlan::New { upgrade, risks: find_risks(&nodes, problems, None, false) })
    }

    /// Leaves out the nodes that have installed their bundle in an earlier attempt.
    async fn select_updates(
        &self,
        nodes: &[Node],
        progress: &ProgressReporter,
    ) -> Result<BTreeMap<String, NodeUpdate>, ClusterUpgradeError> {
        let targets = select_targets(nodes, &self.source, &self.keys, self.allow_older, progress).await?;
        let mut updates = plan_node_updates(nodes, targets);
        for state in list_node_states(&updates, nodes, &self.voters, &self.local_node) {
            if state.progress == Some(UpgradeProgress::Done) {
                updates.remove(&state.name);
            }
        }
        // The agent has another working directory than the command.
        for update in updates.values_mut().filter(|update| !is_web_address(&update.location)) {
            let path =
                std::path::absolute(&update.location).map_err(ClusterUpgradeError::WorkingDirectory)?;
            update.location = path.display().to_string();
        }
        Ok(updates)
    }
}

/// A system on trial already reports the new version, but may still fail. Returns the nodes for which the upgrade only waits.
fn add_unfinished_requests(updates: &mut BTreeMap<String, NodeUpdate>, nodes: &[Node]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for node in nodes {
        if let Some(request_id) =
            unfinished_request_id(node).filter(|_| !updates.contains_key(&node.name_any()))
        {
            updates.insert(node.name_any(), NodeUpdate { request_id, ..NodeUpdate::default() });
            names.insert(node.name_any());
        }
    }
    names
}

impl ManualUpgrade {
    /// Only a new plan has notices.
    pub fn list_notices(&self) -> Vec<&ReleaseNotice> {
        list_notices(&self.update.nodes)
    }

    /// Asks the agent of the directing node to start now.
    pub async fn submit(&self, client: &ApiClient, now: Timestamp) -> Result<(), ClusterUpgradeError> {
        loop {
            let nodes = list_nodes(client).await?;
            ensure_no_other_upgrade(client, &nodes, Some(self.id), now).await?;
            let (node, mut patch) = (self.directing_node.clone(), self.to_patch());
            let object = nodes.iter().find(|object| object.name_any() == node);
            patch["metadata"]["resourceVersion"] = object.and_then(ResourceExt::resource_version).into();
            patch["metadata"]["annotations"][UPGRADE_STOP_ANNOTATION] = serde_json::Value::Null;
            match patch_node(client, &node, patch).await {
                Ok(()) => return Ok(()),
                Err(error) if error.status_code() == Some(409) => {}
                Err(source) => {
                    return Err(ClusterUpgradeError::ChangeNode {
                        node,
                        action: "storing the request",
                        source,
                    });
                }
            }
        }
    }
}

/// Two directors could reboot two voters at the same time.
pub(crate) async fn ensure_no_other_upgrade(
    client: &ApiClient,
    nodes: &[Node],
    own_id: Option<u32>,
    now: Timestamp,
) -> Result<(), ClusterUpgradeError> {
    if let Some(other) = ManualUpgrade::list_running(nodes, now).find(|other| Some(other.id) != own_id) {
        return Err(ClusterUpgradeError::AlreadyRunning { node: other.directing_node });
    }
    if UpdateWindowRecord::read(client).await?.is_updating(now) {
        return Err(ClusterUpgradeError::AutomaticUpdateRunning);
    }
    Ok(())
}
