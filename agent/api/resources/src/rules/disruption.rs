//! Builds the `DisruptionTarget` condition of pods that end because of a disruption. A Job's pod failure
//! policy can ignore such pods.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

pub const DISRUPTION_TARGET: &str = "DisruptionTarget";

/// What disrupts a pod, so that it is deleted or evicted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Disruption {
    /// The `eviction` subresource, which `kubectl drain` uses.
    EvictionApi,
    /// A `NoExecute` taint that the pod does not tolerate.
    TaintManager,
    /// The pod garbage collector: the pod's node no longer exists.
    PodGc,
    /// The scheduler of this name, which makes room for a pod of higher priority.
    Preemption(String),
    /// The kubelet, because the node is short of a resource or shuts down. The text is the condition's
    /// message.
    Kubelet(String),
}

impl Disruption {
    /// Returns the `DisruptionTarget` condition with upstream's reason and message. `generation` is the
    /// pod's.
    pub fn to_pod_condition(&self, generation: Option<i64>, now: Timestamp) -> PodCondition {
        let (reason, message) = match self {
            Self::EvictionApi => ("EvictionByEvictionAPI", "Eviction API: evicting".to_owned()),
            Self::TaintManager => {
                ("DeletionByTaintManager", "Taint manager: deleting due to NoExecute taint".to_owned())
            }
            Self::PodGc => ("DeletionByPodGC", "PodGC: node no longer exists".to_owned()),
            Self::Preemption(scheduler) => (
                "PreemptionByScheduler",
                format!("{scheduler}: preempting to accommodate a higher priority pod"),
            ),
            Self::Kubelet(message) => ("TerminationByKubelet", message.clone()),
        };
        PodCondition {
            type_: DISRUPTION_TARGET.to_owned(),
            status: "True".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: Some(Time(now)),
            observed_generation: generation,
            ..PodCondition::default()
        }
    }
}
