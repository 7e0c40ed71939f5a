//! Explains why the scheduler finds no node for a pod.

use api_client::pod::pod_condition;
use k8s_openapi::api::core::v1::Pod;
use problem_kinds::{OwnerInput, PhysicalTask, Remedy, RemedyCommand};
use resources::rules::storage::pod_claim_names;

use super::{FailureStage, GENERAL_CORRECTION, PodFailure};
use crate::text::sanitize_name;

/// A reason for which the scheduler rejects a node.
struct NodeRejection {
    /// Parts of the scheduler's message, which has upstream's wording.
    texts: &'static [&'static str],
    /// Continues "Each node".
    predicate: &'static str,
    correction: &'static str,
}

const DEVICE_SHORTAGE: &str = "Insufficient bramble.io/";
const WRONG_ARCHITECTURE: &str = "had architecture";
const WRONG_LABELS: &str = "node affinity/selector";
const VOLUME_CONFLICT: &str = "PersistentVolume's node affinity";

/// The first reason that applies provides the correction. A selector or a volume excludes most nodes on purpose, so these
/// reasons come last.
const NODE_REJECTIONS: &[NodeRejection] = &[
    NodeRejection {
        texts: &["Insufficient memory"],
        predicate: "does not have as much free memory as the pod requests",
        correction: "Bring back a missing node, or stop other pods. If the program needs less, lower `resources.requests.memory`",
    },
    NodeRejection {
        texts: &["Insufficient cpu"],
        predicate: "does not have as much free CPU as the pod requests",
        correction: "Lower `resources.requests.cpu`",
    },
    NodeRejection {
        texts: &[DEVICE_SHORTAGE],
        predicate: "lacks a free device of the kind that the pod requests",
        correction: "Check the name of the device. If the previous pod holds the device, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`",
    },
    NodeRejection {
        texts: &["Insufficient "],
        predicate: "lacks a resource that the pod requests",
        correction: "Check `resources`",
    },
    NodeRejection {
        texts: &["Too many pods"],
        predicate: "has its maximum number of pods",
        correction: "Check the number of replicas",
    },
    NodeRejection {
        texts: &["enough free storage"],
        predicate: "lacks the disk space that the pod's claim requests",
        correction: "Free disk space, or use a smaller claim",
    },
    NodeRejection {
        texts: &["free ports"],
        predicate: "has another pod on the same host port",
        correction: "If the previous pod holds the port, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`. Otherwise change `hostPort` or `replicas`",
    },
    NodeRejection {
        texts: &["ReadWriteOncePod"],
        predicate: "is excluded because another pod uses the ReadWriteOncePod claim",
        correction: "Use one replica, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`",
    },
    NodeRejection {
        texts: &[WRONG_ARCHITECTURE],
        predicate: "has a CPU for which the image does not exist",
        correction: "Use an image for the architecture of the nodes",
    },
    NodeRejection {
        texts: &["pod affinity", "anti-affinity", "topology spread"],
        predicate: "is excluded by the rules about the pod's neighbours",
        correction: "Relax `affinity` or `topologySpreadConstraints`",
    },
    NodeRejection {
        texts: &["taint {node.kubernetes.io/", "were unschedulable"],
        predicate: "accepts no new pods",
        correction: GENERAL_CORRECTION,
    },
    NodeRejection {
        texts: &["taint"],
        predicate: "has a taint that the pod does not tolerate",
        correction: "If the pod belongs on that node, remove the taint, or add a toleration",
    },
    NodeRejection {
        texts: &[WRONG_LABELS],
        predicate: "lacks the labels that the pod requires",
        correction: "The files of a `hostPath` do not move with the pod. Label the node that the pod needs, or correct `nodeSelector` and `affinity`",
    },
    NodeRejection {
        texts: &[VOLUME_CONFLICT],
        predicate: "lacks a local volume of the pod",
        correction: "Bring the pod's volumes to one node, or correct `volumes`",
    },
];

