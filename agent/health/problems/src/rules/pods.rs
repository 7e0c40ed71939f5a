//! Decides whether a pod fails or is still starting, and gathers the evidence of the cause.

use jiff::{SignedDuration, Timestamp};
use problem_kinds::{Remedy, RemedyCommand};
use resources::rules::failure_texts::{HTTP_PROBE_STATUS, PROGRAM_MISSING, describe_probe_restart};
use resources::rules::image::PullFailure;

use super::delays::{
    error_delay, exhaustion_quiet_time, plausible_start_time, slow_start_delay, start_delay,
};
use super::events::EventIndex;
use crate::cluster_cache::ClusterCache;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::pod::{
    FailureStage, GENERAL_CORRECTION, PodFailureDiagnosis, diagnose_pull_failure, diagnose_start_event,
};
use crate::rows::{EventRow, PodRow, RepeatedCrash};
use crate::text::{ObjectTime, format_duration};

/// A container has stopped crashing when it has run this many times as long as before its last crash.
const STABLE_RUN_FACTOR: i32 = 3;
/// A crash after a longer run is a single incident. The limit includes a crash at the same time of each day.
pub(super) const MAX_CRASH_INTERVAL: SignedDuration = SignedDuration::from_hours(25);
/// The times in a pod's status and in its events can differ by this much for the same incident.
const TIME_TOLERANCE: SignedDuration = SignedDuration::from_secs(5);

/// Explains the error that the status or the events of a pod show, also while it is too new to be a problem.
pub fn explain_pod(pod: &PodRow, cache: &ClusterCache, events: &EventIndex<'_>) -> Option<Diagnosis> {
    find_failure(pod, events).map(|failure| diagnose_failure(pod, failure, cache))
}

/// Returns a diagnosis if an active pod keeps restarting, or has not become ready in time.
pub(super) fn judge_pod(
    pod: &PodRow,
    cache: &ClusterCache,
    events: &EventIndex<'_>,
    now: Timestamp,
) -> Option<Diagnosis> {
    let node_start = node_start_time(pod, cache);
    if pod.creation_timestamp.max(node_start).is_within(error_delay(), now) {
        return None;
    }
    if let Some(crash) = find_recent_crash(pod, cache, now) {
        let failure = add_stop_evidence(pod.health.failure.as_deref().unwrap_or(&crash.failure), pod, events);
        return Some(diagnose_failure(pod, failure, cache).with_fact(format!(
            "The container {} has ended {} times, most recently after running for {}.",
            crash.container,
            crash.end_count,
            format_duration(crash.run_time)
        )));
    }
    // The pod of a Job does its work without being ready, also in its init containers.
    let is_working_job = pod.job_uid().is_some()
        && pod.health.failure.is_none()
        && (pod.phase == "Running" || pod.health.unready_container.is_some());
    if pod.is_ready || is_working_job {
        return None;
    }
    let is_in_time = pod
        .health
        .transition_time
        .max(node_start)
        .is_within(allowed_unready_time(pod, cache, events, now), now);
    (!is_in_time).then(|| diagnose_unready_pod(pod, cache, events))
}

/// Returns the last crash of a container that has not yet run long enough to count as stable.
pub(super) fn find_recent_crash<'a>(
    pod: &'a PodRow,
    cache: &ClusterCache,
    now: Timestamp,
) -> Option<&'a RepeatedCrash> {
    let crash = pod.health.last_crash.as_deref().filter(|crash| crash.run_time < MAX_CRASH_INTERVAL)?;
    // Reboots raise the restart count too, and programs often crash after a reboot until their database is up.
    let node_start = node_start_time(pod, cache);
    let follows_reboot = pod.creation_timestamp < node_start
        && node_start.0.is_some_and(|time| crash.start_time.is_within(start_delay(), time));
    let minimum = if crash.is_out_of_memory { exhaustion_quiet_time() } else { TIME_TOLERANCE };
    let quiet_time = crash.run_time.saturating_mul(STABLE_RUN_FACTOR).clamp(minimum, MAX_CRASH_INTERVAL);
    let is_backing_off = pod.status.ends_with("CrashLoopBackOff");
    (!follows_reboot && (is_backing_off || crash.restart_time.is_within(quiet_time, now))).then_some(crash)
}

fn node_start_time(pod: &PodRow, cache: &ClusterCache) -> ObjectTime {
    cache.nodes.get("", &pod.node_name).map(|node| node.ready_transition_time).unwrap_or_default()
}

/// Waiting does not help if a server answers its probe with a client error, or if the probe's program is missing.
fn is_probe_refused(pod: &PodRow, events: &EventIndex<'_>) -> bool {
    let event = events.of_pod(pod).find(|event| event.reason == "Unhealthy");
    let signs = [&format!("{HTTP_PROBE_STATUS} 4"), PROGRAM_MISSING];
    event.is_some_and(|event| signs.iter().any(|sign| event.message.contains(sign)))
}

