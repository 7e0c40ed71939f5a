//! State of one container of a pod: decides when it starts, restarts, resizes and stops. Has no I/O;
//! `PodStateMachine` calls it.

mod probes;
mod stop;

use std::time::Duration;

use self::probes::ProbeCounter;
use self::stop::StopProgress;
use crate::container::resources::ContainerResources;
use crate::error_message::ErrorMessage;
use crate::state_machine::retryable_operation::{OperationState, RetryableOperation};
use crate::state_machine::types::{
    ContainerInstance, ContainerKind, ContainerSettings, ContainerStartError, ContainerTermination,
    KubeletClocks, KubernetesEvent, RecoveredContainer, StateMachineAction,
};

/// Delay before the first retry of a crashed container or a failed image pull. Each further failure doubles
/// it.
pub const INITIAL_BACKOFF: Duration = Duration::from_secs(10);
pub const MAX_BACKOFF: Duration = Duration::from_secs(300);
/// If a container ran for this long before it crashed, it restarts without delay.
pub const BACKOFF_RESET_RUN_TIME: Duration = Duration::from_secs(600);
/// A container without probes is ready when it has run for this long. Otherwise, a rollout would replace working
/// pods with a program that ends at once. Upstream's kubelet looks at containers once a second, to a similar effect.
pub const MINIMUM_RUN_TIME: Duration = Duration::from_millis(500);
/// A failed pull is shown as `ErrImagePull` for this long, then as `ImagePullBackOff`.
const PULL_ERROR_DISPLAY_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerPhase {
    /// Not running yet, or waiting for a restart.
    Waiting {
        reason: &'static str,
        message: String,
        /// Earliest start on the monotonic clock, or `None` to start at once.
        not_before: Option<Duration>,
    },
    /// The worker pulls the images and creates the container.
    Starting,
    Running {
        instance: ContainerInstance,
        /// Time of the start by the monotonic clock, which does not jump.
        started_at_monotonic: Duration,
        stop: Option<StopProgress>,
    },
    /// The container has exited. The restart policy decides whether it starts again.
    Terminated(ContainerTermination),
}

impl ContainerPhase {
    fn creating() -> ContainerPhase {
        ContainerPhase::Waiting { reason: "ContainerCreating", message: String::new(), not_before: None }
    }
}

/// One container of a pod, across its restarts.
#[derive(Clone, Debug)]
pub struct ContainerState {
    pub(crate) settings: ContainerSettings,
    pub(crate) phase: ContainerPhase,
    /// How the container ended before its current phase.
    pub(crate) last_termination: Option<ContainerTermination>,
    /// Restart count, or `None` before the first start.
    pub(crate) attempt: Option<u32>,
    /// Resources that the running container has. `settings` may already have different ones.
    pub(crate) applied_resources: ContainerResources,
    pub(crate) resize_operation: RetryableOperation,
    /// The container's image or resources changed in a way that requires a restart.
    pub(crate) needs_restart: bool,
    has_passed_startup_probe: bool,
    has_passed_readiness_probe: bool,
    /// How long the container had been running when this agent started.
    run_time_before_recovery: Duration,
    crash_backoff: Duration,
    start_retry_backoff: Duration,
    /// The image has changed since the start that is in progress began.
    pub(crate) is_starting_old_image: bool,
    /// An older agent, which did not report pod-level resources, has started the container.
    has_unknown_pod_resources: bool,
    /// Image that could not be pulled: the container's own, or one that it mounts as a volume.
    unavailable_image: String,
    /// Indexed by `ProbeType`.
    probe_counters: [ProbeCounter; 3],
}

impl ContainerState {
    pub(crate) fn new(settings: ContainerSettings) -> ContainerState {
        ContainerState {
            applied_resources: settings.resources.clone(),
            resize_operation: RetryableOperation::new(false),
            settings,
            phase: ContainerPhase::creating(),
            last_termination: None,
            attempt: None,
            needs_restart: false,
            has_passed_startup_probe: false,
            has_passed_readiness_probe: false,
            run_time_before_recovery: Duration::ZERO,
            crash_backoff: Duration::ZERO,
            start_retry_backoff: Duration::ZERO,
            is_starting_old_image: false,
            has_unknown_pod_resources: false,
            unavailable_image: String::new(),
            probe_counters: Default::default(),
        }
    }

