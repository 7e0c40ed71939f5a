//! The texts of notifications.

use agent_socket::{ListedProblem, ProblemKey, no_leader_fault};
use problem_kinds::{ProblemKind, ProblemSeverity};
use problem_ledger::ProblemEnding;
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
    is_outage: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NotificationKind {
    Test,
    /// At least one problem is new.
    Problem,
    Resolved,
    /// No problem is new, and at least one has ended without a repair.
    Ended,
    /// An automatic update has succeeded.
    Updated,
}

/// What a notification says about a problem. Its size is limited, because it is stored in the cluster's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ProblemText {
    #[serde(deserialize_with = "read_severity")]
    pub(crate) severity: ProblemSeverity,
    pub(crate) headline: String,
    pub(crate) objects: String,
    pub(crate) explanation: String,
    pub(crate) next_step: String,
}

/// A stored record can have `null`.
fn read_severity<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<ProblemSeverity, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl From<&ListedProblem> for ProblemText {
    fn from(problem: &ListedProblem) -> Self {
        let objects = if problem.objects.is_empty() { "cluster".into() } else { problem.objects.join(", ") };
        Self {
            severity: problem.severity,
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
    #[serde(default)]
    pub(crate) ending: ProblemEnding,
    pub(crate) text: ProblemText,
}

impl ProblemChange {
    pub(crate) fn is_outage(&self) -> bool {
        self.text.severity == ProblemSeverity::Down && self.transition != ProblemTransition::Ended
    }

    fn label(&self) -> &'static str {
        match (self.transition, self.ending, self.text.severity) {
            (ProblemTransition::Began, _, ProblemSeverity::Down) => "Down",
            (ProblemTransition::Began, _, ProblemSeverity::AtRisk) => "At risk",
            (ProblemTransition::Began, _, ProblemSeverity::Advice) => "Advice",
            (_, ProblemEnding::GivenUp, _) => "Ended without a repair",
            (_, ProblemEnding::Lessened, _) => "No longer urgent",
            (ProblemTransition::Ended, ..) => "Resolved",
            (ProblemTransition::BeganAndEnded, ..) => "Occurred and is resolved",
        }
    }

    fn to_paragraph(&self) -> MessageParagraph {
        let ProblemText { headline, objects, explanation, next_step, .. } = &self.text;
        let details = match (self.transition, self.ending) {
            (ProblemTransition::Began, _) => format!("\n{objects}: {explanation}\n{next_step}"),
            (_, ProblemEnding::Lessened) => format!("\n{explanation}"),
            _ => format!("\nThe problem was: {explanation}"),
        };
        let is_outage = self.is_outage() && self.transition == ProblemTransition::Began;
        MessageParagraph { first_line: format!("{}: {headline}", self.label()), details, is_outage }
    }
}

impl Notification {
    fn new(kind: NotificationKind, subject: &str, first_line: String, details: String) -> Self {
        let paragraphs = vec![MessageParagraph { first_line, details, is_outage: false }];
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
        let (kind, verb) = match changes.iter().all(|change| change.ending == ProblemEnding::Repaired) {
            true => (NotificationKind::Resolved, "resolved"),
            false => (NotificationKind::Ended, "ended"),
        };
        let subject = match (&changes[..], new) {
            ([change], 0) => format!("{}: {}", change.label().to_lowercase(), change.text.headline),
            ([worst, ..], 1) => worst.text.headline.clone(),
            ([worst, ..], 2..) => format!("{new} new problems: {}, …", worst.text.headline),
            _ => format!("{} problems {verb}", changes.len()),
        };
        Self {
            kind: if new > 0 { NotificationKind::Problem } else { kind },
            title: format!("Bramble: {subject}"),
            severity: changes[..new].first().map(|change| change.text.severity),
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
            NotificationKind::Ended => "problems ended",
            NotificationKind::Updated => "update installed",
        };
        let text = "The server has refused the full message. See the status page.".to_owned();
        Self { severity: self.severity, ..Self::new(self.kind, subject, text, String::new()) }
    }

    /// Returns a text of at most `max_bytes`. Outages get the room first. Within each group, the first lines of all problems
    /// take precedence over the details of one.
    pub(crate) fn body(&self, max_bytes: usize) -> String {
        let mut room = max_bytes.saturating_sub("And 1000 more. ".len() + OMISSION_NOTE.len());
        let mut take_room = |bytes: usize| room.checked_sub(bytes).map(|rest| room = rest).is_some();
        let (mut texts, mut has_all_details) = (Vec::new(), true);
        for group in self.paragraphs.chunk_by(|a, b| a.is_outage == b.is_outage) {
            let fitting = Vec::from_iter(
                group.iter().take_while(|paragraph| take_room(paragraph.first_line.len() + 2)),
            );
            for MessageParagraph { first_line, details, .. } in &fitting {
                let has_details = take_room(details.len());
                has_all_details &= has_details;
                texts.push(format!("{first_line}{}", if has_details { details } else { "" }));
            }
            if fitting.len() < group.len() {
                break;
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
        ProblemChange {
            id: "a".into(),
            transition: ProblemTransition::Began,
            ending: ProblemEnding::Repaired,
            text: (&problem).into(),
        }
    }

    #[test]
    fn stored_text_without_a_severity_opens() {
        let text: ProblemText = serde_json::from_str(r#"{"severity": null}"#).unwrap();
        assert_eq!(text.severity, ProblemSeverity::AtRisk);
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
