//! The texts of notifications.

use agent_socket::{ListedProblem, ProblemKey, no_leader_fault};
use problem_kinds::{ProblemKind, ProblemSeverity};
use serde::{Deserialize, Serialize};

/// Ends a message that is too short for all texts.
const OMISSION_NOTE: &str = "`kube-config info` lists all current problems and their remedies.";
const MAX_NAMES_BYTES: usize = 150;
const MAX_SENTENCES_BYTES: usize = 1000;

/// One message to the owner, in plain text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    pub(crate) kind: NotificationKind,
    pub(crate) title: String,
    /// The worst severity of the new problems.
    pub(crate) severity: Option<ProblemSeverity>,
    paragraphs: Vec<MessageParagraph>,
    /// The id of each problem that has changed, for programs.
    pub(crate) transitions: Vec<(String, ProblemTransition)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct MessageParagraph {
    first_line: String,
    /// Further lines, each after a line break. They are left out as a whole, because half a command can do harm.
    details: String,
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
    /// An older agent has stored no severity and no headline.
    pub(crate) severity: Option<ProblemSeverity>,
    headline: String,
    objects: String,
    pub(crate) explanation: String,
    next_step: String,
}

impl ProblemText {
    pub(crate) fn subject(&self) -> &str {
        if self.headline.is_empty() { &self.objects } else { &self.headline }
    }
}