    pub(crate) fn recover(&mut self, recovered_container: RecoveredContainer, now: KubeletClocks) {
        self.attempt = Some(recovered_container.attempt);
        // A restart of the agent must not reset the back-off of a container that crashes.
        let doublings = recovered_container.attempt.min(6);
        self.crash_backoff = (1..=doublings).fold(Duration::ZERO, |delay, _| next_backoff(delay));
        match (recovered_container.running, recovered_container.last_termination) {
            (Some(instance), termination) => {
                self.last_termination = termination;
                self.needs_restart = recovered_container.has_old_image;
                // Zero if the clock was set back since the container started.
                self.run_time_before_recovery =
                    Duration::try_from(now.wall_clock.duration_since(instance.started_at))
                        .unwrap_or_default();
                self.phase =
                    ContainerPhase::Running { instance, started_at_monotonic: now.monotonic, stop: None };
                // Earlier probe results are valid until the probes run again.
                self.has_passed_startup_probe =
                    self.settings.startup_probe.is_none() || recovered_container.started;
                self.has_passed_readiness_probe =
                    self.settings.readiness_probe.is_none() || recovered_container.ready;
            }
            (None, Some(termination)) => self.phase = ContainerPhase::Terminated(termination),
            (None, None) => {}
        }
    }

    /// Makes the pod-level resources count as not applied, so that a resize sets them.
    pub(crate) fn forget_pod_resources(&mut self) {
        self.applied_resources = self.applied_resources.clone().with_pod_resources(None);
        self.has_unknown_pod_resources = true;
    }

    /// An init container has to run again if the pod's sandbox was lost.
    pub(crate) fn rerun_init_container(&mut self) {
        if self.settings.kind == ContainerKind::Init {
            self.allow_restart();
        }
    }

    /// Lets a terminated container start again, regardless of its restart policy.
    pub(crate) fn allow_restart(&mut self) {
        if let ContainerPhase::Terminated(termination) = &self.phase {
            self.last_termination = Some(termination.clone());
            self.phase = ContainerPhase::Waiting {
                reason: "PodInitializing",
                message: String::new(),
                not_before: None,
            };
        }
    }

    pub(crate) fn has_been_created(&self) -> bool {
        self.attempt.is_some()
    }

    pub(crate) fn running_id(&self) -> Option<&str> {
        match &self.phase {
            ContainerPhase::Running { instance, .. } => Some(&instance.id),
            _ => None,
        }
    }

    /// How long the container has been running, including the time before a restart of the agent.
    pub(crate) fn run_time(&self, now: KubeletClocks) -> Option<Duration> {
        match &self.phase {
            ContainerPhase::Running { started_at_monotonic: start, .. } => {
                Some(now.monotonic.saturating_sub(*start) + self.run_time_before_recovery)
            }
            _ => None,
        }
    }

    pub(crate) fn is_starting_or_running(&self) -> bool {
        matches!(self.phase, ContainerPhase::Running { .. } | ContainerPhase::Starting)
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        matches!(&self.phase, ContainerPhase::Terminated(termination) if termination.effective_exit_code() == 0)
    }

    pub(crate) fn has_started(&self) -> bool {
        self.running_id().is_some() && self.has_passed_startup_probe
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.has_started() && self.has_passed_readiness_probe
    }

    /// Returns the restart count of the next start. A failed start that created no container does not count.
    fn next_attempt(&self) -> u32 {
        self.attempt.map_or(0, |attempt| attempt + 1)
    }

    /// Whether this exit restarts all containers of the pod.
    pub(crate) fn restarts_all_containers(&self, termination: &ContainerTermination) -> bool {
        self.running_id() == Some(&termination.container_id)
            && self
                .settings
                .find_restart_rule(termination.effective_exit_code())
                .is_some_and(|rule| rule.restarts_all_containers)
    }

    fn should_restart(&self, code: i32) -> bool {
        self.needs_restart || self.settings.restarts_after_exit(code)
    }

    /// Whether the container has exited and its restart policy does not start it again.
    pub(crate) fn is_finished(&self) -> bool {
        matches!(&self.phase, ContainerPhase::Terminated(termination) if !self.should_restart(termination.effective_exit_code()))
    }

    pub(crate) fn start_if_due(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let is_due = match &self.phase {
            ContainerPhase::Waiting { not_before: start_time, .. } => {
                start_time.is_none_or(|time| now.monotonic >= time)
            }
            ContainerPhase::Terminated(termination) => self.should_restart(termination.effective_exit_code()),
            ContainerPhase::Starting | ContainerPhase::Running { .. } => false,
        };
        if !is_due {
            self.report_image_pull_backoff(now, actions);
            return;
        }
        if let ContainerPhase::Terminated(termination) = &self.phase {
            self.last_termination = Some(termination.clone());
        }
        let attempt = self.next_attempt();
        (self.applied_resources, self.has_unknown_pod_resources) = (self.settings.resources.clone(), false);
        self.phase = ContainerPhase::Starting;
        actions.push(StateMachineAction::StartContainer { container: self.settings.name.clone(), attempt });
    }

