//! The messages on the agent's socket.

use std::net::IpAddr;
use std::path::PathBuf;

use machine_monitor::NodeFault;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// The body of `POST /enable-master`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EnableMasterRequest {
    /// This node's own address, if it has several.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Continue the cluster of this node with its newest copy of the state.
    #[serde(default)]
    pub from_copy: bool,
    /// The ranges of pod addresses, instead of `cluster_cidr` in the agent's configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_cidr: Option<String>,
    /// The ranges of service addresses, instead of `service_cidr` in the agent's configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_cidr: Option<String>,
    /// The floating address of the new cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_address: Option<IpAddr>,
}

/// The body of `POST /disable-node`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DisableNodeRequest {
    /// Delete the node's state even if the cluster refuses or does not answer.
    #[serde(default)]
    pub force: bool,
    /// Stop the pods without waiting until they run elsewhere.
    #[serde(default)]
    pub skip_drain: bool,
    /// Maximum duration of the drain, in seconds.
    #[serde(default)]
    pub drain_timeout: Option<u64>,
}

/// The body of `POST /enable-worker`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EnableWorkerRequest {
    /// The address of any node of the cluster.
    pub master: IpAddr,
    /// A join token. Without one, the agent uses its `cluster_secret`.
    pub token: Option<String>,
    /// Never store the cluster's state on this node.
    pub no_vote: bool,
    /// This node's own address, if it has several.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

/// The body of `POST /kubeconfig`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KubeconfigRequest {
    /// Return a kubeconfig for other computers instead of writing the node's own.
    #[serde(default)]
    pub print: bool,
}

/// The body of `POST /load`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoadImagesRequest {
    /// An image archive on this node.
    pub path: PathBuf,
}

/// One line of the agent's response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentResponseLine {
    /// A message to the user about the progress of the request.
    Progress(String),
    /// The last line of a failed request: what is wrong, and what to do.
    Error(String),
    /// The last line of a successful request, with its result.
    Done(serde_json::Value),
}

/// The result of `GET /info`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentInfo {
    /// The agent's version.
    pub version: String,
    /// The version of the Kubernetes API.
    pub kubernetes: String,
    /// `master`, `worker`, or `none` without a cluster.
    pub role: String,
    /// The node's name.
    pub node: String,
    /// The addresses at which other nodes reach this node. Without a cluster, the address that the node would use.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The name of the Raft leader, if it is known.
    pub leader: Option<String>,
    /// The names of the Raft voters.
    pub voters: Vec<String>,
    /// The first of `faults` that is not a warning.
    pub problem: Option<String>,
    /// Why the node or its cluster does not work, or soon will not. Older agents do not send it.
    #[serde(default)]
    pub faults: Option<Vec<NodeFault>>,
    /// Seconds since this node's newest copy of the cluster's state was up to date.
    #[serde(default)]
    pub state_copy_age: Option<u64>,
    /// What happened when the node's damaged copy of the cluster's state was recovered.
    #[serde(default)]
    pub recovery: Option<String>,
    /// The state of the cluster's keys and CA.
    #[serde(default)]
    pub keys: Vec<String>,
    /// Why NetworkPolicies do not apply to all pods of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policy_problem: Option<String>,
    /// How pods connect to services.
    #[serde(default)]
    pub services: Option<String>,
    /// The state of Raft as this node knows it, as in `/api/status` of the status page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft: Option<serde_json::Value>,
}

/// Sends the progress of a command to the user who runs it.
#[derive(Clone, Debug)]
pub struct ProgressReporter(mpsc::UnboundedSender<AgentResponseLine>);

impl ProgressReporter {
    /// Sends the progress to `lines`. The receiver of that channel has to pass it on to the user.
    #[must_use]
    pub fn new(lines: mpsc::UnboundedSender<AgentResponseLine>) -> Self {
        Self(lines)
    }

    pub fn report(&self, text: impl Into<String>) {
        // The command continues if the user has disconnected.
        let _ = self.0.send(AgentResponseLine::Progress(text.into()));
    }

    /// Resolves when the user has disconnected, for example with Ctrl+C.
    pub async fn client_disconnected(&self) {
        self.0.closed().await;
    }
}
