//! Directs `kube-config shutdown` and `kube-config reboot`.
//!
//! The requests go to the kubelets' ports through the API's proxy of nodes, so they need the rights of an administrator.
//! No node is cordoned or drained. Instead, each node sets [`api_client::node::PLANNED_STOP_ANNOTATION`] before its pods
//! stop, and removes the annotation when it is ready again. If the director disappears, the nodes start their pods again.

use std::collections::BTreeSet;
use std::time::Duration;

use agent_socket::ProgressReporter;
use api_client::node::{PLANNED_STOP_TIMEOUT, has_planned_stop, is_node_ready, node_boot_id};
use api_client::pod::{is_pod_active, is_pod_ready};
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sys::format_error_chain;
use tokio::time::{Instant, sleep, timeout};
use volume_rules::{LocalVolume, TransferProgress};

use crate::annotations::is_node_upgrading;
use crate::cluster_upgrade::{ClusterUpgradeError, list_nodes};
use crate::manual::ensure_no_other_upgrade;

/// The route for a [`PowerRequest`] on the kubelet's port. The response says whether the node's pods have stopped.
pub const POWER_PATH: &str = "/power";
/// A node starts its pods again if [`PowerAction::StopPods`] is not repeated within this time.
pub const STOPPED_PODS_LEASE: Duration = Duration::from_secs(60);
/// A request may wait for an election, but has to fail before [`STOPPED_PODS_LEASE`] ends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PowerAction {
    /// Changes nothing, and fails if the node would refuse to stop.
    Check,
    Reboot,
    StopPods,
    /// Follows [`Self::StopPods`].
    PowerOff,
    /// Reverts [`Self::StopPods`].
    StartPods,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PowerRequest {
    pub action: PowerAction,
    /// Keeps a repeated request from rebooting a node twice.
    pub boot_id: String,
}

#[derive(Debug, thiserror::Error)]
pub enum PowerError {
    #[error(transparent)]
    Cluster(#[from] ClusterUpgradeError),
    #[error("cannot read the pods and volumes")]
    Api(#[from] ApiError),
    #[error("the node {0} does not exist: `kubectl get nodes` lists the nodes")]
    UnknownNode(String),
    #[error("{0} is being upgraded, rebooted or switched off: wait until it is back")]
    Busy(String),
    #[error("the cluster would have no majority without {0}: start the other voters first")]
    NoMajority(String),
    #[error("{0} does not answer")]
    NoAnswer(String),
    #[error("{0} does not know this request: upgrade it first")]
    OldAgent(String),
    #[error("{node} refuses: {reason}")]
    Refused { node: String, reason: String },
    #[error("the request to {node} has failed")]
    Request {
        node: String,
        #[source]
        source: ApiError,
    },
    #[error("{0}")]
    CopyFailed(String),
    #[error("{0} has not stopped, or its agent has restarted: see `journalctl -u bramble` there")]
    Cancelled(String),
    #[error("gave up after {minutes} minutes of waiting for {0}: see `kube-config info`", minutes = PLANNED_STOP_TIMEOUT.as_secs() / 60)]
    TimedOut(String),
    #[error("the command was interrupted, and the pods start again")]
    Interrupted,
    /// Has one line for each node or volume.
    #[error("the cluster switches off, with these exceptions:\n{}", .0.join("\n"))]
    Incomplete(Vec<String>),
}

impl PowerError {
    /// Whether the node may have lost its power, in contrast to a refusal.
    fn is_silence(&self) -> bool {
        match self {
            Self::Request { source, .. } => source.status_code().is_none_or(|code| code >= 500),
            error => matches!(error, Self::NoAnswer(_)),
        }
    }
}

pub struct PowerDirector {
    /// Has the rights of an administrator.
    pub client: ApiClient,
    /// The node on which the command runs.
    pub local_node: String,
    pub voters: Vec<String>,
    pub progress: ProgressReporter,
}

impl PowerDirector {
    /// Stops all pods, updates the copies of the volumes, and switches the nodes off. A failed or slow copy
    /// and a silent node do not keep the cluster on, because a UPS may be running out.
    pub async fn shut_down(&self, interruption: impl Future<Output = ()>) -> Result<(), PowerError> {
        let all_nodes = list_nodes(&self.client).await?;
        self.ensure_no_upgrade(&all_nodes).await?;
        let checks = join_all(all_nodes.iter().map(|node| self.send(node, PowerAction::Check))).await;
        let (mut nodes, mut exceptions) = (Vec::new(), Vec::new());
        for (node, check) in all_nodes.iter().zip(checks) {
            match check {
                Ok(_) => nodes.push(node),
                Err(error) if is_node_ready(node) && !error.is_silence() => return Err(error),
                Err(error) => exceptions.push(describe_remaining_node(node, &error)),
            }
        }
        let preparation = tokio::select! {
            biased;
            () = interruption => Err(PowerError::Interrupted),
            result = self.stop_pods_and_copy_volumes(&nodes) => result,
        };
        // The nodes delay their power-off, so that the API lasts until all requests have arrived.
        let action = if preparation.is_ok() { PowerAction::PowerOff } else { PowerAction::StartPods };
        let results = join_all(nodes.iter().map(|node| self.send(node, action))).await;
        exceptions.extend(preparation?);
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(_) => self.progress.report(format!("{}: switching off", node.name_any())),
                Err(error) => exceptions.push(describe_remaining_node(node, &error)),
            }
        }
        if exceptions.is_empty() { Ok(()) } else { Err(PowerError::Incomplete(exceptions)) }
    }

