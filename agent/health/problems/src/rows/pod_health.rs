//! What the rules need to know about a pod: its errors, and since when it does not work.

use api_client::pod::pod_condition;
use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::diagnosis::pod::{
    PodFailureDiagnosis, container_statuses, diagnose_exit, diagnose_pod, is_ended_by_reboot,
};
use crate::text::{ObjectTime, sanitize_name};

/// A program that ends without an error after this time was probably restarted by its user.
const MIN_INTENDED_RUN_TIME: SignedDuration = SignedDuration::from_hours(1);
/// A program that ends sooner has probably only printed its usage, or moved to the background.
const MIN_WORK_TIME: SignedDuration = SignedDuration::from_secs(15);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodHealth {
    /// The error in the pod's status.
    pub failure: Option<Box<PodFailureDiagnosis>>,
    /// When the pod was created, or last became ready or unready.
    pub(crate) transition_time: ObjectTime,
    /// The end of the grace period of a deleted pod.
    pub(crate) deletion_time: ObjectTime,
    pub(crate) has_finalizers: bool,
    /// When the last of the ended containers has ended, without the init containers.
    pub(crate) container_end_time: ObjectTime,
    pub(crate) unready_container: Option<Box<UnreadyContainer>>,
    pub(crate) last_crash: Option<Box<RepeatedCrash>>,
}

/// The first container that runs, and is not ready.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct UnreadyContainer {
    pub(crate) name: String,
    pub(crate) is_init: bool,
    pub(crate) awaits_startup_probe: bool,
    /// The longest `initialDelaySeconds` of its probes, which tells how long its author expects a start to take.
    pub(crate) initial_delay: SignedDuration,
    pub(crate) start_time: ObjectTime,
}

/// The newest end of a container that has ended at least twice.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RepeatedCrash {
    pub(crate) container: String,
    /// Includes the ends that reboots have caused.
    pub(crate) end_count: i32,
    pub(crate) start_time: ObjectTime,
    pub(crate) end_time: ObjectTime,
    /// When the current run began, or `end_time` if the container does not run.
    pub(crate) restart_time: ObjectTime,
    pub(crate) run_time: SignedDuration,
    pub(crate) is_out_of_memory: bool,
    /// True if the program has worked for some time and reported success, and no probe can have stopped it.
    pub(crate) has_completed: bool,
    pub(crate) failure: PodFailureDiagnosis,
}

impl PodHealth {
    pub(super) fn new(pod: &Pod) -> Self {
        let ready_time = pod_condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
        let containers = || pod.status.iter().flat_map(container_statuses);
        let crashes = containers().filter_map(|container| RepeatedCrash::new(pod, container));
        let main_containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let ends = main_containers.filter_map(|container| container.state.as_ref()?.terminated.as_ref());
        Self {
            container_end_time: ends.filter_map(|end| end.finished_at.as_ref()).max().into(),
            failure: diagnose_pod(pod).map(Box::new),
            transition_time: ready_time.or(pod.metadata.creation_timestamp.as_ref()).into(),
            deletion_time: pod.metadata.deletion_timestamp.as_ref().into(),
            has_finalizers: pod.metadata.finalizers.as_ref().is_some_and(|names| !names.is_empty()),
            unready_container: containers()
                .find_map(|container| UnreadyContainer::new(pod, container))
                .map(Box::new),
            last_crash: crashes.max_by_key(|crash| crash.end_time).map(Box::new),
        }
    }
}

impl UnreadyContainer {
    fn new(pod: &Pod, container: &ContainerStatus) -> Option<Self> {
        let is_init = is_init_container(pod, container);
        let running = container.state.as_ref()?.running.as_ref().filter(|_| is_init || !container.ready)?;
        let specs =
            pod.spec.iter().flat_map(|spec| &spec.containers).filter(|spec| spec.name == container.name);
        let probes = specs
            .flat_map(|spec| [&spec.readiness_probe, &spec.liveness_probe, &spec.startup_probe])
            .flatten();
        let delay_seconds = probes.filter_map(|probe| probe.initial_delay_seconds).max().unwrap_or_default();
        Some(Self {
            initial_delay: SignedDuration::from_secs(delay_seconds.into()),
            name: sanitize_name(&container.name),
            is_init,
            awaits_startup_probe: !is_init && container.started == Some(false),
            start_time: running.started_at.as_ref().into(),
        })
    }
}

impl RepeatedCrash {
    fn new(pod: &Pod, container: &ContainerStatus) -> Option<Self> {
        let state = container.state.as_ref()?;
        let end = state.terminated.as_ref().or_else(|| container.last_state.as_ref()?.terminated.as_ref())?;
        let end_count = container.restart_count.saturating_add(i32::from(state.running.is_none()));
        let end_time = end.finished_at.as_ref()?.0;
        // A program that could not be started has no start time, or the year 1970.
        let start_time = end
            .started_at
            .as_ref()
            .map(|time| time.0)
            .filter(|time| time.as_second() > 0)
            .unwrap_or(end_time);
        let run_time = end_time.duration_since(start_time);
        let is_intended =
            end.exit_code == 0 && (is_init_container(pod, container) || run_time >= MIN_INTENDED_RUN_TIME);
        // The earlier end before a long run is often a reboot.
        let min_end_count = if run_time >= MIN_INTENDED_RUN_TIME { 3 } else { 2 };
        let has_probe = pod.spec.iter().flat_map(|spec| &spec.containers).any(|spec| {
            spec.name == container.name && (spec.liveness_probe.is_some() || spec.startup_probe.is_some())
        });
        (end_count >= min_end_count && !is_intended && !is_ended_by_reboot(end)).then(|| Self {
            container: sanitize_name(&container.name),
            end_count,
            start_time: ObjectTime(Some(start_time)),
            end_time: ObjectTime(Some(end_time)),
            restart_time: state
                .running
                .as_ref()
                .and_then(|run| run.started_at.as_ref())
                .max(end.finished_at.as_ref())
                .into(),
            run_time,
            is_out_of_memory: end.reason.as_deref() == Some("OOMKilled"),
            has_completed: end.exit_code == 0 && run_time >= MIN_WORK_TIME && !has_probe,
            failure: diagnose_exit(pod, container, end),
        })
    }
}

/// False for a sidecar, which keeps running.
fn is_init_container(pod: &Pod, container: &ContainerStatus) -> bool {
    let mut inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    inits.any(|init| init.name == container.name && init.restart_policy.as_deref() != Some("Always"))
}
