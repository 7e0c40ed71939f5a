//! The resources of one container, and whether it has to restart when they change.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The resources that can change while a container runs.
pub const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];

type QuantityTexts = BTreeMap<String, String>;

/// A container's requests and limits, with the quantities as the API writes them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerResources {
    requests: QuantityTexts,
    limits: QuantityTexts,
    /// The pod-level resources, if the pod has any. The container inherits the limits that it lacks.
    pod_resources: Option<Box<ContainerResources>>,
}

impl ContainerResources {
    pub fn from_requirements(resources: Option<&ResourceRequirements>) -> ContainerResources {
        let to_texts = |list: Option<&BTreeMap<String, Quantity>>| -> QuantityTexts {
            list.into_iter().flatten().map(|(name, amount)| (name.clone(), amount.0.clone())).collect()
        };
        let get_list =
            |get: fn(&ResourceRequirements) -> Option<&BTreeMap<String, Quantity>>| resources.and_then(get);
        ContainerResources {
            requests: to_texts(get_list(|r| r.requests.as_ref())),
            limits: to_texts(get_list(|r| r.limits.as_ref())),
            pod_resources: None,
        }
    }

    /// Adds the resources of the pod itself, so that their change counts as a resize of the container.
    pub fn with_pod_resources(self, resources: Option<&ResourceRequirements>) -> ContainerResources {
        let resources = Self::from_requirements(resources);
        ContainerResources { pod_resources: (!resources.is_empty()).then(|| Box::new(resources)), ..self }
    }

    /// Returns the pod-level resources in the form that a pod's status has.
    pub fn to_pod_requirements(&self) -> ResourceRequirements {
        self.pod_resources.as_ref().map(|resources| resources.to_requirements()).unwrap_or_default()
    }

    pub fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.limits.is_empty()
    }

    fn effective_limit(&self, name: &str) -> Option<&String> {
        self.limits.get(name).or_else(|| self.pod_resources.as_ref()?.limits.get(name))
    }

    /// Returns the requests in the form that a container's status has.
    pub fn to_request_list(&self) -> Option<BTreeMap<String, Quantity>> {
        to_quantities(&self.requests)
    }

    /// Returns requests and limits in the form that a container's status has.
    pub fn to_requirements(&self) -> ResourceRequirements {
        let (requests, limits) = (to_quantities(&self.requests), to_quantities(&self.limits));
        ResourceRequirements { requests, limits, ..ResourceRequirements::default() }
    }

    /// Whether a container with this policy must restart when its resources change from `old_resources` to
    /// `self`.
    pub fn requires_restart(&self, old_resources: &ContainerResources, policy: &ResizePolicy) -> bool {
        let has_changed = |name: &str| {
            self.requests.get(name) != old_resources.requests.get(name)
                || self.effective_limit(name) != old_resources.effective_limit(name)
        };
        RESIZABLE_RESOURCES.iter().zip(policy.0).any(|(name, restarts)| restarts && has_changed(name))
    }
}

fn to_quantities(list: &QuantityTexts) -> Option<BTreeMap<String, Quantity>> {
    let list: BTreeMap<_, _> =
        list.iter().map(|(name, amount)| (name.clone(), Quantity(amount.clone()))).collect();
    (!list.is_empty()).then_some(list)
}

/// Whether a container has to restart when its CPU changes, and when its memory changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResizePolicy([bool; 2]);

impl ResizePolicy {
    pub fn from_container(container: &Container) -> ResizePolicy {
        let policies = || container.resize_policy.iter().flatten();
        ResizePolicy(RESIZABLE_RESOURCES.map(|name| {
            policies()
                .any(|policy| policy.resource_name == name && policy.restart_policy == "RestartContainer")
        }))
    }
}