    /// Returns a line for each copy that has failed.
    async fn stop_pods_and_copy_volumes(&self, nodes: &[&Node]) -> Result<Vec<String>, PowerError> {
        // A node that stays silent fails the last request too, and is reported then.
        let stop_pods_of = async |node: &&Node| match self.send(node, PowerAction::StopPods).await {
            Err(error) if error.is_silence() => Ok(true),
            result => result,
        };
        let stop_pods = || try_join_all(nodes.iter().map(&stop_pods_of));
        self.progress.report("Stopping all pods");
        while stop_pods().await?.contains(&false) {
            sleep(POLL_INTERVAL).await;
        }
        // The copies would lack the writes of pods that have started again.
        let renew_leases = async || match stop_pods().await?.iter().position(|has_stopped| !has_stopped) {
            Some(index) => Err(PowerError::Cancelled(nodes[index].name_any())),
            None => Ok(()),
        };
        let mut copies = std::pin::pin!(self.copy_volumes());
        loop {
            let result = timeout(STOPPED_PODS_LEASE / 6, &mut copies).await;
            renew_leases().await?;
            if let Ok(failures) = result {
                return failures;
            }
        }
    }

    async fn copy_volumes(&self) -> Result<Vec<String>, PowerError> {
        let objects = ResourceApi::<PersistentVolume>::all(self.client.clone());
        let objects = objects.list(&ListParams::default()).await?.items;
        let volumes = objects.iter().filter_map(LocalVolume::parse);
        let copies = volumes.filter(|volume| volume.copy_interval.is_some()).map(async |volume| {
            let (claim, copy_node) = (&volume.claim, volume.copy_node.as_ref()?);
            self.progress.report(format!("Copying {claim} to {copy_node}"));
            let result = timeout(PLANNED_STOP_TIMEOUT, self.copy_volume(&volume)).await;
            let error = result.unwrap_or_else(|_| Err(PowerError::TimedOut("the copy".to_owned()))).err()?;
            Some(format!("{claim} has no fresh copy: {}", format_error_chain(&error)))
        });
        Ok(join_all(copies).await.into_iter().flatten().collect())
    }

    /// The volume's own node answers the request for a verification with a new copy.
    async fn copy_volume(&self, volume: &LocalVolume) -> Result<(), PowerError> {
        let (path, id) = (format!("/volumes/{}/verify", volume.name), rand::random::<u64>().to_string());
        loop {
            match self.post(&volume.placement.node, &path, &id).await? {
                TransferProgress::Running => {}
                TransferProgress::Done | TransferProgress::Finished(_) => return Ok(()),
                TransferProgress::Failed(reason) => return Err(PowerError::CopyFailed(reason)),
            }
        }
    }

    /// Reboots all nodes in turn. The local node is the last, because its reboot ends the command.
    pub async fn reboot_all(&self) -> Result<(), PowerError> {
        let mut nodes = list_nodes(&self.client).await?;
        try_join_all(nodes.iter().map(|node| self.send(node, PowerAction::Check))).await?;
        nodes.sort_by_key(|node| node.name_any() == self.local_node);
        for node in nodes {
            self.reboot(&node.name_any()).await?;
        }
        Ok(())
    }

