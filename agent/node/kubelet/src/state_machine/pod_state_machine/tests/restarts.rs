//! Tests when containers restart: after crashes, by restart rules, and after failed probes.

use super::*;

#[test]
fn crashes_back_off_from_ten_seconds_to_five_minutes() {
    let mut test_pod = TestPod::new(
        pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)]),
        RecoveredPod::default(),
    );
    assert_eq!(test_pod.set_up_sandbox(), [start_action("c", 0)]);
    test_pod.container_started("c");
    assert_eq!(test_pod.container_exited("c", 1), [start_action("c", 1)], "the first restart is not delayed");
    for (attempt, delay) in (2..).zip([10, 20, 40, 80, 160, 300, 300]) {
        test_pod.container_started("c");
        assert_eq!(test_pod.container_exited("c", 1), []);
        assert_eq!(test_pod.waiting_reason("c"), "CrashLoopBackOff");
        assert_eq!(test_pod.advance_seconds(delay - 1), []);
        assert_eq!(test_pod.advance_seconds(1), [start_action("c", attempt)]);
    }
    test_pod.container_started("c");
    test_pod.advance_seconds(601);
    assert_eq!(
        test_pod.container_exited("c", 0),
        [start_action("c", 9)],
        "ten minutes without a crash reset the delay"
    );
}

#[test]
fn restart_rule_overrides_restart_policy() {
    let rules = vec![RestartRule {
        applies_to_listed_codes: true,
        exit_codes: vec![42],
        restarts_all_containers: false,
    }];
    let container = ContainerSettings {
        restart_rules: rules,
        ..container_settings("c", ContainerKind::Main, RestartPolicy::Never)
    };
    let mut test_pod = TestPod::new(pod_settings(vec![container]), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    assert_eq!(test_pod.container_exited("c", 42), [start_action("c", 1)]);
    test_pod.container_started("c");
    assert_eq!(test_pod.container_exited("c", 1), [StateMachineAction::TearDownPod]);
}

#[test]
fn restart_rule_can_restart_all_containers() {
    let rules = vec![RestartRule {
        applies_to_listed_codes: true,
        exit_codes: vec![42],
        restarts_all_containers: true,
    }];
    let containers = vec![
        container_settings("i", ContainerKind::Init, RestartPolicy::Never),
        ContainerSettings {
            restart_rules: rules,
            ..container_settings("a", ContainerKind::Main, RestartPolicy::Never)
        },
        container_settings("b", ContainerKind::Main, RestartPolicy::Never),
    ];
    let mut test_pod = TestPod::new(pod_settings(containers), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("i");
    assert_eq!(test_pod.container_exited("i", 0), [start_action("a", 0), start_action("b", 0)]);
    test_pod.container_started("a");
    test_pod.container_started("b");
    let other_id = test_pod.running_id("b");
    let signal =
        StateMachineAction::SignalContainer { container: "b".to_owned(), id: other_id, is_kill: false };
    assert_eq!(test_pod.container_exited("a", 42), [signal]);
    assert_eq!(test_pod.container_exited("b", 143), [start_action("i", 1)]);
    test_pod.container_started("i");
    assert_eq!(test_pod.container_exited("i", 0), [start_action("a", 1), start_action("b", 1)]);
}

#[test]
fn probe_verdicts_change_at_their_thresholds() {
    let threshold =
        Some(ProbeThresholds { success_threshold: 1, failure_threshold: 2, termination_grace_period: None });
    let container = ContainerSettings {
        readiness_probe: threshold,
        liveness_probe: threshold,
        ..container_settings("c", ContainerKind::Main, RestartPolicy::Always)
    };
    let mut test_pod = TestPod::new(pod_settings(vec![container]), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    let probe_finished = |probe, is_success: bool| StateMachineEvent::ProbeFinished {
        container: "c".into(),
        id: "id1".into(),
        probe,
        result: if is_success { Ok(()) } else { Err("refused".into()) },
    };
    assert!(!test_pod.state_machine.containers[0].is_ready());
    test_pod.handle_event(probe_finished(ProbeType::Readiness, true));
    assert!(test_pod.state_machine.containers[0].is_ready());
    test_pod.handle_event(probe_finished(ProbeType::Readiness, false));
    assert!(test_pod.state_machine.containers[0].is_ready());
    test_pod.handle_event(probe_finished(ProbeType::Readiness, false));
    assert!(!test_pod.state_machine.containers[0].is_ready());
    assert_eq!(test_pod.handle_event(probe_finished(ProbeType::Liveness, false)), []);
    assert_eq!(
        test_pod.handle_event(probe_finished(ProbeType::Liveness, false)),
        [signal_action("c", "id1", false)]
    );
    assert_eq!(test_pod.container_exited("c", 143), [start_action("c", 1)]);
}

fn main_container(image: &str) -> ContainerSettings {
    ContainerSettings {
        image: image.to_owned(),
        ..container_settings("c", ContainerKind::Main, RestartPolicy::Always)
    }
}

fn settings_read(container: ContainerSettings) -> StateMachineEvent {
    StateMachineEvent::SettingsRead(pod_settings(vec![container]))
}

#[test]
fn changed_image_or_limit_ends_the_backoff() {
    let limits = serde_json::from_value(serde_json::json!({"limits": {"memory": "64Mi"}})).unwrap();
    let resources = ContainerResources::from_requirements(Some(&limits));
    for changed_container in [main_container("b"), ContainerSettings { resources, ..main_container("a") }] {
        let mut test_pod = TestPod::new(pod_settings(vec![main_container("a")]), RecoveredPod::default());
        test_pod.set_up_sandbox();
        for _ in 0..2 {
            test_pod.container_started("c");
            test_pod.container_exited("c", 1);
        }
        assert_eq!(test_pod.handle_event(settings_read(main_container("a"))), []);
        assert_eq!(test_pod.handle_event(settings_read(changed_container)), [start_action("c", 2)]);
        test_pod.container_started("c");
        assert_eq!(test_pod.container_exited("c", 1), [start_action("c", 3)], "the delays begin again");
    }
}

#[test]
fn changed_image_is_started_whatever_becomes_of_the_old_one() {
    let mut test_pod = TestPod::new(pod_settings(vec![main_container("a")]), RecoveredPod::default());
    test_pod.set_up_sandbox();
    let pull_failed = |image: &str| StateMachineEvent::ContainerStartFailed {
        container: "c".into(),
        error: ContainerStartError::ImageUnavailable {
            image: image.into(),
            reason: "ErrImagePull",
            message: "not found".into(),
        },
    };
    assert_eq!(test_pod.handle_event(pull_failed("a")), []);
    assert_eq!(test_pod.handle_event(settings_read(main_container("b"))), [start_action("c", 0)]);
    // The image changes while the previous one is being pulled.
    assert_eq!(test_pod.handle_event(settings_read(main_container("c"))), []);
    assert_eq!(test_pod.handle_event(pull_failed("b")), [start_action("c", 0)]);
    assert_eq!(test_pod.handle_event(settings_read(main_container("d"))), []);
    assert_eq!(test_pod.container_started("c"), [signal_action("c", "id1", false)]);
    assert_eq!(test_pod.container_exited("c", 143), [start_action("c", 1)]);
    assert_eq!(test_pod.container_started("c"), []);
}
