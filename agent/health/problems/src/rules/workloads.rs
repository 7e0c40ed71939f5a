//! Finds the workloads and single pods that do not run as specified, whatever the reason.

use std::collections::BTreeSet;

use api_client::selector::contains_labels;
use problem_kinds::{ProblemKind, ProblemSeverity, Remedy};

use super::delays::{error_delay, exhaustion_quiet_time, slow_start_delay, start_delay};
use super::pods::{
    MAX_CRASH_INTERVAL, diagnose_unready_pod, find_recent_crash, judge_pod, judge_terminating_pod,
    may_be_starting,
};
use super::{ProblemSources, add_pod_with_workload};
use crate::cluster_cache::ClusterCache;
use crate::collector::ProblemCollector;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::objects::{diagnose_failed_creation, diagnose_without_cause};
use crate::diagnosis::pod::diagnose_eviction;
use crate::object_key::ObjectKey;
use crate::rows::{PodRow, ReplicatedWorkload, RolloutState};

pub(super) fn add_workload_problems(problems: &mut ProblemCollector, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, .. } = *sources;
    for pod in cache.pods.rows() {
        if let Some(diagnosis) = judge_terminating_pod(pod, now)
            && problems.cause_of(&pod.key()).is_none()
        {
            let cause = problems.add_problem(ProblemKind::StaysTerminating, pod.key(), diagnosis);
            add_pod_with_workload(problems, cause, sources, pod);
        }
    }
    for row in cache.replicated_workloads().filter(|row| !row.is_deleted) {
        if let Some(message) = find_creation_failure(row, sources) {
            let diagnosis = add_outcome(diagnose_failed_creation(&row.key(), message), &row.key(), sources);
            problems.add_problem(ProblemKind::FailedCreate, row.key(), diagnosis);
        }
    }
    for workload in
        sources.pods_by_workload.keys().filter(|key| !matches!(key.kind.as_str(), "Job" | "CronJob"))
    {
        add_failing_pods(problems, workload, sources);
    }
    for row in cache.replicated_workloads().filter(|row| !row.is_deleted) {
        let key = row.key();
        if problems.cause_of(&key).is_some() {
            continue;
        }
        if let Some((kind, diagnosis)) = find_advice(row, sources) {
            problems.add_harmless_problem(kind, key, diagnosis);
        } else if let Some(diagnosis) = judge_evictions(row, sources).or_else(|| judge_replicas(row, sources))
        {
            problems.add_problem(ProblemKind::PodsFail, key.clone(), add_outcome(diagnosis, &key, sources));
        }
    }
}

/// Only a Deployment has the refusal in its status. Without the event, the other kinds are listed for their missing replicas.
fn find_creation_failure<'a>(row: &'a ReplicatedWorkload, sources: &ProblemSources<'a>) -> Option<&'a str> {
    row.creation_failure.as_deref().or_else(|| {
        let event = sources.events.of_object(&row.key()).next()?;
        (event.reason == "FailedCreate" && row.lacks_replicas()).then_some(event.message.as_str())
    })
}

