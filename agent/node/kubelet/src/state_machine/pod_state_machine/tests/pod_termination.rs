//! Tests how a pod stops when it is deleted or reaches its active deadline.

use super::*;

#[test]
fn deletion_sends_stop_signal_then_sigkill_then_cleans_up() {
    let mut test_pod = TestPod::new(
        pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)]),
        RecoveredPod::default(),
    );
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    assert_eq!(
        test_pod.handle_event(StateMachineEvent::DeletionRequested(Duration::from_secs(5))),
        [signal_action("c", "id1", false)]
    );
    assert_eq!(test_pod.advance_seconds(4), []);
    assert_eq!(test_pod.advance_seconds(1), [signal_action("c", "id1", true)]);
    assert_eq!(test_pod.container_exited("c", 137), [StateMachineAction::TearDownPod]);
    assert_eq!(test_pod.handle_event(StateMachineEvent::TeardownFinished(Err("busy".into()))), []);
    assert_eq!(test_pod.advance_seconds(1), [StateMachineAction::TearDownPod]);
    assert_eq!(
        test_pod.handle_event(StateMachineEvent::TeardownFinished(Ok(()))),
        [StateMachineAction::DeleteApiObject]
    );
    assert_eq!(test_pod.handle_event(StateMachineEvent::ApiObjectDeleted), [StateMachineAction::RemoveFiles]);
    test_pod.handle_event(StateMachineEvent::FilesRemoved);
    assert!(test_pod.state_machine.is_finished());
}

#[test]
fn pod_removed_from_api_needs_no_object_deletion() {
    let mut test_pod = TestPod::new(
        pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)]),
        RecoveredPod::default(),
    );
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    test_pod.handle_event(StateMachineEvent::RemovedFromApi);
    assert_eq!(test_pod.container_exited("c", 0), [StateMachineAction::TearDownPod]);
    assert_eq!(
        test_pod.handle_event(StateMachineEvent::TeardownFinished(Ok(()))),
        [StateMachineAction::RemoveFiles]
    );
}

#[test]
fn deletion_waits_for_starting_container() {
    let mut test_pod = TestPod::new(
        pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)]),
        RecoveredPod::default(),
    );
    test_pod.set_up_sandbox();
    assert_eq!(test_pod.handle_event(StateMachineEvent::DeletionRequested(Duration::from_secs(5))), []);
    assert_eq!(test_pod.container_started("c"), [signal_action("c", "id1", false)]);
}

#[test]
fn slow_pre_stop_hook_leaves_container_two_seconds() {
    let container = ContainerSettings {
        has_pre_stop_hook: true,
        ..container_settings("c", ContainerKind::Main, RestartPolicy::Always)
    };
    let mut test_pod = TestPod::new(pod_settings(vec![container]), RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    let hook = StateMachineAction::RunPreStopHook {
        container: "c".into(),
        id: "id1".into(),
        timeout: Duration::from_secs(5),
    };
    assert_eq!(test_pod.handle_event(StateMachineEvent::DeletionRequested(Duration::from_secs(5))), [hook]);
    assert_eq!(test_pod.advance_seconds(5), [signal_action("c", "id1", false)]);
    assert_eq!(test_pod.advance_seconds(2), [signal_action("c", "id1", true)]);
}

#[test]
fn pod_fails_at_its_active_deadline() {
    let settings = PodSettings {
        remaining_active_deadline: Some(Duration::from_secs(60)),
        ..pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::Always)])
    };
    let mut test_pod = TestPod::new(settings, RecoveredPod::default());
    test_pod.set_up_sandbox();
    test_pod.container_started("c");
    assert_eq!(test_pod.advance_seconds(59), []);
    assert_eq!(test_pod.advance_seconds(1), [signal_action("c", "id1", false)]);
    test_pod.container_exited("c", 0);
    test_pod.handle_event(StateMachineEvent::TeardownFinished(Ok(())));
    assert_eq!(crate::pod::status::pod_phase(&test_pod.state_machine), "Failed");
}
