//! Generates a pod's status for the API from its state machine, its spec and its previous status.

use std::collections::HashMap;
use std::net::IpAddr;

use api_client::pod::has_final_phase;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    ContainerState as ApiContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, HostIP, LinuxContainerUser, Pod, PodCondition,
    PodIP, PodStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use runtime::ProcessUser;

use crate::container::resource_limits::qos_class;
use crate::node::resize::PendingResize;
use crate::state_machine::container_state::{ContainerPhase, ContainerState};
use crate::state_machine::pod_state_machine::PodStateMachine;
use crate::state_machine::retryable_operation::OperationState;
use crate::state_machine::types::{ContainerKind, ContainerTermination};

/// The reason of the condition `DisruptionTarget` if the kubelet ends the pod.
pub const TERMINATION_BY_KUBELET_REASON: &str = "TerminationByKubelet";

/// Values that a pod's status needs and its state machine does not have.
#[derive(Clone, Debug)]
pub struct PodStatusContext<'a> {
    pub host_ips: Vec<IpAddr>,
    pub pod_ips: Vec<IpAddr>,
    /// The user of each container that has started, by the container's name.
    pub container_users: &'a HashMap<String, ContainerUser>,
    /// Why the node has not applied the pod's requested resources.
    pub pending_resize: Option<PendingResize>,
    /// Whether the pod in the API has `spec.resources`, even if the node has not granted them.
    pub has_pod_level_resources: bool,
    /// Transition time of conditions that change.
    pub now: Timestamp,
}

/// Generates the status. Conditions that have not changed keep the transition times of `previous_status`.
pub fn generate_pod_status(
    machine: &PodStateMachine,
    pod: &Pod,
    previous_status: &PodStatus,
    context: &PodStatusContext<'_>,
) -> PodStatus {
    let statuses_of_kinds = |kinds: &[ContainerKind]| -> Option<Vec<ContainerStatus>> {
        let containers =
            machine.containers.iter().filter(|container| kinds.contains(&container.settings.kind));
        let statuses = containers.map(|container| ContainerStatus {
            user: context.container_users.get(&container.settings.name).cloned(),
            ..container_status(machine, container)
        });
        let statuses: Vec<_> = statuses.collect();
        (!statuses.is_empty()).then_some(statuses)
    };
    // `Succeeded` and `Failed` are final, with their reason, whether the kubelet or another client reported
    // them.
    let final_status = pod.status.iter().chain([previous_status]).find(|status| has_final_phase(status));
    let phase = final_status
        .and_then(|status| status.phase.as_deref())
        .unwrap_or_else(|| phase_to_report(machine, pod, previous_status));
    let failure = machine.failure.as_ref();
    let (reason, message) = match final_status {
        Some(final_status) => (final_status.reason.clone(), final_status.message.clone()),
        None => (failure.map(|failure| failure.reason.to_string()), failure.map(|f| f.message.clone())),
    };
    let pod_ips: Vec<PodIP> = context.pod_ips.iter().map(|ip| PodIP { ip: ip.to_string() }).collect();
    let granted_resources = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let applied_resources = match machine.containers.iter().find(|container| container.is_resize_pending()) {
        Some(container) => container.applied_resources.to_pod_requirements(),
        None => granted_resources.cloned().unwrap_or_default(),
    };
    PodStatus {
        resources: context.has_pod_level_resources.then_some(applied_resources),
        allocated_resources: granted_resources.and_then(|resources| resources.requests.clone()),
        phase: Some(phase.to_owned()),
        reason,
        message,
        conditions: Some(generate_conditions(machine, pod, previous_status, phase, context)),
        init_container_statuses: statuses_of_kinds(&[ContainerKind::Init, ContainerKind::Sidecar]),
        container_statuses: statuses_of_kinds(&[ContainerKind::Main]),
        ephemeral_container_statuses: statuses_of_kinds(&[ContainerKind::Ephemeral]),
        host_ip: context.host_ips.first().map(|ip| ip.to_string()),
        host_ips: Some(context.host_ips.iter().map(|ip| HostIP { ip: ip.to_string() }).collect()),
        pod_ip: pod_ips.first().map(|first| first.ip.clone()),
        pod_ips: Some(pod_ips).filter(|ips| !ips.is_empty()),
        qos_class: Some(qos_class(pod.spec.as_ref()).to_owned()),
        start_time: previous_status.start_time.clone().or(Some(Time(context.now))),
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    }
}

