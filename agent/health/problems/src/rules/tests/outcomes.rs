//! Tests of the rules that find a failure without knowing its cause.

use problem_kinds::ProblemSeverity;
use volume_rules::{CopyState, StrandedClaim, plan_recovery};

use super::*;
use crate::rows::{CronJobRow, EndpointSliceRow, JobRow, StatefulSetRow};

const APP_FAILS: [&str; 1] = ["Deployment/default/app/PodsFail"];
const NO_PROBLEMS: [&str; 0] = [];

fn created(minutes: i64, mut object: Value) -> Value {
    object["metadata"]["creationTimestamp"] = json!(minutes_ago(minutes));
    object
}

fn running_pod(is_ready: bool, minutes: i64) -> Value {
    let mut pod = pod_with_state("Running", json!({ "running": { "startedAt": minutes_ago(minutes) } }));
    pod["status"]["containerStatuses"][0]["ready"] = json!(is_ready);
    pod["status"]["conditions"] =
        node(if is_ready { "True" } else { "False" }, minutes)["status"]["conditions"].take();
    created(minutes, pod)
}

/// A ready pod whose previous run began and ended this many minutes ago.
fn restarted_pod(reason: &str, exit_code: i32, start: i64, end: i64) -> Value {
    let mut pod = created(90, running_pod(true, end));
    let container = &mut pod["status"]["containerStatuses"][0];
    container["restartCount"] = json!(2);
    container["lastState"] = json!({ "terminated": { "reason": reason, "exitCode": exit_code,
        "startedAt": minutes_ago(start), "finishedAt": minutes_ago(end) } });
    pod
}

impl ClusterFixture {
    fn put_event(&mut self, kind: &str, name: &str, reason: &str, message: &str) {
        let event = json!({ "reason": reason, "message": message, "lastTimestamp": minutes_ago(0),
            "involvedObject": { "kind": kind, "name": name } });
        self.put::<EventRow>(&format!("event-{}", self.cache.events.len()), event);
    }

    /// Adds the hourly CronJob `dump`. The times are in minutes before now.
    fn put_cron_job(&mut self, last_schedule: i64, last_success: i64) {
        let status = json!({ "lastScheduleTime": minutes_ago(last_schedule), "lastSuccessfulTime": minutes_ago(last_success) });
        self.put::<CronJobRow>(
            "dump",
            created(9000, json!({ "spec": { "schedule": "@every 1h" }, "status": status })),
        );
    }

    fn put_run(&mut self, minutes: i64, status: Value) {
        let owned_by = |kind, name| json!([{ "kind": kind, "name": name, "uid": name, "controller": true }]);
        let metadata = json!({ "uid": "dump-1", "ownerReferences": owned_by("CronJob", "dump") });
        self.put::<JobRow>("dump-1", created(minutes, json!({ "metadata": metadata, "status": status })));
        let mut pod = running_pod(true, minutes);
        pod["metadata"]["ownerReferences"] = owned_by("Job", "dump-1");
        self.put::<PodRow>("dump-1-x", pod);
    }

    fn headlines(&self) -> Vec<String> {
        self.problems().into_iter().map(|problem| problem.headline).collect()
    }

    fn is_working(&self, kind: &str, name: &str) -> bool {
        is_proven_working(&ObjectKey::new(kind, "default", name), &self.cache, Timestamp::now())
    }
}

#[test]
fn starting_application_is_neither_a_problem_nor_proven_to_work() {
    let mut cluster = ClusterFixture::with_application();
    cluster.put::<DeploymentRow>("app", json!({}));
    cluster.put::<PodRow>("app-1", running_pod(false, 2));
    assert_eq!(cluster.ids(), NO_PROBLEMS);
    assert!(!cluster.is_working("Deployment", "app"));
    cluster.put::<PodRow>("app-1", running_pod(false, 4));
    assert_eq!(cluster.headlines(), ["default/app is not ready yet"]);
    cluster.assert_first_says("`kubectl -n default logs app-1 -c c`");
    cluster.put_node("a", node("True", 1));
    assert_eq!(cluster.ids(), NO_PROBLEMS, "the node has just returned");
}

