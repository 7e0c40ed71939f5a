//! The resources and host ports that a pod requests.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{Container, Pod, PodSpec, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

use crate::rules::quantity::quantity_to_milli;

/// The requests that are assumed for a container without requests, in thousandths. Otherwise all pods without
/// requests would go to one node.
const DEFAULT_REQUESTS: [(&str, i128); 2] = [("cpu", 100), ("memory", 200 * (1 << 20) * 1000)];

/// Amounts by resource name, in thousandths of the resource's unit.
pub(crate) type MilliResources = BTreeMap<String, i128>;

/// A port that a pod occupies on its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostPort {
    pub(crate) ip: String,
    pub(crate) protocol: String,
    pub(crate) port: i32,
}

impl HostPort {
    /// Whether these ports of two pods exclude each other on one node.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        let is_wildcard = |ip: &str| ip.is_empty() || ip == "0.0.0.0";
        self.port == other.port
            && self.protocol == other.protocol
            && (is_wildcard(&self.ip) || is_wildcard(&other.ip) || self.ip == other.ip)
    }
}

pub(crate) fn to_milli_resources(list: Option<&BTreeMap<String, Quantity>>) -> MilliResources {
    list.into_iter().flatten().map(|(name, quantity)| (name.clone(), quantity_to_milli(quantity))).collect()
}

/// Returns the resources that a pod needs on its node. This is the sum for its containers and sidecars, or
/// what its init containers need if that is more.
pub(crate) fn total_requests(pod: &Pod) -> MilliResources {
    sum_requests(pod, container_requests)
}

fn sum_requests(pod: &Pod, requests_of: fn(&Container) -> MilliResources) -> MilliResources {
    let Some(spec) = &pod.spec else { return MilliResources::new() };
    let mut total = MilliResources::new();
    for container in &spec.containers {
        add_resources(&mut total, &requests_of(container));
    }
    let mut sidecars = MilliResources::new();
    let mut init_requests = MilliResources::new();
    for container in spec.init_containers.iter().flatten() {
        let requests = requests_of(container);
        if container.restart_policy.as_deref() == Some("Always") {
            add_resources(&mut sidecars, &requests);
            raise_to_at_least(&mut init_requests, &sidecars);
        } else {
            let mut step = sidecars.clone();
            add_resources(&mut step, &requests);
            raise_to_at_least(&mut init_requests, &step);
        }
    }
    add_resources(&mut total, &sidecars);
    raise_to_at_least(&mut total, &init_requests);
    apply_pod_level_requests(&mut total, spec);
    add_resources(&mut total, &to_milli_resources(spec.overhead.as_ref()));
    total
}

/// Returns what a pod takes of the node that runs it. An infeasible resize is never granted, so it does not count. During a
/// deferred resize, the pod keeps its allocated resources, and may get the requested ones at any time.
pub(crate) fn reserved_requests(pod: &Pod) -> MilliResources {
    let Some(status) = &pod.status else { return total_requests(pod) };
    let pending_resize = status.conditions.iter().flatten().find(|c| c.type_ == "PodResizePending");
    let Some(pending_resize) = pending_resize else { return total_requests(pod) };
    let as_requests = |requests| Some(ResourceRequirements { requests, ..ResourceRequirements::default() });
    let mut spec = pod.spec.clone().unwrap_or_default();
    spec.resources = as_requests(status.allocated_resources.clone());
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        let container_status = statuses.find(|status| status.name == container.name);
        container.resources =
            as_requests(container_status.and_then(|status| status.allocated_resources.clone()));
    }
    let mut reserved = total_requests(&Pod { spec: Some(spec), ..Pod::default() });
    if pending_resize.reason.as_deref() != Some("Infeasible") {
        raise_to_at_least(&mut reserved, &total_requests(pod));
    }
    reserved
}

/// Requests for the whole pod replace the sum of its containers' requests.
fn apply_pod_level_requests(total: &mut MilliResources, spec: &PodSpec) {
    let pod_level = spec.resources.as_ref().map(|r| to_milli_resources(r.requests.as_ref()));
    total.extend(pod_level.into_iter().flatten());
}

fn container_requests(container: &Container) -> MilliResources {
    let Some(resources) = &container.resources else { return MilliResources::new() };
    let mut requests = to_milli_resources(resources.limits.as_ref());
    requests.extend(to_milli_resources(resources.requests.as_ref()));
    requests
}

pub(crate) fn add_resources(total: &mut MilliResources, added_resources: &MilliResources) {
    for (name, amount) in added_resources {
        let sum = total.entry(name.clone()).or_default();
        *sum = sum.saturating_add(*amount);
    }
}

fn raise_to_at_least(total: &mut MilliResources, minimum: &MilliResources) {
    for (name, amount) in minimum {
        let total_amount = total.entry(name.clone()).or_default();
        *total_amount = (*total_amount).max(*amount);
    }
}

/// Returns the host ports of a pod's containers and sidecars. In the host network, these are all their ports.
pub(crate) fn pod_host_ports(pod: &Pod) -> Vec<HostPort> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let host_network = spec.host_network == Some(true);
    let sidecars =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let ports = spec.containers.iter().chain(sidecars).flat_map(|c| c.ports.iter().flatten());
    ports
        .filter_map(|p| {
            let default_port = host_network.then_some(p.container_port);
            Some(HostPort {
                port: p.host_port.filter(|port| *port > 0).or(default_port)?,
                protocol: p.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                ip: p.host_ip.clone().unwrap_or_default(),
            })
        })
        .collect()
}

/// Returns the amounts that scores add to a pod's requests for the containers that lack a request.
pub(crate) fn default_requests(pod: &Pod) -> MilliResources {
    let mut amounts = sum_requests(pod, |container| {
        let defaults = DEFAULT_REQUESTS.into_iter().map(|(name, amount)| (name.to_owned(), amount));
        let mut requests: MilliResources = defaults.collect();
        requests.extend(container_requests(container));
        requests
    });
    for (name, requested) in total_requests(pod) {
        amounts.entry(name).and_modify(|amount| *amount -= requested);
    }
    amounts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sidecars_occupy_their_host_ports() {
        let ports = |port: i32| json!([{"containerPort": 80, "hostPort": port}]);
        let pod = json!({"spec": {"containers": [{"name": "a", "ports": ports(1)}],
            "initContainers": [{"name": "b", "ports": ports(2), "restartPolicy": "Always"}, {"name": "c", "ports": ports(3)}]}});
        let host_ports = pod_host_ports(&serde_json::from_value(pod).unwrap());
        assert_eq!(host_ports.iter().map(|port| port.port).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn pending_resize_frees_nothing_and_reserves_more_only_if_feasible() {
        for (reason, expected_cpu) in [("Infeasible", 1000), ("Deferred", 900_000)] {
            let container_status = json!({"name": "c", "image": "", "imageID": "", "ready": true, "restartCount": 0,
                "allocatedResources": {"cpu": "1", "memory": "600"}});
            let pod = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "900", "memory": "100"}}}]},
                "status": {"containerStatuses": [container_status],
                    "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}]}});
            let mut pod = serde_json::from_value(pod).unwrap();
            resources::trim_pod_for_cache(&mut pod);
            assert_eq!(reserved_requests(&pod)["cpu"], expected_cpu);
            assert_eq!(reserved_requests(&pod)["memory"], 600_000);
        }
    }
}
