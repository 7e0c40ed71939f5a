//! Lists what does not work, with an explanation and a next step.
//!
//! Causes are found before their symptoms: nodes, then workloads and claims, pods, Services and sites. An object that fails
//! because of an earlier one joins that problem, and is not listed again.

mod collector;
mod jobs;
mod nodes;
mod objects;
mod reported;

use std::collections::BTreeMap;

use cluster::raft_status::RaftStatus;
use jiff::Timestamp;

use crate::cluster_cache::{ClusterCache, RowCache};
use crate::machines::MachineCache;
use crate::diagnosis::{Diagnosis, diagnose_event};
use crate::filter::RowFilter;
use crate::rows::{EventRow, PodRow, ReplicatedWorkload};
pub use collector::ClusterProblem;
use collector::{ObjectKey, ProblemCause, ProblemCollector};
use jobs::FinishedJobs;
pub use nodes::needs_stored_volumes;

pub const MAX_PROBLEMS: usize = 20;
/// All failures of a workload's pods have this reason in their id, because a pod alternates between them.
const FAILING_PODS_REASON: &str = "PodsFail";

#[derive(Clone, Copy)]
struct ProblemSources<'a> {
    cache: &'a ClusterCache,
    raft: &'a RaftStatus,
    machines: &'a MachineCache,
    now: Timestamp,
}

/// The newest warning about each object, by namespace and object.
pub type NewestWarnings<'a> = BTreeMap<(&'a str, &'a str), &'a EventRow>;

pub fn newest_warnings(events: &RowCache<EventRow>) -> NewestWarnings<'_> {
    let mut warnings = NewestWarnings::new();
    for event in events.rows().filter(|event| event.type_ != "Normal") {
        let newest = warnings.entry((event.namespace.as_str(), event.object.as_str())).or_insert(event);
        if newest.last_timestamp < event.last_timestamp {
            *newest = event;
        }
    }
    warnings
}

/// Explains why a pod does not run. For a pod that starts or is not ready, only an event knows the reason.
pub fn explain_pod(pod: &PodRow, warnings: &NewestWarnings<'_>) -> Option<Diagnosis> {
    match &pod.problem {
        // After a reboot or a restore, a volume can keep the containers from starting again.
        Some(problem) if pod.is_active() && pod.status.ends_with("ContainerStatusUnknown") => {
            explain_pod_by_event(pod, warnings).or_else(|| Some(problem.clone()))
        }
        None if pod.is_starting() => explain_pod_by_event(pod, warnings),
        problem => problem.clone(),
    }
}

fn explain_pod_by_event(pod: &PodRow, warnings: &NewestWarnings<'_>) -> Option<Diagnosis> {
    let object = format!("pod/{}", pod.name);
    let event = warnings.get(&(pod.namespace.as_str(), object.as_str()))?;
    // An earlier pod may have had the same name, and warnings about the start are obsolete when a pod runs.
    let is_current = event.last_timestamp >= pod.creation_timestamp;
    let is_about_probe = event.reason == "Unhealthy";
    let is_running = pod.status == "Running";
    diagnose_event(&event.reason, &event.message).filter(|_| is_current && is_about_probe == is_running)
}

/// Returns the diagnosis of the node that keeps a pod from running.
pub fn explain_pod_by_node(
    pod: &PodRow,
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
) -> Option<Diagnosis> {
    let filter = RowFilter::default();
    let mut problems = ProblemCollector::new(&filter);
    nodes::add_node_problems(&mut problems, &ProblemSources { cache, raft, machines, now: Timestamp::now() });
    let mut problems = problems.into_problems().into_iter();
    problems
        .find(|problem| problem.affects("Pod", &pod.namespace, &pod.name))
        .map(|problem| problem.diagnosis)
}

/// Returns the problems that affect an object that matches the filter. Those that can cause others come first.
pub fn collect_problems(
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
    warnings: &NewestWarnings<'_>,
    filter: &RowFilter,
) -> Vec<ClusterProblem> {
    let sources = ProblemSources { cache, raft, machines, now: Timestamp::now() };
    let finished_jobs = FinishedJobs::new(cache);
    let mut problems = ProblemCollector::new(filter);
    nodes::add_leader_problem(&mut problems, &sources);
    nodes::add_node_problems(&mut problems, &sources);
    nodes::add_majority_problem(&mut problems, &sources);
    nodes::add_machine_problems(&mut problems, &sources);
    objects::add_workload_problems(&mut problems, cache, &finished_jobs);
    objects::add_claim_problems(&mut problems, cache);
    add_pod_problems(&mut problems, cache, warnings, &finished_jobs);
    objects::add_service_problems(&mut problems, cache);
    reported::add_reported_problems(&mut problems, &sources, reported::is_backend_fault);
    objects::add_site_problems(&mut problems, cache);
    reported::add_reported_problems(&mut problems, &sources, |fault| !reported::is_backend_fault(fault));
    problems.into_problems()
}

fn add_pod_problems(
    problems: &mut ProblemCollector<'_>,
    cache: &ClusterCache,
    warnings: &NewestWarnings<'_>,
    finished_jobs: &FinishedJobs<'_>,
) {
    // A workload gets the diagnosis of its first pod, and an active pod knows more than one that has ended.
    let (active_pods, ended_pods): (Vec<_>, Vec<_>) = cache.pods.rows().partition(|pod| pod.is_active());
    let ended_pods = ended_pods.into_iter().filter(|pod| !has_recovered_workload(cache, pod));
    for pod in active_pods.into_iter().chain(ended_pods) {
        if finished_jobs.contains_pod(pod) || problems.cause_of(&ObjectKey::pod(pod)).is_some() {
            continue;
        }
        let Some(diagnosis) = explain_pod(pod, warnings) else { continue };
        let mut claims = pod.claim_names.iter().filter(|_| pod.node_name.is_empty());
        if let Some(cause) =
            claims.find_map(|name| problems.cause_of(&ObjectKey::claim(&pod.namespace, name)))
        {
            add_pod_with_workload(problems, cause, cache, pod);
            continue;
        }
        let workload = ObjectKey::workload_of(pod);
        let cause =
            problems.add_problem(workload.problem_id(FAILING_PODS_REASON), ObjectKey::pod(pod), diagnosis);
        problems.add_pod(cause, pod);
        problems.add_unnamed_object(cause, workload);
    }
}

/// Attributes a pod to the problem of another object. That problem names the pod's workload while it lacks replicas.
fn add_pod_with_workload(
    problems: &mut ProblemCollector<'_>,
    cause: ProblemCause,
    cache: &ClusterCache,
    pod: &PodRow,
) {
    problems.add_pod(cause, pod);
    if !has_recovered_workload(cache, pod) {
        problems.add_named_object(cause, ObjectKey::workload_of(pod));
    }
}

/// Whether a pod has ended or is being deleted, and its workload has all replicas without it. Such a pod can stay for months.
fn has_recovered_workload(cache: &ClusterCache, pod: &PodRow) -> bool {
    let is_complete = |row: &ReplicatedWorkload| {
        row.ready_replicas >= row.desired_replicas
            && ObjectKey::new(row.kind, &row.namespace, &row.name) == ObjectKey::workload_of(pod)
    };
    (!pod.is_active() || pod.is_terminating())
        && cache.replicated_workloads().filter(|row| row.namespace == pod.namespace).any(is_complete)
}

#[cfg(test)]
mod tests;
