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
