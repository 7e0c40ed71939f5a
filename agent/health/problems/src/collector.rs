//! Gathers causes, and the objects that each cause affects.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::ProblemKey;
use problem_kinds::{ObjectFault, ProblemKind, ProblemSeverity, RemedyAction, UpdateImpact};
use serde::Serialize;

use crate::diagnosis::Diagnosis;
use crate::object_key::ObjectKey;
use crate::text::sanitize_name;

/// A problem names this many objects, and counts the others.
const MAX_NAMED_OBJECTS: usize = 5;

/// One cause, with the objects that it affects.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterProblem {
    /// Stays the same while the object does not work, also if the explanation changes.
    pub id: String,
    #[serde(skip)]
    pub key: ProblemKey,
    pub severity: ProblemSeverity,
    /// One line that names the application or the node.
    pub headline: String,
    #[serde(skip)]
    pub update_impact: UpdateImpact,
    pub objects: Vec<AffectedObject>,
    /// The number of objects that are not in `objects`.
    pub other_objects: usize,
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Empty if the problem follows from the objects of the API.
    pub reporting_nodes: BTreeSet<String>,
    /// True if the objects have no page that shows the detail of the diagnosis.
    #[serde(skip)]
    pub shows_detail: bool,
    /// All affected objects, also those that are neither named nor counted.
    #[serde(skip)]
    pub affected: BTreeSet<ObjectKey>,
    /// The ids of other objects with the same advice.
    #[serde(skip)]
    pub merged_ids: Vec<String>,
}

impl ClusterProblem {
    /// `kind` is spelt as in the API, such as `Ingress`. The namespace of a Node is empty.
    pub fn affects(&self, kind: &str, namespace: &str, name: &str) -> bool {
        self.affected.contains(&ObjectKey::new(kind, namespace, name))
    }
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct AffectedObject {
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// The path of its page, or of the status page with a filter for it.
    pub page: String,
}

impl From<ObjectKey> for AffectedObject {
    fn from(object: ObjectKey) -> Self {
        Self { page: object.page_path(), kind: object.kind, namespace: object.namespace, name: object.name }
    }
}

/// Why an object does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProblemCause {
    /// The index of a problem in its [`ProblemCollector`].
    Listed(usize),
    /// The object waits for an upgrade, a reboot or a shutdown that goes as planned, so nothing is listed.
    PlannedAbsence,
}

#[derive(Default)]
pub(crate) struct ProblemCollector {
    problems: Vec<ClusterProblem>,
    indexes_by_id: BTreeMap<String, usize>,
    /// The first cause that was found for each object.
    causes: BTreeMap<ObjectKey, ProblemCause>,
    /// A Deployment and its Service often have the same name and page. A problem names that page once.
    named_pages: BTreeSet<(usize, String)>,
    /// The workloads that are down because of another object, by the index of that object's problem.
    stopped_applications: BTreeMap<usize, BTreeSet<ObjectKey>>,
}

impl ProblemCollector {
    pub(crate) fn add_problem(
        &mut self,
        kind: ProblemKind,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let severity = diagnosis.severity.unwrap_or(kind.severity());
        self.add_problem_with_key(object.problem_key(kind), object, diagnosis.with_severity(severity))
    }

    /// Adds a problem whose reason comes from a report, or whose first object is not the object of its key. If the key is
    /// already listed, the earlier diagnosis stays.
    pub(crate) fn add_problem_with_key(
        &mut self,
        key: ProblemKey,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let default_severity = || ProblemKind::from_reason(&key.reason).map(ProblemKind::severity);
        let severity = diagnosis.severity.or_else(default_severity).unwrap_or_default();
        let is_stale = diagnosis.is_stale;
        let index = *self.indexes_by_id.entry(key.to_id()).or_insert_with_key(|id| {
            self.problems.push(ClusterProblem {
                id: id.clone(),
                severity,
                headline: diagnosis.headline.clone().unwrap_or_else(|| default_headline(&key, &diagnosis)),
                key,
                diagnosis,
                shows_detail: !matches!(object.kind.as_str(), "Node" | "Pod"),
                ..ClusterProblem::default()
            });
            self.problems.len() - 1
        });
        self.problems[index].severity = self.problems[index].severity.min(severity);
        self.problems[index].diagnosis.is_stale &= is_stale;
        if !object.kind.is_empty() {
            self.add_named_object(ProblemCause::Listed(index), object);
        }
        ProblemCause::Listed(index)
    }

    /// Adds a problem during which no node may reboot for an update.
    pub(crate) fn add_blocking_problem(
        &mut self,
        kind: ProblemKind,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let cause = self.add_problem(kind, object, diagnosis);
        self.set_update_impact(cause, UpdateImpact::Blocks);
        cause
    }

