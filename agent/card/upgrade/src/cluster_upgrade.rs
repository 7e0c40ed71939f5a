//! Upgrades all nodes of a cluster, one after the other.
//!
//! [`targets`] selects the bundle for each node, and [`plan`] decides which node is next. This module cordons
//! and drains it like `kubectl drain`, requests its upgrade with an annotation, and waits. The node uncordons
//! itself afterwards. If the bundle is a file of the local node, [`bundle_server`] serves it meanwhile.
//!
//! All state is in the annotations of the nodes. If the command is interrupted, it can be repeated and
//! continues where it was. After a failure, the repeated command begins a new attempt, with a higher number
//! at the end of the attempt's ID: upgraded nodes are skipped, and failed ones try again.
//!
//! The local node is last, and the upgrade returns its [`outcome`] before that node reboots. [`record`] keeps the outcome
//! for the user.

mod bundle_server;
mod outcome;
pub(crate) mod plan;
mod record;
pub(crate) mod targets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api_client::node::{is_node_ready, ready_node_addresses};
use api_client::{ApiClient, ApiError, ResourceApi};
use boot_slots::MAX_BOOT_TRIES;
use k8s_openapi::api::core::v1::Node;
use kube_core::ResourceExt;
use kube_core::params::{ListParams, Patch};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use update_bundle::TrustedKeys;

use self::bundle_server::BundleServer;
pub use self::outcome::{ClusterUpgradeOutcome, PendingUpgrade};
use self::plan::UpgradeStep;
pub use self::plan::UpgradeStopReason;
pub use self::record::{ClusterUpgradeRecord, ClusterUpgradeRecorder};
pub use self::targets::{BundleSelectionError, ClusterUpdateSource, bundle_id, card_version};
use self::targets::{NodeTarget, select_targets};
use crate::annotations::{
    UPGRADE_CORDON_ANNOTATION, UPGRADE_REQUEST_ANNOTATION, UPGRADE_STATUS_ANNOTATION, UpgradeProgress,
    UpgradeRequest, UpgradeStatus, cordon_patch, parse_annotation,
};
use crate::drain::{DrainError, drain_node};
use crate::source::is_web_address;
use crate::window::record::{UpdateWindowError, UpdateWindowRecord};

/// The pause between two checks of the nodes. Their reboots take minutes.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Time for a node to download and write its update, and to boot the previous system after a failed trial.
const INSTALLATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for one attempt of a trial: ten minutes in which `bramble-commit.service` waits for a healthy agent, a shutdown,
/// and two boots, because the good slot starts each attempt.
const TRIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum duration of the upgrade of one node. It includes all attempts, so that the reason for a rollback is reported.
pub(crate) const NODE_UPGRADE_TIMEOUT: Duration =
    INSTALLATION_TIMEOUT.saturating_add(TRIAL_ATTEMPT_TIMEOUT.saturating_mul(MAX_BOOT_TRIES as u32));
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// An upgrade of all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterUpgrade {
    /// The node on which this command runs. It is upgraded last.
    pub local_node: String,
    /// The names of the Raft voters.
    pub voters: Vec<String>,
    pub source: ClusterUpdateSource,
    /// The keys of the local node. They verify local files and the bundles of an index.
    pub keys: TrustedKeys,
    /// Accept a bundle that is older than the running systems.
    pub allow_older: bool,
}

/// Why the upgrade of a cluster stopped.
#[derive(Debug, thiserror::Error)]
pub enum ClusterUpgradeError {
    #[error(
        "a cluster upgrade is already running on this node; `kube-config upgrade --status` shows its progress"
    )]
    AlreadyRunning,
    #[error(
        "an automatic update is running; `kube-config upgrade --window` shows its progress, and `--window off` stops it"
    )]
    AutomaticUpdateRunning,
    #[error(transparent)]
    ReadWindow(#[from] UpdateWindowError),
    #[error("cannot lock {}", path.display())]
    Lock {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("no node was changed")]
    SelectBundles(#[from] BundleSelectionError),
    #[error("cannot offer {location} to {node}")]
    ServeBundle {
        node: String,
        location: String,
        #[source]
        source: io::Error,
    },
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
    Stopped(UpgradeStopReason),
    #[error(
        "{node}: not back after {} minutes; if the node does not respond, switch it off and on, and then run \
         `kube-config upgrade --status` on it",
        NODE_UPGRADE_TIMEOUT.as_secs() / 60
    )]
    TimedOut { node: String },
}

impl ClusterUpgrade {
    /// Upgrades every node. Calls `report` with messages about the progress. If the local node needs the update, this
    /// returns as soon as its upgrade is requested, see [`ClusterUpgradeOutcome::pending`].
    ///
    /// # Errors
    /// If a node cannot be upgraded. The nodes after it keep their systems.
    pub async fn run(
        self,
        client: ApiClient,
        report: &(dyn Fn(String) + Sync),
    ) -> Result<ClusterUpgradeOutcome, ClusterUpgradeError> {
        let nodes = list_nodes(&client).await?;
        let targets = select_targets(&nodes, &self.source, &self.keys, self.allow_older, report).await?;
        let statuses: Vec<UpgradeStatus> =
            nodes.iter().filter_map(|node| parse_annotation(node, UPGRADE_STATUS_ANNOTATION)).collect();
        let request_id = |node: &Node| match targets.get(&node.name_any())? {
            NodeTarget::Install { bundle_id, .. } => Some(current_attempt_id(bundle_id, &statuses)),
            // A system on trial already reports the new version, but may still fail.
            NodeTarget::UpToDate => unfinished_request_id(node),
            NodeTarget::NoCard => None,
        };
        let request_ids =
            nodes.iter().filter_map(|node| Some((node.name_any(), request_id(node)?))).collect();
        UpgradeAttempt { client, targets, request_ids, upgrade: self, report }.run().await
    }
}

