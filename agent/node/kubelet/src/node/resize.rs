//! In-place pod resize: what containers request, and what the node has allocated to them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::container::env::NodeCapacity;
use crate::container::resource_limits;
use crate::container::resources::{ContainerResources, RESIZABLE_RESOURCES};
use crate::pod::containers::all_containers;
use crate::state_machine::types::ContainerKind;

pub type ResourcesByContainer = BTreeMap<String, ContainerResources>;

/// Returns the resources that the containers of a pod request.
pub fn requested_resources(pod: &Pod) -> ResourcesByContainer {
    let containers = pod.spec.as_ref().map(all_containers).unwrap_or_default();
    containers
        .into_iter()
        .map(|(_, c)| (c.name.clone(), ContainerResources::from_requirements(c.resources.as_ref())))
        .collect()
}

/// Returns the resources that the node has allocated to the containers of a pod: those in the pod's status,
/// or else the requested ones.
pub fn allocated_resources(pod: &Pod) -> ResourcesByContainer {
    let mut resources_by_container = requested_resources(pod);
    for status in container_statuses(pod).filter(|status| status.resources.is_some()) {
        if let Some(container_resources) = resources_by_container.get_mut(&status.name) {
            *container_resources = ContainerResources::from_requirements(status.resources.as_ref());
        }
    }
    resources_by_container
}

fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let status = pod.status.as_ref();
    let lists = [
        status.and_then(|status| status.init_container_statuses.as_ref()),
        status.and_then(|status| status.container_statuses.as_ref()),
    ];
    lists.into_iter().flatten().flatten()
}

/// Returns the pod with these resources in its spec instead of the requested ones.
pub fn with_container_resources(pod: &Pod, resources_by_container: &ResourcesByContainer) -> Pod {
    let mut pod = pod.clone();
    let spec = pod.spec.get_or_insert_default();
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(container_resources) = resources_by_container.get(&container.name) {
            let claims = container.resources.take().and_then(|resources| resources.claims);
            container.resources =
                Some(ResourceRequirements { claims, ..container_resources.to_requirements() });
        }
    }
    pod
}

/// CPU in thousandths, and memory in bytes.
pub type CpuAndMemory = [i64; 2];

/// Returns the sum of what the containers of a pod request while they run at the same time.
pub fn total_requests(spec: Option<&PodSpec>) -> CpuAndMemory {
    let containers = spec.map(all_containers).unwrap_or_default();
    let running_containers = || {
        containers
            .iter()
            .filter(|(kind, _)| matches!(kind, ContainerKind::Main | ContainerKind::Sidecar))
            .map(|(_, c)| c)
    };
    let sum = |name, to_integer: fn(&Quantity) -> Option<i64>| {
        running_containers()
            .filter_map(|c| resource_limits::container_request(c, name).and_then(to_integer))
            .fold(0, i64::saturating_add)
    };
    [
        sum("cpu", resource_limits::quantity_milli_value),
        sum("memory", resource_limits::quantity_integer_value),
    ]
}

/// Why a pod does not get the resources that it requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingResize {
    /// `Deferred` or `Infeasible`.
    pub reason: &'static str,
    pub message: String,
}

/// Checks whether the node has room for a pod's new requests. Only a request that is larger than the one in
/// `allocated_requests`, which the pod already has, can fail.
pub fn check_resize_fits(
    requests: CpuAndMemory,
    allocated_requests: CpuAndMemory,
    used_by_others: CpuAndMemory,
    capacity: NodeCapacity,
) -> Result<(), PendingResize> {
    let capacity = [capacity.cpu_milli, capacity.memory_bytes];
    for (i, name) in
        RESIZABLE_RESOURCES.iter().enumerate().filter(|(i, _)| requests[*i] > allocated_requests[*i])
    {
        let (amount, used, limit) = (requests[i], used_by_others[i], capacity[i]);
        if amount > limit {
            let message =
                format!("Node didn't have enough capacity: {name}, requested: {amount}, capacity: {limit}");
            return Err(PendingResize { reason: "Infeasible", message });
        }
        if used.saturating_add(amount) > limit {
            let message = format!(
                "Node didn't have enough resource: {name}, requested: {amount}, used: {used}, capacity: {limit}"
            );
            return Err(PendingResize { reason: "Deferred", message });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_increased_requests_have_to_fit() {
        let capacity = NodeCapacity { cpu_milli: 4000, memory_bytes: 1000 };
        let reason = |requests, allocated_requests, used_by_others| {
            check_resize_fits(requests, allocated_requests, used_by_others, capacity)
                .map_err(|pending| pending.reason)
        };
        assert_eq!(reason([2000, 500], [1000, 500], [2000, 900]), Ok(()), "the pod already had that memory");
        assert_eq!(reason([2001, 500], [1000, 500], [2000, 0]), Err("Deferred"));
        assert_eq!(reason([1000, 1001], [1000, 500], [0, 0]), Err("Infeasible"));
        assert_eq!(reason([5000, 1], [6000, 1], [4000, 0]), Ok(()), "smaller requests always fit");
    }

    #[test]
    fn allocated_resources_are_read_from_pod_status() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "2"}}}, {"name": "b"}]},
            "status": {"containerStatuses": [{"name": "a", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                "resources": {"requests": {"cpu": "1"}}}]}
        }))
        .unwrap();
        let allocation = allocated_resources(&pod);
        assert_ne!(allocation, requested_resources(&pod));
        let effective_pod = with_container_resources(&pod, &allocation);
        assert_eq!(requested_resources(&effective_pod), allocation);
        assert_eq!(total_requests(effective_pod.spec.as_ref()), [1000, 0]);
        assert_eq!(total_requests(pod.spec.as_ref()), [2000, 0]);
    }
}