    /// Changes the reason from `ErrImagePull` to `ImagePullBackOff` after [`PULL_ERROR_DISPLAY_TIME`].
    fn report_image_pull_backoff(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        if let ContainerPhase::Waiting { reason, message, not_before: Some(start_time) } = &mut self.phase
            && *reason == "ErrImagePull"
            && now.monotonic + self.start_retry_backoff >= *start_time + PULL_ERROR_DISPLAY_TIME
        {
            let summary = format!("Back-off pulling image {:?}", self.unavailable_image);
            *reason = "ImagePullBackOff";
            *message = format!("{summary}: ErrImagePull: {message}");
            actions.push(self.record_event_action(false, "BackOff", summary));
            actions.push(self.record_event_action(true, "Failed", "Error: ImagePullBackOff".to_owned()));
        }
    }

    pub(crate) fn handle_started(&mut self, now: KubeletClocks, instance: ContainerInstance) {
        self.attempt = Some(self.next_attempt());
        self.reset_probes();
        self.needs_restart = std::mem::take(&mut self.is_starting_old_image);
        (self.start_retry_backoff, self.run_time_before_recovery) = (Duration::ZERO, Duration::ZERO);
        self.phase = ContainerPhase::Running { instance, started_at_monotonic: now.monotonic, stop: None };
    }

    fn reset_probes(&mut self) {
        self.has_passed_startup_probe = self.settings.startup_probe.is_none();
        // Without any probe, the container is ready after `MINIMUM_RUN_TIME`.
        self.has_passed_readiness_probe =
            self.settings.readiness_probe.is_none() && self.settings.startup_probe.is_some();
        (self.needs_restart, self.resize_operation) = (false, RetryableOperation::new(false));
        self.probe_counters = Default::default();
    }

    pub(crate) fn handle_start_failure(
        &mut self,
        now: KubeletClocks,
        error: ContainerStartError,
        is_terminating: bool,
        pod: &str,
        actions: &mut Vec<StateMachineAction>,
    ) {
        if self.phase != ContainerPhase::Starting {
            return;
        }
        match error {
            ContainerStartError::ImageUnavailable { image, reason, message } => {
                self.unavailable_image = image;
                self.schedule_start_retry(now, reason, message);
            }
            ContainerStartError::NotCreated { reason, message } => {
                self.schedule_start_retry(now, reason, message)
            }
            ContainerStartError::PullCancelled => self.phase = ContainerPhase::creating(),
            ContainerStartError::ProcessNotStarted(termination) => {
                self.attempt = Some(self.next_attempt());
                self.reset_probes();
                self.record_termination(now, *termination, Duration::ZERO, is_terminating, pod, actions);
            }
        }
        if std::mem::take(&mut self.is_starting_old_image) {
            self.reset_backoff();
        }
    }

    /// Ends the delays that failures with another image or other resources have caused, as upstream does.
    fn reset_backoff(&mut self) {
        (self.crash_backoff, self.start_retry_backoff) = (Duration::ZERO, Duration::ZERO);
        if self.next_start_time().is_some() {
            self.phase = ContainerPhase::creating();
        }
    }

    fn schedule_start_retry(&mut self, now: KubeletClocks, reason: &'static str, message: String) {
        self.start_retry_backoff = next_backoff(self.start_retry_backoff);
        self.phase = ContainerPhase::Waiting {
            reason,
            message,
            not_before: Some(now.monotonic + self.start_retry_backoff),
        };
    }

    pub(crate) fn handle_exit(
        &mut self,
        now: KubeletClocks,
        termination: ContainerTermination,
        is_terminating: bool,
        pod: &str,
        actions: &mut Vec<StateMachineAction>,
    ) {
        let run_time = self.run_time(now).unwrap_or_default();
        let ContainerPhase::Running { instance, .. } = &self.phase else { return };
        if instance.id != termination.container_id {
            return;
        }
        let (image_id, started_at) = (instance.image_id.clone(), Some(instance.started_at));
        let termination = ContainerTermination { image_id, started_at, ..termination };
        self.record_termination(now, termination, run_time, is_terminating, pod, actions);
    }

    fn record_termination(
        &mut self,
        now: KubeletClocks,
        termination: ContainerTermination,
        run_time: Duration,
        is_terminating: bool,
        pod: &str,
        actions: &mut Vec<StateMachineAction>,
    ) {
        if run_time >= BACKOFF_RESET_RUN_TIME {
            self.crash_backoff = Duration::ZERO;
        }
        (self.has_passed_startup_probe, self.has_passed_readiness_probe) = (false, false);
        let delay = self.crash_backoff;
        if is_terminating || !self.should_restart(termination.effective_exit_code()) || delay.is_zero() {
            self.crash_backoff = next_backoff(delay);
            self.phase = ContainerPhase::Terminated(termination);
            return;
        }
        self.crash_backoff = next_backoff(delay);
        let name = &self.settings.name;
        let message =
            format!("back-off {} restarting failed container={name} pod={pod}", format_duration(delay));
        actions.push(self.record_event_action(
            true,
            "BackOff",
            format!("Back-off restarting failed container {name} in pod {pod}"),
        ));
        self.last_termination = Some(termination);
        self.phase = ContainerPhase::Waiting {
            reason: "CrashLoopBackOff",
            message,
            not_before: Some(now.monotonic + delay),
        };
    }