/// One attempt of a [`ClusterUpgrade`].
struct UpgradeAttempt<'a> {
    client: ApiClient,
    targets: BTreeMap<String, NodeTarget>,
    /// The ID of the request that each node has to complete. Nodes with nothing to do have none.
    request_ids: BTreeMap<String, String>,
    upgrade: ClusterUpgrade,
    report: &'a (dyn Fn(String) + Sync),
}

impl UpgradeAttempt<'_> {
    async fn run(&self) -> Result<ClusterUpgradeOutcome, ClusterUpgradeError> {
        let ClusterUpgrade { voters, local_node, allow_older, .. } = &self.upgrade;
        let mut in_progress: Option<(String, Instant)> = None;
        // Serves the bundle of the node in progress.
        let mut server = None;
        loop {
            let nodes = match list_nodes(&self.client).await {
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
            let plan: Vec<plan::NodeUpgradeState> = nodes
                .iter()
                .map(|node| {
                    upgrade_state_of(node, self.request_ids.get(&node.name_any()), voters, local_node)
                })
                .collect();
            match plan::next_step(&plan) {
                UpgradeStep::Done => return Ok(ClusterUpgradeOutcome::new(&nodes, &self.targets, None)),
                UpgradeStep::Stop(reason) => return Err(ClusterUpgradeError::Stopped(reason)),
                UpgradeStep::Upgrade(name) => {
                    drop(server.take());
                    ensure_no_automatic_update(&self.client).await?;
                    let (Some(NodeTarget::Install { location, .. }), Some(id)) =
                        (self.targets.get(&name), self.request_ids.get(&name))
                    else {
                        return Err(ClusterUpgradeError::Stopped(UpgradeStopReason::RequestRemoved {
                            node: name,
                        }));
                    };
                    let from =
                        self.offer_bundle(location, &name, &nodes, &mut server).await.map_err(|source| {
                            ClusterUpgradeError::ServeBundle {
                                node: name.clone(),
                                location: location.clone(),
                                source,
                            }
                        })?;
                    upgrade_node(&self.client, &name, id, from, *allow_older, self.report).await?;
                    if name == self.upgrade.local_node {
                        let pending = PendingUpgrade { node: name, request_id: id.clone() };
                        return Ok(ClusterUpgradeOutcome::new(&nodes, &self.targets, Some(pending)));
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

    /// Returns where the node `name` finds a bundle. Starts a server if it is a file of another node.
    async fn offer_bundle(
        &self,
        location: &str,
        name: &str,
        nodes: &[Node],
        server: &mut Option<BundleServer>,
    ) -> io::Result<String> {
        if is_web_address(location) {
            return Ok(location.to_owned());
        }
        if name == self.upgrade.local_node {
            // The path has to be absolute, because the agent has another working directory than this process.
            return Ok(std::path::absolute(location)?.display().to_string());
        }
        let local_node = nodes.iter().find(|node| node.name_any() == self.upgrade.local_node);
        let address = local_node.and_then(|node| ready_node_addresses(node).next()?.parse().ok());
        let address = address.ok_or_else(|| io::Error::other("this node reports no address"))?;
        Ok(server.insert(BundleServer::start(Path::new(location), address).await?).url().to_owned())
    }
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
        is_ready: is_node_ready(node),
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
    report: &(dyn Fn(String) + Sync),
) -> Result<(), ClusterUpgradeError> {
    let change_error =
        |action| move |source| ClusterUpgradeError::ChangeNode { node: name.to_owned(), action, source };
    let node = ResourceApi::<Node>::all(client.clone()).get(name).await;
    let cordoned_by_user = is_cordoned_by_user(&node.map_err(change_error("reading its Node object"))?);
    report(format!("{name}: draining"));
    if !cordoned_by_user {
        patch_node(client, name, cordon_patch(true)).await.map_err(change_error("cordoning"))?;
    }
    let report_drain = |line| report(format!("{name}: {line}"));
    if let Err(error) = drain_for_reboot(client, name, report_drain).await {
        // The node keeps its old system, so pods may return.
        if !cordoned_by_user {
            patch_node(client, name, cordon_patch(false))
                .await
                .map_err(change_error("uncordoning after a failed drain"))?;
        }
        return Err(error);
    }
    report(format!("{name}: upgrading"));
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
    match list_nodes(client).await?.iter().find(|node| !is_node_ready(node)) {
        Some(node) => {
            Err(ClusterUpgradeError::Stopped(UpgradeStopReason::NodeNotReady { node: node.name_any() }))
        }
        None => Ok(()),
    }
}

pub(crate) async fn patch_node(client: &ApiClient, node: &str, patch: Value) -> Result<(), ApiError> {
    let nodes = ResourceApi::<Node>::all(client.clone());
    nodes.patch(node, &Patch::Merge(patch)).await.map(drop)
}

/// The leader and this command could otherwise reboot two voters at the same time.
async fn ensure_no_automatic_update(client: &ApiClient) -> Result<(), ClusterUpgradeError> {
    match UpdateWindowRecord::read(client).await? {
        record if record.is_updating(jiff::Timestamp::now()) => {
            Err(ClusterUpgradeError::AutomaticUpdateRunning)
        }
        _ => Ok(()),
    }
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
fn is_cordoned_by_user(node: &Node) -> bool {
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
