//! The steps of which the upgrade of a cluster consists.
//!
//! [`targets`] selects the bundle for each node, and [`plan`] decides which node is next. This module cordons
//! and drains it like `kubectl drain`, and requests its upgrade with an annotation. The node uncordons itself afterwards.
//!
//! After a failure, the next upgrade is a new attempt, with a higher number at the end of the attempt's ID: upgraded
//! nodes are skipped, and failed ones try again.

pub(crate) mod plan;
pub(crate) mod targets;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::node::{has_planned_stop, is_node_ready};
use api_client::{ApiClient, ApiError, ResourceApi};
use boot_slots::MAX_BOOT_TRIES;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use serde_json::{Value, json};

pub use self::plan::UpgradeStopReason;
pub use self::targets::{BundleSelectionError, ClusterUpdateSource, bundle_id, card_version};
use crate::annotations::{
    FALL_BACK_ANNOTATION, FALL_BACK_REASON, MANUAL_UPGRADE_ANNOTATION, UPGRADE_CORDON_ANNOTATION,
    UPGRADE_REQUEST_ANNOTATION, UPGRADE_STATUS_ANNOTATION, UPGRADE_STOP_ANNOTATION, UpgradeProgress,
    UpgradeRequest, UpgradeStatus, cordon_patch, is_node_upgrading, parse_annotation,
};
use crate::drain::{DrainError, drain_node};
use crate::window::record::UpdateWindowError;

/// Time for a node to download and write its update, and to boot the previous system after a failed trial.
const INSTALLATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for one attempt of a trial: ten minutes in which `bramble-commit.service` waits for a healthy agent, a shutdown,
/// and two boots, because the good slot starts each attempt.
const TRIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum duration of the upgrade of one node. It includes all attempts, so that the reason for a rollback is reported.
pub(crate) const NODE_UPGRADE_TIMEOUT: Duration =
    INSTALLATION_TIMEOUT.saturating_add(TRIAL_ATTEMPT_TIMEOUT.saturating_mul(MAX_BOOT_TRIES as u32));
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Why the upgrade of a cluster stopped.
#[derive(Debug, thiserror::Error)]
pub enum ClusterUpgradeError {
    #[error(
        "a cluster upgrade is already running on {node}; `kube-config upgrade --status` there shows its progress. To stop it, \
         run `kubectl annotate --overwrite node {node} {UPGRADE_STOP_ANNOTATION}=true`. If {node} is lost or has returned to an \
         older version, run `kubectl annotate node {node} {MANUAL_UPGRADE_ANNOTATION}-`"
    )]
    AlreadyRunning { node: String },
    #[error(
        "an automatic update is running; `kube-config upgrade --window` shows its progress, and `--window off` stops it"
    )]
    AutomaticUpdateRunning,
    #[error(transparent)]
    ReadWindow(#[from] UpdateWindowError),
    #[error("no node was changed")]
    SelectBundles(#[from] BundleSelectionError),
    #[error("cannot find the working directory")]
    WorkingDirectory(#[source] std::io::Error),
    #[error("the upgrade was removed from the Node {node}, or replaced")]
    Replaced { node: String },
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
    #[error(transparent)]
    Stopped(UpgradeStopReason),
    #[error(
        "{node}: not back after {} minutes; if the node does not respond, switch it off and on, and then run \
         `kube-config upgrade --status` on it",
        NODE_UPGRADE_TIMEOUT.as_secs() / 60
    )]
    TimedOut { node: String },
}

/// `id` identifies the request that the node has to complete. A node with nothing to do has no ID.
pub(crate) fn upgrade_state_of(
    node: &Node,
    id: Option<&String>,
    voters: &[String],
    local_node: &str,
) -> plan::NodeUpgradeState {
    let name = node.name_any();
    let request: Option<UpgradeRequest> = parse_annotation(node, UPGRADE_REQUEST_ANNOTATION);
    let status: Option<UpgradeStatus> = parse_annotation(node, UPGRADE_STATUS_ANNOTATION);
    let progress = match id {
        None => Some(UpgradeProgress::Done),
        Some(id) => status
            .filter(|status| {
                status.id == *id
                    || bundle_id_of_attempt(&status.id) == bundle_id_of_attempt(id)
                        && status.progress == UpgradeProgress::Done
            })
            .map(|status| status.progress),
    };
    plan::NodeUpgradeState {
        is_ready: is_node_ready(node) && !has_planned_stop(node),
        is_voter: voters.contains(&name),
        is_local: name == local_node,
        is_requested: request.is_some_and(|request| Some(&request.id) == id),
        progress,
        name,
    }
}

