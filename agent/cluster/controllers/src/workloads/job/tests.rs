use std::{collections::BTreeSet, time::Duration};

use k8s_openapi::api::{batch::v1::JobStatus, core::v1::Pod};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{
    JOB_CONTROLLER, JOB_TRACKING_FINALIZER, Job, ORPHANED_JOB_POD_CONTROLLER, has_job_tracking_finalizer,
};
use crate::cache::kind::TypedKind;
use crate::framework::controller::Controller;
use crate::framework::write::{DeletionPropagation, TargetObject};
use crate::pod;
use crate::testing::ControllerFixture;

const JOB_CONTROLLERS: &[&Controller] = &[&JOB_CONTROLLER, &ORPHANED_JOB_POD_CONTROLLER];

fn job_with_spec(spec_fields: Value) -> Value {
    let mut job = json!({
        "metadata": {"name": "pi", "namespace": "default"},
        "spec": {
            "parallelism": 1, "completions": 1, "backoffLimit": 6, "suspend": false,
            "completionMode": "NonIndexed",
            "selector": {"matchLabels": {"job-name": "pi"}},
            "template": {
                "metadata": {"labels": {"job-name": "pi"}},
                "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
            },
        },
    });
    for (key, value) in spec_fields.as_object().unwrap() {
        job["spec"][key] = value.clone();
    }
    job
}

fn fixture_with_job(spec_fields: Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(JOB_CONTROLLERS);
    fixture.sim.add::<Job>(job_with_spec(spec_fields));
    fixture.reconcile_until_idle();
    fixture
}

fn job_status(fixture: &ControllerFixture) -> JobStatus {
    fixture.sim.get::<Job>("default", "pi").unwrap().status.unwrap()
}

/// Returns the conditions that are true, with their reasons.
fn true_conditions(fixture: &ControllerFixture) -> Vec<(String, String)> {
    let conditions =
        job_status(fixture).conditions.unwrap_or_default().into_iter().filter(|c| c.status == "True");
    conditions.map(|c| (c.type_, c.reason.unwrap())).collect()
}

fn active_pod_names(fixture: &ControllerFixture) -> Vec<String> {
    let pods = fixture.sim.all::<Pod>().into_iter().filter(pod::is_pod_active);
    pods.filter_map(|p| p.metadata.name).collect()
}

fn tracked_pod_count(fixture: &ControllerFixture) -> usize {
    fixture.sim.all::<Pod>().iter().filter(|p| has_job_tracking_finalizer(p)).count()
}

fn delete_pod(fixture: &mut ControllerFixture, name: &str) {
    let target = TargetObject::from_object(&fixture.sim.get::<Pod>("default", name).unwrap());
    let _ = fixture.sim.delete(&target, None, DeletionPropagation::Background);
}

fn string_pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
}

#[test]
fn job_completes_when_enough_pods_have_succeeded() {
    let mut fixture = fixture_with_job(json!({"completions": 3, "parallelism": 2}));
    assert_eq!(active_pod_names(&fixture).len(), 2);
    assert!(fixture.sim.all::<Pod>().iter().all(has_job_tracking_finalizer));
    let first_names = active_pod_names(&fixture);
    fixture.make_pod_ready(&first_names[0]);
    fixture.reconcile_until_idle();
    assert_eq!((job_status(&fixture).active, job_status(&fixture).ready), (Some(2), Some(1)));
    fixture.end_pod(&first_names[0], "Succeeded");
    fixture.end_pod(&first_names[1], "Succeeded");
    fixture.reconcile_until_idle();
    assert_eq!((active_pod_names(&fixture).len(), job_status(&fixture).succeeded), (1, Some(2)));
    assert!(job_status(&fixture).conditions.is_none());
    let last_names = active_pod_names(&fixture);
    fixture.end_pod(&last_names[0], "Succeeded");
    fixture.reconcile_until_idle();
    let status = job_status(&fixture);
    assert_eq!(
        (status.succeeded, status.failed, status.active, status.ready),
        (Some(3), None, None, Some(0))
    );
    assert!(status.completion_time.is_some() && tracked_pod_count(&fixture) == 0);
    let reason = "CompletionsReached";
    assert_eq!(
        true_conditions(&fixture),
        string_pairs(&[("SuccessCriteriaMet", reason), ("Complete", reason)])
    );
    assert_eq!(fixture.recorded_events.last().unwrap(), "Completed: Job completed");
}

