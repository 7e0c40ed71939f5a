//! The cron job controller: creates a Job for each scheduled time.
//!
//! Of several missed runs, only the latest one is started. The name of a Job contains its scheduled time, so
//! no run starts twice, even if the status was not written.

#[cfg(test)]
mod tests;

use std::{error::Error, time::Duration};

use api_client::{ApiEvent, object_reference};
use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use k8s_openapi::{
    api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use kube_core::ResourceExt;
use resources::cron::{self, CronSchedule};

use crate::cache::kind::TypedKind;
use crate::framework::controller::Controller;
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::{ApiWrite, DeletionPropagation, ReconcileOutcome, TargetObject};
use crate::workloads::job;
use crate::workloads::shared::ownership::{self, is_namespace_terminating, owner_reference};
use crate::workloads::shared::pending_limit::{MAX_PENDING_PODS, count_pending_pods};

const COMPONENT: &str = "cronjob-controller";
/// The annotation of a Job with its scheduled time.
const SCHEDULED_TIMESTAMP_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Maximum time between two reconciles. It is short, because the wall clock may be changed in the meantime.
const MAX_REQUEUE_INTERVAL: Duration = Duration::from_secs(60);
/// If the last scheduled time is further in the future than this, it was stored while the clock was wrong.
const MAX_CLOCK_ERROR: SignedDuration = SignedDuration::from_hours(24);
/// An edit of the schedule that is further in the future than this holds back no run.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);
/// Without this limit, the jobs of a cron job whose pods never start would fill the memory of the leader within days.
const MAX_ACTIVE_JOBS: usize = 100;

pub(crate) static CRON_JOB_CONTROLLER: Controller = Controller {
    name: COMPONENT,
    reconcile: reconcile_cron_job,
    kind: Some(CronJob::KIND),
    owns: &[Job::KIND],
    watches: &[],
};

/// Why no run of a cron job can be scheduled. The messages are those of upstream's events.
#[derive(Debug, thiserror::Error)]
enum CronJobSpecError {
    #[error("invalid timeZone: {0:?}: unknown time zone {0}")]
    UnknownTimeZone(String),
    #[error("unparseable schedule: {schedule:?} : {source}")]
    UnparseableSchedule { schedule: String, source: Box<dyn Error + Send + Sync> },
}

impl CronJobSpecError {
    fn event_reason(&self) -> &'static str {
        match self {
            Self::UnknownTimeZone(_) => "UnknownTimeZone",
            Self::UnparseableSchedule { .. } => "UnparseableSchedule",
        }
    }
}

fn reconcile_cron_job(namespace: &str, name: &str, cx: &mut ReconcileContext<'_>) -> ReconcileOutcome {
    let Some(cron) = cx.cluster.cron_jobs.get(namespace, name) else { return ReconcileOutcome::default() };
    let spec = &cron.spec;
    if cron.metadata.deletion_timestamp.is_some() || is_namespace_terminating(cx.cluster, namespace) {
        return ReconcileOutcome::default();
    }
    let jobs = find_jobs_of_cron_job(cron, cx);
    let mut outcome = ReconcileOutcome::default();
    let mut status = observed_status(cron, &jobs);
    // A success has to be stored before the history limit deletes its job.
    if status.last_successful_time.as_ref()
        != cron.status.as_ref().and_then(|s| s.last_successful_time.as_ref())
    {
        return ReconcileOutcome::new(sync_cron_job_status(cron, status, &jobs));
    }
    let mut run_writes = Vec::new();
    if spec.suspend != Some(true) {
        match parse_schedule(spec) {
            Ok((schedule, zone)) => {
                run_writes = start_due_run(cron, &schedule, &zone, &jobs, &mut status, cx, &mut outcome)
            }
            Err(error) => {
                let (reason, message) = (error.event_reason(), error.to_string());
                run_writes.push(ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, cron, reason, message)));
            }
        }
    }
    let is_starting = run_writes.iter().any(|write| matches!(write, ApiWrite::Create { .. }));
    let status_writes = sync_cron_job_status(cron, status, &jobs);
    // Until the status has the time of a run, only the name of its job prevents a second start. So the status is written
    // before the job is deleted, unless a newer run starts, which may need the job's quota.
    if is_starting || status_writes.is_empty() {
        outcome.writes = delete_old_jobs(cron, spec, &jobs);
    }
    outcome.writes.extend(run_writes);
    outcome.writes.extend(status_writes);
    outcome
}

