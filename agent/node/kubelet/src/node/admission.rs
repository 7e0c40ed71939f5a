//! Decides whether the kubelet accepts a pod that is bound to this node. The binding may have bypassed the
//! scheduler (`spec.nodeName`) or relied on outdated information.

use std::sync::Arc;
use std::time::Duration;

use api_client::ResourceApi;
use api_client::pod::POD_REJECTION_PREFIX;
use api_client::pod::is_pod_finished;
use api_client::taints::{MEMORY_PRESSURE_TAINT, NO_SCHEDULE, is_taint_tolerated, pod_tolerations};
use k8s_openapi::api::core::v1::{self, Pod, Taint};
use kube_core::ResourceExt;
use scheduler::AdmissionFailure;

use crate::container::resource_limits::qos_class;
use crate::node::local_node::LocalNode;
use crate::node::machine_info::MachineInfo;
use crate::node::preemption;
use crate::node::pressure::{EVICTED_REASON, NodePressure, PressureCondition};
use crate::pod::priority::{is_critical_pod, pod_priority};
use crate::pod::security::check_sysctls_are_allowed;
use crate::pod::source::is_static_pod;
use crate::state_machine::types::PodFailure;

const NODE_READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a static pod waits for the Node object, whose labels its node selector may need.
const STATIC_POD_NODE_TIMEOUT: Duration = Duration::from_secs(1);
const OS_LABEL: &str = "kubernetes.io/os";

impl LocalNode {
    /// Reserves the node's resources for a pod, or returns why the pod must fail. A pod that was admitted
    /// before the agent restarted is always accepted.
    pub(crate) async fn admit_pod(&self, pod: &Arc<Pod>, is_running: bool) -> Result<(), PodFailure> {
        let uid = pod.uid().unwrap_or_default();
        let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
        if is_running || has_started || pod.metadata.deletion_timestamp.is_some() || is_pod_finished(pod) {
            self.mark_pod_active(&uid);
            return Ok(());
        }
        if self.is_shutting_down() {
            return Err(new_rejection("NodeShutdown", "Pod was rejected as the node is shutting down."));
        }
        check_node_pressure(pod, &self.pressure.borrow())?;
        check_pod_os(pod)?;
        if let Some(spec) = &pod.spec {
            check_sysctls_are_allowed(spec, &self.config.allowed_unsafe_sysctls)
                .map_err(|error| new_rejection("SysctlForbidden", &error.to_string()))?;
        }
        let is_static = is_static_pod(pod);
        let api_node = if is_static {
            tokio::time::timeout(STATIC_POD_NODE_TIMEOUT, self.read_node_object()).await.ok()
        } else {
            Some(self.read_node_object().await)
        };
        let are_labels_known = api_node.is_some();
        let node_object = self.with_own_allocatable(api_node.unwrap_or_default()).await;
        let check = |other_pods: Vec<Arc<Pod>>| {
            let mut failures =
                scheduler::check_admission(pod, &node_object, other_pods.iter().cloned(), is_static);
            failures.retain(|failure| are_labels_known || !is_node_affinity_failure(failure));
            if failures.is_empty() { Ok(()) } else { Err((failures, other_pods)) }
        };
        let Err((mut failures, other_pods)) = self.reserve_resources(&uid, check) else { return Ok(()) };
        if is_critical_pod(pod) {
            // A critical pod can preempt others to get the missing resources. Any other failure still rejects
            // it.
            let (missing_resources, other_failures) = failures
                .into_iter()
                .partition(|failure| matches!(failure, AdmissionFailure::InsufficientResource { .. }));
            failures = other_failures;
            if failures.is_empty() {
                return self.preempt_pods_for(pod, other_pods, missing_resources).await;
            }
        }
        failures.first().map_or(Ok(()), |failure| Err(rejection_from_admission_failure(failure)))
    }

    /// Reads the Node object from the API, and retries until it succeeds.
    async fn read_node_object(&self) -> v1::Node {
        let api: ResourceApi<v1::Node> = ResourceApi::all(self.client.clone());
        loop {
            match api.get_opt(&self.config.node_name).await {
                Ok(Some(node_object)) => return node_object,
                Ok(None) => tracing::debug!("waiting for node registration before admitting pod"),
                Err(error) => tracing::debug!(%error, "cannot read Node object to admit pod, retrying"),
            }
            tokio::time::sleep(NODE_READ_RETRY_INTERVAL).await;
        }
    }

