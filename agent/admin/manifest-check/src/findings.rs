//! Collects findings, each with the file and the object that it concerns.

use agent_socket::{FindingStatus, ManifestFinding};
use ingress::RouteFindingKind;
use manifests::{InvalidDocument, ManifestObject, ObjectId};
use resources::str_at;
use serde_json::Value;

pub(crate) const INVALID_OBJECT_REMEDY: &str = "correct the object, or leave it out";

/// Tells later checks what a finding means, so that they do not depend on its wording.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FindingCode {
    ApiRefusal,
    /// Has the name of the add-on.
    MissingAddon(&'static str),
    Route(RouteFindingKind),
    Other,
}

pub(crate) struct FindingMessage {
    pub code: FindingCode,
    pub text: String,
}

impl From<String> for FindingMessage {
    fn from(text: String) -> Self {
        Self { code: FindingCode::Other, text }
    }
}

/// An object with the name of its file.
#[derive(Debug)]
pub(crate) struct InputObject {
    pub(crate) file: String,
    pub(crate) object: ManifestObject,
}

impl InputObject {
    /// An object without a namespace that gives the trial cluster a setting which a finding about `file` recommends.
    pub(crate) fn from_recommendation(file: &str, content: Value) -> Self {
        let [api_version, kind, name] =
            ["/apiVersion", "/kind", "/metadata/name"].map(|field| str_at(&content, field).to_owned());
        let id = ObjectId { api_version, kind, namespace: String::new(), name };
        let object = ManifestObject { id, document: 1, content, unquoted_strings: Vec::new() };
        Self { file: file.to_owned(), object }
    }

    pub(crate) fn is_kind(&self, group: &str, kind: &str) -> bool {
        self.object.id.group() == group && self.object.id.kind == kind
    }

    /// The spec of a Pod, or of the pod template of a built-in kind.
    pub(crate) fn pod_spec(&self) -> Option<&Value> {
        let kind = resources::find_builtin_by_kind(&self.object.id.api_version, &self.object.id.kind)?;
        resources::find_pod_spec(&kind.group, &kind.plural, &self.object.content).map(|(_, spec)| spec)
    }
}

#[derive(Debug, Default)]
pub(crate) struct FindingList(Vec<(FindingCode, ManifestFinding)>);

impl FindingList {
    /// `remedy` is empty if the message has it.
    pub(crate) fn add(
        &mut self,
        status: FindingStatus,
        input: &InputObject,
        message: impl Into<FindingMessage>,
        remedy: &str,
    ) {
        let FindingMessage { code, text: message } = message.into();
        let finding = ManifestFinding {
            status,
            file: input.file.clone(),
            object: Some(input.object.id.to_string()),
            message,
            remedy: Some(remedy.to_owned()).filter(|remedy| !remedy.is_empty()),
            further_objects: Vec::new(),
        };
        self.0.push((code, finding));
    }

    pub(crate) fn add_for_file(&mut self, status: FindingStatus, file: &str, message: &str, remedy: &str) {
        self.0
            .push((FindingCode::Other, ManifestFinding::for_file(status, file, message.to_owned(), remedy)));
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut ManifestFinding> {
        self.0.iter_mut().map(|(_, finding)| finding)
    }

    pub(crate) fn iter_mut_with_codes(
        &mut self,
    ) -> impl Iterator<Item = &mut (FindingCode, ManifestFinding)> {
        self.0.iter_mut()
    }

    pub(crate) fn retain(&mut self, is_kept: impl FnMut(&(FindingCode, ManifestFinding)) -> bool) {
        self.0.retain(is_kept);
    }

    pub(crate) fn add_invalid_document(&mut self, file: &str, error: &InvalidDocument) {
        let remedy = "correct the document, or remove it if it is not a Kubernetes object";
        self.add_for_file(FindingStatus::Problem, file, &error.to_string(), remedy);
    }

    /// The first of several equal findings lists the objects or files of the others. Problems come last, where a terminal
    /// shows them.
    pub(crate) fn into_groups(self) -> Vec<ManifestFinding> {
        let mut findings: Vec<ManifestFinding> = Vec::new();
        for (_, finding) in self.0 {
            let subject = finding.object.as_ref().unwrap_or(&finding.file);
            let is_equal = |first: &&mut ManifestFinding| {
                (first.status, &first.message, &first.remedy)
                    == (finding.status, &finding.message, &finding.remedy)
            };
            let Some(first) = findings.iter_mut().find(is_equal) else {
                findings.push(finding);
                continue;
            };
            // Each path of an Ingress repeats the problem of its Service.
            if first.object.as_ref().unwrap_or(&first.file) != subject
                && !first.further_objects.contains(subject)
            {
                first.further_objects.push(subject.clone());
            }
        }
        findings.sort_by(|a, b| (a.status, &a.file, &a.object).cmp(&(b.status, &b.file, &b.object)));
        findings
    }
}
