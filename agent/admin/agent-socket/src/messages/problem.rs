//! The one list of the cluster's problems, as commands and notifications get it from the status pages.

use machine_monitor::UpdateImpact;
use serde::{Deserialize, Serialize};

/// The problems of the cluster as one node sees them. Those that can cause others come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProblemList {
    pub problems: Vec<ListedProblem>,
    /// False while the node lacks current data from the API. A problem that is missing then may still exist.
    pub is_complete: bool,
    /// The nodes that have sent no report. The problems that only these nodes can see are missing.
    pub silent_nodes: Vec<String>,
}

/// One cause, with the objects that it affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListedProblem {
    /// Is the same on every node for as long as the cause lasts, also when pods are replaced or the text changes.
    pub id: String,
    pub key: ProblemKey,
    pub update_impact: UpdateImpact,
    /// The first affected objects, as `NAMESPACE/NAME` or `NAME`. It is empty for some problems of the whole cluster.
    pub objects: Vec<String>,
    pub explanation: String,
    /// What the user can do, with commands in backticks.
    pub next_step: String,
    /// The nodes whose reports contain the problem. It is empty if the problem follows from the objects of the API.
    pub reporting_nodes: Vec<String>,
}

/// The object that causes a problem, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProblemKey {
    /// The kind of the object. It is empty for a problem of the whole cluster.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Distinguishes the problems of one object, such as `CertificateExpired`.
    pub reason: String,
    /// True for an `ObjectFault` in the report of a node. Such faults have ids of their own, so that a node cannot replace the
    /// text of a problem that the status page has found in the API.
    pub is_reported: bool,
}

impl ProblemKey {
    /// Notifications store the id, so a change of its format sends each problem again.
    pub fn to_id(&self) -> String {
        let Self { kind, namespace, name, reason, is_reported } = self;
        let prefix = if *is_reported { "reported/" } else { "" };
        match (kind.as_str(), namespace.as_str()) {
            ("", _) => format!("{prefix}Cluster/{reason}"),
            (_, "") => format!("{prefix}{kind}/{name}/{reason}"),
            _ => format!("{prefix}{kind}/{namespace}/{name}/{reason}"),
        }
    }
}