/// All failures of a workload's pods are one problem, because a pod alternates between them.
fn add_failing_pods(problems: &mut ProblemCollector, workload: &ObjectKey, sources: &ProblemSources<'_>) {
    let ProblemSources { cache, now, ref events, .. } = *sources;
    let (row, pods) = (cache.replicated_workload(workload), sources.pods_of(workload));
    let is_stalled = row.is_some_and(|row| row.rollout == RolloutState::Stalled);
    // A failed pod can stay for months after its controller has replaced it.
    let is_replaced = row.is_some() || pods.iter().any(|pod| pod.phase != "Failed");
    for pod in pods.iter().filter(|pod| !pod.is_terminating()) {
        if problems.cause_of(&pod.key()).is_some() {
            continue;
        }
        let is_overdue = match pod.is_active() {
            true => is_stalled && !pod.is_ready,
            false => pod.phase == "Failed" && !is_replaced,
        };
        let verdict = if pod.is_active() { judge_pod(pod, cache, events, now) } else { None };
        let Some(diagnosis) =
            verdict.or_else(|| is_overdue.then(|| diagnose_unready_pod(pod, cache, events)))
        else {
            continue;
        };
        let is_starting =
            |pod: &&PodRow| may_be_starting(pod, events, now) && find_recent_crash(pod, cache, now).is_none();
        let mut unready_pods =
            pods.iter().filter(|pod| pod.is_active() && !pod.is_ready && !pod.is_terminating());
        let diagnosis = if !is_stalled && is_starting(pod) && unready_pods.all(is_starting) {
            describe_late_start(diagnosis, workload)
        } else if is_ended_task(pod, workload, cache) {
            diagnosis
                .with_headline(format!("The pod {workload} has ended with an error"))
                .with_severity(ProblemSeverity::Advice)
                .with_later_steps(replacement_steps(pod, workload))
        } else if is_repeating_worker(pod, workload, sources) {
            diagnosis
                .with_headline(format!("{workload} keeps ending without an error"))
                .with_severity(ProblemSeverity::Advice)
                .with_fact("The pause before each restart can grow to five minutes.")
        } else {
            add_outcome(diagnosis, workload, sources)
                .with_later_steps(shared_claim_step(pod, pods, workload))
                .with_later_steps(replacement_steps(pod, workload))
        };
        let cause =
            problems.add_problem_with_key(workload.problem_key(ProblemKind::PodsFail), pod.key(), diagnosis);
        problems.add_unnamed_object(cause, workload.clone());
    }
}

/// Whether a pod without an owner and without a Service has ended for good, as the pod of a debugging session does.
fn is_ended_task(pod: &PodRow, workload: &ObjectKey, cache: &ClusterCache) -> bool {
    let mut services = cache
        .services
        .rows()
        .filter(|service| service.namespace == pod.namespace && service.selector.is_some());
    *workload == pod.key()
        && pod.phase == "Failed"
        && pod.status == "Error"
        && !services.any(|service| contains_labels(service.selector.as_ref(), pod.labels.as_ref()))
}

/// Whether a pod without a Service only ends and restarts, as the workers of queues do by design.
fn is_repeating_worker(pod: &PodRow, workload: &ObjectKey, sources: &ProblemSources<'_>) -> bool {
    let (cache, health) = (sources.cache, &pod.health);
    let mut served = cache
        .services
        .rows()
        .filter(|service| service.selector.is_some())
        .flat_map(|service| cache.workloads_of_service(service));
    health.last_crash.as_ref().is_some_and(|crash| {
        crash.has_completed && health.failure.as_deref().is_none_or(|failure| *failure == crash.failure)
    }) && health.unready_container.is_none()
        && !served.any(|row| row.key() == *workload)
}

/// No step replaces the pod, because its program may be migrating data.
fn describe_late_start(diagnosis: Diagnosis, workload: &ObjectKey) -> Diagnosis {
    diagnosis
        .with_headline(format!("{workload} is not ready yet"))
        .with_severity(ProblemSeverity::AtRisk)
        .with_fact("It may still be starting, so wait if its log shows progress.")
}

/// A rolling update keeps the old pod until the new pod is ready, which never happens if the old pod locks their data.
fn shared_claim_step(pod: &PodRow, pods: &[&PodRow], workload: &ObjectKey) -> Remedy {
    let has_run = pod.restart_count > 0 || pod.health.unready_container.is_some();
    let others = pods.iter().filter(|other| other.is_ready && other.name != pod.name);
    match others.flat_map(|other| &other.claim_names).find(|claim| pod.claim_names.contains(claim)) {
        Some(claim) if has_run && workload.kind == "Deployment" => workload.correction_step(&format!(
            "Another pod uses the claim {claim} too. Only if the log shows that the data is locked, set `replicas: 1` and `strategy: {{type: Recreate, rollingUpdate: null}}`"
        )),
        _ => Remedy::new(),
    }
}