#[test]
fn failed_pods_are_replaced_with_backoff_until_limit() {
    let mut fixture = fixture_with_job(json!({"backoffLimit": 2}));
    for wait in [10, 20] {
        let name = active_pod_names(&fixture).remove(0);
        fixture.end_pod(&name, "Failed");
        fixture.advance_time(Duration::from_secs(wait - 1));
        assert_eq!(active_pod_names(&fixture).len(), 0, "{wait}");
        fixture.advance_time(Duration::from_secs(1));
        assert_eq!(active_pod_names(&fixture).len(), 1, "{wait}");
    }
    assert_eq!(job_status(&fixture).failed, Some(2));
    let name = active_pod_names(&fixture).remove(0);
    fixture.end_pod(&name, "Failed");
    fixture.advance_time(Duration::from_secs(3600));
    let reason = "BackoffLimitExceeded";
    assert_eq!(true_conditions(&fixture), string_pairs(&[("FailureTarget", reason), ("Failed", reason)]));
    assert_eq!(
        (job_status(&fixture).failed, active_pod_names(&fixture).len(), tracked_pod_count(&fixture)),
        (Some(3), 0, 0)
    );
    assert!(
        fixture
            .recorded_events
            .contains(&"BackoffLimitExceeded: Job has reached the specified backoff limit".to_owned())
    );
}

#[test]
fn container_restarts_count_towards_backoff_limit() {
    let mut fixture = fixture_with_job(json!({"backoffLimit": 2}));
    let name = active_pod_names(&fixture).remove(0);
    fixture.sim.edit::<Job>("default", "pi", |j| {
        j["spec"]["template"]["spec"]["restartPolicy"] = json!("OnFailure");
    });
    let status_with_restarts = |restarts: i32| {
        json!({"phase": "Running", "containerStatuses": [
            {"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": restarts}]})
    };
    fixture.set_pod_status(&name, status_with_restarts(1));
    fixture.reconcile_until_idle();
    assert_eq!(true_conditions(&fixture), []);
    fixture.set_pod_status(&name, status_with_restarts(2));
    fixture.reconcile_until_idle();
    assert_eq!(true_conditions(&fixture)[0].1, "BackoffLimitExceeded");
    assert_eq!(active_pod_names(&fixture).len(), 0);
}

#[test]
fn job_at_deadline_deletes_its_pods_before_it_is_failed() {
    let mut fixture = fixture_with_job(json!({"activeDeadlineSeconds": 30}));
    let name = active_pod_names(&fixture).remove(0);
    fixture.sim.edit::<Pod>("default", &name, |p| p["spec"]["nodeName"] = json!("n1"));
    fixture.advance_time(Duration::from_secs(29));
    assert_eq!(true_conditions(&fixture), []);
    fixture.advance_time(Duration::from_secs(2));
    // The pod is still terminating.
    assert_eq!(true_conditions(&fixture), string_pairs(&[("FailureTarget", "DeadlineExceeded")]));
    assert_eq!((job_status(&fixture).terminating, job_status(&fixture).failed), (Some(1), Some(1)));
    fixture.sim.remove(&(Pod::KIND, "default".into(), name));
    fixture.reconcile_until_idle();
    assert_eq!(true_conditions(&fixture)[1], ("Failed".to_owned(), "DeadlineExceeded".to_owned()));
    assert_eq!(job_status(&fixture).failed, Some(1));
}

