//! Asks the API whether a namespace still contains objects.

use api_client::{ApiClient, ResourceApi};
use futures::future::BoxFuture;
use kube_core::{
    ApiResource, DynamicObject, GroupVersionKind, PartialObjectMeta,
    discovery::{Scope, verbs},
    params::ListParams,
};
use serde_json::Value;

use super::DISCOVERY_FAILED_REASON;
use crate::framework::discovery::{DiscoveredGroup, discover_api_groups};
use crate::framework::write::{ApiWrite, ReconcileAction};
use crate::framework::write_error::ApiWriteError;

/// Fails if the namespace still contains objects, so that the writes that follow are skipped.
#[derive(Debug)]
pub(super) struct RequireNamespaceEmpty {
    pub(super) namespace: String,
}

/// Some API groups cannot be listed. They may have objects in the namespace.
#[derive(Debug, thiserror::Error)]
#[error(
    "Discovery failed for some groups, {} failing: unable to retrieve the complete list of server APIs: {}",
    .0.len(), .0.join(", ")
)]
struct DiscoveryIncompleteError(Vec<String>);

impl ReconcileAction for RequireNamespaceEmpty {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move { require_namespace_empty(client, &self.namespace).await.map(|()| None) })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let has_objects = api.objects.keys().any(|(_, namespace, _)| *namespace == self.namespace);
        if has_objects { Err((409, "NotEmpty")) } else { Ok(None) }
    }
}

/// Lists every namespaced kind that the API serves now, including those that are not watched yet.
async fn require_namespace_empty(client: &ApiClient, namespace: &str) -> Result<(), ApiWriteError> {
    let groups = discover_api_groups(client).await.map_err(ApiWriteError::Api)?;
    require_aggregated_servers(client, &groups).await?;
    let list_params = ListParams::default().limit(1);
    for (resource, capabilities) in groups.into_iter().flat_map(|group| group.resources) {
        let is_deletable =
            capabilities.supports_operation(verbs::LIST) && capabilities.supports_operation(verbs::DELETE);
        if capabilities.scope != Scope::Namespaced || !is_deletable {
            continue;
        }
        let api: ResourceApi<PartialObjectMeta<DynamicObject>> =
            ResourceApi::namespaced_with(client.clone(), namespace, &resource);
        if !api.list(&list_params).await.map_err(ApiWriteError::Api)?.items.is_empty() {
            return Err(ApiWriteError::NamespaceNotEmpty {
                namespace: namespace.to_owned(),
                plural: resource.plural,
            });
        }
    }
    Ok(())
}

/// Fails if an aggregated API server is unavailable or missing in `groups`: it may have objects that cannot be
/// listed.
async fn require_aggregated_servers(
    client: &ApiClient,
    groups: &[DiscoveredGroup],
) -> Result<(), ApiWriteError> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("apiregistration.k8s.io", "v1", "APIService"));
    let api: ResourceApi<DynamicObject> = ResourceApi::all_with(client.clone(), &kind);
    let api_services = api.list(&ListParams::default()).await.map_err(ApiWriteError::Api)?;
    let is_discovered = |group: &str, version: &str| {
        groups.iter().any(|discovered| {
            discovered.name == group && discovered.versions.iter().any(|served| served == version)
        })
    };
    let unavailable_versions = api_services.iter().filter_map(|api_service| {
        let spec_field = |field: &str| api_service.data["spec"][field].as_str().unwrap_or_default();
        let (group, version) = (spec_field("group"), spec_field("version"));
        (is_aggregated(&api_service.data)
            && !(is_api_service_available(&api_service.data) && is_discovered(group, version)))
        .then(|| format!("{group}/{version}: stale GroupVersion discovery: {group}/{version}"))
    });
    let unavailable_versions: Vec<String> = unavailable_versions.collect();
    if unavailable_versions.is_empty() {
        return Ok(());
    }
    let source = Box::new(DiscoveryIncompleteError(unavailable_versions));
    Err(ApiWriteError::Action { reason: DISCOVERY_FAILED_REASON, source })
}

/// Whether an aggregated API server serves the API of an APIService.
fn is_aggregated(api: &Value) -> bool {
    api["spec"]["service"].is_object()
}

/// Whether an APIService reports that its API server is available.
fn is_api_service_available(api: &Value) -> bool {
    let conditions = api["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|c| c["type"] == "Available" && c["status"] == "True")
}
