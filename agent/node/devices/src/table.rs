//! The node's devices, and the containers to which they are assigned. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod};
use resources::values::quantity::ResourceQuantity;
use serde::{Deserialize, Serialize};

use crate::error::DeviceError;
use crate::messages::DevicePluginOptions;

/// Starts the names of the resources that need no plugin.
pub(crate) const BUILTIN_PREFIX: &str = "bramble.io/";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCounts {
    pub total: usize,
    pub healthy: usize,
}

/// By the name of the resource. Those that the node has lost stay, with no devices.
pub type DeviceCapacity = BTreeMap<String, DeviceCounts>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeDevice {
    pub(crate) is_healthy: bool,
    /// The boot and the address of a built-in USB device. It changes when the device is plugged in again.
    pub(crate) connection: Option<UsbConnection>,
    /// The files of a built-in device, the main one first.
    pub(crate) paths: Vec<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsbConnection {
    pub(crate) boot_id: String,
    pub(crate) address: String,
}

/// By the ID of the device.
pub(crate) type DeviceMap = BTreeMap<String, NodeDevice>;

#[derive(Debug)]
pub(crate) struct DevicePlugin {
    pub(crate) socket: PathBuf,
    pub(crate) options: DevicePluginOptions,
}

#[derive(Debug, Default)]
pub(crate) struct DeviceResource {
    pub(crate) devices: DeviceMap,
    /// `None` for built-in devices, and while the plugin is not connected. Then its devices are not healthy.
    pub(crate) plugin: Option<Arc<DevicePlugin>>,
}

/// What one container requests of one resource.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeviceRequest {
    pub(crate) container: String,
    pub(crate) resource: String,
    pub(crate) count: usize,
    /// An init container that is no sidecar has ended before later containers start, so they can have its devices.
    pub(crate) is_reusable: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeviceAssignment {
    pub(crate) request: DeviceRequest,
    /// The IDs of the devices, with their connections when the container started.
    pub(crate) devices: BTreeMap<String, Option<UsbConnection>>,
}

impl DeviceAssignment {
    fn is_for(&self, request: &DeviceRequest) -> bool {
        (&self.request.container, &self.request.resource) == (&request.container, &request.resource)
    }
}

/// The devices that a container can get.
#[derive(Debug, Default)]
pub(crate) struct DeviceCandidates {
    /// The devices that the container had before, then the devices of the pod's init containers. They are assigned first.
    pub(crate) own_ids: Vec<String>,
    pub(crate) free_ids: Vec<String>,
}

/// The pods for which the node has had enough devices at some time, as pairs of a UID and a resource.
#[derive(Debug, Default)]
pub struct SuppliedPods(BTreeSet<(String, String)>);

#[derive(Debug, Default)]
pub(crate) struct DeviceTable {
    pub(crate) resources: BTreeMap<String, DeviceResource>,
    /// By the UID of the pod.
    pub(crate) assignments: BTreeMap<String, Vec<DeviceAssignment>>,
}

impl DeviceTable {
    pub(crate) fn capacity(&self) -> DeviceCapacity {
        let count = |resource: &DeviceResource| DeviceCounts {
            total: resource.devices.len(),
            healthy: resource.devices.values().filter(|device| device.is_healthy).count(),
        };
        self.resources.iter().map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// Returns the requests of a pod's containers for devices. Other extended resources are only counted.
    pub(crate) fn requests_of_pod(&self, pod: &Pod) -> Vec<DeviceRequest> {
        let Some(spec) = &pod.spec else { return Vec::new() };
        let is_reusable = |container: &Container| container.restart_policy.as_deref() != Some("Always");
        let init_containers =
            spec.init_containers.iter().flatten().map(|container| (container, is_reusable(container)));
        let mut requests = Vec::new();
        for (container, is_reusable) in
            init_containers.chain(spec.containers.iter().map(|container| (container, false)))
        {
            let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
            let is_device = |resource: &str| {
                resource.starts_with(BUILTIN_PREFIX) || self.resources.contains_key(resource)
            };
            for (resource, amount) in limits.filter(|(resource, _)| is_device(resource)) {
                let count = ResourceQuantity::parse(&amount.0).map_or(0, |amount| amount.value());
                let count = usize::try_from(count).unwrap_or(usize::MAX);
                let (container, resource) = (container.name.clone(), resource.clone());
                requests.extend((count > 0).then_some(DeviceRequest {
                    container,
                    resource,
                    count,
                    is_reusable,
                }));
            }
        }
        requests
    }

    fn device(&self, resource: &str, id: &str) -> Option<&NodeDevice> {
        self.resources.get(resource)?.devices.get(id)
    }

    pub(crate) fn find_candidates(&self, uid: &str, request: &DeviceRequest) -> DeviceCandidates {
        let (mut previous_ids, mut reusable_ids, mut busy_ids) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (other_uid, assignments) in &self.assignments {
            for assignment in
                assignments.iter().filter(|assignment| assignment.request.resource == request.resource)
            {
                let ids = match other_uid == uid {
                    true if assignment.is_for(request) => &mut previous_ids,
                    true if assignment.request.is_reusable => &mut reusable_ids,
                    _ => &mut busy_ids,
                };
                ids.extend(assignment.devices.keys());
            }
        }
        let devices =
            self.resources.get(&request.resource).into_iter().flat_map(|resource| &resource.devices);
        let mut candidates = DeviceCandidates::default();
        for (id, _) in devices.filter(|(_, device)| device.is_healthy) {
            if previous_ids.contains(id) {
                candidates.own_ids.insert(0, id.clone());
            } else if !busy_ids.contains(id) {
                if reusable_ids.contains(id) { &mut candidates.own_ids } else { &mut candidates.free_ids }
                    .push(id.clone());
            }
        }
        candidates
    }

    /// Assigns devices to a container, and returns them. Of the free ones, it takes `preferred_ids` first.
    pub(crate) fn assign(
        &mut self,
        uid: &str,
        request: &DeviceRequest,
        preferred_ids: &[String],
    ) -> Result<DeviceMap, DeviceError> {
        let DeviceCandidates { own_ids, mut free_ids } = self.find_candidates(uid, request);
        free_ids.sort_by_key(|id| !preferred_ids.contains(id));
        let ids = own_ids.into_iter().chain(free_ids).take(request.count);
        let devices: DeviceMap = ids
            .filter_map(|id| self.device(&request.resource, &id).cloned().map(|device| (id, device)))
            .collect();
        if devices.len() < request.count {
            let (resource, requested) = (request.resource.clone(), request.count);
            return Err(DeviceError::NotAvailable { resource, requested, available: devices.len() });
        }
        let connections =
            devices.iter().map(|(id, device)| (id.clone(), device.connection.clone())).collect();
        let assignment = DeviceAssignment { request: request.clone(), devices: connections };
        let assignments = self.assignments.entry(uid.to_owned()).or_default();
        match assignments.iter_mut().find(|old| old.is_for(request)) {
            Some(old) => *old = assignment,
            None => assignments.push(assignment),
        }
        Ok(devices)
    }

    /// Returns the resource of each pod whose built-in device was unplugged, by the pod's UID. `pods` are those that
    /// should run on this node. A pod that never had a device here waits for one, because so would its replacement if
    /// `nodeName` ties it to the node.
    pub(crate) fn find_unplugged_devices(
        &self,
        pods: &[Arc<Pod>],
        boot_id: &str,
        supplied_pods: &mut SuppliedPods,
    ) -> BTreeMap<String, String> {
        let mut requests = Vec::new();
        for pod in pods {
            let builtin_requests = self
                .requests_of_pod(pod)
                .into_iter()
                .filter(|request| request.resource.starts_with(BUILTIN_PREFIX));
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            requests.extend(
                builtin_requests.filter(|request| !request.is_reusable).map(|request| (uid, request)),
            );
        }
        supplied_pods.0.retain(|(uid, _)| requests.iter().any(|(other_uid, _)| other_uid == uid));
        let mut is_unplugged = |uid: &str, request: &DeviceRequest| {
            let assignment = self
                .assignments
                .get(uid)
                .and_then(|all| all.iter().find(|assignment| assignment.is_for(request)));
            let devices = || assignment.iter().flat_map(|assignment| &assignment.devices);
            // The container still has the files of the old connection.
            let has_lost_connection = devices().any(|(id, old)| {
                old.as_ref().is_some_and(|old| old.boot_id == boot_id)
                    && self.device(&request.resource, id).is_none_or(|device| device.connection != *old)
            });
            // An assigned device can have been unplugged while the node was off, or before the container could start.
            let is_served =
                assignment.is_some() && devices().all(|(id, _)| self.device(&request.resource, id).is_some());
            let demand = requests
                .iter()
                .filter(|(_, other)| other.resource == request.resource)
                .map(|(_, other)| other.count);
            let supply = self.resources.get(&request.resource).map_or(0, |resource| resource.devices.len());
            let is_short = demand.fold(0, usize::saturating_add) > supply;
            let key = (uid.to_owned(), request.resource.clone());
            let was_supplied = assignment.is_some() || supplied_pods.0.contains(&key);
            supplied_pods.0.extend((!is_short).then_some(key));
            has_lost_connection || (was_supplied && is_short && !is_served)
        };
        let unplugged = requests.iter().filter(|(uid, request)| is_unplugged(uid, request));
        unplugged.map(|(uid, request)| ((*uid).to_owned(), request.resource.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const RESOURCE: &str = "bramble.io/serial";

    /// Each device is given as `ID@ADDRESS`.
    fn plug_in(table: &mut DeviceTable, devices: &[&str]) {
        let to_device = |text: &&str| {
            let (id, address) = text.split_once('@').unwrap();
            let connection = Some(UsbConnection { boot_id: "boot".to_owned(), address: address.to_owned() });
            (id.to_owned(), NodeDevice { is_healthy: true, connection, paths: Vec::new() })
        };
        table.resources.entry(RESOURCE.to_owned()).or_default().devices =
            devices.iter().map(to_device).collect();
    }

    fn container(name: &str) -> Value {
        json!({"name": name, "resources": {"limits": {RESOURCE: "1", "example.org/licence": "1", "cpu": "1"}}})
    }

    fn pod(uid: &str, init_containers: Value) -> Arc<Pod> {
        let spec = json!({"initContainers": init_containers, "containers": [container("main")]});
        Arc::new(serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap())
    }

    /// Returns the device of each container.
    fn start_pod(table: &mut DeviceTable, pod: &Pod, preferred_id: &str) -> Result<String, DeviceError> {
        let (uid, requests) = (pod.metadata.uid.as_deref().unwrap(), table.requests_of_pod(pod));
        let assign = |request| {
            Ok(table.assign(uid, request, &[preferred_id.to_owned()])?.into_keys().collect::<String>())
        };
        requests.iter().map(assign).collect()
    }

    #[test]
    fn containers_keep_their_devices_and_share_only_those_of_init_containers() {
        let mut table = DeviceTable::default();
        plug_in(&mut table, &["a@1", "b@2", "c@3"]);
        let mut sidecar = container("sidecar");
        sidecar["restartPolicy"] = json!("Always");
        let (first, second) = (pod("1", json!([container("init")])), pod("2", json!([sidecar])));
        assert_eq!(start_pod(&mut table, &first, "b").unwrap(), "bb");
        assert_eq!(start_pod(&mut table, &second, "b").unwrap(), "ac");
        assert_eq!(start_pod(&mut table, &first, "a").unwrap(), "bb");
        let third = pod("3", json!([]));
        assert!(matches!(
            start_pod(&mut table, &third, ""),
            Err(DeviceError::NotAvailable { available: 0, .. })
        ));
        table.assignments.remove("2");
        table.resources.get_mut(RESOURCE).unwrap().devices.get_mut("a").unwrap().is_healthy = false;
        assert_eq!(start_pod(&mut table, &third, "a").unwrap(), "c");
        assert_eq!(table.capacity()[RESOURCE], DeviceCounts { total: 3, healthy: 2 });
    }

    #[test]
    fn pod_waits_for_a_device_that_was_never_there() {
        let (mut table, pods) = (DeviceTable::default(), [pod("1", json!([]))]);
        assert!(matches!(start_pod(&mut table, &pods[0], ""), Err(DeviceError::NotAvailable { .. })));
        let mut supplied_pods = SuppliedPods::default();
        for (devices, expected) in [(&[][..], 0), (&[], 0), (&["a@1"], 0), (&[], 1)] {
            plug_in(&mut table, devices);
            assert_eq!(table.find_unplugged_devices(&pods, "boot", &mut supplied_pods).len(), expected);
        }
    }

    #[test]
    fn only_pods_whose_device_is_gone_are_found() {
        let (mut table, pods) = (DeviceTable::default(), [pod("1", json!([])), pod("2", json!([]))]);
        plug_in(&mut table, &["a@1", "b@2"]);
        assert!(
            table.find_unplugged_devices(&pods, "boot", &mut SuppliedPods::default()).is_empty(),
            "the containers have not started"
        );
        pods.iter().for_each(|pod| drop(start_pod(&mut table, pod, "").unwrap()));
        for (devices, boot_id, expected) in [
            (&["a@1", "b@2"][..], "boot", ""),
            (&["a@1"], "boot", "2"),
            (&["a@3", "b@2"], "boot", "1"),
            (&["a@3", "c@2"], "next boot", ""),
            (&["b@1"], "next boot", "1"),
        ] {
            plug_in(&mut table, devices);
            assert_eq!(
                table
                    .find_unplugged_devices(&pods, boot_id, &mut SuppliedPods::default())
                    .into_keys()
                    .collect::<String>(),
                expected,
                "{devices:?}"
            );
        }
    }
}
