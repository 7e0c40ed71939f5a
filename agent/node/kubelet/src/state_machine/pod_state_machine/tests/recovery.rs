//! Tests pods whose containers were found after a restart of the agent.

use super::*;

#[test]
fn recovered_containers_continue_after_agent_restart() {
    let recovered_container = |running: bool| RecoveredContainer {
        name: "c".into(),
        attempt: 3,
        running: running.then(|| new_instance("old", Timestamp::UNIX_EPOCH)),
        has_old_image: false,
        started: running,
        ready: running,
        last_termination: (!running).then(|| termination("old", 7)),
    };
    let pod = || pod_settings(vec![container_settings("c", ContainerKind::Main, RestartPolicy::OnFailure)]);
    let recovered_pod = |running| RecoveredPod {
        has_unknown_pod_resources: false,
        has_sandbox: true,
        rejection: None,
        containers: vec![recovered_container(running)],
    };

    let mut test_pod = TestPod::new(pod(), recovered_pod(true));
    assert_eq!(
        test_pod.handle_event(StateMachineEvent::Tick),
        [StateMachineAction::CreateSandbox],
        "its volumes are already mounted"
    );
    assert_eq!(test_pod.handle_event(StateMachineEvent::SandboxCreated(Ok(()))), []);
    assert_eq!(test_pod.running_id("c"), "old");
    assert_eq!(test_pod.container_exited("c", 1), [], "three earlier crashes delay the restart");
    assert_eq!(test_pod.advance_seconds(39), []);
    assert_eq!(test_pod.advance_seconds(1), [start_action("c", 4)]);

    let mut test_pod = TestPod::new(pod(), recovered_pod(false));
    assert_eq!(test_pod.set_up_sandbox(), [start_action("c", 4)]);
}

#[test]
fn init_containers_run_again_only_in_a_new_sandbox() {
    let containers = vec![
        container_settings("i", ContainerKind::Init, RestartPolicy::OnFailure),
        container_settings("m", ContainerKind::Main, RestartPolicy::Always),
    ];
    let recovered_container = |name: &str| RecoveredContainer {
        name: name.into(),
        attempt: 0,
        running: None,
        has_old_image: false,
        started: false,
        ready: false,
        last_termination: Some(termination(name, 0)),
    };
    let recovered_pod = |has_sandbox| RecoveredPod {
        has_unknown_pod_resources: false,
        has_sandbox,
        rejection: None,
        containers: vec![recovered_container("i"), recovered_container("m")],
    };
    let mut test_pod = TestPod::new(pod_settings(containers.clone()), recovered_pod(true));
    assert_eq!(test_pod.set_up_sandbox(), [start_action("m", 1)]);
    let mut test_pod = TestPod::new(pod_settings(containers), recovered_pod(false));
    assert_eq!(test_pod.set_up_sandbox(), [start_action("i", 1)]);
}
