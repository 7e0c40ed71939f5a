//! Rows of the nodes table.

use std::collections::BTreeMap;

use api_client::node::{
    SELF_TEST_FAILED_CONDITION, failed_self_test, has_planned_stop, is_node_ready, is_node_rebooting,
    node_condition,
};
use api_client::selector::Labels;
use k8s_openapi::api::core::v1::{Node, NodeStatus};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use resources::values::quantity::ResourceQuantity;
use serde::Serialize;
use sys::format_size;
use update_bundle::UPDATE_AVAILABLE_ANNOTATION;

use super::pod_resources::is_device;
use super::{StatusStyle, TableRow};
use crate::diagnosis::Diagnosis;
use crate::diagnosis::node::{NodeTrouble, diagnose_node, find_node_trouble};
use crate::text::{MAX_LIST_ITEMS, ObjectTime, sanitize_name, sanitize_names, sanitize_optional_name};

const ROLE_PREFIX: &str = "node-role.kubernetes.io/";

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRow {
    pub name: String,
    pub status: String,
    pub ready: bool,
    pub roles: Vec<String>,
    pub addresses: Vec<String>,
    pub kubelet_version: String,
    pub architecture: String,
    #[serde(skip)]
    pub kernel_version: String,
    #[serde(skip)]
    pub os_image: String,
    pub creation_timestamp: ObjectTime,
    /// Number of active pods on the node. `DashboardStatus::new` sets it, because the Node object does not
    /// have it.
    pub pods: usize,
    /// The sum of the memory requests of the node's pods. `DashboardStatus::new` sets it.
    pub requested_memory_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocatable_memory_bytes: Option<u64>,
    /// Names and allocatable counts of extended resources.
    #[serde(skip)]
    pub devices: Vec<(String, u64)>,
    pub capacity: DisplayedCapacity,
    /// Why the node does not work normally.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<Diagnosis>,
    /// The version of a newer release, or `unknown` if the node cannot check its update index.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update_available: Option<String>,
    #[serde(skip)]
    pub trouble: Option<NodeTrouble>,
    /// When the condition `Ready` last changed.
    #[serde(skip)]
    pub ready_transition_time: ObjectTime,
    #[serde(skip)]
    pub is_cordoned: bool,
    /// True if the owner has cordoned the node, and it has then gone silent without a reboot or an upgrade.
    #[serde(skip)]
    pub is_off_on_purpose: bool,
    #[serde(skip)]
    pub has_failed_self_test: bool,
    /// True from the drain for an upgrade until the node has reported the result.
    #[serde(skip)]
    pub is_upgrading: bool,
    /// True while `kube-config shutdown` or `kube-config reboot` stops the node, until it is ready again or overdue.
    #[serde(skip)]
    pub has_planned_stop: bool,
    #[serde(skip)]
    pub labels: Labels,
}

/// The CPU count and memory size of a node, as text for the page.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct DisplayedCapacity {
    pub cpu: String,
    /// Such as `3.7 GiB`.
    pub memory: String,
}

impl NodeRow {
    /// Such as `320 MiB of 3.5 GiB`.
    pub fn requested_memory_text(&self) -> String {
        let requested = format_size(self.requested_memory_bytes);
        match self.allocatable_memory_bytes {
            Some(allocatable) => format!("{requested} of {}", format_size(allocatable)),
            None => requested,
        }
    }

    pub fn is_restart_expected(&self) -> bool {
        self.is_upgrading || self.has_planned_stop
    }

    pub fn status_style(&self) -> StatusStyle {
        match self.status.as_str() {
            "Ready" => StatusStyle::Healthy,
            _ if self.ready => StatusStyle::InProgress,
            _ if self.is_off_on_purpose => StatusStyle::Inactive,
            _ => StatusStyle::Problem,
        }
    }
}

impl TableRow for NodeRow {
    type Object = Node;