/// How long a container may run without being ready, according to its manifest. An extreme delay is probably a mistake.
fn expected_start_time(pod: &PodRow, cache: &ClusterCache, events: &EventIndex<'_>) -> SignedDuration {
    let initial_delay = pod.health.unready_container.as_ref().map(|container| container.initial_delay);
    let initial_delay =
        initial_delay.filter(|delay| *delay < slow_start_delay()).map(|delay| delay + error_delay() * 2);
    let deadline = cache.replicated_workload(&cache.workload_of(pod)).and_then(|row| row.raised_deadline);
    let declared_time = initial_delay.max(deadline).filter(|_| !is_probe_refused(pod, events));
    declared_time.unwrap_or_default().max(start_delay())
}

/// Whether nothing distinguishes a pod that is late from a healthy pod that starts slowly.
pub(super) fn may_be_starting(pod: &PodRow, events: &EventIndex<'_>, now: Timestamp) -> bool {
    let health = &pod.health;
    health.failure.is_none()
        && !is_probe_refused(pod, events)
        && health.unready_container.as_ref().is_some_and(|container| {
            container.start_time.is_within(plausible_start_time(), now)
                && !is_clearly_before(container.start_time, health.transition_time)
        })
}

fn allowed_unready_time(
    pod: &PodRow,
    cache: &ClusterCache,
    events: &EventIndex<'_>,
    now: Timestamp,
) -> SignedDuration {
    if let Some(failure) = &pod.health.failure {
        return if failure.stage == FailureStage::WaitsForVolumeMove {
            slow_start_delay()
        } else {
            error_delay()
        };
    }
    match &pod.health.unready_container {
        // The pod was ready during this run of the container.
        Some(container) if is_clearly_before(container.start_time, pod.health.transition_time) => {
            error_delay()
        }
        Some(container)
            if (container.awaits_startup_probe && !is_probe_refused(pod, events))
                || container.start_time.is_within(expected_start_time(pod, cache, events), now) =>
        {
            slow_start_delay()
        }
        None if find_failure(pod, events).is_some() => error_delay(),
        None if is_pulling_image(pod, events) => slow_start_delay(),
        _ => start_delay(),
    }
}

fn is_clearly_before(earlier: ObjectTime, later: ObjectTime) -> bool {
    earlier.0.zip(later.0).is_some_and(|(earlier, later)| later.duration_since(earlier) > TIME_TOLERANCE)
}

/// While a failed pull is repeated, the status shows no error.
fn find_failed_pull(pod: &PodRow, events: &EventIndex<'_>) -> Option<PodFailureDiagnosis> {
    let mut events = events.of_pod(pod).take_while(|event| event.reason != "Pulled");
    let event = events.find(|event| PullFailure::parse(&event.message).is_some())?;
    Some(diagnose_pull_failure(&event.message).with_detail(&event.message))
}

fn is_pulling_image(pod: &PodRow, events: &EventIndex<'_>) -> bool {
    let count = |reason: &str| events.of_pod(pod).filter(|event| event.reason == reason).count();
    let is_newest = events.of_pod(pod).next().is_some_and(|event| event.reason == "Pulling");
    is_newest || (count("Failed") == 0 && count("Pulling") > count("Pulled"))
}

/// Names the cause if there is evidence, and otherwise tells how far the pod has come.
pub(super) fn diagnose_unready_pod(pod: &PodRow, cache: &ClusterCache, events: &EventIndex<'_>) -> Diagnosis {
    let failure = find_failure(pod, events).unwrap_or_else(|| {
        let failure = match &pod.health.unready_container {
            Some(container) => PodFailureDiagnosis::new(match container.is_init {
                true => format!("The init container {} has not finished.", container.name),
                false if container.initial_delay >= start_delay() => format!(
                    "The container {} runs, but is not ready. One of its probes has an initial delay of {}.",
                    container.name,
                    format_duration(container.initial_delay)
                ),
                false => format!("The container {} runs, but is not ready.", container.name),
            })
            .with_stage(FailureStage::Running { container: container.name.clone() }),
            None if pod.node_name.is_empty() => {
                PodFailureDiagnosis::new("No scheduler has assigned the pod to a node.")
            }
            None if is_pulling_image(pod, events) => {
                PodFailureDiagnosis::new("The download of the image has not finished.")
            }
            None => PodFailureDiagnosis::new(format!("The pod on {} has not become ready.", pod.node_name)),
        };
        failure.with_correction(GENERAL_CORRECTION)
    });
    diagnose_failure(pod, failure, cache)
}

