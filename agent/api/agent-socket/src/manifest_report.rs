//! The input and the result of `kube-config check --manifests`. They do not pass the socket: `bramble` gives
//! `kube-config` the function that checks manifests, so that the command needs no agent.

use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestText {
    /// The path of the file, as shown to users.
    pub name: String,
    pub text: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestReport {
    pub checked_objects: usize,
    /// Objects that a cluster creates itself, and those of the components of k3s.
    pub skipped_objects: usize,
    pub findings: Vec<ManifestFinding>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestFinding {
    pub status: FindingStatus,
    pub file: String,
    /// Such as `Ingress default/web`. `None` if the finding concerns the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// Other objects with the same finding, in any file.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further_objects: Vec<String>,
    pub message: String,
    /// `None` if the message says what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum FindingStatus {
    /// The result depends on something that is not in the manifests.
    Unknown,
    /// The object behaves differently, or the cluster has to be prepared for it.
    Warning,
    /// The object or a part of it is refused.
    Problem,
}

impl ManifestFinding {
    pub fn for_file(status: FindingStatus, file: &str, message: String, remedy: &str) -> Self {
        let (file, remedy) = (file.to_owned(), Some(remedy.to_owned()));
        Self { status, file, object: None, further_objects: Vec::new(), message, remedy }
    }
}