    fn new(node: &Node) -> Self {
        let status = node.status.clone().unwrap_or_default();
        let unschedulable = node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or_default();
        let info = status.node_info.as_ref();
        let update = node.metadata.annotations.as_ref().and_then(|all| all.get(UPDATE_AVAILABLE_ANNOTATION));
        let allocatable = |name: &str| {
            let quantity = ResourceQuantity::parse(&status.allocatable.as_ref()?.get(name)?.0).ok()?;
            u64::try_from(quantity.value()).ok()
        };
        let devices = status.capacity.iter().flatten().map(|(name, _)| name).filter(|name| is_device(name));
        let devices = devices.map(|name| (sanitize_name(name), allocatable(name).unwrap_or(0)));
        let is_upgrading = upgrade::is_node_upgrading(node);
        let trouble = find_node_trouble(node);
        let ready_condition = node_condition(node, "Ready");
        Self {
            name: sanitize_optional_name(node.metadata.name.as_deref()),
            status: node_status_text(node, unschedulable),
            ready: is_node_ready(node),
            roles: node_roles(node.metadata.labels.as_ref()),
            addresses: ip_addresses(&status),
            kubelet_version: sanitize_optional_name(info.map(|info| info.kubelet_version.as_str())),
            architecture: sanitize_optional_name(info.map(|info| info.architecture.as_str())),
            creation_timestamp: node.metadata.creation_timestamp.as_ref().into(),
            kernel_version: sanitize_optional_name(info.map(|info| info.kernel_version.as_str())),
            os_image: sanitize_optional_name(info.map(|info| info.os_image.as_str())),
            pods: 0,
            requested_memory_bytes: 0,
            allocatable_memory_bytes: allocatable("memory"),
            devices: devices.take(MAX_LIST_ITEMS).collect(),
            capacity: displayed_capacity(status.capacity.as_ref()),
            problem: diagnose_node(node, is_upgrading),
            trouble,
            is_off_on_purpose: trouble == Some(NodeTrouble::Silent)
                && unschedulable
                && !is_upgrading
                && !is_node_rebooting(node),
            ready_transition_time: ready_condition
                .and_then(|ready| ready.last_transition_time.as_ref())
                .into(),
            is_cordoned: unschedulable,
            has_failed_self_test: failed_self_test(node).is_some(),
            is_upgrading,
            has_planned_stop: has_planned_stop(node),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            update_available: update.map(|version| sanitize_name(version)),
        }
    }
}

/// Returns `Ready`, `NotReady` or `Unknown`, followed by pressure conditions and `SchedulingDisabled`.
fn node_status_text(node: &Node, unschedulable: bool) -> String {
    let condition_status = |type_| node_condition(node, type_).map(|condition| condition.status.as_str());
    let ready = match condition_status("Ready") {
        Some("True") => "Ready",
        Some("False") => "NotReady",
        // `Unknown` means that the node stopped reporting. `kubectl` shows it as `NotReady` too.
        Some(_) => "NotReady",
        None => "Unknown",
    };
    let pressures = ["MemoryPressure", "DiskPressure", "PIDPressure", "NetworkUnavailable"];
    let pressures = pressures.into_iter().filter(|type_| condition_status(type_) == Some("True"));
    let pressures = pressures.chain(failed_self_test(node).map(|_| SELF_TEST_FAILED_CONDITION));
    let cordon_status = unschedulable.then_some("SchedulingDisabled");
    std::iter::once(ready).chain(pressures).chain(cordon_status).collect::<Vec<_>>().join(", ")
}

fn node_roles(labels: Option<&BTreeMap<String, String>>) -> Vec<String> {
    let roles = labels.into_iter().flatten().filter_map(|(key, value)| match key.strip_prefix(ROLE_PREFIX) {
        Some(role) if !role.is_empty() => Some(role),
        _ => (key == "kubernetes.io/role").then_some(value.as_str()),
    });
    sanitize_names(roles)
}

fn ip_addresses(status: &NodeStatus) -> Vec<String> {
    let addresses = status.addresses.as_deref().unwrap_or_default();
    sanitize_names(
        addresses.iter().filter(|address| address.type_.ends_with("IP")).map(|a| a.address.as_str()),
    )
}

