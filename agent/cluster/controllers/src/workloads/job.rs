//! The job controller: runs pods until enough of them have succeeded.
//!
//! A finalizer keeps each pod until it has been counted. The uid of a finished pod is first stored in the
//! status, then the finalizer is removed, and then the pod is added to the counts. If the controller stops in
//! between, the pod is neither lost nor counted twice.

mod finish;
mod indexes;
mod manage;
mod policy;
mod tally;
#[cfg(test)]
mod tests;
pub(crate) mod tracked_pod;

use std::time::Duration;

use api_client::ApiEvent;
use k8s_openapi::api::{
    batch::v1::{Job, JobSpec, JobStatus},
    core::v1::Pod,
};
use resources::rules::FAILED_JOB_EXPIRED_REASON;
use serde_json::json;

use crate::cache::kind::TypedKind;
use crate::framework::controller::{Controller, ObjectChange, ObjectName, Watch, names_of};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, DeletionPropagation, ReconcileOutcome, TargetObject};
use crate::workloads::shared::ownership::{
    self, count_to_i32, is_namespace_terminating, omit_zero, owner_reference,
};
use crate::workloads::shared::pending_limit::PendingPodBudget;
use crate::{pod, selector};
pub(crate) use finish::is_condition_true;
use indexes::IndexRanges;
use tally::PodTally;
use tracked_pod::{
    COMPLETION_INDEX_ANNOTATION, INDEX_FAILURE_COUNT_ANNOTATION, JOB_TRACKING_FINALIZER, completion_index,
    has_job_tracking_finalizer, index_failure_count,
};

const COMPONENT: &str = "job-controller";
/// The value of `spec.managedBy` for jobs of this controller, which is also the default.
const JOB_CONTROLLER_NAME: &str = "kubernetes.io/job-controller";

/// A job with its pods and their results.
struct JobView<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    pods: Vec<&'a Pod>,
    active_pods: Vec<&'a Pod>,
    /// The number of pods that are being deleted but have not ended yet.
    terminating_count: usize,
    tally: PodTally<'a>,
}

impl JobView<'_> {
    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    fn parallelism(&self) -> usize {
        usize::try_from(self.spec.parallelism.unwrap_or(1)).unwrap_or(0)
    }

    fn has_backoff_limit_per_index(&self) -> bool {
        self.spec.backoff_limit_per_index.is_some()
    }

    /// The number of pods that must succeed. `None` means that the first success decides.
    fn completions(&self) -> Option<usize> {
        self.spec.completions.map(|n| usize::try_from(n).unwrap_or(0))
    }
}

fn is_indexed_job(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Whether a pod is only replaced after it has failed, not as soon as its deletion starts.
fn only_replaces_failed_pods(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed")
}

/// Whether a finished job has succeeded. `None` if it has not finished.
pub(crate) fn has_job_succeeded(job: &Job) -> Option<bool> {
    finish::has_succeeded(job)
}

pub(crate) static JOB_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: reconcile_job,
    kind: Some(Job::KIND),
    owns: &[Pod::KIND],
    watches: &[&Watch(ownership::find_adopters::<Job, Pod>)],
};

/// Removes the finalizer of a deleted job from its pods.
pub(crate) static ORPHANED_JOB_POD_CONTROLLER: Controller = Controller {
    name: "orphaned-job-pod-controller",
    reconcile: reconcile_orphaned_job_pod,
    kind: None,
    owns: &[],
    watches: &[&Watch(pods_without_job), &Watch(pods_of_deleted_job)],
};

/// Returns a pod if it has the finalizer, but its job does not exist.
fn pods_without_job(change: &ObjectChange<'_, Pod>) -> Vec<ObjectName> {
    let has_job = |p: &Pod| {
        let namespace = p.metadata.namespace.as_deref().unwrap_or_default();
        pod::controller_of(&p.metadata).filter(|owner| owner.kind == "Job").is_some_and(|owner| {
            let job = change.cluster.jobs.get(namespace, &owner.name);
            job.is_some_and(|job| job.metadata.uid.as_ref() == Some(&owner.uid))
        })
    };
    names_of(Some(change.object).filter(|p| has_job_tracking_finalizer(p) && !has_job(p)))
}

fn pods_of_deleted_job(change: &ObjectChange<'_, Job>) -> Vec<ObjectName> {
    let meta = &change.object.metadata;
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let uid = meta.uid.as_deref().unwrap_or_default();
    names_of(change.cluster.pods_of_controller(namespace, uid).filter(|_| change.is_deleted))
}

