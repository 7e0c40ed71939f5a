//! Finds the Jobs and CronJobs that fail, hang or do not run.

use jiff::SignedDuration;
use problem_kinds::{ProblemKind, ProblemSeverity, Remedy, RemedyCommand};
use resources::rules::FAILED_JOB_EXPIRED_REASON;

use super::ProblemSources;
use super::delays::start_delay;
use super::pods::{diagnose_unready_pod, judge_pod};
use crate::cluster_cache::ClusterCache;
use crate::collector::ProblemCollector;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::objects::{diagnose_failed_creation, diagnose_without_cause};
use crate::diagnosis::pod::GENERAL_CORRECTION;
use crate::object_key::ObjectKey;
use crate::rows::{CronJobRow, JobRow, JobState, PodRow};
use crate::text::{ObjectTime, format_duration};

/// A run may take this many times as long as the longest successful run in the history of its CronJob.
const SLOW_RUN_FACTOR: i32 = 3;
/// The limit for a run whose usual duration is unknown or shorter.
const MAX_RUN_TIME: SignedDuration = SignedDuration::from_hours(24);
/// Keeps a command short enough to type. The remedy then names the remaining Jobs.
const MAX_DELETED_JOBS: usize = 10;
/// The status of a CronJob and its new Job arrive through different watches.
const WATCH_LAG: SignedDuration = SignedDuration::from_secs(5);

pub(super) fn add_job_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, .. } = *sources;
    // A leader that does not list CronJobs for nodes does not tell the owners of Jobs either.
    if !cache.jobs.was_listed() || !cache.cron_jobs.was_listed() {
        return;
    }
    for job in cache.jobs.rows().filter(|job| job.cron_job_name.is_none()) {
        add_failure(problems, job.key(), judge_single_job(job, sources), sources);
        if job.progress.state == JobState::Suspended && job.creation_timestamp.is_past_by(start_delay(), now)
        {
            // The Job can be the template of a restore, so no command starts it.
            let step = "If it is a template for manual runs, mute this problem. Otherwise remove `suspend`";
            let diagnosis = Diagnosis::new(
                "The Job starts no pods, because it is suspended.",
                job.key().correction_step(step),
            )
            .with_headline(format!("The Job {} is suspended", job.key()));
            problems.add_harmless_problem(ProblemKind::Suspended, job.key(), diagnosis);
        }
    }
    for event in cache.events.rows().filter(|event| event.reason == FAILED_JOB_EXPIRED_REASON) {
        let key = ObjectKey::new("Job", &event.namespace, event.object_name());
        let has_succeeded_since = sources
            .events
            .of_object(&key)
            .any(|later| later.reason == "Completed" && later.last_timestamp >= event.last_timestamp);
        if cache.jobs.get(&key.namespace, &key.name).is_none() && !has_succeeded_since {
            let remedy =
                key.correction_step("To keep the log of another run, raise `ttlSecondsAfterFinished`");
            let diagnosis =
                Diagnosis::new("The Job has failed, and was deleted with its log after its TTL.", remedy)
                    .with_fact("This entry expires after an hour, also without a successful run.")
                    .with_headline(format!("The Job {key} has failed"));
            add_failure(problems, key, Some(Diagnosis { is_expiring: true, ..diagnosis }), sources);
        }
    }
    for cron_job in cache.cron_jobs.rows().filter(|cron_job| !cron_job.is_suspended) {
        add_failure(problems, cron_job.key(), judge_cron_job(cron_job, sources), sources);
    }
    for job in cache.jobs.rows().filter(|job| job.progress.state == JobState::Running) {
        add_waiting_job(problems, job, sources);
    }
}

