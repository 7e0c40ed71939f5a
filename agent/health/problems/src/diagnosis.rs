//! Explanations of problems, each with a remedy. An explanation names a cause only if the objects prove that cause.

pub mod cluster;
pub mod machine;
pub mod node;
pub mod objects;
pub mod pod;

pub use machine::{MachineCondition, diagnose_fault, machine_conditions};

use agent_socket::ProblemObject;
use problem_kinds::{ProblemSeverity, Remedy};
use serde::Serialize;

use crate::text::{sanitize_message, sanitize_name};

/// Why something does not work, and what to do about it. Users see all text but the detail without signing in, and
/// notifications contain that text. So it has only names, numbers and the agent's own words.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Diagnosis {
    pub explanation: String,
    /// The text of the remedy, with commands in backticks.
    pub next_step: String,
    pub remedy: Remedy,
    /// The message of the component that found the problem. It can contain secrets, so users have to sign in to see it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// Without a headline, a problem gets the name of its object and the first sentence of the explanation.
    #[serde(skip)]
    pub(crate) headline: Option<String>,
    /// Overrides the severity of the problem's kind.
    #[serde(skip)]
    pub(crate) severity: Option<ProblemSeverity>,
    /// True if the failed object is gone, so that the entry expires without a repair.
    #[serde(skip)]
    pub is_expiring: bool,
    /// True if no request has shown the fault of a site for some minutes.
    #[serde(skip)]
    pub(crate) is_stale: bool,
    #[serde(skip)]
    pub(crate) endangered_claims: Vec<ProblemObject>,
}

impl Diagnosis {
    pub fn new(explanation: impl AsRef<str>, remedy: Remedy) -> Self {
        Self::default().with_fact(explanation).with_remedy(remedy)
    }

    /// Appends a sentence to the explanation.
    pub(crate) fn with_fact(self, sentence: impl AsRef<str>) -> Self {
        let explanation = format!("{} {}", self.explanation, sentence.as_ref());
        Self { explanation: sanitize_message(explanation.trim()), ..self }
    }

    pub(crate) fn with_remedy(self, remedy: Remedy) -> Self {
        let remedy = remedy.sanitized(sanitize_message);
        Self { next_step: remedy.to_string(), remedy, ..self }
    }

    pub(crate) fn with_later_steps(self, steps: Remedy) -> Self {
        let remedy = self.remedy.clone().followed_by(steps);
        self.with_remedy(remedy)
    }

    pub(crate) fn with_detail(self, message: &str) -> Self {
        Self { detail: sanitize_message(message.trim()), ..self }
    }

    pub(crate) fn with_headline(self, headline: impl AsRef<str>) -> Self {
        Self { headline: Some(sanitize_name(headline.as_ref())), ..self }
    }

    pub(crate) fn with_severity(self, severity: ProblemSeverity) -> Self {
        Self { severity: Some(severity), ..self }
    }
}
