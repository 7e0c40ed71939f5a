//! Gives a container its devices before it starts.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use prost::Message;
use runtime::{ContainerDevice, DeviceAccess, Mount};

use crate::error::DeviceError;
use crate::manager::DeviceManager;
use crate::messages::{
    AllocateResponse, ContainerAllocateResponse, ContainerPreferenceRequest, DeviceIds, DeviceIdsByContainer,
    PreferredAllocationRequest,
};
use crate::table::{BUILTIN_PREFIX, DeviceCandidates, DeviceMap, DevicePlugin, DeviceRequest, DeviceTable};

/// A plugin may still have to register, or the previous pod to end. After this time, the start fails and is repeated.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// Upstream's timeout for `PreStartContainer`.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Has a file with the name of each built-in USB resource, because the kernel's numbers change.
const ALIAS_DIRECTORY: &str = "/dev/bramble";

/// What a container needs to use its devices.
#[derive(Debug, Default)]
pub struct DeviceAllocation {
    pub env_vars: Vec<(String, String)>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<ContainerDevice>,
}

impl DeviceAllocation {
    /// Plugins can name a path twice. The first one counts, as upstream.
    fn add_device(&mut self, host_path: &Path, container_path: &Path, access: DeviceAccess) {
        if !self.devices.iter().any(|device| device.container_path == container_path) {
            self.devices.push(ContainerDevice {
                host_path: host_path.into(),
                container_path: container_path.into(),
                access,
            });
        }
    }

    fn add_builtin_devices(&mut self, resource: &str, devices: &DeviceMap) {
        let name = resource.trim_start_matches(BUILTIN_PREFIX);
        for (index, device) in devices.values().enumerate() {
            device.paths.iter().for_each(|path| self.add_device(path, path, DeviceAccess::ReadWrite));
            if let Some(path) = device.paths.first().filter(|_| device.connection.is_some()) {
                let alias = if index == 0 { name.to_owned() } else { format!("{name}.{}", index + 1) };
                self.add_device(path, &Path::new(ALIAS_DIRECTORY).join(alias), DeviceAccess::ReadWrite);
            }
        }
    }

    fn add_response(
        &mut self,
        resource: &str,
        response: ContainerAllocateResponse,
    ) -> Result<(), DeviceError> {
        if !response.cdi_devices.is_empty()
            || response.annotations.keys().any(|key| key.starts_with("cdi.k8s.io/"))
        {
            return Err(DeviceError::CdiUnsupported(resource.to_owned()));
        }
        self.env_vars.extend(response.envs);
        self.mounts.extend(response.mounts.into_iter().map(|mount| Mount {
            host_path: mount.host_path.into(),
            container_path: Path::new("/").join(mount.container_path),
            read_only: mount.read_only,
            ..Mount::default()
        }));
        for device in response.devices {
            let access = match (device.permissions.contains('r'), device.permissions.contains('w')) {
                (true, false) => DeviceAccess::ReadOnly,
                (false, true) => DeviceAccess::WriteOnly,
                (true, true) => DeviceAccess::ReadWrite,
                // Without permissions, containerd allows everything.
                (false, false) if device.permissions.is_empty() => DeviceAccess::ReadWrite,
                (false, false) => continue,
            };
            let container_path =
                if device.container_path.is_empty() { &device.host_path } else { &device.container_path };
            self.add_device(Path::new(&device.host_path), &Path::new("/").join(container_path), access);
        }
        Ok(())
    }
}

async fn call_plugin<Response: Message + Default>(
    plugin: &DevicePlugin,
    resource: &str,
    method: &'static str,
    request: &impl Message,
) -> Result<Response, DeviceError> {
    let result = grpc::call_socket(&plugin.socket, method, request, CALL_TIMEOUT).await;
    result.map_err(|source| DeviceError::Plugin { resource: resource.to_owned(), source })
}

async fn request_preference(
    plugin: &DevicePlugin,
    request: &DeviceRequest,
    candidates: DeviceCandidates,
) -> Result<Vec<String>, DeviceError> {
    let DeviceCandidates { own_ids, free_ids } = candidates;
    let has_choice = own_ids.len() < request.count && request.count <= own_ids.len() + free_ids.len();
    if !plugin.options.get_preferred_allocation_available || !has_choice {
        return Ok(Vec::new());
    }
    let containers = vec![ContainerPreferenceRequest {
        available_ids: [own_ids.clone(), free_ids].concat(),
        must_include_ids: own_ids,
        allocation_size: i32::try_from(request.count).unwrap_or(i32::MAX),
    }];
    let method = "/v1beta1.DevicePlugin/GetPreferredAllocation";
    let response: DeviceIdsByContainer =
        call_plugin(plugin, &request.resource, method, &PreferredAllocationRequest { containers }).await?;
    Ok(response.containers.into_iter().flat_map(|container| container.ids).collect())
}

