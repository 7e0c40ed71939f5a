//! Checks invariants of random pods whose actions complete or fail in random order.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum SimulationStep {
    CompleteAction(usize, bool),
    ExitContainer(usize, i32),
    AdvanceClock(u64),
    RequestDeletion(u64),
    RemoveFromApi,
}

fn arbitrary_simulation_steps() -> impl Strategy<Value = Vec<SimulationStep>> {
    let step = prop_oneof![
        6 => (0..8usize, prop::bool::weighted(0.8)).prop_map(|(index, is_success)| SimulationStep::CompleteAction(index, is_success)),
        3 => (0..4usize, 0..3i32).prop_map(|(index, code)| SimulationStep::ExitContainer(index, code)),
        2 => (0..400u64).prop_map(SimulationStep::AdvanceClock),
        1 => (0..60u64).prop_map(SimulationStep::RequestDeletion),
        1 => Just(SimulationStep::RemoveFromApi),
    ];
    proptest::collection::vec(step, 0..60)
}

fn arbitrary_pod_settings() -> impl Strategy<Value = PodSettings> {
    let kind = prop_oneof![Just(ContainerKind::Init), Just(ContainerKind::Sidecar)];
    let policy =
        prop_oneof![Just(RestartPolicy::Always), Just(RestartPolicy::OnFailure), Just(RestartPolicy::Never)];
    (proptest::collection::vec((kind, any::<bool>()), 0..3), 1..3usize, policy).prop_map(
        |(init_kinds, main_count, policy)| {
            let init_containers = init_kinds.into_iter().enumerate().map(|(index, (kind, pre_stop))| {
                let restart_policy = if kind == ContainerKind::Sidecar {
                    RestartPolicy::Always
                } else {
                    RestartPolicy::OnFailure
                };
                ContainerSettings {
                    has_pre_stop_hook: pre_stop,
                    ..container_settings(&format!("i{index}"), kind, restart_policy)
                }
            });
            let main_containers = (0..main_count)
                .map(|index| container_settings(&format!("m{index}"), ContainerKind::Main, policy));
            pod_settings(init_containers.chain(main_containers).collect())
        },
    )
}

/// Completes the actions of a pod in random order and checks what must always hold.
struct PodSimulation {
    test_pod: TestPod,
    pending_actions: Vec<StateMachineAction>,
    deletion_requested_at: Option<(Duration, Duration)>,
    are_files_removed: bool,
}

impl PodSimulation {
    fn handle_event(&mut self, event: StateMachineEvent) {
        for action in self.test_pod.handle_event(event) {
            if let StateMachineAction::StartContainer { container, .. } = &action {
                let starts_same_container = |other: &StateMachineAction| matches!(other, StateMachineAction::StartContainer { container: c, .. } if c == container);
                assert!(
                    !self.pending_actions.iter().any(starts_same_container),
                    "container {container} is started twice"
                );
                assert!(
                    !self
                        .test_pod
                        .state_machine
                        .running_containers()
                        .iter()
                        .any(|(name, _)| name == container)
                );
                assert!(
                    self.deletion_requested_at.is_none(),
                    "container {container} is started in a terminating pod"
                );
            }
            if matches!(action, StateMachineAction::TearDownPod | StateMachineAction::RemoveFiles) {
                assert_eq!(
                    self.test_pod.state_machine.running_containers(),
                    [],
                    "{action:?} while containers run"
                );
            }
            self.pending_actions.push(action);
        }
        let phase = crate::pod::status::pod_phase(&self.test_pod.state_machine);
        if matches!(phase, "Succeeded" | "Failed") {
            assert_eq!(
                self.test_pod.state_machine.running_containers(),
                [],
                "phase {phase} while containers run"
            );
        }
    }

