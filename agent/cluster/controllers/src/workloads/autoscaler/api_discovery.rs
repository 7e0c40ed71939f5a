//! Finds out how the API serves the kinds and metrics that autoscalers name. The answers are remembered, because each
//! autoscaler needs them every 15 seconds.

use std::collections::BTreeMap;

use api_client::ApiClient;
use k8s_openapi::{
    api::autoscaling::v2::CrossVersionObjectReference,
    apimachinery::pkg::apis::meta::v1::{APIGroup, APIResourceList},
};
use kube_core::{ApiResource, GroupVersionKind};
use parking_lot::Mutex;

use super::error::AutoscalerError;
use crate::framework::discovery::get_json;

pub(super) struct ApiDiscovery {
    client: ApiClient,
    /// By API version and kind. Contains only versions that the API serves.
    resources: Mutex<BTreeMap<(String, String), ApiResource>>,
    /// The preferred versions of metrics APIs, by group.
    metrics_versions: Mutex<BTreeMap<&'static str, String>>,
}

impl ApiDiscovery {
    pub(super) fn new(client: ApiClient) -> Self {
        Self { client, resources: Mutex::default(), metrics_versions: Mutex::default() }
    }

    /// Finds out how the API serves the kind of an object. The reference may name a version that is no longer served.
    pub(super) async fn find_resource(
        &self,
        reference: &CrossVersionObjectReference,
    ) -> Result<ApiResource, AutoscalerError> {
        let key = resource_key(reference);
        if let Some(resource) = self.resources.lock().get(&key) {
            return Ok(resource.clone());
        }
        let resource = discover_resource(&self.client, &key.0, &key.1).await?;
        // Users can name any number of versions that are not served.
        if resource.api_version == key.0 {
            self.resources.lock().insert(key, resource.clone());
        }
        Ok(resource)
    }

    /// Must be called after a request for the object has failed, because the API may serve its kind differently now.
    pub(super) fn forget_resource(&self, reference: &CrossVersionObjectReference) {
        self.resources.lock().remove(&resource_key(reference));
    }

    /// Returns the preferred version of a metrics API.
    pub(super) async fn metrics_version(
        &self,
        name: &'static str,
        group: &'static str,
    ) -> Result<String, AutoscalerError> {
        if let Some(version) = self.metrics_versions.lock().get(group) {
            return Ok(version.clone());
        }
        let api_group = match get_json::<APIGroup>(&self.client, &format!("/apis/{group}")).await {
            Err(error) if error.status_code() != Some(404) => return Err(error.into()),
            result => result.ok(),
        };
        let version =
            api_group.and_then(|group| group.preferred_version.or(group.versions.into_iter().next()));
        let version = version.ok_or(AutoscalerError::MetricsApiNotRegistered { name, group })?.version;
        self.metrics_versions.lock().insert(group, version.clone());
        Ok(version)
    }

    /// Must be called after a request for these metrics has failed, because another version may be served now.
    pub(super) fn forget_metrics_version(&self, group: &str) {
        self.metrics_versions.lock().remove(group);
    }
}

fn resource_key(reference: &CrossVersionObjectReference) -> (String, String) {
    (reference.api_version.clone().unwrap_or_else(|| "v1".to_owned()), reference.kind.clone())
}

async fn discover_resource(
    client: &ApiClient,
    api_version: &str,
    kind: &str,
) -> Result<ApiResource, AutoscalerError> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let unknown_kind = || AutoscalerError::UnknownKind { group: group.to_owned(), kind: kind.to_owned() };
    let (path, mut versions) = if group.is_empty() {
        ("/api".to_owned(), vec!["v1".to_owned()])
    } else {
        let path = format!("/apis/{group}");
        match get_json::<APIGroup>(client, &path).await {
            Ok(group) => (path, group.versions.into_iter().map(|served| served.version).collect()),
            Err(error) if error.status_code() == Some(404) => return Err(unknown_kind()),
            Err(error) => return Err(error.into()),
        }
    };
    versions.sort_by_key(|served| served != version);
    for version in versions {
        let list: APIResourceList = get_json(client, &format!("{path}/{version}")).await?;
        let is_kind = |name: &str, served_kind: &str| served_kind == kind && !name.contains('/');
        if let Some(resource) = list.resources.iter().find(|resource| is_kind(&resource.name, &resource.kind))
        {
            let kind = GroupVersionKind::gvk(group, &version, kind);
            return Ok(ApiResource::from_gvk_with_plural(&kind, &resource.name));
        }
    }
    Err(unknown_kind())
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, sync::Arc};

    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Full;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn answers_are_remembered_until_a_request_fails() {
        let paths = Arc::new(Mutex::new(Vec::new()));
        let recorded_paths = paths.clone();
        let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            let path = request.uri().path().to_owned();
            let version = json!({"groupVersion": "apps/v1", "version": "v1"});
            let body = match path.matches('/').count() {
                2 => json!({"name": "apps", "versions": [version]}),
                _ => json!({"groupVersion": "apps/v1", "resources":
                    [{"name": "deployments", "singularName": "", "namespaced": true, "kind": "Deployment", "verbs": []}]}),
            };
            recorded_paths.lock().push(path);
            async move { Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(body.to_string()))) }
        }));
        let discovery = ApiDiscovery::new(client);
        let reference = CrossVersionObjectReference {
            api_version: Some("apps/v1".to_owned()),
            kind: "Deployment".to_owned(),
            name: "web".to_owned(),
        };
        for _ in 0..2 {
            assert_eq!(discovery.find_resource(&reference).await.unwrap().plural, "deployments");
            assert_eq!(discovery.metrics_version("custom", "custom.metrics.k8s.io").await.unwrap(), "v1");
        }
        let first_paths = ["/apis/apps", "/apis/apps/v1", "/apis/custom.metrics.k8s.io"];
        assert_eq!(std::mem::take(&mut *paths.lock()), first_paths);
        discovery.forget_resource(&reference);
        discovery.forget_metrics_version("custom.metrics.k8s.io");
        discovery.find_resource(&reference).await.unwrap();
        discovery.metrics_version("custom", "custom.metrics.k8s.io").await.unwrap();
        assert_eq!(*paths.lock(), first_paths);
        let old_version = Some("apps/v1beta1".to_owned());
        let old_reference = CrossVersionObjectReference { api_version: old_version, ..reference };
        assert_eq!(discovery.find_resource(&old_reference).await.unwrap().api_version, "apps/v1");
        assert_eq!(discovery.resources.lock().len(), 1, "a version that is not served is not remembered");
    }
}