    /// Adds a problem that never holds back an update.
    pub(crate) fn add_harmless_problem(
        &mut self,
        kind: ProblemKind,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let cause = self.add_problem(kind, object, diagnosis);
        self.set_update_impact(cause, UpdateImpact::Harmless);
        cause
    }

    pub(crate) fn set_update_impact(&mut self, cause: ProblemCause, impact: UpdateImpact) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].update_impact = impact;
        }
    }

    pub(crate) fn add_named_object(&mut self, cause: ProblemCause, object: ObjectKey) {
        if let ProblemCause::Listed(index) = cause
            && self.named_pages.insert((index, object.page_path()))
        {
            let problem = &mut self.problems[index];
            if problem.objects.len() < MAX_NAMED_OBJECTS {
                problem.objects.push(object.clone().into());
            } else {
                problem.other_objects += 1;
            }
        }
        self.add_unnamed_object(cause, object);
    }

    pub(crate) fn add_unnamed_object(&mut self, cause: ProblemCause, object: ObjectKey) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].affected.insert(object.clone());
        }
        self.causes.entry(object).or_insert(cause);
    }

    /// Raises the problem to the severity "down", and adds the workload to its headline.
    pub(crate) fn add_stopped_application(&mut self, cause: ProblemCause, workload: ObjectKey) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].severity = ProblemSeverity::Down;
            self.stopped_applications.entry(index).or_default().insert(workload);
        }
    }

    /// Adds the sentences and the repairs of a fault that the problem does not have yet.
    pub(crate) fn merge_fault(&mut self, cause: ProblemCause, fault: &ObjectFault) {
        let ProblemCause::Listed(index) = cause else { return };
        let mut diagnosis = std::mem::take(&mut self.problems[index].diagnosis);
        for sentence in fault.explanation.split_inclusive(". ").map(str::trim_end) {
            if !diagnosis.explanation.contains(sentence) {
                diagnosis = diagnosis.with_fact(sentence);
            }
        }
        let mut remedy = fault.remedy();
        remedy.steps.retain(|step| {
            matches!(step.action, Some(RemedyAction::CorrectObject { .. } | RemedyAction::Physical { .. }))
                && !diagnosis.remedy.steps.iter().any(|known| known.text == step.text)
        });
        self.problems[index].diagnosis = diagnosis.with_later_steps(remedy);
    }

    pub(crate) fn is_advice(&self, cause: ProblemCause) -> bool {
        matches!(cause, ProblemCause::Listed(index) if self.problems[index].severity == ProblemSeverity::Advice)
    }

    pub(crate) fn add_reporting_node(&mut self, cause: ProblemCause, node_name: &str) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].reporting_nodes.insert(node_name.to_owned());
        }
    }

    pub(crate) fn find_problem(&self, kind: ProblemKind, object: &ObjectKey) -> Option<ProblemCause> {
        self.indexes_by_id.get(&object.problem_key(kind).to_id()).copied().map(ProblemCause::Listed)
    }

    /// Whether the object that causes a problem has this kind, such as `Service`.
    pub(crate) fn is_problem_of_kind(&self, cause: ProblemCause, object_kind: &str) -> bool {
        matches!(cause, ProblemCause::Listed(index) if self.problems[index].key.kind == object_kind)
    }

    pub(crate) fn cause_of(&self, object: &ObjectKey) -> Option<ProblemCause> {
        self.causes.get(object).copied()
    }

    /// Returns the most severe problems first. Within a severity, they keep the order in which they were added.
    pub(crate) fn into_problems(mut self) -> Vec<ClusterProblem> {
        for (index, applications) in &self.stopped_applications {
            let subject = match &Vec::from_iter(applications)[..] {
                [] => continue,
                [only] => format!("{only} is"),
                [first, second] => format!("{first} and {second} are"),
                [first, others @ ..] => format!("{first} and {} other applications are", others.len()),
            };
            let headline = &mut self.problems[*index].headline;
            *headline = format!("{headline}, so {subject} down");
        }
        self.problems.sort_by_key(|problem| problem.severity);
        self.problems
    }
}

fn default_headline(key: &ProblemKey, diagnosis: &Diagnosis) -> String {
    let sentence = diagnosis.explanation.split(". ").next().unwrap_or_default().trim_end_matches('.');
    let name = ObjectKey::new(&key.kind, &key.namespace, &key.name).to_string();
    if name.is_empty() || sentence.split([' ', ',', ':']).any(|word| word == name) {
        return sanitize_name(sentence);
    }
    sanitize_name(&format!("{name}: {sentence}"))
}
