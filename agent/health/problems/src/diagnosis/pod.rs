//! Reads from the status and the events of a pod why the pod does not run.

mod image;
mod scheduling;

use api_client::pod::{assigned_node, pod_phase};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};
use problem_kinds::{OwnerInput, PhysicalTask, Remedy, RemedyCommand};
use resources::rules::failure_texts as texts;
use resources::rules::storage::MISSING_DIRECTORY_PREFIX;
use resources::values::quantity::ResourceQuantity;

use crate::text::{sanitize_message, sanitize_name};
pub use image::diagnose_pull_failure;

/// The correction for a failure without a known cause.
pub const GENERAL_CORRECTION: &str = "If the output shows a mistake in the manifest, correct the mistake";
const FOREGROUND_CORRECTION: &str = "If the program is a server that moves to the background, keep it in the foreground with `command` or `args`";

/// What is known about a pod that does not work. The rules add the workload, and the commands that tell more.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodFailureDiagnosis {
    pub(crate) explanation: String,
    /// The steps that do not change the workload. They come first.
    pub(crate) steps: Remedy,
    /// The change of the workload's manifest that helps, for `ObjectKey::correction_step`.
    pub(crate) correction: Option<&'static str>,
    pub(crate) detail: String,
    pub(crate) stage: FailureStage,
}

/// How far a pod gets.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum FailureStage {
    WaitsForClaim,
    WaitsForVolumeMove,
    WaitsForNameServer,
    /// No log of a container tells more.
    #[default]
    NotRunning,
    Running {
        container: String,
    },
    Exited {
        container: String,
        has_restarted: bool,
        may_be_stopped_by_probe: bool,
    },
}

impl PodFailureDiagnosis {
    pub(crate) fn new(explanation: impl Into<String>) -> Self {
        Self { explanation: explanation.into(), ..Self::default() }
    }

    pub(crate) fn with_correction(self, correction: &'static str) -> Self {
        Self { correction: Some(correction), ..self }
    }

    pub(crate) fn with_detail(self, message: &str) -> Self {
        Self { detail: sanitize_message(message), ..self }
    }

    pub(crate) fn with_stage(self, stage: FailureStage) -> Self {
        Self { stage, ..self }
    }

    fn with_steps(self, steps: Remedy) -> Self {
        Self { steps, ..self }
    }
}

/// Returns `None` if the pod works, has completed, or its status shows no error.
pub fn diagnose_pod(pod: &Pod) -> Option<PodFailureDiagnosis> {
    let status = pod.status.as_ref()?;
    if pod.metadata.deletion_timestamp.is_some() {
        return None;
    }
    match pod_phase(pod) {
        "Succeeded" => None,
        "Failed" => Some(diagnose_failed_pod(pod, status)),
        _ if assigned_node(pod).is_none() => scheduling::diagnose_unscheduled_pod(pod),
        _ => container_statuses(status).find_map(|container| diagnose_container(pod, container)),
    }
}

/// Returns the name of the first container that has ended or cannot start.
pub fn failing_container(pod: &Pod) -> Option<String> {
    let mut statuses = container_statuses(pod.status.as_ref()?);
    let container = statuses.find(|container| diagnose_container(pod, container).is_some())?;
    Some(container.name.clone())
}

/// The containers in the order in which they start.
pub fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let init_containers = status.init_container_statuses.iter().flatten();
    init_containers.chain(status.container_statuses.iter().flatten())
}

/// Whether a container ended because its node was shut down or lost power.
pub fn is_ended_by_reboot(end: &ContainerStateTerminated) -> bool {
    matches!(end.reason.as_deref(), Some("ContainerStatusUnknown" | "NodeShutdown"))
}

fn diagnose_failed_pod(pod: &Pod, status: &PodStatus) -> PodFailureDiagnosis {
    let message = status.message.as_deref().unwrap_or_default();
    let failure = match status.reason.as_deref().unwrap_or_default() {
        "Evicted" => diagnose_eviction(message),
        "DeadlineExceeded" => PodFailureDiagnosis::new("The pod ran longer than it may.")
            .with_correction("If the program needs more time, raise `activeDeadlineSeconds`"),
        "NodeLost" | "Terminated" | "Preempting" | "NodeShutdown" => {
            PodFailureDiagnosis::new("The node stopped the pod.")
        }
        reason if reason.starts_with("OutOf") => {
            PodFailureDiagnosis::new("The node had no room for the pod when it arrived.").with_correction(
                "Stop other pods of the node. If the program needs less, lower `resources.requests`",
            )
        }
        _ => match container_statuses(status).find_map(|container| diagnose_container(pod, container)) {
            Some(failure) => return failure,
            None => PodFailureDiagnosis::new("The pod has failed.").with_correction(GENERAL_CORRECTION),
        },
    };
    failure.with_detail(message)
}

