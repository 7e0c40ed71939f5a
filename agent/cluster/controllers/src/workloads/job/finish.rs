//! Decides whether a job has succeeded or failed, and writes this to its conditions.

use std::{borrow::Cow, time::Duration};

use api_client::ApiEvent;
use jiff::Timestamp;
use k8s_openapi::api::{
    batch::v1::{Job, JobCondition, JobStatus},
    core::v1::Pod,
};

use super::{COMPONENT, JobView, policy};
use crate::framework::reconcile::ReconcileContext;
use crate::framework::write::ReconcileOutcome;
use crate::pod;

const SUCCESS_CRITERIA_CONDITION: &str = "SuccessCriteriaMet";
const FAILURE_TARGET_CONDITION: &str = "FailureTarget";
const COMPLETE_CONDITION: &str = "Complete";
const FAILED_CONDITION: &str = "Failed";
const SUSPENDED_CONDITION: &str = "Suspended";

/// The final result of a job. It may be decided while pods are still running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JobResult {
    success: bool,
    reason: &'static str,
    message: Cow<'static, str>,
}

const COMPLETIONS_REACHED: JobResult = JobResult {
    success: true,
    reason: "CompletionsReached",
    message: Cow::Borrowed("Reached expected number of succeeded pods"),
};
const BACKOFF_LIMIT_EXCEEDED: JobResult = JobResult {
    success: false,
    reason: "BackoffLimitExceeded",
    message: Cow::Borrowed("Job has reached the specified backoff limit"),
};
const DEADLINE_EXCEEDED: JobResult = JobResult {
    success: false,
    reason: "DeadlineExceeded",
    message: Cow::Borrowed("Job was active longer than specified deadline"),
};

const MAX_FAILED_INDEXES_EXCEEDED: JobResult = JobResult {
    success: false,
    reason: "MaxFailedIndexesExceeded",
    message: Cow::Borrowed("Job has exceeded the specified maximal number of failed indexes"),
};
const FAILED_INDEXES: JobResult =
    JobResult { success: false, reason: "FailedIndexes", message: Cow::Borrowed("Job has failed indexes") };

/// Returns the condition Complete or Failed, if it is true.
fn finished_condition(job: &Job) -> Option<&JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_deref()?;
    conditions
        .iter()
        .find(|c| matches!(c.type_.as_str(), COMPLETE_CONDITION | FAILED_CONDITION) && c.status == "True")
}

/// The reason if the failure of a single pod ends the job.
const POD_FAILURE_POLICY_REASON: &str = "PodFailurePolicy";
/// The reason if the success of some indexes is enough.
const SUCCESS_POLICY_REASON: &str = "SuccessPolicy";

/// Returns when the job finished, or `None` if it has not.
pub(super) fn job_finish_time(job: &Job) -> Option<Timestamp> {
    finished_condition(job)
        .map(|c| c.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0))
}

/// Whether a finished job has succeeded. `None` if it has not finished.
pub(super) fn has_succeeded(job: &Job) -> Option<bool> {
    finished_condition(job).map(|c| c.type_ == COMPLETE_CONDITION)
}

/// Whether the job is failing. Its pods may still be running.
pub(super) fn is_failing(job: &Job) -> bool {
    is_condition_true(job.status.as_ref(), FAILURE_TARGET_CONDITION)
}

/// Whether the job's result is decided. Its pods may still be running.
pub(super) fn is_result_decided(job: &Job) -> bool {
    is_failing(job) || is_condition_true(job.status.as_ref(), SUCCESS_CRITERIA_CONDITION)
}

pub(crate) fn is_condition_true(status: Option<&JobStatus>, condition_type: &str) -> bool {
    let conditions = status.and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|c| c.type_ == condition_type && c.status == "True")
}