#[test]
fn suspended_job_has_no_pods_and_counts_no_failures() {
    let mut fixture =
        fixture_with_job(json!({"parallelism": 2, "completions": 2, "activeDeadlineSeconds": 30}));
    let old_start_time = job_status(&fixture).start_time;
    let set_suspended = |fixture: &mut ControllerFixture, is_suspended: bool| {
        fixture.sim.edit::<Job>("default", "pi", |j| j["spec"]["suspend"] = json!(is_suspended));
        fixture.reconcile_until_idle();
    };
    set_suspended(&mut fixture, true);
    assert_eq!((active_pod_names(&fixture).len(), job_status(&fixture).failed), (0, None));
    assert_eq!(true_conditions(&fixture), string_pairs(&[("Suspended", "JobSuspended")]));
    assert_eq!((job_status(&fixture).active, job_status(&fixture).start_time), (None, None));
    fixture.advance_time(Duration::from_secs(60));
    set_suspended(&mut fixture, false);
    assert_eq!((active_pod_names(&fixture).len(), true_conditions(&fixture).len()), (2, 0));
    assert!(job_status(&fixture).start_time > old_start_time);
    assert!(fixture.recorded_events.contains(&"Resumed: Job resumed".to_owned()));
}

#[test]
fn job_without_completions_needs_one_success_and_the_end_of_all_pods() {
    let mut fixture = fixture_with_job(json!({"parallelism": 2, "completions": null}));
    let pods = active_pod_names(&fixture);
    fixture.end_pod(&pods[0], "Succeeded");
    fixture.reconcile_until_idle();
    assert_eq!((active_pod_names(&fixture), true_conditions(&fixture)), (vec![pods[1].clone()], vec![]));
    fixture.end_pod(&pods[1], "Failed");
    fixture.reconcile_until_idle();
    assert_eq!(true_conditions(&fixture)[1].0, "Complete");
    assert_eq!((job_status(&fixture).succeeded, job_status(&fixture).failed), (Some(1), Some(1)));
}

#[test]
fn pods_of_indexed_job_get_their_completion_index() {
    let mut fixture =
        fixture_with_job(json!({"parallelism": 3, "completions": 4, "completionMode": "Indexed"}));
    let mut pods = fixture.sim.all::<Pod>();
    pods.sort_by_key(super::completion_index);
    let hosts: Vec<_> = pods.iter().map(|p| p.spec.as_ref().unwrap().hostname.clone().unwrap()).collect();
    assert_eq!(hosts, ["pi-0", "pi-1", "pi-2"]);
    let second_pod = &pods[1];
    let name = second_pod.metadata.name.clone().unwrap();
    assert!(name.starts_with("pi-1-") && name.len() == 10, "{name}");
    assert_eq!(second_pod.metadata.labels.as_ref().unwrap()[super::COMPLETION_INDEX_ANNOTATION], "1");
    let env = &second_pod.spec.as_ref().unwrap().containers[0].env.as_ref().unwrap()[0];
    assert_eq!(env.name, "JOB_COMPLETION_INDEX");
    let path = &env.value_from.as_ref().unwrap().field_ref.as_ref().unwrap().field_path;
    assert_eq!(path, "metadata.annotations['batch.kubernetes.io/job-completion-index']");
    // An index that failed is tried again.
    fixture.end_pod(&name, "Failed");
    fixture.end_pod(pods[0].metadata.name.as_ref().unwrap(), "Succeeded");
    fixture.advance_time(Duration::from_secs(11));
    let indexes: BTreeSet<_> = fixture
        .sim
        .all::<Pod>()
        .iter()
        .filter(|p| pod::is_pod_active(p))
        .filter_map(super::completion_index)
        .collect();
    assert_eq!(indexes, BTreeSet::from([1, 2, 3]));
    assert_eq!(job_status(&fixture).completed_indexes.as_deref(), Some("0"));
    for name in active_pod_names(&fixture) {
        fixture.end_pod(&name, "Succeeded");
    }
    fixture.reconcile_until_idle();
    let status = job_status(&fixture);
    assert_eq!((status.completed_indexes.as_deref(), status.succeeded), (Some("0-3"), Some(4)));
    assert_eq!(
        (status.failed, true_conditions(&fixture).len(), tracked_pod_count(&fixture)),
        (Some(1), 2, 0)
    );
}

