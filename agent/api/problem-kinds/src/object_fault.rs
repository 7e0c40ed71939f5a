//! Faults of Kubernetes objects that only a part of the agent can see, such as a site whose certificate has expired. Events
//! expire, so the part reports such a fault for as long as it lasts. The node itself stays healthy.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::{ProblemKind, ProblemSeverity, Remedy, RemedyCommand};

/// Nodes with other versions of the agent read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObjectFault {
    /// The kind of the object, such as `Ingress`. It is empty for a fault of the whole cluster.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Identifies the fault together with the object, such as `CertificateExpired`.
    pub reason: String,
    /// What has failed, in whole sentences. Users see it without signing in, so it has only names and the agent's own words.
    pub explanation: String,
    /// The steps as text, for scripts that read `/api/status`.
    next_step: String,
    #[serde(skip_serializing_if = "Remedy::is_empty")]
    remedy_steps: Remedy,
    severity: ProblemSeverity,
    /// Text from objects, containers or other programs. It can contain secrets, so users have to sign in to see it.
    pub detail: String,
    pub update_impact: UpdateImpact,
    /// True if the reporter can withdraw the fault without evidence of a repair, so that its end is not announced.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_expiring: bool,
    /// For the fault of a site. Its visitors can move to another node, which then sees the repair.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failed_pages: Vec<PageSighting>,
}

/// When the ingress of a node has last seen a page fail, or work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PageSighting {
    /// A hash, because paths can be secret.
    pub page: u32,
    pub age_seconds: u32,
}

impl PageSighting {
    /// An older failure opens no problem, and an older success is not reported.
    pub const RECENT_SECONDS: u32 = 300;
}

/// Whether a problem keeps the nodes from rebooting for an update.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdateImpact {
    /// A reboot could lose a node, the majority or data.
    Blocks,
    /// A backup is missing. The update makes a backup first, so the problem counts only after that attempt.
    BlocksAfterBackup,
    /// The problem counts only if it appears during the update. A broken application must not keep security fixes away.
    #[default]
    BlocksIfNew,
    Harmless,
    /// A newer agent has reported the fault.
    #[serde(other)]
    Unknown,
}

impl ObjectFault {
    /// Creates a fault without texts. `kind` is the kind of the object.
    pub fn new(problem: ProblemKind, kind: &str, namespace: &str, name: &str) -> Self {
        let [kind, namespace, name, reason] = [kind, namespace, name, problem.reason()].map(str::to_owned);
        Self { kind, namespace, name, reason, severity: problem.severity(), ..Self::default() }
    }

    /// Describes a file of manifests, or the file of a static pod, that a node cannot apply.
    pub fn of_manifest_file(node: &str, path: &Path, error: &str) -> Self {
        let (name, path) = (path.file_name().unwrap_or_default().to_string_lossy(), path.display());
        let remedy = Remedy::new()
            .inspect(
                "See the error in the node's events",
                RemedyCommand::kubectl("", "describe node").arg(node),
            )
            .inspect_agent_log()
            .correct_file(format!("Correct {path} on {node}, or create what it needs"), &path)
            .on_node(node);
        Self::new(ProblemKind::InvalidManifest, "File", "", &name)
            .with_explanation(format!(
                "The node {node} cannot apply {path}, so its objects are missing or outdated."
            ))
            .with_remedy(remedy)
            .with_detail(error)
    }

    /// Describes an object whose port the node cannot open, because another program listens there.
    #[must_use]
    pub fn with_occupied_port(self, node: &str, port: u16) -> Self {
        let Self { kind, namespace, name, .. } = &self;
        let explanation = format!(
            "The {kind} {name} is not served at port {port} of {node}, because another program uses that port."
        );
        let remedy = Remedy::new()
            .inspect(
                "See which program uses the port",
                RemedyCommand::new("ss -ltunp sport =").arg(format!(":{port}")),
            )
            .correct_object(
                format!("Give that program or the {kind} {name} another port"),
                kind,
                namespace,
                name,
            )
            .on_node(node);
        self.with_explanation(explanation).with_remedy(remedy)
    }

    pub fn of_cluster(problem: ProblemKind) -> Self {
        Self::new(problem, "", "", "")
    }

    #[must_use]
    pub fn with_explanation(self, explanation: impl Into<String>) -> Self {
        Self { explanation: explanation.into(), ..self }
    }

    #[must_use]
    pub fn with_remedy(self, remedy: Remedy) -> Self {
        debug_assert!(remedy.is_declared_for(&self.reason), "{} declares no command", self.reason);
        Self { next_step: remedy.to_string(), remedy_steps: remedy, ..self }
    }

    #[must_use]
    pub fn with_detail(self, detail: impl Into<String>) -> Self {
        Self { detail: detail.into(), ..self }
    }

    #[must_use]
    pub fn with_severity(self, severity: ProblemSeverity) -> Self {
        Self { severity, ..self }
    }

    #[must_use]
    pub fn with_update_impact(self, update_impact: UpdateImpact) -> Self {
        Self { update_impact, ..self }
    }

    #[must_use]
    pub fn expiring_if(self, is_expiring: bool) -> Self {
        Self { is_expiring, ..self }
    }

    #[must_use]
    pub fn blocking_updates(self) -> Self {
        self.with_update_impact(UpdateImpact::Blocks)
    }

    pub fn remedy(&self) -> Remedy {
        self.remedy_steps.clone()
    }

    pub fn severity(&self) -> ProblemSeverity {
        self.severity
    }

    pub fn is(&self, problem: ProblemKind) -> bool {
        self.reason == problem.reason()
    }

    /// Returns a command for the object, such as `kubectl -n shop describe ingress web`.
    pub fn kubectl_command(&self, verb: &'static str, resource: &str) -> RemedyCommand {
        RemedyCommand::kubectl(&self.namespace, verb).arg(resource).arg(&self.name)
    }

    pub(crate) fn identity(&self) -> [String; 4] {
        [&self.kind, &self.namespace, &self.name, &self.reason].map(String::clone)
    }
}