/// The claims of a finished pod can be deleted with their volumes, so a pod finishes only when these are unmounted.
fn phase_to_report(machine: &PodStateMachine, pod: &Pod, previous_status: &PodStatus) -> &'static str {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    match pod_phase(machine) {
        "Succeeded" | "Failed"
            if !machine.is_torn_down() && volumes.any(crate::volumes::may_be_csi_volume) =>
        {
            if previous_status.phase.as_deref() == Some("Running") { "Running" } else { "Pending" }
        }
        phase => phase,
    }
}

/// Returns the phase that follows from the pod's containers.
pub fn pod_phase(machine: &PodStateMachine) -> &'static str {
    if machine.failure.is_some() && machine.is_torn_down() {
        return "Failed";
    }
    let main_containers =
        || machine.containers.iter().filter(|container| container.settings.kind == ContainerKind::Main);
    let final_exit_code = |container: &ContainerState| {
        final_termination(machine, container).map(ContainerTermination::effective_exit_code)
    };
    // A pod that the node ended is `Failed` after its cleanup, regardless of its containers' exit codes.
    if machine.containers.iter().any(ContainerState::is_starting_or_running)
        || !machine.is_terminating()
        || machine.failure.is_some()
    {
        // Clients that wait for phase `Running` expect that they can use every container.
        let has_started = machine.is_initialized && main_containers().all(ContainerState::has_been_created);
        return if has_started { "Running" } else { "Pending" };
    }
    let init_failed = machine.containers.iter().any(|container| {
        container.settings.kind == ContainerKind::Init
            && !machine.is_initialized
            && final_exit_code(container).is_some_and(|code| code != 0)
    });
    if !init_failed && main_containers().all(|container| final_exit_code(container) == Some(0)) {
        "Succeeded"
    } else if init_failed
        || main_containers().all(|container| final_exit_code(container).is_some())
        || (machine.is_torn_down() && main_containers().any(ContainerState::has_been_created))
    {
        "Failed"
    } else {
        "Pending"
    }
}

/// Returns how a container ended that will not start again. Once the pod terminates, this includes containers
/// that were waiting for a restart.
fn final_termination<'a>(
    machine: &PodStateMachine,
    container: &'a ContainerState,
) -> Option<&'a ContainerTermination> {
    match &container.phase {
        ContainerPhase::Terminated(termination) => Some(termination),
        ContainerPhase::Waiting { .. } if machine.is_terminating() => container.last_termination.as_ref(),
        _ => None,
    }
}

fn container_status(machine: &PodStateMachine, container: &ContainerState) -> ContainerStatus {
    let waiting_termination = final_termination(machine, container)
        .filter(|_| matches!(container.phase, ContainerPhase::Waiting { .. }));
    let (state, last_termination) = match (&container.phase, waiting_termination) {
        (ContainerPhase::Waiting { .. }, Some(termination)) => (terminated_state(termination), None),
        (ContainerPhase::Waiting { reason, message, .. }, None) => (
            waiting_state(waiting_reason(machine, container, reason), message),
            container.last_termination.as_ref(),
        ),
        // While a container restarts, the status shows how it ended before.
        (ContainerPhase::Starting, _) => match &container.last_termination {
            Some(termination) => (terminated_state(termination), None),
            None => (waiting_state(waiting_reason(machine, container, "ContainerCreating"), ""), None),
        },
        (ContainerPhase::Running { instance, .. }, _) => {
            let running = ContainerStateRunning { started_at: Some(Time(instance.started_at)) };
            (
                ApiContainerState { running: Some(running), ..ApiContainerState::default() },
                container.last_termination.as_ref(),
            )
        }
        (ContainerPhase::Terminated(termination), _) => (
            terminated_state(termination),
            container
                .last_termination
                .as_ref()
                .filter(|previous| previous.container_id != termination.container_id),
        ),
    };
    let (id, image_id) = match &container.phase {
        ContainerPhase::Running { instance, .. } => (Some(&instance.id), Some(&instance.image_id)),
        ContainerPhase::Terminated(termination) => {
            (Some(&termination.container_id), Some(&termination.image_id))
        }
        _ => (
            container.last_termination.as_ref().map(|termination| &termination.container_id),
            container.last_termination.as_ref().map(|termination| &termination.image_id),
        ),
    };
    let is_successful_init = container.settings.kind == ContainerKind::Init && container.has_succeeded();
    // The next agent reads here what was granted, also to a container that waits for a restart.
    let resources = match container.running_id() {
        Some(_) => Some(&container.applied_resources),
        None => Some(&container.settings.resources).filter(|resources| !resources.is_empty()),
    };
    let resources = resources.map(|resources| resources.to_requirements());
    ContainerStatus {
        name: container.settings.name.clone(),
        image: container.settings.image.clone(),
        image_id: image_id.cloned().unwrap_or_default(),
        container_id: id.filter(|id| !id.is_empty()).map(|id| format!("bramble://{id}")),
        ready: container.is_ready() || is_successful_init,
        started: Some(container.has_started()),
        restart_count: i32::try_from(container.attempt.unwrap_or(0)).unwrap_or(i32::MAX),
        state: Some(state),
        last_state: last_termination.map(terminated_state),
        resources,
        allocated_resources: container.settings.resources.to_request_list(),
        ..ContainerStatus::default()
    }
}