pub(super) fn diagnose_unscheduled_pod(pod: &Pod) -> Option<PodFailure> {
    let condition = pod_condition(pod, "PodScheduled").filter(|condition| condition.status == "False")?;
    let message = condition.message.as_deref().unwrap_or_default();
    let contains_any = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    let failure = if condition.reason.as_deref() == Some("SchedulingGated") {
        PodFailure::new("The pod waits for another program to remove its scheduling gates.")
            .with_correction("Start that program, or remove `schedulingGates`")
    } else if contains_any(&["persistentvolumeclaim \""]) {
        PodFailure::new("The pod uses a PersistentVolumeClaim that does not exist, is being deleted or has lost its volume.")
            .with_steps(Remedy::new().inspect("See the claims, and the data of deleted claims", "kube-config volume ls"))
            .with_correction("If the claim had data, recover that data, because a new claim starts empty. Otherwise create the claim, or correct `claimName`")
    } else if contains_any(&["unbound immediate", "persistent volumes to bind", "could not create a volume"])
    {
        PodFailure::new("The pod's PersistentVolumeClaim has no volume.")
            .with_stage(FailureStage::WaitsForClaim)
    } else if contains_any(&["volume that is being moved"]) {
        PodFailure::new("The pod waits for a volume that is being moved.")
            .with_steps(Remedy::new().inspect("See the state of the move", "kube-config volume ls"))
            .with_stage(FailureStage::WaitsForVolumeMove)
    } else {
        diagnose_rejections(pod, message)
    };
    Some(failure.with_detail(message))
}

/// Nodes are rejected for different reasons, so one reason alone would be wrong for the other nodes.
fn diagnose_rejections(pod: &Pod, message: &str) -> PodFailure {
    let reasons = message.split("preemption:").next().unwrap_or_default().split(", ");
    let mut indexes: Vec<usize> = reasons
        .clone()
        .filter_map(|reason| {
            NODE_REJECTIONS.iter().position(|known| known.texts.iter().any(|text| reason.contains(text)))
        })
        .collect();
    let has_unknown_reason = indexes.len() < reasons.count();
    indexes.sort_unstable();
    indexes.dedup();
    let Some(&first) = indexes.first() else {
        return PodFailure::new("No node can run the pod.").with_correction(GENERAL_CORRECTION);
    };
    let mut predicates: Vec<&str> = indexes.iter().map(|index| NODE_REJECTIONS[*index].predicate).collect();
    predicates.extend(has_unknown_reason.then_some("is excluded for another reason"));
    let mut steps = Remedy::new();
    if message.contains(DEVICE_SHORTAGE) {
        steps = steps.physical("Check that the device is plugged in", PhysicalTask::ReconnectDisk);
    }
    // The pod could run on another node, and waiting does not make the node of its volume suitable.
    if message.contains(VOLUME_CONFLICT)
        && matches!(NODE_REJECTIONS[first].texts, [WRONG_ARCHITECTURE | WRONG_LABELS | VOLUME_CONFLICT])
    {
        steps = steps.followed_by(advise_volume_move(pod));
    }
    PodFailure::new(format!("No node can run the pod. Each node {}.", predicates.join(", or ")))
        .with_steps(steps)
        .with_correction(NODE_REJECTIONS[first].correction)
}

fn advise_volume_move(pod: &Pod) -> Remedy {
    let namespace = sanitize_name(pod.metadata.namespace.as_deref().unwrap_or_default());
    let list = Remedy::new().inspect("See which node has the pod's volumes", "kube-config volume ls");
    pod_claim_names(pod).map(sanitize_name).fold(list, |remedy, claim| {
        let command = RemedyCommand::new("kube-config volume move").arg(format!("{namespace}/{claim}"));
        remedy.run(
            "If this local volume is on a node that does not suit the pod, move it",
            command.input(OwnerInput::NodeName),
        )
    })
}