fn reconcile_job(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(job) = cx.cluster.jobs.get(namespace, name) else { return ReconcileOutcome::default() };
    let Some(spec) = &job.spec else { return ReconcileOutcome::default() };
    if spec.managed_by.as_deref().is_some_and(|manager| manager != JOB_CONTROLLER_NAME) {
        return ReconcileOutcome::default();
    }
    if finish::job_finish_time(job).is_some() {
        return clean_up_finished_job(job, spec, cx);
    }
    let is_deleting =
        job.metadata.deletion_timestamp.is_some() || is_namespace_terminating(cx.cluster, namespace);
    if !is_deleting {
        let claims = claim_job_pods(job, spec, cx);
        if !claims.is_empty() {
            return ReconcileOutcome::new(claims);
        }
    }
    let mut outcome = ReconcileOutcome::default();
    let view = build_job_view(job, spec, cx);
    let mut job_result = finish::check_failure(&view, cx, &mut outcome);
    let mut later_writes = Vec::new();
    if is_deleting {
        // Create no pods, but still count those that end.
    } else if job_result.is_some() {
        // The failure is stored first. The pods are then counted before they end, so their exit codes do not matter.
        if finish::is_failing(job) {
            later_writes.extend(view.active_pods.iter().map(|p| ownership::delete_pod(COMPONENT, job, p)));
        }
    } else {
        let mut budget = PendingPodBudget::new(job, cx.cluster);
        let writes = manage::manage_job_pods(&view, &mut budget, cx, &mut outcome);
        // Report the failure in the status before the next attempt.
        if cx.last_failure.is_some() {
            later_writes = writes;
        } else if !writes.is_empty() {
            return ReconcileOutcome { writes, ..outcome };
        }
        later_writes.extend(budget.warning(COMPONENT, job));
        job_result = finish::check_success(&view);
    }
    outcome.writes = sync_job_status(&view, job_result, cx);
    outcome.writes.extend(later_writes);
    outcome
}

fn build_job_view<'a>(job: &'a Job, spec: &'a JobSpec, cx: &ReconcileContext<'a>) -> JobView<'a> {
    let namespace = job.metadata.namespace.as_deref().unwrap_or_default();
    let uid = job.metadata.uid.as_deref().unwrap_or_default();
    let pods: Vec<&Pod> = cx.cluster.pods_of_controller(namespace, uid).collect();
    let active_pods = pods.iter().copied().filter(|p| pod::is_pod_active(p)).collect();
    let terminating_count =
        pods.iter().filter(|p| p.metadata.deletion_timestamp.is_some() && !pod::is_pod_finished(p)).count();
    let tally = PodTally::new(job, spec, &pods);
    JobView { job, spec, pods, active_pods, terminating_count, tally }
}

/// Adopts matching pods and gives them the finalizer, so that they are counted. Releases pods that no longer
/// match.
fn claim_job_pods(job: &Job, spec: &JobSpec, cx: &ReconcileContext<'_>) -> Vec<ApiWrite> {
    let Some(selector) = &spec.selector else { return Vec::new() };
    let namespace = job.metadata.namespace.as_deref().unwrap_or_default();
    let reference = owner_reference(job);
    let job_pods = cx.cluster.pods_of_controller(namespace, &reference.uid);
    let mut writes = ownership::claim_objects(job_pods, selector, &reference, |_| false);
    let orphans = cx
        .cluster
        .pods_without_controller(namespace)
        .filter(|p| pod::is_pod_active(p))
        .filter(|p| selector::non_empty_selector_matches(Some(selector), p.metadata.labels.as_ref()));
    writes.extend(orphans.map(|p| {
        let mut owners = p.metadata.owner_references.clone().unwrap_or_default();
        owners.push(reference.clone());
        let mut finalizers = p.metadata.finalizers.clone().unwrap_or_default();
        if !has_job_tracking_finalizer(p) {
            finalizers.push(JOB_TRACKING_FINALIZER.to_owned());
        }
        let patch = json!({ "ownerReferences": owners, "finalizers": finalizers });
        ApiWrite::patch_metadata(TargetObject::from_object(p), p.metadata.resource_version.as_deref(), patch)
    }));
    writes
}

/// Removes the finalizer, as the pod has been counted or does not count.
fn remove_tracking_finalizer(p: &Pod) -> ApiWrite {
    let mut finalizers = p.metadata.finalizers.clone().unwrap_or_default();
    finalizers.retain(|f| f != JOB_TRACKING_FINALIZER);
    let finalizers = Some(finalizers).filter(|list| !list.is_empty());
    let version = p.metadata.resource_version.as_deref();
    ApiWrite::patch_metadata(TargetObject::from_object(p), version, json!({ "finalizers": finalizers }))
}

