//! The inputs, outputs and settings of a pod's state machine.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

use crate::container::resources::{ContainerResources, ResizePolicy};
use crate::error_message::ErrorMessage;

/// The time on two clocks. Delays follow `monotonic`, because the wall clock of a board without a battery can
/// jump; the pod's status shows `wall_clock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KubeletClocks {
    /// The time since an arbitrary start.
    pub monotonic: Duration,
    pub wall_clock: Timestamp,
}

/// The kind of a container decides when it starts and whether the pod waits for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerKind {
    /// Runs to completion before the next container starts.
    Init,
    /// An init container with `restartPolicy: Always`, which keeps running.
    Sidecar,
    /// A container of `spec.containers`.
    Main,
    /// Added to a running pod by `kubectl debug`.
    Ephemeral,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartPolicy {
    Always,
    OnFailure,
    Never,
}

/// A rule of `restartPolicyRules`: restarts a container after certain exit codes, regardless of its restart
/// policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestartRule {
    /// Whether the rule applies to `exit_codes` or to all other exit codes.
    pub applies_to_listed_codes: bool,
    pub exit_codes: Vec<i32>,
    /// Restarts all containers of the pod instead of only this one.
    pub restarts_all_containers: bool,
}

/// How many consecutive successes or failures change the result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeThresholds {
    pub success_threshold: u32,
    pub failure_threshold: u32,
    /// The probe's own grace period, for a stop that the probe causes.
    pub termination_grace_period: Option<Duration>,
}

/// The part of a container's spec that the state machine needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerSettings {
    pub name: String,
    /// A change of the image restarts the running container.
    pub image: String,
    pub resources: ContainerResources,
    /// Whether a change of `resources` restarts the container.
    pub resize_policy: ResizePolicy,
    pub kind: ContainerKind,
    pub restart_policy: RestartPolicy,
    pub restart_rules: Vec<RestartRule>,
    pub has_pre_stop_hook: bool,
    pub liveness_probe: Option<ProbeThresholds>,
    pub readiness_probe: Option<ProbeThresholds>,
    pub startup_probe: Option<ProbeThresholds>,
}

impl ContainerSettings {
    /// Returns the first restart rule that matches the exit code.
    pub fn find_restart_rule(&self, exit_code: i32) -> Option<&RestartRule> {
        let mut rules = self.restart_rules.iter();
        rules.find(|rule| rule.exit_codes.contains(&exit_code) == rule.applies_to_listed_codes)
    }

    /// Whether the container starts again after it has ended with this exit code.
    pub fn restarts_after_exit(&self, exit_code: i32) -> bool {
        match self.restart_policy {
            _ if self.find_restart_rule(exit_code).is_some() => true,
            RestartPolicy::Always => true,
            RestartPolicy::OnFailure => exit_code != 0,
            RestartPolicy::Never => false,
        }
    }
}

/// The part of a pod's spec that the state machine needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodSettings {
    /// `name_namespace(uid)`, which is how messages name the pod.
    pub display_name: String,
    /// Init containers and sidecars in their order, then the other containers.
    pub containers: Vec<ContainerSettings>,
    pub termination_grace_period: Duration,
    /// `activeDeadlineSeconds` minus the time that the pod had already been active when these settings were
    /// read.
    pub remaining_active_deadline: Option<Duration>,
    /// The pod's phase in the API is Succeeded or Failed: its containers are stopped, and none starts again.
    pub is_terminal: bool,
}

/// Why the node terminated or rejected a pod: `status.reason` and `status.message` of the Failed pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodFailure {
    pub reason: Cow<'static, str>,
    pub message: String,
    /// The message of the condition `DisruptionTarget`, if the pod did not cause its own failure. Controllers
    /// do not count such a failure.
    pub disruption_message: Option<Cow<'static, str>>,
    /// Annotations of the event about the failure.
    pub event_annotations: BTreeMap<String, String>,
    /// Replaces the pod's own grace period.
    pub grace_period: Option<Duration>,
}

/// What is left of a pod from before the agent restarted: its sandbox and its containers.
#[derive(Clone, Debug, Default)]
pub struct RecoveredPod {
    pub has_sandbox: bool,
    /// The pod's status does not tell which pod-level resources its containers have.
    pub has_unknown_pod_resources: bool,
    /// Why the node rejects the pod, if it does.
    pub rejection: Option<PodFailure>,
    pub containers: Vec<RecoveredContainer>,
}

/// One run of a container. Each restart creates a new instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerInstance {
    pub id: String,
    pub image_id: String,
    /// The time that the runtime has recorded, which is also reported after a restart of the agent.
    pub started_at: Timestamp,
}

