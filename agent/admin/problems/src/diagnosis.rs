//! Plain explanations of problems, each with a next step. The functions are pure, so each case has a test.

pub mod cluster;
pub mod machine;
pub mod node;
pub mod objects;
mod pod;

pub use machine::{MachineCondition, diagnose_fault, machine_conditions};
pub use objects::diagnose_deployment;
pub use pod::{diagnose_event, diagnose_pod, failing_container};

use crate::text::{MAX_MESSAGE_CHARS, sanitize_text};
use serde::Serialize;

/// Why something does not work, and what to do about it. Users see the explanation and the next step without signing in, and
/// notifications contain them. So both have only names, numbers and the agent's own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Diagnosis {
    pub explanation: String,
    pub next_step: String,
    /// The message of the component that found the problem. It can contain secrets, so users have to sign in to see it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Diagnosis {
    pub fn new(explanation: impl Into<String>, next_step: impl Into<String>) -> Self {
        let sanitize = |text: String| sanitize_text(&text, MAX_MESSAGE_CHARS);
        Self {
            explanation: sanitize(explanation.into()),
            next_step: sanitize(next_step.into()),
            detail: String::new(),
        }
    }

    /// The next step in parts. The first value tells whether the part is a command or another code, which the text
    /// has in backticks.
    pub fn next_step_parts(&self) -> Vec<(bool, &str)> {
        self.next_step.split('`').enumerate().map(|(index, part)| (index % 2 == 1, part)).collect()
    }

    pub fn with_detail(self, message: &str) -> Self {
        Self { detail: sanitize_text(message.trim(), MAX_MESSAGE_CHARS), ..self }
    }
}

/// Adds a capital letter and a full stop to a message of the agent.
fn as_sentence(text: &str) -> String {
    let mut characters = text.trim_end_matches('.').chars();
    let first = characters.next().map(|character| character.to_ascii_uppercase());
    first.into_iter().chain(characters).chain(['.']).collect()
}