#[test]
fn finished_job_is_deleted_after_its_ttl() {
    let mut fixture = fixture_with_job(json!({"ttlSecondsAfterFinished": 100}));
    let name = active_pod_names(&fixture).remove(0);
    fixture.end_pod(&name, "Succeeded");
    fixture.advance_time(Duration::from_secs(99));
    assert!(fixture.sim.get::<Job>("default", "pi").unwrap().metadata.deletion_timestamp.is_none());
    fixture.advance_time(Duration::from_secs(2));
    let job = fixture.sim.get::<Job>("default", "pi").unwrap();
    assert!(job.metadata.deletion_timestamp.is_some(), "foreground deletion waits for its pods");
}

#[test]
fn pods_of_deleted_job_lose_their_tracking_finalizer() {
    let mut fixture = fixture_with_job(json!({}));
    let name = active_pod_names(&fixture).remove(0);
    fixture.sim.remove(&(Job::KIND, "default".into(), "pi".into()));
    fixture.reconcile_until_idle();
    assert_eq!((tracked_pod_count(&fixture), active_pod_names(&fixture)), (0, vec![name.clone()]));
    // A pod without an owner loses its finalizer as well.
    fixture.sim.edit::<Pod>("default", &name, |p| {
        p["metadata"]["finalizers"] = json!([JOB_TRACKING_FINALIZER]);
        p["metadata"]["ownerReferences"] = json!([]);
    });
    fixture.reconcile_until_idle();
    assert_eq!(tracked_pod_count(&fixture), 0);
}

#[test]
fn pod_replacement_policy_decides_when_deleted_pod_is_replaced() {
    for (policy, early_replacements) in [("TerminatingOrFailed", 1), ("Failed", 0)] {
        let mut fixture = fixture_with_job(json!({"podReplacementPolicy": policy}));
        let name = active_pod_names(&fixture).remove(0);
        fixture.sim.edit::<Pod>("default", &name, |p| p["spec"]["nodeName"] = json!("n1"));
        fixture.reconcile_until_idle();
        delete_pod(&mut fixture, &name);
        fixture.advance_time(Duration::from_secs(15));
        assert_eq!(active_pod_names(&fixture).len(), early_replacements, "{policy}");
        fixture.sim.edit::<Pod>("default", &name, |p| p["status"] = json!({"phase": "Failed"}));
        fixture.advance_time(Duration::from_secs(15));
        assert_eq!((active_pod_names(&fixture).len(), job_status(&fixture).failed), (1, Some(1)), "{policy}");
    }
}

#[test]
fn pod_failure_policy_ignores_failures_or_fails_job() {
    let mut fixture = fixture_with_job(json!({"backoffLimit": 0, "podFailurePolicy": {"rules": [
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
        {"action": "FailJob", "onExitCodes": {"containerName": "c", "operator": "In", "values": [42]}},
    ]}, "podReplacementPolicy": "Failed"}));
    let name = active_pod_names(&fixture).remove(0);
    fixture.set_pod_status(
        &name,
        json!({"phase": "Failed", "conditions": [{"type": "DisruptionTarget", "status": "True"}]}),
    );
    fixture.advance_time(Duration::from_secs(11));
    assert_eq!(
        (active_pod_names(&fixture).len(), job_status(&fixture).failed, tracked_pod_count(&fixture)),
        (1, None, 1)
    );
    fixture.sim.edit::<Job>("default", "pi", |j| j["spec"]["backoffLimit"] = json!(9));
    let name = active_pod_names(&fixture).remove(0);
    let terminated_state = json!({"terminated": {"exitCode": 42}});
    fixture.set_pod_status(
        &name,
        json!({"phase": "Failed", "containerStatuses": [
            {"name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": terminated_state}]}),
    );
    fixture.advance_time(Duration::from_secs(60));
    let reason = "PodFailurePolicy";
    assert_eq!(true_conditions(&fixture), string_pairs(&[("FailureTarget", reason), ("Failed", reason)]));
    let message = job_status(&fixture).conditions.unwrap().remove(1).message.unwrap();
    let expected_message = format!(
        "Container c for pod default/{name} failed with exit code 42 matching FailJob rule at index 1"
    );
    assert_eq!((message, job_status(&fixture).failed), (expected_message, Some(1)));
}