/// Cordons and drains a node, then requests its upgrade.
pub(crate) async fn upgrade_node(
    client: &ApiClient,
    name: &str,
    id: &str,
    from: String,
    allow_older: bool,
    progress: &ProgressReporter,
) -> Result<(), ClusterUpgradeError> {
    let change_error =
        |action| move |source| ClusterUpgradeError::ChangeNode { node: name.to_owned(), action, source };
    let node = ResourceApi::<Node>::all(client.clone()).get(name).await;
    let cordoned_by_user = is_cordoned_by_user(&node.map_err(change_error("reading its Node object"))?);
    progress.report(format!("{name}: draining"));
    if !cordoned_by_user {
        patch_node(client, name, cordon_patch(true)).await.map_err(change_error("cordoning"))?;
    }
    let report_drain = |line| progress.report(format!("{name}: {line}"));
    if let Err(error) = drain_for_reboot(client, name, report_drain).await {
        // The node keeps its old system, so pods may return.
        if !cordoned_by_user {
            patch_node(client, name, cordon_patch(false))
                .await
                .map_err(change_error("uncordoning after a failed drain"))?;
        }
        return Err(error);
    }
    progress.report(format!("{name}: upgrading"));
    let request = UpgradeRequest { id: id.to_owned(), from, uncordon: !cordoned_by_user, allow_older };
    let annotations = BTreeMap::from([(UPGRADE_REQUEST_ANNOTATION, serde_json::to_string(&request)?)]);
    patch_node(client, name, json!({"metadata": {"annotations": annotations}}))
        .await
        .map_err(change_error("requesting the upgrade"))
}

async fn drain_for_reboot(
    client: &ApiClient,
    name: &str,
    report: impl Fn(String) + Send + Sync,
) -> Result<(), ClusterUpgradeError> {
    // The pods of the only node have nowhere to go, and the download may need them, for example as its DNS server.
    if list_nodes(client).await?.len() > 1 {
        let result = drain_node(client, name, DRAIN_TIMEOUT, report).await;
        result.map_err(|source| ClusterUpgradeError::Drain { node: name.to_owned(), source })?;
    }
    // A drain takes minutes. If another voter has failed meanwhile, the reboot would cost the majority.
    match list_nodes(client).await?.iter().find(|node| !is_node_ready(node) || has_planned_stop(node)) {
        Some(node) => {
            Err(ClusterUpgradeError::Stopped(UpgradeStopReason::NodeNotReady { node: node.name_any() }))
        }
        None => Ok(()),
    }
}

/// Marks the version that the owner leaves as rolled back, so that the window does not install that version again.
/// If a director has requested the version, the node's agent reports the fallback instead.
pub async fn record_fall_back(client: &ApiClient, name: &str, version: &str) -> Result<(), ApiError> {
    let node = ResourceApi::<Node>::all(client.clone()).get(name).await?;
    let was_requested =
        parse_annotation::<UpgradeStatus>(&node, UPGRADE_STATUS_ANNOTATION).is_some_and(|status| {
            status.progress == UpgradeProgress::Done && targets::version_in_id(&status.id) == version
        });
    if was_requested || is_node_upgrading(&node) {
        return Ok(());
    }
    let status = UpgradeStatus {
        id: format!("{version}-local"),
        boot: String::new(),
        slot: String::new(),
        progress: UpgradeProgress::Failed(FALL_BACK_REASON.to_owned()),
        rolled_back: true,
    };
    // The agent would repeat an earlier request that has lost its status.
    let annotations = json!({
        UPGRADE_STATUS_ANNOTATION: json!(status).to_string(),
        UPGRADE_REQUEST_ANNOTATION: null,
        FALL_BACK_ANNOTATION: null,
    });
    patch_node(client, name, json!({"metadata": {"annotations": annotations}})).await
}

pub(crate) async fn patch_node(client: &ApiClient, node: &str, patch: Value) -> Result<(), ApiError> {
    let nodes = ResourceApi::<Node>::all(client.clone());
    nodes.patch(node, &Patch::Merge(patch)).await.map(drop)
}

pub async fn list_nodes(client: &ApiClient) -> Result<Vec<Node>, ClusterUpgradeError> {
    let nodes = ResourceApi::<Node>::all(client.clone());
    Ok(nodes.list(&ListParams::default()).await.map_err(ClusterUpgradeError::ListNodes)?.items)
}

/// Returns the ID of a node's request if its agent has not reported a result.
pub(crate) fn unfinished_request_id(node: &Node) -> Option<String> {
    let request: UpgradeRequest = parse_annotation(node, UPGRADE_REQUEST_ANNOTATION)?;
    let is_finished = parse_annotation::<UpgradeStatus>(node, UPGRADE_STATUS_ANNOTATION)
        .is_some_and(|status| status.id == request.id && status.progress != UpgradeProgress::Running);
    (!is_finished).then_some(request.id)
}

/// Whether the node is cordoned, and not by an interrupted upgrade.
pub(crate) fn is_cordoned_by_user(node: &Node) -> bool {
    let is_own_cordon =
        node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(UPGRADE_CORDON_ANNOTATION));
    node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false) && !is_own_cordon
}

/// Returns the ID of the current attempt to install a bundle, or of a new attempt if the current one has
/// failed.
pub(crate) fn current_attempt_id(bundle_id: &str, statuses: &[UpgradeStatus]) -> String {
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