pub(super) fn find_failure(pod: &PodRow, events: &EventIndex<'_>) -> Option<PodFailureDiagnosis> {
    if let Some(failure) = &pod.health.failure {
        return Some(add_stop_evidence(failure, pod, events));
    }
    if pod.is_ready || !pod.is_active() || pod.is_terminating() {
        return None;
    }
    let Some(container) = &pod.health.unready_container else {
        // A later event of the kubelet, such as `Pulling`, shows that the pod has got past a warning.
        let event = events.of_pod(pod).find(|event| event.reason != "Scheduled")?;
        return diagnose_start_event(&pod.namespace, &event.reason, &event.message)
            .or_else(|| find_failed_pull(pod, events));
    };
    let event = events
        .of_pod(pod)
        .find(|event| event.reason == "Unhealthy" && event.last_timestamp >= container.start_time)?;
    let failure = PodFailureDiagnosis::new(format!(
        "The container {} runs, but does not pass its probe.",
        container.name
    ))
    .with_correction(
        "If the log shows no fault of the program, check the port, path and timeout of the probe",
    )
    .with_stage(FailureStage::Running { container: container.name.clone() });
    Some(failure.with_detail(&event.message))
}

/// Only an event tells that the kubelet has stopped a container, whose exit code then says nothing about the cause.
fn add_stop_evidence(
    failure: &PodFailureDiagnosis,
    pod: &PodRow,
    events: &EventIndex<'_>,
) -> PodFailureDiagnosis {
    let FailureStage::Exited { container, may_be_stopped_by_probe: true, .. } = &failure.stage else {
        return failure.clone();
    };
    let run_start = pod.health.last_crash.as_ref().map(|crash| crash.start_time).unwrap_or_default();
    let explain = |event: &EventRow| {
        if event.reason == "FailedPostStartHook" {
            let failure = PodFailureDiagnosis::new("The postStart hook of a container has failed.");
            return Some(failure.with_correction("Check `lifecycle.postStart`").with_detail(&event.message));
        }
        let is_named = |probe: &&str| event.message == describe_probe_restart(container, probe);
        let probe = ["liveness", "startup"].into_iter().find(is_named)?;
        let failure = PodFailureDiagnosis::new(format!(
            "The node stopped the container {container}, because its {probe} probe failed."
        ));
        Some(failure.with_correction(
            "If the log shows no fault of the program, check the port, path and delays of the probe",
        ))
    };
    let Some((event, evidence)) = events.of_pod(pod).find_map(|event| Some((event, explain(event)?))) else {
        return failure.clone();
    };
    // The kubelet limits the rate of events, so the last run may have no event although it ended in the same way.
    let explanation = match event.last_timestamp >= run_start {
        true => evidence.explanation.clone(),
        false => format!("{} An earlier run has this record: {}", failure.explanation, evidence.explanation),
    };
    PodFailureDiagnosis { explanation, ..evidence }.with_stage(failure.stage.clone())
}

/// Completes a failure with the commands that tell more, and with the workload to correct.
fn diagnose_failure(pod: &PodRow, failure: PodFailureDiagnosis, cache: &ClusterCache) -> Diagnosis {
    let logs = |container: &str| {
        RemedyCommand::kubectl(&pod.namespace, "logs").arg(&pod.name).arg("-c").arg(container)
    };
    let mut remedy = match &failure.stage {
        FailureStage::Exited { container, has_restarted: true, .. } => {
            failure.steps.inspect("Read the log of the run that ended", logs(container).arg("--previous"))
        }
        FailureStage::Exited { container, .. } | FailureStage::Running { container } => {
            failure.steps.inspect("Read the log of the container", logs(container))
        }
        _ => failure.steps,
    };
    remedy = remedy.followed_by(pod.key().describe_step());
    if let Some(correction) = failure.correction {
        remedy = match pod.is_static {
            true => remedy.advise(format!("{correction} in the file of the static pod on {}", pod.node_name)),
            false => remedy.followed_by(cache.workload_of(pod).correction_step(correction)),
        };
    }
    Diagnosis::new(failure.explanation, remedy).with_detail(&failure.detail)
}

/// Returns a diagnosis if a node does not finish the deletion of a pod. The leader reports pods that finalizers hold.
pub(super) fn judge_terminating_pod(pod: &PodRow, now: Timestamp) -> Option<Diagnosis> {
    (pod.health.deletion_time.is_past_by(start_delay(), now) && !pod.health.has_finalizers).then(|| {
        // A forced deletion is no remedy, because the replacement could then write to a volume that is still in use.
        let remedy =
            pod.key().describe_step().followed_by(Remedy::new().inspect_agent_log().on_node(&pod.node_name));
        Diagnosis::new(
            format!("The pod was deleted, but {} has not finished stopping it.", pod.node_name),
            remedy,
        )
        .with_headline(format!("The pod {} does not stop", pod.key()))
    })
}
