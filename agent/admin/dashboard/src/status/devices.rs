//! Lists the devices of all nodes with the pods that use them.

use problems::cluster_cache::ClusterCache;
use problems::rows::StatusStyle;
use serde::Serialize;

use crate::filter::RowFilter;

/// So many pods of a shared device are named.
const MAX_NAMED_PODS: usize = 5;

/// An extended resource of one node.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeviceSummary {
    pub(crate) name: String,
    pub(crate) node_name: String,
    allocatable: u64,
    requested: u64,
    #[serde(skip)]
    is_node_down: bool,
    /// The name of each pod, and the path of its page.
    #[serde(skip)]
    pub(crate) pods: Vec<(String, String)>,
}

impl DeviceSummary {
    pub(crate) fn status_text(&self) -> String {
        match self.allocatable {
            _ if self.is_node_down => "node not ready".to_owned(),
            0 => "not available".to_owned(),
            allocatable => format!("{} of {allocatable} in use", self.requested),
        }
    }

    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.requested {
            _ if self.is_node_down => StatusStyle::Problem,
            0 => StatusStyle::Inactive,
            requested if requested > self.allocatable => StatusStyle::Problem,
            _ => StatusStyle::Healthy,
        }
    }
}

/// A device matches the filter by its name and node, or if one of its pods does.
pub(super) fn collect_devices(cache: &ClusterCache, filter: &RowFilter) -> Vec<DeviceSummary> {
    let pods_with_devices: Vec<_> =
        cache.pods.rows().filter(|pod| !pod.requested.devices.is_empty()).collect();
    let mut devices = Vec::new();
    for node in cache.nodes.rows() {
        for (name, allocatable) in &node.devices {
            let mut device = DeviceSummary {
                name: name.clone(),
                node_name: node.name.clone(),
                allocatable: *allocatable,
                requested: 0,
                is_node_down: !node.ready,
                pods: Vec::new(),
            };
            let mut is_selected = false;
            for pod in pods_with_devices.iter().filter(|pod| pod.node_name == node.name) {
                let Some((_, count)) = pod.requested.devices.iter().find(|entry| entry.0 == *name) else {
                    continue;
                };
                device.requested = device.requested.saturating_add(*count);
                is_selected |= filter.matches_pod(pod);
                if device.pods.len() < MAX_NAMED_PODS {
                    device.pods.push((pod.name.clone(), pod.page_path()));
                }
            }
            is_selected |= filter.matches("", [name, &node.name, &device.status_text()]);
            devices.extend(is_selected.then_some(device));
        }
    }
    devices
}
