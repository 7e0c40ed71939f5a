//! The texts of notifications.

use agent_socket::{ListedProblem, no_leader_fault};
use serde::{Deserialize, Serialize};

/// ntfy turns a body of more than 4096 bytes into an attachment.
const MAX_BODY_BYTES: usize = 3600;
const MAX_NAMES_BYTES: usize = 150;
const MAX_SENTENCES_BYTES: usize = 1000;

/// One message to the owner, in plain text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    pub(crate) kind: NotificationKind,
    pub(crate) title: String,
    pub(crate) body: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NotificationKind {
    Test,
    /// At least one problem is new.
    Problem,
    Resolved,
    /// An automatic update has succeeded.
    Updated,
}

/// What a notification says about a problem. Its size is limited, because it is stored in the cluster's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ProblemText {
    objects: String,
    explanation: String,
    next_step: String,
}

impl From<&ListedProblem> for ProblemText {
    fn from(problem: &ListedProblem) -> Self {
        let objects = if problem.objects.is_empty() { "cluster".into() } else { problem.objects.join(", ") };
        Self {
            objects: shorten(&objects, MAX_NAMES_BYTES),
            explanation: shorten(&problem.explanation, MAX_SENTENCES_BYTES),
            next_step: shorten(&problem.next_step, MAX_SENTENCES_BYTES),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum ProblemTransition {
    Began,
    Ended,
    /// The problem ended while the message about its beginning was waiting.
    BeganAndEnded,
}

/// A change that the owner has not been told yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProblemChange {
    pub(crate) id: String,
    pub(crate) transition: ProblemTransition,
    pub(crate) text: ProblemText,
}

impl ProblemChange {
    fn paragraph(&self) -> String {
        let ProblemText { objects, explanation, next_step } = &self.text;
        match self.transition {
            ProblemTransition::Began => format!("{objects}: {explanation}\n{next_step}"),
            ProblemTransition::Ended => format!("Resolved: {objects}: {explanation}"),
            ProblemTransition::BeganAndEnded => format!("Occurred and is resolved: {objects}: {explanation}"),
        }
    }
}

impl Notification {
    pub fn test(node: &str) -> Self {
        Self {
            kind: NotificationKind::Test,
            title: "Bramble: test message".to_owned(),
            body: format!("The cluster of {node} will report its problems here."),
        }
    }

    pub(crate) fn update_installed(message: &str) -> Self {
        Self {
            kind: NotificationKind::Updated,
            title: "Bramble: update installed".to_owned(),
            body: shorten(message, MAX_BODY_BYTES),
        }
    }

    pub(crate) fn leader_lost(node: &str, voters: &[String]) -> Self {
        let fault = no_leader_fault(node, voters);
        Self {
            kind: NotificationKind::Problem,
            title: "Bramble: the cluster has no leader".to_owned(),
            body: format!(
                "{}, so no pod can be started or replaced.\nTo repair it: {}.",
                fault.message, fault.remedy
            ),
        }
    }

    pub(crate) fn leader_found(node: &str) -> Self {
        Self {
            kind: NotificationKind::Resolved,
            title: "Bramble: the cluster has a leader again".to_owned(),
            body: format!("Resolved: {node} found no leader."),
        }
    }

    /// Describes as many changes as fit into one message, new problems first.
    pub(crate) fn of_changes(changes: &[ProblemChange]) -> Self {
        let mut changes: Vec<&ProblemChange> = changes.iter().collect();
        changes.sort_by_key(|change| change.transition);
        let new = changes.iter().filter(|change| change.transition == ProblemTransition::Began).count();
        let subject = match (&changes[..], new) {
            ([change], 1) => format!("problem with {}", change.text.objects),
            ([change], _) => format!("resolved: {}", change.text.objects),
            (_, 0) => format!("{} problems resolved", changes.len()),
            _ if new == changes.len() => format!("{new} new problems"),
            _ => format!("problems: {new} new, {} resolved", changes.len() - new),
        };
        let (mut paragraphs, mut bytes) = (Vec::new(), 0);
        for (index, change) in changes.iter().enumerate() {
            let paragraph = change.paragraph();
            bytes += paragraph.len() + 2;
            if bytes > MAX_BODY_BYTES {
                let omitted = changes.len() - index;
                paragraphs
                    .push(format!("And {omitted} more. `kube-config info` lists all current problems."));
                break;
            }
            paragraphs.push(paragraph);
        }
        let kind = if new > 0 { NotificationKind::Problem } else { NotificationKind::Resolved };
        Self { kind, title: format!("Bramble: {subject}"), body: paragraphs.join("\n\n") }
    }
}

/// Returns one line of at most about `max_bytes`.
fn shorten(text: &str, max_bytes: usize) -> String {
    let line = resources::truncate_str(text, max_bytes).replace(char::is_control, " ");
    if text.len() > max_bytes { line + "…" } else { line }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_long_problems_fit_into_a_message_of_ntfy() {
        let problem = ListedProblem {
            objects: vec!["a\r\nb".into()],
            explanation: "ü".repeat(5000),
            next_step: "Restart it.".into(),
            ..ListedProblem::default()
        };
        let change =
            ProblemChange { id: "a".into(), transition: ProblemTransition::Began, text: (&problem).into() };
        assert_eq!(
            Notification::of_changes(std::slice::from_ref(&change)).title,
            "Bramble: problem with a  b"
        );
        let Notification { title, body, .. } = Notification::of_changes(&vec![change; 40]);
        assert_eq!(title, "Bramble: 40 new problems");
        assert!(
            body.len() < 4096 && body.contains("…\nRestart it.") && body.contains("And 37 more"),
            "{body}"
        );
    }
}
