//! A pod with a simulated clock, which the tests of the state machine share.

mod pod_termination;
mod recovery;
mod restarts;
mod simulation;
mod startup;

use jiff::Timestamp;

use super::*;
use crate::container::resources::{ContainerResources, ResizePolicy};
use crate::state_machine::container_state::ContainerPhase;
use crate::state_machine::types::ContainerInstance;

fn container_settings(name: &str, kind: ContainerKind, restart_policy: RestartPolicy) -> ContainerSettings {
    ContainerSettings {
        name: name.to_owned(),
        image: "img".to_owned(),
        resources: ContainerResources::default(),
        resize_policy: ResizePolicy::default(),
        kind,
        restart_policy,
        restart_rules: Vec::new(),
        has_pre_stop_hook: false,
        liveness_probe: None,
        readiness_probe: None,
        startup_probe: None,
    }
}

fn pod_settings(containers: Vec<ContainerSettings>) -> PodSettings {
    PodSettings {
        display_name: "p_n(u)".to_owned(),
        containers,
        termination_grace_period: Duration::from_secs(30),
        remaining_active_deadline: None,
        is_terminal: false,
    }
}

/// The state machine of a pod, with a simulated clock.
struct TestPod {
    state_machine: PodStateMachine,
    clock: Duration,
    started_count: u32,
}

impl TestPod {
    fn new(settings: PodSettings, recovered_pod: RecoveredPod) -> TestPod {
        let state_machine = PodStateMachine::new(settings, recovered_pod, clock_reading(Duration::ZERO));
        TestPod { state_machine, clock: Duration::ZERO, started_count: 0 }
    }

    fn handle_event(&mut self, event: StateMachineEvent) -> Vec<StateMachineAction> {
        let actions = self.state_machine.handle_event(clock_reading(self.clock), event);
        actions.into_iter().filter(|action| !matches!(action, StateMachineAction::RecordEvent(_))).collect()
    }

    fn advance_seconds(&mut self, seconds: u64) -> Vec<StateMachineAction> {
        self.clock += Duration::from_secs(seconds);
        self.handle_event(StateMachineEvent::Tick)
    }

    /// Mounts the volumes and creates the sandbox. Returns the first containers to start.
    fn set_up_sandbox(&mut self) -> Vec<StateMachineAction> {
        assert_eq!(self.handle_event(StateMachineEvent::Tick), [StateMachineAction::MountVolumes]);
        assert_eq!(
            self.handle_event(StateMachineEvent::VolumesMounted(Ok(()))),
            [StateMachineAction::CreateSandbox]
        );
        self.handle_event(StateMachineEvent::SandboxCreated(Ok(())))
    }

    fn container_started(&mut self, name: &str) -> Vec<StateMachineAction> {
        self.started_count += 1;
        let id = format!("id{}", self.started_count);
        let instance = new_instance(&id, clock_reading(self.clock).wall_clock);
        self.handle_event(StateMachineEvent::ContainerStarted { container: name.to_owned(), instance })
    }

    fn container_exited(&mut self, name: &str, code: i32) -> Vec<StateMachineAction> {
        let id = self.running_id(name);
        self.handle_event(StateMachineEvent::ContainerExited {
            container: name.to_owned(),
            termination: termination(&id, code),
        })
    }

    fn running_id(&self, name: &str) -> String {
        let running_containers = self.state_machine.running_containers();
        running_containers
            .into_iter()
            .find(|(n, _)| n == name)
            .map(|(_, id)| id)
            .unwrap_or_else(|| panic!("container {name} does not run"))
    }

    fn container_state(&self, name: &str) -> &ContainerPhase {
        &self.state_machine.containers.iter().find(|container| container.settings.name == name).unwrap().phase
    }

    fn waiting_reason(&self, name: &str) -> &'static str {
        match self.container_state(name) {
            ContainerPhase::Waiting { reason, .. } => reason,
            phase => panic!("container {name} is not waiting: {phase:?}"),
        }
    }
}

fn new_instance(id: &str, started_at: Timestamp) -> ContainerInstance {
    ContainerInstance { id: id.to_owned(), image_id: "img".to_owned(), started_at }
}

fn clock_reading(monotonic: Duration) -> KubeletClocks {
    let wall_clock = Timestamp::UNIX_EPOCH + jiff::SignedDuration::try_from(monotonic).unwrap();
    KubeletClocks { monotonic, wall_clock }
}

fn termination(id: &str, code: i32) -> ContainerTermination {
    ContainerTermination {
        container_id: id.to_owned(),
        image_id: String::new(),
        exit_code: code,
        signal: None,
        reason: if code == 0 { "Completed" } else { "Error" }.to_owned(),
        message: String::new(),
        started_at: None,
        finished_at: None,
    }
}

fn start_action(name: &str, attempt: u32) -> StateMachineAction {
    StateMachineAction::StartContainer { container: name.to_owned(), attempt }
}

fn signal_action(name: &str, id: &str, is_kill: bool) -> StateMachineAction {
    StateMachineAction::SignalContainer { container: name.to_owned(), id: id.to_owned(), is_kill }
}