pub fn diagnose_eviction(message: &str) -> PodFailureDiagnosis {
    let contains_any = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    let lacks = |resource: &str| message.contains(&format!("{} {resource}", texts::EVICTED_FOR_RESOURCE));
    let failure = if lacks("ephemeral-storage") || lacks("inodes") || message.contains("DiskPressure") {
        PodFailureDiagnosis::new("The node evicted the pod, because the node's disk was full.")
            .with_steps(Remedy::new().inspect("See the size of each volume", "kube-config volume ls"))
    } else if lacks("memory") || message.contains("MemoryPressure") {
        PodFailureDiagnosis::new("The node ran out of memory, and evicted the pod.")
            .with_correction("Set `resources.requests.memory` to what the program needs")
    } else if contains_any(&[
        texts::EMPTY_DIR_EXCEEDED,
        texts::POD_STORAGE_EXCEEDED,
        texts::CONTAINER_STORAGE_EXCEEDED,
    ]) {
        PodFailureDiagnosis::new(
            "The node evicted the pod, because the pod exceeded its own limit of disk space.",
        )
        .with_correction(
            "Let the program write less, or raise `sizeLimit` or `resources.limits.ephemeral-storage`",
        )
    } else {
        PodFailureDiagnosis::new("The node evicted the pod.")
    };
    failure.with_detail(message)
}

fn diagnose_container(pod: &Pod, container: &ContainerStatus) -> Option<PodFailureDiagnosis> {
    let state = container.state.as_ref()?;
    if let Some(end) = &state.terminated {
        return (end.exit_code != 0 && !is_ended_by_reboot(end)).then(|| diagnose_exit(pod, container, end));
    }
    let waiting = state.waiting.as_ref()?;
    let (name, message) = (&container.name, waiting.message.as_deref().unwrap_or_default());
    let failure = match waiting.reason.as_deref().unwrap_or_default() {
        "" | "ContainerCreating" | "PodInitializing" => return None,
        "ErrImagePull" | "ImagePullBackOff" => diagnose_pull_failure(message),
        "InvalidImageName" => PodFailureDiagnosis::new("The name of the image is not valid.")
            .with_correction("Correct `image:`"),
        "ErrImageNeverPull" => {
            PodFailureDiagnosis::new("The image is not on the node, and the pod forbids to download it.")
                .with_steps(
                    Remedy::new()
                        .run(
                            "If you have the image as an archive, load it",
                            RemedyCommand::new("kube-config load").input(OwnerInput::ImageArchive),
                        )
                        .on_node(assigned_node(pod).unwrap_or_default()),
                )
                .with_correction("If a registry has the image, remove `imagePullPolicy: Never`")
        }
        "CrashLoopBackOff" => match container.last_state.as_ref().and_then(|state| state.terminated.as_ref())
        {
            Some(end) => return (!is_ended_by_reboot(end)).then(|| diagnose_exit(pod, container, end)),
            None => PodFailureDiagnosis::new(format!("The container {name} ends again and again."))
                .with_correction(GENERAL_CORRECTION),
        },
        _ if message.contains(texts::NON_ROOT_REQUIRED) || message.contains(texts::NON_ROOT_VIOLATED) => {
            PodFailureDiagnosis::new(format!(
                "The container {name} has runAsNonRoot, but its user is root or has no number."
            ))
            .with_correction("Set `securityContext.runAsUser` to a number other than 0")
        }
        _ => diagnose_missing_reference(pod.metadata.namespace.as_deref().unwrap_or_default(), message)
            .unwrap_or_else(|| {
                PodFailureDiagnosis::new(format!("The node cannot create the container {name}."))
                    .with_correction(GENERAL_CORRECTION)
            }),
    };
    Some(failure.with_detail(message))
}

/// Recognizes upstream's messages about a ConfigMap, a Secret or a key that does not exist.
fn diagnose_missing_reference(namespace: &str, message: &str) -> Option<PodFailureDiagnosis> {
    // Only the name of an object may get from the message into the public text.
    let is_name =
        |name: &&str| name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c));
    let failure = ["ConfigMap", "Secret"].into_iter().find_map(|kind| {
        let (name, fault, action) = if message.contains(texts::KEY_MISSING) {
            let (_, name) = message.rsplit_once(&format!(" in {kind} {namespace}/"))?;
            (name, "lacks a key that the pod uses", "Add the key to")
        } else {
            let (_, rest) = message.split_once(&format!("{} \"", kind.to_lowercase()))?;
            (rest.split_once("\" not found")?.0, "does not exist", "Create")
        };
        let name = sanitize_name(Some(name).filter(is_name)?);
        let step = format!("{action} the {kind} {name} in the namespace {namespace}. If the application already has data, use the previous values");
        let steps = Remedy::new().correct_object(step, kind, namespace, &name);
        Some(PodFailureDiagnosis::new(format!("The {kind} {name} {fault}.")).with_steps(steps))
    });
    Some(failure?.with_correction("If the name is wrong, correct the name"))
}