/// Returns the result if the job has failed. Otherwise requests a reconcile at the job's deadline.
pub(super) fn check_failure(
    view: &JobView<'_>,
    cx: &ReconcileContext<'_>,
    outcome: &mut ReconcileOutcome,
) -> Option<JobResult> {
    let status = view.job.status.as_ref();
    if is_condition_true(status, SUCCESS_CRITERIA_CONDITION) {
        return None;
    }
    if let Some(result) = stored_result(status, FAILURE_TARGET_CONDITION) {
        return Some(result);
    }
    if let Some(message) = view.tally.job_failure_message.clone() {
        return Some(JobResult {
            success: false,
            reason: POD_FAILURE_POLICY_REASON,
            message: Cow::Owned(message),
        });
    }
    let limit = usize::try_from(view.spec.backoff_limit.unwrap_or(6)).unwrap_or(0);
    if view.tally.failed > limit || restarts_exceed_backoff_limit(view, limit) {
        return Some(BACKOFF_LIMIT_EXCEEDED);
    }
    if let Some(result) = check_failed_indexes(view) {
        return Some(result);
    }
    let (deadline, start) = view.spec.active_deadline_seconds.zip(status?.start_time.as_ref())?;
    if view.is_suspended() {
        return None;
    }
    let remaining_seconds =
        start.0.as_second().saturating_add(deadline).saturating_sub(cx.wall_time.as_second());
    match u64::try_from(remaining_seconds).ok().filter(|seconds| *seconds > 0) {
        Some(remaining_seconds) => {
            outcome.requeue_within(Duration::from_secs(remaining_seconds));
            None
        }
        None => Some(DEADLINE_EXCEEDED),
    }
}

/// Returns a failure if too many indexes have failed, or if no index is left that could still succeed.
fn check_failed_indexes(view: &JobView<'_>) -> Option<JobResult> {
    let failed_count = view.tally.failed_indexes.len();
    let max_failed_indexes = view.spec.max_failed_indexes.map(|n| usize::try_from(n).unwrap_or(0));
    if max_failed_indexes.is_some_and(|max| failed_count > max) {
        return Some(MAX_FAILED_INDEXES_EXCEEDED);
    }
    (failed_count > 0
        && view
            .completions()
            .is_some_and(|index_count| failed_count + view.tally.completed_indexes.len() >= index_count))
    .then_some(FAILED_INDEXES)
}

/// Returns the result that an earlier reconcile stored in the conditions.
fn stored_result(status: Option<&JobStatus>, condition_type: &str) -> Option<JobResult> {
    let conditions = status?.conditions.as_deref()?;
    let condition = conditions.iter().find(|c| c.type_ == condition_type && c.status == "True")?;
    let success = condition_type == SUCCESS_CRITERIA_CONDITION;
    let reasons = [
        COMPLETIONS_REACHED.reason,
        SUCCESS_POLICY_REASON,
        BACKOFF_LIMIT_EXCEEDED.reason,
        DEADLINE_EXCEEDED.reason,
        POD_FAILURE_POLICY_REASON,
        MAX_FAILED_INDEXES_EXCEEDED.reason,
        FAILED_INDEXES.reason,
    ];
    let reason = reasons.into_iter().find(|reason| Some(*reason) == condition.reason.as_deref());
    let reason =
        reason.unwrap_or(if success { COMPLETIONS_REACHED.reason } else { BACKOFF_LIMIT_EXCEEDED.reason });
    let message = Cow::Owned(condition.message.clone().unwrap_or_default());
    Some(JobResult { success, reason, message })
}

/// Whether containers were restarted too often in place. With the restart policy OnFailure, these restarts
/// count towards the backoff limit.
fn restarts_exceed_backoff_limit(view: &JobView<'_>, limit: usize) -> bool {
    let restart_policy = view.spec.template.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
    if restart_policy != Some("OnFailure") {
        return false;
    }
    let restarts: usize = view
        .pods
        .iter()
        .filter(|p| p.status.is_some() && !pod::is_pod_finished(p))
        .map(|p| usize::try_from(total_restarts(p)).unwrap_or(0))
        .sum();
    if limit == 0 { restarts > 0 } else { restarts >= limit }
}