#[test]
fn slow_start_is_judged_by_its_manifest_and_the_answer_to_its_probe() {
    use ProblemSeverity::{AtRisk, Down};
    for (minutes, initial_delay, deadline, status, expected) in [
        (4, 0, 600, 503, Some(AtRisk)),
        (11, 0, 600, 503, Some(Down)),
        (4, 300, 600, 503, None),
        (7, 300, 600, 503, Some(AtRisk)),
        (4, 30_000, 600, 503, Some(AtRisk)),
        (15, 0, 1200, 503, None),
        (31, 0, i32::MAX, 503, Some(Down)),
        (4, 0, 1200, 404, Some(Down)),
    ] {
        let (mut cluster, mut pod) = (ClusterFixture::new(), running_pod(false, minutes));
        pod["spec"]["containers"][0]["readinessProbe"] = json!({ "initialDelaySeconds": initial_delay });
        cluster.put::<PodRow>("app-1", pod);
        cluster.put::<DeploymentRow>("app", json!({ "spec": { "progressDeadlineSeconds": deadline } }));
        let message = format!("Readiness probe failed: HTTP probe failed with statuscode: {status}");
        cluster.put_event("Pod", "app-1", "Unhealthy", &message);
        let severity = cluster.problems().first().map(|problem| problem.severity);
        assert_eq!(severity, expected, "{minutes} {initial_delay} {deadline} {status}");
    }
}

#[test]
fn service_without_a_selector_needs_endpoints_only_for_a_site() {
    let mut cluster = ClusterFixture::with_application();
    for name in ["web", "unused"] {
        cluster.put::<ServiceRow>(name, created(5, json!({ "spec": { "ports": [{ "port": 80 }] } })));
    }
    assert_eq!(cluster.ids(), ["Service/default/web/NoEndpoints"]);
    for (port_name, problem_count) in [("http", 1), ("", 0)] {
        let slice = json!({ "metadata": { "labels": { "kubernetes.io/service-name": "web" } },
            "endpoints": [{ "addresses": ["192.0.2.1"] }], "ports": [{ "name": port_name, "port": 80 }] });
        cluster.put::<EndpointSliceRow>("web", slice);
        assert_eq!(cluster.ids().len(), problem_count);
    }
}

#[test]
fn states_that_can_be_intended_are_advice() {
    let mut cluster = ClusterFixture::with_application();
    let workload = json!({ "status": { "replicas": 1, "readyReplicas": 1 },
        "spec": { "updateStrategy": { "type": "OnDelete" }, "template": { "metadata": { "labels": { "app": "app" } } } } });
    cluster.put::<DeploymentRow>("app", workload.clone());
    assert_eq!(cluster.ids(), NO_PROBLEMS);
    cluster.put::<StatefulSetRow>("db", workload);
    cluster.put::<JobRow>("dump", created(5, json!({ "spec": { "suspend": true } })));
    assert_eq!(
        cluster.ids(),
        [
            "StatefulSet/default/db/Suspended",
            "Job/default/dump/Suspended",
            "Service/default/web/KeepsWarning"
        ]
    );
    assert_eq!(cluster.problems()[0].severity, ProblemSeverity::Advice);
}

#[test]
fn workload_that_is_scaled_to_zero_is_no_problem() {
    let (mut cluster, labels) = (ClusterFixture::new(), json!({ "app": "db" }));
    cluster.put::<ServiceRow>("db", json!({ "spec": { "selector": labels } }));
    let spec = json!({ "replicas": 0, "template": { "metadata": { "labels": labels } } });
    cluster.put::<DeploymentRow>("db", json!({ "spec": spec }));
    cluster.put::<DeploymentRow>("app", json!({ "status": { "readyReplicas": 1 } }));
    assert_eq!(cluster.ids(), NO_PROBLEMS);
}

#[test]
fn failed_job_is_advice_after_its_repetition_has_succeeded() {
    let mut cluster = ClusterFixture::new();
    let job = |minutes, end| {
        created(minutes, json!({ "status": { "conditions": [{ "type": end, "status": "True" }] } }))
    };
    cluster.put::<JobRow>("import", job(20, "Failed"));
    cluster.put::<JobRow>("export", job(5, "Complete"));
    for (minutes, severity) in [(30, ProblemSeverity::AtRisk), (10, ProblemSeverity::Advice)] {
        cluster.put::<JobRow>("import-2", job(minutes, "Complete"));
        assert_eq!(cluster.problems()[0].severity, severity);
    }
}

#[test]
fn job_that_waits_for_its_second_container_is_listed() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<JobRow>("dump", created(9, json!({ "metadata": { "uid": "dump" } })));
    for (minutes, problem_count) in [(1, 0), (5, 1)] {
        let end = json!({ "terminated": { "exitCode": 0, "finishedAt": minutes_ago(minutes) } });
        let mut pod = pod_with_state("Running", end);
        pod["metadata"]["ownerReferences"] =
            json!([{ "kind": "Job", "name": "dump", "uid": "dump", "controller": true }]);
        cluster.put::<PodRow>("dump-x", pod);
        assert_eq!(cluster.ids().len(), problem_count);
    }
}