/// The steps for a pod that no controller replaces after a correction.
fn replacement_steps(pod: &PodRow, workload: &ObjectKey) -> Remedy {
    match workload.kind.as_str() {
        // An init container that still runs may be migrating data.
        "StatefulSet" if pod.health.unready_container.as_ref().is_some_and(|container| container.is_init) => {
            Remedy::new().advise("Wait while the init container makes progress. After a correction, delete the pod")
        }
        "StatefulSet" => Remedy::new().run(
            "A StatefulSet does not update a pod that is not ready. After a correction, replace the pod, which keeps its claims",
            pod.key().kubectl_command("delete"),
        ),
        "Pod" if !pod.is_active() && !pod.is_static => {
            Remedy::new().advise("Nothing restarts this pod. Delete the pod, and create it again if you need it")
        }
        _ => Remedy::new(),
    }
}

/// Sets the headline and the severity by what the users of the application notice.
fn add_outcome(diagnosis: Diagnosis, workload: &ObjectKey, sources: &ProblemSources<'_>) -> Diagnosis {
    let ProblemSources { cache, now, .. } = *sources;
    let is_down = sources.is_workload_down(workload);
    let mut active_pods = sources.pods_of(workload).iter().filter(|pod| pod.is_active());
    let headline = match cache.replicated_workload(workload) {
        _ if active_pods.any(|pod| find_recent_crash(pod, cache, now).is_some()) => {
            format!("{workload} keeps restarting")
        }
        _ if is_down => format!("{workload} is down"),
        Some(row) if row.lacks_replicas() => {
            format!("{workload} has only {} of {} replicas", row.ready_replicas, row.desired_replicas)
        }
        Some(row) if row.rollout != RolloutState::Complete => {
            format!("The rollout of {workload} has stalled")
        }
        _ => format!("Pods of {workload} fail"),
    };
    diagnosis.with_headline(headline).with_severity(if is_down {
        ProblemSeverity::Down
    } else {
        ProblemSeverity::AtRisk
    })
}

/// Finds a workload whose replacement pods are evicted too. Between two evictions, it has all replicas.
fn judge_evictions(row: &ReplicatedWorkload, sources: &ProblemSources<'_>) -> Option<Diagnosis> {
    let (key, now) = (row.key(), sources.now);
    let pods = sources.pods_of(&key);
    let failure = if row.kind == "Deployment" {
        // The evictions of an earlier template say nothing about the corrected template.
        let owner = &pods.first().filter(|_| row.desired_replicas > 0)?.owner;
        let evicted = || pods.iter().filter(|pod| pod.status == "Evicted" && pod.owner == *owner);
        let last = evicted().max_by_key(|pod| pod.creation_timestamp)?;
        let (start, end) = (last.creation_timestamp.0?, last.health.transition_time);
        let is_replacement = evicted().any(|pod| {
            pod.creation_timestamp < last.creation_timestamp
                && pod.health.transition_time.is_within(start_delay(), start)
        });
        let quiet_time = exhaustion_quiet_time() + end.0?.duration_since(start).min(MAX_CRASH_INTERVAL);
        last.health.failure.as_deref().filter(|_| is_replacement && end.is_within(quiet_time, now))?.clone()
    } else {
        // The other controllers delete their evicted pods, so only the events remain.
        let evictions = || sources.events.of_pods_of(&key).filter(|event| event.reason == "Evicted");
        let last = evictions().max_by_key(|event| event.last_timestamp)?;
        let pod_count = evictions().map(|event| &event.object_uid).collect::<BTreeSet<_>>().len();
        let is_recent = last.last_timestamp.is_within(exhaustion_quiet_time(), now);
        (pod_count >= 2 && is_recent && row.desired_replicas > 0).then(|| diagnose_eviction(&last.message))?
    };
    let correction = failure.correction.map_or_else(|| key.describe_step(), |text| key.correction_step(text));
    let diagnosis = Diagnosis::new(failure.explanation, failure.steps.followed_by(correction));
    // Events expire, and do not tell how long a pod has to run to count as stable.
    let diagnosis = Diagnosis { is_expiring: row.kind != "Deployment", ..diagnosis };
    Some(diagnosis.with_fact("Earlier pods were evicted too.").with_detail(&failure.detail))
}

