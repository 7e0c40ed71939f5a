//! In-place pod resize: what containers request, and what the node has allocated to them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ResourceRequirements};
use tokio::time::Instant;

use crate::container::env::NodeCapacity;
use crate::container::resource_limits;
use crate::container::resources::{ContainerResources, RESIZABLE_RESOURCES};
use crate::pod::containers::all_containers;
use crate::pod::priority::pod_priority;

/// All resources of a pod that a resize can change.
#[derive(Clone, Debug, PartialEq)]
pub struct ResizableResources {
    containers: BTreeMap<String, ContainerResources>,
    pod_level: Option<ResourceRequirements>,
}

/// Returns the resources that a pod and its containers request.
pub fn requested_resources(pod: &Pod) -> ResizableResources {
    let containers = pod.spec.as_ref().map(all_containers).unwrap_or_default();
    let containers = containers
        .into_iter()
        .map(|(_, c)| (c.name.clone(), ContainerResources::from_requirements(c.resources.as_ref())))
        .collect();
    ResizableResources { containers, pod_level: pod.spec.as_ref().and_then(|spec| spec.resources.clone()) }
}

/// Returns the resources that the node has allocated to a pod and its containers: those in the pod's status,
/// or else the requested ones.
pub fn allocated_resources(pod: &Pod) -> ResizableResources {
    let mut resources = requested_resources(pod);
    if let Some(pod_level) = pod.status.as_ref().and_then(|status| status.resources.as_ref()) {
        resources.pod_level = resources.pod_level.map(|_| pod_level.clone());
    }
    for status in container_statuses(pod).filter(|status| status.resources.is_some()) {
        if let Some(container_resources) = resources.containers.get_mut(&status.name) {
            *container_resources = ContainerResources::from_requirements(status.resources.as_ref());
        }
    }
    resources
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
pub fn with_resources(pod: &Pod, resources: &ResizableResources) -> Pod {
    let mut pod = pod.clone();
    let spec = pod.spec.get_or_insert_default();
    spec.resources.clone_from(&resources.pod_level);
    for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
        if let Some(container_resources) = resources.containers.get(&container.name) {
            let claims = container.resources.take().and_then(|resources| resources.claims);
            container.resources =
                Some(ResourceRequirements { claims, ..container_resources.to_requirements() });
        }
    }
    pod
}

/// CPU in thousandths, and memory in bytes.
pub type CpuAndMemory = [i64; 2];

/// Returns what a pod requests of its node, as the scheduler counts it.
pub fn total_requests(pod: &Pod) -> CpuAndMemory {
    let requests = scheduler::pod_requests(pod);
    RESIZABLE_RESOURCES.map(|name| requests.get(name).copied().unwrap_or(0))
}

pub fn add_requests(total: CpuAndMemory, requests: CpuAndMemory) -> CpuAndMemory {
    [0, 1].map(|i: usize| total[i].saturating_add(requests[i]))
}

/// A resize that waits for resources of the node.
#[derive(Clone, Copy, Debug)]
pub struct DeferredResize {
    pub requests: CpuAndMemory,
    /// Upstream's order: high priority first, then Guaranteed pods, then the resize that has waited longest.
    pub rank: (Reverse<i32>, Reverse<bool>, Instant),
}

impl DeferredResize {
    /// `previous` is the resize for which the pod has waited until now.
    pub fn new(pod: &Pod, previous: Option<DeferredResize>) -> DeferredResize {
        let is_guaranteed = resource_limits::qos_class(pod.spec.as_ref()) == "Guaranteed";
        let since = previous.map_or_else(Instant::now, |previous| previous.rank.2);
        let rank = (Reverse(pod_priority(pod).unwrap_or(0)), Reverse(is_guaranteed), since);
        DeferredResize { requests: total_requests(pod), rank }
    }
}

/// Adds to `used` what the resizes of other pods will take that come before `resize` and fit. `used` is allocated to
/// all pods of the node. `others` has the deferred resizes, each with the allocated requests of its pod.
pub fn reserve_for_earlier_resizes(
    mut used: CpuAndMemory,
    resize: DeferredResize,
    mut others: Vec<(DeferredResize, CpuAndMemory)>,
    capacity: NodeCapacity,
) -> CpuAndMemory {
    others.retain(|(other, _)| other.rank < resize.rank);
    others.sort_by_key(|(other, _)| other.rank);
    for (other, allocated) in others {
        let used_by_rest = subtract_requests(used, allocated);
        if check_resize_fits(other.requests, allocated, used_by_rest, capacity).is_ok() {
            // The larger request counts, because what the other pod gives up is only free after its resize.
            used = add_requests(used_by_rest, [0, 1].map(|i: usize| other.requests[i].max(allocated[i])));
        }
    }
    used
}

pub fn subtract_requests(total: CpuAndMemory, requests: CpuAndMemory) -> CpuAndMemory {
    add_requests(total, requests.map(i64::saturating_neg))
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
        let effective_pod = with_resources(&pod, &allocation);
        assert_eq!(requested_resources(&effective_pod), allocation);
        assert_eq!(total_requests(&effective_pod), [1000, 0]);
        assert_eq!(total_requests(&pod), [2000, 0]);
    }
}
