//! Reads and sets the size of a workload through its subresource `scale`.

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::{
    autoscaling::{v1::Scale, v2::CrossVersionObjectReference},
    core::v1::Pod,
};
use kube_core::{
    DynamicObject, Request, Resource,
    params::{ListParams, Patch, PatchParams},
};
use serde_json::json;

use super::{api_discovery::ApiDiscovery, error::AutoscalerError};

const SCALE: &str = "scale";

/// The workload that an autoscaler scales.
#[derive(Debug)]
pub(super) struct ScaleTarget {
    requests: Request,
    name: String,
    /// The replicas in the workload's specification.
    pub(super) replicas: i32,
    /// The replicas in the workload's status.
    pub(super) status_replicas: i32,
    /// Selects the workload's pods. Empty if the workload does not report its selector.
    pub(super) selector: String,
}

impl ScaleTarget {
    pub(super) async fn read(
        client: &ApiClient,
        discovery: &ApiDiscovery,
        namespace: &str,
        reference: &CrossVersionObjectReference,
    ) -> Result<Self, AutoscalerError> {
        let resource = discovery.find_resource(reference).await?;
        let requests = Request::new(DynamicObject::url_path(&resource, Some(namespace)));
        let request = requests.get_subresource(SCALE, &reference.name).map_err(ApiError::from)?;
        let scale = client.request::<Scale>(request).await;
        let scale = scale.inspect_err(|_| discovery.forget_resource(reference))?;
        let status = scale.status.unwrap_or_default();
        Ok(Self {
            requests,
            name: reference.name.clone(),
            replicas: scale.spec.and_then(|spec| spec.replicas).unwrap_or(0),
            status_replicas: status.replicas,
            selector: status.selector.unwrap_or_default(),
        })
    }

    pub(super) async fn set_replicas(
        &self,
        client: &ApiClient,
        replicas: i32,
    ) -> Result<(), AutoscalerError> {
        let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        let request = self.requests.patch_subresource(SCALE, &self.name, &PatchParams::default(), &patch);
        client.request::<Scale>(request.map_err(ApiError::from)?).await?;
        Ok(())
    }

    /// Returns the workload's pods.
    pub(super) async fn list_pods(
        &self,
        client: &ApiClient,
        namespace: &str,
    ) -> Result<Vec<Pod>, AutoscalerError> {
        let pods = ResourceApi::<Pod>::namespaced(client.clone(), namespace);
        Ok(pods.list(&ListParams::default().labels(&self.selector)).await?.items)
    }
}