    fn complete_action(&mut self, index: usize, is_success: bool) {
        if self.pending_actions.is_empty() {
            return;
        }
        let action = self.pending_actions.remove(index % self.pending_actions.len());
        let result = if is_success { Ok(()) } else { Err("no".into()) };
        match action {
            StateMachineAction::MountVolumes => self.handle_event(StateMachineEvent::VolumesMounted(result)),
            StateMachineAction::CreateSandbox => self.handle_event(StateMachineEvent::SandboxCreated(result)),
            StateMachineAction::TearDownPod => self.handle_event(StateMachineEvent::TeardownFinished(result)),
            StateMachineAction::DeleteApiObject => self.handle_event(StateMachineEvent::ApiObjectDeleted),
            StateMachineAction::RemoveFiles => {
                self.are_files_removed = true;
                self.handle_event(StateMachineEvent::FilesRemoved);
            }
            StateMachineAction::RunPreStopHook { container, id, .. } => {
                self.handle_event(StateMachineEvent::PreStopHookFinished { container, id })
            }
            StateMachineAction::ResizeContainer { container, id, resources } => {
                self.handle_event(StateMachineEvent::ContainerResized { container, id, resources, result })
            }
            StateMachineAction::StartContainer { container, .. } if is_success => {
                self.test_pod.started_count += 1;
                let id = format!("id{}", self.test_pod.started_count);
                self.handle_event(StateMachineEvent::ContainerStarted {
                    container,
                    instance: new_instance(&id, clock_reading(self.test_pod.clock).wall_clock),
                });
            }
            StateMachineAction::StartContainer { container, .. } => {
                let error = ContainerStartError::ImageUnavailable {
                    image: "i".into(),
                    reason: "ErrImagePull",
                    message: "no".into(),
                };
                self.handle_event(StateMachineEvent::ContainerStartFailed { container, error });
            }
            StateMachineAction::SignalContainer { container, id, is_kill } => {
                if is_kill || is_success {
                    self.handle_event(StateMachineEvent::ContainerExited {
                        container,
                        termination: termination(&id, if is_kill { 137 } else { 143 }),
                    });
                }
            }
            StateMachineAction::RecordEvent(_) | StateMachineAction::RecordFailure(_) => {}
        }
    }

    fn apply_simulation_step(&mut self, step: SimulationStep) {
        match step {
            SimulationStep::CompleteAction(index, is_success) => self.complete_action(index, is_success),
            SimulationStep::ExitContainer(index, code) => {
                let running_containers = self.test_pod.state_machine.running_containers();
                if let Some((name, id)) = running_containers.get(index) {
                    self.handle_event(StateMachineEvent::ContainerExited {
                        container: name.clone(),
                        termination: termination(id, code),
                    });
                }
            }
            SimulationStep::AdvanceClock(seconds) => {
                self.test_pod.clock += Duration::from_secs(seconds);
                self.handle_event(StateMachineEvent::Tick);
            }
            SimulationStep::RequestDeletion(grace) => {
                let grace = Duration::from_secs(grace);
                self.deletion_requested_at.get_or_insert((self.test_pod.clock, grace));
                self.handle_event(StateMachineEvent::DeletionRequested(grace));
            }
            SimulationStep::RemoveFromApi => {
                self.deletion_requested_at.get_or_insert((self.test_pod.clock, Duration::from_secs(30)));
                self.handle_event(StateMachineEvent::RemovedFromApi);
            }
        }
    }

    /// Runs until the pod is deleted. All actions succeed, but containers ignore every signal except SIGKILL.
    fn run_until_deleted(&mut self) {
        for _ in 0..400 {
            if self.test_pod.state_machine.is_finished() {
                return;
            }
            while let Some(index) = self
                .pending_actions
                .iter()
                .position(|a| !matches!(a, StateMachineAction::SignalContainer { is_kill: false, .. }))
            {
                self.complete_action(index, true);
            }
            self.pending_actions.clear();
            if let Some(wake_time) = self.test_pod.state_machine.next_wake_time() {
                self.test_pod.clock = self.test_pod.clock.max(wake_time);
            }
            self.handle_event(StateMachineEvent::Tick);
        }
        panic!("the pod is never deleted: {:?}", self.test_pod.state_machine);
    }
}

proptest! {
    #[test]
    fn any_pod_keeps_invariants_and_can_be_deleted(pod in arbitrary_pod_settings(), steps in arbitrary_simulation_steps()) {
        let mut simulation = PodSimulation {
            test_pod: TestPod::new(pod, RecoveredPod::default()),
            pending_actions: Vec::new(),
            deletion_requested_at: None,
            are_files_removed: false,
        };
        simulation.handle_event(StateMachineEvent::Tick);
        for step in steps {
            simulation.apply_simulation_step(step);
        }
        let start = simulation.test_pod.clock;
        simulation.apply_simulation_step(SimulationStep::RequestDeletion(10));
        simulation.run_until_deleted();
        prop_assert!(simulation.are_files_removed);
        // The grace period, the two seconds after a preStop hook, the delay before SIGKILL is repeated, the
        // longest retry delay, and the grace period of an earlier stop.
        prop_assert!(simulation.test_pod.clock - start <= Duration::from_secs(10 + 2 + 5 + 60 + 30), "{:?}", simulation.test_pod.clock - start);
    }
}
