//! Finds the problems of workloads, claims, Services and sites.

use std::collections::{BTreeMap, BTreeSet};

use api_client::selector::contains_labels;

use super::FAILING_PODS_REASON;
use crate::collector::{ObjectKey, ProblemCause, ProblemCollector};
use super::jobs::FinishedJobs;
use crate::cluster_cache::ClusterCache;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::objects::{
    diagnose_claim_event, diagnose_failed_creation, diagnose_failed_job, diagnose_lost_claim,
    diagnose_missing_backend_port, diagnose_missing_backend_service,
    diagnose_service_without_ready_endpoints,
};
use crate::rows::{EventRow, IngressRow, JobState, PodRow, ReplicatedWorkload, ServiceRow};

/// The status of these workloads does not say why pods are missing. They retry the creation of a pod, so its event
/// stays while it fails.
const WORKLOADS_WITHOUT_FAILURE_CONDITION: [&str; 3] = ["StatefulSet", "DaemonSet", "Job"];

const FAILED_CREATE_REASON: &str = "FailedCreate";
/// A claim without a volume has this reason in its id, whether it has lost the volume or never had one.
const UNBOUND_CLAIM_REASON: &str = "Unbound";

pub(super) fn add_workload_problems(
    problems: &mut ProblemCollector<'_>,
    cache: &ClusterCache,
    jobs: &FinishedJobs<'_>,
) {
    for row in cache.replicated_workloads() {
        if let Some(diagnosis) = row.problem.clone() {
            let key = ObjectKey::new(row.kind, &row.namespace, &row.name);
            problems.add_problem(key.problem_id(FAILED_CREATE_REASON), key, diagnosis);
        }
    }
    for kind in WORKLOADS_WITHOUT_FAILURE_CONDITION {
        let failures = newest_events(cache, kind)
            .filter(|event| event.reason == FAILED_CREATE_REASON && may_lack_pods(cache, kind, event));
        for event in failures {
            let key = ObjectKey::new(kind, &event.namespace, event.object_name());
            let diagnosis = diagnose_failed_creation(kind, &event.message);
            problems.add_problem(key.problem_id(FAILED_CREATE_REASON), key, diagnosis);
        }
    }
    for event in cache.events.rows().filter(|event| jobs.is_failure(event)) {
        let key = ObjectKey::new("Job", &event.namespace, event.object_name());
        problems.add_problem(key.problem_id(FAILING_PODS_REASON), key, diagnose_failed_job(&event.message));
    }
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
pub(super) fn add_claim_problems(problems: &mut ProblemCollector<'_>, cache: &ClusterCache) {
    if !cache.volumes.was_listed() {
        return;
    }
    for event in newest_events(cache, "PersistentVolumeClaim") {
        let (namespace, name) = (event.namespace.as_str(), event.object_name());
        if cache.volume_of_claim(namespace, name).is_none()
            && cache.claims.may_contain(namespace, name, |row| row.phase == "Pending")
            && let Some(diagnosis) = diagnose_claim_event(&event.reason, &event.message)
        {
            let key = ObjectKey::claim(namespace, name);
            problems.add_problem(key.problem_id(UNBOUND_CLAIM_REASON), key, diagnosis);
        }
    }
    for row in cache.claims.rows().filter(|row| row.phase == "Lost") {
        let key = ObjectKey::claim(&row.namespace, &row.name);
        problems.add_problem(key.problem_id(UNBOUND_CLAIM_REASON), key, diagnose_lost_claim());
    }
}

/// A Service without a selector is left out, because other programs decide whether it needs endpoints.
pub(super) fn add_service_problems(problems: &mut ProblemCollector<'_>, cache: &ClusterCache) {
    if !cache.endpoint_slices.was_listed() {
        return;
    }
    let (mut with_endpoints, mut with_ready_endpoints) = (BTreeSet::new(), BTreeSet::new());
    for slice in cache.endpoint_slices.rows().filter(|slice| slice.has_endpoints) {
        with_endpoints.insert((&slice.namespace, &slice.service_name));
        if slice.has_ready_endpoints {
            with_ready_endpoints.insert((&slice.namespace, &slice.service_name));
        }
    }
    for service in cache.services.rows().filter(|service| service.selector.is_some()) {
        let name = (&service.namespace, &service.name);
        if with_ready_endpoints.contains(&name) {
            continue;
        }
        let key = ObjectKey::new("Service", &service.namespace, &service.name);
        if let Some(cause) = find_service_cause(problems, cache, service) {
            problems.add_named_object(cause, key);
        } else if selected_workloads(cache, service).all(|row| row.desired_replicas > 0) {
            let diagnosis = diagnose_service_without_ready_endpoints(with_endpoints.contains(&name));
            problems.add_problem(key.problem_id("NoEndpoints"), key, diagnosis);
        }
    }
}

fn selected_workloads<'a>(
    cache: &'a ClusterCache,
    service: &'a ServiceRow,
) -> impl Iterator<Item = &'a ReplicatedWorkload> {
    cache.replicated_workloads().filter(|row| {
        row.namespace == service.namespace
            && contains_labels(service.selector.as_ref(), row.pod_labels.as_ref())
    })
}