fn displayed_capacity(capacity: Option<&BTreeMap<String, Quantity>>) -> DisplayedCapacity {
    let get =
        |name: &str| capacity.and_then(|capacity| capacity.get(name)).map(|quantity| quantity.0.as_str());
    DisplayedCapacity {
        cpu: sanitize_optional_name(get("cpu")),
        memory: get("memory").map(format_memory).unwrap_or_default(),
    }
}

/// Formats a quantity such as `3884052Ki` as `3.7 GiB`. Quantities with other units stay unchanged.
fn format_memory(quantity: &str) -> String {
    let units = [("Ki", 1u64 << 10), ("Mi", 1 << 20), ("Gi", 1 << 30), ("Ti", 1 << 40), ("", 1)];
    let bytes = units.into_iter().find_map(|(unit, factor)| {
        let number: u64 = quantity.strip_suffix(unit)?.parse().ok()?;
        number.checked_mul(factor)
    });
    bytes.map_or_else(|| sanitize_name(quantity), format_size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn node_row(object: Value) -> NodeRow {
        NodeRow::new(&serde_json::from_value(object).unwrap())
    }

    fn node_row_with_conditions(conditions: Value, unschedulable: bool) -> NodeRow {
        node_row(json!({ "metadata": { "name": "pi" }, "spec": { "unschedulable": unschedulable },
            "status": { "conditions": conditions } }))
    }

    #[test]
    fn node_row_has_roles_addresses_and_capacity() {
        let node = node_row(json!({
            "metadata": { "name": "pi-100", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {
                "node-role.kubernetes.io/master": "", "kubernetes.io/role": "storage", "other": "x" } },
            "status": {
                "addresses": [{ "type": "Hostname", "address": "pi-100" }, { "type": "InternalIP", "address": "192.168.1.100" }],
                "capacity": { "cpu": "4", "memory": "3884052Ki" },
                "conditions": [{ "type": "Ready", "status": "True" }],
                "nodeInfo": { "kubeletVersion": "v1.36.0", "architecture": "arm64", "bootID": "", "containerRuntimeVersion": "",
                    "kernelVersion": "", "kubeProxyVersion": "", "machineID": "", "operatingSystem": "linux", "osImage": "",
                    "systemUUID": "" },
            },
        }));
        assert_eq!(node.status, "Ready");
        assert_eq!(node.status_style(), StatusStyle::Healthy);
        assert_eq!(node.roles, ["storage", "master"]);
        assert_eq!(node.addresses, ["192.168.1.100"]);
        assert_eq!(node.capacity, DisplayedCapacity { cpu: "4".into(), memory: "3.7 GiB".into() });
        assert_eq!(node.kubelet_version, "v1.36.0");
    }

    #[test]
    fn node_status_lists_pressure_and_cordoning() {
        let ready = json!({ "type": "Ready", "status": "True" });
        let disk = json!({ "type": "DiskPressure", "status": "True" });
        let no_memory_pressure = json!({ "type": "MemoryPressure", "status": "False" });
        let unknown = json!({ "type": "Ready", "status": "Unknown" });
        let table = [
            (
                node_row_with_conditions(json!([ready]), true),
                "Ready, SchedulingDisabled",
                StatusStyle::InProgress,
            ),
            (
                node_row_with_conditions(json!([ready, disk, no_memory_pressure]), false),
                "Ready, DiskPressure",
                StatusStyle::InProgress,
            ),
            (node_row_with_conditions(json!([unknown]), false), "NotReady", StatusStyle::Problem),
            (node_row_with_conditions(json!([]), false), "Unknown", StatusStyle::Problem),
        ];
        for (row, status, style) in table {
            assert_eq!((row.status.as_str(), row.status_style()), (status, style));
        }
    }

    #[test]
    fn memory_is_shown_in_binary_units_or_unchanged() {
        for (quantity, expected) in
            [("524288Ki", "512 MiB"), ("8Gi", "8.0 GiB"), ("1073741824", "1.0 GiB"), ("2G", "2G")]
        {
            assert_eq!(format_memory(quantity), expected);
        }
        assert_eq!(format_memory("99999999999999999999Ti"), "99999999999999999999Ti");
    }
}
