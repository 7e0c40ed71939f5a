//! Explains why the scheduler finds no node for a pod.

use api_client::pod::pod_condition;
use k8s_openapi::api::core::v1::Pod;
use problem_kinds::{OwnerInput, PhysicalTask, Remedy, RemedyCommand};
use resources::rules::storage::pod_claim_names;
use scheduler::reasons;

use super::{FailureStage, GENERAL_CORRECTION, PodFailureDiagnosis};
use crate::text::sanitize_name;

/// A reason for which the scheduler rejects a node.
struct NodeRejection {
    reasons: &'static [&'static str],
    /// The start of the resource or taint that follows the reason.
    subject: &'static str,
    /// Continues "Each node".
    predicate: &'static str,
    correction: &'static str,
}

impl NodeRejection {
    fn is_named_by(&self, text: &str) -> bool {
        let mut rests = self
            .reasons
            .iter()
            .filter_map(|reason| Some(text.split_once(reason)?.1.trim_matches([' ', '.'])));
        rests.any(|rest| rest.is_empty() || rest.starts_with(self.subject))
    }
}

const DEVICE_PREFIX: &str = "bramble.io/";

/// The first reason that applies provides the correction. A selector or a volume excludes most nodes on purpose, so these
/// reasons come last.
const NODE_REJECTIONS: &[NodeRejection] = &[
    NodeRejection {
        reasons: &[reasons::INSUFFICIENT],
        subject: "memory",
        predicate: "does not have as much free memory as the pod requests",
        correction: "Bring back a missing node, or stop other pods. If the program needs less, lower `resources.requests.memory`",
    },
    NodeRejection {
        reasons: &[reasons::INSUFFICIENT],
        subject: "cpu",
        predicate: "does not have as much free CPU as the pod requests",
        correction: "Lower `resources.requests.cpu`",
    },
    NodeRejection {
        reasons: &[reasons::INSUFFICIENT],
        subject: DEVICE_PREFIX,
        predicate: "lacks a free device of the kind that the pod requests",
        correction: "Check the name of the device. If the previous pod holds the device, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`",
    },
    NodeRejection {
        reasons: &[reasons::INSUFFICIENT],
        subject: "",
        predicate: "lacks a resource that the pod requests",
        correction: "Check `resources`",
    },
    NodeRejection {
        reasons: &[reasons::TOO_MANY_PODS],
        subject: "",
        predicate: "has its maximum number of pods",
        correction: "Check the number of replicas",
    },
    NodeRejection {
        reasons: &[reasons::NOT_ENOUGH_SPACE],
        subject: "",
        predicate: "lacks the disk space that the pod's claim requests",
        correction: "Free disk space, or use a smaller claim",
    },
    NodeRejection {
        reasons: &[reasons::PORTS_IN_USE],
        subject: "",
        predicate: "has another pod on the same host port",
        correction: "If the previous pod holds the port, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`. Otherwise change `hostPort` or `replicas`",
    },
    NodeRejection {
        reasons: &[reasons::CLAIM_IN_USE],
        subject: "",
        predicate: "is excluded because another pod uses the ReadWriteOncePod claim",
        correction: "Use one replica, set `strategy.type: Recreate` and remove `strategy.rollingUpdate`",
    },
    NodeRejection {
        reasons: &[reasons::WRONG_ARCHITECTURE],
        subject: "",
        predicate: "has a CPU for which the image does not exist",
        correction: "Use an image for the architecture of the nodes",
    },
    NodeRejection {
        reasons: &[
            reasons::AFFINITY_NOT_MATCHED,
            reasons::ANTI_AFFINITY_NOT_MATCHED,
            reasons::EXISTING_ANTI_AFFINITY_NOT_MATCHED,
            reasons::CONSTRAINTS_NOT_MATCHED,
        ],
        subject: "",
        predicate: "is excluded by the rules about the pod's neighbours",
        correction: "Relax `affinity` or `topologySpreadConstraints`",
    },
    NodeRejection {
        reasons: &[reasons::UNTOLERATED_TAINT, reasons::UNSCHEDULABLE],
        subject: "{node.kubernetes.io/",
        predicate: "accepts no new pods",
        correction: GENERAL_CORRECTION,
    },
    NodeRejection {
        reasons: &[reasons::UNTOLERATED_TAINT],
        subject: "",
        predicate: "has a taint that the pod does not tolerate",
        correction: "If the pod belongs on that node, remove the taint, or add a toleration",
    },
    NodeRejection {
        reasons: &[reasons::LABELS_NOT_MATCHED],
        subject: "",
        predicate: "lacks the labels that the pod requires",
        correction: "The files of a `hostPath` do not move with the pod. Label the node that the pod needs, or correct `nodeSelector` and `affinity`",
    },
    NodeRejection {
        reasons: &[reasons::NODE_CONFLICT],
        subject: "",
        predicate: "lacks a local volume of the pod",
        correction: "Bring the pod's volumes to one node, or correct `volumes`",
    },
];

