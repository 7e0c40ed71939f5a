//! Finds the problems of claims, Services and sites.

use api_client::selector::contains_labels;
use problem_kinds::{ProblemKind, ProblemSeverity};

use super::delays::{error_delay, start_delay};
use super::{ProblemSources, add_pod_with_workload};
use crate::cluster_cache::ClusterCache;
use crate::collector::ProblemCollector;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::objects::{
    diagnose_lost_claim, diagnose_missing_backend_port, diagnose_missing_backend_service,
    diagnose_service_without_endpoints, diagnose_service_without_selector, diagnose_unbound_claim,
};
use crate::diagnosis::pod::FailureStage;
use crate::object_key::ObjectKey;
use crate::rows::{IngressRow, PodRow, ServiceRow};

/// A claim that waits for its first pod, or whose pod finds no node for another reason, has no problem.
pub(super) fn add_claim_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, .. } = *sources;
    let is_blocked_by_claim = |pod: &PodRow| match &pod.health.failure {
        Some(failure) => {
            failure.stage == FailureStage::WaitsForClaim
                && !pod.creation_timestamp.is_within(error_delay(), now)
        }
        // The scheduler has chosen a node, and waits for the provisioner.
        None => !pod.creation_timestamp.is_within(start_delay(), now),
    };
    for claim in cache.claims.rows().filter(|claim| claim.phase != "Bound") {
        let key = ObjectKey::claim(&claim.namespace, &claim.name);
        let event = sources.events.of_object(&key).next();
        let has_failed = event
            .is_some_and(|event| matches!(event.reason.as_str(), "ProvisioningFailed" | "FailedBinding"));
        let diagnosis = if claim.phase == "Lost" {
            diagnose_lost_claim(&key)
        } else if has_failed || cache.pods_waiting_for_claim(claim).any(is_blocked_by_claim) {
            let volumes = cache.volumes.rows().filter(|volume| volume.deleted_claim.as_ref() == Some(&key));
            let released_volumes = Vec::from_iter(volumes.map(|volume| volume.name.as_str()));
            let diagnosis = diagnose_unbound_claim(&key, &released_volumes)
                .with_detail(event.map_or("", |event| &event.message));
            // Without a pod, only the event shows the failure.
            Diagnosis { is_expiring: cache.pods_waiting_for_claim(claim).next().is_none(), ..diagnosis }
        } else {
            continue;
        };
        let cause = problems.add_problem(
            ProblemKind::ClaimUnbound,
            key,
            diagnosis.with_severity(ProblemSeverity::AtRisk),
        );
        for pod in cache.pods_waiting_for_claim(claim) {
            add_pod_with_workload(problems, cause, sources, pod);
        }
    }
}

/// A Service without a selector counts only if it has a site, because other programs decide whether it needs endpoints.
pub(super) fn add_service_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, .. } = *sources;
    if !cache.endpoint_slices.was_listed() || !cache.pods.was_listed() {
        return;
    }
    for service in cache
        .services
        .rows()
        .filter(|service| service.type_ != "ExternalName" && !cache.has_ready_endpoints(service))
    {
        let key = ObjectKey::new("Service", &service.namespace, &service.name);
        if service.selector.is_none() {
            if has_site(service, cache) && service.creation_timestamp.is_past_by(start_delay(), now) {
                problems.add_problem(
                    ProblemKind::NoEndpoints,
                    key.clone(),
                    diagnose_service_without_selector(&key),
                );
            }
            continue;
        }
        let is_selected = |pod: &&PodRow| contains_labels(service.selector.as_ref(), pod.labels.as_ref());
        let mut pods: Vec<&PodRow> = cache.pods.rows_in(&service.namespace).filter(is_selected).collect();
        // A replacement can fail for another reason than the pod that it replaces.
        pods.sort_by_key(|pod| (!pod.is_active(), pod.is_terminating()));
        let workloads = || cache.workloads_of_service(service).map(|row| row.key());
        if let Some(cause) =
            pods.iter().map(|pod| pod.key()).chain(workloads()).find_map(|key| problems.cause_of(&key))
        {
            problems.add_named_object(cause, key);
            continue;
        }
        // Whether a pod that is not ready starts or fails is decided by the rules for workloads.
        let selects_pods = pods.iter().any(|pod| pod.is_active()) || workloads().next().is_some();
        let has_ready_pod = pods.iter().any(|pod| {
            pod.is_ready && !pod.is_terminating() && !pod.health.transition_time.is_within(start_delay(), now)
        });
        if (!selects_pods || has_ready_pod) && !service.creation_timestamp.is_within(error_delay(), now) {
            let diagnosis = diagnose_service_without_endpoints(&key, selects_pods)
                .with_severity(severity_without_endpoints(service, cache));
            problems.add_problem(ProblemKind::NoEndpoints, key, diagnosis);
        }
    }
}