impl From<&ListedProblem> for ProblemText {
    fn from(problem: &ListedProblem) -> Self {
        let objects = if problem.objects.is_empty() { "cluster".into() } else { problem.objects.join(", ") };
        Self {
            severity: Some(problem.severity),
            headline: shorten(&problem.headline, MAX_NAMES_BYTES),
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
    fn to_paragraph(&self) -> MessageParagraph {
        let ProblemText { objects, explanation, next_step, severity, .. } = &self.text;
        let label = match (self.transition, severity) {
            (ProblemTransition::Ended, _) => "Resolved",
            (ProblemTransition::BeganAndEnded, _) => "Occurred and is resolved",
            (_, Some(ProblemSeverity::Down)) => "Down",
            (_, Some(ProblemSeverity::AtRisk)) => "At risk",
            (_, Some(ProblemSeverity::Advice)) => "Advice",
            (_, None) => "Problem",
        };
        let details = match self.transition {
            ProblemTransition::Began => format!("\n{objects}: {explanation}\n{next_step}"),
            _ => format!("\nThe problem was: {explanation}"),
        };
        MessageParagraph { first_line: format!("{label}: {}", self.text.subject()), details }
    }
}

impl Notification {
    fn new(kind: NotificationKind, subject: &str, first_line: String, details: String) -> Self {
        let paragraphs = vec![MessageParagraph { first_line, details }];
        Self {
            kind,
            title: format!("Bramble: {subject}"),
            severity: None,
            paragraphs,
            transitions: Vec::new(),
        }
    }

    pub fn test(node: &str) -> Self {
        let text = format!("The cluster of {node} will report its problems here.");
        Self::new(NotificationKind::Test, "test message", text, String::new())
    }

    pub(crate) fn update_installed(message: &str) -> Self {
        Self::new(
            NotificationKind::Updated,
            "update installed",
            shorten(message, MAX_SENTENCES_BYTES),
            String::new(),
        )
    }

    pub(crate) fn leader_lost(node: &str, voters: &[String]) -> Self {
        let fault = no_leader_fault(node, voters);
        let text = format!("{}, so no pod can be started or replaced.", fault.message);
        Self {
            severity: Some(ProblemSeverity::Down),
            transitions: vec![(no_leader_id(), ProblemTransition::Began)],
            ..Self::new(
                NotificationKind::Problem,
                "the cluster has no leader",
                text,
                format!("\n{}", fault.remedy()),
            )
        }
    }

    pub(crate) fn leader_found(node: &str) -> Self {
        let text = format!("Resolved: {node} found no leader.");
        Self {
            transitions: vec![(no_leader_id(), ProblemTransition::Ended)],
            ..Self::new(NotificationKind::Resolved, "the cluster has a leader again", text, String::new())
        }
    }

    /// New problems come first, and the worst of them gives the title.
    pub(crate) fn of_changes(changes: &[ProblemChange]) -> Self {
        let mut changes: Vec<&ProblemChange> = changes.iter().collect();
        changes.sort_by_key(|change| (change.transition, change.text.severity));
        let new = changes.iter().filter(|change| change.transition == ProblemTransition::Began).count();
        let subject = match (&changes[..], new) {
            ([change], 0) => format!("resolved: {}", change.text.subject()),
            ([worst, ..], 1) => worst.text.subject().to_owned(),
            ([worst, ..], 2..) => format!("{new} new problems: {}, …", worst.text.subject()),
            _ => format!("{} problems resolved", changes.len()),
        };
        Self {
            kind: if new > 0 { NotificationKind::Problem } else { NotificationKind::Resolved },
            title: format!("Bramble: {subject}"),
            severity: changes[..new].iter().find_map(|change| change.text.severity),
            paragraphs: changes.iter().map(|change| change.to_paragraph()).collect(),
            transitions: changes.iter().map(|change| (change.id.clone(), change.transition)).collect(),
        }
    }

    /// Returns a message without names and commands, for a server that refuses something in the text.
    pub(crate) fn to_minimal(&self) -> Self {
        let subject = match self.kind {
            NotificationKind::Test => "test message",
            NotificationKind::Problem => "new problems",
            NotificationKind::Resolved => "problems resolved",
            NotificationKind::Updated => "update installed",
        };
        let text = "The server has refused the full message. See the status page.".to_owned();
        Self { severity: self.severity, ..Self::new(self.kind, subject, text, String::new()) }
    }

    /// Returns a text of at most `max_bytes`. The first lines of all problems take precedence over the details of one.
    pub(crate) fn body(&self, max_bytes: usize) -> String {
        let mut room = max_bytes.saturating_sub("And 1000 more. ".len() + OMISSION_NOTE.len());
        let mut take_room = |bytes: usize| room.checked_sub(bytes).map(|rest| room = rest).is_some();
        let first_lines = self.paragraphs.iter().map(|paragraph| paragraph.first_line.clone());
        let mut texts: Vec<String> = first_lines.take_while(|line| take_room(line.len() + 2)).collect();
        let mut has_all_details = true;
        for (text, paragraph) in texts.iter_mut().zip(&self.paragraphs) {
            if take_room(paragraph.details.len()) {
                text.push_str(&paragraph.details);
            } else {
                has_all_details = false;
            }
        }
        match self.paragraphs.len() - texts.len() {
            0 if has_all_details => {}
            0 => texts.push(OMISSION_NOTE.to_owned()),
            omitted => texts.push(format!("And {omitted} more. {OMISSION_NOTE}")),
        }
        texts.join("\n\n")
    }
}

fn no_leader_id() -> String {
    ProblemKey { reason: ProblemKind::NoLeader.reason().to_owned(), ..ProblemKey::default() }.to_id()
}

/// Returns one line of at most about `max_bytes` that does not end within a command.
fn shorten(text: &str, max_bytes: usize) -> String {
    let line = resources::truncate_str(text, max_bytes).replace(char::is_control, " ");
    match line.rsplit_once('`') {
        _ if text.len() <= max_bytes => line,
        Some((before_command, _)) if line.matches('`').count() % 2 == 1 => format!("{before_command}…"),
        _ => line + "…",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn began(severity: ProblemSeverity, headline: &str) -> ProblemChange {
        let problem = ListedProblem {
            severity,
            headline: headline.into(),
            explanation: "ü".repeat(5000),
            next_step: format!("Type `kubectl delete pod {}`.", "x".repeat(5000)),
            ..ListedProblem::default()
        };
        ProblemChange { id: "a".into(), transition: ProblemTransition::Began, text: (&problem).into() }
    }

    #[test]
    fn long_message_names_the_worst_problem_first_and_has_no_half_command() {
        let mut changes = vec![began(ProblemSeverity::Advice, "blog has no copy"); 39];
        changes.push(began(ProblemSeverity::Down, "a\r\nb"));
        let notification = Notification::of_changes(&changes);
        assert_eq!(notification.title, "Bramble: 40 new problems: a  b, …");
        assert_eq!(notification.severity, Some(ProblemSeverity::Down));
        let body = notification.body(3600);
        assert!(body.starts_with("Down: a  b\n") && body.contains("…\nType …\n"), "{body}");
        assert_eq!(body.matches("Advice: blog has no copy").count(), 39);
        assert!(notification.body(100).contains("And 39 more"));
        assert!((100..4000).all(|max_bytes| notification.body(max_bytes).len() <= max_bytes));
    }
}
