//! The state machine of one pod, which decides what to do next. It does no I/O and reads no clock.
//!
//! [`PodStateMachine::handle_event`] takes an event (a change in the API, a result from the runtime, a timer)
//! and returns the actions to take. The worker carries them out and reports each result as another event. The
//! state records which actions are in progress, so that none is started twice.

use std::time::Duration;

use crate::error_message::ErrorMessage;
use crate::state_machine::container_state::ContainerState;
use crate::state_machine::retryable_operation::{OperationState, RetryableOperation};
pub use crate::state_machine::types::*;

/// How far the deletion of a pod has progressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeletionPhase {
    NotRequested,
    Requested,
    DeletingApiObject,
    ApiObjectDeleted,
    RemovingFiles,
    FilesRemoved,
}

#[derive(Clone, Debug)]
pub struct PodStateMachine {
    pub(crate) display_name: String,
    pub(crate) containers: Vec<ContainerState>,
    pub(crate) volume_mount: RetryableOperation,
    pub(crate) sandbox_creation: RetryableOperation,
    /// The sandbox was created before the agent restarted, and it still exists.
    has_recovered_sandbox: bool,
    teardown: RetryableOperation,
    pub(crate) failure: Option<PodFailure>,
    /// All containers have ended and none starts again.
    pub(crate) is_complete: bool,
    /// All init containers have succeeded and all sidecars have started.
    pub(crate) is_initialized: bool,
    /// A restart rule restarts all containers of the pod, and some of them still run.
    is_restarting_all: bool,
    /// The containers stop, but the pod does not end: it keeps its phase and its volumes for the next boot.
    pub(crate) is_node_shutting_down: bool,
    termination_grace_period: Duration,
    active_deadline: Option<Duration>,
    stop_deadline: Option<Duration>,
    deletion: DeletionPhase,
    is_removed_from_api: bool,
}

impl PodStateMachine {
    /// Creates the state machine of a pod. The containers in `recovered_pod` continue to run.
    pub fn new(settings: PodSettings, recovered_pod: RecoveredPod, now: KubeletClocks) -> PodStateMachine {
        let mut containers: Vec<ContainerState> =
            settings.containers.into_iter().map(ContainerState::new).collect();
        let mut has_running_container = false;
        for recovered_container in recovered_pod.containers {
            if let Some(container) =
                containers.iter_mut().find(|container| container.settings.name == recovered_container.name)
            {
                has_running_container |= recovered_container.running.is_some();
                container.recover(recovered_container, now);
                if recovered_pod.has_unknown_pod_resources {
                    container.forget_pod_resources();
                }
            }
        }
        let has_sandbox = recovered_pod.has_sandbox || has_running_container;
        let is_initialized = has_sandbox
            && containers.iter().any(|container| {
                container.settings.kind == ContainerKind::Main && container.has_been_created()
            });
        if !has_sandbox && !settings.is_terminal {
            containers.iter_mut().for_each(ContainerState::rerun_init_container);
        }
        // A rejected pod never had containers, so its status shows none.
        if recovered_pod.rejection.is_some()
            || (settings.is_terminal
                && !has_sandbox
                && !containers.iter().any(ContainerState::has_been_created))
        {
            containers.clear();
        }
        PodStateMachine {
            display_name: settings.display_name,
            containers,
            // The volumes of a running container are mounted already.
            volume_mount: RetryableOperation::new(has_running_container),
            sandbox_creation: RetryableOperation::new(false),
            has_recovered_sandbox: has_sandbox,
            teardown: RetryableOperation::new(false),
            failure: recovered_pod.rejection,
            is_complete: settings.is_terminal,
            is_initialized: is_initialized || settings.is_terminal,
            is_restarting_all: false,
            is_node_shutting_down: false,
            termination_grace_period: settings.termination_grace_period,
            active_deadline: settings.remaining_active_deadline.map(|remaining| now.monotonic + remaining),
            stop_deadline: None,
            deletion: DeletionPhase::NotRequested,
            is_removed_from_api: false,
        }
    }

    /// Processes an event and returns the actions to take.
    pub fn handle_event(&mut self, now: KubeletClocks, event: StateMachineEvent) -> Vec<StateMachineAction> {
        let mut actions = Vec::new();
        self.apply_event(now, event, &mut actions);
        self.add_due_actions(now, &mut actions);
        actions
    }

    /// Whether the pod is deleted and its files are removed, so that its worker can exit.
    pub fn is_finished(&self) -> bool {
        self.deletion == DeletionPhase::FilesRemoved
    }

    /// Whether the pod is stopping or has stopped: it has completed, failed or is being deleted.
    pub fn is_terminating(&self) -> bool {
        self.is_complete || self.failure.is_some() || self.deletion != DeletionPhase::NotRequested
    }