#[test]
fn large_image_gets_more_time() {
    let mut cluster = ClusterFixture::new();
    let pod = pod_with_state("Pending", json!({ "waiting": { "reason": "ContainerCreating" } }));
    cluster.put::<PodRow>("app-1", created(10, pod.clone()));
    assert_eq!(cluster.ids(), APP_FAILS);
    cluster.put_event("Pod", "app-1", "Pulling", "");
    assert_eq!(cluster.ids(), NO_PROBLEMS);
    cluster.put::<PodRow>("app-1", created(40, pod.clone()));
    assert_eq!(cluster.ids(), APP_FAILS);
    cluster.put::<PodRow>("app-1", created(1, pod));
    cluster.put_event("Pod", "app-1", "Failed", "Failed to pull image \"web:1\": NotFound: not found");
    cluster.put_event("Pod", "app-1", "Pulling", "");
    cluster.assert_first_says("its tag does not exist");
}

#[test]
fn stalled_rollout_sorts_after_a_workload_without_pods() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<PodRow>("app-old", running_pod(true, 50));
    cluster.put::<PodRow>("app-new", running_pod(false, 1));
    let conditions =
        json!([{ "type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded" }]);
    let status = json!({ "replicas": 2, "updatedReplicas": 1, "readyReplicas": 1, "conditions": conditions });
    cluster.put::<DeploymentRow>("app", json!({ "status": status }));
    cluster.put::<StatefulSetRow>("db", created(5, json!({})));
    assert_eq!(cluster.headlines(), ["default/db is down", "The rollout of default/app has stalled"]);
    assert_eq!(cluster.problems()[1].severity, ProblemSeverity::AtRisk);
}

#[test]
fn container_is_listed_between_its_crashes() {
    for (reason, start, end, is_problem) in [
        ("OOMKilled", 21, 10, true),
        ("OOMKilled", 5, 5, true),
        ("OOMKilled", 51, 40, false),
        ("Error", 80, 40, true),
        // The program crashed until its database was up.
        ("Error", 2, 2, false),
        ("ContainerStatusUnknown", 21, 10, false),
        ("NodeShutdown", 21, 10, false),
    ] {
        let mut cluster = ClusterFixture::new();
        cluster.put::<DeploymentRow>("app", json!({ "status": { "readyReplicas": 1 } }));
        cluster.put::<PodRow>("app-1", restarted_pod(reason, 137, start, end));
        assert_eq!(cluster.ids().len(), usize::from(is_problem), "{reason} {start} {end}");
        assert_eq!(cluster.is_working("Deployment", "app"), !is_problem);
        cluster.put_node("a", node("True", start));
        assert_eq!(cluster.ids(), NO_PROBLEMS, "it is the first crash since a reboot");
    }
}

#[test]
fn liveness_probe_is_named_only_with_its_event() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<PodRow>("app-1", restarted_pod("Completed", 0, 3, 1));
    cluster.put_event("Pod", "app-1", "Killing", "Container other failed liveness probe, will be restarted");
    cluster.assert_first_says("ended with exit code 0");
    cluster.put_event("Pod", "app-1", "Killing", "Container c failed liveness probe, will be restarted");
    cluster.assert_first_says("because its liveness probe failed");
    cluster.assert_first_says("in the Deployment default/app");
    cluster.put::<PodRow>("app-1", restarted_pod("Error", 3, -1, -2));
    cluster.assert_first_says("exit code 3. An earlier run");
}

#[test]
fn evicted_replacement_is_a_problem_although_the_next_pod_runs() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<DeploymentRow>("app", json!({ "status": { "readyReplicas": 1 } }));
    cluster.put::<PodRow>("app-new", running_pod(true, 10));
    for (start, problem_count) in [(20, 0), (30, 1)] {
        let mut pod = created(start, running_pod(false, start - 10));
        pod["status"]["phase"] = json!("Failed");
        pod["status"]["reason"] = json!("Evicted");
        cluster.put::<PodRow>(&format!("app-{start}"), pod);
        assert_eq!(cluster.ids().len(), problem_count);
    }
}

#[test]
fn pod_that_stays_terminating_is_listed() {
    let mut cluster = ClusterFixture::new();
    for (minutes, problem_count) in [(-10, 0), (1, 0), (5, 1)] {
        let mut pod = running_pod(false, 50);
        pod["metadata"]["deletionTimestamp"] = json!(minutes_ago(minutes));
        cluster.put::<PodRow>("app-1", pod);
        assert_eq!(cluster.ids().len(), problem_count);
    }
}

