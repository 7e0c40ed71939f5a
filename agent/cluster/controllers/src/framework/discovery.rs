//! Reads which groups and resources the API serves.

use api_client::{ApiClient, ApiError};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList, APIVersions};
use kube_core::{
    ApiResource, GroupVersionKind,
    discovery::{ApiCapabilities, Scope},
    request,
};
use serde::de::DeserializeOwned;

pub(crate) struct DiscoveredGroup {
    pub(crate) name: String,
    pub(crate) versions: Vec<String>,
    /// The resources of the preferred version, without subresources.
    pub(crate) resources: Vec<(ApiResource, ApiCapabilities)>,
}

/// Returns all API groups. Fails if the resources of any version cannot be read, for example because an
/// aggregated API server is down.
pub(crate) async fn discover_api_groups(client: &ApiClient) -> Result<Vec<DiscoveredGroup>, ApiError> {
    let mut groups = Vec::new();
    let list: APIGroupList = get_json(client, "/apis").await?;
    for group in list.groups {
        let preferred_version = group.preferred_version.map(|version| version.version);
        let versions = group.versions.into_iter().map(|version| version.version).collect();
        let path = format!("/apis/{}", group.name);
        groups.push(read_group(client, group.name, &path, versions, preferred_version).await?);
    }
    let core_versions: APIVersions = get_json(client, "/api").await?;
    groups.push(
        read_group(client, String::new(), "/api", core_versions.versions, Some("v1".to_owned())).await?,
    );
    Ok(groups)
}

async fn read_group(
    client: &ApiClient,
    name: String,
    path: &str,
    versions: Vec<String>,
    preferred_version: Option<String>,
) -> Result<DiscoveredGroup, ApiError> {
    let preferred_version = preferred_version.or_else(|| versions.first().cloned());
    let mut resources = Vec::new();
    for version in &versions {
        let list: APIResourceList = get_json(client, &format!("{path}/{version}")).await?;
        if preferred_version.as_ref() != Some(version) {
            continue;
        }
        for resource in list.resources.into_iter().filter(|resource| !resource.name.contains('/')) {
            let kind = GroupVersionKind::gvk(&name, version, &resource.kind);
            let scope = if resource.namespaced { Scope::Namespaced } else { Scope::Cluster };
            let capabilities =
                ApiCapabilities { scope, subresources: Vec::new(), operations: resource.verbs };
            resources.push((ApiResource::from_gvk_with_plural(&kind, &resource.name), capabilities));
        }
    }
    Ok(DiscoveredGroup { name, versions, resources })
}

pub(crate) async fn get_json<T: DeserializeOwned>(client: &ApiClient, path: &str) -> Result<T, ApiError> {
    let request = http::Request::get(path).body(Vec::new()).map_err(request::Error::BuildRequest)?;
    client.request(request).await
}