/// The rule for all remaining cases: replicas are missing, and no pod is on its way.
fn judge_replicas(row: &ReplicatedWorkload, sources: &ProblemSources<'_>) -> Option<Diagnosis> {
    let ProblemSources { cache, now, ref events, .. } = *sources;
    let (key, is_stalled) = (row.key(), row.rollout == RolloutState::Stalled);
    if !(row.lacks_replicas() || is_stalled) || !cache.pods.was_listed() {
        return None;
    }
    let pods = sources.pods_of(&key);
    let is_on_its_way = |pod: &&PodRow| match pod.is_terminating() {
        true => !pod.health.deletion_time.is_past_by(start_delay(), now),
        false => {
            pod.is_active() && (!pod.is_ready || pod.health.transition_time.is_within(error_delay(), now))
        }
    };
    // A controller needs a moment between the deletion of a pod and the creation of the next pod.
    let has_changed = row.transition_time.is_within(start_delay(), now)
        || events
            .of_pods_of(&key)
            .any(|event| event.reason == "Killing" && event.last_timestamp.is_within(start_delay(), now));
    // Pods that fail at once and are replaced always look as if they were starting.
    let failed_pods = || {
        pods.iter()
            .filter(|pod| pod.phase == "Failed" && pod.creation_timestamp.is_within(slow_start_delay(), now))
    };
    let is_churning = failed_pods().count() > 2 * row.desired_replicas;
    if !is_stalled && !is_churning && (has_changed || pods.iter().any(is_on_its_way)) {
        return None;
    }
    let fact = match row.lacks_replicas() {
        true => {
            format!("The {} has {} of {} ready replicas.", row.kind, row.ready_replicas, row.desired_replicas)
        }
        false => "The rollout has exceeded its progress deadline.".to_owned(),
    };
    Some(match failed_pods().max_by_key(|pod| pod.creation_timestamp) {
        Some(pod) => diagnose_unready_pod(pod, cache, events).with_fact(fact),
        None => diagnose_without_cause(&key, fact),
    })
}

/// Finds states that can be intended, and that an owner easily forgets.
fn find_advice(row: &ReplicatedWorkload, sources: &ProblemSources<'_>) -> Option<(ProblemKind, Diagnosis)> {
    let key = row.key();
    if row.transition_time.is_within(start_delay(), sources.now) {
        return None;
    }
    if row.rollout == RolloutState::Paused {
        let remedy = Remedy::new()
            .run("If the pause is not intended, continue", key.kubectl_command("rollout resume"));
        let diagnosis =
            Diagnosis::new("The Deployment is paused, so its last change has not reached its pods.", remedy);
        return Some((
            ProblemKind::Suspended,
            diagnosis.with_headline(format!("The rollout of {key} is paused")),
        ));
    }
    if row.rollout == RolloutState::HeldBack {
        let remedy = key.correction_step("If all pods should get the change, remove `updateStrategy`");
        let diagnosis = Diagnosis::new("The update strategy keeps the last change from some pods.", remedy);
        return Some((
            ProblemKind::Suspended,
            diagnosis.with_headline(format!("The rollout of {key} waits")),
        ));
    }
    let are_nodes_ready = || sources.cache.nodes.rows().all(|node| node.trouble.is_none());
    (row.kind == "DaemonSet" && row.desired_replicas == 0 && are_nodes_ready()).then(|| {
        let remedy = Remedy::new()
            .inspect("See the labels of the nodes", "kubectl get nodes --show-labels")
            .followed_by(
                key.correction_step("Label a node, or check `nodeSelector`, `affinity` and `tolerations`"),
            );
        let diagnosis = Diagnosis::new("No node fits the pods of the DaemonSet.", remedy);
        (ProblemKind::NoMatchingNode, diagnosis.with_headline(format!("{key} runs on no node")))
    })
}
