//! Joins the problems that the rules find now with what the ledger remembers: which problems are muted or have not ended yet.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::{ListedProblem, ProblemObject};
use jiff::Timestamp;
use problem_kinds::{ProblemSeverity, RemedyCommand};
use problems::rows::StatusStyle;
use problems::text::{MAX_MESSAGE_CHARS, ObjectTime, sanitize_name, sanitize_text};
use problems::{ClusterProblem, Diagnosis, ObjectKey};
use serde::Serialize;

/// The parts of the list on the page, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProblemGroup {
    NeedsAttention,
    Advice,
    Muted,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ProblemRow {
    #[serde(flatten)]
    pub(crate) problem: ClusterProblem,
    pub(crate) is_muted: bool,
    /// True if the problem is not observed now, but nothing shows yet that it has ended.
    pub(crate) is_unconfirmed: bool,
    pub(crate) since: ObjectTime,
    #[serde(skip)]
    pub(crate) mute_command: RemedyCommand,
    #[serde(skip)]
    pub(crate) explanation_below_headline: String,
}

impl ProblemRow {
    pub(crate) fn group(&self) -> ProblemGroup {
        match self.problem.severity {
            _ if self.is_muted => ProblemGroup::Muted,
            ProblemSeverity::Advice => ProblemGroup::Advice,
            ProblemSeverity::Down | ProblemSeverity::AtRisk => ProblemGroup::NeedsAttention,
        }
    }

    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.group() {
            ProblemGroup::Advice | ProblemGroup::Muted => StatusStyle::Inactive,
            _ if self.problem.severity == ProblemSeverity::Down && !self.is_unconfirmed => {
                StatusStyle::Problem
            }
            _ => StatusStyle::InProgress,
        }
    }
}

/// Returns a row for each listed problem, with muted problems last. Only `observed` has the details and the links.
pub(super) fn collect_problem_rows(
    observed: Vec<ClusterProblem>,
    listed: &[ListedProblem],
) -> Vec<ProblemRow> {
    let mut observed = BTreeMap::from_iter(observed.into_iter().map(|problem| (problem.id.clone(), problem)));
    let mut rows = Vec::from_iter(listed.iter().map(|listed| ProblemRow {
        problem: observed.remove(&listed.id).unwrap_or_else(|| to_remembered_problem(listed)),
        is_muted: listed.is_muted,
        is_unconfirmed: listed.is_unconfirmed,
        since: ObjectTime(listed.since.and_then(|seconds| Timestamp::from_second(seconds).ok())),
        mute_command: listed.mute_command(),
        explanation_below_headline: sanitize_text(listed.explanation_below_headline(), MAX_MESSAGE_CHARS),
    }));
    rows.sort_by_key(|row| (row.is_muted, row.problem.severity));
    rows
}

fn to_remembered_problem(listed: &ListedProblem) -> ClusterProblem {
    let to_key = |object: &ProblemObject| ObjectKey::new(&object.kind, &object.namespace, &object.name);
    let cause = Some(to_key(&listed.key.to_object())).filter(|object| !object.kind.is_empty());
    ClusterProblem {
        id: listed.id.clone(),
        key: listed.key.clone(),
        severity: listed.severity,
        headline: sanitize_name(&listed.headline),
        diagnosis: Diagnosis::new(&listed.explanation, listed.remedy.clone()),
        reporting_nodes: listed.reporting_nodes.iter().cloned().collect(),
        objects: cause.iter().cloned().map(Into::into).collect(),
        affected: listed.affected_objects.iter().map(to_key).chain(cause).collect(),
        ..ClusterProblem::default()
    }
}

/// Counts all problems, also those that do not fit on the page. The key has the severity, and true for muted problems.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ProblemCounts(BTreeMap<(ProblemSeverity, bool), usize>);

impl ProblemCounts {
    pub(super) fn new(rows: &[ProblemRow]) -> Self {
        let mut counts = Self::default();
        for row in rows {
            *counts.0.entry((row.problem.severity, row.is_muted)).or_default() += 1;
        }
        counts
    }

    pub(crate) fn get(&self, severity: ProblemSeverity, is_muted: bool) -> usize {
        self.0.get(&(severity, is_muted)).copied().unwrap_or_default()
    }

    pub(crate) fn needing_attention(&self) -> usize {
        self.get(ProblemSeverity::Down, false) + self.get(ProblemSeverity::AtRisk, false)
    }
}

/// The objects that the page must not show as healthy. Muting a problem does not repair its objects.
#[derive(Default)]
pub(super) struct FailingObjects<'a> {
    pub(super) observed: BTreeSet<&'a ObjectKey>,
    pub(super) unconfirmed: BTreeSet<&'a ObjectKey>,
}

impl<'a> FailingObjects<'a> {
    pub(super) fn new(rows: &'a [ProblemRow]) -> Self {
        let mut objects = Self::default();
        for row in rows.iter().filter(|row| row.problem.severity != ProblemSeverity::Advice) {
            let set = if row.is_unconfirmed { &mut objects.unconfirmed } else { &mut objects.observed };
            set.extend(&row.problem.affected);
        }
        objects
    }
}
