//! Finds the problems of workloads, claims, Services and Ingresses.

use std::collections::{BTreeMap, BTreeSet};

use api_client::selector::contains_labels;

use super::jobs::FinishedJobs;
use crate::data::cluster_cache::ClusterCache;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::objects::{
    diagnose_claim_event, diagnose_failed_creation, diagnose_failed_job, diagnose_lost_claim,
    diagnose_missing_backend_port, diagnose_missing_backend_service,
    diagnose_service_without_ready_endpoints,
};
use crate::rows::{EventRow, JobState, ReplicatedWorkload, ServiceRow};

/// The status of these workloads does not say why pods are missing. They retry the creation of a pod, so its event
/// stays while it fails.
const WORKLOADS_WITHOUT_FAILURE_CONDITION: [&str; 3] = ["StatefulSet", "DaemonSet", "Job"];

/// A problem of an object that has no page of its own.
pub(super) struct ObjectProblem<'a> {
    pub(super) namespace: &'a str,
    pub(super) name: &'a str,
    pub(super) diagnosis: Diagnosis,
}

pub(super) fn workload_problems<'a>(
    cache: &'a ClusterCache,
    jobs: &FinishedJobs<'_>,
) -> Vec<ObjectProblem<'a>> {
    let deployments = cache.replicated_workloads().filter_map(|row| {
        Some(ObjectProblem { namespace: &row.namespace, name: &row.name, diagnosis: row.problem.clone()? })
    });
    let mut problems: Vec<_> = deployments.collect();
    for kind in WORKLOADS_WITHOUT_FAILURE_CONDITION {
        let failures = newest_events(cache, kind)
            .filter(|event| event.reason == "FailedCreate" && may_lack_pods(cache, kind, event));
        problems.extend(
            failures.map(|event| event_problem(event, diagnose_failed_creation(kind, &event.message))),
        );
    }
    let job_failures = cache.events.rows().filter(|event| jobs.is_failure(event));
    problems.extend(job_failures.map(|event| event_problem(event, diagnose_failed_job(&event.message))));
    problems
}

/// False if the workload of an event is known to be deleted, finished or complete.
fn may_lack_pods(cache: &ClusterCache, kind: &str, event: &EventRow) -> bool {
    let (namespace, name) = (event.namespace.as_str(), event.object_name());
    let lacks_pods = |row: &ReplicatedWorkload| row.ready_replicas < row.desired_replicas;
    match kind {
        "StatefulSet" => cache.stateful_sets.may_contain(namespace, name, |row| lacks_pods(&row.0)),
        "DaemonSet" => cache.daemon_sets.may_contain(namespace, name, |row| lacks_pods(&row.0)),
        _ => cache.jobs.may_contain(namespace, name, |row| row.progress.state == JobState::Running),
    }
}

/// Only events tell why a claim has no volume. Without the list of claims, the volumes tell which ones are bound.
pub(super) fn claim_problems(cache: &ClusterCache) -> Vec<ObjectProblem<'_>> {
    if !cache.volumes.was_listed() {
        return Vec::new();
    }
    let bound_claims = cache.volumes.rows().filter_map(|row| row.claim.as_ref());
    let bound_claims: BTreeSet<(&str, &str)> =
        bound_claims.map(|claim| (claim.namespace.as_str(), claim.name.as_str())).collect();
    let lost_claims = cache.claims.rows().filter(|row| row.phase == "Lost").map(|row| ObjectProblem {
        namespace: &row.namespace,
        name: &row.name,
        diagnosis: diagnose_lost_claim(),
    });
    newest_events(cache, "PersistentVolumeClaim")
        .filter(|event| !bound_claims.contains(&(event.namespace.as_str(), event.object_name())))
        .filter(|event| {
            cache.claims.may_contain(&event.namespace, event.object_name(), |row| row.phase == "Pending")
        })
        .filter_map(|event| Some(event_problem(event, diagnose_claim_event(&event.reason, &event.message)?)))
        .chain(lost_claims)
        .collect()
}

/// A Service without a selector is left out, because other programs decide whether it needs endpoints.
pub(super) fn service_problems(cache: &ClusterCache) -> Vec<ObjectProblem<'_>> {
    if !cache.endpoint_slices.was_listed() {
        return Vec::new();
    }
    let (mut with_endpoints, mut with_ready_endpoints) = (BTreeSet::new(), BTreeSet::new());
    for slice in cache.endpoint_slices.rows().filter(|slice| slice.has_endpoints) {
        with_endpoints.insert((&slice.namespace, &slice.service_name));
        if slice.has_ready_endpoints {
            with_ready_endpoints.insert((&slice.namespace, &slice.service_name));
        }
    }
    let is_scaled_to_zero = |service: &ServiceRow| {
        let mut workloads = cache.replicated_workloads().filter(|row| row.namespace == service.namespace);
        workloads.any(|row| contains_labels(service.selector.as_ref(), row.stopped_pod_labels.as_ref()))
    };
    let problems = cache.services.rows().filter_map(|service| {
        let key = (&service.namespace, &service.name);
        if service.selector.is_none() || with_ready_endpoints.contains(&key) || is_scaled_to_zero(service) {
            return None;
        }
        let diagnosis = diagnose_service_without_ready_endpoints(with_endpoints.contains(&key));
        Some(ObjectProblem { namespace: &service.namespace, name: &service.name, diagnosis })
    });
    problems.collect()
}

pub(super) fn ingress_problems(cache: &ClusterCache) -> Vec<ObjectProblem<'_>> {
    if !cache.services.was_listed() {
        return Vec::new();
    }
    let problems = cache.ingresses.rows().filter_map(|ingress| {
        let diagnosis = ingress.backends.iter().find_map(|backend| {
            match cache.services.get(&ingress.namespace, &backend.service_name) {
                None => Some(diagnose_missing_backend_service(&backend.service_name)),
                Some(service) if service.accepts_port(&backend.port) => None,
                Some(service) => Some(diagnose_missing_backend_port(&service.name, &backend.port)),
            }
        })?;
        Some(ObjectProblem { namespace: &ingress.namespace, name: &ingress.name, diagnosis })
    });
    problems.collect()
}

/// The newest event about each object of a kind. An object that was created again counts as the same one.
fn newest_events<'a>(cache: &'a ClusterCache, kind: &str) -> impl Iterator<Item = &'a EventRow> + use<'a> {
    let prefix = format!("{}/", kind.to_lowercase());
    let mut events = BTreeMap::new();
    for event in cache.events.rows().filter(|event| event.object.starts_with(&prefix)) {
        let newest = events.entry((&event.namespace, &event.object)).or_insert(event);
        // Within a second, the names of events have the order of their creation.
        if newest.last_timestamp <= event.last_timestamp {
            *newest = event;
        }
    }
    events.into_values()
}

fn event_problem(event: &EventRow, diagnosis: Diagnosis) -> ObjectProblem<'_> {
    ObjectProblem { namespace: &event.namespace, name: event.object_name(), diagnosis }
}