/// Writes the status if it has changed. The events come last, so that the retry after a conflict does not record them twice.
fn sync_cron_job_status(cron: &CronJob, status: CronJobStatus, jobs: &[&Job]) -> Vec<ApiWrite> {
    if cron.status.as_ref() == Some(&status) {
        return Vec::new();
    }
    let mut writes = vec![ApiWrite::update_status(CronJob { status: Some(status), ..cron.clone() })];
    for active in cron.status.iter().flat_map(|status| status.active.iter().flatten()) {
        let name = active.name.as_deref().unwrap_or_default();
        let job = jobs.iter().copied().find(|job| job.metadata.uid == active.uid);
        let (reason, message) = match job.and_then(job::has_job_succeeded) {
            Some(has_succeeded) => {
                let condition = if has_succeeded { "Complete" } else { "Failed" };
                ("SawCompletedJob", format!("Saw completed job: {name}, condition: {condition}"))
            }
            None if job.is_some_and(|job| job.metadata.deletion_timestamp.is_none()) => continue,
            None => ("MissingJob", format!("Active job went missing: {name}")),
        };
        writes.push(ApiWrite::RecordEvent(ApiEvent::normal(COMPONENT, cron, reason, message)));
    }
    writes
}

/// Returns the jobs of a cron job, the oldest first.
fn find_jobs_of_cron_job<'a>(cron: &CronJob, cx: &ReconcileContext<'a>) -> Vec<&'a Job> {
    let uid = cron.metadata.uid.as_deref().unwrap_or_default();
    let namespace_jobs = cx.cluster.jobs.all().filter(|j| j.metadata.namespace == cron.metadata.namespace);
    let mut jobs: Vec<&Job> =
        namespace_jobs.filter(|j| ownership::is_controlled_by(&j.metadata, uid)).collect();
    jobs.sort_by_key(|j| {
        let start = j.status.as_ref().and_then(|s| s.start_time.clone());
        (start.or_else(|| j.metadata.creation_timestamp.clone()), j.metadata.name.clone())
    });
    jobs
}

/// Deletes the oldest finished jobs beyond the history limits.
fn delete_old_jobs(cron: &CronJob, spec: &CronJobSpec, jobs: &[&Job]) -> Vec<ApiWrite> {
    let limits = [(true, spec.successful_jobs_history_limit), (false, spec.failed_jobs_history_limit)];
    let mut writes = Vec::new();
    for (success, limit) in limits {
        let Some(limit) = limit else { continue };
        let finished_jobs: Vec<_> = jobs
            .iter()
            .filter(|j| job::has_job_succeeded(j) == Some(success) && j.metadata.deletion_timestamp.is_none())
            .collect();
        let surplus_count = finished_jobs.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        writes.extend(finished_jobs.into_iter().take(surplus_count).map(|j| delete_job(cron, j)));
    }
    writes
}

fn delete_job(cron: &CronJob, job: &Job) -> ApiWrite {
    let name = job.metadata.name.as_deref().unwrap_or_default();
    ApiWrite::Delete {
        target: TargetObject::from_object(job),
        grace_seconds: None,
        propagation: DeletionPropagation::Background,
        success_event: Some(ApiEvent::normal(
            COMPONENT,
            cron,
            "SuccessfulDelete",
            format!("Deleted job {name}"),
        )),
        failure_event: Some(ApiEvent::warning(COMPONENT, cron, "FailedDelete", "Deleted job: ".to_owned())),
    }
}

