//! The images of a pod's containers, and the resources that they request.

use std::collections::BTreeMap;

use api_client::pod::is_pod_finished;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::text::{MAX_LIST_ITEMS, sanitize_name, sanitize_optional_name};

#[derive(Clone, Debug, PartialEq)]
pub struct ContainerRow {
    pub name: String,
    pub is_init: bool,
    pub image: String,
    /// Such as `memory 64Mi`.
    pub requests: Vec<String>,
    pub limits: Vec<String>,
}

impl ContainerRow {
    pub(super) fn new(container: &Container, is_init: bool) -> Self {
        let resources = container.resources.as_ref();
        Self {
            name: sanitize_name(&container.name),
            is_init,
            image: sanitize_optional_name(container.image.as_deref()),
            requests: format_resource_list(resources.and_then(|resources| resources.requests.as_ref())),
            limits: format_resource_list(resources.and_then(|resources| resources.limits.as_ref())),
        }
    }
}

pub(super) fn format_resource_list(list: Option<&BTreeMap<String, Quantity>>) -> Vec<String> {
    let entries = list.into_iter().flatten().take(MAX_LIST_ITEMS);
    entries.map(|(name, quantity)| sanitize_name(&format!("{name} {}", quantity.0))).collect()
}

/// What a pod takes from the allocatable resources of its node. A finished pod takes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestedResources {
    pub memory_bytes: u64,
    /// Names and counts of extended resources.
    pub devices: Vec<(String, u64)>,
}

impl RequestedResources {
    pub(super) fn new(pod: &Pod) -> Self {
        let mut requested = Self::default();
        if is_pod_finished(pod) {
            return requested;
        }
        for (name, amount) in scheduler::pod_requests(pod) {
            let amount = amount.unsigned_abs();
            match name.as_str() {
                "memory" => requested.memory_bytes = amount,
                name if is_device(name) && amount > 0 && requested.devices.len() < MAX_LIST_ITEMS => {
                    requested.devices.push((sanitize_name(name), amount));
                }
                _ => {}
            }
        }
        requested
    }
}

/// Whether a resource is an extended resource, such as `bramble.io/zigbee`.
pub(super) fn is_device(resource: &str) -> bool {
    resource.contains('/') && !resource.contains("kubernetes.io/")
}
