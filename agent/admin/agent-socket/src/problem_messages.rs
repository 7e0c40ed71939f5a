//! The one list of the cluster's problems, as commands and notifications get it from the status pages.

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
    /// The first affected objects, as `NAMESPACE/NAME` or `NAME`. It is empty for some problems of the whole cluster.
    pub objects: Vec<String>,
    pub explanation: String,
    /// What the user can do, with commands in backticks.
    pub next_step: String,
    /// The nodes whose reports contain the problem. It is empty if the problem follows from the objects of the API.
    pub reporting_nodes: Vec<String>,
}

impl ListedProblem {
    /// Begins the id of a fault that a part of an agent has reported. With the prefix, a node cannot use the id of a problem
    /// that follows from the API.
    pub const REPORTED_ID_PREFIX: &str = "reported/";

    /// The kind of the object that causes the problem, or `Cluster`.
    pub fn kind(&self) -> &str {
        self.id.trim_start_matches(Self::REPORTED_ID_PREFIX).split('/').next().unwrap_or_default()
    }

    /// Distinguishes the problems of one object, such as `CertificateExpired`.
    pub fn reason(&self) -> &str {
        self.id.rsplit('/').next().unwrap_or_default()
    }

    pub fn is_reported(&self) -> bool {
        self.id.starts_with(Self::REPORTED_ID_PREFIX)
    }
}