/// Unlike upstream, the kubelet calls `Allocate` before each start. The paths of devices can change at a reboot.
async fn allocate_in_plugin(
    plugin: &DevicePlugin,
    resource: &str,
    ids: DeviceIds,
) -> Result<ContainerAllocateResponse, DeviceError> {
    let request = DeviceIdsByContainer { containers: vec![ids.clone()] };
    let mut response: AllocateResponse =
        call_plugin(plugin, resource, "/v1beta1.DevicePlugin/Allocate", &request).await?;
    if plugin.options.pre_start_required {
        call_plugin::<()>(plugin, resource, "/v1beta1.DevicePlugin/PreStartContainer", &ids).await?;
    }
    response.containers.pop().ok_or_else(|| DeviceError::EmptyResponse(resource.to_owned()))
}

impl DeviceManager {
    /// Assigns the devices that a container requests. The directory of its pod must exist.
    pub async fn allocate_devices(
        &self,
        pod: &Pod,
        container: &str,
    ) -> Result<DeviceAllocation, DeviceError> {
        let (uid, requests) =
            (pod.metadata.uid.as_deref().unwrap_or_default(), self.table.borrow().requests_of_pod(pod));
        let mut allocation = DeviceAllocation::default();
        for request in requests.iter().filter(|request| request.container == container) {
            let find_plugin = |table: &DeviceTable| table.resources.get(&request.resource)?.plugin.clone();
            let candidates = self.wait_for_candidates(uid, request).await;
            let plugin = find_plugin(&self.table.borrow());
            let preferred_ids = match &plugin {
                Some(plugin) => request_preference(plugin, request, candidates).await?,
                None => Vec::new(),
            };
            let mut result = Ok((DeviceMap::new(), None));
            self.table.send_modify(|table| {
                result =
                    table.assign(uid, request, &preferred_ids).map(|devices| (devices, find_plugin(table)))
            });
            let (devices, plugin) = result?;
            self.save_assignments(uid).await?;
            match plugin {
                Some(plugin) => {
                    let ids = DeviceIds { ids: devices.into_keys().collect() };
                    allocation.add_response(
                        &request.resource,
                        allocate_in_plugin(&plugin, &request.resource, ids).await?,
                    )?;
                }
                None => allocation.add_builtin_devices(&request.resource, &devices),
            }
        }
        Ok(allocation)
    }

    async fn wait_for_candidates(&self, uid: &str, request: &DeviceRequest) -> DeviceCandidates {
        let is_sufficient = |table: &DeviceTable| {
            let DeviceCandidates { own_ids, free_ids } = table.find_candidates(uid, request);
            own_ids.len() + free_ids.len() >= request.count
        };
        let mut table = self.table.subscribe();
        // A timeout is no error here, because the assignment reports missing devices.
        let _ = tokio::time::timeout(AVAILABILITY_TIMEOUT, table.wait_for(is_sufficient)).await;
        self.table.borrow().find_candidates(uid, request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::DeviceSpec;

    #[test]
    fn permissions_of_a_plugin_are_kept_and_cdi_is_refused() {
        let device = |path: &str, permissions: &str| DeviceSpec {
            host_path: path.to_owned(),
            permissions: permissions.to_owned(),
            ..DeviceSpec::default()
        };
        let devices = vec![
            device("/dev/a", "mrw"),
            device("/dev/b", "r"),
            device("/dev/b", "rw"),
            device("/dev/c", "m"),
        ];
        let mut allocation = DeviceAllocation::default();
        allocation.add_response("r", ContainerAllocateResponse { devices, ..Default::default() }).unwrap();
        let devices: Vec<_> = allocation
            .devices
            .iter()
            .map(|device| (device.container_path.to_str().unwrap(), device.access))
            .collect();
        assert_eq!(devices, [("/dev/a", DeviceAccess::ReadWrite), ("/dev/b", DeviceAccess::ReadOnly)]);
        let response = ContainerAllocateResponse { cdi_devices: vec![()], ..Default::default() };
        assert!(matches!(allocation.add_response("r", response), Err(DeviceError::CdiUnsupported(_))));
    }
}
