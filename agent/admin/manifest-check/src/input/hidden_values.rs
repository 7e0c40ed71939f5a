//! Values that a tool fills in before it applies the manifests: the variables of Flux and envsubst, and what SOPS has
//! encrypted. A finding that is caused by the absence of such a value says nothing about the cluster.

use std::sync::LazyLock;

use agent_socket::FindingStatus;
use regex::{Captures, Regex};
use serde_json::Value;

use crate::findings::{FindingList, InputObject};
use crate::text_fields::text_fields;

/// Matches `${NAME}`, `${NAME:=default}` and `$NAME`. With a second `$`, the text is not a variable.
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\$?\$\{[A-Za-z_][^{}\n]*\}|\B\$?\$[A-Z][A-Z0-9_]{2,}\b").expect("the expression is valid")
});
/// Matches the parts of a message that say which route or object is refused, and not why.
static SUBJECT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"Host\(`[^)]*\)|"[^"]*" is invalid: "#).expect("the expression is valid"));
const PLACEHOLDER_PREFIX: &str = "zzvar";
pub(crate) const VARIABLE_REMEDY: &str = "nothing has to change if Flux or envsubst replaces the variables. To check \
    their values too, pass the output of `flux build kustomization` or `envsubst`";

/// The variables of all files. Each is replaced by a word that is valid in names, labels and hosts, so that the other
/// fields of its object can be checked.
#[derive(Debug, Default)]
pub(crate) struct Variables(Vec<String>);

impl Variables {
    pub(crate) fn replace_with_placeholders(&mut self, text: &str) -> String {
        let replace = |captures: &Captures<'_>| {
            let variable = &captures[0];
            if variable.starts_with("$$") {
                return variable.to_owned();
            }
            let index = self.0.iter().position(|known| known == variable).unwrap_or_else(|| {
                self.0.push(variable.to_owned());
                self.0.len() - 1
            });
            placeholder(index)
        };
        VARIABLE.replace_all(text, replace).into_owned()
    }

    /// Puts the variables back. A problem whose reason quotes a variable may disappear with its value, so it is unknown.
    pub(crate) fn restore_in_findings(&self, findings: &mut FindingList) {
        for finding in findings.iter_mut() {
            let reason = SUBJECT.replace_all(&finding.message, "");
            if finding.status == FindingStatus::Problem && reason.contains(PLACEHOLDER_PREFIX) {
                finding.status = FindingStatus::Unknown;
                finding.remedy = Some(VARIABLE_REMEDY.to_owned());
            }
            let texts =
                finding.object.iter_mut().chain(&mut finding.further_objects).chain(&mut finding.remedy);
            for text in texts.chain([&mut finding.message]).filter(|text| text.contains(PLACEHOLDER_PREFIX)) {
                for (index, variable) in self.0.iter().enumerate() {
                    *text = text.replace(&placeholder(index), variable);
                }
            }
        }
    }
}

fn placeholder(index: usize) -> String {
    format!("{PLACEHOLDER_PREFIX}{index}z")
}

/// Whether a field has a variable that may become a number, a boolean or a quantity. The API's message about a wrong
/// type does not quote the value.
pub(crate) fn has_untyped_variable(object: &Value) -> bool {
    text_fields(object).iter().any(|field| {
        let is_always_text = field.path.ends_with(".value") || field.path.ends_with(".image");
        field.text.starts_with(PLACEHOLDER_PREFIX) && !field.text.contains(' ') && !is_always_text
    })
}

/// Returns whether the object has to be left out of the trial cluster, and reports it then. The ingress would refuse
/// the routes that use a Secret with placeholders as its certificate or passwords.
pub(crate) fn report_if_hidden(input: &InputObject, findings: &mut FindingList) -> bool {
    let content = &input.object.content;
    let has_variable = |field: &str| content[field].to_string().contains(PLACEHOLDER_PREFIX);
    let (message, remedy) = if content["sops"].is_object() {
        let remedy = "copy the key that decrypts it to the new cluster, such as the Secret sops-age of Flux. To check \
            the content, pass the output of `sops decrypt`";
        ("is encrypted with SOPS, so it is not checked", remedy)
    } else if input.is_kind("", "Secret") && (has_variable("data") || has_variable("stringData")) {
        ("has variables as its values, so it is not checked", VARIABLE_REMEDY)
    } else {
        return false;
    };
    findings.add(FindingStatus::Unknown, input, message.to_owned(), remedy);
    true
}

/// Objects that were left out of the trial cluster will exist in the real one.
pub(crate) fn remove_findings_about_absence(hidden_objects: &[InputObject], findings: &mut FindingList) {
    for id in hidden_objects.iter().map(|input| &input.object.id) {
        let text =
            format!("{} {}/{} does not exist", id.kind, id.namespace_or_default(), id.name).to_lowercase();
        findings.retain(|(_, finding)| !finding.message.to_lowercase().contains(&text));
    }
}
