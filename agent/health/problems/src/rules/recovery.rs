//! Tells whether an object works again. A problem also leaves the list while a new pod starts, which proves nothing.

use api_client::selector::contains_labels;
use jiff::Timestamp;

use super::delays::error_delay;
use super::jobs::has_cron_job_succeeded;
use super::pods::find_recent_crash;
use crate::cluster_cache::{ClusterCache, RowCache};
use crate::object_key::ObjectKey;
use crate::rows::{JobState, PodRow, ReplicatedWorkload, RolloutState, ServiceRow, TableRow};

/// Whether the objects of the API show that an object works, or that its owner has stopped or deleted it. It is true for
/// kinds that only the nodes can judge.
pub fn is_proven_working(object: &ObjectKey, cache: &ClusterCache, now: Timestamp) -> bool {
    // The node of a new pod needs some time to find the faults that the previous pod had.
    let is_new = |pod: &PodRow| pod.health.transition_time.is_within(error_delay(), now);
    let is_stable = |pod: &PodRow| {
        pod.is_ready
            && !is_new(pod)
            && !cache.is_pod_down(pod)
            && find_recent_crash(pod, cache, now).is_none()
    };
    let are_pods_stable = || {
        let pods = cache
            .pods
            .rows()
            .filter(|pod| pod.namespace == object.namespace && pod.is_active() && !pod.is_terminating());
        pods.filter(|pod| cache.workload_of(pod) == *object).all(is_stable)
    };
    let is_complete = |row: &ReplicatedWorkload| {
        !row.lacks_replicas() && row.rollout != RolloutState::Stalled && are_pods_stable()
    };
    match object.kind.as_str() {
        "Node" => is_deleted_or(&cache.nodes, object, |node| node.ready && !node.has_failed_self_test),
        "Pod" => is_deleted_or(&cache.pods, object, |pod| pod.phase == "Succeeded" || is_stable(pod)),
        "Deployment" => is_deleted_or(&cache.deployments, object, |row| is_complete(&row.0)),
        "StatefulSet" => is_deleted_or(&cache.stateful_sets, object, |row| is_complete(&row.0)),
        "DaemonSet" => is_deleted_or(&cache.daemon_sets, object, |row| is_complete(&row.0)),
        "Job" => is_deleted_or(&cache.jobs, object, |job| {
            matches!(job.progress.state, JobState::Complete | JobState::Suspended)
        }),
        "CronJob" => is_deleted_or(&cache.cron_jobs, object, |row| {
            row.is_suspended || has_cron_job_succeeded(row, cache)
        }),
        "PersistentVolumeClaim" => is_deleted_or(&cache.claims, object, |claim| {
            claim.phase == "Bound" || cache.pods_waiting_for_claim(claim).next().is_none()
        }),
        "Service" => is_deleted_or(&cache.services, object, |service| {
            let is_selected = |pod: &&PodRow| {
                pod.namespace == service.namespace
                    && contains_labels(service.selector.as_ref(), pod.labels.as_ref())
            };
            service.selector.is_none()
                || (cache.has_ready_endpoints(service) && !cache.pods.rows().filter(is_selected).all(is_new))
                || cache.workloads_of_service(service).any(|row| row.desired_replicas == 0)
        }),
        _ => are_pods_stable(),
    }
}

/// Whether an object was deleted or stopped. It is false for kinds that nodes do not watch.
/// `since` is a Unix time. A claim that was created later has other data.
pub fn was_given_up(object: &ObjectKey, cache: &ClusterCache, since: i64) -> bool {
    let is_stopped =
        |service: &ServiceRow| cache.workloads_of_service(service).any(|row| row.desired_replicas == 0);
    match object.kind.as_str() {
        "Node" => is_deleted_or(&cache.nodes, object, |_| false),
        "Pod" => is_deleted_or(&cache.pods, object, |_| false),
        "Deployment" => is_deleted_or(&cache.deployments, object, |row| row.0.desired_replicas == 0),
        "StatefulSet" => is_deleted_or(&cache.stateful_sets, object, |row| row.0.desired_replicas == 0),
        "DaemonSet" => is_deleted_or(&cache.daemon_sets, object, |_| false),
        "Job" => is_deleted_or(&cache.jobs, object, |job| job.progress.state == JobState::Suspended),
        "CronJob" => is_deleted_or(&cache.cron_jobs, object, |row| row.is_suspended),
        "Service" => is_deleted_or(&cache.services, object, is_stopped),
        "Ingress" => is_deleted_or(&cache.ingresses, object, |ingress| {
            let names = ingress.backends.iter().map(|backend| &backend.service_name);
            names.filter_map(|name| cache.services.get(&ingress.namespace, name)).any(is_stopped)
        }),
        "HTTPRoute" => is_deleted_or(&cache.http_routes, object, |_| false),
        "PersistentVolumeClaim" => is_deleted_or(&cache.claims, object, |claim| {
            claim.creation_timestamp.0.is_some_and(|time| time.as_second() > since)
        }),
        _ => false,
    }
}

fn is_deleted_or<R: TableRow>(
    rows: &RowCache<R>,
    object: &ObjectKey,
    works: impl FnOnce(&R) -> bool,
) -> bool {
    rows.is_synced() && rows.get(&object.namespace, &object.name).is_none_or(works)
}
