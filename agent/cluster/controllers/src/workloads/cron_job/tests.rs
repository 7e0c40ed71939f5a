use std::time::Duration;

use k8s_openapi::api::batch::v1::{CronJob, CronJobStatus, Job};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{CRON_JOB_CONTROLLER, MAX_ACTIVE_JOBS};
use crate::cache::kind::TypedKind;
use crate::testing::ControllerFixture;
use crate::workloads::job::JOB_CONTROLLER;
use crate::workloads::shared::ownership::owner_reference;

/// When a simulation begins, in minutes since the epoch: 2026-01-01T00:00:00Z.
const START_MINUTE: i64 = 29_453_760;

fn cron_job_with_spec(spec_fields: Value) -> Value {
    let mut cron = json!({
        "metadata": {"name": "tick", "namespace": "default"},
        "spec": {
            "schedule": "*/5 * * * *", "concurrencyPolicy": "Allow", "suspend": false,
            "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1,
            "jobTemplate": {
                "metadata": {"labels": {"app": "tick"}, "annotations": {"a": "b"}},
                "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}},
            },
        },
    });
    for (key, value) in spec_fields.as_object().unwrap() {
        cron["spec"][key] = value.clone();
    }
    cron
}

fn fixture_with_cron_job(spec_fields: Value) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&CRON_JOB_CONTROLLER]);
    fixture.sim.add::<CronJob>(cron_job_with_spec(spec_fields));
    fixture.reconcile_until_idle();
    fixture
}

fn advance_minutes(fixture: &mut ControllerFixture, minutes: u64) {
    fixture.advance_time(Duration::from_secs(60 * minutes));
}

/// Returns the scheduled times of the existing jobs, in minutes since the beginning.
fn run_minutes(fixture: &ControllerFixture) -> Vec<i64> {
    let name = |j: &Job| j.metadata.name.clone().unwrap();
    let minute = |name: String| name.strip_prefix("tick-").unwrap().parse::<i64>().unwrap() - START_MINUTE;
    fixture.sim.all::<Job>().iter().map(|j| minute(name(j))).collect()
}

fn cron_job_status(fixture: &ControllerFixture) -> CronJobStatus {
    fixture.sim.get::<CronJob>("default", "tick").unwrap().status.unwrap_or_default()
}

fn finish_run(fixture: &mut ControllerFixture, minute: i64, condition_type: &str) {
    let timestamp = fixture.wall_time.to_string();
    let status = json!({"startTime": timestamp, "completionTime": timestamp, "conditions": [
        {"type": condition_type, "status": "True", "lastTransitionTime": timestamp}]});
    fixture.sim.edit::<Job>("default", &format!("tick-{}", minute + START_MINUTE), |j| j["status"] = status);
}

#[test]
fn progress_of_a_job_does_not_write_its_cron_job() {
    let mut fixture = fixture_with_cron_job(json!({}));
    advance_minutes(&mut fixture, 5);
    let status = cron_job_status(&fixture);
    let name = status.active.as_ref().unwrap()[0].name.as_deref().unwrap();
    fixture.sim.edit::<Job>("default", name, |job| job["status"] = json!({"active": 1}));
    fixture.reconcile_until_idle();
    assert_eq!(cron_job_status(&fixture), status);
}

#[test]
fn jobs_that_never_finish_do_not_pile_up() {
    let mut fixture = fixture_with_cron_job(json!({"schedule": "* * * * *"}));
    advance_minutes(&mut fixture, MAX_ACTIVE_JOBS as u64 + 5);
    assert_eq!(run_minutes(&fixture).len(), MAX_ACTIVE_JOBS);
    assert!(fixture.recorded_events.iter().any(|event| event.starts_with("TooManyActiveJobs: ")));
    finish_run(&mut fixture, 1, "Complete");
    fixture.reconcile_until_idle();
    assert_eq!(run_minutes(&fixture).last(), Some(&(MAX_ACTIVE_JOBS as i64 + 5)));
}

