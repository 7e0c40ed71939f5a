//! The messages about a node, its role and its credentials.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use problem_kinds::NodeFault;
use serde::{Deserialize, Serialize};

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

/// Writes the node's own kubeconfig.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KubeconfigRequest {}

/// The response is a kubeconfig for another computer. Its user has no rights without a binding.
///
/// This request has its own route, because an older agent would ignore the user and return an administrator's kubeconfig.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UserKubeconfigRequest {
    pub user: String,
    /// The namespace that kubectl uses by default.
    pub namespace: Option<String>,
}

/// The response is a link that starts one session of this node's status pages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SignInRequest;

/// The response is a kubeconfig with which a command on this node uses the API. It is not written to the disk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct AdministratorAccessRequest;

/// The body of `POST /load`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoadImagesRequest {
    /// An image archive on this node.
    pub path: PathBuf,
}

/// Stops the pods and the agent, if the agent uses this data directory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReleaseDataRequest(pub PathBuf);

/// The response is a new token for `enable-worker`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct JoinTokenRequest;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct InfoQuery;

/// The problems are not in [`AgentInfo`], because `healthy` must neither wait for them nor depend on applications.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ProblemQuery;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PodPathQuery;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ServiceQuery;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AgentRole {
    Master,
    Worker,
    /// The node is in no cluster.
    None,
}

impl AgentRole {
    pub fn is_in_cluster(self) -> bool {
        self != Self::None
    }
}

impl fmt::Display for AgentRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

/// The result of `GET /info`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentInfo {
    /// The agent's version.
    pub version: String,
    /// The version of the Kubernetes API.
    pub kubernetes: String,
    pub role: AgentRole,
    /// The node's name.
    pub node: String,
    /// The addresses at which other nodes reach this node. Without a cluster, the address that the node would use.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// The name of the node that has the duties of the master, if it is known.
    #[serde(default)]
    pub master: Option<String>,
    /// The name of the Raft leader, if it is known.
    pub leader: Option<String>,
    /// The names of the Raft voters.
    pub voters: Vec<String>,
    /// Whether the cluster would end if this node left.
    #[serde(default)]
    pub is_last_node: bool,
    /// The first of `faults` that is not a warning.
    pub problem: Option<String>,
    /// Why the node or its cluster does not work, or soon will not.
    #[serde(default)]
    pub faults: Vec<NodeFault>,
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