/// An exit code is a fact and no cause: a server that a probe stops can end with 0, and a script with 127.
pub fn diagnose_exit(
    pod: &Pod,
    container: &ContainerStatus,
    end: &ContainerStateTerminated,
) -> PodFailureDiagnosis {
    let (name, reason) = (&container.name, end.reason.as_deref().unwrap_or_default());
    let message = end.message.as_deref().unwrap_or_default();
    let failure = match (reason, memory_limit(pod, name)) {
        ("StartError" | "ContainerCannotRun", Some(limit)) if is_below_minimum(limit) => {
            return PodFailureDiagnosis::new(format!(
                "The container {name} cannot start with its memory limit of {limit}."
            ))
            .with_correction("Give `resources.limits.memory` the unit `Mi` or `Gi`");
        }
        // Only with these reasons is the message from the kubelet. Other messages can be the end of the log.
        ("StartError", _) if message.contains(texts::WRONG_PROGRAM_FORMAT) => {
            return PodFailureDiagnosis::new(format!(
                "The program of the container {name} was built for another CPU, or is a script without `#!`."
            ))
            .with_correction("Use an image for the architecture of the node, or check `command`")
            .with_detail(message);
        }
        ("StartError" | "ContainerCannotRun", _) => {
            return PodFailureDiagnosis::new(format!(
                "The program of the container {name} cannot be started."
            ))
            .with_correction("Check `command`, `image` and `volumeMounts`")
            .with_detail(message);
        }
        ("OOMKilled", Some(limit)) => PodFailureDiagnosis::new(format!(
            "The container {name} needed more memory than its limit of {limit} or the node allows."
        ))
        .with_correction("Let the program use less memory, or raise `resources.limits.memory`"),
        ("OOMKilled", None) => PodFailureDiagnosis::new(format!("The container {name} ran out of memory."))
            .with_correction("Let the program use less memory, or set `resources` to what the program needs"),
        _ if end.exit_code == 0 && has_ended_at_once(end) => {
            PodFailureDiagnosis::new("The program ended with exit code 0.")
                .with_correction(FOREGROUND_CORRECTION)
        }
        _ => PodFailureDiagnosis::new(format!("The program ended with exit code {}.", end.exit_code))
            .with_correction(GENERAL_CORRECTION),
    };
    failure.with_stage(FailureStage::Exited {
        container: sanitize_name(name),
        has_restarted: container.state.as_ref().is_some_and(|state| state.running.is_some()),
        may_be_stopped_by_probe: reason != "OOMKilled",
    })
}

fn has_ended_at_once(end: &ContainerStateTerminated) -> bool {
    let times = end.started_at.as_ref().zip(end.finished_at.as_ref());
    times.is_some_and(|(start, finish)| finish.0.duration_since(start.0).as_secs() <= 3)
}

/// No container starts with less than 64 KiB. Such a limit lacks its unit, or has `m`, which means thousandths of a byte.
fn is_below_minimum(memory_limit: &str) -> bool {
    ResourceQuantity::parse(memory_limit).is_ok_and(|bytes| (1..64 << 10).contains(&bytes.value()))
}

fn memory_limit<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let resources = containers.find(|container| container.name == name)?.resources.as_ref()?;
    Some(&resources.limits.as_ref()?.get("memory")?.0)
}

/// Explains a warning about a pod whose containers have not started. Its status does not contain the reason.
pub fn diagnose_start_event(namespace: &str, reason: &str, message: &str) -> Option<PodFailureDiagnosis> {
    let failure = match reason {
        "FailedMount" if message.contains(MISSING_DIRECTORY_PREFIX) => PodFailureDiagnosis::new(
            "The node lacks the data of a local volume of the pod.",
        )
        .with_steps(Remedy::new().inspect("See which command brings the data back", "kube-config volume ls")),
        "FailedMount" if message.contains(texts::AWAITED_DATA_PREFIX) => PodFailureDiagnosis::new(
            "A directory of the pod had data before the cluster was restored, and is empty on its node.",
        )
        .with_steps(Remedy::new().advise(
            "Put the files back. The pod's events name the directory, and tell how to start without its data",
        )),
        "FailedMount" if message.contains(texts::HOST_PATH_MISMATCH) => {
            PodFailureDiagnosis::new("A hostPath of the pod is missing on its node, or has another type.")
                .with_steps(Remedy::new().physical(
                    "If the path belongs to a disk, a share or a device, connect and mount it. Do not create an empty directory in place of your data",
                    PhysicalTask::ReconnectDisk,
                ))
                .with_correction("Check `hostPath` and `nodeSelector`")
        }
        "FailedMount" if message.contains(texts::NFS) => {
            PodFailureDiagnosis::new("An NFS volume of the pod cannot be mounted.")
                .with_steps(Remedy::new().physical(
                    "Check that the NFS server runs, and exports the path to the nodes",
                    PhysicalTask::CheckServer,
                ))
                .with_correction(GENERAL_CORRECTION)
        }
        "FailedMount" | "FailedAttachVolume" => diagnose_missing_reference(namespace, message)
            .unwrap_or_else(|| {
                PodFailureDiagnosis::new("A volume of the pod cannot be mounted.").with_correction(GENERAL_CORRECTION)
            }),
        "FailedCreatePodSandBox" => PodFailureDiagnosis::new("The node cannot create the sandbox of the pod.")
            .with_correction(GENERAL_CORRECTION),
        _ => return None,
    };
    Some(failure.with_detail(message))
}

#[cfg(test)]
mod tests;
