//! Explains why a pod does not run.

use api_client::pod::{assigned_node, pod_condition, pod_phase};
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodStatus};
use resources::rules::storage::MISSING_DIRECTORY_PREFIX;

use super::Diagnosis;

/// Explains a message that contains one of these texts.
struct MessageRule {
    texts: &'static [&'static str],
    explanation: &'static str,
    next_step: &'static str,
}

impl MessageRule {
    /// Returns the diagnosis of the first rule whose text the message contains.
    fn find(rules: &[MessageRule], message: &str) -> Option<Diagnosis> {
        let lowercase_message = message.to_lowercase();
        let matches_message =
            |rule: &&MessageRule| rule.texts.iter().any(|text| lowercase_message.contains(text));
        let rule = rules.iter().find(matches_message)?;
        Some(Diagnosis::new(rule.explanation, rule.next_step).with_detail(message))
    }
}

/// Messages of the scheduler. Those about volumes come first, because no node can help there.
const SCHEDULING_RULES: &[MessageRule] = &[
    MessageRule {
        texts: &["persistentvolumeclaim \""],
        explanation: "The pod uses a PersistentVolumeClaim that does not exist or is being deleted.",
        next_step: "Create the claim, or correct its name in the pod: `kubectl get pvc -A`.",
    },
    MessageRule {
        texts: &["unbound immediate persistentvolumeclaims", "available persistent volumes to bind"],
        explanation: "The pod's PersistentVolumeClaim has no volume.",
        next_step: "`kubectl describe pvc` shows why. Without `storageClassName`, Bramble creates the volume.",
    },
    MessageRule {
        texts: &["persistentvolume's node affinity"],
        explanation: "The pod's volume is on a node that cannot run the pod now.",
        next_step: "Start that node, or make room on it: `kubectl get pv -o wide` and `kubectl get nodes`. If the pod has to run on another node, use `kube-config volume move`.",
    },
    MessageRule {
        texts: &["insufficient memory"],
        explanation: "No node has as much free memory as the pod requests.",
        next_step: "Lower `resources.requests.memory` of this or another pod, or add a node.",
    },
    MessageRule {
        texts: &["insufficient cpu"],
        explanation: "No node has as much free CPU as the pod requests.",
        next_step: "Lower `resources.requests.cpu` of this or another pod, or add a node.",
    },
    MessageRule {
        texts: &["insufficient ", "too many pods", "enough free storage"],
        explanation: "No node has enough of a resource that the pod requests.",
        next_step: "Lower `resources.requests` of this or another pod, or add a node.",
    },
    MessageRule {
        texts: &["free ports"],
        explanation: "Another pod already uses the host port on each node.",
        next_step: "Remove `hostPort` and use a Service, or run fewer copies than there are nodes.",
    },
    MessageRule {
        texts: &["node affinity/selector"],
        explanation: "No node has the labels that the pod requires.",
        next_step: "Compare `nodeSelector` and `affinity` with `kubectl get nodes --show-labels`.",
    },
    MessageRule {
        texts: &["pod affinity", "pod anti-affinity", "topology spread"],
        explanation: "The rules about the pod's neighbours allow no node.",
        next_step: "Relax `podAntiAffinity` or `topologySpreadConstraints`, or add a node.",
    },
    MessageRule {
        texts: &["unschedulable"],
        explanation: "The nodes that could run the pod accept no new pods.",
        next_step: "Allow them again: `kubectl uncordon NODE`.",
    },
    MessageRule {
        texts: &["taint"],
        explanation: "The nodes that could run the pod have taints that keep it away.",
        next_step: "Remove the taint, or add a toleration to the pod: `kubectl describe nodes | grep Taints`.",
    },
    MessageRule {
        texts: &["no nodes available"],
        explanation: "No node is ready.",
        next_step: "`kubectl get nodes` lists the nodes with their state.",
    },
];

/// Messages of image pulls.
const IMAGE_RULES: &[MessageRule] = &[
    MessageRule {
        texts: &["401", "403", "unauthorized", "denied", "authentication required"],
        explanation: "The registry does not give the image to this cluster.",
        next_step: "Correct the name, or add a password: `kubectl create secret docker-registry` and `imagePullSecrets`.",
    },
    MessageRule {
        texts: &["not found", "manifest unknown", "404"],
        explanation: "The image or its tag does not exist.",
        next_step: "Correct `image:` in the pod. The tag comes after the colon.",
    },
    MessageRule {
        texts: &["no requests for", "429", "too many requests", "rate limit"],
        explanation: "The registry allows no more downloads for some time.",
        next_step: "Wait, or sign in to the registry: set `registries.HOST.secretName` with `kubectl edit clustersettings`.",
    },
    MessageRule {
        texts: &["no space left", "enospc"],
        explanation: "The node's disk is full.",
        next_step: "Delete volumes and files on the node that are not needed.",
    },
    MessageRule {
        texts: &["certificate"],
        explanation: "The node does not trust the registry's certificate.",
        next_step: "Set `registries.HOST.ca` with `kubectl edit clustersettings`, and check the node's clock.",
    },
    MessageRule {
        texts: &["dns", "lookup", "timed out", "refused", "unreachable", "error sending request", "connect"],
        explanation: "The node cannot reach the registry.",
        next_step: "Check the node's internet connection and name server. Without internet: `kube-config load`.",
    },
];

