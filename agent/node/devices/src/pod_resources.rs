//! The pod resources API, which tells programs on the node which container has which device.

use std::sync::Arc;

use grpc::{GrpcService, Status, encode_message};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use crate::messages::{
    AllocatableResourcesResponse, ContainerDevices, ContainerResourcesMessage, GetPodResourcesRequest,
    PodResources, PodResourcesResponse,
};
use crate::table::DeviceTable;

/// Returns the pods that run on the node, or `None` while they are unknown.
pub type PodLister = Box<dyn Fn() -> Option<Vec<Arc<Pod>>> + Send + Sync>;

pub(crate) struct PodResourcesService {
    pub(crate) table: watch::Receiver<DeviceTable>,
    pub(crate) list_pods: PodLister,
}

impl GrpcService for PodResourcesService {
    fn call(&self, method: &str, request: &[u8]) -> Result<Vec<u8>, Status> {
        match method.strip_prefix("/v1.PodResourcesLister/") {
            Some("List") => Ok(encode_message(&PodResourcesResponse { pods: self.describe_pods()? })),
            Some("Get") => {
                let GetPodResourcesRequest { pod_name, pod_namespace } = grpc::decode_message(request)?;
                let pod = self
                    .describe_pods()?
                    .into_iter()
                    .find(|pod| pod.name == pod_name && pod.namespace == pod_namespace);
                let pod = pod.ok_or_else(|| {
                    Status::not_found(format!("pod {pod_name} in namespace {pod_namespace} not found"))
                })?;
                Ok(encode_message(&PodResourcesResponse { pods: vec![pod] }))
            }
            Some("GetAllocatableResources") => {
                Ok(encode_message(&list_healthy_devices(&self.table.borrow())))
            }
            _ => Err(Status::unimplemented(method)),
        }
    }
}

impl PodResourcesService {
    /// Callers free the devices of pods that are not listed, so an incomplete list is refused.
    fn describe_pods(&self) -> Result<Vec<PodResources>, Status> {
        let pods = (self.list_pods)()
            .ok_or_else(|| Status::unavailable("the kubelet does not know its pods yet"))?;
        let table = self.table.borrow();
        Ok(pods.iter().map(|pod| describe_pod(pod, &table)).collect())
    }
}

fn describe_pod(pod: &Pod, table: &DeviceTable) -> PodResources {
    let assignments = pod.metadata.uid.as_ref().and_then(|uid| table.assignments.get(uid));
    let init_containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let sidecars = init_containers.filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = sidecars.chain(pod.spec.iter().flat_map(|spec| &spec.containers)).map(|container| {
        let own_assignments = assignments
            .into_iter()
            .flatten()
            .filter(|assignment| assignment.request.container == container.name);
        let devices = own_assignments.map(|assignment| ContainerDevices {
            resource_name: assignment.request.resource.clone(),
            device_ids: assignment.devices.keys().cloned().collect(),
        });
        ContainerResourcesMessage { name: container.name.clone(), devices: devices.collect() }
    });
    PodResources {
        name: pod.metadata.name.clone().unwrap_or_default(),
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        containers: containers.collect(),
    }
}

fn list_healthy_devices(table: &DeviceTable) -> AllocatableResourcesResponse {
    let devices = table.resources.iter().map(|(name, resource)| ContainerDevices {
        resource_name: name.clone(),
        device_ids: resource
            .devices
            .iter()
            .filter(|(_, device)| device.is_healthy)
            .map(|(id, _)| id.clone())
            .collect(),
    });
    AllocatableResourcesResponse {
        devices: devices.filter(|devices| !devices.device_ids.is_empty()).collect(),
    }
}