fn active_pod_with_index(fixture: &ControllerFixture, index: u32) -> Option<String> {
    let pods = fixture.sim.all::<Pod>().into_iter().filter(pod::is_pod_active);
    pods.filter(|p| super::completion_index(p) == Some(index)).find_map(|p| p.metadata.name)
}

#[test]
fn success_policy_completes_job_early() {
    for (rules, succeeded_indexes) in [
        (json!([{"succeededIndexes": "0-1"}]), &[0, 1][..]),
        (json!([{"succeededIndexes": "2", "succeededCount": 1}]), &[2]),
        (json!([{"succeededCount": 2}]), &[0, 3]),
    ] {
        let mut fixture =
            fixture_with_job(json!({"parallelism": 4, "completions": 4, "completionMode": "Indexed",
            "successPolicy": {"rules": rules}}));
        for index in succeeded_indexes {
            assert_eq!(true_conditions(&fixture), []);
            let name = active_pod_with_index(&fixture, *index).unwrap();
            fixture.end_pod(&name, "Succeeded");
            fixture.reconcile_until_idle();
        }
        fixture.advance_time(Duration::from_secs(60));
        let reason = "SuccessPolicy";
        assert_eq!(
            true_conditions(&fixture),
            string_pairs(&[("SuccessCriteriaMet", reason), ("Complete", reason)])
        );
        let status = job_status(&fixture);
        assert_eq!(status.conditions.unwrap()[1].message.as_deref(), Some("Matched rules at index 0"));
        assert_eq!((active_pod_names(&fixture).len(), tracked_pod_count(&fixture)), (0, 0));
        assert_eq!(status.succeeded, Some(i32::try_from(succeeded_indexes.len()).unwrap()));
    }
}

#[test]
fn backoff_limit_per_index_applies_to_each_index() {
    let mut fixture =
        fixture_with_job(json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 1}));
    for wait in [11, 0] {
        let name = active_pod_with_index(&fixture, 1).unwrap();
        fixture.end_pod(&name, "Failed");
        fixture.reconcile_until_idle();
        // The failure does not delay the other indexes.
        assert_eq!(active_pod_names(&fixture).len(), 2);
        fixture.advance_time(Duration::from_secs(wait));
    }
    fixture.advance_time(Duration::from_secs(700));
    assert_eq!(
        (active_pod_with_index(&fixture, 1), job_status(&fixture).failed_indexes.as_deref()),
        (None, Some("1"))
    );
    for name in active_pod_names(&fixture) {
        fixture.end_pod(&name, "Succeeded");
    }
    fixture.reconcile_until_idle();
    let reason = "FailedIndexes";
    assert_eq!(true_conditions(&fixture), string_pairs(&[("FailureTarget", reason), ("Failed", reason)]));
    let status = job_status(&fixture);
    assert_eq!(
        (status.completed_indexes.as_deref(), status.succeeded, status.failed),
        (Some("0,2"), Some(2), Some(2))
    );
    assert_eq!(tracked_pod_count(&fixture), 0);
}

#[test]
fn job_fails_when_too_many_indexes_have_failed() {
    let mut fixture = fixture_with_job(
        json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed",
        "backoffLimit": i32::MAX, "backoffLimitPerIndex": 5, "maxFailedIndexes": 1,
        "podFailurePolicy": {"rules": [{"action": "FailIndex", "onPodConditions": [{"type": "Hopeless"}]}]}}),
    );
    for index in [0, 2] {
        assert_eq!(true_conditions(&fixture), []);
        let name = active_pod_with_index(&fixture, index).unwrap();
        let conditions = json!([{"type": "Hopeless", "status": "True"}]);
        fixture.set_pod_status(&name, json!({"phase": "Failed", "conditions": conditions}));
        fixture.reconcile_until_idle();
    }
    fixture.advance_time(Duration::from_secs(60));
    let reason = "MaxFailedIndexesExceeded";
    assert_eq!(true_conditions(&fixture), string_pairs(&[("FailureTarget", reason), ("Failed", reason)]));
    assert_eq!(
        (job_status(&fixture).failed_indexes.as_deref(), active_pod_names(&fixture).len()),
        (Some("0,2"), 0)
    );
    assert_eq!(tracked_pod_count(&fixture), 0);
}

