//! Upgrades all nodes of a cluster, one after the other.
//!
//! [`crate::plan`] decides which node is next. This module cordons and drains it like `kubectl drain`,
//! requests its upgrade with an annotation, and waits. The node uncordons itself afterwards.
//!
//! All state is in the annotations of the nodes. If the command is interrupted, it can be repeated and
//! continues where it was. After a failure, the repeated command begins a new attempt, with a higher number
//! at the end of the attempt's ID: upgraded nodes are skipped, and failed ones try again.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::node::is_node_ready;
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use kube_core::params::{ListParams, Patch};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use update_bundle::BundleManifest;

use crate::annotations::{
    UPGRADE_CORDON_ANNOTATION, UPGRADE_REQUEST_ANNOTATION, UPGRADE_STATUS_ANNOTATION, UpgradeProgress,
    UpgradeRequest, UpgradeStatus, cordon_patch,
};
use crate::drain::{DrainError, drain_node};
use crate::host::print_warning;
use crate::plan::{self, UpgradeStep};

/// The pause between two checks of the nodes. Their reboots take minutes.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum duration of the upgrade of one node, including the trial of the new system.
const NODE_UPGRADE_TIMEOUT: Duration = Duration::from_secs(45 * 60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// An upgrade of all nodes of a cluster to one bundle.
#[derive(Clone, Debug)]
pub struct ClusterUpgrade {
    /// The node on which this command runs. It is upgraded last.
    pub local_node: String,
    /// The names of the Raft voters.
    pub voters: Vec<String>,
    /// The address of the bundle. Every node downloads it.
    pub from: String,
    /// The result of [`bundle_id`]. It is the same for all attempts to install the bundle.
    pub bundle_id: String,
    /// Accept a bundle that is older than the running systems.
    pub allow_older: bool,
}

/// Why the upgrade of a cluster stopped.
#[derive(Debug, thiserror::Error)]
pub enum ClusterUpgradeError {
    #[error("{0}: every node fetches the bundle itself, so give an http or https address")]
    LocalBundle(String),
    #[error("cannot list the nodes")]
    ListNodes(#[source] ApiError),
    #[error("{node}: {action} failed")]
    ChangeNode {
        node: String,
        /// What was attempted, such as `cordoning`.
        action: &'static str,
        #[source]
        source: ApiError,
    },
    #[error("{node}: draining failed")]
    Drain {
        node: String,
        #[source]
        source: DrainError,
    },
    #[error("cannot encode the request for a node")]
    EncodeRequest(#[from] serde_json::Error),
    /// A node failed, or no other node may be upgraded now.
    #[error("{0}. The nodes after it were not touched")]
    Stopped(String),
    #[error("{node}: not back after {} minutes", NODE_UPGRADE_TIMEOUT.as_secs() / 60)]
    TimedOut { node: String },
}

/// Identifies a bundle by its version and the checksum of its root file system.
#[must_use]
pub fn bundle_id(update: &BundleManifest) -> String {
    let checksum = update.root_file().map_or("", |file| &file.sha256[..12]);
    format!("{}-{checksum}", update.version)
}

impl ClusterUpgrade {
    /// Upgrades every node. Calls `report` with messages about the progress.
    ///
    /// # Errors
    /// If a node cannot be upgraded. The nodes after it keep their systems.
    pub async fn run(
        self,
        client: ApiClient,
        report: &(dyn Fn(String) + Sync),
    ) -> Result<(), ClusterUpgradeError> {
        if !self.from.starts_with("http://") && !self.from.starts_with("https://") {
            return Err(ClusterUpgradeError::LocalBundle(self.from));
        }
        let mut attempt = UpgradeAttempt { client, id: String::new(), upgrade: self, report };
        let statuses: Vec<UpgradeStatus> = attempt
            .list_nodes()
            .await?
            .iter()
            .filter_map(|node| parse_annotation(node, UPGRADE_STATUS_ANNOTATION))
            .collect();
        attempt.id = current_attempt_id(&attempt.upgrade.bundle_id, &statuses);
        attempt.run().await
    }
}

/// One attempt of a [`ClusterUpgrade`].
struct UpgradeAttempt<'a> {
    client: ApiClient,
    id: String,
    upgrade: ClusterUpgrade,
    report: &'a (dyn Fn(String) + Sync),
}

impl UpgradeAttempt<'_> {
    async fn run(&self) -> Result<(), ClusterUpgradeError> {
        let mut in_progress: Option<(String, Instant)> = None;
        loop {
            let nodes = match self.list_nodes().await {
                Ok(nodes) => nodes,
                // The leader itself may be rebooting.
                Err(_)
                    if in_progress
                        .as_ref()
                        .is_some_and(|(_, start)| start.elapsed() < NODE_UPGRADE_TIMEOUT) =>
                {
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            let plan: Vec<plan::NodeUpgradeState> =
                nodes.iter().map(|node| self.upgrade_state_of(node)).collect();
            match plan::next_step(&plan) {
                UpgradeStep::Done => {
                    (self.report)(describe_result(&nodes));
                    return Ok(());
                }
                UpgradeStep::Stop(message) => return Err(ClusterUpgradeError::Stopped(message)),
                UpgradeStep::Upgrade(name) => {
                    self.upgrade_node(&name).await?;
                    if name == self.upgrade.local_node {
                        (self.report)(format!("{name}: this node is the last; it reboots automatically."));
                    }
                    in_progress = Some((name, Instant::now()));
                }
                UpgradeStep::Wait(name) => {
                    let start = match &in_progress {
                        Some((previous_name, start)) if *previous_name == name => *start,
                        _ => Instant::now(),
                    };
                    if start.elapsed() > NODE_UPGRADE_TIMEOUT {
                        return Err(ClusterUpgradeError::TimedOut { node: name });
                    }
                    in_progress = Some((name, start));
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    async fn list_nodes(&self) -> Result<Vec<Node>, ClusterUpgradeError> {
        let nodes = ResourceApi::<Node>::all(self.client.clone());
        let list = nodes.list(&ListParams::default()).await.map_err(ClusterUpgradeError::ListNodes)?;
        Ok(list.items)
    }

    fn upgrade_state_of(&self, node: &Node) -> plan::NodeUpgradeState {
        let name = node.metadata.name.clone().unwrap_or_default();
        let request: Option<UpgradeRequest> = parse_annotation(node, UPGRADE_REQUEST_ANNOTATION);
        let status: Option<UpgradeStatus> = parse_annotation(node, UPGRADE_STATUS_ANNOTATION);
        plan::NodeUpgradeState {
            is_ready: is_node_ready(node),
            is_voter: self.upgrade.voters.contains(&name),
            is_local: name == self.upgrade.local_node,
            is_requested: request.is_some_and(|request| request.id == self.id),
            progress: status
                .filter(|status| {
                    status.id == self.id
                        || bundle_id_of_attempt(&status.id) == self.upgrade.bundle_id
                            && status.progress == UpgradeProgress::Done
                })
                .map(|status| status.progress),
            name,
        }
    }

    /// Cordons and drains a node, then requests its upgrade.
    async fn upgrade_node(&self, name: &str) -> Result<(), ClusterUpgradeError> {
        let change_error =
            |action| move |source| ClusterUpgradeError::ChangeNode { node: name.to_owned(), action, source };
        let node = ResourceApi::<Node>::all(self.client.clone()).get(name).await;
        let cordoned_by_user = is_cordoned_by_user(&node.map_err(change_error("reading its Node object"))?);
        (self.report)(format!("{name}: draining"));
        if !cordoned_by_user {
            self.patch_node(name, cordon_patch(true)).await.map_err(change_error("cordoning"))?;
        }
        let report = |line| (self.report)(format!("{name}: {line}"));
        if let Err(source) = drain_node(&self.client, name, DRAIN_TIMEOUT, report).await {
            // The node keeps its old system, so pods may return.
            if !cordoned_by_user && let Err(uncordon_error) = self.patch_node(name, cordon_patch(false)).await
            {
                print_warning(format_args!("{name} stays cordoned: {uncordon_error}"));
            }
            return Err(ClusterUpgradeError::Drain { node: name.to_owned(), source });
        }
        (self.report)(format!("{name}: upgrading"));
        let request = UpgradeRequest {
            id: self.id.clone(),
            from: self.upgrade.from.clone(),
            uncordon: !cordoned_by_user,
            allow_older: self.upgrade.allow_older,
        };
        let annotations = BTreeMap::from([(UPGRADE_REQUEST_ANNOTATION, serde_json::to_string(&request)?)]);
        self.patch_node(name, json!({"metadata": {"annotations": annotations}}))
            .await
            .map_err(change_error("requesting the upgrade"))
    }

    async fn patch_node(&self, node: &str, patch: Value) -> Result<(), ApiError> {
        let nodes = ResourceApi::<Node>::all(self.client.clone());
        nodes.patch(node, &Patch::Merge(patch)).await.map(drop)
    }
}

/// Describes the result. On nodes that reported no slot, the agent is from a Debian package, which the user
/// has to upgrade.
fn describe_result(nodes: &[Node]) -> String {
    let is_packaged = |node: &&Node| {
        parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION)
            .is_some_and(|status| status.progress == UpgradeProgress::Done && status.slot.is_empty())
    };
    let names: Vec<&str> =
        nodes.iter().filter(is_packaged).filter_map(|node| node.metadata.name.as_deref()).collect();
    match names.len() {
        0 => format!("All {} nodes are done.", nodes.len()),
        packaged_count => format!(
            "{} of {} nodes are done. The others have no Bramble card; install the next version's package on them: {}",
            nodes.len() - packaged_count,
            nodes.len(),
            names.join(", ")
        ),
    }
}

/// Whether the node is cordoned, and not by an interrupted upgrade.
fn is_cordoned_by_user(node: &Node) -> bool {
    let is_own_cordon =
        node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(UPGRADE_CORDON_ANNOTATION));
    node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false) && !is_own_cordon
}

/// Returns the ID of the current attempt to install a bundle, or of a new attempt if the current one has
/// failed.
fn current_attempt_id(bundle_id: &str, statuses: &[UpgradeStatus]) -> String {
    let bundle_statuses = statuses.iter().filter(|status| bundle_id_of_attempt(&status.id) == bundle_id);
    let number =
        |status: &UpgradeStatus| status.id.rsplit_once('#').and_then(|(_, n)| n.parse().ok()).unwrap_or(1);
    let last_number: u32 = bundle_statuses.clone().map(number).max().unwrap_or(1);
    let is_failed = |status: &UpgradeStatus| {
        number(status) == last_number && matches!(status.progress, UpgradeProgress::Failed(_))
    };
    let current_number =
        if bundle_statuses.clone().any(is_failed) { last_number.saturating_add(1) } else { last_number };
    format!("{bundle_id}#{current_number}")
}

fn bundle_id_of_attempt(id: &str) -> &str {
    id.rsplit_once('#').map_or(id, |(bundle, _)| bundle)
}

fn parse_annotation<T: serde::de::DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_str(node.metadata.annotations.as_ref()?.get(name)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_upgrade_gets_a_new_attempt() {
        let status = |id: &str, progress| UpgradeStatus {
            id: id.to_owned(),
            boot: "x".to_owned(),
            slot: "a".to_owned(),
            progress,
        };
        let failure = || UpgradeProgress::Failed("no space".to_owned());
        assert_eq!(current_attempt_id("2-ab", &[]), "2-ab#1");
        assert_eq!(current_attempt_id("2-ab", &[status("2-ab#1", UpgradeProgress::Running)]), "2-ab#1");
        assert_eq!(current_attempt_id("2-ab", &[status("1-cd#1", failure())]), "2-ab#1");
        let statuses = [status("2-ab#1", UpgradeProgress::Done), status("2-ab#1", failure())];
        assert_eq!(current_attempt_id("2-ab", &statuses), "2-ab#2");
        // The second attempt is already in progress.
        let statuses = [status("2-ab#1", failure()), status("2-ab#2", UpgradeProgress::Done)];
        assert_eq!(current_attempt_id("2-ab", &statuses), "2-ab#2");
    }

    #[test]
    fn repeated_upgrade_recognizes_its_own_cordon() {
        let node = |value| serde_json::from_value::<Node>(value).unwrap();
        assert!(!is_cordoned_by_user(&node(json!({}))));
        assert!(is_cordoned_by_user(&node(json!({"spec": {"unschedulable": true}}))));
        assert!(
            !is_cordoned_by_user(&node(cordon_patch(true))),
            "the upgrade was interrupted while it drained"
        );
    }

    #[test]
    fn result_names_nodes_without_a_card() {
        let node = |name: &str, slot: &str| -> Node {
            let status =
                json!({"id": "x", "boot": "", "slot": slot, "progress": UpgradeProgress::Done}).to_string();
            serde_json::from_value(
                json!({"metadata": {"name": name, "annotations": {UPGRADE_STATUS_ANNOTATION: status}}}),
            )
            .unwrap()
        };
        assert_eq!(describe_result(&[node("n1", "a"), node("n2", "b")]), "All 2 nodes are done.");
        let result = describe_result(&[node("n1", "a"), node("pc", "")]);
        assert!(result.starts_with("1 of 2 nodes are done") && result.ends_with("on them: pc"), "{result}");
    }

    #[test]
    fn invalid_annotations_are_ignored() {
        let node: Node = serde_json::from_value(
            json!({"metadata": {"annotations": {UPGRADE_REQUEST_ANNOTATION: "not json"}}}),
        )
        .unwrap();
        assert_eq!(parse_annotation::<UpgradeRequest>(&node, UPGRADE_REQUEST_ANNOTATION), None);
    }
}