/// The other container may still do its work, so the problem is only advice.
fn add_waiting_job(problems: &mut ProblemCollector, job: &JobRow, sources: &ProblemSources<'_>) {
    let is_waiting = |pod: &&PodRow| {
        pod.is_active() && pod.health.container_end_time.is_past_by(start_delay(), sources.now)
    };
    let key = job.workload_key();
    let cron_job =
        job.cron_job_name.as_ref().and_then(|name| sources.cache.cron_jobs.get(&job.namespace, name));
    let has_ever_succeeded = cron_job.is_some_and(|row| row.last_successful_time.0.is_some());
    if !has_ever_succeeded
        && problems.cause_of(&key).is_none()
        && pods_of_job(job, sources).iter().any(is_waiting)
    {
        let correction =
            "If that container never ends, move it to `initContainers` with `restartPolicy: Always`";
        let remedy = job.key().describe_step().followed_by(key.correction_step(correction));
        let fact = "A container of the Job has ended, and the Job waits for another container.";
        let diagnosis = Diagnosis::new(fact, remedy).with_severity(ProblemSeverity::Advice);
        problems.add_harmless_problem(ProblemKind::KeepsWarning, key, diagnosis);
    }
}

/// The failure holds back no update, because the reboot for an update can itself interrupt a run.
fn add_failure(
    problems: &mut ProblemCollector,
    key: ObjectKey,
    diagnosis: Option<Diagnosis>,
    sources: &ProblemSources<'_>,
) {
    let Some(diagnosis) = diagnosis.filter(|_| problems.cause_of(&key).is_none()) else { return };
    let pods = sources.pods_of(&key);
    let severity = diagnosis.severity.unwrap_or(ProblemSeverity::AtRisk);
    let cause = problems.add_harmless_problem(ProblemKind::PodsFail, key, diagnosis.with_severity(severity));
    for pod in pods.iter().filter(|pod| pod.phase != "Succeeded") {
        problems.add_unnamed_object(cause, pod.key());
    }
}

fn judge_single_job(job: &JobRow, sources: &ProblemSources<'_>) -> Option<Diagnosis> {
    let key = job.key();
    let (diagnosis, outcome) = match job.progress.state {
        JobState::Failed if has_later_success(job, sources.cache) => {
            (diagnose_failed_job(job, sources).with_severity(ProblemSeverity::Advice), "has failed")
        }
        JobState::Failed => (diagnose_failed_job(job, sources), "has failed"),
        JobState::Running => {
            let is_slow = job.creation_timestamp.is_past_by(MAX_RUN_TIME, sources.now);
            let diagnosis =
                judge_running_job(job, sources).or_else(|| is_slow.then(|| diagnose_slow_job(job, sources)));
            (diagnosis?, "does not finish")
        }
        JobState::Suspended | JobState::Complete => return None,
    };
    let step = "A Job does not take over changes. To run it again, delete it and apply its manifest. Deleting the Job ends this problem";
    Some(
        diagnosis
            .with_later_steps(Remedy::new().advise(step))
            .with_headline(format!("The Job {key} {outcome}")),
    )
}

/// A Job cannot be changed, so owners repeat it under a name such as `import-2` or `import-retry`, and leave the failed Job.
fn has_later_success(failed: &JobRow, cache: &ClusterCache) -> bool {
    let mut jobs = cache.jobs.rows_in(&failed.namespace).filter(|job| job.cron_job_name.is_none());
    let stem = failed.name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '-');
    jobs.any(|job| {
        job.name.starts_with(stem)
            && job.progress.state == JobState::Complete
            && job.creation_timestamp > failed.creation_timestamp
    })
}