#[test]
fn index_in_backoff_is_not_overtaken() {
    let mut fixture =
        fixture_with_job(json!({"completions": 2, "completionMode": "Indexed", "backoffLimitPerIndex": 1}));
    fixture.end_pod(&active_pod_names(&fixture)[0], "Failed");
    fixture.reconcile_until_idle();
    assert_eq!(job_status(&fixture).uncounted_terminated_pods.unwrap().failed, None);
    fixture.advance_time(Duration::from_secs(10));
    assert!(active_pod_with_index(&fixture, 0).is_some());
    assert_eq!(job_status(&fixture).failed, Some(1));
}

#[test]
fn pod_that_a_failed_job_stops_does_not_fail_its_index() {
    let mut fixture = fixture_with_job(
        json!({"completionMode": "Indexed", "backoffLimitPerIndex": 0, "activeDeadlineSeconds": 5}),
    );
    fixture.advance_time(Duration::from_secs(5));
    let status = job_status(&fixture);
    assert_eq!((status.failed, status.failed_indexes.as_deref()), (Some(1), Some("")));
}

#[test]
fn job_that_its_suspension_completes_is_not_suspended() {
    let mut fixture = fixture_with_job(json!({"parallelism": 2, "completions": null}));
    fixture.end_pod(&active_pod_names(&fixture)[0], "Succeeded");
    fixture.sim.edit::<Job>("default", "pi", |j| j["spec"]["suspend"] = json!(true));
    fixture.reconcile_until_idle();
    let types: Vec<String> = true_conditions(&fixture).into_iter().map(|c| c.0).collect();
    assert_eq!(types, ["SuccessCriteriaMet", "Complete"]);
}

/// Something that can happen between the reconciles of a job.
#[derive(Clone, Debug)]
enum JobTestEvent {
    /// Reconciles one key, but executes at most this many of its writes.
    Reconcile(usize),
    DeliverChanges(usize),
    Succeed(usize),
    Fail(usize),
    Delete(usize),
    Suspend(bool),
    Parallelism(i32),
    NewLeader,
    TimePasses,
}

fn test_event_sequences() -> impl Strategy<Value = Vec<JobTestEvent>> {
    let step = prop_oneof![
        6 => prop_oneof![Just(usize::MAX), 1..4_usize].prop_map(JobTestEvent::Reconcile),
        5 => (0..6_usize).prop_map(JobTestEvent::DeliverChanges),
        3 => (0..8_usize).prop_map(JobTestEvent::Succeed),
        1 => (0..8_usize).prop_map(JobTestEvent::Fail),
        1 => (0..8_usize).prop_map(JobTestEvent::Delete),
        1 => any::<bool>().prop_map(JobTestEvent::Suspend),
        1 => (0..5_i32).prop_map(JobTestEvent::Parallelism),
        1 => Just(JobTestEvent::NewLeader),
        2 => Just(JobTestEvent::TimePasses),
    ];
    proptest::collection::vec(step, 1..80)
}

/// Returns the name of one of the active pods.
fn nth_active_pod_name(fixture: &ControllerFixture, index: usize) -> Option<String> {
    let pods = active_pod_names(fixture);
    (!pods.is_empty()).then(|| pods[index % pods.len()].clone())
}

/// The results of pods that the job has to count.
#[derive(Default)]
struct ExpectedPodResults {
    succeeded: i32,
    indexes: BTreeSet<u32>,
    /// Pods that failed. They always count, while those in `deleted` may not, because the controller may
    /// already have removed their finalizer.
    failed: i32,
    deleted: i32,
}

