//! The annotations of the Node that directs a manual upgrade. The next version of the agent finishes the upgrade that this
//! version begins, so fields are only added, with defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use api_client::{ApiClient, ApiError};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::outcome::ClusterUpgradeOutcome;
use crate::annotations::{MANUAL_UPGRADE_ANNOTATION, UPGRADE_STOP_ANNOTATION, parse_annotation};
use crate::cluster_upgrade::patch_node;
use crate::window::record::RunningUpdate;

/// Every node receives each change of a Node, so the annotation has to stay small.
const MAX_MESSAGES: usize = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManualUpgrade {
    pub(super) id: u32,
    /// It is not stored, so that a node cannot name another node.
    #[serde(skip)]
    pub directing_node: String,
    pub(super) update: RunningUpdate,
    /// The nodes that existed when the bundles were selected.
    pub(super) known_nodes: BTreeSet<String>,
    pub(super) keys_directory: PathBuf,
    /// Whether a failed backup and new problems are only warnings.
    pub(super) accepts_new_risks: bool,
    /// Whether the user has accepted at the start that some problems are unknown.
    pub(super) had_incomplete_list: bool,
    pub(super) needs_backup: bool,
    /// The newest lines of progress, by their numbers.
    pub(super) messages: BTreeMap<u32, String>,
    pub(crate) result: Option<ManualUpgradeResult>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ManualUpgradeResult {
    Done(ClusterUpgradeOutcome),
    Interrupted,
    Failed(String),
}

impl ManualUpgrade {
    pub(crate) fn of_node(node: &Node) -> Option<Self> {
        Some(Self { directing_node: node.name_any(), ..parse_annotation(node, MANUAL_UPGRADE_ANNOTATION)? })
    }

    /// Lists the upgrades that may still drain a node. An upgrade never gets a result if its node has returned to an older agent.
    pub(crate) fn list_running(nodes: &[Node], now: Timestamp) -> impl Iterator<Item = Self> {
        let upgrades = nodes.iter().filter_map(Self::of_node);
        upgrades.filter(move |upgrade| upgrade.result.is_none() && now <= upgrade.update.deadline)
    }

    pub(super) fn to_patch(&self) -> Value {
        json!({"metadata": {"annotations": {MANUAL_UPGRADE_ANNOTATION: json!(self).to_string()}}})
    }

    /// Lets the director stop before the next node, or withdraws that request.
    pub async fn set_stop_request(&self, client: &ApiClient, should_stop: bool) -> Result<(), ApiError> {
        let value = should_stop.then_some("true");
        patch_node(
            client,
            &self.directing_node,
            json!({"metadata": {"annotations": {UPGRADE_STOP_ANNOTATION: value}}}),
        )
        .await
    }

    pub(super) fn add_message(&mut self, line: String) {
        self.messages
            .insert(self.messages.last_key_value().map_or(0, |(number, _)| number.saturating_add(1)), line);
        if self.messages.len() > MAX_MESSAGES {
            self.messages.pop_first();
        }
    }

    pub(super) fn last_message(&self) -> &str {
        self.messages.last_key_value().map_or("waiting for the agent", |(_, line)| line)
    }
}