/// Returns the status with the active jobs and the time of the last success.
fn observed_status(cron: &CronJob, jobs: &[&Job]) -> CronJobStatus {
    let old_status = cron.status.clone().unwrap_or_default();
    // A reference keeps its first resource version, as upstream. Otherwise each status of a job would also write the cron job.
    let reference_to = |job: &Job| {
        let stored = old_status.active.iter().flatten().find(|active| active.uid == job.metadata.uid);
        stored.cloned().unwrap_or_else(|| object_reference(job))
    };
    let active_jobs: Vec<_> = jobs.iter().copied().filter(|j| is_job_active(j)).map(reference_to).collect();
    let succeeded_jobs = jobs.iter().filter(|j| job::has_job_succeeded(j) == Some(true));
    let last_success = succeeded_jobs.filter_map(|j| j.status.as_ref()?.completion_time.clone()).max();
    CronJobStatus {
        active: Some(active_jobs).filter(|list| !list.is_empty()),
        last_schedule_time: old_status.last_schedule_time,
        last_successful_time: last_success.max(old_status.last_successful_time),
    }
}

/// Whether a job is a scheduled run in progress. The annotation also identifies a run that a former leader has created but
/// not stored in the status.
fn is_job_active(job: &Job) -> bool {
    job.annotations().contains_key(SCHEDULED_TIMESTAMP_ANNOTATION) && is_job_running(job)
}

fn is_job_running(job: &Job) -> bool {
    job::has_job_succeeded(job).is_none() && job.metadata.deletion_timestamp.is_none()
}

/// Parses the schedule and its time zone.
fn parse_schedule(spec: &CronJobSpec) -> Result<(CronSchedule, TimeZone), CronJobSpecError> {
    let zone = match &spec.time_zone {
        None => TimeZone::UTC,
        Some(name) => {
            cron::find_time_zone(name).ok_or_else(|| CronJobSpecError::UnknownTimeZone(name.clone()))?
        }
    };
    let schedule = CronSchedule::parse(&spec.schedule).map_err(|error| {
        CronJobSpecError::UnparseableSchedule { schedule: spec.schedule.clone(), source: error.into() }
    })?;
    Ok((schedule, zone))
}