/// Charts and operators create internal Services that select no pod by design, most of them headless.
fn severity_without_endpoints(service: &ServiceRow, cache: &ClusterCache) -> ProblemSeverity {
    match service.cluster_ip.as_str() {
        _ if service.type_ != "ClusterIP" || has_site(service, cache) => ProblemSeverity::Down,
        "None" => ProblemSeverity::Advice,
        _ => ProblemSeverity::AtRisk,
    }
}

fn has_site(service: &ServiceRow, cache: &ClusterCache) -> bool {
    let ingresses = cache.ingresses.rows_in(&service.namespace);
    let mut route_backends = cache.http_routes.rows().flat_map(|route| &route.backend_services);
    ingresses.flat_map(|ingress| &ingress.backends).any(|backend| backend.service_name == service.name)
        || route_backends.any(|(namespace, name)| *namespace == service.namespace && *name == service.name)
}

/// A canary shares its Service on purpose, so the problem is only advice.
pub(super) fn add_shared_services(problems: &mut ProblemCollector, cache: &ClusterCache) {
    for service in cache.services.rows().filter(|service| service.selector.is_some()) {
        let mut workloads = cache.workloads_of_service(service).filter(|row| row.ready_replicas > 0);
        if let (Some(first), Some(second)) = (workloads.next(), workloads.next())
            && has_site(service, cache)
        {
            let key = ObjectKey::new("Service", &service.namespace, &service.name);
            let explanation =
                format!("The Service selects the pods of both {} and {}.", first.name, second.name);
            let remedy =
                key.correction_step("If these are different applications, add a label to `selector`");
            let diagnosis = Diagnosis::new(explanation, remedy).with_severity(ProblemSeverity::Advice);
            problems.add_harmless_problem(ProblemKind::KeepsWarning, key, diagnosis);
        }
    }
}

/// Lists Ingresses without their backend, and adds sites to the problems of their Services.
pub(super) fn add_site_problems(problems: &mut ProblemCollector, cache: &ClusterCache) {
    for ingress in cache.ingresses.rows() {
        let key = ObjectKey::new("Ingress", &ingress.namespace, &ingress.name);
        if let Some(diagnosis) = diagnose_ingress(cache, ingress) {
            problems.add_problem(ProblemKind::BackendNotFound, key.clone(), diagnosis);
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
    let key = ObjectKey::new("Ingress", &ingress.namespace, &ingress.name);
    ingress.backends.iter().find_map(|backend| {
        match cache.services.get(&ingress.namespace, &backend.service_name) {
            None => Some(diagnose_missing_backend_service(&key, &backend.service_name)),
            Some(service) if service.accepts_port(&backend.port) => None,
            Some(service) => Some(diagnose_missing_backend_port(&key, &service.name, &backend.port)),
        }
    })
}

fn add_site_of_service(problems: &mut ProblemCollector, site: &ObjectKey, namespace: &str, service: &str) {
    if let Some(cause) = problems.cause_of(&ObjectKey::new("Service", namespace, service)) {
        problems.add_named_object(cause, site.clone());
    }
}