/// Writes the status, then removes the finalizers of the pods that the status contains.
fn sync_job_status(
    view: &JobView<'_>,
    job_result: Option<finish::JobResult>,
    cx: &ReconcileContext<'_>,
) -> Vec<ApiWrite> {
    let (job, tally) = (view.job, &view.tally);
    let ready_count = view.active_pods.iter().filter(|p| pod::is_pod_ready(p)).count();
    let completed_indexes = is_indexed_job(view.spec).then(|| tally.completed_indexes.to_string());
    let mut status = JobStatus {
        active: omit_zero(count_to_i32(view.active_pods.len())),
        ready: Some(count_to_i32(ready_count)),
        terminating: Some(count_to_i32(view.terminating_count)),
        succeeded: omit_zero(count_to_i32(tally.counted_succeeded)),
        failed: omit_zero(count_to_i32(tally.counted_failed)),
        completed_indexes: completed_indexes.filter(|text| !text.is_empty()),
        failed_indexes: view.spec.backoff_limit_per_index.map(|_| tally.failed_indexes.to_string()),
        uncounted_terminated_pods: Some(tally.uncounted.clone()),
        ..job.status.clone().unwrap_or_default()
    };
    let mut events = Vec::new();
    if job_result.is_none() {
        finish::sync_suspended_condition(view, &mut status, &mut events, cx);
    }
    if !view.is_suspended() {
        status.start_time.get_or_insert_with(|| cx.api_timestamp());
    } else if job_result.is_none() {
        // The deadline begins again when the job is resumed.
        status.start_time = None;
    }
    if let Some(result) = job_result {
        let is_finished =
            tally.is_everything_counted() && view.active_pods.is_empty() && view.terminating_count == 0;
        finish::store_result(job, result, is_finished, &mut status, &mut events, cx);
    }
    let mut writes = Vec::new();
    if job.status.as_ref() != Some(&status) {
        writes.push(ApiWrite::update_status(Job { status: Some(status), ..job.clone() }));
    }
    writes.extend(tally.pods_to_release.iter().map(|p| remove_tracking_finalizer(p)));
    writes.extend(events.into_iter().map(ApiWrite::RecordEvent));
    writes
}

/// Removes the finalizers of a finished job's pods, and deletes the job after `ttlSecondsAfterFinished`.
fn clean_up_finished_job(job: &Job, spec: &JobSpec, cx: &ReconcileContext<'_>) -> ReconcileOutcome {
    let namespace = job.metadata.namespace.as_deref().unwrap_or_default();
    let uid = job.metadata.uid.as_deref().unwrap_or_default();
    let job_pods = cx.cluster.pods_of_controller(namespace, uid);
    let mut outcome = ReconcileOutcome::new(
        job_pods.filter(|p| has_job_tracking_finalizer(p)).map(remove_tracking_finalizer).collect(),
    );
    let Some((ttl, finish_time)) = spec.ttl_seconds_after_finished.zip(finish::job_finish_time(job)) else {
        return outcome;
    };
    if job.metadata.deletion_timestamp.is_some() {
        return outcome;
    }
    let remaining_seconds =
        finish_time.as_second().saturating_add(i64::from(ttl)).saturating_sub(cx.wall_time.as_second());
    match u64::try_from(remaining_seconds).ok().filter(|seconds| *seconds > 0) {
        Some(remaining_seconds) => outcome.requeue_within(Duration::from_secs(remaining_seconds)),
        None => outcome.writes.push(ApiWrite::Delete {
            target: TargetObject::from_object(job),
            grace_seconds: None,
            propagation: DeletionPropagation::Foreground,
            success_event: expired_failure_event(job),
            failure_event: None,
        }),
    }
    outcome
}

/// A job with a controller needs no event, because the status of its controller shows the failure.
fn expired_failure_event(job: &Job) -> Option<ApiEvent> {
    (has_job_succeeded(job) == Some(false) && pod::controller_of(&job.metadata).is_none()).then(|| {
        let message = "Deleted the failed job after ttlSecondsAfterFinished".to_owned();
        ApiEvent::warning(COMPONENT, job, FAILED_JOB_EXPIRED_REASON, message)
    })
}

/// Removes the finalizer from a pod if its job no longer exists.
fn reconcile_orphaned_job_pod(
    namespace: &str,
    name: &str,
    cx: &mut ReconcileContext<'_>,
) -> ReconcileOutcome {
    let Some(p) = cx.cluster.pods.get(namespace, name).filter(|p| has_job_tracking_finalizer(p)) else {
        return ReconcileOutcome::default();
    };
    let Some(owner) = pod::controller_of(&p.metadata) else {
        return ReconcileOutcome::new(vec![remove_tracking_finalizer(p)]);
    };
    if owner.kind != "Job" {
        return ReconcileOutcome::new(vec![remove_tracking_finalizer(p)]);
    }
    let job = cx.cluster.jobs.get(namespace, &owner.name);
    if job.is_some_and(|job| job.metadata.uid.as_deref() == Some(owner.uid.as_str())) {
        return ReconcileOutcome::default();
    }
    let target = TargetObject::named(Job::KIND, namespace, &owner.name).with_uid(&owner.uid);
    ReconcileOutcome::new(vec![ApiWrite::RequireAbsent { target }, remove_tracking_finalizer(p)])
}