fn judge_cron_job(cron_job: &CronJobRow, sources: &ProblemSources<'_>) -> Option<Diagnosis> {
    let (key, now) = (cron_job.key(), sources.now);
    let jobs = jobs_of(cron_job, sources.cache);
    let last_success = last_success_time(cron_job, &jobs);
    let usual_time = jobs.iter().filter_map(|job| job.successful_run_time()).max().unwrap_or_default();
    let allowed_time = usual_time.saturating_mul(SLOW_RUN_FACTOR).max(start_delay());
    let is_success_overdue = cron_job.success_due_time.is_past_by(allowed_time, now);
    let runs = |state| {
        jobs.iter().filter(move |job| job.progress.state == state && job.creation_timestamp >= last_success)
    };
    let running_jobs = || jobs.iter().filter(|job| job.progress.state == JobState::Running);
    let stuck_run = running_jobs().find_map(|job| {
        let limit = if cron_job.success_due_time.is_past_by(WATCH_LAG, now) {
            allowed_time
        } else {
            allowed_time.max(MAX_RUN_TIME)
        };
        let is_slow = job.creation_timestamp.is_past_by(limit, now);
        judge_running_job(job, sources).or_else(|| is_slow.then(|| diagnose_slow_job(job, sources)))
    });
    let is_idle = running_jobs().next().is_none();
    let (diagnosis, outcome) = if let Some(diagnosis) = stuck_run {
        let command = running_jobs()
            .take(MAX_DELETED_JOBS)
            .fold(RemedyCommand::kubectl(&key.namespace, "delete job --ignore-not-found"), |command, job| {
                command.arg(&job.name)
            });
        let step = "A run does not take over corrections. If it makes no progress, end it";
        (diagnosis.with_later_steps(Remedy::new().run(step, command)), "does not finish")
    } else if let Some(job) = runs(JobState::Failed).next_back() {
        (diagnose_failed_job(job, sources), "has failed")
    } else if is_idle
        && cron_job.active_jobs == 0
        && cron_job.last_schedule_time > last_success
        && cron_job.last_schedule_time.is_past_by(WATCH_LAG, now)
    {
        let fact = "The last run has not succeeded. Its Job was deleted with its log, for example because of a TTL or a history limit.";
        (diagnose_without_cause(&key, fact), "has failed")
    } else if cron_job.next_run_time.0.is_none() && cron_job.creation_timestamp.0.is_some() {
        let diagnosis = Diagnosis::new(
            "The schedule matches no date.",
            key.correction_step("Correct `schedule`, or set `suspend`"),
        );
        return Some(
            diagnosis
                .with_headline(format!("The CronJob {key} never runs"))
                .with_severity(ProblemSeverity::Advice),
        );
    } else if is_idle
        && cron_job.next_run_time > last_success
        && cron_job.next_run_time.is_past_by(start_delay(), now)
    {
        (
            diagnose_without_cause(
                &key,
                format!("The run of {} has not started.", cron_job.next_run_time.date_and_time()),
            ),
            "is overdue",
        )
    } else if is_success_overdue {
        (
            diagnose_without_cause(&key, "Several scheduled times have passed without a successful run."),
            "is overdue",
        )
    } else {
        return None;
    };
    let history = match last_success.0 {
        Some(_) => format!("The CronJob last succeeded on {}.", last_success.date_and_time()),
        None => "The CronJob has never succeeded.".to_owned(),
    };
    // A manual run ignores `concurrencyPolicy`, so it could work on the same data as a run in progress.
    let steps = if is_idle { manual_run_step(cron_job, &jobs) } else { Remedy::new() };
    Some(
        diagnosis
            .with_fact(history)
            .with_later_steps(steps)
            .with_headline(format!("The CronJob {key} {outcome}")),
    )
}

/// The name of the Job changes with each run, so that the owner can repeat the step after another failure.
fn manual_run_step(cron_job: &CronJobRow, jobs: &[&JobRow]) -> Remedy {
    let newest_time = jobs.last().map_or(cron_job.next_run_time, |job| job.creation_timestamp);
    let name = format!("{}-{}", cron_job.name, newest_time.0.unwrap_or_default().as_second());
    let command = RemedyCommand::kubectl(&cron_job.namespace, "create job")
        .arg(name)
        .arg(format!("--from=cronjob/{}", cron_job.name));
    Remedy::new().run("Wait for the next run, or start a run now", command)
}

/// Returns the oldest Job first.
fn jobs_of<'a>(cron_job: &CronJobRow, cache: &'a ClusterCache) -> Vec<&'a JobRow> {
    let is_owned = |job: &&JobRow| {
        job.namespace == cron_job.namespace && job.cron_job_name.as_ref() == Some(&cron_job.name)
    };
    let mut jobs: Vec<&JobRow> = cache.jobs.rows().filter(is_owned).collect();
    jobs.sort_by_key(|job| job.creation_timestamp);
    jobs
}

/// A Job shows its success a moment before the status of its CronJob does.
fn last_success_time(cron_job: &CronJobRow, jobs: &[&JobRow]) -> ObjectTime {
    jobs.iter().map(|job| job.completion_time).fold(cron_job.last_successful_time, Ord::max)
}