/// Returns the cause that keeps the pods of a Service from becoming ready.
fn find_service_cause(
    problems: &ProblemCollector<'_>,
    cache: &ClusterCache,
    service: &ServiceRow,
) -> Option<ProblemCause> {
    let is_selected = |pod: &&PodRow| {
        pod.namespace == service.namespace && contains_labels(service.selector.as_ref(), pod.labels.as_ref())
    };
    let mut pods: Vec<&PodRow> = cache.pods.rows().filter(is_selected).collect();
    // A replacement can fail for another reason than the pod that it replaces.
    pods.sort_by_key(|pod| (!pod.is_active(), pod.is_terminating()));
    let workloads =
        selected_workloads(cache, service).map(|row| ObjectKey::new(row.kind, &row.namespace, &row.name));
    pods.into_iter().map(ObjectKey::pod).chain(workloads).find_map(|key| problems.cause_of(&key))
}

/// Lists Ingresses without their backend, and adds sites to the problems of their Services.
pub(super) fn add_site_problems(problems: &mut ProblemCollector<'_>, cache: &ClusterCache) {
    for ingress in cache.ingresses.rows() {
        let key = ObjectKey::new("Ingress", &ingress.namespace, &ingress.name);
        if let Some(diagnosis) = diagnose_ingress(cache, ingress) {
            problems.add_problem(key.problem_id("BackendNotFound"), key.clone(), diagnosis);
        }
        for backend in &ingress.backends {
            add_site_of_service(problems, &key, &ingress.namespace, &backend.service_name);
        }
    }
    for route in cache.http_routes.rows() {
        let key = ObjectKey::new("HTTPRoute", &route.namespace, &route.name);
        for (namespace, name) in &route.backend_services {
            add_site_of_service(problems, &key, namespace, name);
        }
    }
}

pub(super) fn diagnose_ingress(cache: &ClusterCache, ingress: &IngressRow) -> Option<Diagnosis> {
    if !cache.services.was_listed() {
        return None;
    }
    ingress.backends.iter().find_map(|backend| {
        match cache.services.get(&ingress.namespace, &backend.service_name) {
            None => Some(diagnose_missing_backend_service(&backend.service_name)),
            Some(service) if service.accepts_port(&backend.port) => None,
            Some(service) => Some(diagnose_missing_backend_port(&service.name, &backend.port)),
        }
    })
}

fn add_site_of_service(
    problems: &mut ProblemCollector<'_>,
    site: &ObjectKey,
    namespace: &str,
    service: &str,
) {
    if let Some(cause) = problems.cause_of(&ObjectKey::new("Service", namespace, service)) {
        problems.add_named_object(cause, site.clone());
    }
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