/// Returns `None` if the pod works, has completed, or starts normally.
pub fn diagnose_pod(pod: &Pod) -> Option<Diagnosis> {
    let status = pod.status.as_ref()?;
    if pod.metadata.deletion_timestamp.is_some() {
        return None;
    }
    match pod_phase(pod) {
        "Succeeded" => None,
        "Failed" => Some(diagnose_failed_pod(status)),
        _ if assigned_node(pod).is_none() => diagnose_unscheduled_pod(pod),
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
fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    let init_containers = status.init_container_statuses.iter().flatten();
    init_containers.chain(status.container_statuses.iter().flatten())
}

fn diagnose_unscheduled_pod(pod: &Pod) -> Option<Diagnosis> {
    let condition = pod_condition(pod, "PodScheduled").filter(|condition| condition.status == "False")?;
    let message = condition.message.as_deref().unwrap_or_default();
    if condition.reason.as_deref() == Some("SchedulingGated") {
        let next_step = "Another program has to remove `schedulingGates` from the pod.";
        return Some(Diagnosis::new("The pod waits for another program.", next_step).with_detail(message));
    }
    MessageRule::find(SCHEDULING_RULES, message).or_else(|| {
        let next_step = "`kubectl describe pod` lists what the pod requires.";
        Some(Diagnosis::new("No node can run the pod.", next_step).with_detail(message))
    })
}

fn diagnose_failed_pod(status: &PodStatus) -> Diagnosis {
    let message = status.message.as_deref().unwrap_or_default();
    let (explanation, next_step) = match status.reason.as_deref().unwrap_or_default() {
        "Evicted" if ["ephemeral", "DiskPressure", "EmptyDir"].iter().any(|text| message.contains(text)) => (
            "The node stopped the pod, because the node's disk was full or the pod exceeded its limit of disk space.",
            "`kubectl describe pod` tells which. `kube-config volume ls` shows the size of each volume.",
        ),
        "Evicted" => (
            "The node ran out of memory or processes, and stopped the pod.",
            "Set `resources.requests` to what the pod needs, so that it gets a node with enough room.",
        ),
        "DeadlineExceeded" => (
            "The pod ran longer than it may.",
            "Raise `activeDeadlineSeconds`, or find out in its log why it takes so long.",
        ),
        "NodeAffinity" | "NodeLost" | "Terminated" | "Preempting" | "NodeShutdown" => (
            "The node stopped the pod.",
            "If a Deployment or another controller owns it, a new pod has replaced it. Otherwise create it again.",
        ),
        reason if reason.starts_with("OutOf") || reason == "UnexpectedAdmissionError" => (
            "The node had no room for the pod when it arrived.",
            "If a Deployment or another controller owns it, a new pod has replaced it. Otherwise create it again.",
        ),
        _ => {
            let mut ends = container_statuses(status).filter_map(|c| c.state.as_ref()?.terminated.as_ref());
            let failure = ends.find(|end| end.exit_code != 0);
            return failure.map_or_else(
                || {
                    let next_step = "`kubectl describe pod` shows more.";
                    Diagnosis::new("The pod has failed.", next_step).with_detail(message)
                },
                |end| diagnose_exit(end, None),
            );
        }
    };
    Diagnosis::new(explanation, next_step).with_detail(message)
}

fn diagnose_container(pod: &Pod, container: &ContainerStatus) -> Option<Diagnosis> {
    let state = container.state.as_ref()?;
    let last_end = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let memory_limit = memory_limit(pod, &container.name);
    if let Some(end) = &state.terminated {
        return (end.exit_code != 0).then(|| diagnose_exit(end, memory_limit));
    }
    let waiting = state.waiting.as_ref()?;
    let message = waiting.message.as_deref().unwrap_or_default();
    let explain = |explanation: &str, next_step: &str| {
        Some(Diagnosis::new(explanation, next_step).with_detail(message))
    };
    match waiting.reason.as_deref().unwrap_or_default() {
        "ErrImagePull" | "ImagePullBackOff" => Some(diagnose_pull_failure(&container.image, message)),
        "InvalidImageName" => {
            explain("The name of the image is not valid.", "Correct `image:` in the pod, as in `nginx:1.29`.")
        }
        "ErrImageNeverPull" => explain(
            "The image is not on the node, and the pod forbids to download it.",
            "Load it with `kube-config load`, or remove `imagePullPolicy: Never`.",
        ),
        "CreateContainerConfigError" => explain(
            "The pod uses a ConfigMap, a Secret or a key in it that does not exist.",
            "Create it, or correct its name in the pod. It has to be in the pod's namespace.",
        ),
        "CreateContainerError" | "RunContainerError" | "StartError" => {
            explain("The node cannot start the container.", "`journalctl -u bramble` on the node shows more.")
        }
        "CrashLoopBackOff" => Some(last_end.map_or_else(
            || Diagnosis::new("The container ends again and again.", "Read its log."),
            |end| diagnose_exit(end, memory_limit),
        )),
        _ => None,
    }
}

fn diagnose_pull_failure(image: &str, message: &str) -> Diagnosis {
    if resources::is_image_platform_missing(message) {
        let next_step =
            "Use an image for this architecture, or let the pod run on another node with `nodeSelector`.";
        return Diagnosis::new("The image does not exist for the CPU of this node.", next_step)
            .with_detail(message);
    }
    // The name of the image can contain any of the texts.
    let cause = message.rsplit_once(image).map_or(message, |(_, cause)| cause);
    MessageRule::find(IMAGE_RULES, cause)
        .unwrap_or_else(|| {
            Diagnosis::new("The image cannot be downloaded.", "Check the name of the image and the registry.")
        })
        .with_detail(message)
}

fn diagnose_exit(end: &ContainerStateTerminated, memory_limit: Option<String>) -> Diagnosis {
    const READ_LOG: &str = "The log of the container shows why.";
    // Other messages come from the program, and can be the end of its log, which only some users may read.
    let is_from_agent =
        matches!(end.reason.as_deref(), Some("StartError" | "ContainerCannotRun" | "ContainerStatusUnknown"));
    let message = end.message.as_deref().filter(|_| is_from_agent).unwrap_or_default();
    let diagnosis = match (end.reason.as_deref().unwrap_or_default(), end.exit_code) {
        ("OOMKilled", _) => {
            let limit = memory_limit.map(|limit| format!(" of {limit}")).unwrap_or_default();
            Diagnosis::new(
                format!("The container needed more memory than its limit{limit} or the node allows."),
                "Raise `resources.limits.memory`, or let the program use less.",
            )
        }
        ("StartError" | "ContainerCannotRun", _) | (_, 126 | 127) => Diagnosis::new(
            "The program of the container cannot be started.",
            "Check `command` and `args`, and whether the image is made for the CPU of this node.",
        ),
        ("ContainerStatusUnknown", _) => Diagnosis::new(
            "The container ended while the node was off.",
            "It starts again, unless the pod's `restartPolicy` forbids it.",
        ),
        (_, 0) => Diagnosis::new(
            "The program ends without an error, and is then started again.",
            "Use a Job for a program that ends, or a command that keeps running.",
        ),
        (_, 137) => Diagnosis::new(
            "The container was killed.",
            "Check its liveness probe and its memory: `kubectl describe pod`.",
        ),
        (_, 139) => Diagnosis::new("The program crashed with an invalid memory access.", READ_LOG),
        (_, code) => Diagnosis::new(format!("The program ended with exit code {code}."), READ_LOG),
    };
    diagnosis.with_detail(message)
}

fn memory_limit(pod: &Pod, container: &str) -> Option<String> {
    let spec = pod.spec.as_ref()?.containers.iter().find(|spec| spec.name == container)?;
    Some(spec.resources.as_ref()?.limits.as_ref()?.get("memory")?.0.clone())
}

/// Explains a warning about a pod that has not started or is not ready. Its status does not contain the reason.
pub fn diagnose_event(reason: &str, message: &str) -> Option<Diagnosis> {
    let (explanation, next_step) = match reason {
        "FailedMount" if message.contains(MISSING_DIRECTORY_PREFIX) => (
            "The node lacks the data of a local volume of the pod.",
            "`kube-config volume ls` names the command that brings the data back.",
        ),
        "FailedMount" if message.contains("bramble.io/awaited-data-") => (
            "A directory of the pod had data before the cluster was restored, and is empty on its node.",
            "Put the files back. `kubectl describe pod` shows the directory, and how to start without its data.",
        ),
        "FailedMount" | "FailedAttachVolume" => (
            "A volume of the pod cannot be mounted.",
            "Check that the ConfigMap, Secret, claim or NFS server exists: `kubectl describe pod`.",
        ),
        "FailedCreatePodSandBox" => (
            "The node cannot connect the pod to the network.",
            "`journalctl -u bramble` on the node shows more.",
        ),
        "Unhealthy" => (
            "The program runs, but does not pass its probe.",
            "Check the port and path of the probe, and give slow programs more time with a `startupProbe`.",
        ),
        _ => return None,
    };
    Some(Diagnosis::new(explanation, next_step).with_detail(message))
}

#[cfg(test)]
mod tests;