    /// Returns when the node and its pods are ready again, or just before the local node reboots.
    pub async fn reboot(&self, name: &str) -> Result<(), PowerError> {
        let nodes = list_nodes(&self.client).await?;
        let node = select_node_for_reboot(&nodes, &self.voters, name)?;
        self.ensure_no_upgrade(&nodes).await?;
        let pods = self.list_pods(name).await?;
        let ready_pods = pods.iter().filter(|pod| is_pod_ready(pod)).filter_map(ResourceExt::uid).collect();
        self.send(node, PowerAction::Reboot).await?;
        self.progress.report(format!("{name}: rebooting"));
        if name == self.local_node {
            return Ok(());
        }
        let (deadline, mut awaited) = (Instant::now() + PLANNED_STOP_TIMEOUT, name.to_owned());
        while Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            match self.find_awaited_object(node, &ready_pods).await {
                Ok(None) => {
                    self.progress.report(format!("{name}: ready"));
                    return Ok(());
                }
                Ok(Some(object)) if object != awaited => {
                    self.progress.report(format!("{name}: waiting for {object}"));
                    awaited = object;
                }
                // The API is away while the only voter reboots.
                Ok(Some(_)) | Err(PowerError::Api(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(PowerError::TimedOut(awaited))
    }

    /// Names the rebooting node or one of its pods, until all are ready. The next node may have the other replica.
    async fn find_awaited_object(
        &self,
        old_node: &Node,
        ready_pods: &BTreeSet<String>,
    ) -> Result<Option<String>, PowerError> {
        let name = old_node.name_any();
        let node = ResourceApi::<Node>::all(self.client.clone()).get(&name).await?;
        if has_planned_stop(&node) || !is_node_ready(&node) {
            return Ok(Some(name));
        }
        if node_boot_id(&node) == node_boot_id(old_node) {
            return Err(PowerError::Cancelled(name));
        }
        let is_awaited = |pod: &Pod| {
            pod.uid().is_some_and(|uid| ready_pods.contains(&uid)) && is_pod_active(pod) && !is_pod_ready(pod)
        };
        let pod = self.list_pods(&name).await?.into_iter().find(is_awaited);
        Ok(pod.map(|pod| format!("the pod {}/{}", pod.namespace().unwrap_or_default(), pod.name_any())))
    }

    async fn list_pods(&self, node: &str) -> Result<Vec<Pod>, ApiError> {
        let selection = ListParams::default().fields(&format!("spec.nodeName={node}"));
        Ok(ResourceApi::<Pod>::all(self.client.clone()).list(&selection).await?.items)
    }

    async fn ensure_no_upgrade(&self, nodes: &[Node]) -> Result<(), PowerError> {
        ensure_no_other_upgrade(&self.client, nodes, None, Timestamp::now()).await?;
        let upgrading_node = nodes.iter().find(|node| is_node_upgrading(node));
        upgrading_node.map_or(Ok(()), |node| Err(PowerError::Busy(node.name_any())))
    }

    async fn send(&self, node: &Node, action: PowerAction) -> Result<bool, PowerError> {
        let request = PowerRequest { action, boot_id: node_boot_id(node).to_owned() };
        self.post(&node.name_any(), POWER_PATH, &request).await
    }

    async fn post<T: DeserializeOwned>(
        &self,
        node: &str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, PowerError> {
        let send = async {
            let request = http::Request::post(format!("/api/v1/nodes/{node}/proxy{path}"))
                .header(http::header::CONTENT_TYPE, "application/json")
                .body(serde_json::json!(body).to_string().into_bytes());
            self.client.request(request.map_err(|error| ApiError::Service(error.into()))?).await
        };
        let node = node.to_owned();
        match timeout(REQUEST_TIMEOUT, send).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(source)) if source.status_code() == Some(404) => Err(PowerError::OldAgent(node)),
            Ok(Err(ApiError::Status(status))) if status.code == 409 => {
                Err(PowerError::Refused { node, reason: status.message })
            }
            Ok(Err(source)) => Err(PowerError::Request { node, source }),
            Err(_) => Err(PowerError::NoAnswer(node)),
        }
    }
}

fn describe_remaining_node(node: &Node, error: &PowerError) -> String {
    format!("{}. If {} is on, type `poweroff` there", format_error_chain(error), node.name_any())
}

fn select_node_for_reboot<'a>(
    nodes: &'a [Node],
    voters: &[String],
    name: &str,
) -> Result<&'a Node, PowerError> {
    let node = nodes.iter().find(|node| node.name_any() == name);
    let node = node.ok_or_else(|| PowerError::UnknownNode(name.to_owned()))?;
    if let Some(other) = nodes.iter().find(|node| has_planned_stop(node)) {
        return Err(PowerError::Busy(other.name_any()));
    }
    let others = nodes.iter().filter(|other| other.name_any() != name && is_node_ready(other));
    let remaining_voters = others.filter(|other| voters.contains(&other.name_any())).count();
    // A cluster with one or two nodes has only one voter. Its API is unavailable while that node reboots.
    if voters.len() > 1 && voters.contains(&node.name_any()) && remaining_voters * 2 <= voters.len() {
        return Err(PowerError::NoMajority(name.to_owned()));
    }
    Ok(node)
}

#[cfg(test)]
mod tests;