    /// Whether all containers have to stop, and none may start.
    fn is_stopping(&self) -> bool {
        self.is_terminating() || self.is_node_shutting_down
    }

    /// Whether the start of a container that is in progress should not wait for its images.
    pub fn is_start_obsolete(&self, name: &str) -> bool {
        let mut containers = self.containers.iter();
        self.is_stopping()
            || containers.any(|container| container.settings.name == name && container.is_starting_old_image)
    }

    /// Whether all containers have stopped and the sandbox is removed.
    pub fn is_torn_down(&self) -> bool {
        self.teardown.is_done()
    }

    /// Whether the sandbox exists and is connected to the network.
    pub fn has_sandbox(&self) -> bool {
        (self.sandbox_creation.is_done() || self.has_recovered_sandbox) && !self.is_torn_down()
    }

    /// For a running container: whether it has passed its startup probe, and how long it has run.
    pub fn startup_status(&self, name: &str, now: KubeletClocks) -> Option<(bool, Duration)> {
        let container = self.containers.iter().find(|container| container.settings.name == name)?;
        Some((container.has_started(), container.run_time(now)?))
    }

    /// When [`StateMachineEvent::Tick`] is needed, unless another event comes first.
    pub fn next_wake_time(&self) -> Option<Duration> {
        let operations = [&self.volume_mount.state, &self.sandbox_creation.state];
        let retry_times =
            operations.into_iter().filter(|_| !self.is_stopping()).filter_map(OperationState::retry_time);
        let deadline = self.active_deadline.filter(|_| !self.is_stopping());
        let containers =
            self.containers.iter().filter_map(|container| container.next_wake_time(self.is_stopping()));
        retry_times.chain(self.teardown.state.retry_time()).chain(deadline).chain(containers).min()
    }

    /// When a failed operation of the pod, or a container that could not start, is tried again.
    pub fn next_attempt_time(&self, container: Option<&str>) -> Option<Duration> {
        let Some(name) = container else {
            let operations = [&self.volume_mount, &self.sandbox_creation, &self.teardown];
            return operations.into_iter().filter_map(|operation| operation.state.retry_time()).min();
        };
        self.containers.iter().find(|container| container.settings.name == name)?.next_start_time()
    }

    fn container_mut(&mut self, name: &str) -> Option<&mut ContainerState> {
        self.containers.iter_mut().find(|container| container.settings.name == name)
    }

    fn apply_event(
        &mut self,
        now: KubeletClocks,
        event: StateMachineEvent,
        actions: &mut Vec<StateMachineAction>,
    ) {
        match event {
            StateMachineEvent::SettingsRead(settings) => self.update_settings(settings, now),
            StateMachineEvent::DeletionRequested(grace) => self.request_deletion(now, grace),
            StateMachineEvent::PodFailed(failure) => {
                if let Some(grace_period) = failure.grace_period {
                    self.limit_stop_deadline(now.monotonic + grace_period);
                }
                if !self.is_terminating() {
                    actions.push(StateMachineAction::RecordFailure(failure.clone()));
                    self.failure = Some(failure);
                }
            }
            StateMachineEvent::NodeShutdown(limit) => {
                self.is_node_shutting_down = true;
                self.limit_stop_deadline(now.monotonic + limit.min(self.termination_grace_period));
            }
            StateMachineEvent::RemovedFromApi => {
                self.is_removed_from_api = true;
                self.request_deletion(now, self.termination_grace_period);
            }
            StateMachineEvent::VolumesMounted(result) => {
                record_warning_on_error(&result, "FailedMount", actions);
                self.volume_mount.finish(now, result);
            }
            StateMachineEvent::VolumesChanged => {
                self.volume_mount.skip_retry_delay();
                self.teardown.skip_retry_delay();
            }
            StateMachineEvent::SandboxCreated(result) => {
                record_warning_on_error(&result, "FailedCreatePodSandBox", actions);
                self.sandbox_creation.finish(now, result);
            }
            StateMachineEvent::TeardownFinished(result) => {
                record_warning_on_error(&result, "FailedKillPod", actions);
                self.teardown.finish(now, result);
            }
            StateMachineEvent::ApiObjectDeleted => {
                if self.deletion == DeletionPhase::DeletingApiObject {
                    self.deletion = DeletionPhase::ApiObjectDeleted;
                }
            }
            StateMachineEvent::FilesRemoved => {
                if self.deletion == DeletionPhase::RemovingFiles {
                    self.deletion = DeletionPhase::FilesRemoved;
                }
            }
            StateMachineEvent::Tick => {}
            container_event => self.apply_container_event(now, container_event, actions),
        }
    }