pub fn to_api_user(user: ProcessUser) -> ContainerUser {
    let supplemental_groups = Some(user.supplemental_groups.into_iter().map(i64::from).collect());
    ContainerUser {
        linux: Some(LinuxContainerUser { uid: user.uid.into(), gid: user.gid.into(), supplemental_groups }),
    }
}

/// Containers that wait for init containers show `PodInitializing`.
fn waiting_reason<'a>(machine: &PodStateMachine, container: &ContainerState, reason: &'a str) -> &'a str {
    let has_init_containers = machine
        .containers
        .iter()
        .any(|container| matches!(container.settings.kind, ContainerKind::Init | ContainerKind::Sidecar));
    if reason == "ContainerCreating"
        && has_init_containers
        && (container.settings.kind != ContainerKind::Main || !machine.is_initialized)
    {
        "PodInitializing"
    } else {
        reason
    }
}

fn waiting_state(reason: &str, message: &str) -> ApiContainerState {
    let message = (!message.is_empty()).then(|| message.to_owned());
    let waiting = ContainerStateWaiting { reason: Some(reason.to_owned()), message };
    ApiContainerState { waiting: Some(waiting), ..ApiContainerState::default() }
}

fn terminated_state(termination: &ContainerTermination) -> ApiContainerState {
    let terminated = ContainerStateTerminated {
        container_id: (!termination.container_id.is_empty())
            .then(|| format!("bramble://{}", termination.container_id)),
        exit_code: termination.exit_code,
        signal: termination.signal,
        reason: Some(termination.reason.clone()),
        message: (!termination.message.is_empty()).then(|| termination.message.clone()),
        started_at: termination.started_at.map(Time),
        finished_at: termination.finished_at.map(Time),
    };
    ApiContainerState { terminated: Some(terminated), ..ApiContainerState::default() }
}

