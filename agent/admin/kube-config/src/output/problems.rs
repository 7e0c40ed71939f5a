//! Writes the list of problems and the last 30 days as text.

use agent_socket::{ListedProblem, ProblemList};
use anstyle::AnsiColor;
use auto_backup::format_local_time;
use problem_kinds::ProblemSeverity;
use resources::values::time::format_duration_without_years;

use super::paint;
use super::table::align_columns;

const MAX_HISTORY_LINES: usize = 5;

pub(crate) fn format_problem_count(list: &ProblemList) -> String {
    let is_urgent =
        |problem: &&ListedProblem| !problem.is_muted && problem.severity != ProblemSeverity::Advice;
    match list.problems.iter().filter(is_urgent).count() {
        0 if list.is_complete && list.silent_nodes.is_empty() => {
            paint("Needs attention: nothing", AnsiColor::Green)
        }
        0 => paint("Needs attention: unknown", AnsiColor::Yellow),
        count => paint(&format!("Needs attention: {count}"), AnsiColor::Red),
    }
}

/// Advice and muted problems have their own paragraphs, and do not count as needing attention.
pub(crate) fn format_problem_list(list: &ProblemList) -> String {
    let (muted, unmuted): (Vec<_>, Vec<_>) = list.problems.iter().partition(|problem| problem.is_muted);
    let (advice, urgent): (Vec<_>, Vec<_>) =
        unmuted.into_iter().partition(|problem| problem.severity == ProblemSeverity::Advice);
    let mut lines = vec![format_problem_count(list)];
    if !list.is_complete {
        lines.push("The list may be incomplete or outdated, because the API has not answered.".to_owned());
    }
    if !list.silent_nodes.is_empty() {
        lines.push(format!("These nodes have not reported their faults: {}.", list.silent_nodes.join(", ")));
    }
    for problem in urgent.into_iter().chain(advice) {
        lines.push(format!("\n{}\n  To mute: {}", format_problem(problem), problem.mute_command()));
    }
    if !muted.is_empty() {
        lines.push(format!("\nMuted: {}", muted.len()));
    }
    for problem in muted {
        lines.push(format!("{}\n  To unmute: {}", format_headline(problem), problem.mute_command()));
    }
    lines.join("\n")
}

fn format_headline(problem: &ListedProblem) -> String {
    let tense = if problem.is_unconfirmed { "was " } else { "" };
    let since = problem.since.map(|time| format!(" (since {})", format_local_time(time)));
    let line = format!("* [{tense}{}] {}{}", problem.severity, problem.headline, since.unwrap_or_default());
    match problem.severity {
        _ if problem.is_muted => line,
        ProblemSeverity::Advice => line,
        ProblemSeverity::Down if !problem.is_unconfirmed => paint(&line, AnsiColor::Red),
        ProblemSeverity::Down | ProblemSeverity::AtRisk => paint(&line, AnsiColor::Yellow),
    }
}

pub(crate) fn format_problem(problem: &ListedProblem) -> String {
    let mut lines = vec![format_headline(problem), problem.explanation_below_headline().to_owned()];
    lines.retain(|line| !line.is_empty());
    if !problem.objects.is_empty() {
        lines.push(format!("Affects {}.", problem.objects.join(", ")));
    }
    let remedy = &problem.remedy;
    let attempts = Vec::from_iter(remedy.steps.chunk_by(|_, next| next.is_continuation));
    if attempts.len() > 1 {
        lines.push("Follow these steps until the problem ends:".to_owned());
    }
    for (index, steps) in attempts.iter().enumerate() {
        let text = Vec::from_iter(steps.iter().map(ToString::to_string)).join("\n     ");
        lines.push(if remedy.steps.len() > 1 { format!("{}. {text}", index + 1) } else { text });
    }
    lines.join("\n  ")
}

/// Returns `None` if nothing has happened.
pub(crate) fn format_history(list: &ProblemList) -> Option<String> {
    let rows = list.history.iter().take(MAX_HISTORY_LINES).map(|entry| {
        let seconds = entry.duration_seconds.map(u64::cast_signed);
        let duration = seconds.map(|seconds| format!(" (for {})", format_duration_without_years(seconds)));
        let summary = format!("{}{}", entry.summary, duration.unwrap_or_default());
        [format_local_time(entry.time), entry.kind.to_string(), summary]
    });
    let mut lines = align_columns(rows);
    if list.history.len() > MAX_HISTORY_LINES {
        lines.push(format!(
            "The status page and --json have {} more.",
            list.history.len() - MAX_HISTORY_LINES
        ));
    }
    (!lines.is_empty()).then(|| format!("Last 30 days:\n  {}", lines.join("\n  ")))
}

#[cfg(test)]
mod tests {
    use problem_kinds::Remedy;

    use super::*;

    fn list_of(severity: ProblemSeverity, is_muted: bool, remedy: Remedy) -> ProblemList {
        let problem = ListedProblem {
            id: "File/a b/Invalid".into(),
            headline: "web fails".into(),
            explanation: "web fails. It has ended.".into(),
            severity,
            is_muted,
            remedy,
            ..ListedProblem::default()
        };
        ProblemList { problems: vec![problem], is_complete: true, ..ProblemList::default() }
    }

    #[test]
    fn list_of_problems_says_what_is_unknown() {
        let mut list = ProblemList { is_complete: true, ..ProblemList::default() };
        assert_eq!(format_problem_list(&list), "Needs attention: nothing");
        list.silent_nodes.push("node2".into());
        assert!(format_problem_list(&list).starts_with("Needs attention: unknown\n"));
    }

    #[test]
    fn commands_that_belong_together_are_one_step() {
        let remedy =
            Remedy::new().advise("Wait").run("Stop", "stop").then_run("Start", "start").on_node("pi");
        assert_eq!(
            Vec::from_iter(format_problem_list(&list_of(ProblemSeverity::Down, false, remedy)).lines()),
            [
                "Needs attention: 1",
                "",
                "* [down] web fails",
                "  It has ended.",
                "  Follow these steps until the problem ends:",
                "  1. Wait.",
                "  2. Stop: `stop` on pi.",
                "     Start: `start` on pi.",
                "  To mute: kube-config mute 'File/a b/Invalid'",
            ]
        );
    }

    #[test]
    fn advice_and_muted_problems_need_no_attention() {
        for (severity, is_muted, expected) in [
            (ProblemSeverity::Advice, false, "* [advice] web fails\n  It has ended.\n  Repair it."),
            (ProblemSeverity::Down, true, "Muted: 1\n* [down] web fails\n  To unmute: kube-config unmute "),
        ] {
            let text = format_problem_list(&list_of(severity, is_muted, Remedy::new().advise("Repair it")));
            assert!(text.starts_with(&format!("Needs attention: nothing\n\n{expected}")), "{text}");
        }
    }
}
