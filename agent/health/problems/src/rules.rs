//! Lists what does not work.
//!
//! Causes are found before their symptoms: nodes, then claims, workloads, Services and sites. An object that fails
//! because of an earlier object joins that problem, and is not listed again.
//!
//! The rules have no state. They read durations from the timestamps of the objects, so all nodes get the same list.

mod delays;
mod events;
mod jobs;
mod nodes;
mod objects;
mod pods;
mod recovery;
mod reported;
mod storage;
mod volumes;
mod workloads;

use std::collections::BTreeMap;

use cluster::raft_status::RaftStatus;
use jiff::Timestamp;
use problem_kinds::ProblemKind;

use crate::cluster_cache::ClusterCache;
use crate::collector::{ClusterProblem, ProblemCause, ProblemCollector};
use crate::diagnosis::Diagnosis;
use crate::machines::MachineCache;
use crate::object_key::ObjectKey;
use crate::rows::PodRow;
pub use events::EventIndex;
pub use nodes::needs_stored_volumes;
pub use pods::explain_pod;
pub(crate) use recovery::{is_proven_working, was_given_up};

pub const MAX_PROBLEMS: usize = 20;

struct ProblemSources<'a> {
    cache: &'a ClusterCache,
    raft: &'a RaftStatus,
    machines: &'a MachineCache,
    now: Timestamp,
    events: EventIndex<'a>,
    /// The newest pod comes first, because it shows the effect of the owner's last change.
    pods_by_workload: BTreeMap<ObjectKey, Vec<&'a PodRow>>,
}

impl<'a> ProblemSources<'a> {
    fn new(
        cache: &'a ClusterCache,
        raft: &'a RaftStatus,
        machines: &'a MachineCache,
        now: Timestamp,
    ) -> Self {
        let mut pods: Vec<&PodRow> = cache.pods.rows().collect();
        pods.sort_by_key(|pod| std::cmp::Reverse(pod.creation_timestamp));
        let mut pods_by_workload = BTreeMap::<_, Vec<_>>::new();
        for pod in pods {
            pods_by_workload.entry(cache.workload_of(pod)).or_default().push(pod);
        }
        Self { cache, raft, machines, now, events: EventIndex::new(cache), pods_by_workload }
    }

    fn pods_of(&self, workload: &ObjectKey) -> &[&'a PodRow] {
        self.pods_by_workload.get(workload).map_or(&[], Vec::as_slice)
    }

    fn is_workload_down(&self, workload: &ObjectKey) -> bool {
        !self
            .pods_of(workload)
            .iter()
            .any(|pod| pod.is_ready && !pod.is_terminating() && !self.cache.is_pod_down(pod))
    }
}

/// Returns the diagnosis of the node that keeps a pod from running.
pub fn explain_pod_by_node(
    pod: &PodRow,
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
    now: Timestamp,
) -> Option<Diagnosis> {
    let mut problems = ProblemCollector::default();
    let sources = ProblemSources::new(cache, raft, machines, now);
    storage::add_failed_nodes(&mut problems, &sources);
    nodes::add_node_problems(&mut problems, &sources);
    let mut problems = problems.into_problems().into_iter();
    problems.find(|problem| problem.affected.contains(&pod.key())).map(|problem| problem.diagnosis)
}

/// Returns the most severe problems first. Within a severity, problems that can cause others come first.
pub(crate) fn collect_problems(
    cache: &ClusterCache,
    raft: &RaftStatus,
    machines: &MachineCache,
    now: Timestamp,
) -> Vec<ClusterProblem> {
    let sources = ProblemSources::new(cache, raft, machines, now);
    let mut problems = ProblemCollector::default();
    nodes::add_leader_problem(&mut problems, &sources);
    storage::add_failed_nodes(&mut problems, &sources);
    nodes::add_node_problems(&mut problems, &sources);
    nodes::add_majority_problem(&mut problems, &sources);
    nodes::add_machine_problems(&mut problems, &sources);
    objects::add_claim_problems(&mut problems, &sources);
    volumes::add_stopped_writers(&mut problems, &sources);
    reported::add_failed_name_servers(&mut problems, &sources);
    workloads::add_workload_problems(&mut problems, &sources);
    // Without a leader, no controller starts Jobs, and the cached times are outdated.
    if raft.leader.is_some() {
        jobs::add_job_problems(&mut problems, &sources);
    }
    objects::add_service_problems(&mut problems, &sources);
    reported::add_reported_problems(&mut problems, &sources, reported::is_backend_fault);
    objects::add_site_problems(&mut problems, cache);
    reported::add_reported_problems(&mut problems, &sources, |fault| {
        !reported::is_backend_fault(fault)
            && !fault.is(ProblemKind::VolumesUnprotected)
            && !fault.is(ProblemKind::ExternalServerSilent)
    });
    volumes::add_unprotected_volumes(&mut problems, &sources);
    objects::add_shared_services(&mut problems, cache);
    problems.into_problems()
}

/// Attributes a pod to the problem of another object. That problem also names the pod's workload, unless the pod has ended
/// or is being deleted, and the workload has all replicas without it.
fn add_pod_with_workload(
    problems: &mut ProblemCollector,
    cause: ProblemCause,
    sources: &ProblemSources<'_>,
    pod: &PodRow,
) {
    problems.add_unnamed_object(cause, pod.key());
    let workload = sources.cache.workload_of(pod);
    let lacks_replicas = sources.cache.replicated_workload(&workload).is_some_and(|row| row.lacks_replicas());
    if lacks_replicas || (pod.is_active() && !pod.is_terminating()) {
        if pod.job_uid().is_none() && sources.is_workload_down(&workload) {
            problems.add_stopped_application(cause, workload.clone());
        }
        problems.add_named_object(cause, workload);
    }
}

#[cfg(test)]
mod tests;