/// Whether the last run has succeeded. The run before it counts while the last run is in progress.
pub(super) fn has_cron_job_succeeded(cron_job: &CronJobRow, cache: &ClusterCache) -> bool {
    let is_last_scheduled_run = |job: &&JobRow| {
        job.progress.state == JobState::Running
            && cron_job
                .last_schedule_time
                .0
                .is_some_and(|time| job.creation_timestamp.is_within(WATCH_LAG, time))
    };
    let has_overlapping_success = jobs_of(cron_job, cache).iter().any(is_last_scheduled_run)
        && cron_job.last_successful_time.0.is_some()
        && cron_job.success_due_time > cron_job.last_schedule_time;
    cron_job.last_successful_time >= cron_job.last_schedule_time || has_overlapping_success
}

fn pods_of_job<'a>(job: &JobRow, sources: &ProblemSources<'a>) -> Vec<&'a PodRow> {
    let pods = sources.pods_of(&job.workload_key()).iter().copied();
    let mut pods: Vec<&PodRow> =
        pods.filter(|pod| pod.job_uid() == Some(job.uid.as_str()) && !pod.is_terminating()).collect();
    pods.sort_by_key(|pod| pod.creation_timestamp);
    pods
}

/// One failed attempt is no problem, because the next attempt may succeed.
fn judge_running_job(job: &JobRow, sources: &ProblemSources<'_>) -> Option<Diagnosis> {
    let ProblemSources { cache, now, ref events, .. } = *sources;
    let pods = pods_of_job(job, sources);
    if let Some(diagnosis) =
        pods.iter().filter(|pod| pod.is_active()).find_map(|pod| judge_pod(pod, cache, events, now))
    {
        return Some(diagnosis);
    }
    let failed_pods: Vec<_> = pods.iter().filter(|pod| pod.phase == "Failed").collect();
    let has_recovered = pods
        .last()
        .is_some_and(|pod| pod.phase != "Failed" && !pod.creation_timestamp.is_within(start_delay(), now));
    if let [_, .., last] = failed_pods[..]
        && !has_recovered
    {
        return Some(
            diagnose_unready_pod(last, cache, events)
                .with_fact(format!("{} attempts have failed.", failed_pods.len())),
        );
    }
    match events.of_object(&job.key()).next() {
        _ if !pods.is_empty() => None,
        Some(event) if event.reason == "FailedCreate" => {
            Some(diagnose_failed_creation(&job.workload_key(), &event.message))
        }
        _ => job
            .creation_timestamp
            .is_past_by(start_delay(), now)
            .then(|| diagnose_job_without_cause(job, "The Job has no pods.")),
    }
}

fn diagnose_failed_job(job: &JobRow, sources: &ProblemSources<'_>) -> Diagnosis {
    match pods_of_job(job, sources).into_iter().rfind(|pod| pod.phase == "Failed") {
        _ if job.has_exceeded_deadline => {
            diagnose_job_without_cause(job, "The Job ran longer than its activeDeadlineSeconds.")
        }
        Some(pod) => diagnose_unready_pod(pod, sources.cache, &sources.events),
        None => {
            diagnose_job_without_cause(job, "The Job has failed, and its pods were deleted with their logs.")
        }
    }
}

fn diagnose_slow_job(job: &JobRow, sources: &ProblemSources<'_>) -> Diagnosis {
    let run_time = sources.now.duration_since(job.creation_timestamp.0.unwrap_or(sources.now));
    let diagnosis = diagnose_job_without_cause(
        job,
        &format!("The Job {} has been running for {}.", job.name, format_duration(run_time)),
    );
    let Some(pod) = pods_of_job(job, sources).into_iter().rfind(|pod| pod.phase == "Running") else {
        return diagnosis;
    };
    let command = RemedyCommand::kubectl(&job.namespace, "logs --all-containers").arg(&pod.name);
    let remedy = Remedy::new()
        .inspect("See whether the Job makes progress", command)
        .followed_by(diagnosis.remedy.clone());
    diagnosis.with_remedy(remedy)
}

fn diagnose_job_without_cause(job: &JobRow, fact: &str) -> Diagnosis {
    Diagnosis::new(
        fact,
        job.key().describe_step().followed_by(job.workload_key().correction_step(GENERAL_CORRECTION)),
    )
}
