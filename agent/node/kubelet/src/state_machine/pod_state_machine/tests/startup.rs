//! Tests the order in which containers start, failed image pulls, and the phase of a starting pod.

use super::*;

#[test]
fn init_containers_run_in_order_and_sidecars_keep_running() {
    let containers = vec![
        container_settings("i", ContainerKind::Init, RestartPolicy::OnFailure),
        container_settings("s", ContainerKind::Sidecar, RestartPolicy::Always),
        container_settings("j", ContainerKind::Init, RestartPolicy::OnFailure),
        container_settings("m", ContainerKind::Main, RestartPolicy::Never),
    ];
    let mut test_pod = TestPod::new(pod_settings(containers), RecoveredPod::default());
    assert_eq!(test_pod.set_up_sandbox(), [start_action("i", 0)]);
    test_pod.container_started("i");
    assert_eq!(test_pod.container_exited("i", 0), [start_action("s", 0)]);
    assert_eq!(test_pod.container_started("s"), [start_action("j", 0)]);
    test_pod.container_started("j");
    assert_eq!(test_pod.container_exited("j", 3), [start_action("j", 1)]);
    test_pod.container_started("j");
    assert_eq!(test_pod.container_exited("j", 0), [start_action("m", 0)]);
    test_pod.container_started("m");
    let sidecar = test_pod.running_id("s");
    assert_eq!(
        test_pod.container_exited("m", 0),
        [signal_action("s", &sidecar, false)],
        "a sidecar stops after the main containers ended"
    );
    assert_eq!(test_pod.container_exited("s", 143), [StateMachineAction::TearDownPod]);
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Succeeded");
}

#[test]
fn pod_phase_is_running_once_all_containers_have_started() {
    let containers = vec![
        container_settings("a", ContainerKind::Main, RestartPolicy::Always),
        container_settings("b", ContainerKind::Main, RestartPolicy::Always),
    ];
    let mut test_pod = TestPod::new(pod_settings(containers), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("a");
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Pending");
    test_pod.container_started("b");
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Running");
    test_pod.container_exited("a", 1);
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Running", "the container restarts");
}

#[test]
fn a_failed_init_container_fails_a_pod_that_never_restarts() {
    let containers = vec![
        container_settings("i", ContainerKind::Init, RestartPolicy::Never),
        container_settings("m", ContainerKind::Main, RestartPolicy::Never),
    ];
    let mut test_pod = TestPod::new(pod_settings(containers), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("i");
    assert_eq!(test_pod.container_exited("i", 1), [StateMachineAction::TearDownPod]);
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Failed");
}

#[test]
fn failed_image_pulls_back_off_and_record_events() {
    let mut test_pod = TestPod::new(
        pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)]),
        RecoveredPod::default(),
    );
    test_pod.set_up_sandbox();
    let error = ContainerStartError::ImageUnavailable {
        image: "i".into(),
        reason: "ErrImagePull",
        message: "no route to registry".into(),
    };
    assert_eq!(
        test_pod.handle_event(StateMachineEvent::ContainerStartFailed {
            container: "c".into(),
            error: error.clone()
        }),
        []
    );
    assert_eq!(test_pod.waiting_reason("c"), "ErrImagePull");
    test_pod.clock += Duration::from_secs(3);
    let actions = test_pod.state_machine.handle_event(clock_reading(test_pod.clock), StateMachineEvent::Tick);
    let events = actions.iter().map(|action| match action {
        StateMachineAction::RecordEvent(event) => (&*event.reason, event.message.as_str()),
        other => panic!("{other:?}"),
    });
    let expected_events =
        [("BackOff", "Back-off pulling image \"i\""), ("Failed", "Error: ImagePullBackOff")];
    assert_eq!(events.collect::<Vec<_>>(), expected_events);
    assert_eq!(test_pod.waiting_reason("c"), "ImagePullBackOff");
    let ContainerPhase::Waiting { message, .. } = test_pod.container_state("c") else { unreachable!() };
    assert!(message.contains("no route to registry"), "{message}");
    assert_eq!(
        test_pod.advance_seconds(7),
        [start_action("c", 0)],
        "a failed pull does not count as a restart"
    );
    test_pod.handle_event(StateMachineEvent::ContainerStartFailed { container: "c".into(), error });
    assert_eq!(test_pod.advance_seconds(10), []);
    assert_eq!(test_pod.advance_seconds(10), [start_action("c", 0)]);
}

#[test]
fn start_time_is_that_of_the_runtime_even_if_it_is_reported_late() {
    let containers = vec![container_settings("m", ContainerKind::Main, RestartPolicy::Never)];
    let mut test_pod = TestPod::new(pod_settings(containers), RecoveredPod::default());
    test_pod.set_up_sandbox();
    let start = clock_reading(Duration::from_secs(1)).wall_clock;
    test_pod.advance_seconds(3);
    test_pod.handle_event(StateMachineEvent::ContainerStarted {
        container: "m".to_owned(),
        instance: new_instance("id1", start),
    });
    let phase = test_pod.container_state("m");
    assert!(
        matches!(phase, ContainerPhase::Running { instance, .. } if instance.started_at == start),
        "{phase:?}"
    );
    test_pod.container_exited("m", 0);
    let phase = test_pod.container_state("m");
    assert!(matches!(phase, ContainerPhase::Terminated(end) if end.started_at == Some(start)), "{phase:?}");
}
