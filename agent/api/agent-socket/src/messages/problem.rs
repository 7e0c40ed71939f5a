//! The one list of the cluster's problems, as commands and notifications get it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use problem_kinds::{ProblemSeverity, Remedy, RemedyCommand, UpdateImpact};
use serde::{Deserialize, Serialize};

/// The problems of the cluster as one node sees them. The most severe problems come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProblemList {
    pub problems: Vec<ListedProblem>,
    /// False while the node lacks current data from the API. A problem that is missing then may still exist.
    pub is_complete: bool,
    /// The nodes that have sent no report. The problems that only these nodes can see are missing.
    pub silent_nodes: Vec<String>,
    /// The last 30 days, newest first.
    pub history: Vec<HistoryEntry>,
    /// When a test restore of the nightly backups last succeeded, in seconds since 1970.
    pub restore_proved_at: Option<i64>,
    /// The open problems that the rules do not find, although nothing shows their end. Only the leader's ledger reads them.
    #[serde(skip)]
    pub unproven_ids: BTreeSet<String>,
    /// The open problems whose object or data was deleted or stopped instead of repaired.
    #[serde(skip)]
    pub given_up_ids: BTreeSet<String>,
    /// How long nodes and workloads have been down. The rules find an outage later than it begins.
    #[serde(skip)]
    pub down_times: BTreeMap<ProblemObject, Duration>,
    /// Only the list for commands has the nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeOverview>,
}

/// A row in the table of `kube-config info`. The load is that of the last minute, and is unknown for a silent node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeOverview {
    pub name: String,
    pub status: String,
    pub is_ready: bool,
    pub addresses: Vec<String>,
    pub pods: usize,
    pub cpu_percent: Option<u8>,
    pub memory_percent: Option<u8>,
    pub disk_percent: Option<u8>,
}

/// One cause, with the objects that it affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListedProblem {
    /// Is the same on every node for as long as the cause lasts, also when pods are replaced or the text changes.
    pub id: String,
    pub key: ProblemKey,
    pub severity: ProblemSeverity,
    /// One short line that names the application or the node.
    pub headline: String,
    pub update_impact: UpdateImpact,
    /// The first affected objects, as `NAMESPACE/NAME` or `NAME`. It is empty for some problems of the whole cluster.
    pub objects: Vec<String>,
    /// The affected objects with their kinds, also those that `objects` leaves out.
    pub affected_objects: Vec<ProblemObject>,
    /// Claims that work, but whose data the problem puts at risk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub endangered_claims: Vec<ProblemObject>,
    pub explanation: String,
    /// What the user can do, with commands in backticks.
    pub next_step: String,
    /// The steps from which `next_step` was rendered.
    pub remedy: Remedy,
    /// The nodes whose reports contain the problem. It is empty if the problem follows from the objects of the API.
    pub reporting_nodes: Vec<String>,
    /// True if the owner has muted the problem at this or a worse severity, so that it is not sent.
    pub is_muted: bool,
    /// True if the problem is not observed now, but nothing shows yet that it has ended.
    pub is_unconfirmed: bool,
    /// True if the failed object is gone, so that the entry expires without a repair.
    pub is_expiring: bool,
    /// When the problem began, in seconds since 1970. It is known after the problem has lasted for two minutes.
    pub since: Option<i64>,
    /// The ids of other objects with the same advice, which have no entries of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub merged_ids: Vec<String>,
    /// True if no request has shown the fault of a site for some minutes.
    #[serde(skip)]
    pub is_stale: bool,
}

impl ListedProblem {
    /// Leaves out the first sentence of the explanation if the headline already has that sentence.
    pub fn explanation_below_headline(&self) -> &str {
        let text = self.explanation.as_str();
        let (first, rest) = text.split_once(". ").unwrap_or((text.trim_end_matches('.'), ""));
        if self.headline.ends_with(first) { rest } else { text }
    }

    /// Returns the command that mutes the problem, or that unmutes a muted problem.
    pub fn mute_command(&self) -> RemedyCommand {
        let words = if self.is_muted { "kube-config unmute" } else { "kube-config mute" };
        RemedyCommand::new(words).arg(&self.id)
    }
}

/// Identifies an object of the API. `kind` is spelt as in the API, such as `Deployment`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemObject {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

/// An incident in the history of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HistoryEntry {
    pub kind: HistoryEntryKind,
    /// When the incident began, in seconds since 1970.
    pub time: i64,
    /// How long an outage lasted. It is `None` for other kinds, and if a wrong clock hides the duration.
    pub duration_seconds: Option<u64>,
    /// One line with only names and the agent's own words.
    pub summary: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum HistoryEntryKind {
    Outage,
    PowerCut,
    Recovery,
    Update,
    Erasure,
    /// An agent of a later version has recorded the entry.
    #[default]
    #[serde(other)]
    Other,
}

impl std::fmt::Display for HistoryEntryKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Outage => "outage",
            Self::PowerCut => "power cut",
            Self::Recovery => "recovery",
            Self::Update => "update",
            Self::Erasure => "erasure",
            Self::Other => "other",
        })
    }
}

/// The body of `POST /problems/mute`. The result has all entries of `mutedProblems`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MuteRequest {
    List,
    Mute(String),
    Unmute(String),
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
    pub fn to_object(&self) -> ProblemObject {
        ProblemObject { kind: self.kind.clone(), namespace: self.namespace.clone(), name: self.name.clone() }
    }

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
