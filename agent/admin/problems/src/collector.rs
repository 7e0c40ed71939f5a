//! Gathers causes, and the objects that each cause affects.

use std::collections::{BTreeMap, BTreeSet};

use agent_socket::ProblemKey;
use machine_monitor::UpdateImpact;
use serde::Serialize;

use crate::diagnosis::Diagnosis;
use crate::filter::{RowFilter, encode_url_component, filtered_page_path};
use crate::rows::PodRow;

/// A problem names this many objects, and counts the others.
const MAX_NAMED_OBJECTS: usize = 5;
/// A CronJob appends the scheduled minute since 1970 to the names of its Jobs.
const CRON_JOB_SUFFIX_DIGITS: usize = 8;

/// One cause, with the objects that it affects.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterProblem {
    /// Stays the same while the cause lasts.
    pub id: String,
    #[serde(skip)]
    pub key: ProblemKey,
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
    affected: BTreeSet<ObjectKey>,
    #[serde(skip)]
    matches_filter: bool,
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

/// Identifies an object. The default stands for the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectKey {
    kind: String,
    namespace: String,
    name: String,
}

impl ObjectKey {
    pub(super) fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(super) fn node(name: &str) -> Self {
        Self::new("Node", "", name)
    }

    pub(super) fn claim(namespace: &str, name: &str) -> Self {
        Self::new("PersistentVolumeClaim", namespace, name)
    }

    pub(super) fn pod(pod: &PodRow) -> Self {
        Self::new("Pod", &pod.namespace, &pod.name)
    }

    /// The controller that outlives a pod, or the pod itself if it has no controller.
    pub(super) fn workload_of(pod: &PodRow) -> Self {
        let Some(owner) = &pod.owner else { return Self::pod(pod) };
        match &owner.deployment_name {
            Some(name) => Self::new("Deployment", &pod.namespace, name),
            None => Self::new(&owner.kind, &pod.namespace, &owner.name),
        }
    }

    /// All Jobs of a CronJob have the same id, so a CronJob that always fails is one problem.
    pub(super) fn problem_id(&self, reason: &str) -> ProblemKey {
        let Self { kind, namespace, name } = self;
        let is_schedule = |suffix: &str| {
            suffix.len() == CRON_JOB_SUFFIX_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_digit())
        };
        let (kind, name) = match name.rsplit_once('-') {
            Some((cron_job, suffix)) if kind == "Job" && is_schedule(suffix) => ("CronJob", cron_job),
            _ => (kind.as_str(), name.as_str()),
        };
        let [kind, namespace, name, reason] = [kind, namespace, name, reason].map(str::to_owned);
        ProblemKey { kind, namespace, name, reason, is_reported: false }
    }

    fn page_path(&self) -> String {
        let (namespace, name) = (encode_url_component(&self.namespace), encode_url_component(&self.name));
        match self.kind.as_str() {
            "Node" => format!("/nodes/{name}"),
            "Pod" => format!("/pods/{namespace}/{name}"),
            _ => filtered_page_path(&self.namespace, &self.name),
        }
    }
}

/// Why an object does not work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProblemCause {
    /// The index of a problem in its [`ProblemCollector`].
    Listed(usize),
    /// The object waits for an upgrade that goes as planned, so nothing is listed.
    PlannedUpgrade,
}

pub(super) struct ProblemCollector<'a> {
    filter: &'a RowFilter,
    problems: Vec<ClusterProblem>,
    indexes_by_id: BTreeMap<String, usize>,
    /// The first cause that was found for each object.
    causes: BTreeMap<ObjectKey, ProblemCause>,
    /// A Deployment and its Service often have the same name and page. A problem names that page once.
    named_pages: BTreeSet<(usize, String)>,
}

impl<'a> ProblemCollector<'a> {
    pub(super) fn new(filter: &'a RowFilter) -> Self {
        Self {
            filter,
            problems: Vec::new(),
            indexes_by_id: BTreeMap::new(),
            causes: BTreeMap::new(),
            named_pages: BTreeSet::new(),
        }
    }

    /// Adds a problem of an object. If the id is already listed, the earlier diagnosis stays.
    pub(super) fn add_problem(
        &mut self,
        key: ProblemKey,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let is_of_cluster = object.kind.is_empty();
        let index = *self.indexes_by_id.entry(key.to_id()).or_insert_with_key(|id| {
            self.problems.push(ClusterProblem {
                id: id.clone(),
                key,
                update_impact: UpdateImpact::default(),
                objects: Vec::new(),
                other_objects: 0,
                diagnosis,
                reporting_nodes: BTreeSet::new(),
                shows_detail: !matches!(object.kind.as_str(), "Node" | "Pod"),
                affected: BTreeSet::new(),
                matches_filter: is_of_cluster,
            });
            self.problems.len() - 1
        });
        if !is_of_cluster {
            self.add_named_object(ProblemCause::Listed(index), object);
        }
        ProblemCause::Listed(index)
    }

    /// Adds a problem during which no node may reboot for an update.
    pub(super) fn add_blocking_problem(
        &mut self,
        key: ProblemKey,
        object: ObjectKey,
        diagnosis: Diagnosis,
    ) -> ProblemCause {
        let cause = self.add_problem(key, object, diagnosis);
        self.set_update_impact(cause, UpdateImpact::Blocks);
        cause
    }

    pub(super) fn set_update_impact(&mut self, cause: ProblemCause, impact: UpdateImpact) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].update_impact = impact;
        }
    }

    pub(super) fn add_named_object(&mut self, cause: ProblemCause, object: ObjectKey) {
        let page = object.page_path();
        if let ProblemCause::Listed(index) = cause
            && self.named_pages.insert((index, page.clone()))
        {
            let problem = &mut self.problems[index];
            if problem.objects.len() < MAX_NAMED_OBJECTS {
                let ObjectKey { kind, namespace, name } = object.clone();
                problem.objects.push(AffectedObject { kind, namespace, name, page });
            } else {
                problem.other_objects += 1;
            }
        }
        self.add_unnamed_object(cause, object);
    }

    pub(super) fn add_unnamed_object(&mut self, cause: ProblemCause, object: ObjectKey) {
        if let ProblemCause::Listed(index) = cause {
            let problem = &mut self.problems[index];
            problem.matches_filter |= self.filter.matches(&object.namespace, [&object.name]);
            problem.affected.insert(object.clone());
        }
        self.causes.entry(object).or_insert(cause);
    }

    /// Records the cause of a pod without naming the pod. A filter also finds the problem by the pod's status and node.
    pub(super) fn add_pod(&mut self, cause: ProblemCause, pod: &PodRow) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].matches_filter |= pod.matches(self.filter);
        }
        self.add_unnamed_object(cause, ObjectKey::pod(pod));
    }

    pub(super) fn add_reporting_node(&mut self, cause: ProblemCause, node_name: &str) {
        if let ProblemCause::Listed(index) = cause {
            self.problems[index].reporting_nodes.insert(node_name.to_owned());
        }
    }

    pub(super) fn cause_of(&self, object: &ObjectKey) -> Option<ProblemCause> {
        self.causes.get(object).copied()
    }

    /// Returns the problems that match the filter, in the order in which they were added.
    pub(super) fn into_problems(mut self) -> Vec<ClusterProblem> {
        self.problems.retain(|problem| problem.matches_filter);
        self.problems
    }
}