fn apply_test_event(
    fixture: &mut ControllerFixture,
    step: &JobTestEvent,
    expected_results: &mut ExpectedPodResults,
) {
    let edit = |fixture: &mut ControllerFixture, field: &str, value: Value| {
        fixture.sim.edit::<Job>("default", "pi", |j| j["spec"][field] = value);
    };
    match step {
        JobTestEvent::Reconcile(writes) => {
            fixture.reconcile_next(*writes);
        }
        JobTestEvent::DeliverChanges(count) => fixture.deliver_changes(*count),
        JobTestEvent::Succeed(i) | JobTestEvent::Fail(i) => {
            let success = matches!(step, JobTestEvent::Succeed(_));
            let Some(name) = nth_active_pod_name(fixture, *i) else { return };
            let p = fixture.sim.get::<Pod>("default", &name).unwrap();
            // Without the finalizer, the pod does not count.
            if has_job_tracking_finalizer(&p) {
                if success {
                    expected_results.succeeded += 1;
                    expected_results.indexes.extend(super::completion_index(&p));
                } else {
                    expected_results.failed += 1;
                }
            }
            fixture.end_pod(&name, if success { "Succeeded" } else { "Failed" });
        }
        JobTestEvent::Delete(i) => {
            let Some(name) = nth_active_pod_name(fixture, *i) else { return };
            expected_results.deleted +=
                i32::from(has_job_tracking_finalizer(&fixture.sim.get::<Pod>("default", &name).unwrap()));
            delete_pod(fixture, &name);
        }
        JobTestEvent::Suspend(is_suspended) => edit(fixture, "suspend", json!(is_suspended)),
        JobTestEvent::Parallelism(n) => edit(fixture, "parallelism", json!(n)),
        JobTestEvent::NewLeader => fixture.change_leader(),
        JobTestEvent::TimePasses => {
            fixture.now += Duration::from_secs(700);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// No matter how late changes arrive and where a reconcile stops, no pod is lost or counted twice, and
    /// there are never too many pods. In the end the job is complete, and its pods have lost their
    /// finalizers.
    #[test]
    fn no_pod_result_is_lost_or_counted_twice(steps in test_event_sequences(), completions in 1..7_i32, is_indexed in any::<bool>()) {
        let mode = if is_indexed { "Indexed" } else { "NonIndexed" };
        let mut fixture = ControllerFixture::new(JOB_CONTROLLERS);
        fixture.sim.add::<Job>(job_with_spec(json!({
            "completions": completions, "parallelism": 2, "completionMode": mode, "backoffLimit": 1000})));
        let mut expected_results = ExpectedPodResults::default();
        for step in &steps {
            apply_test_event(&mut fixture, step, &mut expected_results);
            prop_assert!(active_pod_names(&fixture).len() <= 4, "{} active", active_pod_names(&fixture).len());
        }
        apply_test_event(&mut fixture, &JobTestEvent::Suspend(false), &mut expected_results);
        apply_test_event(&mut fixture, &JobTestEvent::Parallelism(2), &mut expected_results);
        for _ in 0..40 {
            fixture.advance_time(Duration::from_secs(700));
            apply_test_event(&mut fixture, &JobTestEvent::Succeed(0), &mut expected_results);
        }
        fixture.advance_time(Duration::from_secs(700));
        prop_assert_eq!(true_conditions(&fixture).last().map(|c| c.0.clone()), Some("Complete".to_owned()));
        let status = job_status(&fixture);
        prop_assert_eq!(status.uncounted_terminated_pods, Some(Default::default()));
        prop_assert_eq!((active_pod_names(&fixture).len(), tracked_pod_count(&fixture)), (0, 0));
        let succeeded = if is_indexed { i32::try_from(expected_results.indexes.len()).unwrap() } else { expected_results.succeeded };
        prop_assert_eq!(status.succeeded, Some(succeeded));
        let failed_count = status.failed.unwrap_or(0);
        prop_assert!((expected_results.failed..=expected_results.failed + expected_results.deleted).contains(&failed_count), "{} failed", failed_count);
        if is_indexed {
            let last = completions - 1;
            let completed_indexes = match last { 0 => "0".to_owned(), 1 => "0,1".to_owned(), n => format!("0-{n}") };
            prop_assert_eq!(status.completed_indexes, Some(completed_indexes));
        }
    }
}