/// Starts the latest run that is due, as far as the concurrency policy allows.
fn start_due_run(
    cron: &CronJob,
    schedule: &CronSchedule,
    zone: &TimeZone,
    jobs: &[&Job],
    status: &mut CronJobStatus,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> Vec<ApiWrite> {
    let spec = &cron.spec;
    let Some(next_time) = schedule.next(cx.wall_time, zone) else {
        // The schedule may be for the 31st of February, for example. No run is due until the schedule
        // changes.
        let message = format!("invalid schedule: {} : it matches no date", spec.schedule);
        return vec![ApiWrite::RecordEvent(ApiEvent::warning(COMPONENT, cron, "InvalidSchedule", message))];
    };
    outcome.requeue_within(
        Duration::try_from(next_time.duration_since(cx.wall_time))
            .map_or(MAX_REQUEUE_INTERVAL, |d| d.min(MAX_REQUEUE_INTERVAL)),
    );
    if last_schedule_or_creation(cron)
        .is_some_and(|start| start.duration_since(cx.wall_time) > MAX_CLOCK_ERROR)
    {
        // The clock was wrong when this time was stored. Without a reset, nothing would run until then.
        status.last_schedule_time = Some(Time(cx.wall_time));
        return Vec::new();
    }
    let Some(due_time) = latest_due_time(cron, spec, schedule, zone, cx.wall_time) else { return Vec::new() };
    let minutes = due_time.as_second().div_euclid(60);
    let name = format!("{}-{minutes}", cron.metadata.name.as_deref().unwrap_or_default());
    let namespace = cron.metadata.namespace.as_deref().unwrap_or_default();
    if cx.cluster.jobs.get(namespace, &name).is_some() {
        status.last_schedule_time = Some(Time(due_time));
        return Vec::new();
    }
    let active_jobs: Vec<&&Job> = jobs.iter().filter(|j| is_job_active(j)).collect();
    let pending_pods: usize = active_jobs.iter().map(|job| count_pending_pods(**job, cx.cluster)).sum();
    let mut writes = Vec::new();
    match spec.concurrency_policy.as_deref() {
        // A manual run counts too, because it works on the same data.
        Some("Forbid") if jobs.iter().any(|job| is_job_running(job)) => {
            let message =
                "Not starting job because prior execution is running and concurrency policy is Forbid";
            let event = ApiEvent::normal(COMPONENT, cron, "JobAlreadyActive", message.to_owned());
            return vec![ApiWrite::RecordEvent(event)];
        }
        Some("Replace") => {
            writes.extend(active_jobs.into_iter().map(|j| delete_job(cron, j)));
            status.active = None;
        }
        _ if active_jobs.len() >= MAX_ACTIVE_JOBS || pending_pods >= MAX_PENDING_PODS => {
            let message = format!(
                "Not starting job because {} earlier jobs with {pending_pods} pending pods have not finished. Delete them, or set concurrencyPolicy.",
                active_jobs.len()
            );
            return vec![ApiWrite::RecordEvent(ApiEvent::warning(
                COMPONENT,
                cron,
                "TooManyActiveJobs",
                message,
            ))];
        }
        _ => {}
    }
    writes.push(create_job(cron, spec, name, due_time, zone));
    status.last_schedule_time = Some(Time(due_time));
    writes
}

/// Returns the time after which runs can be due: that of the last run, or the creation of the cron job.
fn last_schedule_or_creation(cron: &CronJob) -> Option<Timestamp> {
    let last_schedule = cron.status.as_ref().and_then(|s| s.last_schedule_time.as_ref());
    Some(last_schedule.or(cron.metadata.creation_timestamp.as_ref())?.0)
}

/// Returns the latest scheduled time that has passed and has not been run.
fn latest_due_time(
    cron: &CronJob,
    spec: &CronJobSpec,
    schedule: &CronSchedule,
    zone: &TimeZone,
    now: Timestamp,
) -> Option<Timestamp> {
    let start = last_schedule_or_creation(cron)?;
    // Runs that have missed their starting deadline are skipped.
    let deadline = spec.starting_deadline_seconds.and_then(|seconds| {
        now.checked_sub(SignedDuration::from_secs(seconds))
            .ok()?
            .checked_sub(SignedDuration::from_nanos(1))
            .ok()
    });
    let due_time = schedule.last(deadline.map_or(start, |d| d.max(start)), now, zone)?;
    let edit_time = cron::schedule_start(cron).filter(|time| time.duration_since(now) <= MAX_CLOCK_SKEW);
    edit_time.is_none_or(|time| due_time > time).then_some(due_time)
}

fn create_job(
    cron: &CronJob,
    spec: &CronJobSpec,
    name: String,
    due_time: Timestamp,
    zone: &TimeZone,
) -> ApiWrite {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let timestamp = due_time.to_zoned(zone.clone()).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
    annotations.insert(SCHEDULED_TIMESTAMP_ANNOTATION.to_owned(), timestamp.replace("+00:00", "Z"));
    let job = Job {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            namespace: cron.metadata.namespace.clone(),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![owner_reference(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    };
    let success_event = ApiEvent::normal(COMPONENT, cron, "SuccessfulCreate", format!("Created job {name}"));
    let failure_event = ApiEvent::warning(COMPONENT, cron, "FailedCreate", "Error creating job: ".to_owned());
    ApiWrite::Create {
        object: job.wrap(),
        success_event: Some(success_event),
        failure_event: Some(failure_event),
    }
}