#[test]
fn no_job_starts_while_earlier_jobs_have_too_many_pending_pods() {
    let mut fixture = ControllerFixture::new(&[&CRON_JOB_CONTROLLER, &JOB_CONTROLLER]);
    let mut cron = cron_job_with_spec(json!({}));
    cron["spec"]["jobTemplate"]["spec"]["parallelism"] = json!(100_000);
    fixture.sim.add::<CronJob>(cron);
    advance_minutes(&mut fixture, 10);
    assert_eq!(run_minutes(&fixture), [5]);
}

#[test]
fn cron_job_runs_on_schedule_and_deletes_oldest_jobs() {
    let mut fixture = fixture_with_cron_job(json!({}));
    advance_minutes(&mut fixture, 4);
    assert!(run_minutes(&fixture).is_empty());
    advance_minutes(&mut fixture, 1);
    assert_eq!(run_minutes(&fixture), [5]);
    let job = &fixture.sim.all::<Job>()[0];
    let meta = &job.metadata;
    assert_eq!(meta.labels.as_ref().unwrap()["app"], "tick");
    let annotations = meta.annotations.as_ref().unwrap();
    assert_eq!(annotations["batch.kubernetes.io/cronjob-scheduled-timestamp"], "2026-01-01T00:05:00Z");
    assert_eq!(annotations["a"], "b");
    assert_eq!(cron_job_status(&fixture).active.unwrap()[0].name.as_deref(), meta.name.as_deref());
    for minute in [5, 10, 15, 20, 25] {
        finish_run(&mut fixture, minute, "Complete");
        advance_minutes(&mut fixture, 5);
    }
    assert_eq!(run_minutes(&fixture), [15, 20, 25, 30]);
    finish_run(&mut fixture, 30, "Failed");
    advance_minutes(&mut fixture, 5);
    finish_run(&mut fixture, 35, "Failed");
    advance_minutes(&mut fixture, 5);
    assert_eq!(run_minutes(&fixture), [15, 20, 25, 35, 40]);
    assert_eq!(cron_job_status(&fixture).active.unwrap().len(), 1);
    assert_eq!(cron_job_status(&fixture).last_successful_time.unwrap().0.to_string(), "2026-01-01T00:25:00Z");
    assert_eq!(cron_job_status(&fixture).last_schedule_time.unwrap().0.to_string(), "2026-01-01T00:40:00Z");
}

#[test]
fn only_latest_missed_run_is_started() {
    for (deadline, expected_minutes) in
        [(json!(null), vec![1000]), (json!(60), vec![]), (json!(180), vec![1000])]
    {
        let mut fixture = fixture_with_cron_job(json!({"startingDeadlineSeconds": deadline}));
        cut_power(&mut fixture, 1002);
        fixture.reconcile_until_idle();
        assert_eq!(run_minutes(&fixture), expected_minutes, "{deadline}");
    }
}

#[test]
fn concurrency_policy_allows_forbids_or_replaces_runs() {
    for (policy, expected_minutes) in [("Allow", vec![5, 10]), ("Forbid", vec![5]), ("Replace", vec![10])] {
        let mut fixture = fixture_with_cron_job(json!({"concurrencyPolicy": policy}));
        advance_minutes(&mut fixture, 11);
        assert_eq!(run_minutes(&fixture), expected_minutes, "{policy}");
        if policy == "Forbid" {
            assert!(fixture.recorded_events.iter().any(|t| t.starts_with("JobAlreadyActive: ")));
            // Once the previous job has ended, the latest missed run starts.
            finish_run(&mut fixture, 5, "Complete");
            fixture.reconcile_until_idle();
            assert_eq!(run_minutes(&fixture), [5, 10]);
        }
    }
}

#[test]
fn only_a_job_that_another_client_deletes_is_reported_as_missing() {
    let mut fixture = fixture_with_cron_job(json!({"concurrencyPolicy": "Replace"}));
    advance_minutes(&mut fixture, 11);
    finish_run(&mut fixture, 10, "Complete");
    advance_minutes(&mut fixture, 5);
    let name = format!("tick-{}", START_MINUTE + 15);
    fixture.sim.remove(&(Job::KIND, "default".into(), name.clone()));
    advance_minutes(&mut fixture, 2);
    fixture.recorded_events.retain(|event| event.starts_with("MissingJob"));
    assert_eq!(fixture.recorded_events, [format!("MissingJob: Active job went missing: {name}")]);
}