pub(super) fn diagnose_unscheduled_pod(pod: &Pod) -> Option<PodFailureDiagnosis> {
    let condition = pod_condition(pod, "PodScheduled").filter(|condition| condition.status == "False")?;
    let message = condition.message.as_deref().unwrap_or_default();
    let contains_any = |texts: &[&str]| texts.iter().any(|text| message.contains(text));
    let failure = if condition.reason.as_deref() == Some("SchedulingGated") {
        PodFailureDiagnosis::new("The pod waits for another program to remove its scheduling gates.")
            .with_correction("Start that program, or remove `schedulingGates`")
    } else if message.contains(&format!("{} \"", reasons::CLAIM)) {
        PodFailureDiagnosis::new("The pod uses a PersistentVolumeClaim that does not exist, is being deleted or has lost its volume.")
            .with_steps(Remedy::new().inspect("See the claims, and the data of deleted claims", "kube-config volume ls"))
            .with_correction("If the claim had data, recover that data, because a new claim starts empty. Otherwise create the claim, or correct `claimName`")
    } else if contains_any(&[reasons::UNBOUND_CLAIMS, reasons::BIND_CONFLICT, reasons::PROVISIONING_FAILED]) {
        PodFailureDiagnosis::new("The pod's PersistentVolumeClaim has no volume.")
            .with_stage(FailureStage::WaitsForClaim)
    } else if message.contains(reasons::VOLUME_MOVING) {
        PodFailureDiagnosis::new("The pod waits for a volume that is being moved.")
            .with_steps(Remedy::new().inspect("See the state of the move", "kube-config volume ls"))
            .with_stage(FailureStage::WaitsForVolumeMove)
    } else {
        diagnose_rejections(pod, message)
    };
    Some(failure.with_detail(message))
}

/// Nodes are rejected for different reasons, so one reason alone would be wrong for the other nodes.
fn diagnose_rejections(pod: &Pod, message: &str) -> PodFailureDiagnosis {
    let parts = message.split("preemption:").next().unwrap_or_default().split(", ");
    let mut indexes: Vec<usize> = parts
        .clone()
        .filter_map(|part| NODE_REJECTIONS.iter().position(|known| known.is_named_by(part)))
        .collect();
    let has_unknown_reason = indexes.len() < parts.count();
    indexes.sort_unstable();
    indexes.dedup();
    let Some(&first) = indexes.first() else {
        return PodFailureDiagnosis::new("No node can run the pod.").with_correction(GENERAL_CORRECTION);
    };
    let mut predicates: Vec<&str> = indexes.iter().map(|index| NODE_REJECTIONS[*index].predicate).collect();
    predicates.extend(has_unknown_reason.then_some("is excluded for another reason"));
    let mut steps = Remedy::new();
    if indexes.iter().any(|index| NODE_REJECTIONS[*index].subject == DEVICE_PREFIX) {
        steps = steps.physical("Check that the device is plugged in", PhysicalTask::ReconnectDisk);
    }
    // The pod could run on another node, and waiting does not make the node of its volume suitable.
    if message.contains(reasons::NODE_CONFLICT)
        && matches!(
            NODE_REJECTIONS[first].reasons,
            [reasons::WRONG_ARCHITECTURE | reasons::LABELS_NOT_MATCHED | reasons::NODE_CONFLICT]
        )
    {
        steps = steps.followed_by(advise_volume_move(pod));
    }
    PodFailureDiagnosis::new(format!("No node can run the pod. Each node {}.", predicates.join(", or ")))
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