fn total_restarts(p: &Pod) -> i32 {
    let init_statuses =
        p.status.as_ref().and_then(|s| s.init_container_statuses.as_deref()).unwrap_or_default();
    pod::container_restarts(p) + init_statuses.iter().map(|s| s.restart_count).sum::<i32>()
}

/// Returns the result if enough pods have succeeded.
pub(super) fn check_success(view: &JobView<'_>) -> Option<JobResult> {
    if let Some(result) = stored_result(view.job.status.as_ref(), SUCCESS_CRITERIA_CONDITION) {
        return Some(result);
    }
    if let Some(rule) = policy::matching_success_rule(view.spec, &view.tally.completed_indexes) {
        let message = Cow::Owned(format!("Matched rules at index {rule}"));
        return Some(JobResult { success: true, reason: SUCCESS_POLICY_REASON, message });
    }
    let succeeded_count = view.tally.succeeded;
    let is_complete = match view.completions() {
        Some(completions) => succeeded_count >= completions,
        None => succeeded_count > 0 && view.active_pods.is_empty(),
    };
    is_complete.then_some(COMPLETIONS_REACHED)
}

/// Stores the result in the conditions. `is_finished` means that all pods have ended and been counted.
pub(super) fn store_result(
    job: &Job,
    result: JobResult,
    is_finished: bool,
    status: &mut JobStatus,
    events: &mut Vec<ApiEvent>,
    cx: &ReconcileContext<'_>,
) {
    let (target_condition, final_condition) = if result.success {
        (SUCCESS_CRITERIA_CONDITION, COMPLETE_CONDITION)
    } else {
        (FAILURE_TARGET_CONDITION, FAILED_CONDITION)
    };
    set_job_condition(status, target_condition, true, result.reason, &result.message, cx);
    if !is_finished {
        return;
    }
    set_job_condition(status, final_condition, true, result.reason, &result.message, cx);
    events.push(if result.success {
        status.completion_time = Some(cx.api_timestamp());
        ApiEvent::normal(COMPONENT, job, "Completed", "Job completed".to_owned())
    } else {
        ApiEvent::warning(COMPONENT, job, result.reason, result.message.into_owned())
    });
}

/// Updates the condition Suspended. The start time is reset when the job is resumed.
pub(super) fn sync_suspended_condition(
    view: &JobView<'_>,
    status: &mut JobStatus,
    events: &mut Vec<ApiEvent>,
    cx: &ReconcileContext<'_>,
) {
    let was_suspended = is_condition_true(Some(status), SUSPENDED_CONDITION);
    match (was_suspended, view.is_suspended()) {
        (false, true) => {
            set_job_condition(status, SUSPENDED_CONDITION, true, "JobSuspended", "Job suspended", cx);
            events.push(ApiEvent::normal(COMPONENT, view.job, "Suspended", "Job suspended".to_owned()));
        }
        (true, false) => {
            set_job_condition(status, SUSPENDED_CONDITION, false, "JobResumed", "Job resumed", cx);
            status.start_time = Some(cx.api_timestamp());
            events.push(ApiEvent::normal(COMPONENT, view.job, "Resumed", "Job resumed".to_owned()));
        }
        _ => {}
    }
}

fn set_job_condition(
    status: &mut JobStatus,
    condition_type: &str,
    is_true: bool,
    reason: &str,
    message: &str,
    cx: &ReconcileContext<'_>,
) {
    let status_text = if is_true { "True" } else { "False" };
    let conditions = status.conditions.get_or_insert_default();
    if conditions.iter().any(|c| c.type_ == condition_type && c.status == status_text) {
        return;
    }
    let new_condition = JobCondition {
        type_: condition_type.to_owned(),
        status: status_text.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(cx.api_timestamp()),
        last_transition_time: Some(cx.api_timestamp()),
    };
    match conditions.iter_mut().find(|c| c.type_ == condition_type) {
        Some(old) => *old = new_condition,
        None => conditions.push(new_condition),
    }
}