fn cut_power(fixture: &mut ControllerFixture, minutes: u64) {
    fixture.now += Duration::from_secs(60 * minutes);
    fixture.wall_time += Duration::from_secs(60 * minutes);
    fixture.change_leader();
}

#[test]
fn edited_schedule_starts_no_run_but_a_power_cut_is_made_up() {
    // The second edit was stored while the clock was wrong.
    for (edit_time, expected_minutes) in
        [("2026-01-01T00:30:00Z", vec![2, 63]), ("2036-01-01T00:30:00Z", vec![2, 3, 63])]
    {
        let mut fixture = fixture_with_cron_job(json!({"schedule": "2 * * * *"}));
        advance_minutes(&mut fixture, 30);
        fixture.sim.edit::<CronJob>("default", "tick", |cron| {
            cron["spec"]["schedule"] = json!("3 * * * *");
            cron["metadata"]["annotations"][resources::cron::SCHEDULE_START_ANNOTATION] = json!(edit_time);
        });
        for minutes in [0, 60] {
            cut_power(&mut fixture, minutes);
            advance_minutes(&mut fixture, 2);
        }
        assert_eq!(run_minutes(&fixture), expected_minutes);
    }
}

#[test]
fn manual_run_is_not_replaced_and_its_success_counts() {
    for (policy, minutes) in [("Forbid", vec![0]), ("Replace", vec![0, 5])] {
        let mut fixture = fixture_with_cron_job(json!({"concurrencyPolicy": policy}));
        let owner = owner_reference(&fixture.sim.all::<CronJob>()[0]);
        fixture.sim.add::<Job>(json!({"metadata": {
            "name": format!("tick-{START_MINUTE}"), "namespace": "default", "ownerReferences": [owner]}}));
        advance_minutes(&mut fixture, 6);
        assert_eq!(run_minutes(&fixture), minutes, "{policy}");
        assert_eq!(cron_job_status(&fixture).active.unwrap_or_default().len(), minutes.len() - 1);
        finish_run(&mut fixture, 0, "Complete");
        fixture.reconcile_until_idle();
        assert_eq!(cron_job_status(&fixture).last_successful_time.unwrap().0, fixture.wall_time);
        assert_eq!(run_minutes(&fixture), [0, 5]);
    }
}

#[test]
fn run_without_history_is_recorded_although_leaders_change_between_writes() {
    let mut fixture = fixture_with_cron_job(json!({"successfulJobsHistoryLimit": 0}));
    cut_power(&mut fixture, 6);
    fixture.reconcile_next(1);
    assert_eq!(cron_job_status(&fixture).last_schedule_time, None);
    finish_run(&mut fixture, 5, "Complete");
    for _ in 0..5 {
        fixture.change_leader();
        fixture.reconcile_next(2);
    }
    assert!(run_minutes(&fixture).is_empty());
    assert!(cron_job_status(&fixture).last_successful_time.is_some());
}

#[test]
fn suspended_cron_job_does_not_run() {
    let mut fixture = fixture_with_cron_job(json!({"suspend": true}));
    advance_minutes(&mut fixture, 30);
    assert!(run_minutes(&fixture).is_empty());
}

#[test]
fn cron_job_uses_its_time_zone() {
    let mut fixture = fixture_with_cron_job(json!({"schedule": "30 5 * * *", "timeZone": "Asia/Kolkata"}));
    advance_minutes(&mut fixture, 24 * 60);
    // Half past five in this time zone is midnight in UTC.
    assert_eq!(run_minutes(&fixture), [24 * 60]);
    let job = &fixture.sim.all::<Job>()[0];
    let scheduled_time =
        &job.metadata.annotations.as_ref().unwrap()["batch.kubernetes.io/cronjob-scheduled-timestamp"];
    assert_eq!(scheduled_time, "2026-01-02T05:30:00+05:30");
    fixture.sim.edit::<CronJob>("default", "tick", |c| c["spec"]["timeZone"] = json!("Mars/Olympus"));
    advance_minutes(&mut fixture, 24 * 60);
    assert_eq!(run_minutes(&fixture), [24 * 60]);
    assert!(fixture.recorded_events.iter().any(|t| t.starts_with("UnknownTimeZone: ")));
}