#[test]
fn cron_job_is_listed_without_jobs_or_events_until_it_succeeds() {
    let mut cluster = ClusterFixture::new();
    cluster.put_cron_job(70, 69);
    assert_eq!(cluster.headlines(), ["The CronJob default/dump is overdue"]);
    cluster.put_cron_job(10, 69);
    assert_eq!(cluster.headlines(), ["The CronJob default/dump has failed"]);
    cluster.assert_first_says("--from=cronjob/dump`");
    cluster.put_run(1, json!({}));
    assert!(!cluster.is_working("CronJob", "dump"), "the manual run has not succeeded yet");
    cluster.put_run(10, json!({ "conditions": [{ "type": "Failed", "status": "True" }] }));
    assert_eq!(cluster.ids(), ["CronJob/default/dump/PodsFail"]);
    cluster.put_cron_job(10, 1);
    assert_eq!(cluster.ids(), NO_PROBLEMS);
    assert!(cluster.is_working("CronJob", "dump"));
}

#[test]
fn run_hangs_when_the_next_run_is_due() {
    let mut cluster = ClusterFixture::new();
    cluster.put_cron_job(50, 109);
    cluster.put_run(50, json!({}));
    assert_eq!(cluster.ids(), NO_PROBLEMS);
    cluster.put_cron_job(70, 129);
    cluster.put_run(70, json!({}));
    cluster.assert_first_says("delete job --ignore-not-found dump-1`");
    // With the policy `Replace`, the run that hangs is always young.
    cluster.put_cron_job(1, 180);
    cluster.put_run(1, json!({}));
    assert_eq!(cluster.headlines(), ["The CronJob default/dump is overdue"]);
}

#[test]
fn failed_job_is_listed_also_after_its_ttl() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<JobRow>(
        "kept",
        json!({ "status": { "conditions": [{ "type": "Failed", "status": "True" }] } }),
    );
    cluster.put_event("Job", "expired", resources::rules::FAILED_JOB_EXPIRED_REASON, "");
    cluster.put_event("Job", "deleted", "BackoffLimitExceeded", "");
    assert_eq!(cluster.ids(), ["Job/default/kept/PodsFail", "Job/default/expired/PodsFail"]);
    cluster.put_event("Job", "expired", "Completed", "");
    assert_eq!(cluster.ids(), ["Job/default/kept/PodsFail"]);
}

#[test]
fn copies_are_recovered_before_backups_are_restored() {
    let claim = |name: &str, copy| StrandedClaim { name: name.into(), copy, backup_age_seconds: Some(60) };
    let remedy = plan_recovery(&[
        claim("a/media", CopyState::Missing),
        claim("a/db", CopyState::Complete { age_seconds: 1 }),
    ]);
    let commands: Vec<_> = remedy.steps.iter().map(|step| step.command().unwrap().to_string()).collect();
    assert_eq!(commands, ["kube-config volume recover a/db", "kube-config volume restore a/media"]);
    assert!(remedy.steps[1].is_continuation);

    let remedy = plan_recovery(&[claim("a/db", CopyState::Complete { age_seconds: 61 })]);
    let commands: Vec<_> = remedy.steps.iter().map(|step| step.command().unwrap().to_string()).collect();
    assert_eq!(commands, ["kube-config volume recover a/db", "kube-config volume restore a/db"]);
    assert!(!remedy.steps[1].is_continuation, "the newer backup is an alternative to the copy");
}

#[test]
fn worker_that_ends_without_an_error_is_advice() {
    for (exit_code, severity) in [(0, ProblemSeverity::Advice), (1, ProblemSeverity::AtRisk)] {
        let mut cluster = ClusterFixture::new();
        cluster.put::<PodRow>("app-1", restarted_pod("", exit_code, 3, 1));
        assert_eq!(cluster.problems()[0].severity, severity);
    }
}

#[test]
fn back_off_does_not_count_as_a_stable_run() {
    let (mut cluster, mut pod) = (ClusterFixture::new(), restarted_pod("Error", 1, 7, 6));
    pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] = json!(minutes_ago(1));
    cluster.put::<PodRow>("app-1", pod);
    assert_eq!(cluster.ids(), APP_FAILS);
}

#[test]
fn recreate_is_offered_only_while_another_pod_uses_the_claim() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<PodRow>("app-new", restarted_pod("Error", 1, 3, 1));
    assert!(!cluster.problems()[0].diagnosis.next_step.contains("Recreate"));
    cluster.put::<PodRow>("app-old", running_pod(true, 95));
    cluster.assert_first_says("Recreate");
}
