//! What keeps a node or its cluster from working. `kube-config info`, `check` and `healthy`, `/readyz` and the status
//! pages all show the same faults.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{ProblemKind, ProblemSeverity, Remedy};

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
    /// The steps as text, for scripts that read `/api/status` or `kube-config info --json`.
    remedy: String,
    #[serde(default, skip_serializing_if = "Remedy::is_empty")]
    remedy_steps: Remedy,
}

impl NodeFault {
    /// The steps of `remedy` that name no node are meant for the node that has the fault.
    pub fn new(kind: ProblemKind, impact: FaultImpact, message: impl Into<String>, remedy: Remedy) -> Self {
        let name = kind.reason().to_owned();
        debug_assert!(remedy.is_declared_for(&name), "{name} declares no command");
        Self { name, impact, message: message.into(), remedy: remedy.to_string(), remedy_steps: remedy }
    }

    /// Creates a fault for which only the agent's log can help.
    pub fn with_log_remedy(kind: ProblemKind, impact: FaultImpact, message: impl Into<String>) -> Self {
        Self::new(kind, impact, message, Remedy::new().inspect_agent_log())
    }

    /// Creates a fault with the name of a component of the agent, such as `dns`.
    pub fn of_stopped_component(component: &str, message: impl Into<String>) -> Self {
        let fault = Self::with_log_remedy(ProblemKind::AgentFailed, FaultImpact::Pods, message);
        Self { name: component.to_owned(), ..fault }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        Self { remedy: remedy.to_string(), remedy_steps: remedy, ..self }
    }

    pub fn remedy(&self) -> Remedy {
        self.remedy_steps.clone()
    }

    pub fn severity(&self) -> ProblemSeverity {
        match self.impact {
            FaultImpact::Api | FaultImpact::Writes | FaultImpact::Pods => ProblemSeverity::Down,
            FaultImpact::Starting | FaultImpact::Unknown => ProblemSeverity::AtRisk,
            FaultImpact::Warning => {
                ProblemKind::from_reason(&self.name).map(ProblemKind::severity).unwrap_or_default()
            }
        }
    }

    pub fn is(&self, kind: ProblemKind) -> bool {
        self.name == kind.reason()
    }

    pub fn is_warning(&self) -> bool {
        self.impact == FaultImpact::Warning
    }
}

impl fmt::Display for NodeFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.message, self.remedy())
    }
}