#[derive(Clone, Debug)]
enum CronJobTestEvent {
    Reconcile(usize),
    DeliverChanges(usize),
    FinishJob(usize, bool),
    AdvanceSeconds(u64),
    DeleteJob(usize),
    NewLeader,
}

fn test_event_sequences() -> impl Strategy<Value = Vec<CronJobTestEvent>> {
    let step = prop_oneof![
        5 => prop_oneof![Just(usize::MAX), 1..3_usize].prop_map(CronJobTestEvent::Reconcile),
        4 => (0..6_usize).prop_map(CronJobTestEvent::DeliverChanges),
        2 => (0..4_usize, any::<bool>()).prop_map(|(i, ok)| CronJobTestEvent::FinishJob(i, ok)),
        3 => (0..900_u64).prop_map(CronJobTestEvent::AdvanceSeconds),
        1 => (0..4_usize).prop_map(CronJobTestEvent::DeleteJob),
        1 => Just(CronJobTestEvent::NewLeader),
    ];
    proptest::collection::vec(step, 1..80)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// No matter where a reconcile stops, no run starts twice or before its time, and with the policy Forbid
    /// no two jobs run at the same time.
    #[test]
    fn no_run_starts_twice(steps in test_event_sequences()) {
        let mut fixture = fixture_with_cron_job(json!({"concurrencyPolicy": "Forbid"}));
        let (mut started_minutes, mut event_count) = (Vec::new(), 0);
        for step in &steps {
            let running_minutes: Vec<i64> = {
                let jobs = fixture.sim.all::<Job>();
                let unfinished_jobs = jobs.iter().filter(|j| crate::workloads::job::has_job_succeeded(j).is_none());
                unfinished_jobs.map(|j| j.metadata.name.as_ref().unwrap()[5..].parse::<i64>().unwrap() - START_MINUTE).collect()
            };
            prop_assert!(running_minutes.len() <= 1, "{running_minutes:?}");
            match step {
                CronJobTestEvent::Reconcile(writes) => { fixture.reconcile_next(*writes); }
                CronJobTestEvent::DeliverChanges(count) => fixture.deliver_changes(*count),
                CronJobTestEvent::FinishJob(i, ok) if !running_minutes.is_empty() => {
                    finish_run(&mut fixture, running_minutes[i % running_minutes.len()], if *ok { "Complete" } else { "Failed" });
                }
                CronJobTestEvent::AdvanceSeconds(seconds) => {
                    fixture.now += Duration::from_secs(*seconds);
                    fixture.wall_time += Duration::from_secs(*seconds);
                }
                CronJobTestEvent::DeleteJob(i) if !running_minutes.is_empty() => {
                    let name = format!("tick-{}", running_minutes[i % running_minutes.len()] + START_MINUTE);
                    fixture.sim.remove(&(Job::KIND, "default".into(), name));
                }
                CronJobTestEvent::NewLeader => fixture.change_leader(),
                CronJobTestEvent::FinishJob(..) | CronJobTestEvent::DeleteJob(_) => {}
            }
            for (kind, verb, value) in &fixture.sim.watch_events[event_count..] {
                if (*kind, *verb) == (Job::KIND, "ADDED") {
                    let name = value["metadata"]["name"].as_str().unwrap().to_owned();
                    let minute: i64 = name[5..].parse().unwrap();
                    prop_assert!(minute % 5 == 0 && minute * 60 <= fixture.wall_time.as_second());
                    started_minutes.push(minute);
                }
            }
            event_count = fixture.sim.watch_events.len();
        }
        // If a job is deleted before the status contains its run, the run may start again.
        if !steps.iter().any(|s| matches!(s, CronJobTestEvent::DeleteJob(_))) {
            prop_assert!(started_minutes.windows(2).all(|w| w[0] < w[1]), "{started_minutes:?}");
        }
    }
}

#[test]
fn schedule_that_matches_no_date_is_reported() {
    let mut fixture = fixture_with_cron_job(json!({"schedule": "0 0 31 2 *"}));
    advance_minutes(&mut fixture, 5);
    assert!(run_minutes(&fixture).is_empty());
    fixture.recorded_events.dedup();
    assert_eq!(
        fixture.recorded_events,
        ["InvalidSchedule: invalid schedule: 0 0 31 2 * : it matches no date"]
    );
}