    fn apply_container_event(
        &mut self,
        now: KubeletClocks,
        event: StateMachineEvent,
        actions: &mut Vec<StateMachineAction>,
    ) {
        let (is_terminating, pod, grace) =
            (self.is_stopping(), self.display_name.clone(), self.termination_grace_period);
        match event {
            StateMachineEvent::ContainerStarted { container, instance } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_started(now, instance);
                }
            }
            StateMachineEvent::MinimumRunTimePassed { container, id } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_minimum_run_time(&id);
                }
            }
            StateMachineEvent::ContainerStartFailed { container, error } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_start_failure(now, error, is_terminating, &pod, actions);
                }
            }
            StateMachineEvent::ContainerExited { container, termination } => {
                if let Some(state) = self.container_mut(&container) {
                    let restarts_pod = !is_terminating && state.restarts_all_containers(&termination);
                    state.handle_exit(now, termination, is_terminating, &pod, actions);
                    self.is_restarting_all |= restarts_pod;
                }
            }
            StateMachineEvent::ContainerResized { container, id, resources, result } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_resize_result(now, &id, resources, result);
                }
            }
            StateMachineEvent::PreStopHookFinished { container, id } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_pre_stop_finished(&id, actions);
                }
            }
            StateMachineEvent::ProbeFinished { container, id, probe, result } => {
                if let Some(state) = self.container_mut(&container) {
                    state.handle_probe_result(now, &id, probe, result, grace, actions);
                }
            }
            _ => {}
        }
    }

    fn request_deletion(&mut self, now: KubeletClocks, grace: Duration) {
        self.limit_stop_deadline(now.monotonic + grace);
        if self.deletion == DeletionPhase::NotRequested {
            self.deletion = DeletionPhase::Requested;
        }
    }

    /// Makes the containers stop at this time or earlier.
    fn limit_stop_deadline(&mut self, deadline: Duration) {
        self.stop_deadline = Some(self.stop_deadline.map_or(deadline, |current| current.min(deadline)));
    }

    /// Applies what may change in a running pod: images, resources, ephemeral containers and a shorter active
    /// deadline.
    fn update_settings(&mut self, settings: PodSettings, now: KubeletClocks) {
        self.termination_grace_period = settings.termination_grace_period;
        self.is_complete |= settings.is_terminal;
        if let Some(remaining) = settings.remaining_active_deadline {
            self.active_deadline = Some(now.monotonic + remaining);
        }
        for new_settings in settings.containers {
            match self.container_mut(&new_settings.name) {
                Some(container) => container.update_settings(new_settings),
                None if new_settings.kind == ContainerKind::Ephemeral => {
                    self.containers.push(ContainerState::new(new_settings))
                }
                None => {}
            }
        }
    }

    fn add_due_actions(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        if self.active_deadline.is_some_and(|deadline| now.monotonic >= deadline) && !self.is_stopping() {
            self.failure = Some(PodFailure {
                reason: "DeadlineExceeded".into(),
                message: "Pod was active on the node longer than the specified deadline".into(),
                ..PodFailure::default()
            });
            actions.push(StateMachineAction::RecordEvent(KubernetesEvent {
                is_warning: false,
                reason: "DeadlineExceeded".into(),
                message: "Pod was active on the node longer than the specified deadline".into(),
                container: None,
            }));
        }
        if self.is_restarting_all && !self.is_stopping() {
            self.restart_all_containers(now, actions);
        }
        if !self.is_stopping() && !self.is_restarting_all {
            self.advance_pod_start(now, actions);
        }
        if self.is_terminating() {
            self.stop_all_containers(now, actions);
            self.tear_down_stopped_pod(now, actions);
        } else if self.is_node_shutting_down {
            self.stop_all_containers(now, actions);
        } else {
            let grace = self.termination_grace_period;
            self.containers.iter_mut().for_each(|container| container.resize_if_needed(now, actions));
            for container in self.containers.iter_mut().filter(|container| container.needs_restart) {
                let message =
                    format!("Container {} definition changed, will be restarted", container.settings.name);
                container.begin_stop(now, now.monotonic + grace, &message, actions);
            }
        }
        self.containers.iter_mut().for_each(|container| container.advance_stop(now, actions));
    }

    /// Stops all containers. Once none runs, lets them start again as in a new pod.
    fn restart_all_containers(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let deadline = now.monotonic + self.termination_grace_period;
        let mut has_live_container = false;
        for container in
            self.containers.iter_mut().filter(|container| container.settings.kind != ContainerKind::Ephemeral)
        {
            has_live_container |= container.is_starting_or_running();
            let message =
                format!("Stopping container {}: all containers of the pod restart", container.settings.name);
            container.begin_stop(now, deadline, &message, actions);
        }
        if !has_live_container {
            let restarting_containers = self
                .containers
                .iter_mut()
                .filter(|container| container.settings.kind != ContainerKind::Ephemeral);
            restarting_containers.for_each(ContainerState::allow_restart);
            (self.is_initialized, self.is_restarting_all) = (false, false);
        }
    }

    fn advance_pod_start(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        if self.volume_mount.begin_if_due(now) {
            actions.push(StateMachineAction::MountVolumes);
        }
        if !self.volume_mount.is_done() {
            return;
        }
        if self.sandbox_creation.begin_if_due(now) {
            actions.push(StateMachineAction::CreateSandbox);
        }
        if !self.sandbox_creation.is_done() || !self.run_init_containers(now, actions) {
            return;
        }
        for container in self.containers.iter_mut().filter(|container| {
            matches!(container.settings.kind, ContainerKind::Main | ContainerKind::Ephemeral)
        }) {
            container.start_if_due(now, actions);
        }
        let mut main_containers =
            self.containers.iter().filter(|container| container.settings.kind == ContainerKind::Main);
        self.is_complete = main_containers.all(ContainerState::is_finished);
    }

    /// Starts the init containers in their order. Returns whether the main containers may start.
    fn run_init_containers(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) -> bool {
        for container in self.containers.iter_mut().filter(|container| {
            matches!(container.settings.kind, ContainerKind::Init | ContainerKind::Sidecar)
        }) {
            if container.settings.kind == ContainerKind::Sidecar {
                container.start_if_due(now, actions);
                if !self.is_initialized && !container.has_started() {
                    return false;
                }
            } else if !self.is_initialized && !container.has_succeeded() {
                container.start_if_due(now, actions);
                self.is_complete = container.is_finished();
                return false;
            }
        }
        self.is_initialized = true;
        true
    }

    /// Stops ordinary containers immediately, and after them the sidecars in reverse order.
    fn stop_all_containers(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let deadline = *self.stop_deadline.get_or_insert(now.monotonic + self.termination_grace_period);
        let mut has_live_container = false;
        for container in
            self.containers.iter_mut().filter(|container| container.settings.kind != ContainerKind::Sidecar)
        {
            has_live_container |= container.is_starting_or_running();
            let message = format!("Stopping container {}", container.settings.name);
            container.begin_stop(now, deadline, &message, actions);
        }
        for container in self
            .containers
            .iter_mut()
            .rev()
            .filter(|container| container.settings.kind == ContainerKind::Sidecar)
        {
            if !has_live_container || now.monotonic >= deadline {
                let message = format!("Stopping container {}", container.settings.name);
                container.begin_stop(now, deadline, &message, actions);
            }
            has_live_container |= container.is_starting_or_running();
        }
    }

    fn tear_down_stopped_pod(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let is_busy = self.volume_mount.state == OperationState::InProgress
            || self.sandbox_creation.state == OperationState::InProgress;
        if is_busy || self.containers.iter().any(ContainerState::is_starting_or_running) {
            return;
        }
        if self.teardown.begin_if_due(now) {
            actions.push(StateMachineAction::TearDownPod);
        }
        if !self.teardown.is_done() {
            return;
        }
        match self.deletion {
            DeletionPhase::Requested if !self.is_removed_from_api => {
                self.deletion = DeletionPhase::DeletingApiObject;
                actions.push(StateMachineAction::DeleteApiObject);
            }
            DeletionPhase::Requested | DeletionPhase::ApiObjectDeleted => {
                self.deletion = DeletionPhase::RemovingFiles;
                actions.push(StateMachineAction::RemoveFiles);
            }
            DeletionPhase::DeletingApiObject if self.is_removed_from_api => {
                self.deletion = DeletionPhase::RemovingFiles;
                actions.push(StateMachineAction::RemoveFiles);
            }
            _ => {}
        }
    }

    /// The names and IDs of the running containers.
    pub fn running_containers(&self) -> Vec<(String, String)> {
        let ids = self.containers.iter().filter_map(|container| {
            container.running_id().map(|id| (container.settings.name.clone(), id.to_owned()))
        });
        ids.collect()
    }
}

fn record_warning_on_error(
    result: &Result<(), ErrorMessage>,
    reason: &'static str,
    actions: &mut Vec<StateMachineAction>,
) {
    if let Err(message) = result {
        actions.push(StateMachineAction::RecordEvent(KubernetesEvent {
            is_warning: true,
            reason: reason.into(),
            message: message.to_string(),
            container: None,
        }));
    }
}

#[cfg(test)]
mod tests;
