//! What keeps a node or its cluster from working. `kube-config info`, `check` and `healthy`, `/readyz` and the status
//! pages all show the same faults.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a fault stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum FaultImpact {
    /// The node does not work, or cannot serve the API.
    Api,
    /// The cluster refuses writes while this node leads, or this node's replica is no longer updated.
    Writes,
    /// The node cannot start pods, or they cannot reach each other.
    Pods,
    /// The node has not finished its start.
    Starting,
    /// Nothing has stopped yet.
    Warning,
    /// A newer agent has sent a value that this one does not know.
    #[serde(other)]
    Unknown,
}

/// Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeFault {
    /// The name of the failed check, such as `disk-full`.
    pub name: String,
    pub impact: FaultImpact,
    /// What has failed and why, without a full stop.
    pub message: String,
    /// What the user can do, with commands in backticks.
    pub remedy: String,
}

impl NodeFault {
    pub fn new(
        name: &str,
        impact: FaultImpact,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self { name: name.to_owned(), impact, message: message.into(), remedy: remedy.into() }
    }

    /// Creates a fault for which only the agent's log can help.
    pub fn with_log_remedy(name: &str, impact: FaultImpact, message: impl Into<String>) -> Self {
        Self::new(name, impact, message, "`journalctl -u bramble` has the details")
    }

    pub fn is_warning(&self) -> bool {
        self.impact == FaultImpact::Warning
    }
}

impl fmt::Display for NodeFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.message, self.remedy)
    }
}