    /// Sets this machine's allocatable resources in a Node object.
    async fn with_own_allocatable(&self, mut node_object: v1::Node) -> v1::Node {
        let machine_info = MachineInfo::read_without_blocking(&self.config).await;
        let allocatable = node_object.status.get_or_insert_default().allocatable.get_or_insert_default();
        let own_allocatable = self.config.node_allocatable(&machine_info);
        allocatable.extend(own_allocatable.to_resource_list(&machine_info, self.config.max_pods));
        node_object
    }

    /// Terminates less important pods to make room for `pod`, and waits until their resources are free.
    async fn preempt_pods_for(
        &self,
        pod: &Arc<Pod>,
        other_pods: Vec<Arc<Pod>>,
        missing_resources: Vec<AdmissionFailure>,
    ) -> Result<(), PodFailure> {
        let preemptable_pods = other_pods.into_iter().filter(|other| is_preemptable(pod, other)).collect();
        let Some(victims) = preemption::choose_pods_to_preempt(preemptable_pods, &missing_resources) else {
            let message = "Unexpected error while attempting to recover from admission failure: preemption: error \
                           finding a set of pods to preempt: no set of running pods found to reclaim resources";
            return Err(new_rejection("UnexpectedAdmissionError", message));
        };
        // Reserve the resources first, so that no other pod takes what becomes free.
        self.mark_pod_active(&pod.uid().unwrap_or_default());
        let victim_uids: Vec<String> = victims.iter().filter_map(|victim| victim.uid()).collect();
        for uid in &victim_uids {
            self.fail_pod(
                uid,
                PodFailure {
                    reason: "Preempting".into(),
                    message: "Preempted in order to admit critical pod".to_owned(),
                    disruption_message: Some(
                        "Pod was preempted by Kubelet to accommodate a critical pod.".into(),
                    ),
                    ..PodFailure::default()
                },
            );
        }
        self.wait_until_released(&victim_uids).await;
        Ok(())
    }
}

fn new_rejection(reason: &'static str, message: &str) -> PodFailure {
    let message = format!("{POD_REJECTION_PREFIX}{message}");
    PodFailure { reason: reason.into(), message, ..PodFailure::default() }
}

/// Rejects a pod that would make the pressure on the node worse. Under memory pressure, pods that request
/// resources are accepted, and those that tolerate the node's taint.
fn check_node_pressure(pod: &Pod, pressure: &NodePressure) -> Result<(), PodFailure> {
    if pressure.is_empty() || is_critical_pod(pod) {
        return Ok(());
    }
    let taint =
        Taint { key: MEMORY_PRESSURE_TAINT.to_owned(), effect: NO_SCHEDULE.to_owned(), ..Taint::default() };
    let accepts_memory_pressure =
        qos_class(pod.spec.as_ref()) != "BestEffort" || is_taint_tolerated(&taint, pod_tolerations(pod));
    if accepts_memory_pressure && pressure.iter().eq([&PressureCondition::Memory]) {
        return Ok(());
    }
    let conditions: Vec<_> = pressure.iter().map(|condition| condition.name()).collect();
    Err(new_rejection(EVICTED_REASON, &format!("The node had condition: [{}]. ", conditions.join(" "))))
}

fn check_pod_os(pod: &Pod) -> Result<(), PodFailure> {
    if pod.labels().get(OS_LABEL).is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return Err(new_rejection("PodOSSelectorNodeLabelDoesNotMatch", message));
    }
    let os = pod.spec.as_ref().and_then(|spec| spec.os.as_ref());
    if os.is_some_and(|os| os.name != "linux") {
        let message = "Failed to admit pod as the OS field doesn't match node OS";
        return Err(new_rejection("PodOSNotSupported", message));
    }
    Ok(())
}

/// Describes an admission failure in upstream's words.
fn rejection_from_admission_failure(failure: &AdmissionFailure) -> PodFailure {
    match failure {
        AdmissionFailure::InsufficientResource { resource, requested, used, capacity } => PodFailure {
            reason: format!("OutOf{resource}").into(),
            message: format!(
                "{POD_REJECTION_PREFIX}Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, \
                 capacity: {capacity}"
            ),
            ..PodFailure::default()
        },
        AdmissionFailure::Predicate { name, reason } => {
            new_rejection(name, &format!("Predicate {name} failed: {reason}"))
        }
    }
}

fn is_node_affinity_failure(failure: &AdmissionFailure) -> bool {
    matches!(failure, AdmissionFailure::Predicate { name: "NodeAffinity", .. })
}

fn is_preemptable(preemptor: &Pod, preemptee: &Pod) -> bool {
    (is_critical_pod(preemptor) && !is_critical_pod(preemptee))
        || pod_priority(preemptor)
            .zip(pod_priority(preemptee))
            .is_some_and(|(preemptor, preemptee)| preemptor > preemptee)
}