    pub(crate) fn update_settings(&mut self, settings: ContainerSettings) {
        let has_new_image = settings.image != self.settings.image;
        self.needs_restart |= has_new_image && self.running_id().is_some();
        self.is_starting_old_image |= has_new_image && self.phase == ContainerPhase::Starting;
        if has_new_image || settings.resources != self.settings.resources {
            self.reset_backoff();
        }
        if settings.resources != self.settings.resources
            && self.resize_operation.state != OperationState::InProgress
        {
            self.resize_operation = RetryableOperation::new(false);
        }
        self.settings = settings;
    }

    /// Whether the running container does not have the resources in its settings yet.
    pub(crate) fn is_resize_pending(&self) -> bool {
        self.running_id().is_some() && self.applied_resources != self.settings.resources
    }

    /// Applies changed resources to the running container, or restarts it if its resize policy requires that.
    pub(crate) fn resize_if_needed(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let ContainerPhase::Running { instance, stop: None, .. } = &self.phase else { return };
        if self.applied_resources == self.settings.resources {
            return;
        }
        let mut old_resources = self.applied_resources.clone();
        if self.has_unknown_pod_resources {
            // Unknown pod-level resources count as unchanged, because an upgrade of the agent must not restart containers.
            old_resources =
                old_resources.with_pod_resources(Some(&self.settings.resources.to_pod_requirements()));
        }
        if self.settings.resources.requires_restart(&old_resources, &self.settings.resize_policy) {
            self.needs_restart = true;
        } else if self.resize_operation.begin_if_due(now) {
            let (container, resources) = (self.settings.name.clone(), self.settings.resources.clone());
            actions.push(StateMachineAction::ResizeContainer {
                container,
                id: instance.id.clone(),
                resources,
            });
        }
    }

    pub(crate) fn handle_resize_result(
        &mut self,
        now: KubeletClocks,
        container_id: &str,
        resources: ContainerResources,
        result: Result<(), ErrorMessage>,
    ) {
        if self.running_id() != Some(container_id) {
            return;
        }
        match result {
            Ok(()) => {
                (self.applied_resources, self.resize_operation) = (resources, RetryableOperation::new(false));
                self.has_unknown_pod_resources = false;
            }
            Err(message) => self.resize_operation.finish(now, Err(message)),
        }
    }

    /// When a waiting container starts, on the monotonic clock.
    pub(crate) fn next_start_time(&self) -> Option<Duration> {
        match &self.phase {
            ContainerPhase::Waiting { not_before, .. } => *not_before,
            _ => None,
        }
    }

    /// Returns when the state can next change without an event, on the monotonic clock.
    pub(crate) fn next_wake_time(&self, is_terminating: bool) -> Option<Duration> {
        match &self.phase {
            ContainerPhase::Waiting { reason, not_before: Some(start_time), .. } if !is_terminating => {
                let display_end =
                    (start_time.saturating_sub(self.start_retry_backoff)) + PULL_ERROR_DISPLAY_TIME;
                Some(if *reason == "ErrImagePull" { display_end.min(*start_time) } else { *start_time })
            }
            ContainerPhase::Running { stop: Some(stop), .. } => Some(stop.next_signal_time()),
            ContainerPhase::Running { stop: None, .. } if !is_terminating && self.is_resize_pending() => {
                self.resize_operation.state.retry_time()
            }
            _ => None,
        }
    }

    fn record_event_action(
        &self,
        is_warning: bool,
        reason: &'static str,
        message: String,
    ) -> StateMachineAction {
        StateMachineAction::RecordEvent(KubernetesEvent {
            is_warning,
            reason: reason.into(),
            message,
            container: Some(self.settings.name.clone()),
        })
    }
}

fn next_backoff(delay: Duration) -> Duration {
    sys::doubled_delay(delay, 1, MAX_BACKOFF).max(INITIAL_BACKOFF)
}

/// Formats a duration like upstream's messages, for example `2m40s`.
fn format_duration(delay: Duration) -> String {
    let seconds = delay.as_secs();
    if seconds < 60 { format!("{seconds}s") } else { format!("{}m{}s", seconds / 60, seconds % 60) }
}