/// A container that was started before the agent restarted.
#[derive(Clone, Debug)]
pub struct RecoveredContainer {
    pub name: String,
    /// The restart count.
    pub attempt: u32,
    /// `None` if the container no longer runs.
    pub running: Option<ContainerInstance>,
    /// Whether the image in the pod's spec has changed since the container started.
    pub has_old_image: bool,
    /// Whether the API says that the container passed its startup probe.
    pub started: bool,
    /// Whether the API says that the container passed its readiness probe.
    pub ready: bool,
    /// How the container ended or, if it runs, how its previous run ended.
    pub last_termination: Option<ContainerTermination>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeType {
    /// The other probes wait until the startup probe has succeeded.
    Startup,
    /// A failed liveness probe restarts the container.
    Liveness,
    /// A failed readiness probe removes the pod from the endpoints of its Services.
    Readiness,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerStartError {
    /// An image is unavailable: `ErrImagePull`, `InvalidImageName` or `ErrImageNeverPull`.
    ImageUnavailable { image: String, reason: &'static str, message: String },
    /// The container could not be created: `CreateContainerConfigError` or `CreateContainerError`.
    NotCreated { reason: &'static str, message: String },
    /// The worker has cancelled the pull, because the image has changed or the pod stops.
    PullCancelled,
    /// The container was created, but its process did not start. This counts as an exit.
    ProcessNotStarted(Box<ContainerTermination>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerTermination {
    pub container_id: String,
    pub image_id: String,
    pub exit_code: i32,
    pub signal: Option<i32>,
    /// For example `Completed`, `Error` or `OOMKilled`.
    pub reason: String,
    pub message: String,
    pub started_at: Option<Timestamp>,
    pub finished_at: Option<Timestamp>,
}

/// The reason of a container that was stopped because its node shut down.
pub const NODE_SHUTDOWN_REASON: &str = "NodeShutdown";
/// The exit code of a process that SIGTERM ended.
const SIGTERM_EXIT_CODE: i32 = 143;

impl ContainerTermination {
    /// The exit code that decides about restarts and the pod's phase. A container that a node shutdown interrupted
    /// has not completed its work, even if it exited with 0.
    pub fn effective_exit_code(&self) -> i32 {
        if self.exit_code == 0 && self.reason == NODE_SHUTDOWN_REASON {
            SIGTERM_EXIT_CODE
        } else {
            self.exit_code
        }
    }
}

/// An input of a pod's state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateMachineEvent {
    /// The current settings of the pod in the API.
    SettingsRead(PodSettings),
    /// The pod is being deleted in the API, with this grace period.
    DeletionRequested(Duration),
    /// The node terminates the pod, whose phase becomes Failed.
    PodFailed(PodFailure),
    /// The machine shuts down. The containers stop within this time, and the pod continues after the boot.
    NodeShutdown(Duration),
    /// The API no longer has the pod.
    RemovedFromApi,
    /// The pod's volumes are mounted, or mounting them failed.
    VolumesMounted(Result<(), ErrorMessage>),
    /// A CSI driver has registered or a volume was attached, so a failed mount or teardown may succeed now.
    VolumesChanged,
    /// The sandbox exists and is connected to the network, or creating it failed.
    SandboxCreated(Result<(), ErrorMessage>),
    ContainerStarted {
        container: String,
        instance: ContainerInstance,
    },
    /// The process of a container still exists shortly after its start.
    MinimumRunTimePassed {
        container: String,
        id: String,
    },
    ContainerStartFailed {
        container: String,
        error: ContainerStartError,
    },
    ContainerExited {
        container: String,
        /// How the container ended. Its `container_id` identifies the run of the container.
        termination: ContainerTermination,
    },
    /// The resources of a running container were changed, or changing them failed.
    ContainerResized {
        container: String,
        id: String,
        /// The resources that were requested.
        resources: ContainerResources,
        result: Result<(), ErrorMessage>,
    },
    /// The preStop hook of a container ended, successfully or not.
    PreStopHookFinished {
        container: String,
        id: String,
    },
    ProbeFinished {
        container: String,
        id: String,
        probe: ProbeType,
        result: Result<(), ErrorMessage>,
    },
    /// The pod's sandbox, network, volumes and cgroup were removed, or removing them failed.
    TeardownFinished(Result<(), ErrorMessage>),
    /// The worker has deleted the pod's API object.
    ApiObjectDeleted,
    /// The pod's files on this node were removed.
    FilesRemoved,
    /// The time that `PodStateMachine::next_wake_time` returned has come.
    Tick,
}

/// An output of a pod's state machine: work for the pod's worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateMachineAction {
    /// Mount the pod's volumes; answered by [`StateMachineEvent::VolumesMounted`].
    MountVolumes,
    /// Create the sandbox and connect it to the network; answered by [`StateMachineEvent::SandboxCreated`].
    CreateSandbox,
    /// Pull the image and start the container; answered by [`StateMachineEvent::ContainerStarted`] or
    /// [`StateMachineEvent::ContainerStartFailed`], and later by [`StateMachineEvent::ContainerExited`].
    StartContainer {
        container: String,
        /// The container's restart count.
        attempt: u32,
    },
    /// Change the resources of a running container; answered by [`StateMachineEvent::ContainerResized`].
    ResizeContainer {
        container: String,
        id: String,
        resources: ContainerResources,
    },
    /// Run a container's preStop hook; answered by [`StateMachineEvent::PreStopHookFinished`].
    RunPreStopHook {
        container: String,
        id: String,
        timeout: Duration,
    },
    /// Send a container the stop signal of its image, or SIGKILL.
    SignalContainer {
        container: String,
        id: String,
        /// Whether to send SIGKILL instead of the stop signal.
        is_kill: bool,
    },
    /// Remove the pod's sandbox, network, volumes and cgroup; answered by
    /// [`StateMachineEvent::TeardownFinished`].
    TearDownPod,
    /// Write the final status and delete the pod's API object; answered by
    /// [`StateMachineEvent::ApiObjectDeleted`].
    DeleteApiObject,
    /// Remove the pod's container records, logs and directory; answered by
    /// [`StateMachineEvent::FilesRemoved`].
    RemoveFiles,
    RecordEvent(KubernetesEvent),
    /// Record the event about the pod's failure.
    RecordFailure(PodFailure),
}

/// An event about a pod, to be recorded in the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesEvent {
    /// The event's type is Warning instead of Normal.
    pub is_warning: bool,
    pub reason: Cow<'static, str>,
    pub message: String,
    /// The container that the event is about; without one it is about the pod.
    pub container: Option<String>,
}