/// A condition of the pod, without its transition time.
struct ConditionValue {
    condition_type: &'static str,
    is_true: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

fn generate_conditions(
    machine: &PodStateMachine,
    pod: &Pod,
    previous_status: &PodStatus,
    phase: &str,
    context: &PodStatusContext<'_>,
) -> Vec<PodCondition> {
    let mut own_conditions = lifecycle_conditions(machine, pod, phase);
    own_conditions.extend(resize_conditions(machine, context.pending_resize.as_ref()));
    let disruption = machine.failure.as_ref().and_then(|failure| failure.disruption_message.as_ref());
    own_conditions.extend(disruption.map(|message| ConditionValue {
        condition_type: "DisruptionTarget",
        is_true: true,
        reason: Some(TERMINATION_BY_KUBELET_REASON),
        message: Some(message.to_string()),
    }));
    let no_conditions = Vec::new();
    let old_conditions = previous_status.conditions.as_ref().unwrap_or(&no_conditions);
    // Conditions of other writers stay, for example those of readiness gates.
    let foreign_conditions =
        pod.status.as_ref().and_then(|status| status.conditions.as_ref()).unwrap_or(&no_conditions);
    let foreign_conditions = foreign_conditions.iter().filter(|condition| {
        !is_kubelet_condition(&condition.type_)
            && !own_conditions.iter().any(|value| value.condition_type == condition.type_)
    });
    let foreign_conditions = foreign_conditions.cloned();
    let kubelet_conditions = own_conditions.iter().map(|value| {
        let status = if value.is_true { "True" } else { "False" };
        let unchanged_condition =
            old_conditions.iter().find(|c| c.type_ == value.condition_type && c.status == status);
        let transition_time =
            unchanged_condition.and_then(|condition| condition.last_transition_time.clone());
        PodCondition {
            type_: value.condition_type.to_owned(),
            status: status.to_owned(),
            reason: value.reason.map(str::to_owned),
            message: value.message.clone(),
            last_transition_time: Some(transition_time.unwrap_or(Time(context.now))),
            observed_generation: pod.metadata.generation,
            ..PodCondition::default()
        }
    });
    kubelet_conditions.chain(foreign_conditions).collect()
}

fn lifecycle_conditions(machine: &PodStateMachine, pod: &Pod, phase: &str) -> Vec<ConditionValue> {
    let is_completed = phase == "Succeeded";
    let join_names = |containers: Vec<&ContainerState>| {
        containers.iter().map(|container| container.settings.name.as_str()).collect::<Vec<_>>().join(" ")
    };
    let serving_containers = machine
        .containers
        .iter()
        .filter(|container| matches!(container.settings.kind, ContainerKind::Main | ContainerKind::Sidecar));
    let unready_containers: Vec<&ContainerState> =
        serving_containers.filter(|container| !container.is_ready()).collect();
    let uninitialized_containers =
        machine.containers.iter().filter(|container| match container.settings.kind {
            ContainerKind::Init => !container.has_succeeded(),
            ContainerKind::Sidecar => !container.has_started(),
            _ => false,
        });
    let uninitialized_containers: Vec<&ContainerState> =
        uninitialized_containers.filter(|_| !machine.is_initialized).collect();
    let gates = pod.spec.as_ref().and_then(|spec| spec.readiness_gates.as_ref());
    let are_gates_open = gates.into_iter().flatten().all(|gate| {
        let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
        conditions.into_iter().flatten().any(|c| c.type_ == gate.condition_type && c.status == "True")
    });
    let is_initialized = uninitialized_containers.is_empty();
    // Services stop sending requests to a pod as soon as the shutdown of its node begins to stop it.
    let are_containers_ready =
        unready_containers.is_empty() && phase == "Running" && !machine.is_node_shutting_down;
    let unready_reason = if is_completed {
        "PodCompleted"
    } else if phase == "Failed" {
        "PodFailed"
    } else {
        "ContainersNotReady"
    };
    let unready_message = (!is_completed && !unready_containers.is_empty())
        .then(|| format!("containers with unready status: [{}]", join_names(unready_containers)));
    let gate_reason = if are_containers_ready { "ReadinessGatesNotReady" } else { unready_reason };
    vec![
        condition_without_reason("PodReadyToStartContainers", machine.has_sandbox()),
        ConditionValue {
            condition_type: "Initialized",
            is_true: is_initialized,
            reason: if is_completed {
                Some("PodCompleted")
            } else {
                (!is_initialized).then_some("ContainersNotInitialized")
            },
            message: (!is_initialized).then(|| {
                format!("containers with incomplete status: [{}]", join_names(uninitialized_containers))
            }),
        },
        ConditionValue {
            condition_type: "Ready",
            is_true: are_containers_ready && are_gates_open,
            reason: (!(are_containers_ready && are_gates_open)).then_some(gate_reason),
            message: unready_message.clone(),
        },
        ConditionValue {
            condition_type: "ContainersReady",
            is_true: are_containers_ready,
            reason: (!are_containers_ready).then_some(unready_reason),
            message: unready_message,
        },
        condition_without_reason("PodScheduled", true),
    ]
}

/// Whether only the kubelet writes conditions of this type.
pub fn is_kubelet_condition(condition_type: &str) -> bool {
    let permanent_types =
        ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
    permanent_types.contains(&condition_type) || RESIZE_CONDITIONS.contains(&condition_type)
}

/// The pod has these conditions only while they are true.
const RESIZE_CONDITIONS: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

fn resize_conditions(
    machine: &PodStateMachine,
    pending_resize: Option<&PendingResize>,
) -> Vec<ConditionValue> {
    let [pending_type, in_progress_type] = RESIZE_CONDITIONS;
    let pending_condition = pending_resize.map(|pending_resize| ConditionValue {
        condition_type: pending_type,
        is_true: true,
        reason: Some(pending_resize.reason),
        message: Some(pending_resize.message.clone()),
    });
    let resizing_container = machine.containers.iter().find(|container| container.is_resize_pending());
    let progress_condition = resizing_container.map(|container| match &container.resize_operation.state {
        OperationState::Failed { message, .. } => ConditionValue {
            condition_type: in_progress_type,
            is_true: true,
            reason: Some("Error"),
            message: Some(message.to_string()),
        },
        _ => condition_without_reason(in_progress_type, true),
    });
    pending_condition.into_iter().chain(progress_condition).collect()
}

fn condition_without_reason(condition_type: &'static str, is_true: bool) -> ConditionValue {
    ConditionValue { condition_type, is_true, reason: None, message: None }
}
